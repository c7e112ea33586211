//! Printing of results. Text and JSON have the same fields: each result is made once, as JSON, and converted to text here.
//!
//! Everything leaves through [`Output`], which escapes what could command a terminal. Only a line break in a user's text must be
//! escaped earlier, as [`cell`] does.

use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};
use indicatif::BinaryBytes;
use kvkeep_input::{printable, printable_json, printable_lines};
use serde_json::{Value, json};

use crate::failure::{Failure, Outcome};
use crate::key::KeyArg;

/// Version of all JSON schemas that this program prints. It changes when a field is removed or changes its meaning, but not
/// when a field is added.
const SCHEMA_VERSION: u32 = 2;

/// Makes a JSON object like a struct: a name without a value is a field of the struct before the arrow.
macro_rules! fields {
    (@ $from:ident $name:ident) => { $from.$name };
    (@ $from:ident $name:ident $value:expr) => { $value };
    ($from:ident => $($name:ident $(: $value:expr)?),+ $(,)?) => {
        serde_json::Value::from_iter([$(
            (stringify!($name), serde_json::json!($crate::output::fields!(@ $from $name $($value)?)))
        ),+])
    };
}
pub(crate) use fields;

/// Prints results in the format that the user chose.
#[derive(Clone, Copy)]
pub struct Output {
    pub json: bool,
}

impl Output {
    /// Prints a result: with `--json` as an object of the schema `kvkeepctl/NAME`, else as text.
    pub fn print(self, name: &str, fields: Value) -> Outcome {
        self.print_as(name, fields, text)
    }

    /// Prints a result with its own text.
    pub fn print_as(self, name: &str, fields: Value, text: impl FnOnce(&Value) -> String) -> Outcome {
        let printed = if self.json { with_schema(name, fields).to_string() } else { text(&fields) };
        self.write(printed.trim_matches('\n'))
    }

    /// Prints what is formatted already: JSON with `--json`, else lines of text.
    pub fn write(self, printed: &str) -> Outcome {
        let mut stdout = io::stdout().lock();
        writeln!(stdout, "{}", self.escaped(printed))?;
        Ok(stdout.flush()?)
    }

    fn escaped(self, printed: &str) -> String {
        if self.json { printable_json(printed) } else { printable_lines(printed) }
    }

    /// Prints a line for readers. With `--json`, prints nothing.
    pub fn line(self, line: &str) -> Outcome {
        if self.json { Ok(()) } else { self.write(line) }
    }

    /// Prints a failure on standard error, with `--json` as JSON. Returns the exit code.
    pub fn failed(self, failure: &Failure) -> ExitCode {
        let Failure { code, kind, message, advice } = failure;
        if *code != 0 {
            let printed = if self.json {
                let fields = json!({ "kind": kind, "message": message, "advice": advice, "exit_code": code });
                with_schema("error", fields).to_string()
            } else {
                format!("{}: {}\n{}", own_name(), printable(message), advice.as_deref().unwrap_or_default())
            };
            // If standard error is closed, the failure cannot be reported.
            let _ = writeln!(io::stderr(), "{}", self.escaped(printed.trim_end()));
        }
        ExitCode::from(*code)
    }
}

/// Returns the name by which the user has called this program.
pub fn own_name() -> &'static str {
    if kvkeep_help::is_called_as_kvkeep() { kvkeep_help::KVKEEP } else { "kvkeepctl" }
}

/// Returns the fields as an object of the schema `kvkeepctl/NAME`.
pub fn with_schema(name: &str, fields: Value) -> Value {
    let mut object = json!({ "schema": format!("kvkeepctl/{name}"), "version": SCHEMA_VERSION });
    if let (Value::Object(object), Value::Object(fields)) = (&mut object, fields) {
        object.extend(fields);
    }
    object
}

/// Formats a result: one line for each value, and a table for each list of objects.
pub fn text(result: &Value) -> String {
    let (mut lines, mut below) = (Vec::new(), String::new());
    for (name, value) in result.as_object().into_iter().flatten() {
        let singular = || title(name.strip_suffix('s').unwrap_or(name));
        match value {
            Value::Bool(more) if name == "more" => {
                below += if *more { "there are more: use --limit to list them\n" } else { "" };
            }
            Value::Array(items) if items.iter().any(Value::is_object) => below += &format!("\n{}", list(name, items)),
            Value::Array(items) if !items.is_empty() => {
                lines.extend(items.iter().map(|item| vec![singular(), cell(name, item)]));
            }
            Value::Object(inner) if inner.values().any(|value| value.is_object() || value.is_array()) => {
                below += &format!("\n{}", text(value));
            }
            Value::Object(inner) => {
                lines.extend(inner.iter().map(|(key, value)| vec![singular(), entry(key, value)]));
            }
            _ => lines.push(vec![title(name), cell(name, value)]),
        }
    }
    rows(lines) + &below
}

/// Formats an entry of a map. Users can choose its name, so that says nothing about the meaning of a text.
fn entry(name: &str, value: &Value) -> String {
    printable(&format!("{name}={}", value.as_str().map_or_else(|| cell(name, value), str::to_owned)))
}

/// Formats lines with a name and a value.
pub fn rows(lines: Vec<Vec<String>>) -> String {
    aligned(lines, &[])
}

/// Formats a list of objects as a table. Long objects are shown with their most important fields.
fn list(name: &str, items: &[Value]) -> String {
    let columns = match name {
        "blocks" => "key index bytes durability tiers leases accesses idle_ms",
        "namespaces" => "namespace_id tenant name layout/model weights_version blocks dram_bytes nvme_bytes",
        "tenants" => "name blocks dram_bytes dram_quota_bytes nvme_bytes nvme_quota_bytes",
        "sessions" => "session_id namespace state durability blocks tokens priority pinned changed_unix_ms",
        "runs" => "first_block blocks bytes durability status tiers reason why",
        _ => "",
    };
    let all = || items[0].as_object().into_iter().flat_map(|fields| fields.keys()).map(String::as_str).collect();
    let columns: Vec<&str> = if columns.is_empty() { all() } else { columns.split(' ').collect() };
    table(&columns, items)
}

