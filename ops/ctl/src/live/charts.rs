//! The charts of the console.

use kvkeep_charts::{Axis, Chart, Point, Quantity, Series};

use super::latency;
use super::timeline::{TrafficInterval, TrafficTimeline};

const HEIGHT: u32 = 150;
/// Seconds whose requests make one percentile. A single interval has too few, so its line would jump.
const WINDOW_S: u64 = 30;
/// Colours of page.css.
const GREEN: u8 = 0;
const GREY: u8 = 1;
const OF_REQUESTS: [u8; 4] = [2, 0, 3, 4];

/// Returns the chart with a name. `None`: there is none.
pub fn named(name: &str, timeline: &TrafficTimeline, utc_offset_s: i32) -> Option<Chart> {
    let point =
        |at: &TrafficInterval, value: Option<f64>| Point::new(at.unix_ms as f64 / 1000.0, value.unwrap_or(f64::NAN));
    let rate = |name, color, field: &str| {
        Series::area(name, color, timeline.iter().map(|at| point(at, at.rates[field].as_f64())))
    };
    let (y, series) = match name {
        "tokens" => (
            Axis::linear("prompt tokens", Quantity::PerSecond),
            vec![rate("looked up", GREY, "lookup_tokens"), rate("found", GREEN, "found_tokens")],
        ),
        "bytes" => (
            Axis::linear("traffic of clients", Quantity::BytesPerSecond),
            vec![rate("stored", GREY, "stored_bytes"), rate("loaded", GREEN, "loaded_bytes")],
        ),
        "latency" => {
            let windows: Vec<_> = timeline.iter().map(|at| (at, timeline.durations_until(at, WINDOW_S))).collect();
            let line = |(request, color): (&str, u8)| {
                let points = windows.iter().map(|(at, window)| {
                    let durations = window.iter().find(|durations| durations.request == request);
                    let p99_us = durations.and_then(|durations| latency::percentile_us(durations, 0.99));
                    point(at, p99_us.map(|us| us as f64 / 1e6))
                });
                Series::line(request, color, points)
            };
            let requests = ["lookup", "get", "reserve", "commit"].into_iter().zip(OF_REQUESTS);
            (Axis::log(format!("p99 of {WINDOW_S} s"), Quantity::Seconds), requests.map(line).collect())
        }
        _ => return None,
    };
    Some(Chart { x: Axis::time(utc_offset_s), y, series, height: HEIGHT })
}
