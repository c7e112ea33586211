//! Quotas of tenants. `kvkeep_core::directory` has them and chooses the blocks to evict.
//!
//! A tenant that stores more than its quota evicts its own blocks first. If it cannot evict any, because they are leased, pinned,
//! durable, or not on NVMe yet, the put waits and is then refused. Reads are never refused: they can exceed the quota in DRAM.
//! [`QuotaAccounts`] keeps the accounts. `DurableSpace` and the evictors of the two tiers enforce them.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kvkeep_core::directory::{Level, Usage};
use kvkeep_core::{Error, ErrorKind, Result, TenantId, TenantQuota};
use kvkeep_tiers::dram::{ArenaShare, QuotaRights};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::reservations::Reservations;
use super::storage::Storage;
use super::{NO_ROOM_RETRY, SLICE_KEYS};

/// How long a full quota is reported.
const REPORT_FULL: Duration = Duration::from_secs(300);
/// Quotas can count on this part of a tier. The rest is kept free, or taken by tables and headers.
const USABLE_PERCENT: u64 = 85;

fn usable(bytes: u64) -> u64 {
    bytes / 100 * USABLE_PERCENT
}

/// A tenant with a quota. The arrays have the values for DRAM and for NVMe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaUsage {
    /// The quota.
    pub quota: TenantQuota,
    /// Usage of its blocks.
    pub usage: Usage,
    /// Bytes that the tenant has evicted to stay within its quota, since the start.
    pub evicted_bytes: [u64; 2],
}

/// Compares what tenants use with their quotas.
pub struct QuotaAccounts {
    storage: Arc<Storage>,
    reservations: Arc<Mutex<Reservations>>,
    /// Size of the NVMe tier.
    nvme_bytes: u64,
    /// A tenant has a quota. Without one, no call checks it.
    any: AtomicBool,
    /// Bytes that tenants have evicted to stay within their quota, per level.
    evicted: Mutex<BTreeMap<TenantId, [u64; 2]>>,
    /// When a tenant last could not store a block on NVMe, because nothing in its quota can be evicted.
    refused: Mutex<BTreeMap<TenantId, Instant>>,
}

impl QuotaAccounts {
    pub(super) fn new(
        storage: &Arc<Storage>,
        reservations: &Arc<Mutex<Reservations>>,
        quotas: &[TenantQuota],
        nvme_bytes: u64,
    ) -> Arc<Self> {
        storage.directory.lock().leases_mut().set_capacity(lease_capacity(storage, nvme_bytes));
        limit_lending(storage, quotas);
        Arc::new(Self {
            storage: Arc::clone(storage),
            reservations: Arc::clone(reservations),
            nvme_bytes,
            any: AtomicBool::new(!quotas.is_empty()),
            evicted: Mutex::default(),
            refused: Mutex::default(),
        })
    }

    /// Takes over the quotas of all tenants. Only one call may run at a time.
    pub(super) async fn set(&self, quotas: &[TenantQuota], stopping: &CancellationToken) {
        limit_lending(&self.storage, quotas);
        loop {
            let is_complete = self.storage.directory.lock().quotas_mut().set_quotas(quotas);
            self.any.store(true, Ordering::Relaxed);
            let mut cursor = Some(0);
            while let Some(at) = cursor.filter(|_| !stopping.is_cancelled()) {
                cursor = self.storage.directory.lock().quotas_mut().move_to_quotas(at, SLICE_KEYS as u32);
                tokio::task::yield_now().await;
            }
            if is_complete || stopping.is_cancelled() {
                break;
            }
        }
        self.any.store(!quotas.is_empty(), Ordering::Relaxed);
    }

    /// All tenants with a quota.
    pub fn usage(&self) -> Vec<QuotaUsage> {
        let quotas = self.storage.directory.lock().quotas().list();
        let evicted = self.evicted.lock();
        let of = |tenant| evicted.get(&tenant).copied().unwrap_or_default();
        quotas.into_iter().map(|(quota, usage)| QuotaUsage { quota, usage, evicted_bytes: of(quota.tenant) }).collect()
    }

