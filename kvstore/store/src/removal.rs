//! Removes blocks: first from the directory, then their copies are freed and events are published.
//! Blocks that have expired or have old weights are removed in the background.

use std::sync::Arc;

use kvkeep_core::catalogue::WeightsAge;
use kvkeep_core::directory::{Directory, Located};
use kvkeep_core::{Digest, HistoryEvent, MissReason, Tier};
use kvkeep_tiers::nvme::PartCopy;

use super::SLICE_KEYS;
use super::clock::Clock;
use super::journal::PendingEvent;
use super::namespaces::Views;
use super::storage::Storage;
use super::tasks::Tasks;
use super::types::TICK;
use super::unsaved_promises::Unsaved;

/// Blocks per tick that are checked for old weights.
const SWEEP_BLOCKS: u32 = 1024;
/// Blocks per tick whose promises can end.
const EXPIRE_BLOCKS: usize = 1024;

/// A part whose copies must be freed, with its event, which must be published.
pub(super) type DroppedPart = (Located, Option<PendingEvent>);

/// Decides under the lock of the directory whether a block is removed.
pub type RemovalCondition = fn(&Directory, &Digest) -> bool;

/// Removes blocks from both tiers.
pub struct Remover {
    storage: Arc<Storage>,
    clock: Arc<Clock>,
    views: Arc<Views>,
    unsaved: Arc<Unsaved>,
}

impl Remover {
    pub(super) fn new(
        storage: &Arc<Storage>,
        clock: &Arc<Clock>,
        views: &Arc<Views>,
        unsaved: &Arc<Unsaved>,
    ) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            clock: Arc::clone(clock),
            views: Arc::clone(views),
            unsaved: Arc::clone(unsaved),
        })
    }

    /// Starts to remove blocks that have expired or have old weights.
    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        tasks.spawn(Arc::clone(self).remove_expired(tasks.clone()));
    }

    /// Deletes the blocks that meet a condition; returns how many were deleted and how many were not.
    pub async fn remove_if(self: &Arc<Self>, digests: &[Digest], condition: RemovalCondition) -> (u32, u32) {
        if digests.is_empty() {
            // The caller may have found nothing to remove because of an eviction that is not synced yet.
            self.storage.free_places(&[]).await;
        }
        let (remover, all) = (Arc::clone(self), digests.to_vec());
        // This continues even if the caller is cancelled. If a block were removed from the directory but not from the NVMe
        // index, it would return after a restart.
        let removing = tokio::spawn(async move { remover.remove_blocks(&all, MissReason::Removed, condition).await });
        // Only the end of the process can interrupt it.
        let removed = removing.await.unwrap_or_default();
        (removed as u32, (digests.len() - removed) as u32)
    }

    /// Removes blocks from the directory and frees their copies, in slices with one sync of the index each. Returns how many
    /// were stored.
    async fn remove_blocks(&self, digests: &[Digest], reason: MissReason, condition: RemovalCondition) -> usize {
        let mut count = 0;
        for slice in digests.chunks(SLICE_KEYS) {
            let mut removed = Vec::new();
            {
                let mut directory = self.storage.directory.lock();
                for parts in slice
                    .iter()
                    .filter_map(|digest| condition(&directory, digest).then(|| directory.remove(digest, reason))?)
                {
                    removed.extend(self.taken_out(parts, reason));
                    count += 1;
                }
            }
            self.free_copies(removed).await;
        }
        count
    }

    /// Records that parts were removed from the directory. The caller holds the lock of the directory, and calls
    /// [`Self::free_copies`] afterwards.
    pub(super) fn taken_out(&self, parts: Vec<Located>, reason: MissReason) -> impl Iterator<Item = DroppedPart> {
        let what = if reason == MissReason::Expired { HistoryEvent::Expired } else { HistoryEvent::Removed };
        parts.into_iter().map(move |part| {
            let tier = if part.slot.is_some() { Tier::Dram } else { Tier::Nvme };
            self.unsaved.forget(&part.id);
            (part, Some(self.storage.journal.record(&part.id.digest, what, Some(reason), tier, None)))
        })
    }

    /// Frees the copies of parts that were dropped from the directory, and publishes their events.
    pub(super) async fn free_copies(&self, dropped: Vec<DroppedPart>) {
        let copies = self.free_slots(dropped).await;
        self.storage.free_places(&copies).await;
    }

    /// The same for evicted parts, which may return after a power cut.
    pub(super) async fn evict_copies(&self, dropped: Vec<DroppedPart>) {
        let copies = self.free_slots(dropped).await;
        if let Some(nvme) = self.storage.nvme.as_ref().filter(|_| !copies.is_empty())
            && let Err(error) = nvme.evict(&copies).await
        {
            tracing::warn!(copies = copies.len(), %error, "copies could not be evicted");
        }
    }

    /// Frees the copies in DRAM, publishes the events, and returns the copies on NVMe.
    async fn free_slots(&self, dropped: Vec<DroppedPart>) -> Vec<PartCopy> {
        let (mut copies, mut unpublished) = (Vec::new(), Vec::new());
        for (Located { id, handle, slot, place, .. }, pending) in dropped {
            let meta = slot.and_then(|slot| self.storage.arena.pin(slot)).and_then(|p| p.meta().ok());
            match (pending, meta) {
                (Some(pending), Some(meta)) => pending.publish(&meta),
                (Some(pending), None) => unpublished.push(((handle, id), pending)),
                (None, _) => {}
            }
            if let Some(slot) = slot {
                self.storage.arena.free(slot);
            }
            copies.extend(place.map(|place| PartCopy { handle, id, place }));
        }
        // The NVMe index has the keys.
        let entries = self.storage.index_entries(unpublished.iter().map(|(part, _)| *part).collect()).await;
        for ((_, pending), entry) in unpublished.into_iter().zip(entries) {
            if let Some(entry) = entry {
                pending.publish(&entry.meta);
            }
        }
        self.storage.slot_freed.notify_waiters();
        copies
    }

    /// This waits for the device, so it is separate from the task that ends leases.
    async fn remove_expired(self: Arc<Self>, tasks: Tasks) {
        let mut sweep = u32::MAX;
        while tasks.pause(TICK).await {
            self.expire_blocks(kvkeep_core::Instant(self.clock.times().block_passed_ms)).await;
            self.sweep_stale(&mut sweep).await;
        }
    }

    async fn expire_blocks(&self, now: kvkeep_core::Instant) {
        let expired = {
            let mut directory = self.storage.directory.lock();
            let expired = directory.promises_mut().expire(now, EXPIRE_BLOCKS);
            self.taken_out(expired, MissReason::Expired).collect::<Vec<_>>()
        };
        if !expired.is_empty() {
            self.free_copies(expired).await;
        }
    }

    /// Removes blocks of old weights and removed namespaces from one slice of the directory.
    async fn sweep_stale(&self, cursor: &mut u32) {
        let is_old = |handle| self.views.weights_age(handle) == WeightsAge::Old;
        let slice = self.storage.directory.lock().sweep_stale(is_old, *cursor, SWEEP_BLOCKS);
        *cursor = slice.next.unwrap_or(u32::MAX);
        self.remove_blocks(&slice.stale, MissReason::Weights, |_, _| true).await;
    }
}
