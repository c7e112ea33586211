//! Accesses, victims, and the hottest blocks.

use std::collections::HashSet;
use std::ops::Deref;

use super::policy::sage::fit::{Fit, Fitted};
use super::policy::{Access, Leased};
use super::weight::Weight;
use crate::ids::{Digest, Instant, TenantId};
use crate::types::{MissReason, Priority, RequestInfo};

use super::entry::{DirectoryEntry, EntryId, Level, TrackedPart};
use super::namespace_layout::Need;
use super::{Directory, DirectoryEviction, Located, Placed, PooledDirectory};

/// The next block to evict from a level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Victim {
    /// The block.
    pub digest: Digest,
    /// There is a lease over it. This occurs only on the upper level, as a last resort, and only if the lower level has all
    /// parts.
    pub leased: bool,
    /// Only the spare parts of the block are dropped; its other parts stay.
    pub spare: bool,
    /// The block is evicted from the upper level, and the lower one has the block after it. That one is of no use without this
    /// one, so the lower level should have both.
    pub continues_below: bool,
    /// The parts to drop. All of them have a copy on the requested level.
    pub parts: Vec<Located>,
}

impl DirectoryEviction<&mut Directory> {
    /// Counts an access: one per request and block, at a lease, get or touch. `false`: the block is not stored.
    pub fn access(&mut self, digest: &Digest, info: &RequestInfo, now: Instant) -> bool {
        match self.0.slab.open(digest).filter(|id| !self.0.slab[*id].parts.is_empty()) {
            Some(id) => {
                self.access_entry(id, info, now);
                true
            }
            None => false,
        }
    }

    pub(super) fn access_entry(&mut self, id: EntryId, info: &RequestInfo, now: Instant) {
        let e = &mut self.0.slab[id];
        let last = e.last_access;
        self.0.reused += u64::from(e.accesses == 0);
        e.accesses = e.accesses.saturating_add(1);
        e.last_access = last.max(now);
        self.tell_access(id, info, Some(last), now);
    }

    /// Reports an access to the policy. The entry is already updated.
    pub(super) fn tell_access(&mut self, id: EntryId, info: &RequestInfo, last: Option<Instant>, now: Instant) {
        let e = &self.0.slab[id];
        let tail = self.0.layouts.get(e.layout).rules.ends_within(info.input_tokens, e.index);
        let weight = info.priority.map(|priority| self.weight_of(id, priority));
        self.0.policy.access(&mut self.0.slab, id, &Access { info, now, last, tail, weight });
    }

    /// Passes a hint of a client to the policy ([`RequestInfo::hint`] and the priority, with session and client). It does
    /// not count as an access. `false`: the block is not stored.
    pub fn hint(&mut self, digest: &Digest, info: &RequestInfo, now: Instant) -> bool {
        let Some(id) = self.0.slab.open(digest).filter(|id| !self.0.slab[*id].parts.is_empty()) else { return false };
        let weight = info.priority.map(|priority| self.weight_of(id, priority));
        self.0.policy.hint(&mut self.0.slab, id, info, weight, now);
        true
    }

    /// Loads the learned state of an earlier run. `false`: the bytes cannot be used (cut off, damaged, of another version or
    /// policy), and the state of the policy is unchanged.
    pub fn load_learned(&mut self, bytes: &[u8]) -> bool {
        self.0.policy.load(bytes)
    }

    /// Declares that the caller will call [`DirectoryEviction::begin_fit`] regularly. Then no other call has to learn, which takes
    /// milliseconds. If the caller does not do so, the policy learns late, in an arbitrary call.
    pub fn fit_elsewhere(&mut self) {
        self.0.policy.fit_elsewhere();
    }

    /// The observations from which the policy should learn, if a fit is due. [`Fit::run`] needs no lock; pass its result to
    /// [`DirectoryEviction::end_fit`].
    pub fn begin_fit(&mut self) -> Option<Fit> {
        self.0.policy.begin_fit()
    }

    /// Replaces the order of eviction with the learned one.
    pub fn end_fit(&mut self, fitted: Fitted) {
        self.0.policy.end_fit(fitted);
    }

    /// The next block to evict from `level`; `None`: nothing can be evicted. Until the caller drops its copies or defers it,
    /// the result stays the same.
    ///
    /// Prefixes that another node has taken over are evicted first, then spare parts, then the leaves that the policy chooses. A durable block is never evicted from the
    /// lower level, and is evicted from the upper level only after it is on the lower one. A leased block is never evicted
    /// from the lower level. It is evicted from the upper one only if nothing else is left and the lower level has all its
    /// parts.
    pub fn victim(&mut self, level: Level, now: Instant) -> Option<Victim> {
        self.next_victim(level, now, Leased::PassOver)
    }

    /// The same for a caller that can wait: also returns `None` if the next block in order is leased. The block after it is
    /// more valuable.
    pub fn victim_in_turn(&mut self, level: Level, now: Instant) -> Option<Victim> {
        self.next_victim(level, now, Leased::WaitFor)
    }

    fn next_victim(&mut self, level: Level, now: Instant, leased: Leased) -> Option<Victim> {
        let orders = self.0.quotas.orders(level);
        self.victim_in(&orders, level, now, leased)
    }

