//! All committed blocks of a node, and all decisions about them. The directory has no clock and does no I/O. A mutex of the
//! node protects it, and no call works on more than a slice (256 keys) at a time.
//!
//! ```text
//! mod.rs                 Directory: commit, locate, drop, remove
//!  ├ entry.rs, parts.rs  one block in 112 bytes, and its parts
//!  ├ shared_changes.rs   UncountedCopy: second copies and further parts, during searches
//!  ├ slab.rs, list.rs    entries by id and by digest, and linked lists of them
//!  ├ cache_warming.rs    lets the cache misses of a batch overlap
//!  ├ folding.rs          which cold blocks lose their entries
//!  ├ run.rs, cold.rs     such blocks in about 14 bytes each, and the table that finds them
//!  ├ short_lists.rs      the memory of that table
//!  ├ loading.rs          fills a directory at the start, straight into runs
//!  ├ saving.rs           the lower level as bytes, for the next start
//!  ├ namespace_layout.rs data that all entries of a handle share
//!  ├ boundary.rs         where the cached prefix ends
//!  ├ prefix_lookup.rs    lookup of the longest cached prefix, with a lease
//!  └ maintenance.rs      old weights, views, totals
//! leasing.rs             DirectoryLeases: leases over blocks
//!  ├ lease_table.rs      leases, by id, request and instance
//!  └ lease_budget.rs     keeps leases out of the quotas of other tenants
//! promises.rs            DirectoryPromises: promises for a block, and when they end
//!  ├ sessions.rs         pins, and whether a manifest can refer to a block
//!  └ garbage.rs          garbage collection of durable blocks that no manifest refers to
//! access.rs              DirectoryEviction: accesses, learning, the hottest blocks
//!  ├ victims.rs          the next victims, and their eviction in batches
//!  ├ policy/             the order of eviction
//!  ├ coldest.rs          the next victims, and their prefixes, for other nodes
//!  ├ surplus.rs          prefixes that another node has taken over
//!  └ trim.rs             window and state parts that can be evicted before any leaf
//! quotas.rs              DirectoryQuotas: quotas of tenants, and from which of them to evict
//! pooled.rs              PooledDirectory: eviction of prefixes that are spread over several nodes
//! ```
//!
//! **Prefixes.** An entry has the id of its parent. The parent may not be stored: it can arrive later (parts are written
//! concurrently), or it was removed before its children. It then has an entry without parts, which is removed with
//! its last child. The prefix index of a parent is always smaller than that of its child, whatever a client claims, so there
//! are no cycles.
//!
//! **Residence.** A block is resident on a level if any of its parts has a copy there. A leaf of a level is a resident block
//! without resident children on that level.

mod access;
mod boundary;
mod cache_warming;
mod cold;
mod coldest;
mod entry;
mod folding;
mod garbage;
mod lease_budget;
mod lease_table;
mod leasing;
mod list;
mod loading;
mod maintenance;
mod namespace_layout;
mod parts;
mod policy;
mod pooled;
mod prefix_lookup;
mod promises;
mod quotas;
mod run;
mod saving;
mod sessions;
mod shared_changes;
mod short_lists;
mod slab;
mod surplus;
mod trim;
mod victims;
mod weight;

#[cfg(test)]
mod garbage_tests;
#[cfg(test)]
mod model_tests;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap, VecDeque};

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{Digest, GroupId, Handle, Instant, LeaseId, PartId, RankId, Version};
use crate::layout::KvLayout;
use crate::part::{NvmePlace, PartMeta, Promise, SlotRef};
use crate::types::{Durability, MissReason, PolicyKind, Priority, RequestInfo, RetainedBy};

