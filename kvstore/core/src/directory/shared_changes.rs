//! Records the most frequent changes without exclusive access to the directory, which would hold up all searches.
//!
//! Two changes need only a shared reference: the second copy of a part, and the further parts of a block.
//!
//! They run side by side with searches, which find them at once. Usage and the order of eviction follow later, for many copies at a
//! time. Only a block's first copy on a level usually changes that order, so the exclusive work hardly grows with the ranks.

use crate::ids::{PartId, Version};
use crate::layout::KvLayout;
use crate::part::{Lifetime, NvmePlace, PartMeta, SlotRef};
use crate::types::Durability;

use super::cache_warming::warm_entries;
use super::entry::{DirectoryEntry, EntryId, Level, ParentLink, QuotaId};
use super::namespace_layout::{LayoutId, Usage};
use super::parts::ExpectedRank;
use super::policy::is_deferred;
use super::{Directory, Placed};

/// A copy that only searches know. It must be [counted](Self::count) before the directory is changed in any other way.
#[derive(Debug)]
#[must_use]
pub struct UncountedCopy {
    layout: LayoutId,
    quota: QuotaId,
    level: Level,
    len: u32,
    is_new_part: bool,
    /// Its block, if that may have to join or leave a list.
    moved: Option<EntryId>,
}

impl UncountedCopy {
    /// Adds a second copy. `None`: the part was removed, has another version, has a copy on this level already, or is folded.
    pub fn add(directory: &Directory, id: &PartId, version: Version, at: Placed) -> Option<Self> {
        let entry = directory.slab.find(&id.digest)?;
        let part = directory.slab[entry].parts.find(id.group, id.rank).filter(|part| part.version() == version)?;
        let copy = Self::new(directory, entry, at.level(), part.len());
        part.add_copy(at).then_some(copy)
    }

    /// Does what [`Directory::insert`] does, if the part [can join](Self::can_join) its block. `None`: nothing has changed.
    pub fn join(directory: &Directory, meta: &PartMeta, kv_layout: &KvLayout, slot: SlotRef) -> Option<Self> {
        let (entry, part) = expected(directory, meta)?;
        kv_layout.check_part(meta.index, meta.id.group, meta.id.rank, u64::from(meta.len)).ok()?;
        let copy = Self { is_new_part: true, ..Self::new(directory, entry, Level::Upper, meta.len) };
        part.fill_in(meta.version, meta.len, slot).then_some(copy)
    }

    /// Whether other ranks have stored the block, and this part changes neither its promises nor its place in the prefix.
    pub fn can_join(directory: &Directory, meta: &PartMeta) -> bool {
        expected(directory, meta).is_some()
    }

    /// Call this before the copy is added, so that at least one of several concurrent copies is the first on its level.
    fn new(directory: &Directory, entry: EntryId, level: Level, len: u32) -> Self {
        let e = &directory.slab[entry];
        let is_first = !e.parts.iter().any(|part| part.on(level));
        let moves = is_first || e.has(DirectoryEntry::DURABLE | DirectoryEntry::SPARE) || is_deferred(e);
        Self { layout: e.layout, quota: e.quota(), level, len, is_new_part: false, moved: moves.then_some(entry) }
    }

    /// Brings usage and the order of eviction up to date, and empties `copies`.
    pub fn count(directory: &mut Directory, copies: &mut Vec<Self>) {
        warm_entries(&directory.slab, copies.iter().filter_map(|copy| copy.moved));
        copies.drain(..).for_each(|copy| copy.count_one(directory));
    }

    fn count_one(self, directory: &mut Directory) {
        let add = |usage: &mut Usage| {
            usage.parts += u64::from(self.is_new_part);
            *usage.bytes_mut(self.level) += u64::from(self.len);
        };
        directory.layouts.count(self.layout, add);
        directory.quotas.count(self.quota, add);
        if let Some(entry) = self.moved {
            directory.after_change(entry, None);
        }
    }
}

fn expected<'a>(directory: &'a Directory, meta: &PartMeta) -> Option<(EntryId, ExpectedRank<'a>)> {
    let is_usual = meta.durability == Durability::Cached && meta.lifetime.ends_ms == Lifetime::NEVER;
    let entry = directory.slab.find(&meta.id.digest).filter(|_| is_usual)?;
    let e = &directory.slab[entry];
    let is_placed = e.parent != ParentLink::NONE || meta.parent.is_none() && e.index <= meta.index;
    let part = e.parts.expected(meta.id.group, meta.id.rank)?;
    (is_placed && !e.has(DirectoryEntry::DURABLE | DirectoryEntry::EXPIRES)).then_some((entry, part))
}

impl Directory {
    /// Records that the part was written to the lower level. `false`: the part was removed, has another version, or has a
    /// copy there already; the caller frees the place.
    pub fn set_place(&mut self, id: &PartId, version: Version, place: NvmePlace) -> bool {
        self.set_copy(id, version, Placed::Lower(place))
    }

    /// Records that the part was promoted to the upper level. `false`: the part was removed, has another version, or has a
    /// copy there already; the caller frees the slot.
    pub fn set_slot(&mut self, id: &PartId, version: Version, slot: SlotRef) -> bool {
        self.set_copy(id, version, Placed::Upper(slot))
    }

