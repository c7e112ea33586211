//! The pages that are made from the code: docs/reference/configuration.md, docs/kvkeep.toml and docs/reference/metrics.md. `make reference` writes
//! them, and a test fails if one is out of date.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvkeep_core::{MissReason, TenantId, TenantQuota};
use kvkeep_proto::v1;
use syn::{Expr, ExprLit, Fields, GenericArgument, Item, Lit, Meta, PathArguments, Type};

use crate::clients::connection::Instances;
use crate::config::Config;
use crate::node::Node;
use crate::sessions::manifest::sentence;
use crate::size::ByteSize;

/// Length of the lines in docs/kvkeep.toml.
const LINE_BYTES: usize = 110;
/// Values in docs/kvkeep.toml for settings that are not set by default.
const EXAMPLES: [(&str, &str); 24] = [
    ("url", "s3://bucket/kvkeep"),
    ("key_file", "/etc/kvkeep/master-key"),
    ("key_env", "MASTER_KEY"),
    ("key_command", "vault kv get -field=key secret/kvkeep"),
    ("dir", "/var/lib/kvkeep/trace"),
    ("file", "/etc/kvkeep/plan.json"),
    ("nodes", "127.0.0.1:7073"),
    ("secret_file", "/etc/kvkeep/secret"),
    ("other_secret_file", "/etc/kvkeep/other-secret"),
    ("address", "10.0.0.5:7073"),
    ("ca_file", "/etc/kvkeep/ca.pem"),
    ("tls_name", "kvkeep.example"),
    ("repair_bytes_per_s", "1GiB"),
    ("spill_bytes_per_s", "1GiB"),
    ("gid_index", "3"),
    ("mtu", "1024"),
    ("zone", "rack-2"),
    ("host", "machine-17"),
    ("metrics", "127.0.0.1:7072"),
    ("ready_bytes", "1GiB"),
    ("tls_cert", "/etc/kvkeep/cert.pem"),
    ("tls_key", "/etc/kvkeep/key.pem"),
    ("tokens_file", "/etc/kvkeep/tokens"),
    ("otlp_endpoint", "http://127.0.0.1:4317"),
];

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Compares a page with its new text. `make reference` writes the new text instead.
fn check_page(name: &str, text: impl FnOnce(&str) -> String) {
    let path = repository().join("docs").join(name);
    let old = fs::read_to_string(&path).unwrap();
    let new = text(&old);
    if std::env::var_os("KVKEEP_WRITE_DOCS").is_some() {
        fs::write(&path, new).unwrap();
    } else {
        assert!(old == new, "docs/{name} does not match the code: run `make reference` and commit the changed page");
    }
}

/// Replaces the text between the lines `<!-- begin NAME -->` and `<!-- end NAME -->`.
fn replace_section(page: &str, name: &str, text: &str) -> String {
    let [begin, end] = ["begin", "end"].map(|edge| format!("<!-- {edge} {name} -->"));
    let (before, rest) = page.split_once(&begin).expect("the page has the line `begin`");
    let (_, after) = rest.split_once(&end).expect("the page has the line `end`");
    format!("{before}{begin}\n{text}{end}{after}")
}

/// A field of a struct of the configuration.
struct Setting {
    name: String,
    /// The doc comment in one line.
    about: String,
    type_name: String,
}

/// Returns the structs of the configuration with their fields.
fn structs() -> HashMap<String, Vec<Setting>> {
    let mut found = HashMap::new();
    for file in [
        "archive/src/config.rs",
        "support/crypto/src/master_keys.rs",
        "node/src/config/mod.rs",
        "node/src/config/limits.rs",
        "node/src/config/rdma.rs",
        "node/src/config/shutdown.rs",
        "node/src/config/telemetry.rs",
        "store/src/config.rs",
    ] {
        let code = syn::parse_file(&fs::read_to_string(repository().join("kvstore").join(file)).unwrap()).unwrap();
        for item in code.items {
            if let Item::Struct(item) = item
                && matches!(item.vis, syn::Visibility::Public(_))
                && ["Config", "Listen", "Section"].iter().any(|end| item.ident.to_string().ends_with(end))
                && let Fields::Named(fields) = item.fields
            {
                found.insert(item.ident.to_string(), fields.named.iter().filter_map(setting).collect());
            }
        }
    }
    found
}

