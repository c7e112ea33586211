//! Write-behind: parts of durability `cached` are written to NVMe after they were acknowledged, so that DRAM can drop them.

use std::collections::VecDeque;
use std::sync::Arc;

use kvkeep_core::{PartId, PartMeta, SlotRef};
use kvkeep_tiers::nvme::PACK_BYTES;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::SLICE_KEYS;
use super::claims::Claims;
use super::dram_eviction::DramEvictor;
use super::nvme_writer::{NvmeWriter, WriteGoal};
use super::storage::Storage;
use super::tasks::Tasks;
use super::write_queue::{DirtyPart, UNIT, WriteBehindJob, WriteQueue};

/// Small parts share a write, so as many of them count as one as fill a pack.
const PERMITS_PER_WRITE: u32 = PACK_BYTES as u32 / UNIT as u32;
/// A large part counts as one write for each of these. A write that has begun cannot give way to gets, so a short pause must not
/// start too many bytes.
const BYTES_PER_WRITE: u32 = 4 << 20;
/// Most writes that a part counts as. With the default depth, a drive then writes one part while the next is compressed.
const MAX_WRITES_PER_PART: u32 = 8;
/// Most parts that wait for room in the queue, which take 20 MiB. Beyond that, the oldest is not written.
const MAX_POSTPONED: usize = 1 << 20;

/// The share of `depth` that a part of `len` bytes takes.
fn permits(len: u32, depth: u32) -> u32 {
    let writes = (len / BYTES_PER_WRITE).clamp(1, MAX_WRITES_PER_PART).min(depth);
    len.div_ceil(UNIT as u32).min(writes * PERMITS_PER_WRITE)
}

/// Writes the parts of the queue to NVMe in the background.
pub(super) struct WriteBehind {
    storage: Arc<Storage>,
    queue: Arc<WriteQueue>,
    claims: Arc<Claims>,
    writer: Arc<NvmeWriter>,
    evictor: Arc<DramEvictor>,
    /// `nvme.write_behind_depth`.
    depth: u32,
    /// Parts that found the queue full. Unlike those in the queue, they can be evicted.
    postponed: Mutex<VecDeque<PartId>>,
}

