//! Helpers for the reports of all commands: ratios, and output as JSON.

use std::path::Path;

use anyhow::Context as _;
use kvkeep_input::printable_json;
use serde::Serialize;

/// Returns `part / whole`, or 0 if the whole is 0.
pub fn share(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

/// Writes a report as JSON to a file, or to standard output for `-`.
pub fn write_json(report: &impl Serialize, path: Option<&Path>) -> anyhow::Result<()> {
    let Some(path) = path else { return Ok(()) };
    let text = printable_json(&serde_json::to_string_pretty(report)?) + "\n";
    if path == Path::new("-") {
        print!("{text}");
        return Ok(());
    }
    std::fs::write(path, text).with_context(|| format!("report {}", path.display()))
}
