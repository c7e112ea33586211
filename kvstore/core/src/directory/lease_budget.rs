//! Keeps leases out of the space that quotas guarantee to other tenants.
//!
//! Tenants without a quota can borrow unused space, but a leased block cannot be evicted when the owner asks for that space. All their
//! leased blocks together must therefore fit into what the quotas leave of each level, beside their durable blocks and pinned sessions. A
//! lease that would exceed this covers only its first blocks. The others are still hits, which may be evicted before they are read.
//!
//! A block is charged once, however many leases cover it. On the upper level, only the parts that the lower one lacks are charged,
//! because the others can be demoted under a lease.
//!
//! Leases can still exceed a share that has shrunk since they were granted. They lose their excess only when a quota's owner finds no room.

use std::cmp::Reverse;
use std::ops::Deref;

use hashbrown::{HashMap, HashSet};

use super::entry::{DirectoryEntry, EntryId, Level, ORDERS, QuotaId};
use super::{Directory, DirectoryLeases};

/// What a leased block counts on each level, and against which quota.
#[derive(Clone, Copy)]
struct LeaseCharge {
    quota: QuotaId,
    bytes: [u64; 2],
}

impl LeaseCharge {
    /// `None`: the block has no parts.
    fn of(e: &DirectoryEntry) -> Option<Self> {
        let mut bytes = [0; 2];
        for part in e.parts.iter() {
            let len = u64::from(part.len());
            bytes[Level::Upper as usize] += if part.on(Level::Lower) { 0 } else { len };
            bytes[Level::Lower as usize] += len - part.durable_bytes();
        }
        // Pinned sessions are subtracted from the share as a whole.
        let bytes = Level::BOTH
            .map(|level| level as usize)
            .map(|n| if e.has(DirectoryEntry::PINNED[n]) { 0 } else { bytes[n] });
        (!e.parts.is_empty()).then(|| Self { quota: e.quota(), bytes })
    }
}

/// The leased bytes in each order of eviction. Nothing is charged while no tenant has a quota.
pub(super) struct LeaseBudget {
    /// The bytes of each level that quotas and leases can divide among them. 0: there is no limit.
    capacity: [u64; 2],
    /// The bytes of each level that the tenants without a quota have pinned for sessions.
    pinned: [u64; 2],
    charges: HashMap<EntryId, LeaseCharge>,
    by_order: Vec<[u64; 2]>,
    /// Blocks were once taken out of leases that had not ended.
    pub(super) has_revoked: bool,
}

impl LeaseBudget {
    pub(super) fn new() -> Self {
        Self {
            capacity: [0; 2],
            pinned: [0; 2],
            charges: HashMap::new(),
            by_order: vec![[0; 2]; ORDERS],
            has_revoked: false,
        }
    }

    fn change(&mut self, charge: LeaseCharge, with: impl Fn(u64, u64) -> u64) {
        for level in Level::BOTH {
            let sum = &mut self.by_order[charge.quota.order(level)][level as usize];
            *sum = with(*sum, charge.bytes[level as usize]);
        }
    }

    /// Removes the charge of a block, if it has one.
    pub(super) fn refund(&mut self, id: EntryId) {
        if !self.charges.is_empty()
            && let Some(charge) = self.charges.remove(&id)
        {
            self.change(charge, |sum, bytes| sum - bytes);
        }
    }

    /// Checks that only leased blocks are charged, and that the sums are right.
    #[cfg(test)]
    pub(super) fn audit(&self, slab: &super::slab::Slab) {
        let mut expected = Self::new();
        for (id, charge) in &self.charges {
            assert!(slab[*id].leases > 0);
            expected.change(*charge, |sum, bytes| sum + bytes);
        }
        assert_eq!(expected.by_order, self.by_order);
    }
}

impl DirectoryLeases<&mut Directory> {
    /// Sets the bytes of each level that quotas and leases can divide among them. 0: there is no limit.
    pub fn set_capacity(&mut self, bytes: [u64; 2]) {
        self.0.lease_budget.capacity = bytes;
    }

    /// Sets the bytes of each level that the tenants without a quota have pinned for sessions.
    pub fn set_pinned_bytes(&mut self, bytes: [u64; 2]) {
        self.0.lease_budget.pinned = bytes;
    }

    /// Charges a leased block to its present quota.
    pub(super) fn charge(&mut self, id: EntryId) {
        self.0.lease_budget.refund(id);
        if self.0.quotas.is_empty() {
            return;
        }
        if let Some(charge) = LeaseCharge::of(&self.0.slab[id]) {
            self.0.lease_budget.charges.insert(id, charge);
            self.0.lease_budget.change(charge, |sum, bytes| sum + bytes);
        }
    }

