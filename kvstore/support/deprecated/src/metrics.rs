//! Adds the old names of metrics to a scrape.

use crate::METRICS;

/// Returns metrics in the text format of Prometheus, followed by their old names.
pub fn with_metrics(mut text: String) -> String {
    let mut added = String::new();
    for (old, new) in METRICS {
        let value = |line: &str| {
            let rest = line.strip_prefix(new).filter(|rest| rest.starts_with([' ', '{']))?;
            rest.rsplit(' ').next()?.parse::<f64>().ok()
        };
        let sum = text.lines().filter_map(value).fold(0.0, |sum, value| sum + value);
        let kind = if old.ends_with("_total") { "counter" } else { "gauge" };
        added += &format!("# HELP {old} Deprecated: use {new}.\n# TYPE {old} {kind}\n{old} {sum}\n\n");
    }
    text += &added;
    text
}
