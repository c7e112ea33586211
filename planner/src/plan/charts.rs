//! The charts of the report, as HTML.

use kvkeep_charts::{Axis, Chart, Point, Quantity, Series};

use super::Plan;
use super::figures::{Evaluation, Side};
use super::units::Unit;
use super::variations::Variations;

/// Height of a chart in pixels.
const HEIGHT: u32 = 250;

/// Returns the number of a side's colour in report.html.
fn color(side: Side) -> u8 {
    match side {
        Side::Without => 5,
        Side::Offloading => 0,
        Side::KvKeep => 2,
    }
}

/// Shows for each time how many requests have their first token.
pub fn ttft(chosen: &Evaluation) -> String {
    let line = |(side, times): (Side, &Vec<f64>)| {
        let point = |n: usize| {
            let text = format!("{}: {n} % within {}", side.title(), Unit::Seconds.show(times[n]));
            Point::new(times[n].max(1e-4), n as f64 / 100.0).text(text)
        };
        Series::line(side.title(), color(side), (1..=100).map(point))
    };
    let series =
        Side::ALL.into_iter().zip([&chosen.without.ttft, &chosen.offloading.ttft, &chosen.with.ttft]).map(line);
    let x = Axis::log("time to first token", Quantity::Seconds);
    let y = Axis::linear("requests", Quantity::Share);
    Chart { x, y, series: series.collect(), height: HEIGHT }.responsive_html()
}

/// Shows the hit rate for each size of a cache.
pub fn curve(variations: &Variations) -> String {
    let points = variations.curve.iter().map(|point| {
        let rate = point.estimate.hit_rate;
        let error = point.estimate.error;
        let text = format!("{}: {} ± {:.1}", Unit::Bytes.show(point.bytes), Unit::Share.show(rate), error * 100.0);
        Point::new(point.bytes, rate).error(error).text(text)
    });
    let series = vec![Series::line("hit rate, with its error", color(Side::KvKeep), points)];
    let x = Axis::log("size of the cache", Quantity::Bytes);
    let y = Axis::linear("tokens from the cache", Quantity::Share);
    Chart { x, y, series, height: HEIGHT }.responsive_html()
}

/// Shows the setups of the search by their cost, with a list to choose the vertical axis.
pub fn search(plan: &Plan) -> String {
    let (cost_title, cost) = match plan.goals.are_set() {
        true => ("cost of GPUs and cache per day", "cost.total"),
        false => ("cost of the cache per day", "cost.store"),
    };
    let views = [
        ("saving per day", "saving", Quantity::Dollars),
        ("tokens from a cache", "hit_rate", Quantity::Share),
        ("first token, p95", "ttft_p95", Quantity::Seconds),
    ];
    let mut options = String::new();
    let mut charts = String::new();
    for (title, name, quantity) in views {
        let point = |setup: &Evaluation, side, label: &str| {
            let text = format!("{label}: {}", setup.show(side, name));
            Point::new(setup.value(side, cost), setup.value(side, name)).text(text)
        };
        let tried = |setup: &Evaluation| {
            let sizes =
                plan.search.swept.iter().map(|swept| format!("{} {}", swept.name(), setup.sheet.show(swept.name())));
            point(setup, Side::KvKeep, &Vec::from_iter(sizes).join(", "))
        };
        let chosen = plan.chosen();
        let offloading = Side::Offloading;
        let label = format!("{} with {}", offloading.title(), chosen.show(offloading, "dram"));
        let series = vec![
            Series::dots("tried", color(Side::Without), plan.search.tried.iter().map(tried)),
            Series::dots(offloading.title(), color(offloading), [point(chosen, offloading, &label)]),
            Series::dots("chosen", color(Side::KvKeep), [tried(chosen)]),
        ];
        let chart = Chart {
            x: Axis::linear(cost_title, Quantity::Dollars),
            y: Axis::linear(title, quantity),
            series,
            height: HEIGHT,
        };
        charts += &format!(
            "<div class=view{}>{}</div>",
            if options.is_empty() { "" } else { " hidden" },
            chart.responsive_html()
        );
        options += &format!("<option>{title}</option>");
    }
    format!("<label>Vertical axis <select autocomplete=off>{options}</select></label>{charts}")
}
