//! Evicts the prefixes that another node has taken over.
//!
//! Once a conversation continues on another node, its copy here is *surplus* and only takes space. Such prefixes are
//! evicted before all others, from their end backwards. What the policy knows about a block moves with it.

use std::collections::VecDeque;
use std::ops::Deref;

use crate::ids::{Digest, Instant};

use super::entry::{DirectoryEntry, EntryId, Level};
use super::{Directory, DirectoryEviction};

/// Maximum number of prefixes that wait on a level. Beyond it, the oldest one keeps its place in the order of the policy.
const MAX_PREFIXES: usize = 16_384;
/// Number of prefixes that one search for a victim looks at.
const MAX_LOOKS: usize = 8;

/// The last remaining block of a surplus prefix.
#[derive(Clone, Copy, Debug)]
pub(super) struct SurplusEnd {
    digest: Digest,
    /// A block that was accessed after this time is in use on this node again.
    since: Instant,
    /// It is the next victim, and the block before it follows it in the queue.
    is_next: bool,
}

/// The prefixes that wait on one level.
pub(super) type SurplusQueue = VecDeque<SurplusEnd>;

impl DirectoryEviction<&mut Directory> {
    /// Evicts the prefix that ends with this block before all others, as far as it is not accessed after `since` and is not
    /// shared. A single other prefix that branches off does not keep it, because lookups find its beginning on the other node.
    pub fn evict_first(&mut self, digest: Digest, since: Instant) {
        for queue in &mut self.0.surplus {
            if queue.len() >= MAX_PREFIXES {
                queue.pop_front();
            }
            queue.push_back(SurplusEnd { digest, since, is_next: false });
        }
    }

    /// The next block of a surplus prefix that can be evicted from one of these orders of a level.
    pub(super) fn surplus_victim(&mut self, orders: &[usize], level: Level) -> Option<EntryId> {
        for _ in 0..MAX_LOOKS.min(self.0.surplus[level as usize].len()) {
            let queue = &mut self.0.surplus[level as usize];
            let end = queue.pop_front()?;
            let is_surplus =
                |e: &DirectoryEntry| e.resident(level) && e.last_access <= end.since && !e.has(DirectoryEntry::DURABLE);
            if !self.0.slab.peek(&end.digest).is_some_and(|e| is_surplus(&e)) {
                continue;
            }
            // A folded block has another one after it.
            let can_go = |id: &EntryId| {
                let e = &self.0.slab[*id];
                let level_index = level as usize;
                let is_shared = e.resident_children[level_index] > u32::from(!e.has(DirectoryEntry::SHARED));
                let is_held = e.leases > 0 || e.has(DirectoryEntry::PINNED[level_index]);
                !is_shared && !is_held && orders.contains(&e.order(level))
            };
            let Some(id) = self.0.slab.find(&end.digest).filter(can_go) else {
                queue.push_back(end);
                continue;
            };
            if let Some(digest) = self.0.slab.parent_digest(&end.digest).filter(|_| !end.is_next) {
                queue.push_front(SurplusEnd { digest, ..end });
            }
            queue.push_front(SurplusEnd { is_next: true, ..end });
            return Some(id);
        }
        None
    }

    /// Takes over the [history](Self::history) of a block that was just copied from another node.
    pub fn adopt_history(&mut self, digest: &Digest, history: u32) {
        if let Some(id) = self.0.slab.find(digest).filter(|id| !self.0.slab[*id].parts.is_empty()) {
            self.0.policy.adopt_history(&mut self.0.slab, id, history);
        }
    }

    /// Tells the policy that other nodes have stored the blocks with these [hashes](Digest::as_table_hash). An evicted block mostly
    /// returns on another node, so without this the policy would learn that whatever it evicts is never needed again.
    ///
    /// Returns the hashes of those that this node has evicted, each with the [history](Self::history) that it would have here.
    pub fn stored_elsewhere(&mut self, hashes: &[u64], now: Instant) -> Vec<(u64, u32)> {
        hashes.iter().filter_map(|hash| Some((*hash, self.0.policy.stored_elsewhere(*hash, now)?))).collect()
    }

    /// Leaves a block to the policy, if it is the next victim of [`Self::surplus_victim`].
    pub(super) fn defer_surplus(&mut self, digest: &Digest, level: Level) {
        self.0.surplus[level as usize].pop_front_if(|end| end.digest == *digest);
    }
}

impl<D: Deref<Target = Directory>> DirectoryEviction<D> {
    /// Whether a block is the victim that [`Self::surplus_victim`] has returned last.
    pub(super) fn is_surplus_victim(&self, digest: &Digest) -> bool {
        self.0.surplus.iter().filter_map(VecDeque::front).any(|end| end.is_next && end.digest == *digest)
    }

