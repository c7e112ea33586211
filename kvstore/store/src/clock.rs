//! The clocks of a node: one for leases and deadlines, one for the eviction policy, and one for times to live, which
//! continue after a restart.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvkeep_core::Instant;
use kvkeep_core::clock::{NodeClock, RecordedClock, Times};
use parking_lot::Mutex;

/// Reads the clocks. `kvkeep-core` never does.
#[derive(Debug)]
pub struct Clock {
    start: std::time::Instant,
    /// The time of the policy comes from requests. Otherwise it is the time of this node.
    from_requests: bool,
    /// Largest `policy_clock_ms` of all requests.
    told: AtomicU64,
    decision: Mutex<NodeClock>,
    has_record: bool,
}

impl Clock {
    /// Starts at 0 ms. `from_requests`: the time of the policy is the largest time in any request.
    pub fn new(from_requests: bool) -> Self {
        let decision = Mutex::new(NodeClock::start(Self::unix_ms(), None));
        Self { start: std::time::Instant::now(), from_requests, told: AtomicU64::new(0), decision, has_record: false }
    }

    /// Compares the wall clock with what the last run of this node has recorded.
    #[must_use]
    pub fn after(self, recorded: Option<&RecordedClock>) -> Self {
        let decision = Mutex::new(NodeClock::start(Self::unix_ms(), recorded));
        Self { start: std::time::Instant::now(), decision, has_record: recorded.is_some(), ..self }
    }

    /// Passes the monotonic clock and the wall clock to the decision which time it is.
    pub fn decide<T>(&self, with: impl FnOnce(&mut NodeClock, u64, u64) -> T) -> T {
        let mut decision = self.decision.lock();
        with(&mut decision, self.monotonic().0, Self::unix_ms())
    }

    /// Returns the times for stamps and for expiry.
    pub fn times(&self) -> Times {
        self.decide(NodeClock::read)
    }

    /// Returns whether [`Clock::after`] had a time to compare with.
    pub fn has_record(&self) -> bool {
        self.has_record
    }

    /// The time by which sessions expire and archived objects are deleted.
    pub fn trusted_unix_ms(&self) -> u64 {
        self.times().passed_ms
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

    /// The present in milliseconds since 1970, as the log and the archive are stamped with it.
    pub fn steady_unix_ms(&self) -> u64 {
        self.times().stamp_ms
    }

    /// The time from which a new block's time to live counts.
    pub fn block_unix_ms(&self) -> u64 {
        self.times().block_stamp_ms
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
