//! Write-behind: parts of durability `cached` are written to NVMe after they were acknowledged, so that DRAM can drop them.
//! This module also writes `durable` parts and raises the durability of stored ones.
//!
//! The queue is limited by bytes (`dram.max_dirty_bytes`). If it is full, a put that must keep everything waits. Any other
//! part is not written. It is lost when its DRAM copy is dropped, except if NVMe has the blocks after it.
//!
//! The NVMe index has one copy per part, and the last write wins. It could replace a copy that the directory refers to. So
//! only one task at a time writes a given part, from its search in the directory until the directory has the result. A
//! [`Claim`] is the right to do so: [`BlockStore::claim`] returns it together with the result of the search, and
//! [`BlockStore::put_nvme`] requires it.

use std::collections::HashSet;
use std::sync::Arc;

use kvkeep_codec::Encoding;
use kvkeep_core::directory::Located;
use kvkeep_core::{
    Durability, Error, ErrorKind, Handle, MissReason, NvmePlace, PartId, PartMeta, Promise, Result, SlotRef, Version,
};
use kvkeep_tiers::nvme::{Admission, PACK_BYTES, PartCopy};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};

use super::BlockStore;
use super::eviction::MadeRoom;

/// Bytes per permit of the semaphore, which counts in u32.
const UNIT: u64 = 4096;
/// How often to evict and retry before NVMe counts as full. Other writers may take the free space first.
const MAX_NVME_TRIES: usize = 8;

/// A part to be written.
pub(super) struct WriteBehindJob {
    meta: PartMeta,
    slot: SlotRef,
    keep: bool,
    /// The part is the next one to evict from DRAM: drop it after the attempt to write it.
    then_drop: bool,
    _bytes: OwnedSemaphorePermit,
    _dirty: DirtyPart,
}

/// Parts that must stay in DRAM until NVMe has them. There is one entry per put, because a part can be put, removed and put
/// again while the first write is still running.
type DirtyParts = Arc<Mutex<HashSet<(PartId, Version)>>>;

/// Keeps the part of one put in DRAM until NVMe has it or the write is given up. Dropping this value ends it.
pub(super) struct DirtyPart {
    all: DirtyParts,
    part: (PartId, Version),
}

impl Drop for DirtyPart {
    fn drop(&mut self) {
        self.all.lock().remove(&self.part);
    }
}

/// The queue, and the parts that are being written.
pub struct WriteBehind {
    bytes: Arc<Semaphore>,
    max_bytes: u64,
    queue: mpsc::UnboundedSender<WriteBehindJob>,
    dirty: DirtyParts,
    claimed: Mutex<HashSet<PartId>>,
    released: Notify,
}

/// How important it is that a part is written to NVMe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteGoal {
    /// Only within the write budget.
    BestEffort,
    /// The client asked to keep everything.
    Kept,
    /// Flushed and synced before it is acknowledged.
    Durable,
}

/// The right to write one part to NVMe. Dropping it releases the part.
pub(super) struct Claim<'a> {
    queue: &'a WriteBehind,
    id: PartId,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.queue.claimed.lock().remove(&self.id);
        self.queue.released.notify_waiters();
    }
}

impl WriteBehind {
    /// The queue and its receiver. The channel itself is unlimited, because every job in it holds permits for its bytes.
    pub(super) fn new(max_bytes: u64) -> (Self, mpsc::UnboundedReceiver<WriteBehindJob>) {
        let (queue, jobs) = mpsc::unbounded_channel();
        let permits = usize::try_from(max_bytes / UNIT).unwrap_or(usize::MAX).clamp(1, Semaphore::MAX_PERMITS);
        let behind = Self {
            bytes: Arc::new(Semaphore::new(permits)),
            // Whole units: the rest of the last unit would always count as dirty.
            max_bytes: permits as u64 * UNIT,
            queue,
            dirty: Arc::default(),
            claimed: Mutex::default(),
            released: Notify::new(),
        };
        (behind, jobs)
    }

    /// Keeps the part of a put in DRAM. Call this before the directory has the part, so that it cannot be evicted in
    /// between.
    pub(super) fn keep_in_dram(&self, meta: &PartMeta) -> DirtyPart {
        let part = (meta.id, meta.version);
        self.dirty.lock().insert(part);
        DirtyPart { all: Arc::clone(&self.dirty), part }
    }

    /// Whether the part must stay in DRAM because it is not on NVMe yet.
    pub(super) fn is_dirty(&self, id: &PartId, version: Version) -> bool {
        self.dirty.lock().contains(&(*id, version))
    }