pub use cache_warming::{warm_for_change, warm_for_search};
pub use coldest::{ColdEnd, PrefixBlock, PrefixSlice};
pub use entry::{Level, MAX_QUOTAS};
pub use garbage::{Marks, SessionSlice};
pub use lease_table::{LeaseInfo, LeaseLimits, LeaseRequest};
pub use loading::{FoundPart, PrefixLoader};
pub use maintenance::{BlockView, StaleSlice};
pub use namespace_layout::Usage;
pub use parts::Placed;
pub use policy::sage::PeerObservations;
pub use policy::sage::fit::{Fit, Fitted};
pub use pooled::{IsContinued, PooledDirectory};
pub use prefix_lookup::{LookupOutcome, PrefixLookup, SLICE};
pub use promises::Promised;
pub use quotas::TenantQuota;
pub use saving::SavedPrefix;
pub use sessions::PartDurability;
pub use shared_changes::UncountedCopy;
pub use victims::{EvictionBatch, Victim, VictimChoice};

use entry::{DirectoryEntry, EntryId, MAX_ENTRIES, ORDERS, ParentLink};
use lease_budget::LeaseBudget;
use lease_table::{LeaseTable, ReleasedLease};
use list::{LinkKind, List};
use namespace_layout::{LayoutId, NamespaceLayouts};
use parts::{TrackedPart, TrackedParts};
use policy::Policy;
use policy::lru::Lru;
use policy::sage::{MAX_GHOSTS, Sage};
use promises::Lifetimes;
use quotas::Quotas;
use slab::Slab;

/// Default limit of tracked blocks. Each takes 128 bytes.
pub const MAX_BLOCKS: u32 = 64 * 1024 * 1024;

/// Highest limit of entries, and of folded blocks. It is half of all ids, so that all folded blocks can be unfolded.
const HIGHEST_LIMIT: u32 = MAX_ENTRIES / 2;

/// Limits of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryLimits {
    /// No block is added if there are this many entries, also those without parts. Folded blocks do not count.
    /// [`PrefixLoader`] and the unfolding of blocks can exceed it.
    pub max_blocks: u32,
    /// Most folded blocks.
    pub max_cold_blocks: u32,
    /// Most evicted blocks that the policy remembers, at 32 bytes each.
    pub max_ghosts: u32,
    /// Limits of leases.
    pub leases: LeaseLimits,
}

impl Default for DirectoryLimits {
    fn default() -> Self {
        Self {
            max_blocks: MAX_BLOCKS,
            max_cold_blocks: 1 << 20,
            max_ghosts: MAX_GHOSTS,
            leases: LeaseLimits::default(),
        }
    }
}

/// Result of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inserted {
    /// The part is tracked: it is new, or this is another copy of the same version.
    Stored,
    /// Another put committed first, and its part stays. The caller frees its own copy.
    Exists {
        /// Version of the part that stays.
        version: Version,
        /// Durability of the part that stays.
        durability: Durability,
    },
}

/// A stored part and its copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Located {
    /// Its block, group and rank.
    pub id: PartId,
    /// The version of the put that stored it.
    pub version: Version,
    /// Bytes of the part.
    pub len: u32,
    /// The current durability.
    pub durability: Durability,
    /// The owner that requires it to be kept, if it is durable.
    pub retained_by: RetainedBy,
    /// Its copy on the upper level.
    pub slot: Option<SlotRef>,
    /// Its copy on the lower level.
    pub place: Option<NvmePlace>,
    /// Accesses of the block since it was first stored. The put counts as the first one.
    pub accesses: u32,
    /// Namespace and weights version of the block.
    pub handle: Handle,
    /// There is a lease over the block.
    pub leased: bool,
}

impl Located {
    /// Whether the part already has this durability or a stronger one, so that a put has nothing to add.
    pub fn reaches(&self, durability: Durability, retained_by: RetainedBy) -> bool {
        (self.durability, self.retained_by) >= (durability, retained_by)
    }
}

/// Result of dropping a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dropped {
    /// Nothing changed: the copy is not tracked (any more).
    None,
    /// The part has a copy on the lower level.
    StillOnLower,
    /// The part has a copy on the upper level.
    StillOnUpper,
    /// It was the last copy of the part. Other parts of the block are still stored.
    PartGone,
    /// It was the last copy of the block.
    BlockGone,
}

