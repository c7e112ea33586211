//! [`PooledDirectory`]: lets the directories of several nodes evict as one would, although prefixes are spread over them.
//!
//! - A block whose successor is on another node only looks like a leaf, so it waits until that successor is gone. If only DRAM has
//!   it, it is written to NVMe to wait there, unless the queue for that is full.
//! - The value of the next victims shows on which node new blocks cost least.
//! - The policy learns from the observations of all nodes, and a block that returns gets the history that another node remembers.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap};

use crate::ids::{Digest, Instant};
use crate::types::MissReason;

use super::entry::{DirectoryEntry, EntryId, Level};
use super::policy::sage::PeerObservations;
use super::policy::{Leased, obstacle};
use super::{Directory, Located};

/// Maximum number of blocks that wait for a successor's eviction. Further ones are evicted in their turn.
const MAX_WAITING: usize = 1024;
/// Most leaves, and most victims, that one estimate looks at.
const MAX_LOOKS: usize = 512;
/// Maximum number of changed gaps between two calls of [`PooledDirectory::changed_gaps`].
const MAX_CHANGED_GAPS: usize = 4096;

/// Returns whether another node has a successor of a block, but not the block.
pub type IsContinued = Box<dyn Fn(&Digest) -> bool + Send + Sync>;

/// The state of a directory that shares prefixes with others.
pub(super) struct PoolState {
    /// The level from which blocks are evicted for good.
    level: Level,
    is_continued: IsContinued,
    /// Leaves that were next in order, and are in no list because another node continues them.
    waiting: BTreeSet<Digest>,
    changed_gaps: BTreeSet<Digest>,
}

impl PoolState {
    /// Whether the lower level should keep a block for another node's successor.
    pub(super) fn continues_below(&self, digest: &Digest) -> bool {
        self.level == Level::Lower && (self.is_continued)(digest)
    }
}

/// The operations on a directory that let its node evict in step with other nodes.
pub struct PooledDirectory<'a>(pub &'a mut Directory);

