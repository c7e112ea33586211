//! Reads a configuration file. Each value is converted by itself, so that every error names its line and its setting.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_input::secrets::check_visible;
use kvkeep_input::text::{self, MAX_SMALL_FILE};
use serde_json::{Value, json};
use toml::de::{DeTable, DeValue};

use super::{Config, values};

/// Numbers that have no default from which their type could be seen.
const OPTIONAL_NUMBERS: [&str; 2] = ["rdma.gid_index", "rdma.mtu"];

/// Values by the full name of their setting, such as `dram.bytes`. A setting that is not set is null.
pub(super) type SettingValues = BTreeMap<String, Value>;

/// The places in a configuration file at which settings are set.
#[derive(Default)]
pub(crate) struct Origins {
    path: PathBuf,
    lines: BTreeMap<String, usize>,
}

impl Origins {
    /// Forgets the settings that flags have changed from `before` to `after`.
    pub(crate) fn forget_changed(&mut self, before: &Config, after: &Config) {
        let before = flatten(before);
        let after = flatten(after);
        self.lines.retain(|name, _| before.get(name) == after.get(name));
    }

    /// Whether the file decides this setting.
    pub(crate) fn sets(&self, name: &str) -> bool {
        self.lines.contains_key(name)
    }

    /// Adds the file and the line of the first setting that an error names and the file sets.
    pub(crate) fn locate(&self, error: Error) -> Error {
        let fields = error.context().iter().flat_map(|(name, value)| [*name, value.as_str()]);
        let words = error.message().split(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c));
        let line = fields.chain(words).find_map(|name| self.lines.get(name));
        match line {
            Some(line) => error.with("path", self.path.display()).with("line", line),
            None => error,
        }
    }
}

/// Reads a TOML file. An unknown setting is an error, so that no misspelt limit is ignored.
pub(crate) fn read(path: &Path) -> Result<(Config, Origins)> {
    let unreadable = |e| Error::new(ErrorKind::Config, "cannot read the configuration file").with("cause", e);
    let parsed = text::read(path, MAX_SMALL_FILE).map_err(unreadable).and_then(|text| parse(&text));
    let (config, lines) = parsed.map_err(|e| e.with("path", path.display()))?;
    Ok((config, Origins { path: path.to_owned(), lines }))
}

/// Returns the settings in `text` and their lines, and logs a warning for each one that has a deprecated name.
pub(super) fn parse(text: &str) -> Result<(Config, BTreeMap<String, usize>)> {
    let defaults = flatten(&Config::default());
    let mut file = DeTable::parse(text).map_err(|e| syntax_error(text, &e, &defaults))?.into_inner();
    let warnings = kvkeep_deprecated::rename_settings(&mut file).map_err(|cause| mistake().with("cause", cause))?;
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    let mut settings = SettingValues::new();
    let mut lines = BTreeMap::new();
    for (offset, name, written) in entries(&file, &defaults) {
        let line = line_at(text, offset);
        let value = match (defaults.get(&name), lines.insert(name.clone(), line)) {
            (None, _) => Err(unknown(&name, &defaults)),
            (_, Some(first)) => Err(format!("line {first} sets it already; remove one of the two")),
            (Some(default), None) => convert(&name, written, default),
        };
        let value = value.map_err(|cause| mistake().with("line", line).with("setting", &name).with("cause", cause))?;
        settings.insert(name, value);
    }
    Ok((unflatten(settings).map_err(|e| mistake().with("cause", e))?, lines))
}

fn mistake() -> Error {
    Error::new(ErrorKind::Config, "the configuration has a mistake")
}

fn line_at(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}

/// Returns all settings of a configuration, or none if one of its paths is not UTF-8.
pub(super) fn flatten(config: &Config) -> SettingValues {
    let Ok(Value::Object(top)) = serde_json::to_value(config) else { return SettingValues::new() };
    let settings = top.into_iter().flat_map(|(name, value)| match value {
        Value::Object(section) => section.into_iter().map(|(key, value)| (format!("{name}.{key}"), value)).collect(),
        value => vec![(name, value)],
    });
    settings.collect()
}

fn unflatten(settings: impl IntoIterator<Item = (String, Value)>) -> serde_json::Result<Config> {
    let mut top = json!({});
    for (name, value) in settings {
        *name.split('.').fold(&mut top, |table, key| &mut table[key]) = value;
    }
    serde_json::from_value(top)
}

