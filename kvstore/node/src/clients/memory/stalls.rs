//! Takes memory back from clients that have stopped in the middle of a message, or do not read their replies.
//!
//! Only closing a connection frees all its buffers. That happens only while other calls lack memory and stalled clients hold much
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
            listed: Once::new(),
            is_in_the_way: CancellationToken::new(),
        }
    }
}

impl ClientPace {
    pub(super) fn note_progress(&self) {
        self.waiting.lock().since = Instant::now();
    }

    fn stalled_bytes(&self) -> u64 {
        let waiting = self.waiting.lock();
        if waiting.since.elapsed() >= STALLED_AFTER { waiting.bytes } else { 0 }
    }
}

/// Memory that waits for a client to send or to read, until this value is dropped.
pub struct ClientWait {
    pace: Arc<ClientPace>,
    bytes: u64,
}

impl Drop for ClientWait {
    fn drop(&mut self) {
        let mut waiting = self.pace.waiting.lock();
        waiting.bytes -= self.bytes;
        waiting.since = Instant::now();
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

    pub fn begin_wait(&self, pace: &Arc<ClientPace>, bytes: u64) -> ClientWait {
        pace.listed.call_once(|| {
            let mut paces = self.paces.lock();
            paces.retain(|pace| pace.strong_count() > 0);
            paces.push(Arc::downgrade(pace));
        });
        let mut waiting = pace.waiting.lock();
        waiting.bytes += bytes;
        waiting.since = Instant::now();
        ClientWait { pace: Arc::clone(pace), bytes }
    }

    /// Closes the stalled connections that hold the most, until the rest is tolerable.
    pub fn close_largest(&self) {
        let paces: Vec<_> = self.paces.lock().iter().filter_map(Weak::upgrade).collect();
        let mut stalled: Vec<_> = paces.iter().map(|pace| (pace.stalled_bytes(), pace)).collect();
        stalled.retain(|(bytes, pace)| *bytes > 0 && !pace.is_in_the_way.is_cancelled());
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