impl PooledDirectory<'_> {
    /// From now on, blocks that another node continues are the last ones to leave `level`.
    pub fn join(&mut self, level: Level, is_continued: IsContinued) {
        let (waiting, changed_gaps) = Default::default();
        self.0.pool.get_or_insert(PoolState { level, is_continued, waiting, changed_gaps });
    }

    /// The next victim of the policy that no other node continues, or else one that it does.
    pub(super) fn victim(&mut self, order: usize, level: Level, now: Instant, leased: Leased) -> Option<EntryId> {
        let Directory { policy, slab, pool, .. } = &mut *self.0;
        let Some(pool) = pool.as_mut().filter(|pool| pool.level == level) else {
            return policy.victim(slab, order, level, now, leased);
        };
        while let Some(id) = policy.victim(slab, order, level, now, leased) {
            if pool.waiting.len() >= MAX_WAITING || !(pool.is_continued)(&slab[id].digest) {
                return Some(id);
            }
            pool.waiting.insert(slab[id].digest);
            policy.unlink(slab, id, level);
        }
        let can_go = |id: &EntryId| {
            slab[*id].resident(level) && slab[*id].order(level) == order && obstacle(slab, *id, level).is_none()
        };
        let waiting = pool.waiting.iter().filter_map(|digest| slab.find(digest)).filter(can_go);
        waiting.min_by_key(|id| slab[*id].last_access).filter(|_| policy.first(order, level).is_none())
    }

    /// Returns the blocks that no other node continues any more to the order of eviction.
    pub fn end_waits(&mut self) {
        let Directory { policy, slab, pool: Some(pool), .. } = &mut *self.0 else { return };
        pool.waiting.retain(|digest| {
            let Some(id) = slab.find(digest).filter(|id| slab[*id].resident(pool.level)) else { return false };
            let waits = (pool.is_continued)(digest);
            if !waits {
                policy.on_unblocked(slab, id, pool.level);
            }
            waits
        });
    }

    /// Notes that an entry has entered or left a level, which can open or close a gap there or at its parent.
    pub(super) fn residence_changed(&mut self, id: EntryId, parent: Option<EntryId>) {
        let Directory { slab, layouts, pool: Some(pool), .. } = &mut *self.0 else { return };
        if pool.changed_gaps.len() < MAX_CHANGED_GAPS && layouts.get(slab[id].layout).rules.plain {
            let own =
                Some(id).filter(|id| slab[*id].children > 0 && !Level::BOTH.iter().all(|l| slab[*id].resident(*l)));
            let missing = parent.filter(|parent| slab[*parent].parts.is_empty());
            pool.changed_gaps.extend(own.into_iter().chain(missing).map(|id| slab[id].digest));
        }
    }

    /// The blocks for which [`Self::is_gap`] may have changed since the last call.
    pub fn changed_gaps(&mut self) -> BTreeSet<Digest> {
        self.0.pool.as_mut().map(|pool| std::mem::take(&mut pool.changed_gaps)).unwrap_or_default()
    }

    /// Whether this node has a successor of a block, but not the block.
    pub fn is_gap(&self, digest: &Digest) -> bool {
        let slab = &self.0.slab;
        slab.find(digest).is_some_and(|id| slab[id].parts.is_empty() && slab[id].resident_children != [0; 2])
    }

    /// The highest value among the blocks that would be evicted to free `bytes`, in uses per second. It is infinite if that
    /// would cut a prefix which another node continues.
    pub fn eviction_cost(&mut self, mut bytes: u64, now: Instant) -> f32 {
        let Directory { policy, slab, quotas, pool: Some(pool), .. } = &mut *self.0 else { return f32::INFINITY };
        let level = pool.level;
        let mut leaves = Vec::new();
        for order in &*quotas.orders(level) {
            policy.update(slab, *order, level, now);
            policy.coldest(slab, *order, level, &mut |id| {
                leaves.push(id);
                leaves.len() < MAX_LOOKS
            });
        }
        // Positive numbers have the order of their bits.
        let cost = |e: &DirectoryEntry| {
            policy.value(e, now).unwrap_or_else(|| (now.since(e.last_access).as_secs_f32() + 0.001).recip()).to_bits()
        };
        // `lru` also lists inner blocks, so a full sample may hold no leaf at all.
        let beyond = leaves.get(MAX_LOOKS - 1).map_or(f32::INFINITY, |id| f32::from_bits(cost(&slab[*id])));
        leaves.retain(|id| slab[*id].resident_children[level as usize] == 0);
        let mut next: BinaryHeap<_> = leaves.iter().enumerate().map(|(n, id)| Reverse((cost(&slab[*id]), n))).collect();
        let mut highest = 0;
        let mut children = HashMap::new();
        for _ in 0..MAX_LOOKS {
            if bytes == 0 {
                break;
            }
            let Some(Reverse((value, n))) = next.pop() else { return beyond };
            let e = &slab[leaves[n]];
            if e.has(DirectoryEntry::DURABLE | DirectoryEntry::PINNED[level as usize]) || (pool.is_continued)(&e.digest)
            {
                continue;
            }
            highest = highest.max(value);
            bytes = bytes.saturating_sub(e.parts.iter().map(|part| u64::from(part.len())).sum());
            let Some(parent) = slab.parent(leaves[n]).filter(|parent| slab[*parent].resident(level)) else { continue };
            let left = children.entry(slab[parent].digest).or_insert(slab[parent].resident_children[level as usize]);
            *left -= 1;
            if *left == 0 {
                leaves[n] = parent;
                next.push(Reverse((cost(&slab[parent]), n)));
            }
        }
        f32::from_bits(highest)
    }

    /// Removes a block that another node has taken over, and returns its parts. The policy does not take this for an eviction.
    /// `None`: it is leased, pinned or on the lower level, and stays.
    pub fn hand_over(&mut self, digest: &Digest) -> Option<Vec<Located>> {
        let Some(id) = self.0.slab.find(digest) else { return Some(Vec::new()) };
        let e = &self.0.slab[id];
        let [upper, lower] = DirectoryEntry::PINNED;
        if e.leases > 0 || e.resident(Level::Lower) || e.has(DirectoryEntry::DURABLE | upper | lower) {
            return None;
        }
        let parts = self.0.remove(digest, MissReason::Removed).unwrap_or_default();
        if let Some(id) = self.0.slab.find(digest) {
            self.0.slab[id].set_gone(MissReason::Evicted);
        }
        Some(parts)
    }

    /// Gives a new block the history that `DirectoryEviction::stored_elsewhere` has returned on another node.
    pub fn recall(&mut self, hash: u64, history: u32) {
        if let Some(id) = self.0.slab.find_by_hash(hash).filter(|id| self.0.slab[*id].uses == 1) {
            self.0.policy.adopt_history(&mut self.0.slab, id, history);
        }
    }

    /// Replaces the observations of other nodes from which the policy learns, beside its own.
    pub fn learn_from(&mut self, peers: PeerObservations) {
        self.0.policy.learn_from(peers);
    }
}

#[cfg(test)]
mod tests;
