//! One tracked block, packed into 112 bytes.
//!
//! ```text
//! Entry 112 = digest 16 | parts 32 | last access 8 | list links 2 x 8 | parent 4 | layout 4 | prefix index 4
//!           | children 4 | resident children 2 x 4 | leases 4 | accesses 4 | list seats 2 | flags 2 | quota 1 | policy data 3
//! ```

use super::weight::Weight;
use crate::ids::{Digest, Instant};
use crate::part::Lifetime;
use crate::types::{Durability, MissReason, RetainedBy};

use super::list::Link;
use super::namespace_layout::{LayoutId, Usage};
use super::parts::{TrackedPart, TrackedParts};

/// The two levels of a directory: DRAM and NVMe on a storage node, GPU memory and the node on an inference host. A block
/// that is evicted from the upper level can stay on the lower one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Level {
    /// The small and fast level.
    Upper = 0,
    /// The large level.
    Lower = 1,
}

impl Level {
    pub(crate) const BOTH: [Level; 2] = [Level::Upper, Level::Lower];
}

/// Index of an entry in the slab.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct EntryId(pub(crate) u32);

impl EntryId {
    /// No entry.
    pub(crate) const NONE: EntryId = EntryId(u32::MAX);

    pub(crate) fn some(self) -> Option<EntryId> {
        (self != EntryId::NONE).then_some(self)
    }
}

/// Most entries of a directory.
pub(crate) const MAX_ENTRIES: u32 = 1 << 31;
/// Most runs of cold blocks.
pub(crate) const MAX_RUNS: u32 = 1 << 24;

/// Index of a run of cold blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RunId(pub(crate) u32);

/// The block before an entry: none, one with an entry, or the last one of a run. The slab follows such links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ParentLink(u32);

impl ParentLink {
    pub(crate) const NONE: Self = Self(EntryId::NONE.0);

    pub(crate) fn to_entry(id: EntryId) -> Self {
        Self(id.0)
    }

    pub(crate) fn to_run(id: RunId) -> Self {
        Self(MAX_ENTRIES + id.0)
    }

    pub(crate) fn entry(self) -> Option<EntryId> {
        (self.0 < MAX_ENTRIES).then_some(EntryId(self.0))
    }

    pub(crate) fn run(self) -> Option<RunId> {
        self.0.checked_sub(MAX_ENTRIES).filter(|id| *id < MAX_RUNS).map(RunId)
    }
}

/// Most tenants with a quota. Each of them has lists of its own in the eviction policy.
pub const MAX_QUOTAS: usize = 64;
/// Number of orders of eviction.
pub(crate) const ORDERS: usize = MAX_QUOTAS + 1;
/// The number of a quota in an entry: its place in the table (6 bits), and the levels that it limits (2 bits). 0: none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct QuotaId(u8);

const _: () = assert!(MAX_QUOTAS <= 1 << 6, "the place of a quota has 6 bits");

impl QuotaId {
    const NONE: QuotaId = QuotaId(0);

    /// `limits`: whether the quota limits each level. At least one must be true.
    pub(crate) fn new(place: usize, limits: [bool; 2]) -> Self {
        let levels = Level::BOTH.map(|level| u8::from(limits[level as usize]) << level as u8);
        Self((place as u8) << 2 | levels[0] | levels[1])
    }

    /// Its place in the table. `None`: no quota.
    pub(crate) fn place(self) -> Option<usize> {
        (self != Self::NONE).then_some(usize::from(self.0 >> 2))
    }

    /// The order of eviction on a level. 0: the common one.
    pub(crate) fn order(self, level: Level) -> usize {
        if self.0 >> level as u8 & 1 == 1 { usize::from(self.0 >> 2) + 1 } else { 0 }
    }
}

/// One tracked block.
#[derive(Clone, Debug)]
pub(crate) struct DirectoryEntry {
    pub digest: Digest,
    pub parts: TrackedParts,
    pub last_access: Instant,
    /// Links in the lists of the policy, per level.
    pub links: [Link; 2],
    /// The previous block.
    pub parent: ParentLink,
    pub layout: LayoutId,
    /// Index in its prefix. If the entry never had parts, the largest index that its children permit.
    pub index: u32,
    /// Number of entries with this parent.
    pub children: u32,
    /// Number of children with a copy on the upper level, and on the lower one.
    pub resident_children: [u32; 2],
    pub leases: u32,
    /// Accesses since the block was first stored, saturating.
    pub accesses: u32,
    /// The policy's list in which the entry is, per level; 0: none.
    pub seat: [u8; 2],
    /// While the block has parts, the number of its quota. After that, the code of the [`MissReason`] for which the last part was
    /// removed, or 0 if it never had any.
    quota_or_gone: u8,
    pub flags: u16,
    /// Data of the policy: the class of the block, its uses as far as they are remembered, and its session.
    pub eviction_class: u8,
    pub uses: u8,
    pub session: u8,
}

