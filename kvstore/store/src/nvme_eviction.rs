//! Eviction from NVMe, when a write finds the tier or the quota of its tenant full. It uses the same policy as DRAM, but never
//! evicts `durable` parts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use kvkeep_core::directory::{Directory, EvictionBatch, Level, Located, VictimChoice};
use kvkeep_core::{ErrorKind, HistoryEvent, Instant, MissReason, Result, TenantId, Tier};

use super::clock::Clock;
use super::quotas::{QuotaAccounts, fits, quota_error};
use super::removal::{DroppedPart, Remover};
use super::storage::Storage;

/// NVMe is evicted in batches of this many bytes, with one index update for all of them. A batch is also
/// limited to a small share of the tier, because half of a batch is empty on average. A smaller one holds the directory's lock
/// longer for each block.
const NVME_EVICT_BYTES: u64 = 64 << 20;
/// This limit is one of this many equal shares of the tier.
const NVME_EVICT_SHARE: u64 = 64;
/// A batch also ends at this many parts, which limits the wait for the index.
const NVME_EVICT_PARTS: usize = 1024;

/// Bytes to evict from NVMe at once, if a tier or a quota has this size.
fn nvme_batch(size: u64) -> u64 {
    NVME_EVICT_BYTES.min(size / NVME_EVICT_SHARE)
}

/// Result of freeing space on NVMe.
pub(super) enum MadeRoom {
    /// This caller has evicted.
    Here,
    /// Another caller has evicted meanwhile: retry the write.
    Elsewhere,
    /// Nothing can be evicted.
    None,
}

/// Frees space on NVMe.
pub(super) struct NvmeEvictor {
    storage: Arc<Storage>,
    clock: Arc<Clock>,
    quotas: Arc<QuotaAccounts>,
    remover: Arc<Remover>,
    /// Size of the NVMe tier.
    nvme_bytes: u64,
    /// Lets one task at a time evict.
    turn: tokio::sync::Mutex<()>,
    made: AtomicU64,
    gap_bytes: AtomicU64,
    /// Where the search for prefixes to cut continues.
    cut_cursor: AtomicU32,
}

