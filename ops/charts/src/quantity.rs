//! Numbers with their units.

const BYTES: &[(f64, &str)] = &[
    (1.0, " B"),
    (1024.0, " KiB"),
    ((1_u64 << 20) as f64, " MiB"),
    ((1_u64 << 30) as f64, " GiB"),
    ((1_u64 << 40) as f64, " TiB"),
    ((1_u64 << 50) as f64, " PiB"),
];
const COUNTS: &[(f64, &str)] = &[(1.0, ""), (1e3, "K"), (1e6, "M"), (1e9, "B"), (1e12, "T")];
const SECONDS: &[(f64, &str)] = &[(1e-6, " µs"), (1e-3, " ms"), (1.0, " s")];

/// What the numbers of an axis mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quantity {
    /// A size, shown in binary units.
    Bytes,
    /// A bandwidth, shown in binary units.
    BytesPerSecond,
    /// A number of things.
    Count,
    /// A number of things per second.
    PerSecond,
    /// A share from 0 to 1, shown in percent.
    Share,
    /// A duration.
    Seconds,
    /// A cost or a saving.
    Dollars,
    /// A Unix time in seconds, shown as the time of day.
    Clock {
        /// How far the reader's clock is ahead of UTC.
        utc_offset_s: i32,
    },
}

impl Quantity {
    /// Returns a value with its unit, rounded to three digits. A value that is not finite is `-`.
    pub fn show(self, value: f64) -> String {
        self.with_digits(value, 3)
    }

    pub(crate) fn with_digits(self, value: f64, digits: i32) -> String {
        let scaled = |units: &[(f64, &str)]| {
            // A value that is rounded up to the next unit gets that unit.
            let reaches = |(size, _): &&(f64, &str)| value / size >= 1.0 - 0.5 * 10_f64.powi(-digits);
            let (size, unit) = units.iter().rfind(reaches).unwrap_or(&units[0]);
            rounded(value / size, digits) + unit
        };
        match self {
            _ if !value.is_finite() => "-".to_owned(),
            Self::Clock { utc_offset_s } => {
                let s = (value as i64 + i64::from(utc_offset_s)).rem_euclid(86_400);
                format!("{:02}:{:02}:{:02}", s / 3600, s / 60 % 60, s % 60)
            }
            _ if value < 0.0 => format!("-{}", self.with_digits(-value, digits)),
            Self::Seconds if value == 0.0 => "0".to_owned(),
            Self::Bytes => scaled(BYTES),
            Self::BytesPerSecond => scaled(BYTES) + "/s",
            Self::Count => scaled(COUNTS),
            Self::PerSecond => scaled(COUNTS) + "/s",
            Self::Share => rounded(value * 100.0, digits) + " %",
            Self::Seconds => scaled(SECONDS),
            Self::Dollars => format!("${}", scaled(COUNTS)),
        }
    }
}

/// Returns a number with this many significant digits, or all digits before its point, and no zeros at the end of its fraction.
fn rounded(value: f64, digits: i32) -> String {
    let decimals = (f64::from(digits - 1) - value.log10().floor()).clamp(0.0, 9.0) as usize;
    // A negative zero has a sign.
    let text = format!("{:.decimals$}", value.abs());
    if decimals == 0 { text } else { text.trim_end_matches('0').trim_end_matches('.').to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_shown_in_the_unit_that_fits_it() {
        for (quantity, value, shown) in [
            (Quantity::Bytes, 0.0, "0 B"),
            (Quantity::Bytes, 1536.0, "1.5 KiB"),
            (Quantity::BytesPerSecond, 300.0 * 1024.0 * 1024.0, "300 MiB/s"),
            (Quantity::Count, 999_900.0, "1M"),
            (Quantity::PerSecond, 12_345.0, "12.3K/s"),
            (Quantity::Share, 0.6, "60 %"),
            (Quantity::Seconds, 0.000_25, "250 µs"),
            (Quantity::Seconds, 1200.0, "1200 s"),
            (Quantity::Seconds, f64::NAN, "-"),
            (Quantity::Dollars, -0.25, "-$0.25"),
            (Quantity::Clock { utc_offset_s: -3600 }, 61.9, "23:01:01"),
        ] {
            assert_eq!(quantity.show(value), shown);
        }
    }
}
