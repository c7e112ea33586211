//! The calls with which a node inspects and manages its stored blocks.

use kvkeep_core::{Digest, TenantQuota};

use super::directory_lock::DirectoryGuard;
use super::index_check::{IndexCheck, IndexChecker};
use super::{BlockStore, StoreUsage};

impl BlockStore {
    /// Current usage.
    pub fn usage(&self) -> StoreUsage {
        let (reservations, reserved_bytes, stalled_bytes) = {
            let reservations = self.reservations.lock();
            (reservations.count(), reservations.bytes(), reservations.stalled_bytes())
        };
        let directory = self.storage.directory.lock();
        let stored = directory.totals();
        let leases = directory.leases().lease_count();
        let leased_blocks = directory.leases().leased_blocks();
        let pinned_blocks = directory.promises().pinned();
        let ghosts = directory.eviction().ghosts();
        let cold_blocks = directory.cold_blocks();
        let directory_bytes = directory.bytes();
        drop(directory);
        let (durable_bytes, durable_limit_bytes) = self.nvme_writer.durable_space.in_tier().unwrap_or_default();
        StoreUsage {
            stored,
            cold_blocks,
            directory_bytes,
            leases,
            leased_blocks,
            pinned_blocks,
            ghosts,
            reservations,
            reserved_bytes,
            stalled_bytes,
            dirty_bytes: self.write_queue.dirty_bytes(),
            nvme_reads: self.promoter.under_way(),
            mapped: self.mapped.usage(),
            arena: self.storage.arena.usage(),
            nvme: self.storage.nvme.as_ref().map(|nvme| nvme.usage()),
            dram_refused_bytes: self.dram_refused.get(),
            nvme_refused_bytes: self.nvme_writer.refused.get(),
            is_durable_full: self.nvme_writer.durable_space.is_full(),
            durable_bytes,
            durable_limit_bytes,
            nvme_gap_bytes: self.nvme_evictor.gap_bytes(),
        }
    }

    /// Deletes blocks; returns how many were stored and how many were not. They are unreadable at once. Their memory returns
    /// when leases and reads end.
    pub async fn remove(&self, digests: &[Digest]) -> (u32, u32) {
        self.remover.remove_if(digests, |_, _| true).await
    }

    /// Takes over the quotas of all tenants, and evicts the blocks that exceed them. Only one call may run at a time.
    pub async fn set_quotas(&self, quotas: &[TenantQuota]) {
        self.quotas.set(quotas, self.stopping()).await;
        self.quota_enforcer.enforce().await;
    }

    /// Searches the index for every copy on NVMe in the directory.
    pub async fn check_index(&self) -> IndexCheck {
        IndexChecker { storage: &self.storage, claims: &self.claims }.run().await
    }

    /// Locks the directory for a test that cannot await. `clippy.toml` forbids all other callers.
    #[doc(hidden)]
    pub fn directory(&self) -> DirectoryGuard<'_> {
        self.storage.directory.lock()
    }
}
