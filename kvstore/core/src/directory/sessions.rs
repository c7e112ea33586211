//! Functions for sessions: whether a manifest can refer to a block, and pins. The module `garbage` finds the durable blocks
//! that no manifest refers to.

use std::ops::Deref;

use crate::ids::{Digest, PartId};
use crate::part::Lifetime;
use crate::types::{Durability, RetainedBy};

use super::entry::{DirectoryEntry, EntryId, Level};
use super::namespace_layout::Need;
use super::parts::TrackedPart;
use super::{Directory, DirectoryPromises};

/// A part of a block to which a manifest is to refer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartDurability {
    /// Block, group and rank.
    pub id: PartId,
    /// Its durability.
    pub durability: Durability,
    /// The part stays durable as long as a session refers to it, even if other promises end.
    pub lasts: bool,
    /// Its block is incomplete without it, which does not hold for windows and states.
    pub is_essential: bool,
}

impl PartDurability {
    /// Whether a block is complete with only those of its `parts` that `counts` selects.
    pub fn suffice(mut parts: impl Iterator<Item = Self>, counts: impl Fn(&Self) -> bool) -> bool {
        let mut has_any = false;
        let has_all = parts.all(|part| {
            has_any |= counts(&part);
            counts(&part) || !part.is_essential
        });
        has_all && has_any
    }
}

impl DirectoryPromises<&mut Directory> {
    /// Pins a block on `level` for one more session. It is not evicted from there, even if it is stored later, until `unpin`
    /// was called as often as `pin`.
    pub fn pin(&mut self, digest: &Digest, level: Level) {
        let pins = self.0.pins.entry(*digest).or_default();
        pins[level as usize] += 1;
        if let Some(id) = self.0.slab.open(digest) {
            self.0.slab[id].set(DirectoryEntry::PINNED[level as usize], true);
        }
    }

    /// Removes one pin.
    pub fn unpin(&mut self, digest: &Digest, level: Level) {
        let Some(pins) = self.0.pins.get_mut(digest) else { return };
        let Some(left) = pins[level as usize].checked_sub(1) else { return };
        pins[level as usize] = left;
        if *pins == [0; 2] {
            self.0.pins.remove(digest);
        }
        if left > 0 {
            return;
        }
        if let Some(id) = self.0.slab.find(digest) {
            self.0.slab[id].set(DirectoryEntry::PINNED[level as usize], false);
            if self.0.slab[id].resident(level) {
                self.0.policy.on_unblocked(&mut self.0.slab, id, level);
            }
        }
    }

    /// Sets the pins of a new entry: the block may have been pinned before it was stored.
    pub(super) fn note_pins(&mut self, id: EntryId) {
        if self.0.pins.is_empty() {
            return;
        }
        if let Some(pins) = self.0.pins.get(&self.0.slab[id].digest) {
            for level in Level::BOTH {
                self.0.slab[id].set(DirectoryEntry::PINNED[level as usize], pins[level as usize] > 0);
            }
        }
    }
}

impl<D: Deref<Target = Directory>> DirectoryPromises<D> {
    /// The parts of a block, if it is complete: all ranks of its groups with the rule `all`, or any part if there is no such
    /// group. `None`: a manifest cannot refer to it.
    pub fn durability(&self, digest: &Digest) -> Option<std::vec::IntoIter<PartDurability>> {
        let e = self.0.slab.peek(digest)?;
        let (parts, rules) = (&e.parts, &self.0.layouts.get(e.layout).rules);
        let whole = rules.whole(e.index, parts, |need| need == Need::All);
        // A promise to a client is not enough if it has a time to live.
        let callers = self.lifetime(&e).durable_ends_ms == Lifetime::NEVER;
        let durability = |p: &TrackedPart| PartDurability {
            id: PartId { digest: e.digest, group: p.group(), rank: p.rank() },
            durability: p.durability,
            lasts: p.durability == Durability::Durable && (callers || p.retained_by == RetainedBy::Sessions),
            is_essential: rules.groups[usize::from(p.group().0)].need == Need::All,
        };
        (whole && !parts.is_empty()).then(|| parts.iter().map(durability).collect::<Vec<_>>().into_iter())
    }

    /// Whether a session pins a block on this level.
    pub fn is_pinned(&self, digest: &Digest, level: Level) -> bool {
        self.0.pins.get(digest).is_some_and(|pins| pins[level as usize] > 0)
    }

    /// Number of pinned blocks, including those that are not stored.
    pub fn pinned(&self) -> usize {
        self.0.pins.len()
    }
}

#[cfg(test)]
mod tests {
    use super::super::Dropped;
    use super::super::testing::{HANDLE, audit, digest, directory, part, plain, put_prefix, slot};
    use super::*;
    use crate::ids::Instant;
    use crate::types::MissReason;

    /// A pinned leaf stays while others are evicted, whichever position it had when it was pinned. After the release it is
    /// evicted like any other.
    #[test]
    fn a_pinned_block_stays_until_as_many_let_it_go() {
        let (mut dir, f) = (directory(), plain());
        assert_eq!(dir.usage(HANDLE).blocks, 0);
        dir.promises_mut().pin(&digest(1), Level::Upper);
        put_prefix(&mut dir, &f, 2, false);
        dir.promises_mut().pin(&digest(1), Level::Upper);
        audit(&dir);
        assert!(dir.eviction_mut().victim(Level::Upper, Instant(9)).is_none(), "the only leaf is pinned");
        dir.promises_mut().unpin(&digest(1), Level::Upper);
        assert!(dir.eviction_mut().victim(Level::Upper, Instant(9)).is_none());
        dir.promises_mut().unpin(&digest(1), Level::Upper);
        dir.promises_mut().unpin(&digest(1), Level::Upper);
        assert_eq!(dir.eviction_mut().victim(Level::Upper, Instant(9)).map(|v| v.digest), Some(digest(1)));
        assert_eq!(dir.promises().pinned(), 0);
        audit(&dir);
    }

    #[test]
    fn what_is_pinned_on_one_level_may_leave_the_other() {
        let (mut dir, f) = (directory(), plain());
        put_prefix(&mut dir, &f, 1, true);
        dir.promises_mut().pin(&digest(0), Level::Lower);
        assert!(dir.eviction_mut().victim(Level::Lower, Instant(9)).is_none());
        assert_eq!(dir.eviction_mut().victim(Level::Upper, Instant(9)).map(|v| v.digest), Some(digest(0)));
        assert_eq!(dir.drop_slot(&part(0, 0, 0), slot(0), MissReason::Evicted), Dropped::StillOnLower);
        audit(&dir);
    }
}