    /// Bytes that are queued or being written.
    pub fn dirty_bytes(&self) -> u64 {
        self.max_bytes.saturating_sub(self.bytes.available_permits() as u64 * UNIT)
    }

    fn permits(&self, len: u32) -> u32 {
        u32::try_from(u64::from(len).div_ceil(UNIT).min(self.max_bytes / UNIT).max(1)).unwrap_or(u32::MAX)
    }

    /// Waits until no other task writes this part.
    async fn claim(&self, id: PartId) -> Claim<'_> {
        loop {
            let mut released = std::pin::pin!(self.released.notified());
            released.as_mut().enable();
            if self.claimed.lock().insert(id) {
                return Claim { queue: self, id };
            }
            released.await;
        }
    }
}

impl BlockStore {
    /// Waits until no other task writes this part to NVMe, and then returns its location.
    pub(super) async fn claim(&self, id: PartId) -> (Claim<'_>, Option<Located>) {
        let claim = self.write_behind.claim(id).await;
        let found = self.directory.lock().locate(&id.digest, id.group, id.rank);
        (claim, found)
    }

    /// Queues a committed part. Waits only if `keep` is set and the queue is full.
    pub(super) async fn write_behind(self: &Arc<Self>, meta: &PartMeta, slot: SlotRef, keep: bool, dirty: DirtyPart) {
        let permits = self.write_behind.permits(meta.len);
        let room = Arc::clone(&self.write_behind.bytes);
        let permit =
            if keep { room.acquire_many_owned(permits).await.ok() } else { room.try_acquire_many_owned(permits).ok() };
        let queued = permit.is_some_and(|bytes| {
            let job = WriteBehindJob { meta: meta.clone(), slot, keep, then_drop: false, _bytes: bytes, _dirty: dirty };
            self.write_behind.queue.send(job).is_ok()
        });
        if !queued {
            // The queue is full, or the node is stopping.
            self.counters.write_behind_dropped.one();
            self.wake_evictor();
        }
    }

    /// Queues the parts of a block that are only in DRAM, to drop them there after the write. If the queue is full, they are not
    /// queued, and can be dropped at once.
    pub(super) fn write_before_drop(&self, parts: &[Located]) {
        for part in parts.iter().filter(|part| part.place.is_none()) {
            let Some(slot) = part.slot.filter(|_| !self.write_behind.is_dirty(&part.id, part.version)) else {
                continue;
            };
            let Some(meta) = self.arena.pin(slot).and_then(|pinned| pinned.meta().ok()) else { continue };
            let permits = self.write_behind.permits(meta.len);
            let Ok(bytes) = Arc::clone(&self.write_behind.bytes).try_acquire_many_owned(permits) else { return };
            let dirty = self.write_behind.keep_in_dram(&meta);
            let job = WriteBehindJob { meta, slot, keep: false, then_drop: true, _bytes: bytes, _dirty: dirty };
            // If the node is stopping, nothing is written any more.
            let _ = self.write_behind.queue.send(job);
        }
    }

    /// Writes queued parts until the node stops, `nvme.write_behind_depth` at a time.
    pub(super) async fn write_queued(self: Arc<Self>, mut jobs: mpsc::UnboundedReceiver<WriteBehindJob>) {
        // Small parts share a write, so as many of them count as one as fill a pack.
        let pack = PACK_BYTES as u32 / UNIT as u32;
        let depth = Arc::new(Semaphore::new(self.config.nvme.write_behind_depth as usize * pack as usize));
        loop {
            let job = tokio::select! {
                biased;
                job = jobs.recv() => job,
                () = self.stopping.cancelled() => None,
            };
            let Some(job) = job else { return };
            let Ok(turn) = Arc::clone(&depth).acquire_many_owned(job.meta.len.div_ceil(UNIT as u32).min(pack)).await
            else {
                return;
            };
            let store = Arc::clone(&self);
            tokio::spawn(async move {
                store.write_one(job).await;
                drop(turn);
            });
        }
    }

    async fn write_one(self: &Arc<Self>, job: WriteBehindJob) {
        let meta = &job.meta;
        let (claim, found) = self.claim(meta.id).await;
        // Continue only if the part was not removed, replaced or written by another task since it was queued.
        if found.is_some_and(|f| f.version == meta.version && f.place.is_none())
            && let Err(error) = self
                .write_down(&claim, meta, job.slot, if job.keep { WriteGoal::Kept } else { WriteGoal::BestEffort })
                .await
        {
            self.counters.write_behind_dropped.one();
            tracing::debug!(part = ?meta.id, %error, "part not written to NVMe");
        }
        let (id, then_drop) = (meta.id, job.then_drop);
        drop((claim, job));
        if then_drop {
            let found = self.directory.lock().locate(&id.digest, id.group, id.rank);
            if let Some(part) = found {
                self.drop_unread(&part);
            }
        }
        self.wake_evictor();
    }

