//! Usage of a store, for metrics and operators.

use std::sync::atomic::{AtomicU64, Ordering};

use kvkeep_core::Tier;
use kvkeep_core::directory::Usage;
use kvkeep_core::read_pins::ReadPinsUsage;
use kvkeep_tiers::dram::ArenaUsage;
use kvkeep_tiers::nvme::NvmeUsage;

/// Usage of a store at one moment.
#[derive(Clone, Debug)]
pub struct StoreUsage {
    /// Blocks and parts of all namespaces.
    pub stored: Usage,
    /// Blocks that are folded.
    pub cold_blocks: u32,
    /// Memory of the directory, in bytes.
    pub directory_bytes: u64,
    /// Number of leases.
    pub leases: usize,
    /// Number of leased blocks.
    pub leased_blocks: u32,
    /// Blocks that are pinned to a tier.
    pub pinned_blocks: usize,
    /// Evicted blocks that the policy remembers.
    pub ghosts: usize,
    /// Reservations that are not committed yet.
    pub reservations: usize,
    /// Their bytes.
    pub reserved_bytes: u64,
    /// Those of them that are set aside for stalled writers.
    pub stalled_bytes: u64,
    /// Bytes that are waiting to be written to NVMe.
    pub dirty_bytes: u64,
    /// Running reads from NVMe.
    pub nvme_reads: usize,
    /// Slots that clients read in place.
    pub mapped: ReadPinsUsage,
    /// The arena.
    pub arena: ArenaUsage,
    /// The NVMe tier, if there is one.
    pub nvme: Option<NvmeUsage>,
    /// Bytes of the last part if DRAM had no space for it and could evict nothing. 0: it was stored.
    pub dram_refused_bytes: u64,
    /// The same for NVMe.
    pub nvme_refused_bytes: u64,
    /// NVMe refuses durable KV cache, because its remaining space is for token ids.
    pub is_durable_full: bool,
    /// Space that durable parts take on NVMe, after their compression.
    pub durable_bytes: u64,
    /// The value of `durable_bytes` from which durable KV cache is refused.
    pub durable_limit_bytes: u64,
    /// Free bytes on NVMe that were in gaps too short for a part when it last had to evict.
    pub nvme_gap_bytes: u64,
}

/// Size of the last part if a tier had no space for it and could evict nothing. 0: it was stored.
#[derive(Debug, Default)]
pub(super) struct RefusedBytes(AtomicU64);

impl RefusedBytes {
    pub(super) fn set(&self, bytes: u64) {
        // Most parts are stored and change nothing. Then the cache line stays shared.
        if self.get() != bytes {
            self.0.store(bytes, Ordering::Relaxed);
        }
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Usage of one tier.
#[derive(Clone, Copy, Debug)]
pub struct TierUsage {
    /// The tier.
    pub tier: Tier,
    /// Its size in bytes.
    pub capacity_bytes: u64,
    /// Bytes in use.
    pub used_bytes: u64,
    /// Bytes that are free for new parts.
    pub free_bytes: u64,
    /// Bytes that cannot be used at the moment.
    pub stranded_bytes: u64,
    /// Number of parts.
    pub parts: u64,
    /// A flush of the device has failed, and it takes no more writes.
    pub read_only: bool,
    /// It has no space for further parts and nothing that it can evict, or none for durable KV cache.
    pub full: bool,
}

impl StoreUsage {
    /// The tiers of this node, fastest first.
    pub fn tiers(&self) -> impl Iterator<Item = TierUsage> {
        let dram = TierUsage {
            tier: Tier::Dram,
            capacity_bytes: self.arena.capacity_bytes,
            used_bytes: self.arena.used_bytes,
            free_bytes: self.arena.free_bytes,
            stranded_bytes: self.arena.stranded.total(),
            parts: self.arena.parts,
            read_only: false,
            full: self.arena.free_bytes < self.dram_refused_bytes,
        };
        let nvme = self.nvme.as_ref().map(|nvme| TierUsage {
            tier: Tier::Nvme,
            capacity_bytes: nvme.capacity_bytes,
            used_bytes: nvme.used_bytes,
            free_bytes: nvme.free_bytes + nvme.growable_bytes,
            stranded_bytes: nvme.quarantined_bytes,
            parts: nvme.entries,
            read_only: nvme.poisoned,
            full: nvme.segment_bytes + nvme.growable_bytes == 0
                || nvme.largest_free_bytes.max(nvme.growable_bytes) < self.nvme_refused_bytes
                || self.is_durable_full,
        });
        [Some(dram), nvme].into_iter().flatten()
    }
}
