//! The calls with which a node inspects and manages its stored blocks. Most of them are answered by one component.

use std::time::Duration;

use kvkeep_codec::Lossless;
use kvkeep_core::{Digest, Handle, PartId, Promise, Result, TenantId, TenantQuota, Tier};

use super::index_check::{IndexCheck, IndexChecker};
use super::scrub::Scrubbed;
use super::{BlockStore, QuotaUsage, StoreUsage};

impl BlockStore {
    /// Current usage.
    pub fn usage(&self) -> StoreUsage {
        let (reservations, reserved_bytes) = {
            let reservations = self.reservations.lock();
            (reservations.count(), reservations.bytes())
        };
        let directory = self.storage.directory.lock();
        let (stored, leases, leased_blocks) = (directory.totals(), directory.lease_count(), directory.leased_blocks());
        let (pinned_blocks, ghosts) = (directory.pinned(), directory.ghosts());
        let (cold_blocks, directory_bytes) = (directory.cold_blocks(), directory.bytes());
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
            dirty_bytes: self.write_queue.dirty_bytes(),
            nvme_reads: self.promoter.reads.under_way(),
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

    /// Makes a stored part durable: from its NVMe copy if it has one, otherwise from DRAM.
    ///
    /// # Errors
    /// `Full` if NVMe has no room for the part, which then stays in DRAM, or if it was evicted for lack of room. `Expired` if it
    /// was removed.
    pub async fn make_durable(&self, handle: Handle, id: PartId, promise: Promise) -> Result<()> {
        self.nvme_writer.make_durable(handle, id, promise).await
    }

    /// Ends the promise to sessions for a block to which no manifest refers, unless the garbage collection has to spare it
    /// now. Parts without any other promise are removed. If the durability of a part is raised again later, that call waits
    /// for the index.
    pub async fn unkeep(&self, digest: &Digest) -> bool {
        self.promises.unkeep(digest).await
    }

    /// Returns how many of these blocks fit into DRAM, without the part that is kept free. Drops the DRAM copies of the
    /// others if NVMe has them, to leave their memory to the first ones.
    pub async fn evict_tail(&self, digests: &[Digest]) -> usize {
        self.dram_evictor.evict_tail(digests).await
    }

    /// Takes over the quotas of all tenants, and evicts the blocks that exceed them. Only one call may run at a time.
    pub async fn set_quotas(&self, quotas: &[TenantQuota]) {
        self.quotas.set(quotas, self.stopping()).await;
        self.quota_enforcer.enforce().await;
    }

    /// All tenants with a quota.
    pub fn quotas(&self) -> Vec<QuotaUsage> {
        self.quotas.usage()
    }

    /// Tenants that could not store a block on NVMe in the last minutes, because nothing in their quota can be evicted.
    pub fn full_quotas(&self) -> Vec<TenantId> {
        self.quotas.full()
    }

    /// Starts to scrub a tier once from start to end, unless an earlier call has done this. Returns the result, or the progress
    /// after `wait`. The scrub continues even if the caller does not wait.
    ///
    /// # Errors
    /// `InvalidArgument` for a tier that this node does not have; `Io` if the index or a part cannot be read; `Unavailable` if the node
    /// stops.
    pub async fn scrub(&self, tier: Tier, wait: Duration) -> Result<Scrubbed> {
        self.scrubber.scrub(tier, wait).await
    }

    /// Searches the index for every copy on NVMe in the directory.
    pub async fn check_index(&self) -> IndexCheck {
        IndexChecker { storage: &self.storage, claims: &self.claims }.run().await
    }

    /// The codec for new parts whose clients need exact bytes.
    pub fn lossless_codec(&self) -> Lossless {
        self.compression.lossless_codec()
    }

    /// The measured speed at which this node can decode parts, in bytes per second.
    pub fn decode_bytes_per_s(&self) -> u64 {
        self.compression.decode_bytes_per_s()
    }
}
