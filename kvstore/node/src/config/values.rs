//! The values of settings and flags as people write them. The end of a setting's name decides its unit, so the structs keep plain
//! numbers. Each error is a sentence that quotes the text and names the remedy.

use std::time::Duration;

use kvkeep_input::units;

use crate::size::ByteSize;

/// Whether a setting counts bytes, alone or per unit of time.
pub(super) fn counts_bytes(name: &str) -> bool {
    name.split(['.', '_']).any(|word| word == "bytes")
}

/// Returns the value of a numeric setting in the unit of its name.
pub(super) fn number(name: &str, text: &str) -> Result<u64, String> {
    let text = text.trim();
    let without = |ends: &[&str]| ends.iter().find_map(|end| text.strip_suffix(end)).unwrap_or(text);
    match name {
        "nvme.bytes" if is_off(text) => {
            Err(format!("`{text}` is not a size; on a host without disks, set nvme.off = true instead"))
        }
        _ if name.ends_with("bytes_per_s") => bytes_per_second(name, text),
        _ if name.ends_with("bytes_per_day") => bytes(without(&["/day", "/d", "per day"])),
        _ if counts_bytes(name) => bytes(text),
        _ if name.ends_with("_ms") => milliseconds(text),
        _ if name.ends_with("_per_s") => whole_number(without(&["/s"])),
        _ if name.ends_with("_percent") => whole_number(without(&["%"])),
        _ => whole_number(text),
    }
}

/// Whether a word in the place of a size means that there is no such tier. 0 does not, because it selects the default size.
pub(crate) fn is_off(text: &str) -> bool {
    ["off", "none", "no", "false"].iter().any(|word| text.eq_ignore_ascii_case(word))
}

fn bytes(text: &str) -> Result<u64, String> {
    text.parse().map(|ByteSize(bytes)| bytes)
}

/// A plain size counts per second, and its letter case has no meaning, as in all releases.
fn bytes_per_second(name: &str, text: &str) -> Result<u64, String> {
    let size = bytes(text);
    let rate = units::rate(text);
    if size.as_ref().is_ok_and(|size| rate.as_ref().is_ok_and(|rate| *rate < *size as f64)) {
        tracing::warn!(
            "{name}: `{text}` is read as bytes per second; write the unit as in MB/s for bytes, or Mbit/s for bits"
        );
    }
    size.or_else(|_| rate.map(|rate| rate.ceil() as u64))
}

/// Parses a duration. A number without a unit counts milliseconds.
pub(crate) fn milliseconds(text: &str) -> Result<u64, String> {
    if !text.ends_with(char::is_alphabetic) {
        return whole_number(text).map_err(|_| {
            format!("`{text}` is not a whole number of milliseconds; write for example 1500, 1.5s or 5min")
        });
    }
    let duration = units::duration(text, None)?;
    let whole = u64::try_from(duration.as_millis()).ok().filter(|ms| Duration::from_millis(*ms) == duration);
    whole.ok_or_else(|| format!("`{text}` is not a whole number of milliseconds; round it"))
}

/// Parses a number such as `1024`, `1_000_000`, `1e6` or `64.0`.
pub(super) fn whole_number(text: &str) -> Result<u64, String> {
    let text = text.trim();
    // `30.000` is thirty thousand in much of the world.
    let is_clear = text.ends_with(|c: char| c.is_ascii_digit()) && !text.ends_with(".000");
    let number = bytes(text).ok().filter(|_| is_clear);
    number.ok_or_else(|| format!("`{text}` is not a whole number from 0 on; write only digits, as in 1000"))
}

/// Splits a list whose items contain neither commas nor spaces.
pub(crate) fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').flat_map(str::split_whitespace)
}

/// Parses `true` or `false`, and the other words that people use for them.
pub(crate) fn boolean(text: &str) -> Result<bool, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(format!("`{text}` is neither true nor false; write one of the two")),
    }
}
