//! Percentiles of the time that the server needs for requests, estimated from its histograms as Prometheus does.

use kvkeep_client::proto::RequestDurations;
use serde_json::{Value, json};

/// Returns the name of a kind of request for readers, who know a put rather than its two steps.
pub fn title(request: &str) -> String {
    if ["reserve", "commit"].contains(&request) { format!("put: {request}") } else { request.to_owned() }
}

/// Returns the requests that were counted after `before`.
pub fn since(now: &[RequestDurations], before: &[RequestDurations]) -> Vec<RequestDurations> {
    let mut new = now.to_vec();
    combine(&mut new, before, u64::saturating_sub);
    new
}

/// Adds `more` to `all`.
pub fn add(all: &mut Vec<RequestDurations>, more: &[RequestDurations]) {
    if all.is_empty() {
        all.extend_from_slice(more);
    } else {
        combine(all, more, u64::saturating_add);
    }
}

fn combine(all: &mut [RequestDurations], others: &[RequestDurations], operation: fn(u64, u64) -> u64) {
    for one in all {
        // After an upgrade, the server can have other buckets.
        let same = others.iter().find(|other| (&other.request, &other.bounds_us) == (&one.request, &one.bounds_us));
        for (count, other) in one.counts.iter_mut().zip(same.into_iter().flat_map(|same| &same.counts)) {
            *count = operation(*count, *other);
        }
    }
}

/// Returns the microseconds within which a share of the requests ended, but at most the last bound. `None`: there was no request.
pub fn percentile_us(durations: &RequestDurations, share: f64) -> Option<u64> {
    let all: u64 = durations.counts.iter().sum();
    let mut left = (all > 0).then_some(all as f64 * share)?;
    let mut lower = 0;
    for (count, upper) in durations.counts.iter().map(|count| *count as f64).zip(&durations.bounds_us) {
        if left <= count {
            return Some(lower + (upper.saturating_sub(lower) as f64 * left / count).round() as u64);
        }
        left -= count;
        lower = *upper;
    }
    Some(lower)
}

/// Describes one kind of request. A percentile that equals `last_bound_us` can be any longer time.
pub fn describe(durations: &RequestDurations) -> Value {
    json!({
        "request": durations.request,
        "title": title(&durations.request),
        "requests": durations.counts.iter().sum::<u64>(),
        "p50_us": percentile_us(durations, 0.5),
        "p99_us": percentile_us(durations, 0.99),
        "last_bound_us": durations.bounds_us.last(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gets(counts: [u64; 3]) -> RequestDurations {
        RequestDurations { request: "get".into(), bounds_us: vec![100, 1100], counts: counts.to_vec() }
    }

    #[test]
    fn a_percentile_is_interpolated_within_its_bucket() {
        let percentiles = |counts| [0.5, 0.99].map(|share| percentile_us(&gets(counts), share));
        assert_eq!(percentiles([0, 0, 0]), [None, None]);
        assert_eq!(percentiles([0, 10, 0]), [Some(600), Some(1090)]);
        assert_eq!(percentiles([80, 10, 10]), [Some(63), Some(1100)]);
    }

    #[test]
    fn the_requests_of_intervals_add_up() {
        let mut all = Vec::new();
        add(&mut all, &since(&[gets([5, 2, 0])], &[gets([4, 0, 0])]));
        add(&mut all, &since(&[gets([5, 3, 1])], &[gets([5, 2, 0])]));
        assert_eq!(all, [gets([1, 3, 1])]);
    }
}
