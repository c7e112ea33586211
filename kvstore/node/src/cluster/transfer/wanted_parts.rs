//! The parts that this node wants from another one, and the queues in which they wait.

use std::collections::{HashMap, VecDeque};

use kvkeep_core::{Handle, Key, MissReason, PartId, PartMeta, PartStatus, TenantId, Tier};
use kvkeep_store::BlockStore;
use kvkeep_store::read_coalescing::ReadOutcome;
use kvkeep_store::transfer::TransferReason;
use kvkeep_tiers::dram::Reserved;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::cluster::client_memory::ClientMemory;
use crate::telemetry::traces::CallSpan;

/// Maximum number of parts in one get.
pub(crate) const MAX_PARTS: usize = 32;
/// A get takes waiting parts of this size before it leaves some to other connections, because each call costs processor time.
const MIN_CALL_BYTES: u64 = 4 << 20;

/// What becomes of a part.
pub(super) enum PartUse {
    Store(TransferReason),
    /// It only passes through to a client that has asked for this key: straight into its memory, or else through a slot.
    Relay(Option<Key>, Option<ClientMemory>),
}

impl PartUse {
    pub(super) fn is_for_client_memory(&self) -> bool {
        matches!(self, Self::Relay(_, Some(_)))
    }

    pub(super) fn stored_for(&self) -> Option<TransferReason> {
        if let Self::Store(why) = self { Some(*why) } else { None }
    }
}

/// The end of a transfer.
pub(super) enum Arrival {
    /// The part is stored, or has not arrived.
    Read(ReadOutcome),
    /// The other node has the part, but its DRAM had no slot for it.
    NoRoomAtHolder,
    /// The verified bytes are in this slot, or else in the client's memory.
    Relayed(Box<PartMeta>, Option<Reserved>),
}

impl Arrival {
    pub(super) fn miss(reason: MissReason) -> Self {
        Self::Read(ReadOutcome::No(PartStatus::Miss, reason))
    }

    pub(super) fn stored(self) -> ReadOutcome {
        match self {
            Self::Read(outcome) => outcome,
            Self::NoRoomAtHolder => ReadOutcome::No(PartStatus::Miss, MissReason::Late),
            Self::Relayed(..) => ReadOutcome::Again,
        }
    }
}

/// A part that a get needs.
pub(super) struct WantedPart {
    pub handle: Handle,
    pub id: PartId,
    /// The span of the get.
    pub span: Option<CallSpan>,
    pub why: PartUse,
    pub done: oneshot::Sender<Arrival>,
}

impl WantedPart {
    /// Tells the get, if it still waits.
    pub(super) fn end(self, arrival: Arrival) {
        drop(self.done.send(arrival));
    }
}

/// What the other node says about a part before its bytes arrive.
pub(super) struct AnnouncedPart {
    pub meta: PartMeta,
    /// What its eviction policy knows about the block.
    pub history: u32,
}

impl AnnouncedPart {
    /// Stores the verified part if there is a reason to, and otherwise passes it on.
    pub(super) async fn deliver(
        self,
        blocks: &BlockStore,
        slot: Option<Reserved>,
        why: Option<TransferReason>,
    ) -> Arrival {
        match (slot, why) {
            (Some(slot), Some(why)) => {
                let digest = self.meta.id.digest;
                let outcome = blocks.receive(slot, self.meta, Tier::Remote, why).await;
                blocks.sharing.adopt_history(&digest, self.history);
                Arrival::Read(outcome)
            }
            (slot, _) => Arrival::Relayed(Box::new(self.meta), slot),
        }
    }
}

/// The parts that wait for one tenant, and the number of connections that read them.
#[derive(Default)]
struct Queue {
    waiting: VecDeque<WantedPart>,
    connections: usize,
}

/// The transfers from one node.
#[derive(Default)]
pub(crate) struct Transfers(Mutex<HashMap<TenantId, Queue>>);

impl Transfers {
    /// Adds a part. Returns whether the caller must start another connection. `per_tenant` gives the limit of connections for a
    /// number of busy tenants.
    pub(super) fn add(&self, tenant: TenantId, part: WantedPart, per_tenant: fn(usize) -> usize) -> bool {
        let mut queues = self.0.lock();
        let max_connections = per_tenant(queues.len());
        let queue = queues.entry(tenant).or_default();
        queue.waiting.push_back(part);
        let more = queue.connections < max_connections;
        queue.connections += usize::from(more);
        more
    }

    /// Takes the next parts, all of one handle. `None`: there are none, and the connection is not counted any more.
    pub(super) fn take(&self, tenant: TenantId, blocks: &BlockStore) -> Option<Vec<WantedPart>> {
        let mut queues = self.0.lock();
        let queue = queues.get_mut(&tenant)?;
        let Some(first) = queue.waiting.pop_front() else {
            queue.connections -= 1;
            if queue.connections == 0 {
                queues.remove(&tenant);
            }
            return None;
        };
        // The other connections get their share.
        let group = usize::from(first.id.group.0);
        let size =
            blocks.views.any(first.handle.namespace).and_then(|known| Some(known.layout.groups.get(group)?.size.max()));
        let least = size.and_then(|size| MIN_CALL_BYTES.checked_div(size)).unwrap_or(1) as usize;
        let share = (queue.waiting.len() / queue.connections.max(1) + 1).max(least).min(MAX_PARTS);
        let handle = first.handle;
        let mut parts = vec![first];
        while parts.len() < share
            && let Some(next) = queue.waiting.pop_front_if(|part| part.handle == handle)
        {
            parts.push(next);
        }
        Some(parts)
    }

    /// Adds a part again for a connection that is counted already.
    pub(super) fn add_again(&self, tenant: TenantId, part: WantedPart) {
        self.0.lock().entry(tenant).or_default().waiting.push_front(part);
    }
}
