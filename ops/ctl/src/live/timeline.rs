//! The bounded history of a server's traffic, from which both views draw.

use std::collections::VecDeque;

use kvkeep_client::proto::{RequestDurations, StatusReply};
use serde_json::{Value, json};

use super::latency;
use super::state::{Reading, lookup_tokens};
use crate::show;
use crate::units::percent;

/// Number of intervals that are kept.
const MAX_INTERVALS: usize = 300;

/// What happened between two readings. The first reading, and the first after a failure or a restart, has no rates and no traffic.
#[derive(Clone, Default)]
pub struct TrafficInterval {
    /// When it ended.
    pub unix_ms: u64,
    /// The field `rates` of the state.
    pub rates: Value,
    durations: Vec<RequestDurations>,
    lookup_tokens: u64,
    found_tokens: u64,
}

impl TrafficInterval {
    pub fn new(now: &Reading, before: Option<&Reading>, rates: Value) -> Self {
        let gap = Self { unix_ms: now.unix_ms, rates, ..Self::default() };
        let Some(before) = before.filter(|before| before.reply.server_epoch == now.reply.server_epoch) else {
            return gap;
        };
        let (looked_up, found) = lookup_tokens(&now.reply);
        let earlier = lookup_tokens(&before.reply);
        Self {
            durations: latency::since(&now.reply.durations, &before.reply.durations),
            lookup_tokens: looked_up.saturating_sub(earlier.0),
            found_tokens: found.saturating_sub(earlier.1),
            ..gap
        }
    }
}

/// The last intervals, oldest first.
#[derive(Clone, Default)]
pub struct TrafficTimeline(VecDeque<TrafficInterval>);

impl TrafficTimeline {
    pub fn push(&mut self, interval: TrafficInterval) {
        if self.0.len() == MAX_INTERVALS {
            self.0.pop_front();
        }
        self.0.push_back(interval);
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &TrafficInterval> + ExactSizeIterator {
        self.0.iter()
    }

    /// Returns the requests of the seconds that end with an interval.
    pub fn durations_until(&self, last: &TrafficInterval, seconds: u64) -> Vec<RequestDurations> {
        let is_within =
            |at: &&TrafficInterval| last.unix_ms.checked_sub(at.unix_ms).is_some_and(|ms| ms < seconds * 1000);
        durations_of(self.iter().filter(is_within))
    }

    /// Returns the hit rate and the latencies of all intervals together, because a single one often has no request. If none of them
    /// has one, the latencies are those since the start of the server, which `newest` reports.
    pub fn summary(&self, newest: &StatusReply) -> Value {
        let sum = |tokens: fn(&TrafficInterval) -> u64| self.iter().map(tokens).sum();
        let durations = durations_of(self.iter());
        let is_idle = durations.iter().flat_map(|kind| &kind.counts).all(|count| *count == 0);
        json!({
            "span_ms": self.0.front().zip(self.0.back()).map(|(first, last)| last.unix_ms.saturating_sub(first.unix_ms)),
            "hit_percent": percent(sum(|interval| interval.found_tokens), sum(|interval| interval.lookup_tokens)),
            "latencies": show::list(if is_idle { &newest.durations } else { &durations }, latency::describe),
            "latencies_since_start": is_idle,
        })
    }
}

fn durations_of<'a>(intervals: impl DoubleEndedIterator<Item = &'a TrafficInterval>) -> Vec<RequestDurations> {
    let mut all = Vec::new();
    // The newest come first, so that their buckets count after an upgrade of the server.
    intervals.rev().for_each(|interval| latency::add(&mut all, &interval.durations));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_has_only_the_requests_of_its_seconds() {
        let mut timeline = TrafficTimeline::default();
        for (unix_ms, count) in [(1000, 1), (2000, 10), (3000, 100), (4000, 1000)] {
            let durations = vec![RequestDurations { counts: vec![count], ..RequestDurations::default() }];
            timeline.push(TrafficInterval { unix_ms, durations, ..TrafficInterval::default() });
        }
        assert_eq!(timeline.durations_until(&timeline.0[2], 2)[0].counts, [110]);
    }

    #[test]
    fn the_hit_rate_outlasts_a_burst_until_it_leaves_the_history() {
        let mut timeline = TrafficTimeline::default();
        let hit_percent =
            |timeline: &TrafficTimeline| timeline.summary(&StatusReply::default())["hit_percent"].as_f64();
        timeline.push(TrafficInterval { lookup_tokens: 64, found_tokens: 48, ..TrafficInterval::default() });
        for _ in 1..MAX_INTERVALS {
            timeline.push(TrafficInterval::default());
        }
        assert_eq!(hit_percent(&timeline), Some(75.0));
        timeline.push(TrafficInterval::default());
        assert_eq!((hit_percent(&timeline), timeline.iter().len()), (None, MAX_INTERVALS));
    }
}
