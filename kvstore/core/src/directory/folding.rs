//! Chooses the cold blocks that are folded into [runs](super::run).
//!
//! ```text
//! before   a ── b ── c ── d ── e ─┬─ f ── g ── h        each block has an entry
//!                                 └─ i
//! after    [a b c d] ──────── e ─┬─ [f g] ─── h         forks and ends keep their entries
//!                                └─ i
//! ```
//! The policy evicts only the ends of prefixes, so it does not need the other blocks until their end is gone. Then they are unfolded,
//! with the values that they had. Folding therefore does not change what `sage` evicts.

use std::time::Duration;

use crate::ids::Instant;

use super::Directory;
use super::cache_warming::warm_for_removal;
use super::entry::{DirectoryEntry, EntryId, Level};
use super::run::MAX_RUN_BLOCKS;

/// A shorter run would save almost nothing.
const MIN_RUN_BLOCKS: usize = 2;
/// `lru` also has blocks with children in its list, and a folded block loses its position there. It is evicted directly after its child.
/// So it is folded only if it was last used at most this long after its child.
const SAME_AGE: Duration = Duration::from_secs(1);
/// Flags of a block that needs its entry.
const IN_USE: u16 = DirectoryEntry::TRIM
    | DirectoryEntry::SPARE_LISTED[0]
    | DirectoryEntry::SPARE_LISTED[1]
    | DirectoryEntry::PINNED[0]
    | DirectoryEntry::PINNED[1];

impl Directory {
    /// Folds the blocks that are only on the lower level and were last used at `used_until` or before. It checks or folds about `count`
    /// entries from `cursor` on (0 at first), and returns where the next slice begins. `None`: this was the last one.
    pub fn fold(&mut self, cursor: u32, count: u32, used_until: Instant) -> Option<u32> {
        let mut budget = count as usize;
        for id in cursor..self.slab.end() {
            // Each stretch of cold blocks is folded from the first block after it.
            let is_warm = self.slab.live(id).is_some_and(|e| !is_cold(e, used_until));
            if budget == 0 || (is_warm && !self.fold_stretch(EntryId(id), used_until, &mut budget)) {
                return Some(id);
            }
            budget = budget.saturating_sub(1);
        }
        None
    }

    /// Folds the cold blocks before an entry, up to the first block that is not cold. `false`: the budget has ended before.
    fn fold_stretch(&mut self, mut child: EntryId, used_until: Instant, budget: &mut usize) -> bool {
        loop {
            let blocks = self.longest_run(child, used_until);
            let more = blocks - self.run_len(child);
            if more > 0 && blocks >= MIN_RUN_BLOCKS && self.slab.cold().has_space(more) {
                if *budget == 0 {
                    return false;
                }
                *budget = budget.saturating_sub(blocks);
                self.fold_run(child, blocks);
            }
            match self.slab.ancestor(child).filter(|id| is_cold(&self.slab[*id], used_until)) {
                Some(next) => child = next,
                None => return true,
            }
        }
    }

    /// Blocks of the run that ends directly before an entry.
    fn run_len(&self, id: EntryId) -> usize {
        self.slab.run_before(&self.slab[id]).map_or(0, |run| run.blocks.len())
    }

    /// The most blocks that a run before this entry can have. It includes the runs that exist there.
    fn longest_run(&self, child: EntryId, used_until: Instant) -> usize {
        let (mut blocks, mut at) = (self.run_len(child), child);
        while let Some(next) = self.slab.ancestor(at) {
            let (e, after) = (&self.slab[next], &self.slab[at]);
            let is_listed = e.seat[Level::Lower as usize] != 0;
            let is_next_victim = !is_listed || e.last_access <= after.last_access.after(SAME_AGE);
            let longer = blocks + 1 + self.run_len(next);
            if !is_cold(e, used_until) || !is_next_victim || e.quota() != after.quota() || longer > MAX_RUN_BLOCKS {
                break;
            }
            (blocks, at) = (longer, next);
        }
        blocks
    }

