//! How long a read from NVMe would take, from the reads that wait and the speed of the drives. Lookups report it, so that an engine
//! can compute what it would otherwise wait for.
//!
//! The speed is that of all reads together while any is under way. Unlike the speed of a single get, it does not fall when many
//! engines read at once, and it includes what writes and decoding take away.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::TenantId;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use super::counters::StoreCounters;

/// A sample of the speed covers this much time with reads under way.
const SAMPLE_TIME: Duration = Duration::from_millis(50);
/// The speed is the median of this many samples, so that a single stall does not determine it.
const SAMPLES: usize = 15;
/// Samples are forgotten after this time without a read. Engines that compute because of them make no read that would correct them.
const SAMPLE_LIFE: Duration = Duration::from_secs(30);

/// The time that the drives need for a further read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadForecast {
    /// For the reads that come before it, or share the drives with it.
    pub wait: Duration,
    /// For its own bytes.
    pub read: Duration,
}

/// The reads from NVMe that have been asked for, and have not ended.
pub struct ReadBacklog {
    counters: Arc<StoreCounters>,
    state: Mutex<BacklogState>,
}

/// A read that belongs to the backlog until this is dropped.
pub struct QueuedRead {
    backlog: Arc<ReadBacklog>,
    tenant: TenantId,
    bytes: u64,
}

impl ReadBacklog {
    pub(super) fn new(counters: &Arc<StoreCounters>) -> Arc<Self> {
        Arc::new(Self { counters: Arc::clone(counters), state: Mutex::default() })
    }

    pub(super) fn add(self: &Arc<Self>, tenant: TenantId, bytes: u64) -> QueuedRead {
        self.state.lock().add(tenant, bytes, self.progress());
        QueuedRead { backlog: Arc::clone(self), tenant, bytes }
    }

    /// The bytes that a tenant waits for.
    pub(super) fn bytes_of(&self, tenant: TenantId) -> u64 {
        self.state.lock().queued.get(&tenant).map_or(0, |queued| queued.bytes)
    }

    /// The time for a further read of this tenant. `None`: the speed has no recent measurement.
    pub(super) fn forecast(&self, tenant: TenantId, bytes: u64) -> Option<ReadForecast> {
        self.state.lock().forecast(tenant, bytes, now())
    }

    fn progress(&self) -> Progress {
        Progress { at: now(), read_bytes: self.counters.nvme_read_bytes.get() }
    }
}

impl Drop for QueuedRead {
    fn drop(&mut self) {
        self.backlog.state.lock().remove(self.tenant, self.bytes, self.backlog.progress());
    }
}

/// The raw clock is never slewed. Nothing else in the server reads it, so the simulated disk of `bench/pace` can replace it.
fn now() -> Duration {
    Duration::try_from(clock_gettime(ClockId::MonotonicRaw)).unwrap_or_default()
}

/// A moment, and the bytes that the drives had read until then.
#[derive(Clone, Copy, Default)]
struct Progress {
    at: Duration,
    read_bytes: u64,
}

#[derive(Default)]
struct TenantBacklog {
    reads: u64,
    bytes: u64,
}

#[derive(Default)]
struct BacklogState {
    /// Only tenants with a read.
    queued: HashMap<TenantId, TenantBacklog>,
    /// When a read last began or ended.
    last: Progress,
    /// The time and the bytes of the sample that is not complete yet.
    open: Progress,
    /// In bytes per second, the oldest one first.
    samples: VecDeque<f64>,
}

impl BacklogState {
    fn add(&mut self, tenant: TenantId, bytes: u64, now: Progress) {
        self.advance(now);
        let queued = self.queued.entry(tenant).or_default();
        queued.reads += 1;
        queued.bytes += bytes;
    }

    fn remove(&mut self, tenant: TenantId, bytes: u64, now: Progress) {
        self.advance(now);
        let queued = self.queued.entry(tenant).or_default();
        queued.reads -= 1;
        queued.bytes -= bytes;
        if queued.reads == 0 {
            self.queued.remove(&tenant);
        }
    }