const _: () =
    assert!(size_of::<TrackedPart>() == 32 && size_of::<TrackedParts>() == 32 && size_of::<DirectoryEntry>() == 112);

impl DirectoryEntry {
    /// The entry is not in use. Only the slab uses this flag.
    pub(crate) const VACANT: u16 = 1;
    /// The `window` and `state` parts are beyond the last usable boundary.
    pub(crate) const SPARE: u16 = 2;
    /// The side table has a lifetime for the block.
    pub(crate) const EXPIRES: u16 = 4;
    /// At least one part is durable.
    pub(crate) const DURABLE: u16 = 8;
    /// Counted as resident, per level.
    const RESIDENT: [u16; 2] = [16, 32];
    /// In the queue of prefix ends that must be searched.
    pub(crate) const TRIM: u16 = 64;
    /// In the list of spare parts, per level.
    pub(crate) const SPARE_LISTED: [u16; 2] = [128, 256];
    /// More than one session has used it.
    pub(crate) const SHARED: u16 = 512;
    /// Pinned by a session, per level.
    pub(crate) const PINNED: [u16; 2] = [1024, 2048];
    /// A prompt ended in the middle of the block after this one.
    pub(crate) const TAILED: u16 = 4096;
    /// Three bits for the [`Weight`]. Zero is the most common one.
    const WEIGHT_SHIFT: u32 = 13;

    pub(crate) fn new(digest: Digest, layout: LayoutId, index: u32, now: Instant) -> Self {
        Self {
            digest,
            parts: TrackedParts::None,
            last_access: now,
            links: [Link::default(); 2],
            parent: ParentLink::NONE,
            layout,
            index,
            children: 0,
            resident_children: [0; 2],
            leases: 0,
            accesses: 0,
            seat: [0; 2],
            quota_or_gone: 0,
            flags: 0,
            eviction_class: 0,
            uses: 0,
            session: 0,
        }
    }

    pub(crate) fn has(&self, flag: u16) -> bool {
        self.flags & flag != 0
    }

    pub(crate) fn set(&mut self, flag: u16, on: bool) {
        if on {
            self.flags |= flag;
        } else {
            self.flags &= !flag;
        }
    }

    /// The policy multiplies the value of the block by this weight.
    pub(crate) fn weight(&self) -> Weight {
        Weight::from_bits((self.flags >> Self::WEIGHT_SHIFT) as u8)
    }

    pub(crate) fn set_weight(&mut self, weight: Weight) {
        let others = self.flags & !(u16::MAX << Self::WEIGHT_SHIFT);
        self.flags = others | u16::from(weight.bits()) << Self::WEIGHT_SHIFT;
    }

    /// Whether it counts as resident on this level.
    pub(crate) fn resident(&self, level: Level) -> bool {
        self.has(Self::RESIDENT[level as usize])
    }

    pub(crate) fn set_resident(&mut self, level: Level, on: bool) {
        self.set(Self::RESIDENT[level as usize], on);
    }

    /// The strongest durability of its parts.
    pub(crate) fn durability(&self) -> Durability {
        self.parts.iter().map(|p| p.durability).max().unwrap_or(Durability::Cached)
    }

    /// How long the block was promised to clients, if the side table has no entry for it.
    pub(crate) fn usual_lifetime(&self) -> Lifetime {
        let durable = |p: &TrackedPart| p.durability == Durability::Durable && p.retained_by == RetainedBy::Caller;
        let durable_ends_ms = if self.parts.iter().any(durable) { Lifetime::NEVER } else { 0 };
        Lifetime { ends_ms: Lifetime::NEVER, durable_ends_ms }
    }

    /// Why its last part was removed, if known.
    pub(crate) fn gone_for(&self) -> Option<MissReason> {
        if self.parts.is_empty() { MissReason::from_code(self.quota_or_gone) } else { None }
    }

    /// Records why the last part was removed. Call this when the entry is in no list any more.
    pub(crate) fn set_gone(&mut self, reason: MissReason) {
        self.quota_or_gone = reason.code();
    }

    /// The quota against which the block counts. It must have parts, or must have had them until this change.
    pub(crate) fn quota(&self) -> QuotaId {
        QuotaId(self.quota_or_gone)
    }

    /// Call this before the first part is added, and when the entry is in no list.
    pub(crate) fn set_quota(&mut self, quota: QuotaId) {
        self.quota_or_gone = quota.0;
    }

    /// The order of eviction on a level in which the block is compared with others.
    pub(crate) fn order(&self, level: Level) -> usize {
        self.quota().order(level)
    }

    /// The usage of this block alone.
    pub(crate) fn usage(&self) -> Usage {
        let block = Usage { blocks: u64::from(!self.parts.is_empty()), ..Usage::default() };
        self.parts.iter().map(TrackedPart::usage).fold(block, Usage::plus)
    }

    /// Whether the lower level has a copy of every part that has a slot. Then dropping the slots loses nothing.
    pub(crate) fn saved(&self) -> bool {
        self.parts.iter().all(|p| p.on(Level::Lower) || !p.on(Level::Upper))
    }
}