fn normal_name(key: &str) -> String {
    key.trim().to_ascii_lowercase().replace('-', "_")
}

/// Returns the first setting of a section. `None`: no section has this name.
fn first_of_section<'d>(section: &str, defaults: &'d SettingValues) -> Option<&'d String> {
    defaults.keys().find(|name| name.split_once('.').is_some_and(|(first, _)| first == section))
}

/// Returns the offset, the full name and the value of all entries, in the order of the file.
fn entries<'f, 't>(file: &'f DeTable<'t>, defaults: &SettingValues) -> Vec<(usize, String, &'f DeValue<'t>)> {
    let mut entries = Vec::new();
    for (key, value) in file {
        let name = normal_name(key.get_ref());
        match value.get_ref() {
            DeValue::Table(section) if first_of_section(&name, defaults).is_some() => {
                entries.extend(section.iter().map(|(key, value)| {
                    (key.span().start, format!("{name}.{}", normal_name(key.get_ref())), value.get_ref())
                }));
            }
            value => entries.push((key.span().start, name, value)),
        }
    }
    entries.sort_by_key(|(offset, ..)| *offset);
    entries
}

fn last_word(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or(name)
}

fn unknown(name: &str, defaults: &SettingValues) -> String {
    if let Some(example) = first_of_section(name, defaults) {
        return format!("this is a section; write [{name}], and below it settings such as {}", last_word(example));
    }
    // A setting in the wrong section has the right last word.
    let name: String = name.chars().take(100).collect();
    let similarity =
        |known: &str| strsim::jaro_winkler(&name, known) + f64::from(u8::from(last_word(&name) == last_word(known)));
    let nearest = defaults.keys().max_by(|a, b| similarity(a).total_cmp(&similarity(b))).map_or("", String::as_str);
    let place = match nearest.split_once('.') {
        Some((section, key)) => format!("{key} in [{section}]"),
        None => format!("{nearest}, before the first section"),
    };
    format!("no setting has this name; the most similar one is {place}, and `kvkeep server config sample` lists all")
}

/// Returns a written value in the form of the setting's `default`.
fn convert(name: &str, written: &DeValue<'_>, default: &Value) -> Result<Value, String> {
    let check = |value: Value| unflatten([(name.to_owned(), value.clone())]).map(|_| value);
    match default {
        Value::Bool(_) => values::boolean(&scalar(written)?).map(Value::from),
        // Names of folders can contain spaces, and those in a list also commas.
        Value::Array(_) if name == "nvme.dirs" => match written {
            DeValue::Array(items) => items.iter().map(|item| scalar(item.get_ref()).map(Value::from)).collect(),
            single => Ok(scalar(single)?.split(',').map(str::trim).filter(|dir| !dir.is_empty()).collect()),
        },
        Value::Array(_) => {
            let text = match written {
                DeValue::Array(items) => {
                    items.iter().map(|item| scalar(item.get_ref())).collect::<Result<Vec<_>, _>>()?.join(",")
                }
                single => scalar(single)?,
            };
            let items = values::words(&text);
            if name == "rdma.devices" {
                return match values::boolean(&text) {
                    Ok(_) => Err(format!("`{text}` is not a card; write for example [\"mlx5_0\"], or [] for none")),
                    Err(_) => Ok(items.collect()),
                };
            }
            let ids = items
                .map(|id| id.parse::<u32>().map_err(|_| format!("`{id}` is not a user id; `id -u NAME` prints one")));
            ids.collect()
        }
        _ if default.is_number() || values::counts_bytes(name) || OPTIONAL_NUMBERS.contains(&name) => {
            let text = scalar(written)?;
            check(values::number(name, &text)?.into()).map_err(|_| {
                let bound = Config::default().bounded().into_iter().find(|(bounded, ..)| *bounded == name);
                let of_type = match name {
                    "rdma.gid_index" | "rdma.traffic_class" => u8::MAX.into(),
                    _ if name.ends_with("_percent") => 100,
                    _ => u32::MAX,
                };
                let most = bound.map_or(of_type, |(.., most)| most);
                format!("`{text}` is too large; the limit is {most}{}", if name.ends_with("_ms") { " ms" } else { "" })
            })
        }
        _ if written.is_str() || written.is_integer() => {
            // Paths and names accept any text, so only choices and addresses get a second attempt.
            let text = scalar(written)?;
            let again = |e: serde_json::Error| check(text.trim().to_lowercase().into()).map_err(|_| e.to_string());
            check(text.as_str().into()).or_else(again)
        }
        _ => Err("this setting takes one text; put it in quotes, or remove the line".to_owned()),
    }
}