    /// Records a new copy of a part on either level. `false`: the part was removed, has another version, or already has
    /// a copy there.
    pub fn set_copy(&mut self, id: &PartId, version: Version, at: Placed) -> bool {
        self.slab.open(&id.digest);
        UncountedCopy::add(self, id, version, at).map(|copy| copy.count_one(self)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::super::testing::{audit, digest, directory, layout, meta, part, place, slot};
    use super::*;
    use crate::ids::{GroupId, Instant, RankId};
    use crate::layout::Rule;
    use crate::types::{PolicyKind, RequestInfo};

    fn of_rank(n: u32, rank: u16) -> PartMeta {
        meta(part(n, 0, rank), n, n.checked_sub(1))
    }

    /// Stores the first of three ranks of a prefix.
    fn begin(directory: &mut Directory, blocks: u32) -> KvLayout {
        let layout = layout(&[(Rule::All, 1, 3)]);
        for n in 0..blocks {
            directory.insert(&of_rank(n, 0), &layout, Placed::Upper(slot(0)), &RequestInfo::NONE, Instant(1)).unwrap();
        }
        layout
    }

    #[test]
    fn one_of_several_threads_adds_each_copy_and_nobody_finds_half_of_a_part() {
        const BLOCKS: u32 = 20_000;
        let mut dir = directory();
        let start = Barrier::new(4);
        let layout = begin(&mut dir, BLOCKS);
        let add_all = |writer: u32| {
            let mut copies = Vec::new();
            let version = Version(writer.into());
            start.wait();
            for (n, rank) in (0..BLOCKS).flat_map(|n| [(n, 1), (n, 2)]) {
                let meta = PartMeta { version, len: writer, ..of_rank(n, rank) };
                copies.extend(UncountedCopy::join(&dir, &meta, &layout, slot(writer.into())));
                // The winner may not have finished, and then adds the second copy itself.
                let Some(found) = dir.locate(&digest(n), GroupId(0), RankId(rank)) else { continue };
                assert_eq!((found.slot, found.version), (Some(slot(found.len.into())), Version(found.len.into())));
                copies.extend(UncountedCopy::add(&dir, &meta.id, found.version, Placed::Lower(place(writer.into()))));
            }
            copies
        };
        let mut copies: Vec<_> = std::thread::scope(|scope| {
            let threads = [1, 2, 3, 4].map(|writer| scope.spawn(move || add_all(writer)));
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        });
        assert_eq!(copies.len(), 4 * BLOCKS as usize);
        UncountedCopy::count(&mut dir, &mut copies);
        assert_eq!(dir.totals().parts, u64::from(3 * BLOCKS));
        audit(&dir);
    }

    #[test]
    fn a_part_that_changes_more_than_its_own_place_does_not_join() {
        let mut dir = directory();
        let layout = begin(&mut dir, 2);
        let joins = |dir: &Directory, meta: PartMeta| UncountedCopy::join(dir, &meta, &layout, slot(1));
        assert!(joins(&dir, of_rank(2, 1)).is_none(), "its block is new");
        assert!(joins(&dir, of_rank(1, 0)).is_none(), "it is stored");
        assert!(joins(&dir, PartMeta { len: 5000, ..of_rank(1, 1) }).is_none(), "it does not fit the layout");
        assert!(joins(&dir, PartMeta { durability: Durability::Durable, ..of_rank(1, 1) }).is_none());
        assert!(joins(&dir, PartMeta { lifetime: Lifetime::until(9), ..of_rank(1, 1) }).is_none());
        let mut copies = Vec::from_iter(joins(&dir, of_rank(1, 1)));
        assert_eq!(copies.len(), 1);
        UncountedCopy::count(&mut dir, &mut copies);

        let expiring = PartMeta { lifetime: Lifetime::until(9), ..of_rank(2, 0) };
        for first in [expiring, PartMeta { parent: None, ..of_rank(3, 0) }] {
            dir.insert(&first, &layout, Placed::Upper(slot(0)), &RequestInfo::NONE, Instant(1)).unwrap();
        }
        assert!(joins(&dir, of_rank(2, 1)).is_none(), "it lifts the time to live of its block");
        assert!(joins(&dir, of_rank(3, 1)).is_none(), "it tells the parent of its block");
        audit(&dir);
    }

    #[test]
    fn a_block_that_was_skipped_is_the_next_victim_again_after_its_last_write() {
        let mut dir = Directory::new(Default::default(), PolicyKind::Sage);
        let layout = begin(&mut dir, 1);
        let other = meta(part(9, 0, 0), 0, None);
        for meta in [of_rank(0, 1), other] {
            dir.insert(&meta, &layout, Placed::Upper(slot(0)), &RequestInfo::NONE, Instant(2)).unwrap();
        }
        let next = |dir: &mut Directory| dir.eviction_mut().victim(Level::Upper, Instant(3)).unwrap().digest;
        assert!(dir.set_place(&part(0, 0, 0), Version(1), place(0)));
        dir.eviction_mut().defer(&digest(0), Level::Upper);
        assert_eq!(next(&mut dir), digest(9));
        assert!(dir.set_place(&part(0, 0, 1), Version(1), place(1)));
        assert_eq!(next(&mut dir), digest(0));
    }
}
