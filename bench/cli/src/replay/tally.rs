//! The counters of a replay, and the time of the first hit after a restart.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvkeep_client::Error;
use kvkeep_core::Tier;
use parking_lot::Mutex;
use serde::Serialize;

use crate::measure::Latencies;

/// Tiers that can have hits, in the order of [`Tally::tier_tokens`].
pub const TIERS: [Tier; 3] = [Tier::Dram, Tier::Nvme, Tier::Remote];

/// The counters of all engines.
#[derive(Clone, Default, Serialize)]
pub struct Tally {
    /// Finished requests.
    pub requests: u64,
    /// Tokens of their inputs.
    pub input_tokens: u64,
    /// Input tokens whose blocks were loaded and correct.
    pub hit_tokens: u64,
    /// Hit tokens by the slowest tier of their block.
    #[serde(skip)]
    pub tier_tokens: [u64; TIERS.len()],
    /// Payload bytes that requests have read.
    pub bytes_read: u64,
    /// Bytes that were compared, including those of checks.
    pub bytes_verified: u64,
    /// Wrong bytes.
    pub bytes_wrong: u64,
    /// Parts with at least one wrong byte.
    pub parts_wrong: u64,
    /// Parts that a lookup has found and a get has not returned, by reason.
    pub parts_lost: BTreeMap<String, u64>,
    /// Payload bytes that were stored.
    pub bytes_written: u64,
    /// Parts that this replay has stored.
    pub parts_stored: u64,
    /// Parts that were stored before.
    pub parts_present: u64,
    /// Parts that another client was storing.
    pub parts_in_progress: u64,
    /// Failed calls, by call and kind of error.
    pub errors: BTreeMap<String, u64>,
    /// Latencies of lookups.
    #[serde(skip)]
    pub lookup_latency: Latencies,
    /// Latencies of gets, each of at most `--get-batch-bytes`.
    #[serde(skip)]
    pub get_latency: Latencies,
    /// Latencies of puts, each of at most `--put-batch-bytes`.
    #[serde(skip)]
    pub put_latency: Latencies,
}

impl Tally {
    /// Counts a failed call.
    pub fn error(&mut self, method: &str, error: &Error) {
        *self.errors.entry(format!("{method}.{}", error.kind().word())).or_default() += 1;
    }

    /// Returns the CPU time per GB that was compared or written, in seconds.
    pub fn cpu_s_per_gb(&self, seconds: f64) -> f64 {
        seconds / ((self.bytes_verified + self.bytes_written).max(1) as f64 / 1e9)
    }

    /// Counts the hit tokens of one block.
    pub fn hit(&mut self, tokens: u64, tier: Option<Tier>) {
        self.hit_tokens += tokens;
        if let Some(i) = TIERS.iter().position(|t| Some(*t) == tier) {
            self.tier_tokens[i] += tokens;
        }
    }
}

/// Measures the time from a restart to the first hit.
#[derive(Default)]
pub struct FirstHit(Mutex<(Option<Instant>, Option<Duration>)>);

impl FirstHit {
    /// Starts the measurement.
    pub fn arm(&self) {
        *self.0.lock() = (Some(Instant::now()), None);
    }

    /// Records a hit of a get that started at `began`.
    pub fn note(&self, began: Instant) {
        let (armed, took) = &mut *self.0.lock();
        if let (Some(armed), None) = (armed, &took)
            && began >= *armed
        {
            *took = Some(armed.elapsed());
        }
    }

    /// Returns the time to the first hit.
    pub fn took(&self) -> Option<Duration> {
        self.0.lock().1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hits_are_counted_by_tier() {
        let mut tally = Tally::default();
        [Tier::Dram, Tier::Nvme, Tier::Nvme].into_iter().for_each(|tier| tally.hit(3, Some(tier)));
        assert_eq!((tally.hit_tokens, tally.tier_tokens), (9, [3, 6, 0]));
    }

    #[test]
    fn a_hit_begun_before_arming_is_not_the_first() {
        let first = FirstHit::default();
        first.arm();
        first.note(Instant::now().checked_sub(Duration::from_secs(1)).unwrap());
        assert_eq!(first.took(), None);
        first.note(Instant::now());
        assert!(first.took().is_some());
    }
}
