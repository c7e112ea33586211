//! The parts of a tracked block. A single one is in its entry, and several are in a list.
//!
//! ```text
//! Part 32 = version 8 | slot 8 | place 8 | len 4 | group and rank 2 | durability 1 | retained by 1
//! ```
//! A list can also have parts that are only *expected*, without a copy. Their ranks fill them in [during searches](super::shared_changes),
//! which is why some fields are atomic. Only this file sees such parts, and a list never consists of them alone.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use crate::ids::{GroupId, RankId, Version};
use crate::layout::{MAX_GROUPS, MAX_RANKS};
use crate::part::{NvmePlace, SlotRef};
use crate::types::{Durability, RetainedBy};

use super::entry::Level;
use super::list::Link;
use super::namespace_layout::Usage;

/// Where the bytes of a committed part are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placed {
    /// On the upper level.
    Upper(SlotRef),
    /// On the lower level.
    Lower(NvmePlace),
}

impl Placed {
    pub(super) fn level(self) -> Level {
        match self {
            Self::Upper(_) => Level::Upper,
            Self::Lower(_) => Level::Lower,
        }
    }

    pub(super) fn raw(self) -> u64 {
        match self {
            Self::Upper(slot) => slot.raw(),
            Self::Lower(place) => place.raw(),
        }
    }
}

/// One part of a block and the places of its copies.
#[derive(Debug)]
pub(crate) struct TrackedPart {
    version: AtomicU64,
    /// The packed slot and place. 0: there is no copy. Whoever sees a copy also sees the version and the length.
    copies: [AtomicU64; 2],
    /// 0: the part is expected, and nobody is filling it in.
    len: AtomicU32,
    /// Group (6 bits) and rank (10 bits).
    at: u16,
    pub durability: Durability,
    /// The owner that requires it to be kept. A part that is not durable counts as put by a client.
    pub retained_by: RetainedBy,
}

impl Clone for TrackedPart {
    fn clone(&self) -> Self {
        let copies = Level::BOTH.map(|level| self.copy(level).into());
        Self { version: self.version().0.into(), copies, len: self.len().into(), ..*self }
    }
}

impl TrackedPart {
    pub(crate) fn new(
        group: GroupId,
        rank: RankId,
        version: Version,
        len: u32,
        durability: Durability,
        retained_by: RetainedBy,
    ) -> Self {
        const { assert!(MAX_GROUPS <= 1 << 6 && MAX_RANKS <= 1 << 10) };
        let retained_by = if durability == Durability::Cached { RetainedBy::Caller } else { retained_by };
        let version = version.0.into();
        let len = len.into();
        Self { version, copies: Default::default(), len, at: group.0 << 10 | rank.0, durability, retained_by }
    }

    /// The same part with this copy.
    pub(crate) fn placed(mut self, at: Placed) -> Self {
        self.copies[at.level() as usize] = at.raw().into();
        self
    }

    pub(crate) fn group(&self) -> GroupId {
        GroupId(self.at >> 10)
    }

    pub(crate) fn rank(&self) -> RankId {
        RankId(self.at & 0x3ff)
    }

    pub(crate) fn version(&self) -> Version {
        Version(self.version.load(Ordering::Relaxed))
    }

    pub(crate) fn len(&self) -> u32 {
        self.len.load(Ordering::Relaxed)
    }

    fn copy(&self, level: Level) -> u64 {
        self.copies[level as usize].load(Ordering::Acquire)
    }

    pub(crate) fn is_stored(&self) -> bool {
        self.on(Level::Upper) || self.on(Level::Lower)
    }

    pub(crate) fn slot(&self) -> Option<SlotRef> {
        SlotRef::from_raw(self.copy(Level::Upper))
    }

    pub(crate) fn place(&self) -> Option<NvmePlace> {
        NvmePlace::from_raw(self.copy(Level::Lower))
    }

    pub(crate) fn on(&self, level: Level) -> bool {
        self.copy(level) != 0
    }

    pub(crate) fn is_at(&self, at: Placed) -> bool {
        self.copy(at.level()) == at.raw()
    }

    /// `false`: it has a copy on this level already.
    pub(crate) fn add_copy(&self, at: Placed) -> bool {
        self.copies[at.level() as usize].compare_exchange(0, at.raw(), Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    pub(crate) fn drop_copy(&mut self, level: Level) {
        self.copies[level as usize] = 0.into();
    }

    /// Its size if it is durable, or 0.
    pub(crate) fn durable_bytes(&self) -> u64 {
        if self.durability == Durability::Durable { u64::from(self.len()) } else { 0 }
    }

    /// The usage of this part, without that of its block.
    pub(crate) fn usage(&self) -> Usage {
        let [upper_bytes, lower_bytes] = Level::BOTH.map(|level| if self.on(level) { self.len().into() } else { 0 });
        let durable_parts = u64::from(self.durability == Durability::Durable);
        let durable_bytes = self.durable_bytes();
        Usage { blocks: 0, parts: 1, upper_bytes, lower_bytes, durable_parts, durable_bytes }
    }

    /// The faster one of the levels that have a copy.
    pub(crate) fn fastest_level(&self) -> Level {
        if self.on(Level::Upper) { Level::Upper } else { Level::Lower }
    }
}

/// A part that no rank had begun to fill in when it was found.
pub(crate) struct ExpectedRank<'a>(&'a TrackedPart);

impl ExpectedRank<'_> {
    /// Stores it with durability `cached`. `len` is not 0. `false`: another caller was faster.
    pub(crate) fn fill_in(self, version: Version, len: u32, slot: SlotRef) -> bool {
        if self.0.len.compare_exchange(0, len, Ordering::Relaxed, Ordering::Relaxed).is_err() {
            return false;
        }
        self.0.version.store(version.0, Ordering::Relaxed);
        self.0.add_copy(Placed::Upper(slot))
    }
}

