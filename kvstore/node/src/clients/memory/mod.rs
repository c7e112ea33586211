//! [`MemoryBudget`]: the limit for all memory that clients' calls take beside the DRAM tier.
//!
//! Bytes are charged before they are buffered or decoded. The budget has three pools, so that no kind of use can block another:
//!
//! | pool | holds | when it is full |
//! |---|---|---|
//! | small | calls of at most 64 KiB, and all calls of unknown callers | a call uses the next two pools |
//! | immediate | messages, HTTP/2 windows, the items of gets, and whatever else cannot wait | `throttled` |
//! | queued | what other gRPC requests grow into, and the chunks of gets | the call waits, and is `throttled` after a while |
//!
//! A call that waits thus holds nothing of the pool for which it waits, unless it is a stream with several requests.
//!
//! `ledger` divides a pool among tenants and clients, `call` collects the charges of one call, and `stalls` takes the memory back from
//! clients that have stopped.

mod call;
mod ledger;
mod stalls;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use kvkeep_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

pub use call::{CallMemory, Payer, WaitingMemory};
use ledger::{MemoryHolder, PoolLedger};
pub use stalls::ClientPace;
use stalls::StalledClients;

/// The size of a small call. Each connection gets this much even if all pools are full.
const SMALL_BYTES: u64 = 64 << 10;
/// Time after which a refused client can try again.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// Time between two searches for stalled clients while a call waits.
const SEARCH_EVERY: Duration = Duration::from_millis(500);
const SETTING: &str = "limits.max_call_memory_bytes";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MemoryPool {
    Small,
    Immediate,
    Queued,
}

/// The memory of all calls.
pub struct MemoryBudget {
    max_bytes: u64,
    pools: Mutex<MemoryPools>,
    stalls: StalledClients,
    /// The bytes of gRPC replies other than blocks that have not been sent yet.
    pub unsent_reply_bytes: AtomicU64,
}

struct MemoryPools {
    /// In the order of [`MemoryPool`].
    ledgers: [PoolLedger; 3],
    /// The oldest first.
    waiting: Vec<WaitingCharge>,
}

struct WaitingCharge {
    holder: MemoryHolder,
    bytes: u64,
    granted: oneshot::Sender<MemoryCharge>,
}

/// Bytes that count until this value is dropped.
pub struct MemoryCharge {
    budget: Arc<MemoryBudget>,
    pool: MemoryPool,
    holder: MemoryHolder,
    bytes: u64,
}

impl MemoryBudget {
    pub fn new(max_bytes: u64) -> Arc<Self> {
        let ledgers = [1, 12, 7].map(|twentieths| PoolLedger::new(max_bytes / 20 * twentieths));
        let pools = Mutex::new(MemoryPools { ledgers, waiting: Vec::new() });
        let stalls = StalledClients::new(max_bytes);
        Arc::new(Self { max_bytes, pools, stalls, unsent_reply_bytes: AtomicU64::new(0) })
    }

    pub fn used_bytes(&self) -> u64 {
        self.pools.lock().ledgers.iter().map(PoolLedger::total).sum()
    }

    fn take(self: &Arc<Self>, holder: MemoryHolder, bytes: u64) -> Result<MemoryCharge> {
        let pool = MemoryPool::Immediate;
        self.try_take(pool, holder, bytes).ok_or_else(|| self.refusal(pool, holder, bytes))
    }

    fn try_take(self: &Arc<Self>, pool: MemoryPool, holder: MemoryHolder, bytes: u64) -> Option<MemoryCharge> {
        let ledger = &mut self.pools.lock().ledgers[pool as usize];
        let is_guaranteed = pool == MemoryPool::Small && ledger.of_client(holder) + bytes <= SMALL_BYTES;
        (is_guaranteed || bytes <= ledger.room(holder)).then(|| self.enter(ledger, pool, holder, bytes))
    }

    /// Charges bytes even if they do not fit.
    fn overdraw(self: &Arc<Self>, holder: MemoryHolder, bytes: u64) -> MemoryCharge {
        let pool = MemoryPool::Immediate;
        self.enter(&mut self.pools.lock().ledgers[pool as usize], pool, holder, bytes)
    }

    async fn wait_for(self: &Arc<Self>, holder: MemoryHolder, bytes: u64, until: Instant) -> Result<MemoryCharge> {
        let pool = MemoryPool::Queued;
        let mut charge = {
            let mut pools = self.pools.lock();
            let ledger = &mut pools.ledgers[pool as usize];
            if bytes <= ledger.room(holder) {
                return Ok(self.enter(ledger, pool, holder, bytes));
            }
            if bytes > ledger.largest_charge() {
                drop(pools);
                return Err(self.refusal(pool, holder, bytes));
            }
            let (granted, charge) = oneshot::channel();
            pools.waiting.retain(|waiting| !waiting.granted.is_closed());
            pools.waiting.push(WaitingCharge { holder, bytes, granted });
            charge
        };
        while Instant::now() < until {
            self.stalls.close_largest(holder.client);
            let search_at = until.min(Instant::now() + SEARCH_EVERY);
            if let Ok(charge) = tokio::time::timeout_at(search_at, &mut charge).await {
                return charge.map_err(|_| self.refusal(pool, holder, bytes));
            }
        }
        Err(self.refusal(pool, holder, bytes))
    }

    fn enter(
        self: &Arc<Self>,
        ledger: &mut PoolLedger,
        pool: MemoryPool,
        holder: MemoryHolder,
        bytes: u64,
    ) -> MemoryCharge {
        ledger.add(holder, bytes);
        MemoryCharge { budget: Arc::clone(self), pool, holder, bytes }
    }

    /// Returns the error for a charge that does not fit, and makes room for its next attempt.
    fn refusal(&self, pool: MemoryPool, holder: MemoryHolder, bytes: u64) -> Error {
        let largest = self.pools.lock().ledgers[pool as usize].largest_charge();
        let error = if bytes > largest {
            let message = "the call needs more memory than one call may have: split it, or raise the server's limit";
            Error::new(ErrorKind::TooLarge, message).with("max", largest)
        } else {
            // What stalled clients hold is almost all in the other pools.
            if pool != MemoryPool::Small {
                self.stalls.close_largest(holder.client);
            }
            let message = "the running calls use all memory that this client may have: try again";
            Error::new(ErrorKind::Throttled, message).retry_after(RETRY_AFTER)
        };
        error.with("bytes", bytes).with(SETTING, self.max_bytes)
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        let mut grants = Vec::new();
        {
            let MemoryPools { ledgers, waiting } = &mut *self.budget.pools.lock();
            let ledger = &mut ledgers[self.pool as usize];
            ledger.remove(self.holder, self.bytes);
            if self.pool == MemoryPool::Queued && !waiting.is_empty() {
                // A call whose client has its share must not keep the calls of other clients waiting.
                for call in std::mem::take(waiting).into_iter().filter(|call| !call.granted.is_closed()) {
                    if call.bytes <= ledger.room(call.holder) {
                        grants.push((call.granted, self.budget.enter(ledger, self.pool, call.holder, call.bytes)));
                    } else {
                        waiting.push(call);
                    }
                }
            }
        }
        // This needs the lock again if a call has just stopped waiting.
        for (granted, charge) in grants {
            drop(granted.send(charge));
        }
    }
}
