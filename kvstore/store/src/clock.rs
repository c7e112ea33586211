//! The clocks of a node: one for leases and deadlines, one for the eviction policy, and one for times to live, which
//! continue after a restart.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvkeep_core::Instant;
use parking_lot::Mutex;

/// A step of the wall clock is accepted only after this time. So a wrong answer of a time server does not end a time to
/// live.
const STEP_LASTS: Duration = Duration::from_secs(600);
/// A smaller difference of the wall clock is not a step.
const MIN_STEP_MS: u64 = 1000;
/// A start this long after the recorded time may have a wrong clock, which a node cannot tell from a long stop.
const MAX_TRUSTED_STOP_MS: u64 = 900_000;

/// Reads the clocks. `kvkeep-core` never does.
#[derive(Debug)]
pub struct Clock {
    start: std::time::Instant,
    /// The time of the policy comes from requests. Otherwise it is the time of this node.
    from_requests: bool,
    /// Largest `policy_clock_ms` of all requests.
    told: AtomicU64,
    steady: Mutex<Steady>,
    has_record: bool,
}

/// The wall clock without its steps.
#[derive(Debug)]
struct Steady {
    /// The wall clock at the start of the node.
    zero_ms: u64,
    /// When the wall clock was first seen with a different time.
    stepped: Option<Instant>,
    /// The recorded time, as long as the wall clock of the start is in doubt.
    recorded_ms: Option<u64>,
}

impl Steady {
    /// Compares with the wall clock. Returns the wall clock at the start of the node.
    fn look(&mut self, now: Instant, unix_ms: u64) -> u64 {
        let zero_ms = unix_ms.saturating_sub(now.0);
        let lasts = |since: Instant| now.since(since) >= STEP_LASTS;
        if zero_ms.abs_diff(self.zero_ms) < MIN_STEP_MS || self.stepped.is_some_and(lasts) {
            (self.zero_ms, self.stepped) = (zero_ms, None);
        } else {
            self.stepped.get_or_insert(now);
        }
        self.zero_ms
    }

    /// Returns the earliest of the times that may be right.
    fn trusted_ms(&mut self, now: Instant, unix_ms: u64) -> u64 {
        let zero_ms = self.look(now, unix_ms);
        if now.since(Instant(0)) >= STEP_LASTS {
            self.recorded_ms = None;
        }
        self.recorded_ms.unwrap_or(zero_ms).saturating_add(now.0).min(unix_ms)
    }
}

impl Clock {
    /// Starts at 0 ms. `from_requests`: the time of the policy is the largest time in any request.
    pub fn new(from_requests: bool) -> Self {
        let steady = Mutex::new(Steady { zero_ms: Self::unix_ms(), stepped: None, recorded_ms: None });
        Self { start: std::time::Instant::now(), from_requests, told: AtomicU64::new(0), steady, has_record: false }
    }

    /// Compares the wall clock with the time that the last run of this node has recorded.
    #[must_use]
    pub fn after(mut self, recorded_ms: Option<u64>) -> Self {
        let steady = self.steady.get_mut();
        let gap_ms = recorded_ms.map_or(0, |ms| steady.zero_ms.saturating_sub(ms));
        if gap_ms > MAX_TRUSTED_STOP_MS {
            steady.recorded_ms = recorded_ms;
            tracing::warn!(
                minutes = gap_ms / 60_000,
                "this node was stopped for a long time, or its clock is ahead: if the clock is wrong, correct it within ten \
                 minutes, after which sessions expire by it"
            );
        }
        Self { has_record: recorded_ms.is_some(), ..self }
    }

    /// Returns whether [`Clock::after`] had a time to compare with.
    pub fn has_record(&self) -> bool {
        self.has_record
    }