/// All committed blocks of a node. See the module.
pub struct Directory {
    limits: DirectoryLimits,
    slab: Slab,
    layouts: NamespaceLayouts,
    quotas: Quotas,
    policy: Box<dyn Policy>,
    leases: LeaseTable,
    lease_budget: LeaseBudget,
    /// Blocks of large leases that have ended. They still count as leased.
    released: VecDeque<ReleasedLease>,
    /// Blocks with at least one lease.
    leased: u32,
    /// Blocks with spare parts, which can be evicted before any leaf, per order of eviction and level.
    spare: Vec<[List; 2]>,
    /// Ends of prefixes that must still be searched for spare parts.
    trim: List,
    lifetimes: Lifetimes,
    /// Number of sessions that pin a block, per level. The block may not be stored yet. Limited by the callers that pin.
    pins: HashMap<Digest, [u32; 2]>,
    /// Blocks that came from another node unused, and were used on this one.
    reused: u64,
    /// By level.
    surplus: [surplus::SurplusQueue; 2],
    pool: Option<pooled::PoolState>,
    /// Blocks that were acknowledged since the running garbage collection began. This is a tree, because a hash table would
    /// double its size under the node's mutex.
    protected: Option<BTreeSet<Digest>>,
}

/// The leases of a [`Directory`]. Here and in the next three types, `D` is a shared or an exclusive reference to it.
pub struct DirectoryLeases<D>(D);
/// The accesses of a [`Directory`], and what it evicts next.
pub struct DirectoryEviction<D>(D);
/// What a [`Directory`] has promised to clients and sessions.
pub struct DirectoryPromises<D>(D);
/// The quotas of a [`Directory`].
pub struct DirectoryQuotas<D>(D);

impl Directory {
    /// An empty directory with this eviction policy.
    pub fn new(limits: DirectoryLimits, kind: PolicyKind) -> Self {
        let [max_blocks, max_cold_blocks] = [limits.max_blocks, limits.max_cold_blocks].map(|n| n.min(HIGHEST_LIMIT));
        Self {
            limits: DirectoryLimits { max_blocks, max_cold_blocks, ..limits },
            slab: Slab::new(max_cold_blocks),
            layouts: NamespaceLayouts::default(),
            quotas: Quotas::default(),
            policy: match kind {
                PolicyKind::Sage => Box::new(Sage::new(limits.max_ghosts)),
                PolicyKind::Lru => Box::new(Lru::new()),
            },
            leases: LeaseTable::new(limits.leases),
            lease_budget: LeaseBudget::new(),
            released: VecDeque::new(),
            leased: 0,
            spare: (0..ORDERS).map(|_| Level::BOTH.map(|level| List::new(LinkKind::Spare(level)))).collect(),
            trim: List::new(LinkKind::Trim),
            lifetimes: Lifetimes::default(),
            pins: HashMap::new(),
            reused: 0,
            surplus: Default::default(),
            pool: None,
            protected: None,
        }
    }

    /// Reads leases.
    pub fn leases(&self) -> DirectoryLeases<&Self> {
        DirectoryLeases(self)
    }

    /// Changes leases.
    pub fn leases_mut(&mut self) -> DirectoryLeases<&mut Self> {
        DirectoryLeases(self)
    }

    /// Reads the order of eviction.
    pub fn eviction(&self) -> DirectoryEviction<&Self> {
        DirectoryEviction(self)
    }

    /// Changes the order of eviction.
    pub fn eviction_mut(&mut self) -> DirectoryEviction<&mut Self> {
        DirectoryEviction(self)
    }

    /// Reads promises, pins and garbage.
    pub fn promises(&self) -> DirectoryPromises<&Self> {
        DirectoryPromises(self)
    }

    /// Changes promises, pins and garbage.
    pub fn promises_mut(&mut self) -> DirectoryPromises<&mut Self> {
        DirectoryPromises(self)
    }

