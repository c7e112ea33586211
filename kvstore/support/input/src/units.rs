//! Rates and durations. Each error is a sentence that quotes the text and names the remedy.

use std::time::Duration;

use kvkeep_core::size::ByteSize;

use crate::printable;

/// Parses a bandwidth, such as `7GB/s`, `500M`, `100Gb/s`, `100Gbps` or `25GbE`, as bytes per second.
///
/// `B` means bytes and `b` bits, and prefixes of bits are decimal. Where all letters are small, `gbit` and `gbps` are bits and `gib`
/// bytes, while `gb` could be either.
pub fn rate(text: &str) -> Result<f64, String> {
    let text = text.trim();
    let refuse = |remedy: &str| format!("`{}` is not a bandwidth; {remedy}", printable(text));
    let amount = match text.split_once('/') {
        Some((amount, per)) if ["s", "sec", "second"].contains(&per.trim().to_lowercase().as_str()) => {
            amount.trim_end()
        }
        _ => text,
    };
    let number = amount.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = &amount[number.len()..];
    let lower = unit.to_ascii_lowercase();
    let without = |suffixes: &[&str]| suffixes.iter().find_map(|suffix| lower.strip_suffix(suffix));
    let (size_unit, divisor) = match (without(&["bits", "bit", "be"]), without(&["bps", "b"])) {
        (Some(prefix), _) => (format!("{prefix}b"), 8.0),
        (None, Some(prefix)) if unit[prefix.len()..].starts_with('B') || (unit == lower && unit.ends_with("ib")) => {
            (format!("{prefix}b"), 1.0)
        }
        (None, Some(prefix)) if unit == lower && unit.ends_with('b') => {
            let prefix = prefix.to_uppercase();
            return Err(refuse(&format!("write {number}{prefix}B/s for bytes or {number}{prefix}bit/s for bits")));
        }
        (None, Some(prefix)) => (format!("{prefix}b"), 8.0),
        (None, None) => (lower.clone(), 1.0),
    };
    let size: ByteSize = format!("{number}{size_unit}").parse().map_err(|_| match number {
        _ if number.contains(',') => refuse("write a fraction with a point, and thousands without a separator"),
        _ if unit.is_empty() && number.parse::<f64>().is_ok_and(|n| n > 0.0) => refuse("add a unit, such as GB/s"),
        _ => refuse("write for example 7GB/s or 100Gbit/s"),
    })?;
    Ok(size.0 as f64 / divisor)
}

/// Parses a duration, such as `500ms`, `1.5 s`, `2h30m` or `7 Days`. A number without a unit counts `bare`, if that is given.
pub fn duration(text: &str, bare: Option<Duration>) -> Result<Duration, String> {
    let text = text.trim();
    let refuse = |remedy: &str| format!("`{}` is not a duration; {remedy}", printable(text));
    let examples = || refuse("write for example 500ms, 30s, 5min or 7d");
    if let Ok(number) = text.parse::<f64>() {
        return match bare {
            Some(unit) => Duration::try_from_secs_f64(number * unit.as_secs_f64()).map_err(|_| examples()),
            None if number == 0.0 => Ok(Duration::ZERO),
            None => Err(refuse("add a unit, as in 30s, 5min or 7d")),
        };
    }
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err(refuse("write min for minutes, or months"));
    }
    humantime::parse_duration(&text.to_lowercase().replace('μ', "u")).map_err(|_| examples())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bits_and_bytes_are_told_apart() {
        for (texts, bytes) in [
            (
                &["100Gb/s", "100 Gbps", "100gbps", "100Gbit/s", "100 GBit/sec", "100GbE", "12.5GB/s", "12.5GBps"][..],
                12.5e9,
            ),
            (&["12500 MB/S", "12.5GB", "12.5 GByte/s", "12500000000", "100000Mb/s"], 12.5e9),
            (&["2GiB/s", "2gib/s", "2G", "2g/s", "16Gib/s", "16Gibit/s"], 2_147_483_648.0),
        ] {
            for text in texts {
                assert_eq!(rate(text), Ok(bytes), "{text}");
            }
        }
        for (text, remedy) in [
            ("100gb/s", "100GB/s for bytes or 100Gbit/s for bits"),
            ("1,5GB/s", "with a point"),
            ("12.5", "add a unit"),
            ("7GB/h", "for example"),
            ("fast", "for example"),
        ] {
            assert!(rate(text).unwrap_err().contains(remedy), "{text}");
        }
    }

    #[test]
    fn durations_have_units() {
        for text in ["90s", "1.5min", "1m30s", "1 min 30 sec", "90000MS", "90 Seconds", "0.025h"] {
            assert_eq!(duration(text, None), Ok(Duration::from_secs(90)), "{text}");
        }
        assert_eq!(duration("1500", Some(Duration::from_millis(1))), Ok(Duration::from_millis(1500)));
        for (text, remedy) in
            [("30", "add a unit"), ("5M", "min for minutes"), ("-1s", "for example"), ("", "for example")]
        {
            assert!(duration(text, None).unwrap_err().contains(remedy), "{text}");
        }
    }
}