fn setting(field: &syn::Field) -> Option<Setting> {
    let mut about = Vec::new();
    for attribute in &field.attrs {
        match &attribute.meta {
            Meta::NameValue(doc) if doc.path.is_ident("doc") => {
                if let Expr::Lit(ExprLit { lit: Lit::Str(line), .. }) = &doc.value {
                    about.push(line.value().trim().to_owned());
                }
            }
            Meta::List(serde) if serde.path.is_ident("serde") && serde.tokens.to_string() == "skip" => return None,
            _ => {}
        }
    }
    Some(Setting { name: field.ident.as_ref()?.to_string(), about: about.join(" "), type_name: type_name(&field.ty) })
}

fn type_name(ty: &Type) -> String {
    let Type::Path(path) = ty else { panic!("a setting has a type without a name") };
    let last = path.path.segments.last().unwrap();
    match &last.arguments {
        PathArguments::AngleBracketed(inner) => match inner.args.first() {
            Some(GenericArgument::Type(inner)) => format!("{}<{}>", last.ident, type_name(inner)),
            _ => last.ident.to_string(),
        },
        _ => last.ident.to_string(),
    }
}

/// Returns the type and unit of a setting for readers.
fn kind(setting: &Setting) -> &'static str {
    let has = |end| setting.name.ends_with(end);
    match setting.type_name.as_str() {
        "bool" => "`true` or `false`",
        "String" | "Option<String>" | "Lossless" | "PolicyKind" | "PolicyClock" | "VerifyDram" => "text",
        "PathBuf" | "Option<PathBuf>" => "path",
        "TcpListen" | "BlockListen" | "Option<SocketAddr>" => "address and port",
        "Vec<PathBuf>" => "list of paths",
        "BTreeSet<u32>" => "list of user ids",
        "Vec<String>" => "list of names",
        "ByteSize" | "Option<ByteSize>" if has("_per_s") => "size per second",
        "ByteSize" if has("_per_day") => "size per day",
        "ByteSize" | "Option<ByteSize>" => "size",
        "u8" | "u32" | "u64" if has("_ms") => "milliseconds",
        "u8" | "u32" | "u64" if has("_percent") => "percent",
        "u8" | "u32" | "u64" if has("_bytes") => "bytes",
        "u8" | "u32" | "u64" | "Option<u8>" | "Option<u32>" => "number",
        other => panic!("reference.rs needs a name for settings of the type {other}"),
    }
}

/// Calls `show` with the section (empty for the first settings), the description of the section, and its settings with their
/// default values.
fn each_section(mut show: impl FnMut(&str, &str, &[(&Setting, Option<&toml::Value>)])) {
    let structs = structs();
    let defaults = toml::Table::try_from(Config::default()).unwrap();
    let (sections, first): (Vec<_>, Vec<_>) =
        structs["Config"].iter().partition(|s| structs.contains_key(&s.type_name));
    show("", "", &first.into_iter().map(|s| (s, defaults.get(&s.name))).collect::<Vec<_>>());
    for section in sections {
        let defaults = defaults[&section.name].as_table().unwrap();
        let settings = structs[&section.type_name].iter().map(|s| (s, defaults.get(&s.name)));
        show(&section.name, &section.about, &settings.collect::<Vec<_>>());
    }
}

fn cell(text: &str) -> String {
    text.replace('|', "\\|")
}

fn settings_tables() -> String {
    let config = Config::default();
    let bounds: HashMap<_, _> = config.bounded().into_iter().map(|(name, _, min, max)| (name, (min, max))).collect();
    let mut text = String::new();
    each_section(|section, about, settings| {
        if !section.is_empty() {
            write!(text, "\n### `[{section}]`\n\n{about}\n").unwrap();
        }
        text += "\n| setting | type | default | meaning |\n|---|---|---|---|\n";
        for (setting, default) in settings {
            let name = if section.is_empty() { setting.name.clone() } else { format!("{section}.{}", setting.name) };
            let bounds = match bounds.get(name.as_str()) {
                None => String::new(),
                Some((min, u32::MAX)) => format!(", at least {min}"),
                Some((min, max)) => format!(", {min} to {max}"),
            };
            let default = default.map_or_else(|| "not set".to_owned(), |value| format!("`{value}`"));
            writeln!(text, "| `{name}` | {}{bounds} | {default} | {} |", kind(setting), cell(&setting.about)).unwrap();
        }
    });
    text + "\n"
}

