//! The prefixes that are evicted next, so that another node can copy them before.

use std::ops::Deref;
use std::time::Duration;

use crate::ids::{Digest, Handle, Instant, PartId};

use super::entry::{EntryId, Level};
use super::namespace_layout::Need;
use super::policy::obstacle;
use super::{Directory, DirectoryEviction};

/// Most entries that one search checks.
const MAX_LOOKS: usize = 1024;
/// A block is clearly more valuable than another one if it has this many times its value.
const CLEARLY: f32 = 2.0;
/// Number of prefixes whose colder half stands for those that the prefixes of other nodes would replace.
const SAMPLED_ENDS: usize = 64;
/// No block that was unused for longer than this is more valuable than others: about a day.
const MAX_IDLE: Duration = Duration::from_secs(1 << 17);

/// The last block of a prefix that will be evicted soon.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ColdEnd {
    /// The block.
    pub digest: Digest,
    /// Its namespace and weights version.
    pub handle: Handle,
    /// Time since its last access.
    pub idle: Duration,
    /// See [`DirectoryEviction::index_value`].
    pub value: Option<f32>,
    /// Accesses on this node. 0: it came from another node, and nobody has used it since.
    pub accesses: u32,
}

/// A block of a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixBlock {
    /// The block.
    pub digest: Digest,
    /// Its index in the prefix.
    pub index: u32,
    /// Its parts.
    pub parts: Vec<PartId>,
    /// Their bytes.
    pub bytes: u64,
    /// Several prefixes continue after it.
    pub is_fork: bool,
}

/// Some blocks of a prefix, the last one first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixSlice {
    /// The blocks. Those without parts are left out.
    pub blocks: Vec<PrefixBlock>,
    /// The block before them. `None`: they begin the prefix.
    pub before: Option<Digest>,
    /// A block is missing that every lookup needs.
    pub has_gap: bool,
}

impl DirectoryEviction<&mut Directory> {
    /// At most `most` blocks of the prefix that ends with this one.
    pub fn prefix_slice(&mut self, last: &Digest, most: usize) -> PrefixSlice {
        let (mut blocks, mut has_gap, mut next) = (Vec::new(), false, self.0.slab.open(last));
        for _ in 0..most {
            let Some(id) = next else { break };
            next = self.0.slab.parent(id);
            let e = &self.0.slab[id];
            let rules = &self.0.layouts.get(e.layout).rules;
            has_gap |= !rules.whole(e.index, &e.parts, |need| need == Need::All);
            // The blocks before the first one have no parts that end there.
            has_gap |= next.is_none() && (0..e.index).any(|index| rules.parts_at(index) > 0);
            let parts = &e.parts;
            if !parts.is_empty() {
                blocks.push(PrefixBlock {
                    digest: e.digest,
                    index: e.index,
                    parts: parts.iter().map(|part| self.0.located(e, part).id).collect(),
                    bytes: parts.iter().map(|part| u64::from(part.len())).sum(),
                    is_fork: e.children > 1,
                });
            }
        }
        PrefixSlice { blocks, before: next.map(|id| self.0.slab[id].digest), has_gap }
    }
}

impl<D: Deref<Target = Directory>> DirectoryEviction<D> {
    /// At most `most` last blocks of prefixes, in the order in which they will be evicted from `level`.
    pub fn coldest(&self, level: Level, now: Instant, most: usize) -> Vec<ColdEnd> {
        let (mut ends, mut looks) = (Vec::new(), 0);
        for order in &*self.0.quotas.orders(level) {
            self.0.policy.coldest(&self.0.slab, *order, level, &mut |id| {
                if ends.len() < most && obstacle(&self.0.slab, id, level).is_none() {
                    ends.push(self.cold_end(id, now));
                }
                looks += 1;
                ends.len() < most && looks < MAX_LOOKS
            });
        }
        ends
    }

    fn cold_end(&self, id: EntryId, now: Instant) -> ColdEnd {
        let e = &self.0.slab[id];
        ColdEnd {
            digest: e.digest,
            handle: self.0.layouts.get(e.layout).handle,
            idle: now.since(e.last_access),
            value: self.0.policy.value(e, now),
            accesses: e.accesses,
        }
    }

    /// A block that another node has last used within this time is clearly more valuable than the next ones that are evicted from
    /// `level`. Zero: no block is.
    pub fn replaced_within(&self, level: Level, now: Instant) -> Duration {
        // The very next victim says little: on a busy node, it is often the worthless last block of a prompt.
        let mut next = self.coldest(level, now, SAMPLED_ENDS);
        next.truncate(next.len().div_ceil(2));
        let longest = next.iter().map(|end| end.idle).min().unwrap_or_default().div_f32(CLEARLY);
        let Some(value) = next.iter().filter_map(|end| end.value).reduce(f32::max) else { return longest };
        let times = std::iter::successors(Some(longest.min(MAX_IDLE)), |idle| Some(*idle / 2));
        let is_better = |idle: &Duration| self.0.policy.value_of_new(*idle).is_some_and(|new| new > CLEARLY * value);
        times.take_while(|idle| *idle >= Duration::from_secs(1)).find(is_better).unwrap_or_default()
    }