/// Returns a single value as text, whether or not it has quotes.
fn scalar(value: &DeValue<'_>) -> Result<String, String> {
    match value {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(n) => {
            Ok(i128::from_str_radix(n.as_str(), n.radix()).map_or_else(|_| n.to_string(), |n| n.to_string()))
        }
        DeValue::Float(number) => Ok(number.to_string()),
        DeValue::Boolean(truth) => Ok(truth.to_string()),
        _ => Err("this setting takes a single value, and no list, table or date".to_owned()),
    }
}

/// Explains text that is not TOML. The line is not quoted, because the file could be one with secrets.
fn syntax_error(text: &str, error: &toml::de::Error, defaults: &SettingValues) -> Error {
    let number = line_at(text, error.span().map_or(0, |span| span.start));
    let line = text.lines().nth(number - 1).unwrap_or_default().trim_matches([' ', '\t']);
    let assignment = line.split_once('=').map(|(key, value)| (normal_name(key), value.trim()));
    let is_odd_space = |c: char| c.is_whitespace() && !c.is_ascii();
    let cause = match &assignment {
        _ if error.message().contains("duplicate") => {
            "an earlier line has the same name; join or remove one of the two"
        }
        _ if check_visible(line).is_err() || line.contains(is_odd_space) => {
            "the line has an invisible character; type it again"
        }
        _ if line.contains(['“', '”', '‘', '’']) => "the quotes are typographic; write straight ones",
        _ if line.starts_with([';', '/']) => "a comment must begin with #",
        None if line.starts_with('[') => "write a section as in [dram], alone on its line",
        None => "this is not TOML; write name = \"value\", or # before a comment",
        Some((_, value)) if value.starts_with(['"', '\'', '[', '{']) => {
            "check the quotes and brackets; a backslash needs single quotes, and only a comment with # may follow the value"
        }
        Some(_) => "put the value in quotes, as in bytes = \"16GiB\"; only a comment with # may follow it",
    };
    let mut error = mistake().with("line", number);
    if let Some((key, _)) =
        assignment.filter(|(key, _)| defaults.keys().any(|name| name == key || last_word(name) == key))
    {
        error = error.with("setting", key);
    }
    error.with("cause", cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_forms_give_the_same_settings_as_the_clean_one() {
        for (name, clean, forms) in [
            ("nvme.bytes", "7680000000000", &["'7.68TB'", "'7680 gb'", "7.68e12", "7_680_000_000_000"][..]),
            ("dram.bytes", "'16GiB'", &["'16G'", "'16Gi'", "0x400000000"]),
            ("limits.max_chunk_bytes", "65536", &["'64KiB'", "'64k'", "'65536'"]),
            ("cluster.repair_bytes_per_s", "125000000", &["'125MB/s'", "'1Gbit/s'", "'1 Gbps'", "'125mb'", "'125Mb'"]),
            ("nvme.write_budget_bytes_per_day", "'2TB'", &["'2TB/day'", "'2 TB per day'"]),
            ("archive.list_interval_ms", "30000", &["'30s'", "'0.5 min'", "'30000'", "'30000ms'", "3e4", "30000.0"]),
            ("archive.prefix_ttl_ms", "7776000000", &["'90d'", "'90 days'"]),
            ("archive.requests_per_s", "500", &["'500/s'"]),
            ("limits.max_blocks", "1000000", &["'1,000,000'", "1e6", "' 1000000 '"]),
            ("dram.low_watermark_percent", "5", &["'5%'", "'5 %'"]),
            ("nvme.off", "true", &["'true'", "'Yes'", "'ON'", "1"]),
            ("auth.unix_uids", "[7, 1000]", &["['7', '1000']", "'1000, 7'"]),
            ("rdma.devices", "['mlx5_0', 'mlx5_1:2']", &["'mlx5_0, mlx5_1:2'", "['mlx5_0 mlx5_1:2', '']"]),
            ("rdma.gid_index", "3", &["'3'", "3.0"]),
            ("rdma.mtu", "4096", &["'4096'"]),
            ("cluster.spill_bytes_per_s", "0", &["'0'"]),
            ("policy", "'lru'", &["'LRU'", "'lru '"]),
            ("listen.grpc", "'off'", &["'OFF'"]),
            ("cluster.zone", "'2'", &["2"]),
        ] {
            // serde reads the clean form without the code under test.
            let expected: Config = toml::from_str(&format!("{name} = {clean}")).unwrap();
            assert_ne!(expected, Config::default(), "{name}");
            for form in forms.iter().chain([&clean]) {
                assert_eq!(Config::from_toml(&format!("{name} = {form}")), Ok(expected.clone()), "{name} = {form}");
            }
        }
        let config = Config::from_toml("Data-Dir = ' /Srv '\n[NVME]\nOff = true").unwrap();
        assert_eq!((config.data_dir.to_str(), config.nvme.off), (Some(" /Srv "), true));
    }

    #[test]
    fn a_refusal_names_the_line_the_setting_and_the_remedy() {
        for (section, line, setting, remedy) in [
            ("dram", "bytes = 1.5", "dram.bytes", "add a unit, as in 1.5GiB"),
            ("dram", "bytes = '1,5G'", "dram.bytes", "with a point"),
            ("dram", "bytes = ['1G']", "dram.bytes", "single value"),
            ("dram", "bytes = 16GiB", "bytes", "in quotes"),
            ("dram", "bytes = “16GiB”", "bytes", "straight"),
            ("dram", "bytes\u{a0}= '16GiB'", "bytes", "invisible"),
            ("dram", "byte = '1G'", "dram.byte", "bytes in [dram]"),
            ("dram", "data_dir = 'x'", "dram.data_dir", "data_dir, before the first section"),
            ("dram", "low_watermark_percent = 0.08", "dram.low_watermark_percent", "whole number"),
            ("nvme", "off = 'maybe'", "nvme.off", "true nor false"),
            ("nvme", "codec = 'gzip'", "nvme.codec", "`lz4`"),
            ("nvme", "warm_bytes_per_s = '1gb/s'", "nvme.warm_bytes_per_s", "1Gbit/s for bits"),
            ("archive", "delay_ms = 30.000", "archive.delay_ms", "1.5s"),
            ("archive", "delay_ms = '500us'", "archive.delay_ms", "round it"),
            ("archive", "delay_ms = '60d'", "archive.delay_ms", "4294967295 ms"),
            ("limits", "max_blocks = '50M'", "limits.max_blocks", "only digits"),
            ("limits", "max_blocks = -1", "limits.max_blocks", "from 0 on"),
            ("limits", "max_chunk_bytes = '8G'", "limits.max_chunk_bytes", "4194304"),
            ("rdma", "devices = false", "rdma.devices", "[] for none"),
            ("rdma", "gid_index = 256", "rdma.gid_index", "the limit is 255"),
            ("rdma", "pkey_index = '5000000000'", "rdma.pkey_index", "the limit is 65535"),
            ("auth", "unix_uids = ['alice']", "auth.unix_uids", "id -u"),
            ("listen", "unix = false", "listen.unix", "in quotes"),
            ("listen", "metrics = 7072", "listen.metrics", "127.0.0.1:7072"),
        ] {
            let said = Config::from_toml(&format!("# ours\n[{section}]\n{line}\n")).unwrap_err().to_string();
            assert!(said.contains(&format!("line=3, setting={setting},")) && said.contains(remedy), "{line}: {said}");
        }
        for (text, remedy) in [
            ("dram = '16G'", "write [dram]"),
            ("[drum]", "most similar"),
            ("policy = 'lru'\nPolicy = 'sage'", "line 1 sets it already"),
            ("[dram]\n[dram]", "same name"),
            ("; ours", "begin with #"),
            ("hunter2hunter2=", "in quotes"),
        ] {
            let said = Config::from_toml(text).unwrap_err().to_string();
            assert!(said.contains(remedy) && !said.contains("hunter2"), "{text}: {said}");
        }
    }
}