fn flags_table() -> String {
    let mut text = "\n| flag | variable | meaning |\n|---|---|---|\n".to_owned();
    for flag in crate::cli::command().get_arguments().filter(|flag| !flag.is_hide_set()) {
        let variable = flag.get_env().map_or_else(String::new, |name| format!("`{}`", name.to_string_lossy()));
        let help = flag.get_help().map(ToString::to_string).unwrap_or_default();
        writeln!(text, "| `--{}` | {variable} | {} |", flag.get_long().unwrap(), cell(&help)).unwrap();
    }
    text + "\n"
}

/// Adds a comment, in lines of at most [`LINE_BYTES`].
fn comment(text: &str, to: &mut String) {
    let mut length = LINE_BYTES;
    for word in text.split(' ') {
        if length + 1 + word.len() > LINE_BYTES {
            *to += if to.is_empty() || to.ends_with('\n') { "#" } else { "\n#" };
            length = 1;
        }
        write!(to, " {word}").unwrap();
        length += 1 + word.len();
    }
    to.push('\n');
}

fn sample() -> String {
    let mut text = String::new();
    comment("All settings of kvkeepd with their defaults. Remove the `#` before a setting to change it.", &mut text);
    comment(r#"Sizes, speeds and times can have a unit: "16GiB", "7.68TB", "100MB/s", "1Gbit/s", "30s"."#, &mut text);
    comment("`kvkeep server --config kvkeep.toml config check` finds mistakes in this file.", &mut text);
    each_section(|section, about, settings| {
        if !section.is_empty() {
            text.push('\n');
            comment(about, &mut text);
            writeln!(text, "[{section}]").unwrap();
        }
        for (Setting { name, about, .. }, default) in settings {
            text.push('\n');
            comment(about, &mut text);
            let example = || {
                let text = EXAMPLES.iter().find(|(of, _)| of == name).expect("an example").1;
                text.parse().map_or_else(|_| text.into(), toml::Value::Integer)
            };
            writeln!(text, "#{name} = {}", default.cloned().unwrap_or_else(example)).unwrap();
        }
    });
    text
}

#[test]
fn the_configuration_reference_matches_the_code() {
    check_page("reference/configuration.md", |page| {
        let page = replace_section(page, "settings", &settings_tables());
        replace_section(&page, "flags", &flags_table())
    });
}

#[test]
fn the_sample_configuration_has_all_settings_with_their_defaults() {
    let sample = sample();
    let is_setting = |line: &&str| !line.starts_with("# ");
    let settings: Vec<_> = sample.lines().filter(is_setting).map(|line| line.trim_start_matches('#')).collect();
    let mut config = Config::from_toml(&settings.join("\n")).unwrap();
    assert!(config.record.dir.take().is_some() && config.plan.file.take().is_some());
    assert!(config.listen.metrics.take().is_some() && config.auth.tokens_file.take().is_some());
    assert!(config.listen.tls_cert.take().is_some() && config.listen.tls_key.take().is_some());
    assert!(config.listen.nodes.take().is_some() && config.cluster.address.take().is_some());
    assert!(config.cluster.secret_file.take().is_some() && config.cluster.ca_file.take().is_some());
    assert!(config.cluster.other_secret_file.take().is_some());
    assert!(config.cluster.zone.take().is_some() && config.cluster.host.take().is_some());
    assert!(config.traces.otlp_endpoint.take().is_some() && config.traces.ca_file.take().is_some());
    assert!(config.archive.url.take().is_some() && std::mem::take(&mut config.encryption).key_command.is_some());
    assert!(config.dram.ready_bytes.take().is_some());
    assert!(config.cluster.tls_name.take().is_some());
    assert!(config.cluster.repair_bytes_per_s.take().is_some() && config.cluster.spill_bytes_per_s.take().is_some());
    assert!(config.rdma.gid_index.take().is_some() && config.rdma.mtu.take().is_some());
    assert_eq!(config, Config::default());
    check_page("kvkeep.toml", |_| sample);
}

/// Opens a node, and returns its metrics in the format of Prometheus.
async fn scraped() -> String {
    let open = || {
        let recorder = crate::telemetry::durations::recorder().unwrap().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            let folder = tempfile::tempdir().unwrap();
            let mut config = Config { data_dir: folder.path().to_owned(), ..Config::default() };
            (config.dram.bytes, config.nvme.off) = (ByteSize::mib(64), true);
            let instances = Instances::new(1, Duration::ZERO);
            let (node, _) = Node::open(config.resolve().unwrap(), instances).unwrap();
            node.telemetry.describe_metrics(&node.api.inspect_api.gauges(&node.blocks.usage()));
            node.telemetry
                .gpu_tiers
                .report(kvkeep_core::TenantId(0), v1::ReportGpuRequest { gpu: "0".into(), ..Default::default() })
                .unwrap();
            node.telemetry.gpu_pinning.report(TenantId(0), "0".into(), 0, 0);
            node.telemetry.traffic.of(&crate::telemetry::traffic::tests::namespace(0, "m"));
            let quota = TenantQuota { tenant: TenantId(0), bytes: [Some(1), Some(1)] };
            #[expect(clippy::disallowed_methods, reason = "the recorder of this thread cannot await")]
            let mut directory = node.blocks.directory();
            assert!(directory.quotas_mut().set_quotas(&[quota]));
            drop(directory);
            node.publish_metrics();
            (recorder.handle().render(), node, folder)
        })
    };
    let (text, node, _folder) = tokio::task::spawn_blocking(open).await.unwrap();
    node.close().await;
    text
}

