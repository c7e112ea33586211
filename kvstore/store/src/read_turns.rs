//! Shares the drives among the reads of all tenants.
//!
//! A read takes its turn before it takes anything else: a slot in DRAM, a buffer, or a place in a drive's queue. A tenant's backlog
//! therefore waits here, where it holds nothing, stands in nobody's way, and ends with its calls.

use std::sync::Arc;

use kvkeep_core::TenantId;
use kvkeep_turns::{FairQueue, Turn};

use super::config::StoreConfig;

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
    queue: Arc<FairQueue>,
    operations: u64,
    operations_per_drive: u64,
    max_slot_bytes: u64,
}

impl ReadTurns {
    pub(super) fn new(config: &StoreConfig) -> Self {
        // With twice its queue depth, a single tenant's share keeps a drive busy.
        let operations_per_drive = 2 * u64::from(config.nvme.max_queue_depth);
        let operations = operations_per_drive * u64::from(config.nvme.drives());
        let max_slot_bytes = (config.dram.bytes.0 / DRAM_SHARE).max(1);
        Self { queue: FairQueue::keeping_room(operations), operations, operations_per_drive, max_slot_bytes }
    }

    fn operations_for(&self, len: u32) -> u64 {
        (u64::from(len) / OPERATION_BYTES).min(self.operations_per_drive / LARGEST_SHARE)
    }

    /// Waits until a part can be read into the memory of a client.
    pub async fn for_direct_read(&self, tenant: TenantId, len: u32) -> Turn {
        self.queue.take(tenant, self.operations_for(len)).await
    }

    /// Waits until a part can be read into a slot.
    pub(super) async fn for_promotion(&self, tenant: TenantId, len: u32) -> Turn {
        let by_memory = (u64::from(len) * self.operations).div_ceil(self.max_slot_bytes);
        self.queue.take(tenant, self.operations_for(len).max(by_memory)).await
    }

    /// Waits until a batch of small parts can be read.
    pub(super) async fn for_batch(&self, tenant: TenantId, parts: usize) -> Turn {
        self.queue.take(tenant, parts as u64 / PARTS_PER_OPERATION).await
    }
}