    /// Tenants that could not store a block on NVMe in the last minutes, because nothing in their quota can be evicted.
    pub fn full(&self) -> Vec<TenantId> {
        let mut refused = self.refused.lock();
        refused.retain(|_, at| at.elapsed() < REPORT_FULL);
        refused.keys().copied().collect()
    }

    /// The bytes that a tenant uses, and its quota. `None`: it has no quota there.
    pub fn quota(&self, tenant: TenantId, level: Level) -> Option<(u64, u64)> {
        if !self.any.load(Ordering::Relaxed) {
            return None;
        }
        let (used, quota) = self.storage.directory.lock().quotas().quota(tenant, level)?;
        let reserved = if level == Level::Upper { self.reservations.lock().of_tenant(tenant) } else { 0 };
        Some((used + reserved, quota))
    }

    /// The same if `len` more bytes exceed the quota.
    pub(super) fn exceeded(&self, tenant: TenantId, level: Level, len: u32) -> Option<(u64, u64)> {
        self.quota(tenant, level).filter(|(used, quota)| used + u64::from(len) > *quota)
    }

    /// Whether a tenant has a quota in DRAM.
    pub(super) fn has_dram_quota(&self, tenant: TenantId) -> bool {
        self.quota(tenant, Level::Upper).is_some()
    }

    /// Whose memory a tenant may take for `len` more bytes in DRAM. Tenants that use at most their quota keep theirs, and a quota is
    /// guaranteed if all of them fit into the tier.
    pub(super) fn dram_rights(&self, tenant: TenantId, len: u32) -> QuotaRights {
        if !self.any.load(Ordering::Relaxed) {
            return QuotaRights::default();
        }
        let quotas = self.storage.directory.lock().quotas().list();
        let is_within = |(quota, usage): &(TenantQuota, Usage)| quota.bytes[0].is_some_and(|b| usage.upper_bytes <= b);
        let all_bytes = quotas.iter().filter_map(|(quota, _)| quota.bytes[0]).fold(0, u64::saturating_add);
        QuotaRights {
            protected: quotas.iter().filter(|q| is_within(q)).map(|(quota, _)| quota.tenant).collect(),
            is_guaranteed: all_bytes <= usable(self.storage.arena.config().capacity_bytes)
                && self.quota(tenant, Level::Upper).is_some_and(|(used, quota)| used + u64::from(len) <= quota),
        }
    }

    /// The durable bytes in a tenant's share of NVMe, and its size: the quota, or what the quotas leave to all other tenants. `None`: no
    /// tenant has a quota there.
    pub(super) fn durable_share(&self, tenant: TenantId) -> Option<(u64, u64)> {
        if !self.any.load(Ordering::Relaxed) {
            return None;
        }
        let directory = self.storage.directory.lock();
        if let Some((_, bytes)) = directory.quotas().quota(tenant, Level::Lower) {
            let (_, usage) = directory.quotas().list().into_iter().find(|(quota, _)| quota.tenant == tenant)?;
            return Some((usage.durable_bytes, bytes));
        }
        let share = directory.quotas().common_share(Level::Lower, self.nvme_bytes);
        (share < self.nvme_bytes).then(|| (directory.quotas().common_durable_bytes(), share))
    }

    /// The bytes of a tier with this size that a tenant can fill with blocks that are not evicted.
    pub fn share(&self, tenant: TenantId, level: Level, capacity: u64) -> u64 {
        self.storage.directory.lock().quotas().share(tenant, level, capacity)
    }

    /// The part of the arena that the quotas leave to a tenant.
    pub(super) fn arena_share(&self, tenant: TenantId) -> ArenaShare {
        let capacity = self.storage.arena.config().capacity_bytes;
        if !self.any.load(Ordering::Relaxed) {
            return ArenaShare { tenant, bytes: capacity, owners: Vec::new() };
        }
        let quotas = self.storage.directory.lock().quotas().list();
        let in_dram = quotas.iter().filter(|(quota, _)| quota.bytes[Level::Upper as usize].is_some());
        let owners = in_dram.map(|(quota, _)| quota.tenant).collect();
        ArenaShare { tenant, bytes: self.share(tenant, Level::Upper, capacity), owners }
    }

