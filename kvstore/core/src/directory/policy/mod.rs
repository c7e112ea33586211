//! Eviction policies. The directory has the facts (entries, prefixes, leases, durabilities); a policy chooses the next block
//! to evict.
//!
//! - [`sage`]: learns how long blocks of each kind stay unused before they are used again, and evicts leaves first.
//! - [`lru`]: evicts the least recently used leaf.
//!
//! The lists of a policy use two links in each entry, one per level. A policy also has a byte per entry and level (which
//! list), and three more bytes per entry. It is called for every change that affects its order.

mod last_resort;
pub(crate) mod lru;
pub(crate) mod sage;

use std::time::Duration;

use crate::directory::entry::{DirectoryEntry, EntryId, Level};
use crate::directory::slab::Slab;
use crate::ids::{Digest, Instant};
use crate::types::RequestInfo;

use self::last_resort::LastResort;
use self::sage::fit::{Fit, Fitted};
use super::weight::Weight;

/// Why a block cannot be evicted from a level now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// It must stay: it is not a leaf of the level, a session pins it there, or it is durable and the lower level has no other
    /// copy.
    Kept,
    /// Only a lease prevents the eviction.
    Leased,
}

/// Why `id` cannot be evicted from `level`; `None`: it can.
pub(crate) fn obstacle(slab: &Slab, id: EntryId, level: Level) -> Option<Obstacle> {
    let e = &slab[id];
    if e.resident_children[level as usize] > 0
        || e.has(DirectoryEntry::PINNED[level as usize])
        || e.has(DirectoryEntry::DURABLE) && (level == Level::Lower || !e.saved())
    {
        Some(Obstacle::Kept)
    } else {
        (e.leases > 0).then_some(Obstacle::Leased)
    }
}

/// The behaviour of an eviction whose next victim is leased.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Leased {
    /// Evict other blocks instead. Evict this one only as a last resort.
    PassOver,
    /// Evict nothing.
    WaitFor,
}

/// An access, as a policy gets it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Access<'a> {
    /// Facts about the request.
    pub info: &'a RequestInfo,
    /// The time, on the clock of the policy.
    pub now: Instant,
    /// The access before this one. `None`: this is the commit of the block's first part.
    pub last: Option<Instant>,
    /// The prompt ends in this block and does not fill it.
    pub tail: bool,
    /// The weight of the block from now on; `None`: unchanged.
    pub weight: Option<Weight>,
}

/// Values of the policy's byte per level in an entry. Other values are for entries in the order of eviction.
const PARKED: u8 = 0;
const LEASED: u8 = 255;
const DEFERRED: u8 = 254;

/// Whether a block was skipped as a victim, and returns to the order with its next change.
pub(crate) fn is_deferred(e: &DirectoryEntry) -> bool {
    e.seat.contains(&DEFERRED)
}

/// An order of eviction. All calls pass entries that are resident on the given level. `on_insert` is the first call for an
/// entry.
///
/// If a block is next in order but something prevents its eviction, it is removed from its list (*parked*) until the obstacle
/// ends.
///
/// There are several orders: one for each quota, and order 0 for all other blocks. [`DirectoryEntry::order`] is that of an entry.
pub(crate) trait Policy: Send + Sync {
    /// Adds an entry that is in no list to the order: at the young end, or with `oldest` at the old end.
    fn push(&mut self, slab: &mut Slab, id: EntryId, level: Level, oldest: bool);

    /// Removes `id` from its list, if it is in one. Also called when `id` is not resident on `level` any more.
    fn unlink(&mut self, slab: &mut Slab, id: EntryId, level: Level);

    /// The first entry of an order.
    fn first(&self, order: usize, level: Level) -> Option<EntryId>;

    /// Leased entries that were first in an order.
    fn leased(&mut self, order: usize) -> &mut LastResort;

    /// `count` blocks were loaded straight into a run, each with the class and the last access of `like`.
    fn on_run_loaded(&mut self, _like: &DirectoryEntry, _count: u32) {}

    /// Loads what the first commit of these blocks will read into the processor's cache.
    fn warm(&self, _digests: &[Digest]) {}

    /// `id` has become resident on `level`.
    fn on_insert(&mut self, slab: &mut Slab, id: EntryId, level: Level);

