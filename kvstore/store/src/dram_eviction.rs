//! Eviction from DRAM: ahead of demand, and on demand if a put finds no free slot. `dram_victims` drops the copies, and `dram_reclaim`
//! passes memory on to another tenant or slot size.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvkeep_core::directory::{Level, Located, VictimChoice};
use kvkeep_core::{Digest, Error, ErrorKind, NamespaceId, Result, SlotRef, TenantId};
use kvkeep_tiers::dram::{NoRoom, NoRoomReason, Purpose, ReclaimHint, Reserved};
use tokio::sync::Notify;

use super::clock::Clock;
use super::config::DramSection;
use super::dram_reclaim::{DramReclaimer, Reclaimed, SlotNeed};
use super::dram_victims::DramVictims;
use super::hidden_slots::HiddenSlots;
use super::quotas::{QuotaAccounts, fits, quota_error};
use super::storage::Storage;
use super::tasks::Tasks;
use super::types::VICTIMS_PER_SLICE;
use super::write_queue::WriteQueue;
use super::{NO_ROOM_RETRY, SLICE_KEYS};

/// How long to wait for free memory before checking again.
const ROOM_POLL: Duration = Duration::from_millis(5);
/// Longest time that a read waits for a free slot.
const MAX_READ_ROOM_WAIT: Duration = Duration::from_millis(500);
/// Most evictions of a put or read after its deadline. Others may take the memory that it frees.
const MAX_LATE_EVICTIONS: u32 = 32;
/// Interval at which the watermarks are checked even if nothing wakes the evictor.
const WATERMARK_POLL: Duration = Duration::from_millis(100);

/// Keeps DRAM free, and hands out its slots.
pub struct DramEvictor {
    storage: Arc<Storage>,
    victims: DramVictims,
    reclaimer: DramReclaimer,
    quotas: Arc<QuotaAccounts>,
    write_queue: Arc<WriteQueue>,
    hidden: Option<HiddenSlots>,
    low_watermark_percent: u8,
    high_watermark_percent: u8,
    /// Wakes the task: a slot was taken, or a blocked victim became evictable.
    wake: Notify,
    /// Free DRAM is below the watermark, and the next victims are blocked.
    below_watermark: AtomicBool,
    /// When a put or read has last found nothing to evict.
    pub(super) starved: parking_lot::Mutex<Option<tokio::time::Instant>>,
}

impl DramEvictor {
    pub(super) fn new(
        storage: &Arc<Storage>,
        clock: &Arc<Clock>,
        quotas: &Arc<QuotaAccounts>,
        write_queue: &Arc<WriteQueue>,
        hidden: Option<HiddenSlots>,
        config: &DramSection,
    ) -> Arc<Self> {
        let victims = DramVictims {
            storage: Arc::clone(storage),
            clock: Arc::clone(clock),
            write_queue: Arc::clone(write_queue),
        };
        Arc::new(Self {
            storage: Arc::clone(storage),
            reclaimer: DramReclaimer::new(victims.clone(), quotas),
            victims,
            quotas: Arc::clone(quotas),
            write_queue: Arc::clone(write_queue),
            hidden,
            low_watermark_percent: config.low_watermark_percent,
            high_watermark_percent: config.high_watermark_percent,
            wake: Notify::new(),
            below_watermark: AtomicBool::new(false),
            starved: parking_lot::Mutex::default(),
        })
    }