    /// Reads quotas.
    pub fn quotas(&self) -> DirectoryQuotas<&Self> {
        DirectoryQuotas(self)
    }

    /// Changes quotas.
    pub fn quotas_mut(&mut self) -> DirectoryQuotas<&mut Self> {
        DirectoryQuotas(self)
    }

    /// Makes a committed part readable. The first commit of a part wins. The commit of a block's first part counts as its
    /// first access.
    ///
    /// `meta.parent` is the previous block with parts in the prefix. It may be stored later.
    ///
    /// # Errors
    /// `InvalidArgument` and `WrongSize` for a part that does not fit the layout; `Full` at `max_blocks`.
    pub fn insert(
        &mut self,
        meta: &PartMeta,
        kv_layout: &KvLayout,
        at: Placed,
        info: &RequestInfo,
        now: Instant,
    ) -> Result<Inserted> {
        let id = self.open_or_make(meta, kv_layout, now, Slab::open)?;
        Ok(self.insert_part(id, meta, at, info, now, true))
    }

    /// Makes a part readable that another node would have evicted. Its block was last used there at `last_access`, and counts as not
    /// used on this node.
    ///
    /// # Errors
    /// As [`Self::insert`].
    pub fn insert_unused(
        &mut self,
        meta: &PartMeta,
        kv_layout: &KvLayout,
        at: Placed,
        last_access: Instant,
    ) -> Result<Inserted> {
        let id = self.open_or_make(meta, kv_layout, last_access, Slab::open)?;
        Ok(self.insert_part(id, meta, at, &RequestInfo::NONE, last_access, false))
    }

    /// Makes a part readable that a starting node has found on the lower level. Its block must not be folded: the runs are not
    /// searched for it, which saves about a third of the time to fill the directory.
    ///
    /// The part can be durable, so `max_blocks` does not apply.
    ///
    /// # Errors
    /// As [`Self::insert`], but `Full` only at the highest limit that a directory can have.
    fn load(&mut self, meta: &PartMeta, kv_layout: &KvLayout, place: NvmePlace) -> Result<Inserted> {
        debug_assert!(self.slab.cold().find(&meta.id.digest).is_none(), "a loaded block was folded before");
        let max_blocks = std::mem::replace(&mut self.limits.max_blocks, HIGHEST_LIMIT);
        let opened = self.open_or_make(meta, kv_layout, Instant(0), |slab, digest| slab.find(digest));
        let loaded =
            opened.map(|id| self.insert_part(id, meta, Placed::Lower(place), &RequestInfo::NONE, Instant(0), true));
        self.limits.max_blocks = max_blocks;
        loaded
    }

    /// Checks a part, and returns the entry of its block. If `find` returns none, the entry is new.
    fn open_or_make(
        &mut self,
        meta: &PartMeta,
        kv_layout: &KvLayout,
        now: Instant,
        find: impl FnOnce(&mut Slab, &Digest) -> Option<EntryId>,
    ) -> Result<EntryId> {
        kv_layout.check_part(meta.index, meta.id.group, meta.id.rank, u64::from(meta.len))?;
        if let Some(id) = find(&mut self.slab, &meta.id.digest) {
            return Ok(id);
        }
        self.check_room()?;
        let layout = self.layouts.intern(meta.handle, meta.tenant, kv_layout);
        Ok(self.make_entry(meta.id.digest, layout, meta.index, now))
    }

