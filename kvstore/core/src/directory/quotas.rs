//! Quotas of tenants, and from which tenant a block is evicted next.
//!
//! ```text
//! entry ── quota ─────> QuotaEntry   the blocks of a tenant with a quota, and their bytes
//!          └─ level ──> order        blocks that the policy compares: those of the tenant if its quota limits this level.
//!                                    All other blocks share order 0
//! ```
//! Each order has a share of its level: the quota, and for order 0 the bytes that the quotas leave. The next victim is in the
//! order that exceeds its share most, relative to the share. An order within its share loses nothing to others, even if nothing else
//! can be evicted. Until a tenant needs its quota, others can use the memory, except for blocks that cannot be evicted.
//!
//! The size of the level is not needed: when a block must be evicted, the bytes of all blocks are as many as fit.
//!
//! Hard partitions would waste unused quota, and a single order would need a search for each victim. An order's lists take up
//! to 1 MiB, which limits quotas to 64 tenants, and order 0 gets at least 1/16 of the level. All orders share one policy, whose
//! statistics describe how blocks are used and not who owns them.
//!
//! DRAM changes hands only in whole arena files, and a tenant can briefly exceed its quota by the parts that move between the
//! tiers. A changed quota moves its blocks in the background; under `lru`, their order is then arbitrary until they are used
//! again.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Deref;

use serde::{Deserialize, Serialize};

use crate::ids::TenantId;

use super::entry::{DirectoryEntry, EntryId, Level, MAX_QUOTAS, QuotaId};
use super::namespace_layout::Usage;
use super::{Directory, DirectoryQuotas};

/// An order that uses this part of its share can lose blocks. Less than 1, because of the precision of the numbers.
const FULL: f64 = 0.999_999;
/// Order 0 has at least one of this many equal shares of a level. If the quotas leave less, they count as smaller.
const MIN_COMMON_SHARE: u64 = 16;

/// The quota of a tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TenantQuota {
    /// The tenant.
    pub tenant: TenantId,
    /// Bytes on the upper and on the lower level: in DRAM and on NVMe. `None`: no quota there.
    pub bytes: [Option<u64>; 2],
}

impl TenantQuota {
    /// Whether the tenant has a quota on any level.
    pub fn is_set(&self) -> bool {
        self.bytes != [None; 2]
    }

    fn id(&self, place: usize) -> QuotaId {
        QuotaId::new(place, self.bytes.map(|bytes| bytes.is_some()))
    }
}

/// A tenant with a quota, and the usage of the blocks that count against it.
#[derive(Debug)]
struct QuotaEntry {
    quota: TenantQuota,
    id: QuotaId,
    usage: Usage,
}

/// The quotas of all tenants. See the module.
#[derive(Debug, Default)]
pub(super) struct Quotas {
    places: Vec<Option<QuotaEntry>>,
    /// Without quotas that were removed, but still have blocks.
    by_tenant: HashMap<TenantId, QuotaId>,
    /// Usage of all blocks without a quota.
    others: Usage,
}

impl Quotas {
    fn entries(&self) -> impl Iterator<Item = &QuotaEntry> {
        self.places.iter().flatten()
    }

    /// Whether no block counts against a quota.
    pub(super) fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// The quota of a tenant, against which its new blocks count.
    pub(super) fn of(&self, tenant: TenantId) -> QuotaId {
        self.by_tenant.get(&tenant).copied().unwrap_or_default()
    }

    fn find(&self, tenant: TenantId) -> Option<&QuotaEntry> {
        self.places.get(self.of(tenant).place()?)?.as_ref()
    }

    /// Changes the usage of the blocks with this quota.
    pub(super) fn count(&mut self, id: QuotaId, change: impl Fn(&mut Usage)) {
        match id.place().and_then(|place| self.places.get_mut(place)?.as_mut()) {
            Some(entry) => change(&mut entry.usage),
            None => change(&mut self.others),
        }
    }

    /// Usage of all blocks.
    pub(super) fn total(&self) -> Usage {
        self.entries().fold(self.others, |sum, entry| sum.plus(entry.usage))
    }

