//! The file of `--hardware`: settings in TOML, such as `nvme.read = "7GB/s"`.

use std::path::Path;

use anyhow::{Context as _, anyhow};
use kvkeep_input::{printable, text};
use toml::de::{DeTable, DeValue};

use super::settings::{Assignment, Setting};

/// What is wrong, and at which byte of the file.
type Mistake = (usize, String);

/// Returns the settings of a file.
///
/// # Errors
/// The file cannot be read, or has an unknown name or a wrong value. The message names the line.
pub fn read(path: &Path) -> anyhow::Result<Vec<Assignment>> {
    let file = printable(&path.display().to_string());
    let text =
        text::read(path, text::MAX_SMALL_FILE).with_context(|| format!("cannot read the hardware file {file}"))?;
    // Text that was copied from a web page has spaces that TOML does not know.
    let text = text.replace('\u{a0}', " ");
    let mut assignments = Vec::new();
    let table = DeTable::parse(&text).map_err(|error| explain(&text, &error));
    table.and_then(|table| collect("", table.get_ref(), &mut assignments)).map_err(|(at, why)| {
        let line = 1 + text.bytes().take(at).filter(|byte| *byte == b'\n').count();
        anyhow!("{file}, line {line}: {why}")
    })?;
    if assignments.is_empty() {
        eprintln!("{file} has no settings, so the defaults apply");
    }
    Ok(assignments)
}

fn collect(prefix: &str, table: &DeTable<'_>, assignments: &mut Vec<Assignment>) -> Result<(), Mistake> {
    for (key, value) in table {
        let name = format!("{prefix}{}", key.get_ref());
        let here = |why| (key.span().start, why);
        let text = match value.get_ref() {
            DeValue::Table(table) => {
                collect(&format!("{name}."), table, assignments)?;
                continue;
            }
            DeValue::String(text) => Some(text.to_string()),
            DeValue::Integer(number) => {
                i128::from_str_radix(number.as_str(), number.radix()).ok().map(|n| n.to_string())
            }
            DeValue::Float(number) => Some(number.as_str().to_owned()),
            _ => None,
        };
        let setting: Setting = name.parse().map_err(here)?;
        let name = setting.name();
        let example = setting.info().example;
        let text =
            text.ok_or_else(|| here(format!("{name} takes one value, such as \"{example}\"; --sweep tries several")))?;
        if assignments.iter().any(|Assignment(earlier, _)| *earlier == setting) {
            return Err(here(format!("{name} is set twice; delete one of the two")));
        }
        assignments.push(Assignment(setting, setting.parse(&text).map_err(here)?));
    }
    Ok(())
}

/// Explains a mistake in the syntax. It quotes no value, because the file may not be the one that the user meant.
fn explain(text: &str, error: &toml::de::Error) -> Mistake {
    let at = error.span().map_or(0, |span| span.start);
    let start = text.get(..at).and_then(|before| before.rfind('\n')).map_or(0, |end| end + 1);
    let line = text[start..].lines().next().unwrap_or_default().trim();
    let key = line.split_once('=').map(|(key, _)| key.trim());
    let key = key.filter(|key| key.len() <= 32 && key.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c)));
    let why = match key {
        _ if error.message().contains("duplicate") || error.message().contains("cannot extend") => format!(
            "{} is defined twice; give each name one value and each table one heading, and write the size of a tier as dram.size or \
             nvme.size",
            key.unwrap_or("this table")
        ),
        Some(key) => format!(
            "the value of {key} is not valid TOML; write a plain number such as 2.5, or a text in straight quotes such as \"7GB/s\""
        ),
        None => "this is not valid TOML; write one setting on each line, as in nvme.read = \"7GB/s\", and begin comments with #"
            .to_owned(),
    };
    (at, why)
}