    /// Takes as many blocks out of their leases as exceed a share of this level, the ends of prefixes first. The leases themselves stay
    /// valid. `false`: all leases are within their shares.
    pub fn revoke_excess(&mut self, level: Level) -> bool {
        let mut revoked = HashSet::new();
        for order in &*self.0.quotas.orders(level) {
            let budget = &self.0.lease_budget;
            let mut excess = budget.by_order[*order][level as usize].saturating_sub(self.limit(*order, level));
            if excess == 0 {
                continue;
            }
            let charges = budget.charges.iter().filter(|(_, charge)| charge.quota.order(level) == *order);
            let charges =
                charges.map(|(id, charge)| (Reverse(self.0.slab[*id].index), *id, charge.bytes[level as usize]));
            let mut charges = Vec::from_iter(charges.filter(|(.., bytes)| *bytes > 0));
            charges.sort_unstable();
            for (_, id, bytes) in charges {
                if excess == 0 {
                    break;
                }
                excess = excess.saturating_sub(bytes);
                revoked.insert(id);
            }
        }
        let leases = self.0.leases.by_id.iter().filter(|_| !revoked.is_empty());
        let held = leases.flat_map(|(lease, state)| state.blocks.intersection(&revoked).map(|id| (*lease, *id)));
        let held = Vec::from_iter(held);
        held.iter().for_each(|(lease, id)| self.unhold(*lease, [*id]));
        self.0.lease_budget.has_revoked |= !held.is_empty();
        !held.is_empty()
    }
}

impl<D: Deref<Target = Directory>> DirectoryLeases<D> {
    /// The most bytes that leases may keep in an order of eviction.
    fn limit(&self, order: usize, level: Level) -> u64 {
        let budget = &self.0.lease_budget;
        let capacity = Some(budget.capacity[level as usize]).filter(|bytes| *bytes > 0);
        let Some(left) = capacity.and_then(|bytes| self.0.quotas.evictable_share(order, level, bytes)) else {
            return u64::MAX;
        };
        if order == 0 { left.saturating_sub(budget.pinned[level as usize]) } else { left }
    }