impl WriteBehind {
    pub(super) fn new(
        storage: &Arc<Storage>,
        queue: &Arc<WriteQueue>,
        claims: &Arc<Claims>,
        writer: &Arc<NvmeWriter>,
        evictor: &Arc<DramEvictor>,
        depth: u32,
    ) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            queue: Arc::clone(queue),
            claims: Arc::clone(claims),
            writer: Arc::clone(writer),
            evictor: Arc::clone(evictor),
            depth,
            postponed: Mutex::default(),
        })
    }

    /// Starts to write. `has_adopted`: the arena has parts of the last run.
    pub(super) fn start(
        self: &Arc<Self>,
        tasks: &Tasks,
        jobs: mpsc::UnboundedReceiver<WriteBehindJob>,
        has_adopted: bool,
    ) {
        tasks.spawn(Arc::clone(self).write_queued(tasks.clone(), jobs));
        if has_adopted && self.storage.nvme.is_some() {
            self.queue.record_moves();
            tasks.spawn(Arc::clone(self).queue_adopted(tasks.clone()));
        }
    }

    /// Queues a committed part. Waits only if `keep` is set and the queue is full.
    pub(super) async fn push(&self, meta: &PartMeta, slot: SlotRef, keep: bool, dirty: DirtyPart) {
        if !self.queue.push(meta, slot, keep, dirty).await {
            // The queue is full, or the node is stopping.
            {
                let mut postponed = self.postponed.lock();
                if postponed.len() >= MAX_POSTPONED {
                    postponed.pop_front();
                    self.storage.counters.write_behind_dropped.one();
                }
                postponed.push_back(meta.id);
            }
            // The queue may have emptied meanwhile.
            self.queue_postponed();
            self.evictor.unblock();
        }
    }

    /// Fills the room in the queue with the oldest postponed parts.
    fn queue_postponed(&self) {
        let mut postponed = self.postponed.lock();
        while let Some(id) = postponed.front() {
            match self.storage.locate(id) {
                Some(part) if !self.queue.write_later(&self.storage, &[part], false) => return,
                Some(_) => {}
                None => self.storage.counters.write_behind_dropped.one(),
            }
            postponed.pop_front();
        }
    }

    /// Writes queued parts until the node stops, `nvme.write_behind_depth` at a time.
    async fn write_queued(self: Arc<Self>, tasks: Tasks, mut jobs: mpsc::UnboundedReceiver<WriteBehindJob>) {
        let depth = Arc::new(Semaphore::new(self.depth as usize * PERMITS_PER_WRITE as usize));
        loop {
            let job = tokio::select! {
                biased;
                job = jobs.recv() => job,
                () = tasks.stopping().cancelled() => None,
            };
            let Some(job) = job else { return };
            let Ok(turn) = Arc::clone(&depth).acquire_many_owned(permits(job.meta.len, self.depth)).await else {
                return;
            };
            // This comes last, because the pause can end while a part waits for its turn.
            self.queue.wait_until_due(&job).await;
            tokio::spawn(Arc::clone(&self).write_one(job, turn));
        }
    }

    async fn write_one(self: Arc<Self>, job: WriteBehindJob, turn: OwnedSemaphorePermit) {
        let (meta, goal) = (&job.meta, if job.keep { WriteGoal::Kept } else { WriteGoal::BestEffort });
        let (claim, found) = self.claims.claim(meta.id).await;
        // Continue only if the part was not removed, replaced or written by another task since it was queued.
        if found.is_some_and(|f| f.version == meta.version && f.place.is_none())
            && let Err(error) = self.writer.write_down(&claim, meta, job.slot, goal).await
        {
            self.storage.counters.write_behind_dropped.one();
            tracing::debug!(part = ?meta.id, %error, "part not written to NVMe");
        }
        let (id, then_drop) = (meta.id, job.then_drop);
        drop((claim, job, turn));
        self.queue_postponed();
        if then_drop {
            let found = self.storage.locate(&id);
            if let Some(part) = found {
                self.evictor.drop_unread(&part);
            }
        }
        self.evictor.unblock();
    }

    /// Queues parts from the arena of the last run that NVMe does not have.
    async fn queue_adopted(self: Arc<Self>, tasks: Tasks) {
        let in_slots = self.storage.arena.slots().map(|slot| Some(self.storage.arena.pin(slot)?.meta().ok()?.id));
        let moved = std::iter::once_with(|| self.queue.take_moves()).flatten().map(Some);
        for (n, id) in in_slots.chain(moved).enumerate() {
            if tasks.stopping().is_cancelled() {
                return;
            }
            if n.is_multiple_of(SLICE_KEYS) {
                tokio::task::yield_now().await;
            }
            if let Some((meta, slot)) = id.and_then(|id| self.unqueued(&id)) {
                self.push(&meta, slot, true, self.queue.keep_in_dram(&meta)).await;
            }
        }
    }

    /// The DRAM copy of a part that is neither on NVMe nor on its way there.
    fn unqueued(&self, id: &PartId) -> Option<(PartMeta, SlotRef)> {
        let found =
            self.storage.locate(id).filter(|found| found.place.is_none() && !self.queue.is_dirty(id, found.version))?;
        let pinned = self.storage.pin_copy(id, found.version, found.slot?)?;
        Some((pinned.meta().ok()?, pinned.slot()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewer_large_parts_than_small_ones_are_written_at_a_time_but_always_one() {
        let at_a_time =
            |depth| [4 << 10, 2 << 20, 8 << 20, 128 << 20].map(|len| depth * PERMITS_PER_WRITE / permits(len, depth));
        assert_eq!(at_a_time(16), [1024, 16, 8, 2]);
        assert_eq!(at_a_time(1), [64, 1, 1, 1]);
    }
}
