//! Promotion: reads a part from NVMe into a slot in DRAM, for a get, a prefetch or the warm set.

use std::sync::Arc;

use kvkeep_core::directory::{Located, Placed};
use kvkeep_core::{HistoryEvent, Key, MissReason, PartStatus, Tier};
use kvkeep_tiers::nvme::padded;

use super::Caller;
use super::config::StoreConfig;
use super::dram_eviction::DramEvictor;
use super::read_backlog::ReadBacklog;
use super::read_coalescing::{CoalescedReads, ReadOutcome};
use super::read_turns::ReadTurns;
use super::storage::Storage;

/// Loads parts from NVMe into DRAM.
pub struct Promoter {
    storage: Arc<Storage>,
    evictor: Arc<DramEvictor>,
    /// Reads that bypass DRAM take these turns too.
    pub turns: ReadTurns,
    reads: CoalescedReads,
    /// The running reads from other nodes into DRAM.
    pub(super) remote_reads: CoalescedReads,
}

impl Promoter {
    pub(super) fn new(storage: &Arc<Storage>, evictor: &Arc<DramEvictor>, config: &StoreConfig) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            evictor: Arc::clone(evictor),
            turns: ReadTurns::new(config, ReadBacklog::new(&storage.counters)),
            reads: CoalescedReads::default(),
            remote_reads: CoalescedReads::default(),
        })
    }

    /// The number of reads into DRAM that wait for their bytes.
    pub(super) fn under_way(&self) -> usize {
        self.reads.under_way() + self.remote_reads.under_way()
    }

    /// Reads one part from NVMe into a slot, once for all callers that wait for it.
    pub async fn read_up(self: &Arc<Self>, caller: Caller, found: &Located, key: Option<&Key>) -> ReadOutcome {
        if found.place.is_none() {
            return ReadOutcome::Again;
        }
        let turn = self.turns.for_promotion(caller.tenant, found.len).await;
        // Another caller may have loaded the part meanwhile.
        if self.storage.locate(&found.id).is_none_or(|now| now.slot.is_some() && now.slot != found.slot) {
            return ReadOutcome::Again;
        }
        let promoter = Arc::clone(self);
        let found = *found;
        let key = key.cloned();
        let promote = move || async move {
            let _turn = turn;
            promoter.promote(caller, &found, key).await
        };
        self.reads.join(found.id, found.version, promote).await
    }

    async fn promote(&self, caller: Caller, found: &Located, key: Option<Key>) -> ReadOutcome {
        // The part was stored under other settings, and waiting for a slot would not help.
        if u64::from(found.len) > self.storage.arena.config().max_slot_bytes {
            return ReadOutcome::No(PartStatus::Miss, MissReason::Io);
        }
        let Some(mut slot) = self.evictor.slot_for_read(caller.tenant, found.handle.namespace, found.len).await else {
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
        let record = || self.storage.journal.record(&id.digest, HistoryEvent::Promoted, None, Tier::Dram, None);
        match self.storage.directory.add_copy(&id, found.version, Placed::Upper(at), record) {
            Some(pending) => {
                self.storage.counters.promoted_parts.one();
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
