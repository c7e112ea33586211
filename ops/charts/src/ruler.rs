//! The range and the ticks of an axis. The ticks of plotters are round in decimal only, which sizes and times of day are not.

use std::ops::Range;

use plotters::coord::ranged1d::{KeyPointHint, NoDefaultFormatting, Ranged, ValueFormatter};

use crate::chart::Axis;
use crate::quantity::Quantity;

/// Round distances between two times, in seconds. Longer ones are whole days.
const CLOCK_STEPS: [f64; 17] =
    [1., 2., 5., 10., 15., 30., 60., 120., 300., 600., 900., 1800., 3600., 7200., 10_800., 21_600., 43_200.];
const DAY: f64 = 86_400.0;
/// Keeps an error of rounding from adding a tick.
const SLACK: f64 = 1e-9;

/// An axis that is fitted to its values.
#[derive(Clone)]
pub struct Ruler {
    quantity: Quantity,
    is_log: bool,
    range: Range<f64>,
    ticks: Vec<f64>,
    /// Whether the ticks are times of whole minutes.
    hides_seconds: bool,
}

impl Ruler {
    /// Encloses the values in about `steps` round steps, or fewer.
    pub fn new(axis: &Axis, values: impl Iterator<Item = f64>, steps: u32) -> Self {
        let Axis { quantity, is_log, .. } = *axis;
        let values = values.filter(|value| value.is_finite() && (!is_log || *value > 0.0));
        let extent = values.map(|value| (value, value)).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
        let steps = f64::from(steps.max(2));
        let is_binary = matches!(quantity, Quantity::Bytes | Quantity::BytesPerSecond);
        // The end of an axis that has no values, or only zeros.
        let usual = match quantity {
            Quantity::Seconds => 1e-3,
            _ if is_binary => 1024.0,
            _ => 1.0,
        };
        if let Quantity::Clock { utc_offset_s } = quantity {
            let (first, last) = extent.unwrap_or_default();
            let range = first.min(last - 1.0)..last;
            let rough = (range.end - range.start) / steps;
            let offset = f64::from(utc_offset_s);
            let step = CLOCK_STEPS.into_iter().find(|step| *step >= rough).unwrap_or((rough / DAY).ceil() * DAY);
            let numbers = ((range.start + offset) / step).ceil() as i64..=((range.end + offset) / step).floor() as i64;
            let ticks = numbers.map(|n| n as f64 * step - offset).collect();
            return Self { quantity, is_log: false, range, ticks, hides_seconds: step >= 60.0 };
        }
        let ticks: Vec<f64> = if is_log {
            let base: f64 = if is_binary { 2.0 } else { 10.0 };
            let (low, high) = extent.unwrap_or((usual, usual));
            let low = (low.log(base) + SLACK).floor();
            let high = high.log(base);
            let step = ((high - low) / steps).ceil().max(1.0);
            enclosing(0.0, high - low, step).map(|power| base.powf(low + power)).collect()
        } else {
            let (low, high) = extent.map_or((0.0, 0.0), |(low, high)| (low.min(0.0), high.max(0.0)));
            let high = if low == high { usual } else { high };
            let rough = (high - low) / steps;
            let step = if is_binary { rough.log2().ceil().exp2().max(1.0) } else { decimal_step(rough) };
            enclosing(low, high, step).collect()
        };
        Self { quantity, is_log, range: ticks[0]..ticks[ticks.len() - 1], ticks, hides_seconds: false }
    }

    /// Returns the labels of the ticks.
    pub fn labels(&self) -> impl Iterator<Item = String> {
        self.ticks.iter().map(|tick| self.format_ext(tick))
    }
}

/// Returns the smallest of 1, 2 and 5 times a power of ten that is at least `rough`.
fn decimal_step(rough: f64) -> f64 {
    let power = 10_f64.powf(rough.log10().floor());
    [1.0, 2.0, 5.0].into_iter().find(|factor| factor * power >= rough * (1.0 - SLACK)).unwrap_or(10.0) * power
}

/// Returns the multiples of `step` that enclose a range: at least two.
fn enclosing(low: f64, high: f64, step: f64) -> impl Iterator<Item = f64> {
    let first = (low / step + SLACK).floor() as i64;
    let last = ((high / step - SLACK).ceil() as i64).max(first + 1);
    (first..=last).map(move |n| n as f64 * step)
}

impl Ranged for Ruler {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (from, to): (i32, i32)) -> i32 {
        let Range { start, end } = self.range;
        let place = |value: f64| if self.is_log { value.ln() } else { value };
        let share = (place(value.max(start).min(end)) - place(start)) / (place(end) - place(start));
        from + (share * f64::from(to - from)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        if hint.weight().allow_light_points() { Vec::new() } else { self.ticks.clone() }
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}

impl ValueFormatter<f64> for Ruler {
    fn format_ext(&self, value: &f64) -> String {
        let label = self.quantity.with_digits(*value, 4);
        label.strip_suffix(":00").filter(|_| self.hides_seconds).unwrap_or(&label).to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_in_their_unit_and_enclose_the_values() {
        const GIB: f64 = (1_u64 << 30) as f64;
        let linear = |quantity| Axis::linear("", quantity);
        let log = |quantity| Axis::log("", quantity);
        for (axis, values, labels) in [
            (linear(Quantity::Share), &[0.3, 1.0][..], "0 %, 20 %, 40 %, 60 %, 80 %, 100 %"),
            (linear(Quantity::Bytes), &[1.4 * GIB], "0 B, 512 MiB, 1 GiB, 1.5 GiB"),
            (linear(Quantity::Dollars), &[-12.0, 55.0], "-$20, $0, $20, $40, $60"),
            (linear(Quantity::BytesPerSecond), &[0.0, f64::NAN], "0 B/s, 256 B/s, 512 B/s, 768 B/s, 1 KiB/s"),
            (log(Quantity::Seconds), &[0.0, 0.001, 0.7], "1 ms, 10 ms, 100 ms, 1 s"),
            (log(Quantity::Seconds), &[], "1 ms, 10 ms"),
            (log(Quantity::Bytes), &[3.0 * GIB, 400.0 * GIB], "2 GiB, 8 GiB, 32 GiB, 128 GiB, 512 GiB"),
            (Axis::time(0), &[3.0, 43.0], "00:00:10, 00:00:20, 00:00:30, 00:00:40"),
            (Axis::time(19_800), &[10.0, 550.0], "05:32, 05:34, 05:36, 05:38"),
        ] {
            let ruler = Ruler::new(&axis, values.iter().copied(), 5);
            assert_eq!(ruler.labels().collect::<Vec<_>>().join(", "), labels);
        }
    }
}