    /// What the policy knows about the uses of a block, for the node that copies it. 0: nothing.
    pub fn history(&self, digest: &Digest) -> u32 {
        self.0.slab.peek(digest).map_or(0, |e| self.0.policy.history(&e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::DirectoryLimits;
    use crate::directory::testing::{digest, plain, put};
    use crate::types::{MissReason, PolicyKind, RequestInfo};

    /// The blocks 0 to 3 and 10 to 11 were used last. Both prefixes begin with 0. The block 20 is the coldest.
    fn directory(kind: PolicyKind) -> Directory {
        let mut dir = Directory::new(DirectoryLimits::default(), kind);
        put(&mut dir, &plain(), 20, None, 0, true);
        (0..4).for_each(|n| put(&mut dir, &plain(), n, n.checked_sub(1), n, true));
        put(&mut dir, &plain(), 10, Some(0), 1, true);
        put(&mut dir, &plain(), 11, Some(10), 2, true);
        [11, 10, 3, 2, 1, 0]
            .into_iter()
            .for_each(|n| assert!(dir.eviction_mut().access(&digest(n), &RequestInfo::NONE, Instant(60_000))));
        dir
    }

    fn evict(dir: &mut Directory) -> Digest {
        let victim = dir.eviction_mut().victim(Level::Lower, Instant(120_000)).unwrap();
        assert_eq!(dir.eviction_mut().victim(Level::Lower, Instant(120_000)).as_ref(), Some(&victim));
        dir.drop_place(&victim.parts[0].id, victim.parts[0].place.unwrap(), MissReason::Evicted);
        victim.digest
    }

    #[test]
    fn a_prefix_that_another_node_has_goes_first_without_the_blocks_that_it_shares() {
        for kind in [PolicyKind::Lru, PolicyKind::Sage] {
            let mut dir = directory(kind);
            put(&mut dir, &plain(), 12, Some(0), 1, true);
            dir.eviction_mut().access(&digest(12), &RequestInfo::NONE, Instant(60_000));
            dir.eviction_mut().evict_first(digest(3), Instant(60_000));
            assert_eq!([(); 4].map(|()| evict(&mut dir)), [3, 2, 1, 20].map(digest), "{kind:?}");
        }
    }

    #[test]
    fn one_branch_does_not_keep_a_block_but_a_later_access_does() {
        let mut dir = directory(PolicyKind::Lru);
        dir.eviction_mut().evict_first(digest(2), Instant(60_000));
        dir.eviction_mut().evict_first(digest(11), Instant(60_000));
        [11, 10, 0]
            .into_iter()
            .for_each(|n| assert!(dir.eviction_mut().access(&digest(n), &RequestInfo::NONE, Instant(60_001))));
        assert_eq!([(); 4].map(|()| evict(&mut dir)), [2, 1, 20, 3].map(digest));
    }

    #[test]
    fn blocks_gain_value_if_evicted_ones_return_on_other_nodes() {
        let value_after = |returned: &[u32]| {
            let mut dir = directory(PolicyKind::Sage);
            assert_eq!(evict(&mut dir), digest(20));
            let part = dir.parts(&digest(20)).next().unwrap();
            dir.drop_slot(&part.id, part.slot.unwrap(), MissReason::Evicted);
            let hashes = Vec::from_iter(returned.iter().map(|n| digest(*n).as_table_hash()));
            dir.eviction_mut().stored_elsewhere(&hashes, Instant(180_000));
            put(&mut dir, &plain(), 21, None, 0, true);
            // The policy learns at this access.
            dir.eviction_mut().access(&digest(0), &RequestInfo::NONE, Instant(600_000));
            dir.eviction().index_value(&digest(21), Instant(150_000)).unwrap()
        };
        assert!(value_after(&[20]) > value_after(&[]));
        assert_eq!(value_after(&[3, 99]), value_after(&[]), "this node has not evicted them");
    }

    #[test]
    fn a_copy_has_the_history_of_its_original() {
        let holder = directory(PolicyKind::Sage);
        let mut reader = Directory::new(DirectoryLimits::default(), PolicyKind::Sage);
        put(&mut reader, &plain(), 0, None, 0, true);
        let fresh = reader.eviction().history(&digest(0));
        let history = holder.eviction().history(&digest(0));
        assert_ne!(fresh, history);
        [0, u32::MAX].into_iter().for_each(|invalid| reader.eviction_mut().adopt_history(&digest(0), invalid));
        assert_eq!(reader.eviction().history(&digest(0)), fresh);
        reader.eviction_mut().adopt_history(&digest(0), history);
        assert_eq!(reader.eviction().history(&digest(0)), history);
        crate::directory::testing::audit(&reader);
    }
}