    fn insert_part(
        &mut self,
        id: EntryId,
        meta: &PartMeta,
        at: Placed,
        info: &RequestInfo,
        now: Instant,
        is_used: bool,
    ) -> Inserted {
        let (group, rank) = (meta.id.group, meta.id.rank);
        let others = (!self.slab[id].parts.is_empty()).then(|| self.promises().lifetime(&self.slab[id]));
        if let Some(known) = self.slab[id].parts.find(group, rank).cloned() {
            if known.version() == meta.version {
                let added = self.set_copy(&meta.id, meta.version, at);
                self.promises_mut().raise_durability(&meta.id, meta.version, meta.promise());
                let exists = Inserted::Exists { version: known.version(), durability: known.durability };
                return if added { Inserted::Stored } else { exists };
            }
            // The result promises the part that stays to the caller, so its promise is renewed.
            let durability = known.durability.min(meta.durability);
            self.promises_mut().renew(
                &meta.id,
                known.version(),
                Promise::new(durability, meta.retained_by, meta.lifetime),
            );
            return Inserted::Exists { version: known.version(), durability: known.durability };
        }
        let first = self.slab[id].parts.is_empty();
        if first {
            let tenant = self.layouts.get(self.slab[id].layout).tenant;
            self.slab[id].set_quota(self.quotas.of(tenant));
        }
        self.index_in_prefix(id, meta);
        let part = TrackedPart::new(group, rank, meta.version, meta.len, meta.durability, meta.retained_by);
        self.add_part(id, part.placed(at));
        self.promises_mut().promise_new(id, meta.promise(), others);
        if first {
            let weight = self.eviction().weight_of(id, info.priority.unwrap_or(Priority::Normal));
            let e = &mut self.slab[id];
            e.set_weight(weight);
            e.last_access = now;
            e.accesses = if is_used { e.accesses.saturating_add(1) } else { 0 };
        }
        self.after_change(id, None);
        if first {
            self.eviction_mut().tell_access(id, info, None, now);
        }
        self.eviction_mut().note_end(id);
        Inserted::Stored
    }

