//! The queue of parts that wait to be written to NVMe. They stay in DRAM until then.
//!
//! The queue is limited by bytes (`dram.max_dirty_bytes`). If it is full, a put that must keep everything waits. Any other
//! part is queued later. It is lost if its DRAM copy is dropped before, unless NVMe or another node has the blocks after it.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_core::directory::Located;
use kvkeep_core::{PartId, PartMeta, SlotRef, Version};
use kvkeep_tiers::dram::Arena;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::storage::Storage;
use super::write_pacing::WritePacing;

/// Bytes per permit of the semaphore, which counts in u32.
pub(super) const UNIT: u64 = 4096;
/// How often the first part of the queue checks whether it is due.
const PACING_TICK: Duration = Duration::from_millis(5);

/// A part to be written.
pub(super) struct WriteBehindJob {
    pub(super) meta: PartMeta,
    pub(super) slot: SlotRef,
    pub(super) keep: bool,
    /// The part is the next one to evict from DRAM: drop it after the attempt to write it.
    pub(super) then_drop: bool,
    queued: Instant,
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

/// The queue, and the parts that must stay in DRAM until they are written.
pub(super) struct WriteQueue {
    bytes: Arc<Semaphore>,
    max_bytes: u64,
    queue: mpsc::UnboundedSender<WriteBehindJob>,
    dirty: DirtyParts,
    pacing: Mutex<WritePacing>,
    /// While the arena of the last run is searched for unwritten parts: those that have changed their slot, which the search may miss.
    moved: Mutex<Option<HashSet<PartId>>>,
}

impl WriteQueue {
    /// The queue and its receiver. The channel itself is unlimited, because every job in it holds permits for its bytes.
    pub(super) fn new(max_bytes: u64) -> (Arc<Self>, mpsc::UnboundedReceiver<WriteBehindJob>) {
        let (queue, jobs) = mpsc::unbounded_channel();
        let permits = usize::try_from(max_bytes / UNIT).unwrap_or(usize::MAX).clamp(1, Semaphore::MAX_PERMITS);
        let behind = Self {
            bytes: Arc::new(Semaphore::new(permits)),
            // Whole units: the rest of the last unit would always count as dirty.
            max_bytes: permits as u64 * UNIT,
            queue,
            dirty: Arc::default(),
            pacing: Mutex::default(),
            moved: Mutex::default(),
        };
        (Arc::new(behind), jobs)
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
    pub(super) fn dirty_bytes(&self) -> u64 {
        self.max_bytes.saturating_sub(self.bytes.available_permits() as u64 * UNIT)
    }

    /// Records moves until [`Self::take_moves`].
    pub(super) fn record_moves(&self) {
        *self.moved.lock() = Some(HashSet::new());
    }

    /// Notes that a part which NVMe lacks is about to leave its slot for another.
    pub(super) fn note_move(&self, id: &PartId) {
        if let Some(moved) = self.moved.lock().as_mut() {
            moved.insert(*id);
        }
    }

    /// Stops recording moves, and returns their parts.
    pub(super) fn take_moves(&self) -> HashSet<PartId> {
        self.moved.lock().take().unwrap_or_default()
    }

    /// Notes that a client puts blocks.
    pub(super) fn note_put(&self) {
        self.pacing.lock().note_put(Instant::now());
    }

    /// Notes that a client gets blocks. The growth of the arena gives way to that as long as the writes do.
    pub(super) fn note_get(&self, arena: &Arena) {
        let held_until = self.pacing.lock().note_get(Instant::now());
        if let Some(until) = held_until {
            arena.pause_growth(until);
        }
    }

    /// Writes the queued parts without waiting for a pause.
    pub(super) fn hurry(&self) {
        self.pacing.lock().hurry(Instant::now());
    }

    /// Waits until a job is due.
    pub(super) async fn wait_until_due(&self, job: &WriteBehindJob) {
        while !self.pacing.lock().is_due(job.queued, 2 * self.dirty_bytes() >= self.max_bytes, Instant::now()) {
            tokio::time::sleep(PACING_TICK).await;
        }
    }

    fn permits(&self, len: u32) -> u32 {
        u32::try_from(u64::from(len).div_ceil(UNIT).min(self.max_bytes / UNIT).max(1)).unwrap_or(u32::MAX)
    }

    /// Queues a committed part. Waits only if `keep` is set and the queue is full. `false`: it was not queued.
    pub(super) async fn push(&self, meta: &PartMeta, slot: SlotRef, keep: bool, dirty: DirtyPart) -> bool {
        let permits = self.permits(meta.len);
        let room = Arc::clone(&self.bytes);
        let permit =
            if keep { room.acquire_many_owned(permits).await.ok() } else { room.try_acquire_many_owned(permits).ok() };
        permit.is_some_and(|bytes| {
            let meta = meta.clone();
            let queued = Instant::now();
            let job = WriteBehindJob { meta, slot, keep, then_drop: false, queued, _bytes: bytes, _dirty: dirty };
            self.queue.send(job).is_ok()
        })
    }

    /// Queues those parts that are only in DRAM. `then_drop`: they are dropped there after the write. `false`: the queue is full, so
    /// the remaining ones are not queued, and can be dropped at once.
    pub(super) fn write_later(&self, storage: &Storage, parts: &[Located], then_drop: bool) -> bool {
        for part in parts.iter().filter(|part| part.place.is_none()) {
            let Some(slot) = part.slot.filter(|_| !self.is_dirty(&part.id, part.version)) else {
                continue;
            };
            let Some(meta) = storage.pin_copy(&part.id, part.version, slot).and_then(|pinned| pinned.meta().ok())
            else {
                continue;
            };
            let permits = self.permits(meta.len);
            let Ok(bytes) = Arc::clone(&self.bytes).try_acquire_many_owned(permits) else { return false };
            let dirty = self.keep_in_dram(&meta);
            let queued = Instant::now();
            let job = WriteBehindJob { meta, slot, keep: false, then_drop, queued, _bytes: bytes, _dirty: dirty };
            // If the node is stopping, nothing is written any more.
            let _ = self.queue.send(job);
        }
        true
    }

    /// Waits until the queue for NVMe is empty, for a clean stop.
    pub(super) async fn drain(&self, until: Instant) {
        while self.dirty_bytes() > 0 && Instant::now() < until {
            self.hurry();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        if self.dirty_bytes() > 0 {
            let bytes = self.dirty_bytes();
            tracing::warn!(
                bytes,
                "parts are lost, because the stop had no time to write them to NVMe (shutdown.timeout_ms)"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::{
        ChunkSums, Digest, Durability, GroupId, Handle, Key, Lifetime, NamespaceId, RankId, RetainedBy, TenantId,
        WeightsVersion,
    };

    use super::*;

    #[test]
    fn a_block_that_is_put_again_stays_in_dram_when_the_first_write_ends() {
        let behind = WriteQueue::new(1 << 20).0;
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
        let first = behind.keep_in_dram(&meta(1));
        let second = behind.keep_in_dram(&meta(2));
        drop(first);
        let is_dirty = |version| behind.is_dirty(&meta(version).id, Version(version));
        assert!(!is_dirty(1) && is_dirty(2));
        drop(second);
        assert!(!is_dirty(2));
    }

    #[test]
    fn an_empty_queue_has_nothing_dirty_whatever_its_bound() {
        for bound in [1, UNIT - 1, UNIT, 10 * UNIT + 7, 1 << 30] {
            assert_eq!(WriteQueue::new(bound).0.dirty_bytes(), 0, "{bound}");
        }
    }
}