    /// Writes a published slot to NVMe and updates the directory.
    async fn write_down(
        self: &Arc<Self>,
        claim: &Claim<'_>,
        meta: &PartMeta,
        slot: SlotRef,
        wanted: WriteGoal,
    ) -> Result<()> {
        // The part may have been promised to others since its slot was published.
        let promised = self.directory.lock().promised(&meta.id);
        let promise = promised.map_or(meta.promise(), |known| known.promise.join(meta.promise()));
        let meta = &meta.clone().promised(promise);
        let place = self.put_nvme(claim, meta, slot, wanted).await?;
        {
            let mut directory = self.directory.lock();
            // Set copy and durability under one lock. Otherwise the copy could be evicted in between.
            if directory.set_place(&meta.id, meta.version, place) {
                directory.raise_durability(&meta.id, meta.version, promise);
                return Ok(());
            }
        }
        self.free_places(&[PartCopy { handle: meta.handle, id: meta.id, place }]).await;
        Err(Error::new(ErrorKind::Expired, "the part was removed while it was written"))
    }

    /// Writes a published slot to NVMe. With the goal `Durable`, the part is on the device and in the synced index when this
    /// returns. The directory is not updated yet: the caller keeps the claim until it is.
    pub(super) async fn put_nvme(
        self: &Arc<Self>,
        claim: &Claim<'_>,
        meta: &PartMeta,
        slot: SlotRef,
        wanted: WriteGoal,
    ) -> Result<NvmePlace> {
        debug_assert_eq!(claim.id, meta.id, "the claim is for another part");
        let durable = wanted == WriteGoal::Durable;
        let nvme = self.nvme.clone().ok_or_else(no_tier)?;
        if durable {
            self.keep_durable_share(meta.tenant, meta.len)?;
        }
        self.keep_nvme_quota(meta.tenant, meta.len).await?;
        let encoding = self.encoding_of(meta);
        let least_bytes = if encoding == Encoding::RAW { meta.len } else { meta.len / 2 };
        let mut tries = 0;
        while tries < MAX_NVME_TRIES {
            let made = self.nvme_room.made();
            match nvme.admit(least_bytes, if durable { Durability::Durable } else { meta.durability }) {
                Admission::OverBudget if wanted == WriteGoal::BestEffort => {
                    return Err(Error::new(
                        ErrorKind::Throttled,
                        "over the write budget (nvme.write_budget_bytes_per_day)",
                    ));
                }
                Admission::Poisoned => {
                    return Err(Error::new(
                        ErrorKind::Io,
                        "the device failed a flush and takes no more writes; restart the node",
                    ));
                }
                Admission::Full => {}
                Admission::Yes | Admission::OverBudget => {
                    let Some(part) = self.arena.pin(slot) else {
                        return Err(Error::new(
                            ErrorKind::Expired,
                            "the part was dropped from DRAM before it was written",
                        ));
                    };
                    match nvme.put(meta, part.io_buf(), encoding, durable).await {
                        Ok(place) => {
                            self.nvme_refused.set(0);
                            self.counters.nvme_written_parts.one();
                            self.counters.nvme_written_bytes.add(u64::from(meta.len));
                            return Ok(place);
                        }
                        Err(e) if e.kind() == ErrorKind::Full => {}
                        Err(e) => return Err(e),
                    }
                }
            }
            match self.make_nvme_room(meta.tenant, meta.len, made).await {
                MadeRoom::Here => tries += 1,
                MadeRoom::Elsewhere => {}
                MadeRoom::None => break,
            }
        }
        self.nvme_refused.set(u64::from(meta.len));
        Err(Error::new(
            ErrorKind::Full,
            "no room on NVMe: nvme.bytes is full of blocks that may not be evicted (durable, leased), or the file system has \
             no more than nvme.keep_free_bytes left",
        )
            .with("bytes", meta.len)
            .retry_after(super::NO_ROOM_RETRY))
    }

