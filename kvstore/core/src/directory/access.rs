//! Accesses, what the policy learns from them, and the hottest blocks.

use std::collections::HashSet;
use std::ops::Deref;

use super::policy::Access;
use super::policy::sage::fit::{Fit, Fitted};
use super::weight::Weight;
use crate::ids::{Digest, Instant};
use crate::types::{Priority, RequestInfo};

use super::entry::{EntryId, Level};
use super::{Directory, DirectoryEviction};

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

    /// While this is on, no fit becomes due. Simulations use it to learn less often than a server.
    pub fn postpone_fits(&mut self, is_on: bool) {
        self.0.policy.postpone_fits(is_on);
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

    /// The value that the policy gives a block, times its weight: hits per second per block of memory. The victim has the
    /// lowest value. `None`: the block is not stored, or the policy has no such value.
    pub fn index_value(&self, digest: &Digest, now: Instant) -> Option<f32> {
        self.0.policy.value(&*self.0.slab.peek(digest).filter(|e| !e.parts.is_empty())?, now)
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