    /// How many of these blocks can be leased, from the first one on. [`usize::MAX`]: all.
    pub(super) fn leasable(&self, mut blocks: impl Iterator<Item = EntryId>) -> usize {
        if self.0.quotas.is_empty() {
            return usize::MAX;
        }
        let leased = self.0.lease_budget.by_order[0];
        let mut left = Level::BOTH.map(|level| self.limit(0, level).saturating_sub(leased[level as usize]));
        let exceeds = |id: EntryId| {
            let e = &self.0.slab[id];
            let Some(charge) = (e.leases == 0).then(|| LeaseCharge::of(e)).flatten() else { return false };
            // A tenant with a quota on a level borrows nothing there.
            Level::BOTH.into_iter().filter(|level| charge.quota.order(*level) == 0).any(|level| {
                let rest = left[level as usize].checked_sub(charge.bytes[level as usize]);
                left[level as usize] = rest.unwrap_or(0);
                rest.is_none()
            })
        };
        blocks.position(exceeds).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{ask, audit, digest, directory, plain, put_for, put_prefix};
    use super::super::{EvictionBatch, LookupOutcome, PrefixLookup, TenantQuota};
    use super::*;
    use crate::error::ErrorKind;
    use crate::ids::{Digest, Instant, LeaseId, TenantId};
    use crate::types::RequestInfo;

    const OWNER: TenantId = TenantId(7);

    /// Both levels have room for 16 blocks of 100 bytes, and a tenant without a quota has a prefix of 12.
    fn borrowed(is_on_lower: bool) -> Directory {
        let mut dir = directory();
        dir.leases_mut().set_capacity([1600; 2]);
        put_prefix(&mut dir, &plain(), 12, is_on_lower);
        dir
    }

    fn set_quota(dir: &mut Directory, bytes: [Option<u64>; 2]) {
        assert!(dir.quotas_mut().set_quotas(&[TenantQuota { tenant: OWNER, bytes }]));
        assert_eq!(dir.quotas_mut().move_to_quotas(0, u32::MAX), None);
        audit(dir);
    }

    fn digests(numbers: std::ops::Range<u32>) -> Vec<Digest> {
        numbers.map(digest).collect()
    }

    fn look_up(dir: &mut Directory, lease: u64) -> LookupOutcome {
        let mut lookup = PrefixLookup::new(&plain(), 12, false, Some(ask(1, b"", lease)));
        lookup.feed(dir, &digests(0..12), Instant(0)).unwrap();
        while lookup.settle(dir, &RequestInfo::NONE, Instant(2)) {}
        audit(dir);
        lookup.finish(|_| None)
    }

    fn lease(dir: &mut Directory, lease: u64, numbers: std::ops::Range<u32>) -> Vec<bool> {
        let request = ask(1, b"", lease);
        let granted = dir.leases_mut().lease(&request, &digests(numbers), &RequestInfo::NONE, Instant(0), Instant(2));
        audit(dir);
        granted.unwrap().1
    }

    #[test]
    fn a_lookup_reports_all_hits_and_leases_what_the_quotas_leave() {
        for (is_on_lower, bytes, leased) in [
            (false, [None, None], 12),
            (false, [Some(1100), None], 5),
            (false, [None, Some(900)], 7),
            (true, [Some(1100), None], 12),
            (true, [Some(1100), Some(900)], 7),
        ] {
            let mut dir = borrowed(is_on_lower);
            set_quota(&mut dir, bytes);
            for lease in [1, 2] {
                let found = look_up(&mut dir, lease);
                assert_eq!((found.prefix_blocks, found.leased_blocks), (12, leased), "{bytes:?}");
                assert_eq!(found.is_lease_limited, leased < 12);
            }
        }
    }

    #[test]
    fn the_share_returns_with_the_last_lease_of_a_block() {
        let mut dir = borrowed(false);
        set_quota(&mut dir, [Some(1400), None]);
        assert_eq!(lease(&mut dir, 1, 9..12), [true, true, false]);
        assert_eq!(lease(&mut dir, 2, 10..11), [true]);
        let found = look_up(&mut dir, 3);
        assert_eq!((found.prefix_blocks, found.lease, found.leased_blocks), (12, Some(LeaseId(3)), 0));
        let copy = dir.leases_mut().lease_for_copy(&ask(2, b"", 4), &digests(0..1), Instant(0));
        assert_eq!(copy.unwrap_err().kind(), ErrorKind::Throttled);
        put_for(&mut dir, &plain(), OWNER, 100);
        assert_eq!(lease(&mut dir, 5, 100..101), [true], "the owner of a quota borrows nothing");
        dir.leases_mut().release(LeaseId(1));
        assert_eq!(look_up(&mut dir, 3).leased_blocks, 1);
    }

    #[test]
    fn pinned_sessions_reduce_what_can_be_leased() {
        let mut dir = borrowed(false);
        set_quota(&mut dir, [Some(1100), None]);
        dir.leases_mut().set_pinned_bytes([300, 0]);
        assert_eq!(look_up(&mut dir, 1).leased_blocks, 2);
    }

    #[test]
    fn leases_that_are_older_than_a_quota_lose_only_their_excess() {
        let mut dir = borrowed(false);
        assert_eq!([1, 2].map(|lease| look_up(&mut dir, lease).leased_blocks), [12; 2]);
        set_quota(&mut dir, [Some(1100), None]);
        assert!(!dir.leases_mut().revoke_excess(Level::Lower));
        assert!(dir.leases_mut().revoke_excess(Level::Upper));
        assert!(!dir.leases_mut().revoke_excess(Level::Upper));
        audit(&dir);
        for lease in [LeaseId(1), LeaseId(2)] {
            assert!((0..12).all(|n| dir.leases().lease_holds(lease, &digest(n)) == (n < 5)));
        }
    }

    #[test]
    fn a_lease_on_the_end_of_a_prefix_does_not_keep_the_blocks_before_it_from_a_quota() {
        let mut dir = borrowed(true);
        set_quota(&mut dir, [None, Some(900)]);
        assert_eq!(lease(&mut dir, 1, 11..12), [true]);
        assert_eq!(dir.eviction_mut().victim(Level::Lower, Instant(3)), None);
        let mut batch = EvictionBatch::new(Level::Lower, u64::MAX);
        assert_eq!(dir.eviction_mut().cut_kept_prefixes(&mut batch, 0, Instant(3)), None);
        audit(&dir);
        assert_eq!(Vec::from_iter(batch.parts.iter().map(|(part, _)| part.id.digest)), [digest(10)]);
        assert_eq!(dir.eviction_mut().victim(Level::Lower, Instant(3)).map(|victim| victim.digest), Some(digest(9)));
    }
}
