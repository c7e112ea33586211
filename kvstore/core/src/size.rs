//! Numbers of bytes as people write them: `4GiB`, `64M`, `7.68TB`, `1500`.

use std::fmt;
use std::str::FromStr;

use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A number of bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ByteSize(pub u64);

/// The suffixes that are printed, largest first.
const UNITS: &[(&str, u64)] = &[("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

impl ByteSize {
    /// `n` MiB.
    pub const fn mib(n: u64) -> Self {
        Self(n << 20)
    }

    /// `n` GiB.
    pub const fn gib(n: u64) -> Self {
        Self(n << 30)
    }

    /// The size with one decimal, for messages: `23.5 GiB`.
    pub fn rounded(self) -> String {
        match UNITS.iter().find(|(_, unit)| self.0 >= *unit) {
            Some((suffix, unit)) => format!("{:.1} {suffix}", self.0 as f64 / *unit as f64),
            None => format!("{} B", self.0),
        }
    }
}

impl FromStr for ByteSize {
    type Err = String;

    /// `GB` is decimal and `GiB` or `Gi` binary, in any letter case. A single letter is binary, as for `free` and `df`.
    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let refuse = |remedy: &str| Err(format!("`{}` is not a size; {remedy}", text.escape_debug()));
        let lower = text.to_lowercase().replace(char::is_whitespace, " ");
        let lower = lower.strip_suffix("ytes").or_else(|| lower.strip_suffix("yte")).unwrap_or(&lower);
        let number = lower.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let (number, unit) = (number.trim_end().trim_start_matches('+'), &lower[number.len()..]);
        let groups: Vec<_> = number.split([',', ' ']).collect();
        // `1,500` is 1.5 in much of the world, but `1,500,000` has one meaning.
        let is_grouped =
            groups[1..].iter().all(|group| group.len() == 3) && (groups.len() > 2 || !number.contains(','));
        if !is_grouped {
            return refuse("write a fraction with a point, as in 1.5GiB, and thousands without a separator");
        }
        let has_unit = !matches!(unit, "" | "b");
        if !has_unit && number.parse::<f64>().is_ok_and(|bytes| bytes.fract() > 0.0) {
            return refuse(&format!("add a unit, as in {number}GiB"));
        }
        let config = parse_size::Config::new();
        let config = if unit.len() == 1 { config.with_binary() } else { config };
        match config.parse_size(groups.concat() + unit) {
            Ok(bytes) => Ok(Self(bytes)),
            Err(parse_size::Error::PosOverflow) => refuse("the largest one is 15EiB"),
            Err(_) => refuse("write a number of bytes, or for example 64MiB, 16G or 7.68TB"),
        }
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let exact = UNITS.iter().find(|(_, unit)| self.0 != 0 && self.0.is_multiple_of(*unit));
        match exact {
            Some((suffix, unit)) => write!(f, "{}{suffix}", self.0 / unit),
            None => write!(f, "{}", self.0),
        }
    }
}

impl fmt::Debug for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ByteSize({self})")
    }
}

impl Serialize for ByteSize {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        d.deserialize_any(NumberOrText)
    }
}

/// Reads a size that is written with or without quotes.
struct NumberOrText;

impl Visitor<'_> for NumberOrText {
    type Value = ByteSize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a size such as \"64MiB\" or \"1.5TB\"")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<ByteSize, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_u64<E: de::Error>(self, bytes: u64) -> Result<ByteSize, E> {
        Ok(ByteSize(bytes))
    }

    fn visit_i64<E: de::Error>(self, bytes: i64) -> Result<ByteSize, E> {
        self.visit_str(&bytes.to_string())
    }

    fn visit_f64<E: de::Error>(self, bytes: f64) -> Result<ByteSize, E> {
        self.visit_str(&bytes.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_people_write_them() {
        for (texts, bytes) in [
            (&["64MiB", "64mib", "64M", "64 m", "64Mi", "0.0625GiB", "64\u{a0}MiB", "64 MiByte"][..], 64 << 20),
            (&["1.5TiB", "1.5T", "1536G", "1_536 GiB", "1 536 GiB"], 1536 << 30),
            (&["7.68TB", "7680gb", "7680Gb", "7.68e12", "7,680,000,000,000"], 7_680_000_000_000),
            (&["1500", "+1500", "1500B", "1500 bytes", "1.5kB", "1500.0"], 1500),
            (&["0", "0G"], 0),
        ] {
            for text in texts {
                assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
            }
        }
        assert_eq!(ByteSize::mib(64).to_string(), "64MiB");
        assert_eq!(ByteSize(1500).to_string(), "1500");
    }

    #[test]
    fn a_refusal_names_the_remedy() {
        for (texts, remedy) in [
            (&["", "GiB", "-1", "é", "4 Gbit", "2s", "50%", "1.2.3G"][..], "for example 64MiB"),
            (&["1,5GiB", "1,500GB", "1 5G"], "with a point"),
            (&["1.5", "1.5B"], "add a unit, as in 1.5GiB"),
            (&["99999999999TiB"], "the largest"),
        ] {
            for text in texts {
                assert!(text.parse::<ByteSize>().unwrap_err().contains(remedy), "{text}");
            }
        }
    }
}