/// Formats these fields of a list of objects as a table.
pub fn table(columns: &[&str], items: &[Value]) -> String {
    let value = |item: &Value, column: &str| item.pointer(&format!("/{column}")).cloned().unwrap_or_default();
    let head = columns.iter().map(|column| title(column).to_uppercase()).collect();
    let rows = items.iter().map(|item| columns.iter().map(|column| cell(column, &value(item, column))).collect());
    let is_number = |column: &usize| items.iter().any(|item| value(item, columns[*column]).is_number());
    let right: Vec<usize> = (0..columns.len()).filter(is_number).collect();
    aligned(std::iter::once(head).chain(rows), &right)
}

/// Formats rows with aligned columns. `right`: columns that are aligned to the right.
pub fn aligned(rows: impl IntoIterator<Item = Vec<String>>, right: &[usize]) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled).add_rows(rows);
    for (i, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        if right.contains(&i) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

/// Returns the name of a field as a title: without its unit, which the value has.
fn title(name: &str) -> String {
    let name = name.rsplit('/').next().unwrap_or(name);
    let units = ["_bytes_per_s", "_bytes", "_unix_ms", "_ms"];
    match name {
        "unix_ms" | "ms" => "time".to_owned(),
        _ => units.iter().find_map(|unit| name.strip_suffix(unit)).unwrap_or(name).replace('_', " "),
    }
}

/// Formats a value with the unit in the name of its field.
pub fn cell(name: &str, value: &Value) -> String {
    match (value, value.as_u64()) {
        (Value::Null, _) => "-".to_owned(),
        (Value::Bool(yes), _) => if *yes { "yes" } else { "no" }.to_owned(),
        (Value::Array(items), _) if items.is_empty() => "-".to_owned(),
        (Value::Array(items), _) => items.iter().map(|item| cell(name, item)).collect::<Vec<_>>().join("+"),
        (_, Some(n)) if name.ends_with("bytes_per_s") => format!("{}/s", BinaryBytes(n)),
        (_, Some(n)) if name.ends_with("bytes") => BinaryBytes(n).to_string(),
        (_, Some(ms)) if name.ends_with("unix_ms") => {
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
        }
        (_, Some(ms)) if name.ends_with("ms") => millis(ms),
        (Value::Number(n), _) if name == "index_value" => format!("{:.2e} hits/s", n.as_f64().unwrap_or_default()),
        (Value::String(hex), _) if ["key", "request_id"].contains(&name) => {
            hex.parse().map_or(printable(hex), |key: KeyArg| key.into())
        }
        (Value::String(text), _) => printable(text),
        (other, _) => other.to_string(),
    }
}

/// Formats a time in milliseconds. From a minute on, without fractions of a second.
pub fn millis(ms: u64) -> String {
    humantime::format_duration(Duration::from_millis(if ms < 60_000 { ms } else { ms - ms % 1000 })).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_all_fields_and_aligns_numbers_right() {
        let parts = [(9, "dram"), (10, "nvme")].map(|(parts, tier)| json!({ "tier": tier, "parts": parts }));
        let result = json!({
            "node": "n1",
            "used_bytes": 2048,
            "uptime_ms": 61_250,
            "parent": null,
            "warnings": ["full", "slow"],
            "attributes": { "user": "u1" },
            "tiers": parts,
            "more": true,
        });
        let expected = "node       n1\n\
                        used       2.00 KiB\n\
                        uptime     1m 1s\n\
                        parent     -\n\
                        warning    full\n\
                        warning    slow\n\
                        attribute  user=u1\n\
                        \n\
                        TIER  PARTS\n\
                        dram      9\n\
                        nvme     10\n\
                        there are more: use --limit to list them\n";
        assert_eq!(text(&result), expected);
    }

    #[test]
    fn an_attribute_is_shown_as_it_was_written_in_one_line() {
        let attributes = json!({ "attributes": { "key": "cafe", "a\nb": "\x1b" } });
        assert_eq!(text(&attributes), "attribute  key=cafe\nattribute  a\\nb=\\u{1b}\n");
    }

    #[test]
    fn long_objects_are_listed_with_some_of_their_fields() {
        let block = json!({ "key": "6162", "digest": "00", "index": 7, "tiers": ["dram", "nvme"], "idle_ms": 5 });
        let expected = "KEY      INDEX  BYTES  DURABILITY  TIERS      LEASES  ACCESSES  IDLE\n\
                        text:ab      7  -      -           dram+nvme  -       -          5ms\n";
        assert_eq!(text(&json!({ "blocks": [block] })), format!("\n{expected}"));
    }

    #[test]
    fn a_value_has_the_unit_in_the_name_of_its_field() {
        for (name, value, text) in [
            ("changed_unix_ms", json!(1_735_689_599_999_u64), "2024-12-31T23:59:59Z"),
            ("read_bytes_per_s", json!(3 << 20), "3.00 MiB/s"),
            ("index_value", json!(0.00123), "1.23e-3 hits/s"),
            ("tokens", json!(1234), "1234"),
            ("missing", json!([]), "-"),
        ] {
            assert_eq!(cell(name, &value), text);
        }
    }

    #[test]
    fn every_json_object_names_its_schema_and_version() {
        let v = with_schema("status", json!({"node": "n"}));
        assert_eq!(v, json!({"schema": "kvkeepctl/status", "version": 2, "node": "n"}));
    }
}
