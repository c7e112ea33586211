//! Spare parts, which can be evicted before any leaf: parts of `window` and `state` groups that are beyond the last usable
//! boundary of their prefix. No lookup needs them any more.
//!
//! The *ends* of a prefix are its leaves and its forks, because the next request may branch off where others have. When a
//! block becomes an end, or an end changes, it is queued. The queue is processed before spare parts are evicted. From each
//! end, the search goes up the prefix: first come the blocks that the last usable boundary needs, which are not spare, then,
//! up to the next fork, the others, which are. Without a usable boundary, no part is spare.

use std::ops::Deref;

use super::entry::{DirectoryEntry, EntryId, Level};
use super::namespace_layout::Need;
use super::{Directory, DirectoryEviction};

/// Most queue entries and blocks that one search for a victim checks. Until the queue is empty, leaves are evicted.
const TRIM_STEPS: u32 = 4096;
/// Most blocks above an end, beyond its longest window, in which a usable boundary is searched.
const TRIM_SEARCH_BLOCKS: u32 = 256;

impl DirectoryEviction<&mut Directory> {
    /// Queues `id`, which may have become the end of a prefix, or an end that is used differently.
    pub(super) fn note_end(&mut self, id: EntryId) {
        let e = &self.0.slab[id];
        if e.parts.is_linked() && e.children != 1 && !e.has(DirectoryEntry::TRIM) {
            self.0.slab[id].set(DirectoryEntry::TRIM, true);
            self.0.trim.push_back(&mut self.0.slab, id);
        }
    }

    /// The block of an order of eviction whose spare parts have waited longest.
    pub(super) fn spare_victim(&mut self, order: usize, level: Level) -> Option<EntryId> {
        if self.process_trim_queue() { self.0.spare[order][level as usize].front() } else { None }
    }

    /// Searches some of the queued prefixes for spare parts. Returns whether the queue is empty.
    pub fn process_trim_queue(&mut self) -> bool {
        let mut steps = 0;
        while let Some(end) = self.0.trim.front() {
            if steps >= TRIM_STEPS {
                return false;
            }
            self.0.trim.unlink(&mut self.0.slab, end);
            self.0.slab[end].set(DirectoryEntry::TRIM, false);
            steps += 1 + self.trim_prefix(end);
        }
        true
    }

    /// Separates needed and spare parts in the prefix above one end. Returns the number of blocks that it checked.
    fn trim_prefix(&mut self, end: EntryId) -> u32 {
        if self.0.slab[end].children == 1 {
            return 0;
        }
        let rules = &self.0.layouts.get(self.0.slab[end].layout).rules;
        let (unit, window) = (rules.unit, rules.window_blocks);
        // At the start of a prefix, a window has fewer blocks, so the search ends at the first part.
        let first_block = rules.groups.iter().filter(|g| matches!(g.need, Need::Last(_))).map(|g| g.span).min();
        let first_block = first_block.unwrap_or(1);
        let search = window.saturating_add(TRIM_SEARCH_BLOCKS);

        let mut steps = 0;
        let mut at = end;
        let mut boundary = None;
        loop {
            steps += 1;
            if at != end && self.0.slab[at].children > 1 {
                return steps;
            }
            self.set_spare(at, false);
            let e = &self.0.slab[at];
            let rules = &self.0.layouts.get(e.layout).rules;
            if rules.whole(e.index, &e.parts, |need| matches!(need, Need::Last(_))) {
                let state = || rules.whole(e.index, &e.parts, |need| need == Need::State);
                if boundary.is_none() && (u64::from(e.index) + 1).is_multiple_of(unit) && state() {
                    boundary = Some(e.index);
                }
                if boundary.is_some_and(|b| b - e.index + 1 >= window || e.index < first_block) {
                    break;
                }
            } else {
                boundary = None;
            }
            match self.0.slab.parent(at) {
                Some(parent) if steps < search => at = parent,
                _ => return steps,
            }
        }
        // All blocks above are beyond that boundary, up to those that are marked already and up to the next fork.
        while let Some(parent) = self.0.slab.parent(at) {
            if self.0.slab[parent].children > 1 || self.0.slab[parent].has(DirectoryEntry::SPARE) {
                break;
            }
            self.set_spare(parent, true);
            at = parent;
            steps += 1;
        }
        steps
    }

    fn set_spare(&mut self, id: EntryId, spare: bool) {
        self.0.slab[id].set(DirectoryEntry::SPARE, spare);
        self.refresh_spare(id);
    }

    /// Updates the links of an entry in the spare lists from its flag, parts, durability and leases.
    pub(super) fn refresh_spare(&mut self, id: EntryId) {
        // Only blocks that were found spare are ever in these lists, and these are few.
        if !self.0.slab[id]
            .has(DirectoryEntry::SPARE | DirectoryEntry::SPARE_LISTED[0] | DirectoryEntry::SPARE_LISTED[1])
        {
            return;
        }
        for level in Level::BOTH {
            let e = &self.0.slab[id];
            let listed = e.has(DirectoryEntry::SPARE_LISTED[level as usize]);
            let wanted = e.has(DirectoryEntry::SPARE) && self.may_go_early(e, level);
            if wanted && !listed {
                self.0.slab[id].set(DirectoryEntry::SPARE_LISTED[level as usize], true);
                let order = self.0.slab[id].order(level);
                self.0.spare[order][level as usize].push_back(&mut self.0.slab, id);
            } else if listed && !wanted {
                self.leave_spare(id, level);
            }
        }
    }

    pub(super) fn leave_spare(&mut self, id: EntryId, level: Level) {
        self.0.slab[id].set(DirectoryEntry::SPARE_LISTED[level as usize], false);
        let order = self.0.slab[id].order(level);
        self.0.spare[order][level as usize].unlink(&mut self.0.slab, id);
    }

    /// Removes the entry from all lists whose links are in the box of its parts.
    pub(super) fn leave_seats(&mut self, id: EntryId) {
        for level in Level::BOTH {
            if self.0.slab[id].has(DirectoryEntry::SPARE_LISTED[level as usize]) {
                self.leave_spare(id, level);
            }
        }
        if self.0.slab[id].has(DirectoryEntry::TRIM) {
            self.0.slab[id].set(DirectoryEntry::TRIM, false);
            self.0.trim.unlink(&mut self.0.slab, id);
        }
    }
}

impl<D: Deref<Target = Directory>> DirectoryEviction<D> {
    fn may_go_early(&self, e: &DirectoryEntry, level: Level) -> bool {
        let groups = &self.0.layouts.get(e.layout).rules.groups;
        let early = |need: Need| need != Need::All;
        e.leases == 0
            && (!e.has(DirectoryEntry::DURABLE) || (level == Level::Upper && e.saved()))
            && e.parts.iter().any(|p| p.on(level) && early(groups[usize::from(p.group().0)].need))
    }
}