    fn fold_run(&mut self, child: EntryId, blocks: usize) {
        let (mut ids, mut at) = (Vec::with_capacity(blocks), child);
        for _ in 0..blocks {
            // `parent` unfolds a shorter run that becomes a part of this one.
            at = self.slab.parent(at).expect("`longest_run` has counted this block");
            self.policy.unlink(&mut self.slab, at, Level::Lower);
            ids.push(at);
        }
        warm_for_removal(&self.slab, ids.iter().copied());
        self.slab.fold(child, &ids);
    }

    /// Blocks that are folded.
    pub fn cold_blocks(&self) -> u32 {
        self.slab.cold().blocks()
    }

    /// The memory for all blocks in bytes, without lists of parts, ghosts and the overhead of the allocator.
    pub fn bytes(&self) -> u64 {
        self.slab.bytes() as u64
    }
}

/// Whether a block is only on the lower level, is not in use, and has exactly one child, which is there too.
fn is_cold(e: &DirectoryEntry, used_until: Instant) -> bool {
    e.resident(Level::Lower)
        && !e.resident(Level::Upper)
        && (e.children, e.resident_children[Level::Lower as usize]) == (1, 1)
        && e.leases == 0
        && !e.has(IN_USE)
        && e.last_access <= used_until
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::super::testing::{HANDLE, ask, audit, digest, layout, meta, place, plain, slot};
    use super::super::{DirectoryLimits, Marks, Placed, PrefixLookup, TenantQuota};
    use super::*;
    use crate::ids::{Digest, LeaseId, PartId, TenantId, Version};
    use crate::layout::{KvLayout, Rule};
    use crate::part::{NvmePlace, PartMeta, Promise};
    use crate::types::{MissReason, PolicyKind, RequestInfo};

    fn fold_all(dir: &mut Directory) {
        let mut cursor = Some(0);
        while let Some(at) = cursor {
            cursor = dir.fold(at, 7, Instant(u64::MAX));
        }
        audit(dir);
    }

    /// A prefix on the lower level, folded.
    fn folded(len: u32) -> Directory {
        let mut dir = Directory::new(DirectoryLimits::default(), PolicyKind::Sage);
        for n in 0..len {
            let id = PartId { digest: digest(n).shortened(), ..super::super::testing::part(n, 0, 0) };
            let m = PartMeta { parent: n.checked_sub(1).map(short), ..meta(id, n, None) };
            let at = NvmePlace::from_raw(1 << 48 | (u64::from(n) * 900) << NvmePlace::LOW_BITS | u64::from(n)).unwrap();
            dir.insert(&m, &plain(), Placed::Lower(at), &RequestInfo::NONE, Instant(1)).unwrap();
        }
        fold_all(&mut dir);
        dir
    }

    fn short(n: u32) -> Digest {
        digest(n).shortened()
    }

    #[test]
    fn a_cold_prefix_needs_one_entry_for_each_run_and_less_than_14_bytes_for_each_block() {
        let dir = folded(1000);
        assert_eq!((dir.entries(), dir.cold_blocks(), dir.totals().blocks), (8, 992, 1000));
        let bytes: usize = (0..8).filter_map(|id| dir.slab.cold().live(id)).map(|run| run.blocks.bytes()).sum();
        assert!(bytes < 14 * 992, "{bytes}");
    }

    #[test]
    fn reading_leaves_blocks_folded_and_a_lookup_unfolds_them() {
        let mut dir = folded(300);
        let view = dir.view(&short(100)).unwrap();
        assert_eq!((view.parent, view.index, view.parts.len()), (Some(short(99)), 100, 1));
        assert!(dir.promises().durability(&short(7)).is_some() && dir.promises().promised(&view.parts[0].id).is_some());
        assert_eq!(dir.entries(), 3);
        let mut lookup = PrefixLookup::new(&plain(), 300, false, None);
        lookup.feed(&mut dir, &(0..300).map(short).collect::<Vec<_>>(), Instant(2)).unwrap();
        assert_eq!((lookup.finish(|_| None).prefix_blocks, dir.cold_blocks()), (300, 0));
    }

    #[test]
    fn no_more_blocks_are_folded_than_the_limit_permits_and_none_that_was_used_recently() {
        let mut dir = Directory::new(DirectoryLimits { max_cold_blocks: 200, ..Default::default() }, PolicyKind::Sage);
        for n in 0..1000 {
            let m = meta(super::super::testing::part(n, 0, 0), n, n.checked_sub(1));
            dir.insert(&m, &plain(), Placed::Lower(place(n.into())), &RequestInfo::NONE, Instant(5)).unwrap();
        }
        assert_eq!((dir.fold(0, 9999, Instant(4)), dir.cold_blocks()), (None, 0));
        fold_all(&mut dir);
        assert!((128..=200).contains(&dir.cold_blocks()));
    }

    #[test]
    fn a_scan_lists_every_block_although_runs_are_unfolded_meanwhile() {
        let mut dir = folded(1000);
        let (mut listed, mut cursor, mut step) = (BTreeSet::new(), Some(0), 0);
        while let Some(at) = cursor {
            let (views, next) = dir.scan(at, 100);
            listed.extend(views.into_iter().map(|view| view.digest));
            dir.eviction_mut().access(&short(step * 431 % 1000), &RequestInfo::NONE, Instant(2));
            (cursor, step) = (next, step + 1);
        }
        assert_eq!(listed.len(), 1000);
    }

    #[test]
    fn a_scan_lists_every_block_although_blocks_are_folded_meanwhile() {
        for folded_at in 0..12 {
            let mut dir = folded(1000);
            (0..500).for_each(|n| assert!(dir.eviction_mut().access(&short(n), &RequestInfo::NONE, Instant(2))));
            let (mut listed, mut cursor, mut step) = (BTreeSet::new(), Some(0), 0);
            while let Some(at) = cursor {
                let (views, next) = dir.scan(at, 100);
                assert!(views.len() <= 100);
                listed.extend(views.into_iter().map(|view| view.digest));
                if step == folded_at {
                    fold_all(&mut dir);
                }
                (cursor, step) = (next, step + 1);
            }
            assert_eq!(listed.len(), 1000, "{folded_at}");
        }
    }

    /// The id of an entry changes when it is folded and unfolded.
    #[test]
    fn a_block_keeps_its_mark_while_it_is_folded_and_unfolded() {
        let mut dir = folded(300);
        for n in 0..300 {
            let id = dir.parts(&short(n)).next().unwrap().id;
            dir.promises_mut().raise_durability(&id, Version(1), Promise::SESSION);
        }
        let mut marks = Marks::default();
        dir.promises().mark(&mut marks, &(0..100).map(short).collect::<Vec<_>>());
        fold_all(&mut dir);
        assert_eq!(dir.promises().mark(&mut marks, &(100..250).map(short).collect::<Vec<_>>()), 0);
        dir.eviction_mut().access(&short(150), &RequestInfo::NONE, Instant(2));
        let garbage: BTreeSet<_> =
            dir.promises().unnamed(&marks, 0, 9999).unnamed.into_iter().map(|block| block.0).collect();
        assert_eq!(garbage, (250..300).map(short).collect());
    }

    #[test]
    fn folded_blocks_move_to_a_new_quota_although_they_are_unfolded_meanwhile() {
        let mut dir = folded(1000);
        dir.quotas_mut().set_quotas(&[TenantQuota { tenant: TenantId(0), bytes: [None, Some(1 << 30)] }]);
        let (mut cursor, mut step) = (Some(0), 0);
        while let Some(at) = cursor {
            cursor = dir.quotas_mut().move_to_quotas(at, 100);
            dir.eviction_mut().access(&short(step * 431 % 1000), &RequestInfo::NONE, Instant(2));
            step += 1;
        }
        assert_eq!(dir.quotas().quota(TenantId(0), Level::Lower), Some((100_000, 1 << 30)));
        audit(&dir);
    }

    #[test]
    fn a_folded_prefix_with_old_weights_is_removed_from_its_end() {
        let mut dir = folded(1000);
        while dir.usage(HANDLE).blocks > 0 {
            for digest in dir.sweep_stale(|_| true, u32::MAX, 2000).stale {
                dir.remove(&digest, MissReason::Weights);
                assert!(dir.entries() < 200, "the prefix was unfolded at once");
            }
        }
        assert_eq!((dir.entries(), dir.cold_blocks()), (0, 0));
    }

    /// A request for one of a few prefixes that branch off each other, or another change. Returns what a caller can observe.
    fn step(dir: &mut Directory, kv: &KvLayout, now: u64, (op, prefix, len, noise): (u8, u32, u32, u64)) -> String {
        let number = |index: u32| if index < 40 * prefix { index } else { 1000 * prefix + index };
        let digests: Vec<Digest> = (0..len).map(|index| digest(number(index))).collect();
        let (now, info) = (Instant(now), RequestInfo { session: noise % 3, ..RequestInfo::NONE });
        let mut seen = String::new();
        match op {
            0..=2 => {
                for (index, (group, rank)) in (0..len).flat_map(|index| kv.parts_at(index).map(move |at| (index, at))) {
                    let id = PartId { digest: digests[index as usize], group, rank };
                    let m = PartMeta { version: Version(noise), ..meta(id, index, index.checked_sub(1).map(number)) };
                    let at = place(noise.wrapping_mul(u64::from(index / 9)) >> 1);
                    seen += &format!("{:?}", dir.insert(&m, kv, Placed::Lower(at), &info, now));
                }
            }
            3 => {
                // The blocks of a lease are released in random order. With a window, this is the order of the next victims.
                let lease = (kv.groups.len() == 1).then(|| ask(1, b"", 1 + noise % 2));
                let mut lookup = PrefixLookup::new(kv, digests.len(), true, lease);
                dir.leases_mut().release(LeaseId(1 + noise % 2));
                while dir.leases_mut().drain_released_leases(100) {}
                lookup.feed(dir, &digests, now).unwrap();
                while lookup.settle(dir, &info, now) {}
                seen = format!("{:?}", lookup.finish(|_| None));
            }
            4 => seen = format!("{:?}", dir.remove(&digests[digests.len() - 1], MissReason::Removed)),
            5 => {
                for part in dir.parts(&digests[digests.len() - 1]).collect::<Vec<_>>() {
                    dir.set_slot(&part.id, part.version, slot(noise >> 1));
                    dir.promises_mut().raise_durability(&part.id, part.version, Promise::SESSION);
                }
            }
            _ => {
                for _ in 0..len {
                    let Some(victim) = dir.eviction_mut().victim(Level::Lower, now) else { break };
                    for part in &victim.parts {
                        dir.drop_place(&part.id, part.place.unwrap(), MissReason::Evicted);
                    }
                    seen += &format!("{victim:?}\n");
                }
            }
        }
        seen + &format!("{:?} {:?}", dir.totals(), digests.iter().step_by(5).map(|d| dir.view(d)).collect::<Vec<_>>())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(96))]

        #[test]
        fn folding_changes_no_answer_and_no_victim_of_sage(
            which in 0usize..3,
            steps in prop::collection::vec(((0u8..8, 0u32..5, 1u32..400, any::<u64>()), any::<bool>()), 1..30),
        ) {
            let all = [plain(), layout(&[(Rule::All, 1, 2)]), layout(&[(Rule::All, 1, 1), (Rule::Window { tokens: 3 }, 1, 1)])];
            let [mut with, mut without] = [(); 2].map(|()| Directory::new(DirectoryLimits::default(), PolicyKind::Sage));
            for (now, (op, folds)) in (1..).step_by(7000).zip(steps) {
                let [is, expected] = [&mut with, &mut without].map(|dir| step(dir, &all[which], now, op));
                prop_assert_eq!(is.lines().zip(expected.lines()).find(|(is, expected)| is != expected), None);
                if folds {
                    fold_all(&mut with);
                }
            }
        }
    }
}
