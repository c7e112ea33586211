//! The prefixes that this node will evict soon although they are valuable. Other nodes and the archive get them before.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::sessions::PartList;
use kvkeep_cluster::{ColdPrefix, LastTier, PrefixHash, is_advertised, worth_offering};
use kvkeep_core::directory::{ColdEnd, Level};
use kvkeep_core::{Digest, Handle, LeaseId, LeaseRequest, RequestId};
use kvkeep_store::{BlockStore, Caller, SLICE_KEYS, StoreUsage};

/// Maximum number of prefixes that one search looks at.
const MAX_PREFIXES: usize = 256;
/// The same in DRAM, whose eviction frees all memory between the watermarks at once.
const MAX_DRAM_PREFIXES: usize = 1024;
/// Longest time for a transfer. The node then has the first blocks of the prefix.
pub(crate) const MAX_TRANSFER: Duration = Duration::from_secs(60);
/// Maximum number of parts in an offer, at 20 bytes each. The other node copies only these of a longer prefix.
const MAX_OFFERED_PARTS: usize = 131_072;

/// A prefix that is leased for its transfer.
pub(crate) struct LeasedPrefix {
    pub lease: LeaseId,
    pub parts: PartList,
    pub bytes: u64,
}

/// Finds and leases the next victims of this node's eviction.
pub(crate) struct ColdPrefixes {
    blocks: Arc<BlockStore>,
    is_for_spill: bool,
}

impl ColdPrefixes {
    pub(crate) fn new(blocks: &Arc<BlockStore>) -> Self {
        Self { blocks: Arc::clone(blocks), is_for_spill: false }
    }

    /// Looks further ahead on a host without disks, since a needless copy costs less on another node than in the archive.
    pub(super) fn for_spill(blocks: &Arc<BlockStore>) -> Self {
        Self { is_for_spill: true, ..Self::new(blocks) }
    }

    /// The tier from which this node evicts blocks for good.
    pub(crate) fn last_tier(&self, usage: &StoreUsage) -> (Level, LastTier) {
        match &usage.nvme {
            Some(nvme) => {
                let free_bytes = nvme.free_bytes.saturating_sub(usage.nvme_gap_bytes) + nvme.growable_bytes;
                (
                    Level::Lower,
                    LastTier { capacity_bytes: nvme.segment_bytes + nvme.growable_bytes, free_bytes, looks_far: false },
                )
            }
            None => {
                // Eviction keeps this memory free.
                let kept_free =
                    usage.arena.capacity_bytes / 100 * u64::from(self.blocks.config.dram.high_watermark_percent);
                let free_bytes = usage.arena.free_bytes.saturating_sub(kept_free);
                (
                    Level::Upper,
                    LastTier {
                        capacity_bytes: usage.arena.capacity_bytes - kept_free,
                        free_bytes,
                        looks_far: self.is_for_spill,
                    },
                )
            }
        }
    }

    /// The next prefixes that this node will evict, as far as they are worth a transfer. `is_elsewhere`: another node has the prefix.
    pub(crate) fn valuable_victims(&self, is_elsewhere: impl Fn(PrefixHash) -> bool) -> Vec<ColdPrefix> {
        let (level, tier) = self.last_tier(&self.blocks.usage());
        if !tier.is_full() {
            return Vec::new();
        }
        let ends = self.blocks.sharing.coldest(level, if tier.looks_far { MAX_DRAM_PREFIXES } else { MAX_PREFIXES });
        worth_offering(tier, ends.iter().filter_map(|end| self.cold_prefix(end)), is_elsewhere)
    }

    /// `None`: the prefix is too short, or has old weights.
    fn cold_prefix(&self, end: &ColdEnd) -> Option<ColdPrefix> {
        let namespace = self.blocks.views.any(end.handle.namespace).filter(|n| n.handle() == end.handle)?;
        let tokens = namespace.layout.tokens_per_block;
        // One of these blocks is advertised.
        let blocks = (kvkeep_cluster::positions::ADVERTISE_EVERY_TOKENS as usize / tokens as usize + 1).min(SLICE_KEYS);
        let slice = self.blocks.sharing.prefix_slice(&end.digest, blocks);
        let last = slice.blocks.iter().find(|block| is_advertised(block.index, tokens))?;
        let length = slice.blocks.first()?.index + 1;
        let own = slice.blocks.iter().take_while(|block| !block.is_fork).map(|block| block.bytes);
        let (count, bytes) = own.fold((0, 0), |(count, bytes), block| (count + 1, bytes + block));
        // If no other prefix shares these blocks, the blocks before them are assumed to be alike.
        let is_alone = count == slice.blocks.len();
        Some(ColdPrefix {
            end: end.digest,
            last: PrefixHash::from(&last.digest),
            tokens: u64::from(length) * u64::from(tokens),
            bytes: if is_alone { bytes / count as u64 * u64::from(length) } else { bytes },
            idle: end.idle,
            uses_per_s: end.value,
            is_used: end.accesses > 0,
        })
    }

    /// Leases all blocks of a prefix. `None`: one is missing, so that no lookup finds the blocks after it. With `is_spread`,
    /// missing blocks are taken to be on other nodes.
    pub(crate) fn lease_prefix(
        &self,
        caller: Caller,
        end: &Digest,
        handle: Handle,
        is_spread: bool,
    ) -> Option<LeasedPrefix> {
        let lease = LeaseId(rand::random::<u64>().max(1));
        let request = LeaseRequest {
            instance: caller.instance,
            request: RequestId::default(),
            fresh: lease,
            handle,
            ttl: MAX_TRANSFER,
            counted: None,
        };
        let (mut ids, mut bytes, mut next) = (Vec::new(), 0, Some(*end));
        while let Some(last) = next {
            let leased = self.blocks.sharing.lease_slice(&last, &request).ok();
            let Some(slice) = leased.filter(|slice| (is_spread || !slice.has_gap) && !slice.blocks.is_empty()) else {
                self.blocks.leases.release(caller, &[lease], &[]);
                return None;
            };
            bytes += slice.blocks.iter().map(|block| block.bytes).sum::<u64>();
            ids.extend(slice.blocks.iter().flat_map(|block| block.parts.iter().rev().copied()));
            next = slice.before.filter(|_| !slice.has_gap);
        }
        ids.reverse();
        ids.truncate(MAX_OFFERED_PARTS);
        Some(LeasedPrefix { lease, parts: PartList { handle, ids }, bytes })
    }
}
