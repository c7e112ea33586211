//! Drops copies from DRAM, for the evictor and for the reclaimer of files.
//!
//! If a part is on NVMe, only its DRAM copy is dropped (a demotion). If it is being written there, eviction waits for the
//! write. Otherwise the part is lost. If NVMe or another node has the blocks after it, which are of no use without it, it is
//! written first.
//!
//! If a DRAM copy is being read, dropping it frees no memory until the read ends. If it is the only copy, it is not dropped.

use std::sync::Arc;

use kvkeep_core::directory::{Directory, Dropped, EvictionBatch, Level, Located, VictimChoice};
use kvkeep_core::{HistoryEvent, MissReason, SlotRef, Tier};

use super::SLICE_KEYS;
use super::clock::Clock;
use super::journal::PendingEvent;
use super::storage::Storage;
use super::types::VICTIMS_PER_SLICE;
use super::write_queue::WriteQueue;

/// Decides whether a copy may leave DRAM, and drops it.
#[derive(Clone)]
pub(super) struct DramVictims {
    pub(super) storage: Arc<Storage>,
    pub(super) clock: Arc<Clock>,
    pub(super) write_queue: Arc<WriteQueue>,
}

impl DramVictims {
    /// Whether a part may be dropped from DRAM. If NVMe has it, it may, even if it is leased, unless a client reads it in
    /// place under the lease. (After the lease it may, because its memory is then kept: see `mapped_slots`.) If NVMe does not have
    /// it, it may be dropped only if it is not leased, not read, and not to be written. `reads`: consider reads.
    pub(super) fn may_drop(&self, part: &Located, reads: bool) -> bool {
        let read = || reads && part.slot.is_some_and(|slot| self.storage.arena.is_pinned(slot));
        match (part.place.is_some(), part.leased) {
            (true, false) => true,
            (true, true) => !read(),
            (false, true) => false,
            (false, false) => !self.write_queue.is_dirty(&part.id, part.version) && !read(),
        }
    }

    /// Frees at least `bytes` of DRAM, or as much as a slice of victims has. Returns how many. `InTurn` also waits for a victim that is
    /// being written to NVMe: the end of the write, or of a lease, wakes the evictor.
    pub(super) fn evict_dram(&self, bytes: u64, choice: VictimChoice) -> u64 {
        let mut freed = 0;
        let mut demoted = 0;
        for _ in 0..VICTIMS_PER_SLICE {
            if freed >= bytes || demoted >= SLICE_KEYS {
                break;
            }
            let batch = self.demote(bytes - freed, choice);
            freed += batch.bytes;
            demoted += batch.parts.len();
            let Some(victim) = batch.undecided else { break };
            if victim.continues_below {
                self.write_queue.write_later(&self.storage, &victim.parts, true);
            }
            let is_dirty = |p: &Located| p.place.is_none() && self.write_queue.is_dirty(&p.id, p.version);
            if victim.parts.iter().any(is_dirty) {
                self.write_queue.hurry();
                if choice == VictimChoice::InTurn {
                    break;
                }
            }
            if !victim.parts.iter().all(|part| self.may_drop(part, true)) {
                self.storage.directory.lock().eviction_mut().defer(&victim.digest, Level::Upper);
                continue;
            }
            let dropped = victim.parts.iter().filter(|part| self.drop_dram(part));
            freed += dropped.map(|part| u64::from(part.len)).sum::<u64>();
        }
        freed
    }

    /// Most victims are on NVMe and not leased. The directory alone decides about those, so they share one lock.
    fn demote(&self, bytes: u64, choice: VictimChoice) -> EvictionBatch {
        let mut batch = EvictionBatch::new(Level::Upper, bytes);
        let now = self.clock.policy();
        let mut directory = self.storage.directory.lock();
        directory.eviction_mut().evict(&mut batch, choice, now);
        let mut journal = self.storage.journal.take_over(directory);
        let dropped = Vec::from_iter(batch.parts.iter().filter_map(|(part, worth)| {
            Some((part.slot?, journal.record(&part.id.digest, HistoryEvent::Demoted, None, Tier::Nvme, *worth)))
        }));
        drop(journal);
        self.storage.counters.demoted_parts.add(dropped.len() as u64);
        dropped.into_iter().for_each(|(slot, pending)| self.free(slot, pending));
        batch
    }

    /// Drops a copy, unless it was removed or must stay now: the lock of the directory was released after the victim was
    /// chosen.
    fn drop_dram(&self, part: &Located) -> bool {
        self.drop_if(part, |found| self.may_drop(&found, false))
    }

    /// Drops a copy that nothing but a lease keeps.
    pub(super) fn drop_despite_lease(&self, part: &Located) -> bool {
        part.slot.is_some_and(|slot| !self.storage.arena.is_pinned(slot))
            && self.drop_if(part, |found| self.may_drop(&Located { leased: false, ..found }, false))
    }

    fn drop_if(&self, part: &Located, may_go: impl FnOnce(Located) -> bool) -> bool {
        let id = part.id;
        let now = self.clock.policy();
        let mut directory = self.storage.directory.lock();
        if !directory.locate(&id.digest, id.group, id.rank).is_some_and(may_go) {
            return false;
        }
        let worth = directory.eviction().index_value(&id.digest, now);
        let Some((slot, pending)) = self.take_out(&mut directory, part, worth) else { return false };
        drop(directory);
        self.free(slot, pending);
        true
    }

    /// Removes a copy from the directory. The caller passes the result to [`Self::free`] after it has released the lock.
    fn take_out(
        &self,
        directory: &mut Directory,
        part: &Located,
        worth: Option<f32>,
    ) -> Option<(SlotRef, PendingEvent)> {
        let slot = part.slot?;
        let (counter, what, why, tier) = match directory.drop_slot(&part.id, slot, MissReason::Evicted) {
            Dropped::None => return None,
            Dropped::StillOnLower | Dropped::StillOnUpper => {
                (&self.storage.counters.demoted_parts, HistoryEvent::Demoted, None, Tier::Nvme)
            }
            Dropped::PartGone | Dropped::BlockGone => {
                (&self.storage.counters.evicted_parts, HistoryEvent::Evicted, Some(MissReason::Evicted), Tier::Dram)
            }
        };
        counter.one();
        Some((slot, self.storage.journal.record(&part.id.digest, what, why, tier, worth)))
    }

    fn free(&self, slot: SlotRef, pending: PendingEvent) {
        let meta = self.storage.arena.pin(slot).and_then(|p| p.meta().ok());
        self.storage.arena.free(slot);
        if let Some(meta) = meta {
            pending.publish(&meta);
        }
        self.storage.slot_freed.notify_waiters();
    }

    /// Drops a DRAM copy, unless a client reads it.
    pub(super) fn drop_unread(&self, part: &Located) -> bool {
        part.slot.is_some_and(|slot| !self.storage.arena.is_pinned(slot)) && self.drop_dram(part)
    }
}