    /// Takes over new quotas. `false`: there is no place for some of them until the blocks of removed ones have moved.
    fn set(&mut self, quotas: &[TenantQuota]) -> bool {
        self.by_tenant.clear();
        for entry in self.places.iter_mut().flatten() {
            let new = quotas.iter().find(|new| new.tenant == entry.quota.tenant);
            // If a quota limits other levels than before, the blocks move to a new place.
            if let Some(new) = new.filter(|new| entry.id.place().is_some_and(|n| new.id(n) == entry.id)) {
                entry.quota = *new;
                self.by_tenant.insert(new.tenant, entry.id);
            }
        }
        self.forget_removed();
        let mut is_complete = true;
        for quota in quotas.iter().filter(|quota| quota.is_set()) {
            if self.by_tenant.contains_key(&quota.tenant) {
                continue;
            }
            let place = self.places.iter().position(Option::is_none).unwrap_or(self.places.len());
            if place == MAX_QUOTAS {
                is_complete = false;
                continue;
            }
            self.places.resize_with(self.places.len().max(place + 1), || None);
            let id = quota.id(place);
            self.places[place] = Some(QuotaEntry { quota: *quota, id, usage: Usage::default() });
            self.by_tenant.insert(quota.tenant, id);
        }
        is_complete
    }

    /// Frees the places of removed quotas whose blocks have moved.
    fn forget_removed(&mut self) {
        let by_tenant = &self.by_tenant;
        let is_current = |entry: &QuotaEntry| by_tenant.get(&entry.quota.tenant) == Some(&entry.id);
        for place in &mut self.places {
            place.take_if(|entry| entry.usage.blocks == 0 && !is_current(entry));
        }
        let used = self.places.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
        self.places.truncate(used);
    }

    /// Checks the usage of each quota against that of its entries.
    #[cfg(test)]
    pub(super) fn audit<'a>(&self, all: impl Iterator<Item = &'a DirectoryEntry>) {
        let mut usages: HashMap<Option<usize>, Usage> = HashMap::new();
        for e in all.filter(|e| !e.parts.is_empty()) {
            let sum = usages.entry(e.quota().place()).or_default();
            *sum = sum.plus(e.usage());
        }
        let mut of = |place| usages.remove(&place).unwrap_or_default();
        assert_eq!(of(None), self.others);
        self.entries().for_each(|entry| assert_eq!(of(entry.id.place()), entry.usage));
        assert!(usages.is_empty());
    }

    /// What the quotas leave of a level with this size to all tenants without one. `None`: no quota limits this level.
    fn common_share(&self, level: Level, capacity: u64) -> Option<u64> {
        let limited: Vec<_> = self.entries().filter_map(|e| e.quota.bytes[level as usize]).collect();
        let left = capacity.saturating_sub(limited.iter().fold(0, |sum: u64, bytes| sum.saturating_add(*bytes)));
        (!limited.is_empty()).then(|| left.max(capacity / MIN_COMMON_SHARE))
    }

    /// The share of an order in a level with this size, without its durable blocks. `None`: no quota limits it.
    pub(super) fn evictable_share(&self, order: usize, level: Level, capacity: u64) -> Option<u64> {
        let members = || self.entries().filter(|e| e.id.order(level) == order);
        let durable_bytes = members().map(|e| e.usage.durable_bytes).sum::<u64>();
        let (share, durable_bytes) = match order {
            0 => (self.common_share(level, capacity)?, durable_bytes + self.others.durable_bytes),
            _ => (members().next()?.quota.bytes[level as usize]?, durable_bytes),
        };
        Some(if level == Level::Lower { share.saturating_sub(durable_bytes) } else { share })
    }

    /// The orders of a level that have used their share. The one that exceeds it most comes first.
    pub(super) fn orders(&self, level: Level) -> Cow<'static, [usize]> {
        if self.places.is_empty() {
            return Cow::Borrowed(&[0]);
        }
        let limited = || self.entries().filter_map(|e| Some((e, e.quota.bytes[level as usize]? as f64)));
        let total = self.total().bytes(level);
        let quotas: f64 = limited().map(|(_, quota)| quota).sum();
        let scale = ((total - total / MIN_COMMON_SHARE) as f64 / quotas.max(1.0)).min(1.0);
        let common = total - limited().map(|(e, _)| e.usage.bytes(level)).sum::<u64>();
        let excess = |used: u64, share: f64| used as f64 / share.max(1.0);
        let mut orders = vec![(excess(common, total as f64 - quotas * scale), 0)];
        orders.extend(limited().map(|(e, quota)| (excess(e.usage.bytes(level), quota * scale), e.id.order(level))));
        orders.sort_by(|a, b| b.0.total_cmp(&a.0));
        orders.into_iter().filter(|(excess, _)| *excess >= FULL).map(|(_, order)| order).collect()
    }
}

