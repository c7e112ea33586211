//! Readers for flags that have their unit in their name. They also accept a value with another unit.
//!
//! The reports repeat the flags, so the values stay numbers in the unit of the name.

use std::time::Duration;

use kvkeep_core::size::ByteSize;
use kvkeep_input::units::{duration, rate};

/// Reads a duration as milliseconds.
pub fn millis(text: &str) -> Result<u64, String> {
    whole(text, Duration::from_millis(1), "milliseconds")
}

/// Reads a duration as seconds.
pub fn seconds(text: &str) -> Result<u64, String> {
    whole(text, Duration::from_secs(1), "seconds")
}

fn whole(text: &str, unit: Duration, name: &str) -> Result<u64, String> {
    let nanos = duration(text, Some(unit))?.as_nanos();
    let unit = unit.as_nanos();
    let count = u64::try_from(nanos / unit).ok().filter(|_| nanos.is_multiple_of(unit));
    count.ok_or_else(|| format!("use a whole number of {name}"))
}

/// Reads a size as MiB, and rounds it up.
pub fn mib(text: &str) -> Result<u64, String> {
    let unit = if text.trim().parse::<f64>().is_ok() { "MiB" } else { "" };
    Ok(format!("{text}{unit}").parse::<ByteSize>()?.0.div_ceil(1 << 20))
}

/// Reads a bandwidth as bytes per second. A size such as `10mb` is no bandwidth elsewhere, but scripts may pass it to these flags.
pub fn bandwidth(text: &str) -> Result<ByteSize, String> {
    rate(text).map(|bytes| ByteSize(bytes as u64)).or_else(|why| text.parse().map_err(|_| why))
}

/// Reads a frequency, such as `20`, `20/s` or `1200/min`, as calls per second.
pub fn per_second(text: &str) -> Result<f64, String> {
    let (count, unit) = text.split_once('/').unwrap_or((text, "s"));
    match (count.trim().parse::<f64>(), duration(&format!("1 {unit}"), None)) {
        (Ok(count), Ok(unit)) => Ok(count / unit.as_secs_f64()),
        _ => Err("write a number of calls per second, or for example 1200/min".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_number_has_the_unit_of_its_flag() {
        assert_eq!(["1500", "1.5s", "1s 500ms"].map(|text| millis(text).unwrap()), [1500; 3]);
        assert_eq!(["90", "1.5min", "90000ms"].map(|text| seconds(text).unwrap()), [90; 3]);
        assert_eq!(["1536", "1.5GiB", "1536M", "1.61GB"].map(|text| mib(text).unwrap()), [1536; 4]);
        assert_eq!(["20", "20/s", "1200 / min"].map(|text| per_second(text).unwrap()), [20.0; 3]);
        for text in ["10000000", "10MB", "10mb", "10MB/s", "80Mbit/s"] {
            assert_eq!(bandwidth(text), Ok(ByteSize(10_000_000)), "{text}");
        }
    }

    #[test]
    fn a_refusal_names_the_remedy() {
        assert!(seconds("500ms").unwrap_err().contains("whole number of seconds"));
        assert!(bandwidth("10mb/s").unwrap_err().contains("10MB/s for bytes"));
        assert!(per_second("20/x").unwrap_err().contains("1200/min"));
    }
}