    /// The parts of a block, in (group, rank) order.
    pub fn parts(&self, digest: &Digest) -> impl Iterator<Item = Located> + '_ {
        self.parts_of(self.slab.peek(digest))
    }

    /// The same if the lease covers the block. Otherwise empty.
    pub fn leased_parts(&self, lease: LeaseId, digest: &Digest) -> impl Iterator<Item = Located> + '_ {
        let entry = self.slab.find(digest);
        self.parts_of(entry.filter(|id| self.leases.covers(lease, *id)).map(|id| Cow::Borrowed(&self.slab[id])))
    }

    fn parts_of<'a>(&'a self, entry: Option<Cow<'a, DirectoryEntry>>) -> impl Iterator<Item = Located> + 'a {
        let positions = entry.as_ref().map_or(0, |e| e.parts.positions());
        (0..positions).filter_map(move |n| entry.as_ref().and_then(|e| Some(self.located(e, e.parts.get(n)?))))
    }

    /// The location of a part, if it can be read.
    pub fn locate(&self, digest: &Digest, group: GroupId, rank: RankId) -> Option<Located> {
        let e = self.slab.peek(digest)?;
        Some(self.located(&e, e.parts.find(group, rank)?))
    }

    fn located(&self, e: &DirectoryEntry, p: &TrackedPart) -> Located {
        Located {
            id: PartId { digest: e.digest, group: p.group(), rank: p.rank() },
            version: p.version(),
            len: p.len(),
            durability: p.durability,
            retained_by: p.retained_by,
            slot: p.slot(),
            place: p.place(),
            handle: self.layouts.get(e.layout).handle,
            leased: e.leases > 0,
            accesses: e.accesses,
        }
    }

    /// Drops the copy in `slot`. If it was the last one, `reason` is recorded.
    pub fn drop_slot(&mut self, id: &PartId, slot: SlotRef, reason: MissReason) -> Dropped {
        self.drop_copy(id, Placed::Upper(slot), reason)
    }

    /// Drops the copy at `place`. If it was the last one, `reason` is recorded.
    pub fn drop_place(&mut self, id: &PartId, place: NvmePlace, reason: MissReason) -> Dropped {
        self.drop_copy(id, Placed::Lower(place), reason)
    }

    /// Makes a block unreadable at once, whatever its leases and durability. `None`: no part of it was readable.
    pub fn remove(&mut self, digest: &Digest, reason: MissReason) -> Option<Vec<Located>> {
        let id = self.slab.open(digest)?;
        let parts: Vec<_> = self.parts_of(Some(Cow::Borrowed(&self.slab[id]))).collect();
        if parts.is_empty() {
            return None;
        }
        Level::BOTH.into_iter().for_each(|level| self.take_copies(id, level, |_| true));
        self.after_change(id, Some(reason));
        Some(parts)
    }

    fn check_room(&self) -> Result<()> {
        if self.slab.len() >= self.limits.max_blocks {
            return Err(Error::new(ErrorKind::Full, "the directory has the maximum number of blocks")
                .with("max_blocks", self.limits.max_blocks));
        }
        Ok(())
    }

    fn make_entry(&mut self, digest: Digest, layout: LayoutId, index: u32, now: Instant) -> EntryId {
        self.layouts.enter(layout);
        let id = self.slab.insert(DirectoryEntry::new(digest, layout, index, now));
        self.promises_mut().note_pins(id);
        id
    }

    /// Sets the prefix index and the parent of an entry, unless they contradict existing entries.
    fn index_in_prefix(&mut self, id: EntryId, meta: &PartMeta) {
        let e = &mut self.slab[id];
        if e.parent != ParentLink::NONE {
            return;
        }
        // An entry without parts has the largest index that its children permit.
        e.index = e.index.min(meta.index);
        let (layout, index, now) = (e.layout, e.index, e.last_access);
        let Some(parent) = meta.parent.filter(|parent| index > 0 && *parent != meta.id.digest) else { return };
        let parent = match self.slab.open(&parent) {
            Some(parent) => parent,
            // If the directory is full, the block stays without a parent.
            None if self.check_room().is_err() => return,
            None => self.make_entry(parent, layout, index - 1, now),
        };
        let p = &mut self.slab[parent];
        if p.index >= index && p.parts.is_empty() && p.parent == ParentLink::NONE {
            p.index = index - 1;
        }
        if p.layout != layout || p.index >= index {
            return;
        }
        p.children += 1;
        for level in Level::BOTH {
            if self.slab[id].resident(level) {
                self.slab[parent].resident_children[level as usize] += 1;
            }
        }
        self.slab[id].parent = ParentLink::to_entry(parent);
        self.eviction_mut().note_end(parent);
    }

    fn drop_copy(&mut self, id: &PartId, at: Placed, reason: MissReason) -> Dropped {
        let Some(entry) = self.slab.open(&id.digest) else { return Dropped::None };
        let part = self.slab[entry].parts.find(id.group, id.rank);
        let Some(part) = part.filter(|part| part.is_at(at)) else { return Dropped::None };
        let has_both = Level::BOTH.iter().all(|level| part.on(*level));
        self.take_copies(entry, at.level(), |part| (part.group(), part.rank()) == (id.group, id.rank));
        let left = match at.level() {
            Level::Upper if has_both => Dropped::StillOnLower,
            Level::Lower if has_both => Dropped::StillOnUpper,
            _ if self.slab[entry].parts.is_empty() => Dropped::BlockGone,
            _ => Dropped::PartGone,
        };
        self.after_change(entry, Some(reason));
        left
    }

    /// Drops the copies on `level` of the parts for which `goes` is true, and the parts that have no other copy. Call
    /// [`Directory::after_change`] afterwards.
    fn take_copies(&mut self, id: EntryId, level: Level, mut goes: impl FnMut(&TrackedPart) -> bool) {
        let (parts, mut less) = (&mut self.slab[id].parts, Usage::default());
        parts.retain(|part| {
            if !part.on(level) || !goes(part) {
                return true;
            }
            *less.bytes_mut(level) += u64::from(part.len());
            part.drop_copy(level);
            if !part.is_stored() {
                less = less.plus(part.usage());
            }
            part.is_stored()
        });
        less.blocks = u64::from(less.parts > 0 && parts.is_empty());
        self.count(id, |usage| *usage = usage.minus(less));
    }

    fn add_part(&mut self, id: EntryId, part: TrackedPart) {
        let more = Usage { blocks: u64::from(self.slab[id].parts.is_empty()), ..part.usage() };
        self.count(id, |usage| *usage = usage.plus(more));
        let e = &mut self.slab[id];
        let rules = &self.layouts.get(e.layout).rules;
        let expected = rules.parts_at(e.index);
        if e.parts.is_empty() && rules.plain && expected > 1 && part.on(Level::Upper) {
            e.parts = TrackedParts::expecting(rules.ranks_at(e.index), expected);
        }
        e.parts.add(part, expected, !rules.plain);
    }

    /// Changes the usage of the namespace and of the quota of a block.
    fn count(&mut self, id: EntryId, change: impl Fn(&mut Usage)) {
        let e = &self.slab[id];
        self.layouts.count(e.layout, &change);
        self.quotas.count(e.quota(), &change);
    }

    /// Updates everything that depends on the parts of an entry: durability, residence, the child count of its parent,
    /// lists, and whether the entry itself stays. No other function does this.
    fn after_change(&mut self, id: EntryId, reason: Option<MissReason>) {
        let e = &mut self.slab[id];
        e.set(DirectoryEntry::DURABLE, e.durability() == Durability::Durable);
        for level in Level::BOTH {
            let e = &mut self.slab[id];
            let is = e.parts.iter().any(|p| p.on(level));
            if is == e.resident(level) {
                continue;
            }
            // A run before the entry is unfolded with the residence that the entry had.
            let parent = self.slab.parent(id);
            self.slab[id].set_resident(level, is);
            PooledDirectory(self).residence_changed(id, parent);
            if is {
                if let Some(parent) = parent {
                    self.slab[parent].resident_children[level as usize] += 1;
                }
                self.policy.on_insert(&mut self.slab, id, level);
            } else {
                self.policy.unlink(&mut self.slab, id, level);
                if let Some(parent) = parent {
                    self.child_left(parent, level);
                }
            }
        }
        // The block may have been kept because of a stronger durability, or because it had no copy on the lower level.
        for level in Level::BOTH {
            if self.slab[id].resident(level) {
                self.policy.on_unblocked(&mut self.slab, id, level);
            }
        }
        if self.slab[id].parts.is_empty() {
            self.eviction_mut().leave_seats(id);
            let e = &mut self.slab[id];
            e.parts = TrackedParts::None;
            reason.into_iter().for_each(|reason| e.set_gone(reason));
            // The next use of a block that has moved is seen by another node, so its absence here teaches nothing.
            let is_evicted =
                reason == Some(MissReason::Evicted) && !self.eviction().is_surplus_victim(&self.slab[id].digest);
            self.policy.on_evict(&mut self.slab, id, is_evicted);
            self.promises_mut().forget_lifetime(id);
            self.release_entry(id);
        } else {
            self.eviction_mut().refresh_spare(id);
        }
    }

    /// `parent` has one resident child less on `level`.
    fn child_left(&mut self, parent: EntryId, level: Level) {
        let p = &mut self.slab[parent];
        p.resident_children[level as usize] -= 1;
        if p.resident_children[level as usize] == 0 && p.resident(level) {
            self.policy.on_unblocked(&mut self.slab, parent, level);
        }
    }

    /// Removes an entry that has no parts, no children and no leases. Then does the same for its parent.
    fn release_entry(&mut self, id: EntryId) {
        let mut next = Some(id);
        while let Some(id) = next {
            let e = &self.slab[id];
            if !e.parts.is_empty() || e.children > 0 || e.leases > 0 {
                return;
            }
            let (parent, layout) = (e.parent.entry(), e.layout);
            self.layouts.leave(layout);
            self.slab.remove(id);
            if let Some(parent) = parent {
                self.slab[parent].children -= 1;
                self.eviction_mut().note_end(parent);
            }
            next = parent;
        }
    }
}