    /// Makes a stored part durable: from its NVMe copy if it has one, otherwise from DRAM.
    ///
    /// # Errors
    /// `Full` if NVMe has no room for the part, which then stays in DRAM, or if it was evicted for lack of room. `Expired` if it
    /// was removed.
    pub async fn make_durable(self: &Arc<Self>, handle: Handle, id: PartId, promise: Promise) -> Result<()> {
        let is_gone = |result: &Result<()>| result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Expired);
        let mut result = self.make_copy_durable(handle, id, promise).await;
        // Writes of other parts can evict the copy on NVMe in the meantime, while DRAM still has the part.
        if is_gone(&result) && self.has_part(&id) {
            result = self.make_copy_durable(handle, id, promise).await;
        }
        if is_gone(&result) && (self.has_part(&id) || self.journal.why_absent(&id.digest) == Some(MissReason::Evicted))
        {
            let message = "the tiers are full, and the part was evicted before it became durable: put it again, after deleting \
                           sessions or raising nvme.bytes if durable blocks fill NVMe";
            return Err(Error::new(ErrorKind::Full, message).with("nvme.bytes", self.config.nvme.bytes));
        }
        result
    }

    async fn make_copy_durable(self: &Arc<Self>, handle: Handle, id: PartId, promise: Promise) -> Result<()> {
        let nvme = self.nvme.clone().ok_or_else(no_tier)?;
        let gone =
            || Error::new(ErrorKind::Expired, "the part was removed before its durability was raised; put it again");
        let (claim, found) = self.claim(id).await;
        let found = found.ok_or_else(gone)?;
        if let Some(place) = found.place {
            if found.durability != Durability::Durable {
                let tenant = self.views.any(handle.namespace).map(|namespace| namespace.tenant).ok_or_else(gone)?;
                self.keep_durable_share(tenant, found.len)?;
            }
            let copy = PartCopy { handle, id, place };
            let promise = self.directory.lock().promised(&id).ok_or_else(gone)?.promise.join(promise);
            nvme.set_promise(&[copy], promise).await?;
            let entries = self.index_entries(vec![(handle, id)]).await;
            let durable =
                entries.iter().flatten().any(|e| e.place == place && e.meta.durability == Durability::Durable);
            // The call is acknowledged only when the device has the part. A copy that was evicted meanwhile does not count.
            let mut directory = self.directory.lock();
            let now = directory.locate(&id.digest, id.group, id.rank);
            let stayed = durable && now.is_some_and(|now| now.place == Some(place));
            return if stayed && directory.raise_durability(&id, found.version, promise).is_some() {
                Ok(())
            } else {
                Err(gone())
            };
        }
        let slot = found.slot.ok_or_else(gone)?;
        // The only copy of a part is not evicted while it is pinned.
        let pinned = self.arena.pin(slot).ok_or_else(gone)?;
        self.write_down(&claim, &pinned.meta()?.promised(promise), slot, WriteGoal::Durable).await
    }
}

fn no_tier() -> Error {
    Error::new(ErrorKind::Unavailable, "this node has no NVMe tier")
}

#[cfg(test)]
mod tests {
    use kvkeep_core::{
        ChunkSums, Digest, GroupId, Key, Lifetime, NamespaceId, RankId, RetainedBy, TenantId, WeightsVersion,
    };

    use super::*;

    #[test]
    fn a_block_that_is_put_again_stays_in_dram_when_the_first_write_ends() {
        let behind = WriteBehind::new(1 << 20).0;
        let meta = |version| PartMeta {
            id: PartId { digest: Digest::from_slice(&[7; 16]).unwrap(), group: GroupId(0), rank: RankId(0) },
            tenant: TenantId(1),
            handle: Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) },
            key: Key::new(b"k").unwrap(),
            version: Version(version),
            durability: Durability::Cached,
            retained_by: RetainedBy::Caller,
            lifetime: Lifetime::FOREVER,
            index: 0,
            parent: None,
            len: 100,
            sums: ChunkSums::default(),
        };
        let (first, second) = (behind.keep_in_dram(&meta(1)), behind.keep_in_dram(&meta(2)));
        drop(first);
        let is_dirty = |version| behind.is_dirty(&meta(version).id, Version(version));
        assert!(!is_dirty(1) && is_dirty(2));
        drop(second);
        assert!(!is_dirty(2));
    }

    #[test]
    fn an_empty_queue_has_nothing_dirty_whatever_its_bound() {
        for bound in [1, UNIT - 1, UNIT, 10 * UNIT + 7, 1 << 30] {
            assert_eq!(WriteBehind::new(bound).0.dirty_bytes(), 0, "{bound}");
        }
    }
}
