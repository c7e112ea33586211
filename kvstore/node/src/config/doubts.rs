//! Values that are valid but probably not meant. They get a warning and keep their meaning, because earlier releases start with them.

use kvkeep_core::{Error, ErrorKind};

use super::file::flatten;
use super::{Config, values};
use crate::size::ByteSize;

/// Returns a warning for each such value, wherever it was set. The configuration must not be resolved yet.
pub(crate) fn doubts(config: &Config) -> Vec<Error> {
    let doubts = flatten(config).into_iter().filter_map(|(name, value)| {
        let message = doubt(&name, value.as_str()?)?;
        Some(Error::new(ErrorKind::Config, message).with("setting", name))
    });
    doubts.collect()
}

fn doubt(name: &str, text: &str) -> Option<&'static str> {
    if values::counts_bytes(name) {
        let least = if name == "limits.max_part_bytes" { 1 << 10 } else { 64 << 10 };
        let is_tiny = text.parse().is_ok_and(|ByteSize(bytes)| (1..least).contains(&bytes));
        is_tiny
            .then_some("a size is tiny, and a number without a unit counts bytes: add a unit, as in 16GiB or 100MB/s")
    } else if name == "encryption.key_command" {
        None
    } else if text.starts_with("~/") {
        Some("~ is not expanded, and names a folder called ~: write the complete path")
    } else {
        (text.trim().trim_matches(['"', '\'']) != text)
            .then_some("quotes, spaces or a line end are a part of a value: remove them")
    }
}
