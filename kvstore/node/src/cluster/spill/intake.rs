//! Receives the blocks that other nodes spill to this one.
//!
//! A node that lacks space offers blocks to another. [`Intake`] copies the parts of accepted offers, no faster than
//! this node's drives write them.
//!
//! No speed is measured or assumed. A call begins when the write-behind queue has room for its parts, and the drives empty that queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvkeep_cluster::Patience;
use kvkeep_cluster::sessions::PartList;
use kvkeep_core::{PartId, TenantId};
use kvkeep_rate::RateBudget;
use kvkeep_store::BlockStore;
use kvkeep_store::transfer::TransferReason;
use kvkeep_wire::calls::CallError;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

use crate::cluster::cold_prefixes::MAX_TRANSFER;
use crate::cluster::transfer::{MAX_PARTS, OfferedPrefix, copy_parts};
use crate::cluster::{Cluster, RemoteNode};

/// About this many bytes are copied in one call.
const CALL_BYTES: u64 = 4 << 20;
/// Time between two looks at a write-behind queue that is too long.
const QUEUE_POLL: Duration = Duration::from_millis(2);
/// Number of bytes in one permit.
const PERMIT_BYTES: u64 = 4096;

/// The parts of an offer that this node lacks.
pub(super) struct AcceptedOffer {
    pub source: Arc<RemoteNode>,
    pub tenant: TenantId,
    pub parts: PartList,
    /// The average size of a part.
    pub part_bytes: u64,
    pub prefix: OfferedPrefix,
}

/// Copies the parts that other nodes spill to this one, at the pace of its drives.
pub(super) struct Intake {
    cluster: Arc<Cluster>,
    blocks: Arc<BlockStore>,
    /// `cluster.spill_bytes_per_s`. Calls wait for it in turn, so that one that is given up has booked nothing.
    budget: Option<Mutex<RateBudget>>,
    half_queue_bytes: u64,
    /// The second half of the write-behind queue, for the spilled parts that are under way.
    room: Arc<Semaphore>,
}

fn permits(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(PERMIT_BYTES)).unwrap_or(u32::MAX)
}

impl Intake {
    /// `bytes_per_s` must not be 0.
    pub(super) fn new(cluster: &Arc<Cluster>, blocks: &Arc<BlockStore>, bytes_per_s: Option<u64>) -> Arc<Self> {
        let half_queue_bytes = blocks.config.dram.max_dirty_bytes.0 / 2;
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            blocks: Arc::clone(blocks),
            budget: bytes_per_s.map(|bytes| Mutex::new(RateBudget::new(bytes))),
            half_queue_bytes,
            room: Arc::new(Semaphore::new(permits(half_queue_bytes) as usize)),
        })
    }

    /// Copies the parts over this many connections, until one cannot be read or the sender's lease has ended. Returns about how many
    /// bytes it has copied.
    pub(super) async fn copy(self: &Arc<Self>, offer: AcceptedOffer, connections: usize) -> u64 {
        let offer = Arc::new(offer);
        let copied = Arc::new(AtomicU64::new(0));
        let parts_per_call = (CALL_BYTES / offer.part_bytes.max(1)).clamp(1, MAX_PARTS as u64);
        let copying = async {
            // Each call is a task, because a single processor is slower than the network.
            let mut calls = JoinSet::new();
            for ids in offer.parts.ids.chunks(parts_per_call as usize) {
                let is_first = calls.is_empty();
                if calls.len() >= connections && !matches!(calls.join_next().await, Some(Ok(true))) {
                    break;
                }
                let bytes = ids.len() as u64 * offer.part_bytes;
                let room = self.wait_for_turn(offer.prefix.why, bytes, is_first).await;
                let call = Arc::clone(self).call(Arc::clone(&offer), ids.to_vec());
                let copied = Arc::clone(&copied);
                calls.spawn(async move {
                    let is_complete = call.await;
                    copied.fetch_add(if is_complete { bytes } else { 0 }, Ordering::Relaxed);
                    drop(room);
                    is_complete
                });
            }
            while calls.join_next().await.is_some() {}
        };
        let _ = tokio::time::timeout(MAX_TRANSFER, copying).await;
        copied.load(Ordering::Relaxed)
    }

    /// Waits until a call may begin, and returns its room in the write-behind queue.
    async fn wait_for_turn(&self, why: TransferReason, bytes: u64, is_first: bool) -> Option<OwnedSemaphorePermit> {
        if let Some(budget) = &self.budget {
            let budget = budget.lock().await;
            budget.spend(0).await;
            budget.book(Instant::now(), bytes);
        }
        // New blocks wait for the queue as they arrive, whereas a spilled part that found it full might never be written.
        let is_new = why == TransferReason::Restore;
        let room = if is_new { None } else { self.wait_for_room(bytes).await };
        // A node places one piece at a time, so small ones must not wait.
        if !(is_new && is_first) {
            self.blocks.gets.give_way().await;
        }
        room
    }

    async fn wait_for_room(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let room = Arc::clone(&self.room).acquire_many_owned(permits(bytes.min(self.half_queue_bytes))).await;
        while self.blocks.held.queued_bytes() > self.half_queue_bytes {
            tokio::time::sleep(QUEUE_POLL).await;
        }
        room.ok() // it is never closed
    }

    /// Returns whether all of these parts have arrived.
    async fn call(self: Arc<Self>, offer: Arc<AcceptedOffer>, ids: Vec<PartId>) -> bool {
        let AcceptedOffer { ref source, tenant, ref parts, prefix, .. } = *offer;
        let mut idle = source.calls.take(tenant);
        loop {
            let was_idle = idle.is_some();
            let connected = match idle.take() {
                Some(connection) => Ok(connection),
                None => source.connect(&self.cluster, tenant, Patience::Full).await,
            };
            let Ok(mut connection) = connected else { return false };
            connection.timeout = source.silence_limit(&self.cluster, Patience::Full);
            match copy_parts(&self.blocks, source, &mut connection, tenant, parts.handle, &ids, prefix).await {
                Ok(is_complete) => {
                    source.calls.give_back(tenant, connection);
                    return is_complete;
                }
                // An idle connection may have been closed in the meantime.
                Err(lost @ CallError::Lost(_)) if !source.stalls_after(&lost) && was_idle => {}
                Err(error) => {
                    tracing::debug!(node = %source.id, ?error, "the transfer of a prefix was interrupted");
                    return false;
                }
            }
        }
    }
}
