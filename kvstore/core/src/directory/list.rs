//! Doubly linked lists whose links are in the entries themselves: no allocation, every operation O(1).

use super::entry::{DirectoryEntry, EntryId, Level};
use super::parts::TrackedParts;
use super::slab::Slab;

/// The links of an entry in one list.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    before: EntryId,
    after: EntryId,
}

impl Default for Link {
    fn default() -> Self {
        Self { before: EntryId::NONE, after: EntryId::NONE }
    }
}

/// The link of an entry that a list uses. An entry is in at most one list per link.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LinkKind {
    /// Lists of the policy, per level.
    Policy(Level),
    /// Lists of spare parts, per level.
    Spare(Level),
    /// The queue of prefix ends that must be searched.
    Trim,
}

impl LinkKind {
    fn link(self, entry: &mut DirectoryEntry) -> &mut Link {
        match (self, &mut entry.parts) {
            (LinkKind::Policy(level), _) => &mut entry.links[level as usize],
            (LinkKind::Spare(level), TrackedParts::Linked(m)) => &mut m.spare[level as usize],
            (LinkKind::Trim, TrackedParts::Linked(m)) => &mut m.trim,
            (LinkKind::Spare(_) | LinkKind::Trim, _) => {
                unreachable!(
                    "only blocks with these links are in such lists, and they are unlinked before the links are freed"
                )
            }
        }
    }
}

/// A list. Its front is evicted first.
#[derive(Debug)]
pub(crate) struct List {
    front: EntryId,
    back: EntryId,
    len: u32,
    link: LinkKind,
}

impl List {
    pub(crate) fn new(link: LinkKind) -> Self {
        Self { front: EntryId::NONE, back: EntryId::NONE, len: 0, link }
    }

    pub(crate) fn len(&self) -> u32 {
        self.len
    }

    pub(crate) fn front(&self) -> Option<EntryId> {
        self.front.some()
    }

    /// The entries of a list of the policy, back to front.
    pub(crate) fn backwards(&self, slab: &Slab) -> impl Iterator<Item = EntryId> {
        let before = |id: &EntryId| match self.link {
            LinkKind::Policy(level) => slab[*id].links[level as usize].before.some(),
            LinkKind::Spare(_) | LinkKind::Trim => None,
        };
        std::iter::successors(self.back.some(), before)
    }

    /// The entries of a list of the policy, front to back.
    pub(crate) fn forwards(&self, slab: &Slab) -> impl Iterator<Item = EntryId> {
        let after = |id: &EntryId| match self.link {
            LinkKind::Policy(level) => slab[*id].links[level as usize].after.some(),
            LinkKind::Spare(_) | LinkKind::Trim => None,
        };
        std::iter::successors(self.front.some(), after)
    }

    pub(crate) fn push_back(&mut self, slab: &mut Slab, id: EntryId) {
        *self.link.link(&mut slab[id]) = Link { before: self.back, after: EntryId::NONE };
        match self.back.some() {
            Some(back) => self.link.link(&mut slab[back]).after = id,
            None => self.front = id,
        }
        self.back = id;
        self.len += 1;
    }

    pub(crate) fn push_front(&mut self, slab: &mut Slab, id: EntryId) {
        *self.link.link(&mut slab[id]) = Link { before: EntryId::NONE, after: self.front };
        match self.front.some() {
            Some(front) => self.link.link(&mut slab[front]).before = id,
            None => self.back = id,
        }
        self.front = id;
        self.len += 1;
    }

    /// Removes an entry that is in this list.
    pub(crate) fn unlink(&mut self, slab: &mut Slab, id: EntryId) {
        let Link { before, after } = std::mem::take(self.link.link(&mut slab[id]));
        match before.some() {
            Some(before) => self.link.link(&mut slab[before]).after = after,
            None => self.front = after,
        }
        match after.some() {
            Some(after) => self.link.link(&mut slab[after]).before = before,
            None => self.back = before,
        }
        self.len -= 1;
    }
}
