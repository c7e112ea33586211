//! Limits the log of slow calls. [`crate::api::call_meter`] writes its lines.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::config::telemetry::LogSection;

/// Maximum number of slow calls that are logged in one second.
const MAX_LINES_PER_S: u32 = 10;

/// The slow calls of this second.
pub(crate) struct SlowCalls {
    /// Calls that take at least this time are slow. `None`: no call is.
    threshold: Option<Duration>,
    count: AtomicU32,
}

impl SlowCalls {
    pub(crate) fn new(section: &LogSection) -> Self {
        let threshold = (section.slow_call_ms > 0).then(|| Duration::from_millis(section.slow_call_ms.into()));
        Self { threshold, count: AtomicU32::new(0) }
    }

    pub(crate) fn is_slow(&self, took: Duration) -> bool {
        self.threshold.is_some_and(|threshold| took >= threshold)
    }

    /// Counts a slow call. Returns whether it may be logged.
    pub(crate) fn admit(&self) -> bool {
        self.count.fetch_add(1, Ordering::Relaxed) < MAX_LINES_PER_S
    }

    /// Begins the next second. Logs how many slow calls of the last one were not logged.
    pub(crate) fn next_second(&self) {
        let suppressed = self.count.swap(0, Ordering::Relaxed).saturating_sub(MAX_LINES_PER_S);
        if suppressed > 0 {
            tracing::warn!(calls = suppressed, "more slow calls, which are not logged");
        }
    }
}