    /// The time by which sessions expire and archived objects are deleted. It equals [`Clock::steady_unix_ms`], except that it
    /// follows a step back at once, and continues from the recorded time for ten minutes after a long stop.
    pub fn trusted_unix_ms(&self) -> u64 {
        self.steady.lock().trusted_ms(self.monotonic(), Self::unix_ms())
    }

    /// Milliseconds since the node started, for leases and deadlines.
    pub fn monotonic(&self) -> Instant {
        Instant(u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// The time for the policy: [`Clock::monotonic`], or the largest time in any request.
    pub fn policy(&self) -> Instant {
        if self.from_requests { Instant(self.told.load(Ordering::Relaxed)) } else { self.monotonic() }
    }

    /// Takes the policy's time from a request. Ignored unless the node runs with `--policy-clock=request`.
    pub fn tell(&self, policy_clock_ms: u64) {
        if self.from_requests {
            self.told.fetch_max(policy_clock_ms, Ordering::Relaxed);
        }
    }

    /// Time since the node started.
    pub fn uptime(&self) -> Duration {
        self.start.elapsed()
    }

    /// Milliseconds since 1970, for times to live. This clock runs like the monotonic clock and follows a step of the wall
    /// clock after ten minutes.
    pub fn steady_unix_ms(&self) -> u64 {
        let now = self.monotonic();
        self.steady.lock().look(now, Self::unix_ms()).saturating_add(now.0)
    }

    /// The value of [`Clock::steady_unix_ms`] when [`Clock::monotonic`] was 0.
    pub fn zero_unix_ms(&self) -> u64 {
        self.steady.lock().look(self.monotonic(), Self::unix_ms())
    }

    /// Milliseconds since 1970 on the wall clock of this host. It is shown to people, and event numbers start from it. Never
    /// compare it.
    pub fn unix_ms() -> u64 {
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .map_or(0, |d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX));
        now.saturating_add_signed(step_ms())
    }
}

/// The step that a test has given the wall clock: the number in the file that `KVKEEP_CLOCK_STEP_MS` names. Only in debug
/// builds.
#[cfg(debug_assertions)]
fn step_ms() -> i64 {
    static FILE: std::sync::OnceLock<Option<std::ffi::OsString>> = std::sync::OnceLock::new();
    let file = FILE.get_or_init(|| std::env::var_os("KVKEEP_CLOCK_STEP_MS")).as_ref();
    file.and_then(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok()).unwrap_or(0)
}

#[cfg(not(debug_assertions))]
const fn step_ms() -> i64 {
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;
    const LASTS: u64 = STEP_LASTS.as_millis() as u64;

    #[test]
    fn the_time_of_a_doubtful_start_counts_after_it_has_lasted_and_never_after_its_correction() {
        let (recorded, start) = (20_000 * DAY, 20_365 * DAY);
        for wall in [start, recorded + DAY] {
            let mut steady = Steady { zero_ms: start, stepped: None, recorded_ms: Some(recorded) };
            let zeros = [LASTS - 1, LASTS, 3 * LASTS].map(|now| steady.trusted_ms(Instant(now), wall + now) - now);
            assert_eq!(zeros, [recorded, wall, wall]);
        }
    }

    #[test]
    fn a_step_of_the_wall_clock_counts_after_it_has_lasted() {
        let noon = 20_000 * DAY;
        for (there, back) in [(noon + DAY, noon), (noon - DAY, noon)] {
            let mut steady = Steady { zero_ms: noon, stepped: None, recorded_ms: None };
            let mut at = |now: u64, zero: u64| steady.look(Instant(now), zero + now);
            assert_eq!(at(1000, noon + 1), noon + 1, "it drifts");
            assert_eq!(at(2000, there), noon + 1);
            assert_eq!(at(1999 + LASTS, there), noon + 1);
            assert_eq!(at(2000 + LASTS, back), noon, "it came back in time");
            assert_eq!(at(3000 + LASTS, there), noon, "another step");
            assert_eq!(at(3000 + 2 * LASTS, there), there);
        }
    }
}
