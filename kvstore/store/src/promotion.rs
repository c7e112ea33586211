//! Promotion: reads a part from NVMe into a slot in DRAM, for a get, a prefetch or the warm set.
//!
//! Callers get the bytes at once. While other promotions run, the directory learns of the slots in batches.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kvkeep_core::directory::Located;
use kvkeep_core::{HistoryEvent, Key, MissReason, PartStatus, Tier};
use kvkeep_tiers::nvme::padded;
use tokio::sync::watch;

use super::dram_eviction::DramEvictor;
use super::read_coalescing::{CoalescedReads, ReadOutcome};
use super::storage::Storage;
use super::{Caller, SLICE_KEYS};

/// Loads parts from NVMe into DRAM.
pub struct Promoter {
    storage: Arc<Storage>,
    evictor: Arc<DramEvictor>,
    reads: CoalescedReads,
    /// Those of them that have no answer yet.
    running: AtomicUsize,
    /// The running reads from other nodes into DRAM.
    pub(super) remote_reads: CoalescedReads,
}

impl Promoter {
    pub(super) fn new(storage: &Arc<Storage>, evictor: &Arc<DramEvictor>) -> Arc<Self> {
        let (reads, running, remote_reads) = Default::default();
        Arc::new(Self { storage: Arc::clone(storage), evictor: Arc::clone(evictor), reads, running, remote_reads })
    }

    /// The number of reads into DRAM that wait for their bytes.
    pub(super) fn under_way(&self) -> usize {
        self.running.load(Ordering::Relaxed) + self.remote_reads.under_way()
    }

    /// Reads one part from NVMe into a slot, once for all callers that wait for it.
    pub async fn read_up(self: &Arc<Self>, caller: Caller, found: &Located, key: Option<&Key>) -> ReadOutcome {
        if found.place.is_none() {
            return ReadOutcome::Again;
        }
        let (promoter, found, key) = (Arc::clone(self), *found, key.cloned());
        let promote = move |answer| async move { promoter.promote(caller, &found, key, &answer).await };
        self.reads.join(found.id, found.version, promote).await
    }

    async fn promote(
        &self,
        caller: Caller,
        found: &Located,
        key: Option<Key>,
        answer: &watch::Sender<Option<ReadOutcome>>,
    ) -> ReadOutcome {
        let running = RunningPromotion::new(self);
        let Some(mut slot) = self.evictor.slot_for_read(caller.tenant, found.len).await else {
            return ReadOutcome::No(PartStatus::Throttled, MissReason::Late);
        };
        let into = slot.io_buf();
        debug_assert_eq!(
            into.len(),
            padded(found.len),
            "a slot must have the size of its part, rounded up to whole pages"
        );
        let meta = match self.storage.read_nvme(found, key, into).await {
            Ok((meta, payload)) => {
                // The slot can be published only after its buffer was returned.
                drop(payload);
                meta
            }
            Err(other) => return other,
        };
        let id = found.id;
        let at = match slot.publish(&meta) {
            Ok(at) => at,
            Err(error) => {
                tracing::error!(part = ?id, %error, "a part that was read from NVMe could not be published in DRAM");
                return ReadOutcome::No(PartStatus::Miss, MissReason::Io);
            }
        };
        let Some(part) = self.storage.arena.pin(at) else { return ReadOutcome::Again };
        let (storage, version) = (Arc::clone(&self.storage), found.version);
        let promoted = self.storage.directory.queue(id.digest, move |directory| {
            directory.set_slot(&id, version, at).then(|| {
                storage.counters.promoted_parts.one();
                storage.journal.record(&id.digest, HistoryEvent::Promoted, None, Tier::Dram, None)
            })
        });
        drop(running);
        answer.send_replace(Some(ReadOutcome::Ready(part.clone(), meta.clone())));
        match promoted.in_batch_of(SLICE_KEYS).await {
            Some(pending) => {
                pending.publish(&meta);
                self.evictor.part_added();
            }
            // The part was removed or promoted by another caller meanwhile. The pin keeps the bytes for those who wait.
            None => {
                self.storage.arena.free(at);
            }
        }
        ReadOutcome::Ready(part, meta)
    }
}

/// A promotion that has no answer yet. The last one to end brings the directory up to date.
struct RunningPromotion<'a>(&'a Promoter);

impl<'a> RunningPromotion<'a> {
    fn new(promoter: &'a Promoter) -> Self {
        promoter.running.fetch_add(1, Ordering::AcqRel);
        Self(promoter)
    }
}

impl Drop for RunningPromotion<'_> {
    fn drop(&mut self) {
        if self.0.running.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.storage.directory.make_queued();
        }
    }
}