impl DirectoryQuotas<&mut Directory> {
    /// Takes over the quotas of all tenants, at most [`MAX_QUOTAS`]. New blocks count against them at once. Then call
    /// [`DirectoryQuotas::move_to_quotas`] until all other blocks do too. `false`: call this function again after that, because there
    /// was no place for some of the quotas.
    pub fn set_quotas(&mut self, quotas: &[TenantQuota]) -> bool {
        self.0.quotas.set(quotas)
    }

    /// Moves the blocks among `count` entries from `cursor` on (0 at first) to the quota and the order of eviction of their
    /// tenant. Returns where the next slice begins. `None`: this was the last one.
    pub fn move_to_quotas(&mut self, cursor: u32, count: u32) -> Option<u32> {
        let end = cursor.saturating_add(count).min(self.0.slab.end());
        for id in cursor..end {
            let Some(e) = self.0.slab.live(id).filter(|e| !e.parts.is_empty()) else { continue };
            let quota = self.0.quotas.of(self.0.layouts.get(e.layout).tenant);
            if quota != e.quota() {
                self.move_entry(EntryId(id), quota);
            }
            if self.0.slab[EntryId(id)].leases > 0 {
                self.0.leases_mut().charge(EntryId(id));
            }
        }
        if end < self.0.slab.end() {
            return Some(end);
        }
        // Blocks that were unfolded meanwhile can have entries before the cursor.
        let blocks = |tenant| self.0.layouts.iter().filter(|l| l.tenant == tenant).map(|l| l.usage.blocks).sum::<u64>();
        let is_current = |entry: &QuotaEntry| self.0.quotas.of(entry.quota.tenant) == entry.id;
        if self.0.quotas.entries().any(|e| e.usage.blocks != if is_current(e) { blocks(e.quota.tenant) } else { 0 }) {
            return Some(0);
        }
        self.0.quotas.forget_removed();
        None
    }

    fn move_entry(&mut self, id: EntryId, quota: QuotaId) {
        let listed = Level::BOTH.map(|level| self.0.slab[id].seat[level as usize] != 0);
        for level in Level::BOTH {
            self.0.policy.unlink(&mut self.0.slab, id, level);
            if self.0.slab[id].has(DirectoryEntry::SPARE_LISTED[level as usize]) {
                self.0.eviction_mut().leave_spare(id, level);
            }
        }
        // The blocks of a run have the quota of the entry after them.
        let usage =
            self.0.slab.folded_before(&self.0.slab[id]).fold(self.0.slab[id].usage(), |sum, e| sum.plus(e.usage()));
        let e = &mut self.0.slab[id];
        self.0.quotas.count(e.quota(), |sum| *sum = sum.minus(usage));
        e.set_quota(quota);
        self.0.quotas.count(quota, |sum| *sum = sum.plus(usage));
        for level in Level::BOTH.into_iter().filter(|level| listed[*level as usize]) {
            self.0.policy.push(&mut self.0.slab, id, level, false);
        }
        self.0.eviction_mut().refresh_spare(id);
    }
}

impl<D: Deref<Target = Directory>> DirectoryQuotas<D> {
    /// Bytes that a tenant uses on a level, and its quota there. `None`: it has no quota there.
    pub fn quota(&self, tenant: TenantId, level: Level) -> Option<(u64, u64)> {
        let entry = self.0.quotas.find(tenant)?;
        Some((entry.usage.bytes(level), entry.quota.bytes[level as usize]?))
    }

