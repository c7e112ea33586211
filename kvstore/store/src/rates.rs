//! The measured speed of recent gets, to estimate how long a load takes.
//!
//! Nothing is assumed: an engine that computes because of a wrong estimate makes no get that could correct it. For the same reason,
//! measurements expire.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use kvkeep_core::Tier;
use parking_lot::Mutex;

/// A measurement counts for this long.
const MEASUREMENT_LIFE: Duration = Duration::from_secs(30);
/// Number of gets that are remembered for each tier.
const MAX_GETS: usize = 16;
/// Smaller gets measure the latency, not the throughput.
const MIN_GET_BYTES: u64 = 256 << 10;
/// The remembered gets must have this many bytes together.
const MIN_MEASURED_BYTES: u64 = 4 << 20;

/// The rates of DRAM, NVMe and other nodes.
#[derive(Debug, Default)]
pub struct Rates {
    dram: Mutex<TierRate>,
    nvme: Mutex<TierRate>,
    remote: Mutex<TierRate>,
}

impl Rates {
    /// Records a get that read this many bytes from a tier.
    pub fn record(&self, tier: Tier, bytes: u64, took: Duration) {
        let rate = match tier {
            Tier::Dram => &self.dram,
            Tier::Nvme => &self.nvme,
            Tier::Remote => &self.remote,
            // The agent serves the first, and the archive measures itself.
            Tier::Gpu | Tier::Archive => return,
        };
        if bytes >= MIN_GET_BYTES && !took.is_zero() {
            rate.lock().record(bytes, took, Instant::now());
        }
    }

    /// Estimated time to load these bytes from another node, in microseconds. `None`: there is no recent measurement.
    pub fn remote_us(&self, bytes: u64) -> Option<u64> {
        load_us(&self.remote, bytes)
    }

    /// Estimated time to load these bytes, in microseconds. `reads_ahead` reads of about one MiB are queued before it. `None`: a
    /// tier that is needed has no recent measurement.
    pub fn load_us(&self, dram_bytes: u64, nvme_bytes: u64, reads_ahead: u64) -> Option<u64> {
        let queued = if nvme_bytes > 0 { reads_ahead << 20 } else { 0 };
        Some(load_us(&self.dram, dram_bytes)? + load_us(&self.nvme, nvme_bytes + queued)?)
    }

    /// The last rates of (DRAM, NVMe), however old, in bytes per second. 0: nothing was measured yet.
    pub fn read(&self) -> (u64, u64) {
        let last = |rate: &Mutex<TierRate>| rate.lock().median.map_or(0, |(bytes_per_s, _)| bytes_per_s);
        (last(&self.dram), last(&self.nvme))
    }
}

fn load_us(rate: &Mutex<TierRate>, bytes: u64) -> Option<u64> {
    if bytes == 0 {
        return Some(0);
    }
    let bytes_per_s = rate.lock().at(Instant::now())?;
    Some((u128::from(bytes) * 1_000_000).div_ceil(bytes_per_s.into()) as u64)
}

#[derive(Clone, Copy, Debug)]
struct MeasuredGet {
    bytes: u64,
    bytes_per_s: u64,
    at: Instant,
}

#[derive(Debug, Default)]
struct TierRate {
    /// The oldest one first.
    gets: VecDeque<MeasuredGet>,
    /// The rate in bytes per second, and the time of its last get.
    median: Option<(u64, Instant)>,
}

impl TierRate {
    /// The rate is that of the median byte, so neither small gets nor a single stall determine it.
    fn record(&mut self, bytes: u64, took: Duration, now: Instant) {
        self.gets.retain(|get| now.duration_since(get.at) < MEASUREMENT_LIFE);
        if self.gets.len() == MAX_GETS {
            self.gets.pop_front();
        }
        let bytes_per_s = ((bytes as f64 / took.as_secs_f64()) as u64).max(1);
        self.gets.push_back(MeasuredGet { bytes, bytes_per_s, at: now });
        let total: u64 = self.gets.iter().map(|get| get.bytes).sum();
        if total < MIN_MEASURED_BYTES {
            return;
        }
        let mut by_rate = Vec::from_iter(&self.gets);
        by_rate.sort_unstable_by_key(|get| get.bytes_per_s);
        let mut slower = 0;
        let median = by_rate.into_iter().find(|get| {
            slower += get.bytes;
            slower > total / 2
        });
        self.median = median.map(|get| (get.bytes_per_s, now));
    }

    fn at(&self, now: Instant) -> Option<u64> {
        self.median.filter(|(_, at)| now.duration_since(*at) < MEASUREMENT_LIFE).map(|(bytes_per_s, _)| bytes_per_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn an_estimate_needs_a_measurement_of_each_tier_that_has_bytes() {
        let rates = Rates::default();
        (0..100).for_each(|_| rates.record(Tier::Dram, 100_000, MS));
        rates.record(Tier::Dram, MB, 100 * MS);
        assert_eq!((rates.load_us(MB, 0, 0), rates.remote_us(MB)), (None, None));
        rates.record(Tier::Dram, 125 * MB, 125 * MS);
        assert_eq!((rates.load_us(MB, 0, 9), rates.load_us(MB, MB, 0)), (Some(1000), None));
        rates.record(Tier::Nvme, 25 * MB, 250 * MS);
        assert_eq!(rates.load_us(MB, MB, 0), Some(11_000));
    }

    #[test]
    fn small_gets_and_one_stall_do_not_lower_the_rate() {
        let (mut rate, now) = (TierRate::default(), Instant::now());
        (0..2).for_each(|_| rate.record(125 * MB, 125 * MS, now));
        rate.record(125 * MB, 10_000 * MS, now);
        (0..12).for_each(|_| rate.record(MIN_GET_BYTES, 10 * MS, now));
        assert_eq!(rate.at(now), Some(1000 * MB));
    }

    #[test]
    fn a_slow_period_expires() {
        let (mut rate, slow) = (TierRate::default(), Instant::now());
        (0..100).for_each(|_| rate.record(100 * MB, 100_000 * MS, slow));
        let later = slow + MEASUREMENT_LIFE;
        assert_eq!((rate.at(later - MS), rate.at(later)), (Some(MB), None));
        rate.record(25 * MB, 250 * MS, later);
        assert_eq!(rate.at(later), Some(100 * MB));
    }
}
