//! Takes memory back from clients that have stopped in the middle of a message, or do not read their replies.
//!
//! Only closing a connection frees all its buffers. That happens only while other clients lack memory and stalled ones hold much
//! of it, so a paused client can usually continue.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A connection is stalled if memory waits for its client, and none of its calls has begun or advanced for this time.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(2);
/// Stalled clients can keep one of this many equal shares of the budget.
const STALLED_SHARE: u64 = 16;

/// Whether the client of a connection keeps its calls moving.
pub struct ClientPace {
    /// Identifies the connection.
    pub(super) number: u64,
    waiting: Mutex<WaitingBytes>,
    /// What the connection pays for the windows of its uploads, which belong to no single call.
    pub window_bytes: AtomicU64,
    listed: Once,
    /// Cancelled when the connection must be closed.
    pub is_in_the_way: CancellationToken,
}

struct WaitingBytes {
    bytes: u64,
    since: Instant,
}

impl Default for ClientPace {
    fn default() -> Self {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        Self {
            number: NEXT_NUMBER.fetch_add(1, Ordering::Relaxed),
            waiting: Mutex::new(WaitingBytes { bytes: 0, since: Instant::now() }),
            window_bytes: AtomicU64::new(0),
            listed: Once::new(),
            is_in_the_way: CancellationToken::new(),
        }
    }
}

impl ClientPace {
    pub(super) fn note_progress(&self) {
        self.waiting.lock().since = Instant::now();
    }

    /// Notes that a call has advanced, and how its bytes that wait for the client have changed.
    pub(super) fn replace_waiting(&self, before: u64, after: u64) {
        let mut waiting = self.waiting.lock();
        waiting.bytes = waiting.bytes - before + after;
        waiting.since = Instant::now();
    }

    fn stalled_bytes(&self) -> u64 {
        let waiting = self.waiting.lock();
        let is_stalled = waiting.bytes > 0 && waiting.since.elapsed() >= STALLED_AFTER;
        if is_stalled { waiting.bytes + self.window_bytes.load(Ordering::Relaxed) } else { 0 }
    }
}

/// The connections for which memory has ever waited.
pub(super) struct StalledClients {
    tolerated_bytes: u64,
    paces: Mutex<Vec<Weak<ClientPace>>>,
}

impl StalledClients {
    pub fn new(budget_bytes: u64) -> Self {
        Self { tolerated_bytes: budget_bytes / STALLED_SHARE, paces: Mutex::default() }
    }

    pub fn watch(&self, pace: &Arc<ClientPace>) {
        pace.listed.call_once(|| {
            let mut paces = self.paces.lock();
            paces.retain(|pace| pace.strong_count() > 0);
            paces.push(Arc::downgrade(pace));
        });
    }

    /// Closes the stalled connections that hold the most, until the rest is tolerable. If the connection that needs the memory is
    /// stalled itself, it would make no better use of it, so none is closed.
    pub fn close_largest(&self, needed_by: u64) {
        let paces: Vec<_> = self.paces.lock().iter().filter_map(Weak::upgrade).collect();
        let mut stalled: Vec<_> = paces.iter().map(|pace| (pace.stalled_bytes(), pace)).collect();
        stalled.retain(|(bytes, _)| *bytes > 0);
        if stalled.iter().any(|(_, pace)| pace.number == needed_by) {
            return;
        }
        stalled.retain(|(_, pace)| !pace.is_in_the_way.is_cancelled());
        stalled.sort_unstable_by_key(|(bytes, _)| *bytes);
        let mut kept = 0;
        for (bytes, pace) in stalled {
            kept += bytes;
            if kept > self.tolerated_bytes {
                tracing::warn!(
                    bytes,
                    "closing the connection of a stalled client, because other calls need its memory"
                );
                pace.is_in_the_way.cancel();
            }
        }
    }
}