    /// Number of blocks that came from another node unused, and were used on this one.
    pub fn reused(&self) -> u64 {
        self.0.reused
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::testing::{ask, digest, directory, layout, meta, part, place, plain, put, slot};
    use crate::directory::{DirectoryLimits, Inserted, Placed};
    use crate::layout::Rule;
    use crate::types::{MissReason, PolicyKind, RequestInfo};

    /// Two prefixes share their first two blocks: 0, 1, then 2, 3 or 10, 11.
    fn fork(kind: PolicyKind) -> Directory {
        let mut dir = Directory::new(DirectoryLimits::default(), kind);
        (0..4).for_each(|n| put(&mut dir, &plain(), n, n.checked_sub(1), n, true));
        put(&mut dir, &plain(), 10, Some(1), 2, true);
        put(&mut dir, &plain(), 11, Some(10), 3, true);
        dir
    }

    #[test]
    fn the_coldest_ends_are_the_next_victims() {
        for kind in [PolicyKind::Lru, PolicyKind::Sage] {
            let mut dir = fork(kind);
            let now = Instant(60_000);
            [3, 2, 1, 0]
                .into_iter()
                .for_each(|n| assert!(dir.eviction_mut().access(&digest(n), &RequestInfo::NONE, now)));
            let ends = dir.eviction().coldest(Level::Lower, Instant(120_000), 10);
            assert_eq!(ends.iter().map(|end| end.digest).collect::<Vec<_>>(), [digest(11), digest(3)], "{kind:?}");
            assert_eq!((ends[1].idle, ends[1].accesses), (Duration::from_secs(60), 2));
            assert_eq!(dir.eviction_mut().victim(Level::Lower, Instant(120_000)).unwrap().digest, digest(11));
            let within = dir.eviction().replaced_within(Level::Lower, Instant(120_000));
            assert!((1..60).contains(&within.as_secs()), "{kind:?}: {within:?}");
        }
    }

    #[test]
    fn one_old_victim_does_not_make_room_for_prefixes_that_are_older_than_the_next_ones() {
        for kind in [PolicyKind::Lru, PolicyKind::Sage] {
            let mut dir = Directory::new(DirectoryLimits::default(), kind);
            (0..8).for_each(|n| put(&mut dir, &plain(), n, None, 0, true));
            (1..8).for_each(|n| assert!(dir.eviction_mut().access(&digest(n), &RequestInfo::NONE, Instant(3_600_000))));
            assert!(
                dir.eviction().replaced_within(Level::Lower, Instant(3_620_000)) <= Duration::from_secs(10),
                "{kind:?}"
            );
        }
    }

    #[test]
    fn a_prefix_has_its_blocks_from_the_end_to_the_start_and_gaps_are_found() {
        let mut dir = fork(PolicyKind::Lru);
        let end = dir.eviction_mut().prefix_slice(&digest(11), 3);
        assert_eq!(
            end.blocks.iter().map(|block| (block.index, block.is_fork)).collect::<Vec<_>>(),
            [(3, false), (2, false), (1, true)]
        );
        assert_eq!((end.before, end.has_gap, end.blocks[0].bytes), (Some(digest(0)), false, 100));
        let start = dir.eviction_mut().prefix_slice(&digest(0), 3);
        assert_eq!((start.blocks.len(), start.before, start.has_gap), (1, None, false));
        dir.remove(&digest(1), MissReason::Removed);
        assert!(dir.eviction_mut().prefix_slice(&digest(11), 9).has_gap);
        let mut lost = directory();
        put(&mut lost, &plain(), 5, None, 5, true);
        assert!(lost.eviction_mut().prefix_slice(&digest(5), 9).has_gap, "its first blocks are not here");
        let mut wide = directory();
        put(&mut wide, &layout(&[(Rule::All, 4, 1)]), 3, None, 3, true);
        assert!(!wide.eviction_mut().prefix_slice(&digest(3), 9).has_gap, "a part has four blocks");
    }

    #[test]
    fn a_lease_for_a_copy_stops_evictions_and_is_no_access() {
        let mut dir = fork(PolicyKind::Sage);
        let lease = dir.leases_mut().lease_for_copy(&ask(1, b"", 7), &[digest(11)], Instant(9)).unwrap();
        assert_eq!(dir.eviction().coldest(Level::Lower, Instant(1000), 9).len(), 1);
        assert_eq!(dir.eviction_mut().victim(Level::Lower, Instant(1000)).unwrap().digest, digest(3));
        assert!(dir.leases_mut().release(lease));
        let ends = dir.eviction().coldest(Level::Lower, Instant(1001), 9);
        assert_eq!(ends.iter().map(|end| (end.accesses, end.idle.as_millis())).collect::<Vec<_>>(), [(1, 1000); 2]);
    }

    #[test]
    fn a_block_of_another_node_keeps_its_age_and_is_unused_until_somebody_uses_it() {
        let mut dir = directory();
        let stored = dir.insert_unused(&meta(part(1, 0, 0), 0, None), &plain(), Placed::Upper(slot(1)), Instant(5));
        assert_eq!(stored.unwrap(), Inserted::Stored);
        assert!(dir.set_place(&part(1, 0, 0), crate::ids::Version(1), place(1)));
        let end = dir.eviction().coldest(Level::Lower, Instant(105), 1)[0];
        assert_eq!((end.accesses, end.idle.as_millis(), dir.eviction().reused()), (0, 100, 0));
        for _ in 0..2 {
            dir.eviction_mut().access(&digest(1), &RequestInfo::NONE, Instant(106));
            assert_eq!(dir.eviction().reused(), 1);
        }
    }
}
