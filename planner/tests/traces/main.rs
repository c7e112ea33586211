//! The reader of traces: ordinary forms give the requests of the clean one, and others a message with their cause.

#![expect(clippy::unwrap_used, reason = "all code here is a test, where an unwrap is an assertion")]

mod assumed;
mod commands;
mod forms;
mod refusals;
mod tools;

use std::path::Path;

use clap::Parser;
use kvkeep_planner::trace::Request;
use kvkeep_planner::trace::merge::{MergedTrace, WorkloadArgs};
use serde_json::{Value, json};

#[derive(Parser)]
struct TraceFlags {
    #[command(flatten)]
    workload: WorkloadArgs,
}

fn args(path: &Path, flags: &str) -> WorkloadArgs {
    TraceFlags::parse_from(["bench", "--trace", path.to_str().unwrap()].into_iter().chain(flags.split_whitespace()))
        .workload
}

fn load(path: &Path, flags: &str) -> Result<MergedTrace, String> {
    args(path, flags).load().map_err(|e| format!("{e:#}"))
}

/// Reads a file with these contents.
fn read(contents: impl AsRef<[u8]>, flags: &str) -> Result<MergedTrace, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, contents).unwrap();
    load(file.path(), flags)
}

fn requests(contents: impl AsRef<[u8]>, flags: &str) -> Vec<Request> {
    read(contents, flags).unwrap().trace.requests
}

fn folder(files: &[(&str, String)]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    folder
}

/// Eight sessions with four turns, in the order of time. All begin with the same block.
fn rows() -> Vec<Value> {
    let row = |n: u64| {
        let session = n % 8;
        let turn = n / 8;
        let ids = Vec::from_iter([1].into_iter().chain((0..=3 * turn).map(|n| 100 * (session + 1) + n)));
        json!({"timestamp": 7001 * session + 60_000 * turn, "session": session, "input_length": 512 * ids.len(), "hash_ids": ids})
    };
    (0..32).map(row).collect()
}

/// Returns the rows with another value of a field, which is made from the number in `from`.
fn with(field: &str, from: &str, value: impl Fn(u64) -> Value) -> Vec<Value> {
    let changed = |mut row: Value| {
        row[field] = match &row[from] {
            Value::Array(ids) => ids.iter().map(|id| value(id.as_u64().unwrap())).collect(),
            number => value(number.as_u64().unwrap()),
        };
        row
    };
    rows().into_iter().map(changed).collect()
}

fn lines(rows: &[Value]) -> String {
    rows.iter().map(|row| format!("{row}\n")).collect()
}

fn table(rows: &[Value], separator: &str) -> String {
    let cell = |value: &Value| if value.is_array() { format!("\"{value}\"") } else { value.to_string() };
    let names = ["timestamp", "session", "input_length", "hash_ids"];
    let body = rows.iter().map(|row| names.map(|name| cell(&row[name])).join(separator) + "\n");
    names.join(separator) + "\n" + &body.collect::<String>()
}

fn gzip(text: &str) -> Vec<u8> {
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut packed, text.as_bytes()).unwrap();
    packed.finish().unwrap()
}