    /// The bytes of a level with this size that a tenant can fill with blocks that are not evicted: its quota, or what the quotas
    /// leave to all tenants without one.
    pub fn share(&self, tenant: TenantId, level: Level, capacity: u64) -> u64 {
        let quota = self.quota(tenant, level).map(|(_, quota)| quota.min(capacity));
        quota.unwrap_or_else(|| self.common_share(level, capacity))
    }

    /// The same for all tenants without a quota together.
    pub fn common_share(&self, level: Level, capacity: u64) -> u64 {
        self.0.quotas.common_share(level, capacity).unwrap_or(capacity)
    }

    /// Bytes of the durable blocks of all tenants without a quota on the lower level.
    pub fn common_durable_bytes(&self) -> u64 {
        let limited = self.0.quotas.entries().filter(|e| e.quota.bytes[Level::Lower as usize].is_some());
        self.0.quotas.total().durable_bytes - limited.map(|e| e.usage.durable_bytes).sum::<u64>()
    }

    /// The quotas of all tenants, with the usage of their blocks.
    pub fn list(&self) -> Vec<(TenantQuota, Usage)> {
        let current = self.0.quotas.by_tenant.keys().filter_map(|tenant| self.0.quotas.find(*tenant));
        current.map(|entry| (entry.quota, entry.usage)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::testing::{audit, digest, directory, part, plain, put_for};
    use crate::directory::{EvictionBatch, VictimChoice};
    use crate::ids::Instant;
    use crate::ids::Version;
    use crate::part::{Lifetime, Promise};
    use crate::types::{Durability, MissReason, RetainedBy};

    const A: TenantId = TenantId(1);
    const B: TenantId = TenantId(2);

    fn quota(tenant: TenantId, upper: Option<u64>, lower: Option<u64>) -> TenantQuota {
        TenantQuota { tenant, bytes: [upper, lower] }
    }

    fn apply(dir: &mut Directory, quotas: &[TenantQuota]) {
        loop {
            let is_complete = dir.quotas_mut().set_quotas(quotas);
            let mut cursor = Some(0);
            while let Some(at) = cursor {
                cursor = dir.quotas_mut().move_to_quotas(at, 30);
                audit(dir);
            }
            if is_complete {
                return;
            }
        }
    }

    /// Evicts from the upper level until `blocks` are left, and returns how many each tenant has.
    fn evict_to(dir: &mut Directory, blocks: u64, owners: &[(u32, TenantId)]) -> [usize; 3] {
        while dir.totals().blocks > blocks {
            let victim = dir.eviction_mut().victim(Level::Upper, Instant(9)).unwrap();
            for part in victim.parts {
                dir.drop_slot(&part.id, part.slot.unwrap(), MissReason::Evicted);
            }
            audit(dir);
        }
        let left = |tenant| owners.iter().filter(|(n, of)| *of == tenant && dir.parts(&digest(*n)).count() > 0).count();
        [left(TenantId(0)), left(A), left(B)]
    }

    fn fill(dir: &mut Directory, counts: [u32; 3]) -> Vec<(u32, TenantId)> {
        let mut owners = Vec::new();
        for (tenant, count) in (0..).zip(counts) {
            for n in 0..count {
                owners.push((tenant * 1000 + n, TenantId(tenant)));
                put_for(dir, &plain(), TenantId(tenant), tenant * 1000 + n);
            }
        }
        owners
    }

    /// All blocks have 100 bytes.
    #[test]
    fn who_exceeds_its_share_most_loses_blocks_and_who_is_within_its_quota_none() {
        let mut dir = directory();
        let owners = fill(&mut dir, [20, 10, 10]);
        apply(&mut dir, &[quota(A, Some(1000), None), quota(B, Some(500), None)]);
        // The others may use what the quotas leave.
        assert_eq!(evict_to(&mut dir, 35, &owners), [20, 10, 5]);
        assert_eq!(evict_to(&mut dir, 20, &owners), [5, 10, 5]);
    }

    #[test]
    fn quotas_that_do_not_fit_leave_a_part_to_others_and_share_the_rest() {
        let mut dir = directory();
        let owners = fill(&mut dir, [20, 20, 20]);
        apply(&mut dir, &[quota(A, Some(20_000), None), quota(B, Some(10_000), None)]);
        assert_eq!(evict_to(&mut dir, 32, &owners), [2, 20, 10]);
    }

    /// No block is on the lower level, so a victim stays.
    fn victim_for(dir: &mut Directory, tenant: TenantId, level: Level) -> Option<crate::Digest> {
        let mut batch = EvictionBatch::new(level, 1);
        dir.eviction_mut().evict(&mut batch, VictimChoice::For(tenant), Instant(9));
        assert!(batch.parts.is_empty());
        batch.undecided.map(|victim| victim.digest)
    }

    #[test]
    fn a_tenant_with_a_quota_evicts_its_own_blocks() {
        let mut dir = directory();
        fill(&mut dir, [2, 2, 2]);
        apply(&mut dir, &[quota(B, Some(100), None)]);
        assert_eq!(dir.quotas().quota(B, Level::Upper), Some((200, 100)));
        assert_eq!((dir.quotas().quota(B, Level::Lower), dir.quotas().quota(A, Level::Upper)), (None, None));
        assert_eq!(victim_for(&mut dir, B, Level::Upper), Some(digest(2000)));
        assert!(victim_for(&mut dir, A, Level::Upper).is_some_and(|victim| victim != digest(2000)));
        assert_eq!(victim_for(&mut dir, B, Level::Lower), None);
    }

    #[test]
    fn a_tenant_within_its_quota_loses_nothing_even_if_nothing_else_can_be_evicted() {
        let mut dir = directory();
        fill(&mut dir, [20, 9, 0]);
        apply(&mut dir, &[quota(A, Some(1000), Some(1000))]);
        for n in 0..20 {
            let promise = Promise::new(Durability::Durable, RetainedBy::Caller, Lifetime::FOREVER);
            assert!(dir.promises_mut().raise_durability(&part(n, 0, 0), Version(1), promise).is_some());
        }
        assert_eq!(dir.eviction_mut().victim(Level::Upper, Instant(9)), None);
        assert!(victim_for(&mut dir, A, Level::Upper).is_some(), "for blocks of its own");
        assert_eq!(dir.quotas().common_durable_bytes(), 2000);
        let shares = [TenantId(0), A].map(|tenant| dir.quotas().share(tenant, Level::Lower, 1600));
        assert_eq!(shares, [600, 1000]);
        assert_eq!(dir.quotas().share(B, Level::Lower, 1008), 63, "a sixteenth at least");
    }

    /// Places of removed quotas are used again when their blocks have moved.
    #[test]
    fn quotas_can_change_while_all_places_are_used() {
        let mut dir = directory();
        let tenants: Vec<_> = (1..=2 * MAX_QUOTAS as u32).map(TenantId).collect();
        tenants.iter().for_each(|tenant| put_for(&mut dir, &plain(), *tenant, tenant.0));
        for (half, bytes) in [(0, [Some(1), None]), (1, [Some(1), Some(1)]), (1, [None, Some(1)]), (0, [Some(2), None])]
        {
            let half = &tenants[half * MAX_QUOTAS..][..MAX_QUOTAS];
            let quotas: Vec<_> = half.iter().map(|tenant| TenantQuota { tenant: *tenant, bytes }).collect();
            apply(&mut dir, &quotas);
            let mut now = dir.quotas().list();
            now.sort_by_key(|(quota, _)| quota.tenant);
            assert_eq!(now.iter().map(|(quota, _)| *quota).collect::<Vec<_>>(), quotas);
            assert!(now.iter().all(|(_, usage)| usage.blocks == 1), "{now:?}");
        }
        apply(&mut dir, &[]);
        assert_eq!((dir.quotas().list().len(), dir.totals().blocks), (0, tenants.len() as u64));
    }
}