/// The parts of a block that can have spare ones, with the links for the lists of such blocks.
#[derive(Clone, Debug, Default)]
pub(crate) struct LinkedParts {
    parts: Vec<TrackedPart>,
    /// Links in the lists of spare parts, per level.
    pub spare: [Link; 2],
    /// Link in the queue of prefix ends that must be searched.
    pub trim: Link,
}

/// The parts of a block, in (group, rank) order.
#[derive(Clone, Debug)]
pub(crate) enum TrackedParts {
    /// No parts: the entry exists only for its children or leases.
    None,
    One(TrackedPart),
    Several(Vec<TrackedPart>),
    /// Any number of parts of a layout with `window` or `state` groups.
    Linked(Box<LinkedParts>),
}

impl TrackedParts {
    pub(crate) fn list(parts: Vec<TrackedPart>, is_linked: bool) -> Self {
        if is_linked {
            Self::Linked(Box::new(LinkedParts { parts, ..LinkedParts::default() }))
        } else {
            Self::Several(parts)
        }
    }

    /// A list in which these parts are expected. [Add](Self::add) a stored one at once.
    pub(crate) fn expecting(parts: impl Iterator<Item = (GroupId, RankId)>, count: usize) -> Self {
        let expected =
            |(group, rank)| TrackedPart::new(group, rank, Version(0), 0, Durability::Cached, RetainedBy::Caller);
        let mut list = Vec::with_capacity(count);
        list.extend(parts.map(expected));
        Self::Several(list)
    }

    pub(crate) fn is_linked(&self) -> bool {
        matches!(self, Self::Linked(_))
    }

    fn as_slice(&self) -> &[TrackedPart] {
        match self {
            Self::None => &[],
            Self::One(part) => std::slice::from_ref(part),
            Self::Several(parts) => parts,
            Self::Linked(linked) => &linked.parts,
        }
    }

    fn as_mut_slice(&mut self) -> &mut [TrackedPart] {
        match self {
            Self::None => &mut [],
            Self::One(part) => std::slice::from_mut(part),
            Self::Several(parts) => parts,
            Self::Linked(linked) => &mut linked.parts,
        }
    }

    fn as_list(&mut self) -> Option<&mut Vec<TrackedPart>> {
        match self {
            Self::None | Self::One(_) => None,
            Self::Several(parts) => Some(parts),
            Self::Linked(linked) => Some(&mut linked.parts),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.as_slice().is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &TrackedPart> + Clone {
        self.as_slice().iter().filter(|p| p.is_stored())
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut TrackedPart> {
        self.as_mut_slice().iter_mut().filter(|p| p.is_stored())
    }

    /// The number of positions. A part keeps its position while the directory is shared.
    pub(crate) fn positions(&self) -> usize {
        self.as_slice().len()
    }

    pub(crate) fn get(&self, position: usize) -> Option<&TrackedPart> {
        self.as_slice().get(position).filter(|p| p.is_stored())
    }

    fn position(&self, group: GroupId, rank: RankId) -> Option<usize> {
        self.as_slice().iter().position(|p| p.group() == group && p.rank() == rank)
    }

    pub(crate) fn find(&self, group: GroupId, rank: RankId) -> Option<&TrackedPart> {
        self.get(self.position(group, rank)?)
    }

    pub(crate) fn find_mut(&mut self, group: GroupId, rank: RankId) -> Option<&mut TrackedPart> {
        self.iter_mut().find(|p| p.group() == group && p.rank() == rank)
    }

    pub(crate) fn expected(&self, group: GroupId, rank: RankId) -> Option<ExpectedRank<'_>> {
        Some(&self.as_slice()[self.position(group, rank)?]).filter(|p| p.len() == 0).map(ExpectedRank)
    }

    /// Adds a part that is not there yet. `expected`: how many parts the block will have.
    pub(crate) fn add(&mut self, part: TrackedPart, expected: usize, is_linked: bool) {
        if let Some(parts) = self.as_list() {
            let at = parts.partition_point(|p| p.at < part.at);
            if let Some(expected) = parts.get_mut(at).filter(|p| p.at == part.at && !p.is_stored()) {
                *expected = part;
            } else {
                parts.reserve_exact(1);
                parts.insert(at, part);
            }
        } else if self.is_empty() && !is_linked && expected <= 1 {
            *self = Self::One(part);
        } else {
            let mut parts = Vec::with_capacity(expected.max(self.as_slice().len() + 1));
            parts.extend_from_slice(self.as_slice());
            parts.push(part);
            parts.sort_unstable_by_key(|p| p.at);
            *self = Self::list(parts, is_linked);
        }
    }

    /// Visits all parts, and removes those for which `keep` is false. None is expected any more. An empty list keeps its links.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&mut TrackedPart) -> bool) {
        if let Some(parts) = self.as_list() {
            parts.retain_mut(|part| part.is_stored() && keep(part));
        } else if let Self::One(part) = self
            && !keep(part)
        {
            *self = Self::None;
        }
    }
}