    fn advance(&mut self, now: Progress) {
        if self.is_outdated(now.at) {
            self.samples.clear();
        }
        if !self.queued.is_empty() {
            self.open.at += now.at.saturating_sub(self.last.at);
            self.open.read_bytes += now.read_bytes.saturating_sub(self.last.read_bytes);
        }
        self.last = now;
        if self.open.at >= SAMPLE_TIME && self.open.read_bytes > 0 {
            let sample = std::mem::take(&mut self.open);
            if self.samples.len() == SAMPLES {
                self.samples.pop_front();
            }
            self.samples.push_back(sample.read_bytes as f64 / sample.at.as_secs_f64());
        }
    }

    fn is_outdated(&self, now: Duration) -> bool {
        self.queued.is_empty() && now.saturating_sub(self.last.at) >= SAMPLE_LIFE
    }

    fn forecast(&self, tenant: TenantId, bytes: u64, now: Duration) -> Option<ReadForecast> {
        if self.is_outdated(now) {
            return None;
        }
        let mut speeds = Vec::from_iter(self.samples.iter().copied());
        speeds.sort_by(f64::total_cmp);
        let bytes_per_s = speeds.get(speeds.len() / 2)?;
        // Tenants share the drives equally, so no other one reads more meanwhile than this one.
        let own = self.queued.get(&tenant).map_or(0, |queued| queued.bytes);
        let ahead: u64 = self.queued.values().map(|queued| queued.bytes.min(own + bytes)).sum();
        let time = |bytes: u64| Duration::try_from_secs_f64(bytes as f64 / bytes_per_s).unwrap_or(Duration::MAX);
        Some(ReadForecast { wait: time(ahead), read: time(bytes) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const A: TenantId = TenantId(1);
    const B: TenantId = TenantId(2);

    #[derive(Default)]
    struct Drive {
        state: BacklogState,
        now: Progress,
    }

    impl Drive {
        /// Serves `together` reads of one MB that were asked for at once, one after the other.
        fn serve(&mut self, together: u64, ms_each: u64) {
            (0..together).for_each(|_| self.state.add(A, MB, self.now));
            for _ in 0..together {
                self.now.at += Duration::from_millis(ms_each);
                self.now.read_bytes += MB;
                self.state.remove(A, MB, self.now);
            }
        }

        /// The milliseconds to wait, and to read.
        fn forecast(&self, tenant: TenantId, megabytes: u64) -> Option<[f64; 2]> {
            let forecast = self.state.forecast(tenant, megabytes * MB, self.now.at)?;
            Some([forecast.wait, forecast.read].map(|time| (time.as_secs_f64() * 1e3).round()))
        }
    }

    #[test]
    fn neither_a_crowd_of_reads_nor_a_pause_nor_one_stall_changes_the_speed() {
        let mut drive = Drive::default();
        assert_eq!(drive.forecast(A, 10), None);
        for _ in 0..100 {
            drive.serve(1, 2);
            drive.now.at += Duration::from_secs(1);
        }
        assert_eq!(drive.forecast(A, 10), Some([0.0, 20.0]));
        drive.serve(1000, 2);
        drive.serve(1, 5000);
        assert_eq!(drive.forecast(A, 10), Some([0.0, 20.0]));
        drive.serve(1000, 3);
        assert_eq!(drive.forecast(A, 10), Some([0.0, 30.0]));
    }

    #[test]
    fn a_read_waits_for_its_own_tenant_and_for_an_equal_share_of_another() {
        let mut drive = Drive::default();
        drive.serve(100, 1);
        drive.state.add(A, 1000 * MB, drive.now);
        assert_eq!(drive.forecast(A, 10), Some([1000.0, 10.0]));
        assert_eq!(drive.forecast(B, 10), Some([10.0, 10.0]));
        drive.state.remove(A, 1000 * MB, drive.now);
        assert_eq!(drive.forecast(A, 10), Some([0.0, 10.0]));
    }

    #[test]
    fn a_slow_period_is_forgotten_if_nobody_reads() {
        let mut drive = Drive::default();
        drive.serve(100, 1000);
        drive.now.at += SAMPLE_LIFE;
        assert_eq!(drive.forecast(A, 1), None);
        drive.serve(50, 1);
        assert_eq!(drive.forecast(A, 1), Some([0.0, 1.0]));
    }
}
