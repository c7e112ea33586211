//! Times the holders of the directory's lock for `examples/directory_lock`. While it is off, it costs them two branches.

use std::collections::HashMap;
use std::panic::Location;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How often and for how long each holder has had the lock.
pub type LockProfile = HashMap<Holder, (u64, Duration)>;

/// A line of the source that takes the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Holder {
    /// The line.
    pub line: &'static Location<'static>,
    /// It holds the lock side by side with others.
    pub is_shared: bool,
}

#[derive(Default)]
pub(super) struct Profiler {
    is_on: AtomicBool,
    profile: Mutex<LockProfile>,
}

impl Profiler {
    pub(super) fn start(&self) {
        self.profile.lock().clear();
        self.is_on.store(true, Ordering::Relaxed);
    }

    pub(super) fn take(&self) -> LockProfile {
        self.is_on.store(false, Ordering::Relaxed);
        std::mem::take(&mut self.profile.lock())
    }

    #[track_caller]
    pub(super) fn stopwatch(&self, is_shared: bool) -> Option<Stopwatch<'_>> {
        let holder = Holder { line: Location::caller(), is_shared };
        self.is_on.load(Ordering::Relaxed).then(|| Stopwatch { profiler: self, holder, since: Instant::now() })
    }
}

/// Runs until it is dropped.
pub(super) struct Stopwatch<'a> {
    profiler: &'a Profiler,
    holder: Holder,
    since: Instant,
}

impl Drop for Stopwatch<'_> {
    #[cold]
    fn drop(&mut self) {
        let held = self.since.elapsed();
        let mut profile = self.profiler.profile.lock();
        let (count, total) = profile.entry(self.holder).or_default();
        *count += 1;
        *total += held;
    }
}