    /// The tenant, the durable bytes and the size of each share of NVMe. All tenants without a quota have the last one.
    pub fn durable_shares(&self) -> Vec<(Option<TenantId>, u64, u64)> {
        let (directory, capacity) = (self.storage.directory.lock(), self.nvme_bytes);
        let quotas = directory.quotas();
        let own = quotas.list().into_iter().filter_map(|(quota, usage)| {
            Some((Some(quota.tenant), usage.durable_bytes, quota.bytes[Level::Lower as usize]?.min(capacity)))
        });
        own.chain([(None, quotas.common_durable_bytes(), quotas.common_share(Level::Lower, capacity))]).collect()
    }

    /// Sets the bytes that the tenants without a quota have pinned in DRAM and on NVMe, which their leases cannot use.
    pub fn set_common_pinned_bytes(&self, bytes: [u64; 2]) {
        self.storage.directory.lock().leases_mut().set_pinned_bytes(bytes);
    }

    /// Takes back the space of a tenant's quota in a full tier from leases that exceed their share by now. `false`: there are none.
    pub(super) fn revoke_excess_leases(&self, tenant: TenantId, level: Level) -> bool {
        if self.quota(tenant, level).is_none() {
            return false;
        }
        let capacity @ [dram_bytes, nvme_bytes] = lease_capacity(&self.storage, self.nvme_bytes);
        let mut directory = self.storage.directory.lock();
        // Gaps between leased parts and a full file system can make NVMe hold less than the leases have counted on.
        let held_bytes = directory.totals().lower_bytes;
        directory.leases_mut().set_capacity([dram_bytes, nvme_bytes.min(held_bytes)]);
        let has_revoked = directory.leases_mut().revoke_excess(level);
        directory.leases_mut().set_capacity(capacity);
        has_revoked
    }

    /// Takes back DRAM for a quota from the stalled writers of these tenants. `false`: they have none that can be taken.
    pub(super) fn end_stalled_reservations(&self, tenants: &HashSet<TenantId>, now: kvkeep_core::Instant) -> bool {
        if tenants.is_empty() {
            return false;
        }
        let ended = self.reservations.lock().end_stalled(tenants, now, SLICE_KEYS);
        self.storage.counters.reservations_abandoned.add(ended as u64);
        ended > 0
    }

    pub(super) fn count_evicted(&self, tenant: TenantId, level: Level, bytes: u64) {
        if bytes > 0 {
            self.evicted.lock().entry(tenant).or_default()[level as usize] += bytes;
        }
    }

    /// Records that a tenant could not store a block on NVMe.
    pub(super) fn note_refused(&self, tenant: TenantId) {
        self.refused.lock().insert(tenant, Instant::now());
    }
}

/// The bytes of each tier that quotas and leases divide among them.
fn lease_capacity(storage: &Storage, nvme_bytes: u64) -> [u64; 2] {
    // DRAM changes hands in whole files, so leased blocks may keep almost one file more than they fill.
    let arena = storage.arena.config();
    let dram_bytes = usable(arena.capacity_bytes).saturating_sub(arena.file_bytes()).max(1);
    [dram_bytes, if storage.nvme.is_some() { usable(nvme_bytes) } else { 0 }]
}

/// Confines the slots that clients use in place to the files that these quotas leave.
fn limit_lending(storage: &Storage, quotas: &[TenantQuota]) {
    let in_dram = || quotas.iter().filter_map(|quota| Some((quota.tenant, quota.bytes[Level::Upper as usize]?)));
    let left =
        in_dram().map(|(_, bytes)| bytes).fold(usable(storage.arena.config().capacity_bytes), u64::saturating_sub);
    storage.lending.set(&storage.arena, in_dram().map(|(tenant, _)| tenant).collect(), left);
}

pub(super) fn fits(len: u32, quota: u64) -> Result<()> {
    if u64::from(len) <= quota {
        return Ok(());
    }
    let message = "the part is larger than the quota of its tenant: raise the quota (kvkeep tenant set-quota)";
    Err(Error::new(ErrorKind::TooLarge, message).with("bytes", len).with("quota_bytes", quota))
}

pub(super) fn quota_error(kind: ErrorKind, message: &'static str, used: u64, quota: u64) -> Error {
    Error::new(kind, message).with("used_bytes", used).with("quota_bytes", quota).retry_after(NO_ROOM_RETRY)
}