    /// The next block to evict from the first of these orders that has one.
    pub(super) fn victim_in(&mut self, orders: &[usize], level: Level, now: Instant, leased: Leased) -> Option<Victim> {
        if let Some(id) = self.surplus_victim(orders, level) {
            return Some(Victim { continues_below: false, ..self.as_victim(id, level, false) });
        }
        for order in orders {
            let (id, spare) = match self.spare_victim(*order, level) {
                Some(id) => (Some(id), true),
                None => (PooledDirectory(self.0).victim(*order, level, now, leased), false),
            };
            if let Some(id) = id {
                return Some(self.as_victim(id, level, spare));
            }
            if leased == Leased::WaitFor && self.0.policy.first(*order, level).is_some() {
                return None;
            }
        }
        if level == Level::Lower || leased == Leased::WaitFor {
            return None;
        }
        let id = orders.iter().find_map(|order| self.0.policy.leased(*order).victim(&mut self.0.slab))?;
        Some(self.as_victim(id, level, false))
    }

    /// Drops the copies of a victim of `level` in one change. The directory must not have changed since the victim was chosen.
    pub fn evict(&mut self, victim: &Victim, level: Level) {
        let Some(entry) = self.0.slab.find(&victim.digest) else { return };
        for part in victim.parts.iter().rev() {
            let at = match level {
                Level::Upper => part.slot.map(Placed::Upper),
                Level::Lower => part.place.map(Placed::Lower),
            };
            if let Some(at) = at {
                self.0.take_copy(entry, &part.id, at);
            }
        }
        self.0.after_change(entry, Some(MissReason::Evicted));
    }

    /// Skips this victim for now, because it is pinned or being written to the lower level. Other blocks are evicted first.
    pub fn defer(&mut self, digest: &Digest, level: Level) {
        self.defer_surplus(digest, level);
        let Some(id) = self.0.slab.find(digest) else { return };
        // Its spare parts are then evicted with the whole block, or after the next change of the block.
        if self.0.slab[id].has(DirectoryEntry::SPARE_LISTED[level as usize]) {
            self.leave_spare(id, level);
        } else if self.0.slab[id].resident(level) {
            self.0.policy.defer(&mut self.0.slab, id, level);
        }
    }

    /// The next block to evict from `level` for more blocks of a tenant: one of its own, or of all tenants without a quota if it has
    /// none. `None`: nothing of these can be evicted.
    pub fn victim_of(&mut self, tenant: TenantId, level: Level, now: Instant) -> Option<Victim> {
        self.victim_in(&[self.0.quotas.of(tenant).order(level)], level, now, Leased::PassOver)
    }
}

impl<D: Deref<Target = Directory>> DirectoryEviction<D> {
    /// The weight of an entry, from its compute cost and a priority.
    pub(super) fn weight_of(&self, id: EntryId, priority: Priority) -> Weight {
        let e = &self.0.slab[id];
        Weight::new(self.0.layouts.get(e.layout).rules.cost(e.index), priority)
    }

    /// The learned state of the policy, as bytes for [`DirectoryEviction::load_learned`] after a restart. Empty if the policy does
    /// not learn.
    pub fn learned(&self) -> Vec<u8> {
        self.0.policy.save()
    }

    /// Number of evicted blocks that the policy remembers.
    pub fn ghosts(&self) -> usize {
        self.0.policy.ghosts()
    }

    /// A block that can be dropped from the upper level before its memory is needed: its session has ended, its client's
    /// hints were never wrong, and the lower level has the block. It stays until the caller drops its copies. Leased and
    /// pinned blocks are not returned.
    pub fn finished_victim(&self) -> Option<Victim> {
        let id = self.0.policy.finished(&self.0.slab, Level::Upper, &|id| self.0.slab[id].saved())?;
        Some(self.as_victim(id, Level::Upper, false))
    }

    /// The value that the policy gives a block, times its weight: hits per second per block of memory. The victim has the
    /// lowest value. `None`: the block is not stored, or the policy has no such value.
    pub fn index_value(&self, digest: &Digest, now: Instant) -> Option<f32> {
        self.0.policy.value(&*self.0.slab.peek(digest).filter(|e| !e.parts.is_empty())?, now)
    }

    fn as_victim(&self, id: EntryId, level: Level, spare: bool) -> Victim {
        let e = &self.0.slab[id];
        let layout = self.0.layouts.get(e.layout);
        let goes = |p: &&TrackedPart| {
            p.on(level) && !(spare && layout.rules.groups[usize::from(p.group().0)].need == Need::All)
        };
        Victim {
            digest: e.digest,
            leased: e.leases > 0,
            spare,
            continues_below: level == Level::Upper && !spare && e.resident_children[Level::Lower as usize] > 0,
            parts: e.parts.as_slice().iter().filter(goes).map(|p| self.0.located(e, p)).collect(),
        }
    }

    /// At most `most` blocks of `level`, hottest first and parents always before their children. This is the order in which
    /// the warm set should be loaded. Folded blocks are left out.
    pub fn hottest(&self, level: Level, most: usize) -> Vec<Digest> {
        let mut out = Vec::new();
        let mut seen = HashSet::new();
        let mut prefix = Vec::new();
        self.0.policy.hottest(&self.0.slab, level, &mut |id| {
            let mut next = Some(id);
            while let Some(id) = next.filter(|id| seen.insert(*id)) {
                prefix.push(id);
                next = self.0.slab.ancestor(id);
            }
            let resident = prefix.drain(..).rev().map(|id| &self.0.slab[id]).filter(|e| e.resident(level));
            out.extend(resident.map(|e| e.digest).take(most - out.len()));
            out.len() < most
        });
        out
    }
}
