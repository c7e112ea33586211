//! Shares the drives among the reads of all tenants.
//!
//! A read takes its turn before it takes anything else: a slot in DRAM, a buffer, or a place in a drive's queue. A tenant's backlog
//! therefore waits here, where it holds nothing, stands in nobody's way, and ends with its calls.

use std::sync::Arc;

use kvkeep_core::TenantId;
use kvkeep_turns::{FairQueue, Turn};

use super::config::StoreConfig;
use super::read_backlog::{QueuedRead, ReadBacklog};

/// A read counts as one operation for each of these bytes.
const OPERATION_BYTES: u64 = 1 << 20;
/// A read counts with at most this part of a drive's operations, so that several very large ones still overlap.
const LARGEST_SHARE: u64 = 8;
/// The slots that wait for their bytes take at most this part of DRAM.
const DRAM_SHARE: u64 = 4;
/// So many small parts of a batch count as one operation, because most of them are neighbours on the drive.
const PARTS_PER_OPERATION: u64 = 16;

/// The turns for reading from NVMe.
pub struct ReadTurns {
    pub(super) backlog: Arc<ReadBacklog>,
    queue: Arc<FairQueue>,
    operations: u64,
    operations_per_drive: u64,
    max_slot_bytes: u64,
}

/// The turn of one read, which lasts until this is dropped.
pub struct ReadTurn {
    _turn: Turn,
    _queued: QueuedRead,
}

impl ReadTurns {
    pub(super) fn new(config: &StoreConfig, backlog: Arc<ReadBacklog>) -> Self {
        // With twice its queue depth, a single tenant's share keeps a drive busy.
        let operations_per_drive = 2 * u64::from(config.nvme.max_queue_depth);
        let operations = operations_per_drive * u64::from(config.nvme.drives());
        let max_slot_bytes = (config.dram.bytes.0 / DRAM_SHARE).max(1);
        Self { backlog, queue: FairQueue::keeping_room(operations), operations, operations_per_drive, max_slot_bytes }
    }

    fn operations_for(&self, len: u32) -> u64 {
        (u64::from(len) / OPERATION_BYTES).min(self.operations_per_drive / LARGEST_SHARE)
    }

    async fn take(&self, tenant: TenantId, operations: u64, bytes: u64) -> ReadTurn {
        let queued = self.backlog.add(tenant, bytes);
        ReadTurn { _turn: self.queue.take(tenant, operations).await, _queued: queued }
    }

    /// Waits until a part can be read into the memory of a client.
    pub async fn for_direct_read(&self, tenant: TenantId, len: u32) -> ReadTurn {
        self.take(tenant, self.operations_for(len), len.into()).await
    }

    /// Waits until a part can be read into a slot.
    pub(super) async fn for_promotion(&self, tenant: TenantId, len: u32) -> ReadTurn {
        let by_memory = (u64::from(len) * self.operations).div_ceil(self.max_slot_bytes);
        self.take(tenant, self.operations_for(len).max(by_memory), len.into()).await
    }

    /// Waits until a batch of small parts, with these bytes in all, can be read.
    pub(super) async fn for_batch(&self, tenant: TenantId, parts: usize, bytes: u64) -> ReadTurn {
        self.take(tenant, parts as u64 / PARTS_PER_OPERATION, bytes).await
    }
}