    /// Starts to evict ahead of demand.
    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        tasks.spawn(Arc::clone(self).keep_dram_free(tasks.clone()));
    }

    /// Wakes the task after DRAM has received a part.
    pub(super) fn part_added(&self) {
        self.wake.notify_one();
    }

    /// A slot for a put. Waits for free memory until `deadline`.
    pub(super) async fn slot_for_put(
        &self,
        tenant: TenantId,
        namespace: NamespaceId,
        len: u32,
        deadline: tokio::time::Instant,
    ) -> Result<Reserved> {
        self.keep_dram_quota(tenant, len, deadline).await?;
        self.slot_in(tenant, namespace, len, Purpose::Put, deadline).await.ok_or_else(|| {
            Error::new(ErrorKind::Full, "the arena is full: all parts are leased, being read or being written")
                .with("bytes", len)
                .retry_after(NO_ROOM_RETRY)
        })
    }

    /// A slot for a part that is read from NVMe.
    pub(super) async fn slot_for_read(&self, tenant: TenantId, namespace: NamespaceId, len: u32) -> Option<Reserved> {
        self.evict_own_dram(tenant, len);
        self.slot_in(tenant, namespace, len, Purpose::Promote, tokio::time::Instant::now() + MAX_READ_ROOM_WAIT).await
    }

    /// A slot for a part of a namespace, which is hidden if other hosts must not read it.
    async fn slot_in(
        &self,
        tenant: TenantId,
        namespace: NamespaceId,
        len: u32,
        purpose: Purpose,
        deadline: tokio::time::Instant,
    ) -> Option<Reserved> {
        let mut slot = self.slot(tenant, len, purpose, deadline).await?;
        if let Some(hidden) = &self.hidden
            && hidden.covers(namespace)?
        {
            while !hidden.hide(&mut slot) {
                if (0..VICTIMS_PER_SLICE).map_while(|_| hidden.next_victim()).any(|victim| self.evict_slot(victim)) {
                    continue;
                }
                if tokio::time::Instant::now() >= deadline {
                    return None;
                }
                self.write_queue.hurry();
                tokio::time::sleep(ROOM_POLL).await;
            }
        }
        Some(slot)
    }

    /// Drops the copy in a slot, unless it is still needed.
    fn evict_slot(&self, slot: SlotRef) -> bool {
        let meta = self.storage.arena.pin(slot).and_then(|part| part.meta().ok());
        let found = meta.and_then(|meta| self.storage.locate(&meta.id));
        found.is_some_and(|found| found.slot == Some(slot) && self.drop_unread(&found))
    }

    async fn slot(
        &self,
        tenant: TenantId,
        len: u32,
        purpose: Purpose,
        deadline: tokio::time::Instant,
    ) -> Option<Reserved> {
        let mut waited = false;
        let mut evictions = 0;
        let mut evicted = false;
        let mut freed_in_vain = 0;
        // Register before checking, so that memory that is freed in between is not missed.
        let mut freed = std::pin::pin!(self.storage.slot_freed.notified());
        loop {
            freed.as_mut().enable();
            let need = SlotNeed { tenant, len, deadline, seen_reclaims: self.reclaimer.reclaims(), has_waited: waited };
            let no_room = match self.storage.arena.reserve(tenant, len, purpose) {
                Ok(slot) => {
                    self.wake.notify_one();
                    return Some(slot);
                }
                Err(NoRoom { reason: NoRoomReason::TooLarge | NoRoomReason::Closed, .. }) => return None,
                Err(no_room) => no_room,
            };
            // The last eviction was not enough, or others took the memory. Let them run before evicting more.
            if std::mem::take(&mut evicted) {
                tokio::task::yield_now().await;
                continue;
            }
            let late = tokio::time::Instant::now() >= deadline;
            if !(late && evictions >= MAX_LATE_EVICTIONS) && self.make_room(&need, &no_room, &mut freed_in_vain).await {
                (evictions, evicted) = (evictions + 1, true);
                continue;
            }
            if !std::mem::replace(&mut waited, true) {
                self.storage.counters.put_stalls.one();
            }
            if no_room.hint.is_some() {
                *self.starved.lock() = Some(tokio::time::Instant::now());
            }
            if late {
                return None;
            }
            let until = deadline.min(tokio::time::Instant::now() + ROOM_POLL);
            let _ = tokio::time::timeout_at(until, freed.as_mut()).await;
            freed.set(self.storage.slot_freed.notified());
        }
    }

    /// Evicts to get a free slot. `false`: nothing can be freed now, or nothing needs to be. `freed_in_vain` counts the bytes
    /// that the policy has evicted for this slot.
    async fn make_room(&self, need: &SlotNeed, no_room: &NoRoom, freed_in_vain: &mut u64) -> bool {
        let SlotNeed { tenant, len, .. } = *need;
        // Free memory is being prepared.
        let Some(hint) = no_room.hint else { return false };
        let evict = |choice| self.victims.evict_dram(u64::from(len), choice);
        let has_quota = self.quotas.has_dram_quota(tenant);
        match hint {
            ReclaimHint::AnyBytes => {
                if self.victims.evict_dram(no_room.short_bytes.max(u64::from(len)), VictimChoice::Any) > 0 {
                    return true;
                }
                if !has_quota {
                    return evict(VictimChoice::For(tenant)) > 0;
                }
            }
            // The coldest parts mostly have the right tenant and size. With a quota, they belong to tenants that use more than their share.
            ReclaimHint::SameSize if !has_quota && *freed_in_vain < no_room.short_bytes => {
                let freed = evict(VictimChoice::Any);
                *freed_in_vain += freed;
                if freed > 0 {
                    return true;
                }
            }
            ReclaimHint::SameSize | ReclaimHint::UnusedSlots | ReclaimHint::OtherSizes => {}
        }
        let reclaimed = self.reclaimer.reclaim(need).await;
        match reclaimed {
            Reclaimed::Progress => return true,
            Reclaimed::NotYet => return false,
            Reclaimed::OthersTurn => {
                return hint != ReclaimHint::OtherSizes
                    && self.has_waited_enough(need)
                    && self.reclaimer.free_slot_of(tenant, len);
            }
            Reclaimed::Blocked | Reclaimed::NoCandidate => {}
        }
        if has_quota {
            return evict(VictimChoice::For(tenant)) > 0;
        }
        // Single slots of others do not help, and a small tenant could evict the whole cache before it reaches a part of its own.
        if reclaimed == Reclaimed::Blocked {
            return self.reclaimer.free_slot_of(tenant, len);
        }
        if no_room.short_bytes < self.storage.arena.config().file_bytes() && self.reclaimer.free_slot_of(tenant, len) {
            return true;
        }
        *freed_in_vain = 0;
        // If nothing can be evicted of those who exceed their share, the tenant loses blocks of its own.
        evict(VictimChoice::Any) > 0 || evict(VictimChoice::For(tenant)) > 0
    }

    /// Whether a tenant should reuse a slot of its own instead of waiting for its turn to get more memory. Within a quota, that is
    /// the last resort. A call without any time to wait is the end of a partly granted put, whose client asks again.
    fn has_waited_enough(&self, need: &SlotNeed) -> bool {
        let is_late = tokio::time::Instant::now() >= need.deadline;
        if self.quotas.dram_rights(need.tenant, need.len).is_guaranteed {
            need.has_waited && is_late
        } else {
            need.has_waited || is_late
        }
    }

    /// Drops a DRAM copy, unless a client reads it.
    pub(super) fn drop_unread(&self, part: &Located) -> bool {
        self.victims.drop_unread(part)
    }

    /// Keeps free DRAM between the watermarks. Woken by puts and at a regular interval.
    async fn keep_dram_free(self: Arc<Self>, tasks: Tasks) {
        loop {
            tokio::select! {
                () = tasks.stopping().cancelled() => return,
                () = self.wake.notified() => {}
                // Not after each put: while memory is short, blocks of ended sessions are evicted first anyway.
                () = tokio::time::sleep(WATERMARK_POLL) => self.evict_finished().await,
            }
            let usage = self.storage.arena.space();
            let share = |percent: u8| usage.capacity_bytes / 100 * u64::from(percent);
            let low = share(self.low_watermark_percent);
            // While memory is not critical, wait for a blocked victim instead of skipping it: skipping evicts something more
            // valuable. Slots that are being written count as free, because the next victim may be one of them.
            let room = usage.free_bytes >= low / 2;
            let (choice, free) = if room {
                (VictimChoice::InTurn, usage.free_bytes + usage.reserved_bytes)
            } else {
                (VictimChoice::Any, usage.free_bytes)
            };
            if free >= low {
                continue;
            }
            let mut wanted = share(self.high_watermark_percent).saturating_sub(free);
            // Set this before the search, so that an obstacle that ends during the search is not missed.
            self.below_watermark.store(true, Ordering::Release);
            while wanted > 0 {
                let freed = self.victims.evict_dram(wanted, choice);
                if freed == 0 {
                    break;
                }
                wanted = wanted.saturating_sub(freed);
                tokio::task::yield_now().await;
            }
            if wanted == 0 {
                self.below_watermark.store(false, Ordering::Release);
            }
        }
    }

    /// Drops the DRAM copies of ended sessions that NVMe has too, before the memory is needed.
    async fn evict_finished(&self) {
        loop {
            for _ in 0..VICTIMS_PER_SLICE {
                let Some(victim) = self.storage.directory.lock().eviction().finished_victim() else { return };
                // A copy that is read in place keeps its slot even without a lease. It is dropped later, in its turn.
                if victim.parts.iter().filter(|part| self.drop_unread(part)).count() == 0 {
                    return;
                }
                self.storage.counters.finished_blocks.one();
            }
            tokio::task::yield_now().await;
        }
    }

    /// Wakes the evictor after the end of a write to NVMe or of a lease, which may have kept blocks in DRAM.
    pub(super) fn unblock(&self) {
        self.storage.slot_freed.notify_waiters();
        if self.below_watermark.swap(false, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }

    /// Returns how many of these blocks fit into DRAM, without the part that is kept free. Drops the DRAM copies of the
    /// others if NVMe has them, to leave their memory to the first ones.
    pub async fn evict_tail(&self, digests: &[Digest]) -> usize {
        let room = self.storage.arena.space().capacity_bytes / 100 * u64::from(100 - self.high_watermark_percent);
        let mut fits = 0;
        let mut bytes = 0;
        for slice in digests.chunks(SLICE_KEYS) {
            for digest in slice {
                let parts = self.storage.located(digest);
                bytes += parts.iter().map(|part| u64::from(part.len)).sum::<u64>();
                if bytes <= room {
                    fits += 1;
                    continue;
                }
                for part in parts.iter().filter(|part| part.place.is_some()) {
                    self.drop_unread(part);
                }
            }
            tokio::task::yield_now().await;
        }
        fits
    }

    /// If `len` more bytes of a tenant exceed its quota in DRAM, evicts some of its blocks. Returns whether this freed memory.
    /// `None`: the bytes fit.
    pub(super) fn evict_own_dram(&self, tenant: TenantId, len: u32) -> Option<bool> {
        let (used, quota) = self.quotas.exceeded(tenant, Level::Upper, len)?;
        let freed = self.victims.evict_dram(used + u64::from(len) - quota, VictimChoice::For(tenant));
        self.quotas.count_evicted(tenant, Level::Upper, freed);
        Some(freed > 0)
    }

    /// Evicts blocks of a tenant from DRAM until `len` more bytes fit into its quota.
    ///
    /// # Errors
    /// `TooLarge` if the quota is smaller than the part; `Throttled` if this is not possible until `deadline`.
    async fn keep_dram_quota(&self, tenant: TenantId, len: u32, deadline: tokio::time::Instant) -> Result<()> {
        if !self.quotas.has_dram_quota(tenant) {
            return Ok(());
        }
        let mut freed = std::pin::pin!(self.storage.slot_freed.notified());
        loop {
            freed.as_mut().enable();
            match self.evict_own_dram(tenant, len) {
                None => return Ok(()),
                Some(true) => tokio::task::yield_now().await,
                Some(false) => {
                    let now = tokio::time::Instant::now();
                    let Some((used, quota)) = self.quotas.quota(tenant, Level::Upper) else { return Ok(()) };
                    fits(len, quota)?;
                    *self.starved.lock() = Some(now);
                    if now >= deadline {
                        let message = "the tenant has used its quota in DRAM, and its blocks there are leased, pinned, or not on \
                                       NVMe yet: retry, or raise the quota (kvkeep tenant set-quota)";
                        return Err(quota_error(ErrorKind::Throttled, message, used, quota));
                    }
                    let _ = tokio::time::timeout_at(deadline.min(now + ROOM_POLL), freed.as_mut()).await;
                    freed.set(self.storage.slot_freed.notified());
                }
            }
        }
    }
}
