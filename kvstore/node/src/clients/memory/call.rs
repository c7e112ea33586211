//! [`CallMemory`]: the charges of one call.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::{Result, TenantId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{ClientPace, MemoryBudget, MemoryCharge, MemoryHolder, MemoryPool, SMALL_BYTES};

/// Charges are multiples of this, so that a stream of growing messages makes few of them.
const UNIT_BYTES: u64 = 1 << 10;

/// On whose behalf a call runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payer {
    /// A hello, a health check or reflection.
    Unknown,
    Tenant(TenantId),
    /// An administrator's call of the service `Admin`, which is never refused.
    Administrator(TenantId),
}

/// The memory of a call, which counts until the last clone is dropped. The default is not limited, and serves the node's own work.
#[derive(Clone, Default)]
pub struct CallMemory(Option<Arc<CallCharges>>);

struct CallCharges {
    budget: Arc<MemoryBudget>,
    pace: Arc<ClientPace>,
    payer: Payer,
    holder: MemoryHolder,
    /// The call waits for memory at most until then.
    until: Instant,
    held: Mutex<HeldCharges>,
}

#[derive(Default)]
struct HeldCharges {
    charges: Vec<MemoryCharge>,
    bytes: u64,
    /// The number of the call's [`WaitingMemory`] values.
    waits: usize,
    /// What the connection's pace counts for this call.
    waiting_bytes: u64,
}

/// The memory of a call waits for its client to send or to read, until this value is dropped.
pub struct WaitingMemory(Arc<CallCharges>);

impl Drop for WaitingMemory {
    fn drop(&mut self) {
        self.0.change_waits(|waits| waits - 1);
    }
}

impl CallMemory {
    /// Begins a call on the connection that has this `pace`.
    pub fn new(budget: &Arc<MemoryBudget>, pace: &Arc<ClientPace>, payer: Payer, max_wait: Duration) -> Self {
        pace.note_progress();
        let tenant = match payer {
            Payer::Unknown => None,
            Payer::Tenant(tenant) | Payer::Administrator(tenant) => Some(tenant),
        };
        Self(Some(Arc::new(CallCharges {
            budget: Arc::clone(budget),
            pace: Arc::clone(pace),
            payer,
            holder: MemoryHolder { tenant, client: pace.number },
            until: Instant::now() + max_wait,
            held: Mutex::default(),
        })))
    }

    /// Charges more bytes without waiting.
    ///
    /// # Errors
    /// `Throttled` if they do not fit at the moment, `TooLarge` if they never would.
    pub fn take(&self, bytes: u64) -> Result<()> {
        if let (Some(call), Some(charge)) = (&self.0, self.take_separately(bytes)?) {
            call.keep(charge);
        }
        Ok(())
    }

    /// As [`Self::take`], for memory that is freed at another time than the call's.
    pub fn take_separately(&self, bytes: u64) -> Result<Option<MemoryCharge>> {
        let Some(call) = self.0.as_ref().filter(|_| bytes > 0) else { return Ok(None) };
        let bytes = bytes.next_multiple_of(UNIT_BYTES);
        match call.take_outside_shares(bytes) {
            Some(charge) => charge.map(Some),
            None => call.budget.take(call.holder, bytes).map(Some),
        }
    }

    /// As [`Self::take`], but waits for a while if other calls use the memory.
    pub async fn wait_for(&self, bytes: u64) -> Result<()> {
        let Some(call) = self.0.as_ref().filter(|_| bytes > 0) else { return Ok(()) };
        let bytes = bytes.next_multiple_of(UNIT_BYTES);
        let charge = match call.take_outside_shares(bytes) {
            Some(charge) => charge?,
            None => call.budget.wait_for(call.holder, bytes, call.until).await?,
        };
        call.keep(charge);
        Ok(())
    }

    /// Makes sure that at least this many bytes are charged in all. Replies use it, since they take the place of the request.
    pub fn cover(&self, bytes: u64) -> Result<()> {
        let held = self.0.as_ref().map_or(0, |call| call.held.lock().bytes);
        self.take(bytes.saturating_sub(held))
    }

    /// Notes that only the client can let this call continue. Its memory counts once, however often it waits at the same time.
    pub fn wait_for_client(&self) -> Option<WaitingMemory> {
        let call = self.0.as_ref()?;
        call.budget.stalls.watch(&call.pace);
        call.change_waits(|waits| waits + 1);
        Some(WaitingMemory(Arc::clone(call)))
    }
}

impl CallCharges {
    fn change_waits(&self, change: impl FnOnce(usize) -> usize) {
        let mut held = self.held.lock();
        held.waits = change(held.waits);
        let bytes = if held.waits > 0 { held.bytes } else { 0 };
        self.pace.replace_waiting(std::mem::replace(&mut held.waiting_bytes, bytes), bytes);
    }

    /// Serves small calls, unknown callers and administrators. `None`: the bytes count for the tenant's share of a large pool.
    fn take_outside_shares(&self, bytes: u64) -> Option<Result<MemoryCharge>> {
        let Self { budget, holder, .. } = self;
        let is_small = self.payer == Payer::Unknown || self.held.lock().bytes + bytes <= SMALL_BYTES;
        let small = if is_small { budget.try_take(MemoryPool::Small, *holder, bytes) } else { None };
        match (small, self.payer) {
            (Some(charge), _) => Some(Ok(charge)),
            (None, Payer::Unknown) => Some(Err(budget.refusal(MemoryPool::Small, *holder, bytes))),
            (None, Payer::Administrator(_)) => Some(Ok(budget.overdraw(*holder, bytes))),
            (None, Payer::Tenant(_)) => None,
        }
    }

    fn keep(&self, charge: MemoryCharge) {
        let mut held = self.held.lock();
        held.bytes += charge.bytes;
        held.charges.push(charge);
    }
}