impl NvmeEvictor {
    pub(super) fn new(
        storage: &Arc<Storage>,
        clock: &Arc<Clock>,
        quotas: &Arc<QuotaAccounts>,
        remover: &Arc<Remover>,
        nvme_bytes: u64,
    ) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            clock: Arc::clone(clock),
            quotas: Arc::clone(quotas),
            remover: Arc::clone(remover),
            nvme_bytes,
            turn: tokio::sync::Mutex::default(),
            made: AtomicU64::new(0),
            gap_bytes: AtomicU64::new(0),
            cut_cursor: AtomicU32::new(0),
        })
    }

    /// Number of evictions that have freed space. Read it before a write is attempted.
    pub(super) fn made(&self) -> u64 {
        self.made.load(Ordering::Acquire)
    }

    /// Whether a tenant has a quota on NVMe.
    pub(super) fn has_quota(&self, tenant: TenantId) -> bool {
        self.quotas.quota(tenant, Level::Lower).is_some()
    }

    /// The bytes that were free when a part last found no space.
    pub(super) fn gap_bytes(&self) -> u64 {
        self.gap_bytes.load(Ordering::Relaxed)
    }

    /// Frees space on NVMe for a part that found none when `made` evictions had freed space. Only one caller evicts at a
    /// time. Otherwise all writers that found the device full would evict, which would empty it.
    pub(super) async fn make_nvme_room(&self, tenant: TenantId, len: u32, made: u64) -> MadeRoom {
        let _turn = self.turn.lock().await;
        if self.made() != made {
            return MadeRoom::Elsewhere;
        }
        let free_bytes = self.storage.nvme.as_ref().map_or(0, |nvme| nvme.usage().free_bytes);
        self.gap_bytes.store(free_bytes, Ordering::Relaxed);
        let bytes = nvme_batch(self.nvme_bytes).max(u64::from(len));
        // If nothing can be evicted of those who exceed their share, the tenant loses blocks of its own.
        if self.evict_nvme(VictimChoice::Any, bytes).await == 0
            && self.free_quota(tenant, bytes).await == 0
            && self.evict_nvme(VictimChoice::For(tenant), u64::from(len)).await == 0
        {
            return MadeRoom::None;
        }
        self.made.fetch_add(1, Ordering::Release);
        MadeRoom::Here
    }

    /// Frees space for the owner of a quota although the policy has no victim among the tenants that exceed their share. Returns how much.
    async fn free_quota(&self, tenant: TenantId, bytes: u64) -> u64 {
        if !self.has_quota(tenant) {
            return 0;
        }
        if self.quotas.revoke_excess_leases(tenant, Level::Lower) {
            let freed = self.evict_nvme(VictimChoice::Any, bytes).await;
            if freed > 0 {
                return freed;
            }
        }
        // The first round may begin in the middle of the directory.
        let mut cursor = self.cut_cursor.load(Ordering::Relaxed);
        let mut rounds = if cursor == 0 { 1 } else { 2 };
        while rounds > 0 {
            let (freed, dropped) = self.take_victims(1, |directory, batch, now| {
                cursor = directory.eviction_mut().cut_kept_prefixes(batch, cursor, now).unwrap_or(0);
            });
            if freed > 0 {
                self.cut_cursor.store(cursor, Ordering::Relaxed);
                self.remover.evict_copies(dropped).await;
                return freed + self.evict_nvme(VictimChoice::Any, bytes.saturating_sub(freed)).await;
            }
            rounds -= u32::from(cursor == 0);
            tokio::task::yield_now().await;
        }
        self.cut_cursor.store(0, Ordering::Relaxed);
        0
    }

    /// Frees at least `bytes` of NVMe, or as much as possible. Returns how many.
    async fn evict_nvme(&self, choice: VictimChoice, bytes: u64) -> u64 {
        let mut freed = 0;
        let mut dropped = Vec::new();
        while freed < bytes && dropped.len() < NVME_EVICT_PARTS {
            let (more_bytes, more) = self.take_victims(bytes - freed, |directory, batch, now| {
                directory.eviction_mut().evict(batch, choice, now)
            });
            if more.is_empty() {
                break;
            }
            freed += more_bytes;
            dropped.extend(more);
        }
        self.remover.evict_copies(dropped).await;
        freed
    }

    /// Removes the copies of a slice of victims from the directory, under one lock.
    fn take_victims(
        &self,
        bytes: u64,
        evict: impl FnOnce(&mut Directory, &mut EvictionBatch, Instant),
    ) -> (u64, Vec<DroppedPart>) {
        let mut batch = EvictionBatch::new(Level::Lower, bytes);
        let now = self.clock.policy();
        let mut directory = self.storage.directory.lock();
        evict(&mut directory, &mut batch, now);
        let mut journal = self.storage.journal.take_over(directory);
        let dropped = Vec::from_iter(batch.parts.into_iter().map(|(part, worth)| {
            let what = HistoryEvent::Evicted;
            let why = Some(MissReason::Evicted);
            let record = || journal.record(&part.id.digest, what, why, Tier::Nvme, worth);
            // A copy in DRAM stays.
            (Located { slot: None, ..part }, part.slot.is_none().then(record))
        }));
        drop(journal);
        self.storage.counters.evicted_parts.add(dropped.iter().filter(|(_, event)| event.is_some()).count() as u64);
        (batch.bytes, dropped)
    }

    /// Evicts blocks of a tenant from NVMe until `len` more bytes fit into its quota.
    ///
    /// # Errors
    /// `TooLarge` if the quota is smaller than the part; `Full` if nothing more can be evicted.
    pub(super) async fn keep_nvme_quota(&self, tenant: TenantId, len: u32) -> Result<()> {
        if self.quotas.exceeded(tenant, Level::Lower, len).is_none() {
            return Ok(());
        }
        let _turn = self.turn.lock().await;
        // Another task may have evicted enough in the meantime.
        while let Some((used, quota)) = self.quotas.exceeded(tenant, Level::Lower, len) {
            fits(len, quota)?;
            let excess = used + u64::from(len) - quota;
            let freed = self.evict_nvme(VictimChoice::For(tenant), excess.max(nvme_batch(quota))).await;
            self.quotas.count_evicted(tenant, Level::Lower, freed);
            if freed == 0 {
                self.quotas.note_refused(tenant);
                let message = "the tenant has used its quota on NVMe, and its blocks there are durable, pinned or leased: remove \
                               some, or raise the quota (kvkeep tenant set-quota)";
                return Err(quota_error(ErrorKind::Full, message, used, quota));
            }
        }
        Ok(())
    }
}