/// Returns the names of the metrics that the code uses directly.
fn names_in(folder: &Path, names: &mut BTreeSet<String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            names_in(&path, names);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let code = fs::read_to_string(&path).unwrap();
            let is_end = |c: char| !c.is_ascii_lowercase() && c != '_';
            let uses = code.split("!(\"kvkeep_").skip(1).filter_map(|rest| rest.split(is_end).next());
            names.extend(uses.map(|name| ["kvkeep_", name].concat()));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_metric_is_described_in_the_page_about_metrics() {
    let scraped = scraped().await;
    let mut help = BTreeMap::new();
    let mut labels = BTreeMap::<&str, BTreeSet<&str>>::new();
    for line in scraped.lines() {
        if let Some((name, text)) = line.strip_prefix("# HELP ").and_then(|line| line.split_once(' ')) {
            help.insert(name, text);
        } else if let Some((name, rest)) = line.split_once('{') {
            let name = name.trim_end_matches("_bucket").trim_end_matches("_sum").trim_end_matches("_count");
            let words = rest.split("\",").filter_map(|label| label.split('=').next());
            labels.entry(name).or_default().extend(words.filter(|label| *label != "le"));
        }
    }
    let mut table = "\n| metric | type | labels | meaning |\n|---|---|---|---|\n".to_owned();
    let types = scraped.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    for (name, kind) in types.collect::<BTreeMap<_, _>>() {
        let help = help.get(name).unwrap_or_else(|| panic!("{name} has no description: add it to metrics.rs"));
        let labels: Vec<_> = labels.get(name).into_iter().flatten().map(|label| format!("`{label}`")).collect();
        writeln!(table, "| `{name}` | {kind} | {} | {} |", labels.join(", "), cell(help)).unwrap();
    }
    let mut used = BTreeSet::new();
    names_in(&repository().join("kvstore"), &mut used);
    for name in used {
        assert!(help.contains_key(name.as_str()), "{name} has no description: add it to EVENT_COUNTERS in metrics.rs");
    }
    let mut reasons = "\n| reason | meaning |\n|---|---|\n".to_owned();
    for reason in MissReason::ALL {
        writeln!(reasons, "| `{reason}` | {} |", sentence(*reason)).unwrap();
    }
    let disk_busy = kvkeep_wire::convert::TokenMiss::DiskBusy;
    writeln!(
        reasons,
        "| `{disk_busy}` | the engine computed it, because reading it from NVMe would have taken too long |"
    )
    .unwrap();
    check_page("reference/metrics.md", |page| {
        let page = replace_section(page, "metrics", &(table + "\n"));
        replace_section(&page, "reasons", &(reasons + "\n"))
    });
}
