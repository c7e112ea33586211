//! Values that have a unit: those of flags, and numbers in sentences.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use humantime::format_duration;
use kvkeep_core::size::ByteSize;
use kvkeep_input::units;

pub const MILLISECOND: Duration = Duration::from_millis(1);
pub const SECOND: Duration = Duration::from_secs(1);
pub const HOUR: Duration = Duration::from_secs(3600);
pub const DAY: Duration = Duration::from_secs(86_400);
pub const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);

/// A smaller quota without a unit was not meant in bytes.
const MIN_BARE_QUOTA: u64 = 64 << 10;

/// Returns a reader of durations within a range. A number without a unit counts `bare`.
pub fn duration(bare: Duration, range: RangeInclusive<Duration>) -> impl Fn(&str) -> Result<Duration, String> + Clone {
    move |text| match units::duration(text, Some(bare))? {
        time if time < *range.start() => Err(format!("the minimum is {}", format_duration(*range.start()))),
        time if time > *range.end() => Err(format!("the maximum is {}", format_duration(*range.end()))),
        time => Ok(time),
    }
}

/// Reads the age of a session. Scripts may rely on `3M` for three months, which the shared reader refuses as ambiguous.
pub fn age(text: &str) -> Result<Duration, String> {
    humantime::parse_duration(text).or_else(|_| units::duration(text, None))
}

/// Reads the size of a quota. 0: none.
pub fn quota(text: &str) -> Result<u64, String> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("none") {
        return Ok(0);
    }
    match text.parse::<ByteSize>()?.0 {
        0 => Err("a quota is more than 0. `none` removes it".to_owned()),
        bytes if bytes < MIN_BARE_QUOTA && !text.ends_with(char::is_alphabetic) => {
            Err(format!("add a unit, as in {text}GiB, or {text}B if you mean bytes"))
        }
        bytes => Ok(bytes),
    }
}

/// Returns a number with the words that follow it in the singular or in the plural.
pub fn counted(number: impl Display, one: &str, several: &str) -> String {
    let number = number.to_string();
    format!("{number} {}", if number == "1" { one } else { several })
}

/// Returns a share in percent with one decimal. `None`: the total is 0.
pub fn percent(part: u64, total: u64) -> Option<f64> {
    (total > 0).then(|| (part as f64 * 1000.0 / total as f64).round() / 10.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_number_has_the_unit_of_its_flag() {
        let millis = duration(MILLISECOND, MILLISECOND..=HOUR);
        let seconds = duration(SECOND, SECOND..=DAY);
        assert_eq!(
            [millis("3600000"), millis("1h"), seconds("3600"), seconds("60 min")].map(Result::unwrap),
            [HOUR; 4]
        );
        assert_eq!([millis("2h"), seconds("0")].map(Result::unwrap_err), ["the maximum is 1h", "the minimum is 1s"]);
    }

    #[test]
    fn an_age_needs_a_unit() {
        assert_eq!([age("90days"), age("90 Days"), age("90D")].map(Result::unwrap), [DAY * 90; 3]);
        assert_eq!(age("3M"), age("3 months"));
        assert!(age("90").unwrap_err().contains("add a unit"));
    }

    #[test]
    fn a_quota_of_a_few_bytes_is_questioned() {
        let quotas = ["16G", "1.5TB", "1048576", "16B", "None"].map(|text| quota(text).unwrap());
        assert_eq!(quotas, [16 << 30, 1_500_000_000_000, 1 << 20, 16, 0]);
        assert!(quota("16").unwrap_err().contains("as in 16GiB") && quota("0").is_err());
    }

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0, 1, 11].map(|n| counted(n, "copy", "copies")), ["0 copies", "1 copy", "11 copies"]);
    }
}