    /// `id` was accessed. Its last access and its count are already updated. Also called for the commit of its first part,
    /// after `on_insert`.
    fn access(&mut self, slab: &mut Slab, id: EntryId, access: &Access<'_>);

    /// An obstacle to the eviction of `id` has ended: its last resident child or its last lease is gone, or it now has a
    /// copy on the lower level.
    fn on_unblocked(&mut self, slab: &mut Slab, id: EntryId, level: Level) {
        let ready = match (slab[id].seat[level as usize], obstacle(slab, id, level)) {
            (PARKED | LEASED | DEFERRED, None) => true,
            // Until now its children prevented the eviction. Put it back into the order, so that it reaches the last resort
            // when it is next.
            (PARKED, Some(Obstacle::Leased)) => level == Level::Upper,
            _ => false,
        };
        if ready {
            self.unlink(slab, id, level);
            self.push(slab, id, level, true);
        }
    }

    /// `id` was removed from its last tier: `evicted` by this policy, or for another reason.
    fn on_evict(&mut self, _slab: &mut Slab, _id: EntryId, _evicted: bool) {}

    /// What the policy knows about the uses of a block, in a form that other nodes understand. 0: nothing.
    fn history(&self, _entry: &DirectoryEntry) -> u32 {
        0
    }

    /// Replaces this knowledge with that of another node. It may be invalid.
    fn adopt_history(&mut self, _slab: &mut Slab, _id: EntryId, _history: u32) {}

    /// Another node has stored the block whose digest begins with these eight bytes. Returns its history with this use, if the
    /// policy remembers it.
    fn stored_elsewhere(&mut self, _print: u64, _now: Instant) -> Option<u32> {
        None
    }

    /// Replaces the observations of other nodes.
    fn learn_from(&mut self, _peers: sage::PeerObservations) {}

    /// Updates an order to the time of a search for victims.
    fn update(&mut self, _slab: &mut Slab, _order: usize, _level: Level, _now: Instant) {}

    /// The next entry to evict, without the last resort. It stays in its list, so a second call without changes in between
    /// returns the same entry. `leased` says what to do if it is leased.
    fn victim(&mut self, slab: &mut Slab, order: usize, level: Level, now: Instant, leased: Leased) -> Option<EntryId> {
        self.update(slab, order, level, now);
        while let Some(id) = self.first(order, level) {
            let Some(kept) = obstacle(slab, id, level) else { return Some(id) };
            if kept == Obstacle::Leased && leased == Leased::WaitFor {
                return None;
            }
            self.unlink(slab, id, level);
            if kept == Obstacle::Leased && level == Level::Upper {
                self.leased(order).push(slab, id);
            }
        }
        None
    }

    /// Skips `id` for now: other entries are evicted first. This does not count as an access.
    fn defer(&mut self, slab: &mut Slab, id: EntryId, level: Level) {
        let leased = slab[id].seat[level as usize] == LEASED;
        self.unlink(slab, id, level);
        if leased {
            let order = slab[id].order(level);
            self.leased(order).push(slab, id);
        } else {
            self.push_deferred(slab, id, level);
        }
    }

    /// Adds a deferred entry that is in no list.
    fn push_deferred(&mut self, slab: &mut Slab, id: EntryId, level: Level) {
        self.push(slab, id, level, false);
    }

    /// Passes a hint of the client of a resident `id`, and its new weight. This does not count as an access.
    fn hint(&mut self, _slab: &mut Slab, _id: EntryId, _info: &RequestInfo, _weight: Option<Weight>, _now: Instant) {}

    /// An evictable entry whose session has certainly ended and that `wanted` accepts. It stays in its list.
    fn finished(&self, _slab: &Slab, _level: Level, _wanted: &dyn Fn(EntryId) -> bool) -> Option<EntryId> {
        None
    }

    /// The current value of a resident block, in hits per second per block of memory at a weight of 1. `None`: the policy has
    /// no such value.
    fn value(&self, _entry: &DirectoryEntry, _now: Instant) -> Option<f32> {
        None
    }

    /// The learned state, to be loaded after a restart. Empty if the policy does not learn.
    fn save(&self) -> Vec<u8> {
        Vec::new()
    }

    /// Replaces the learned state with one from an earlier run. `false`: the bytes cannot be used, and nothing has changed.
    fn load(&mut self, _bytes: &[u8]) -> bool {
        false
    }

    /// Declares that the caller will call [`Policy::begin_fit`] regularly and learn outside of the policy.
    fn fit_elsewhere(&mut self) {}

    /// While this is on, no fit becomes due.
    fn postpone_fits(&mut self, _is_on: bool) {}

    /// The observations to learn from, if a fit is due.
    fn begin_fit(&mut self) -> Option<Fit> {
        None
    }

    /// Takes over the result of [`Policy::begin_fit`].
    fn end_fit(&mut self, _fitted: Fitted) {}

    /// Number of evicted blocks that the policy remembers.
    fn ghosts(&self) -> usize {
        0
    }

    /// The value that a block will have which somebody has used this long ago on another node, and nobody on this one.
    fn value_of_new(&self, _idle: Duration) -> Option<f32> {
        None
    }

    /// Visits the entries of an order, in the order of eviction. Some of them cannot be evicted now.
    fn coldest(&self, slab: &Slab, order: usize, level: Level, visit: &mut dyn FnMut(EntryId) -> bool);

    /// Visits the entries of all orders that can be evicted some day, most valuable first. The parent of an entry may be missing.
    fn hottest(&self, slab: &Slab, level: Level, visit: &mut dyn FnMut(EntryId) -> bool);
}
