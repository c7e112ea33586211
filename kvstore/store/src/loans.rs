//! Slots that are lent to a client while its GPU copies from or to them. Nobody can stop such a copy, so their memory is not reused
//! before the end of the loan, even if the part is removed, or its lease, reservation or instance ends.

use std::collections::HashSet;
use std::sync::Arc;

use kvkeep_core::{PartMeta, TenantId};
use kvkeep_memory::cold_sums::cold_sums;
use kvkeep_tiers::dram::{FileWatcher, Pinned};
use parking_lot::Mutex;

use super::reservations::{LentMemory, ReservationId};
use super::{BlockStore, Caller};

/// The files of the arena whose slots can be lent to this tenant.
pub fn files_of(store: &BlockStore, tenant: TenantId) -> Vec<u64> {
    store.storage.arena.files_of(tenant)
}

/// The memory of a tenant in the arena.
pub struct TenantMemory {
    /// The size of its files.
    pub file_bytes: u64,
    /// The size to which they can grow.
    pub share_bytes: u64,
}

/// Returns the memory of a tenant. With `claims`, it first gets the prepared files that its share allows.
pub fn memory_of(store: &BlockStore, tenant: TenantId, claims: bool) -> TenantMemory {
    let share = store.quotas.arena_share(tenant);
    if claims {
        share.claim_spares(&store.storage.arena);
    }
    TenantMemory { file_bytes: store.storage.arena.file_bytes_of(tenant), share_bytes: share.bytes }
}

/// Shows the arena's files to the cards through which other nodes read. It does nothing unless the store was opened for that.
pub fn expose_files(store: &BlockStore, cards: Arc<dyn FileWatcher>) {
    if store.config.has_rdma {
        store.storage.arena.watch_files(cards);
    }
}

/// Verifies a part that no copy by the processor will verify.
pub fn is_intact(part: &Pinned, meta: &PartMeta) -> bool {
    cold_sums(part).finish() == meta.sums
}

/// The slots of one call. Dropping this value ends the loan. The loans of an instance hold at most `limits.max_mapped_bytes`, and all
/// together twice as much, so that a paused process leaves loans to the others.
pub struct SlotLoan {
    store: Arc<BlockStore>,
    caller: Caller,
    /// The files that the client's GPU can access.
    files: HashSet<u64>,
    bytes: u64,
    parts: Vec<Pinned>,
    reserved: Vec<LentMemory>,
    reservations: Vec<ReservationId>,
}

impl SlotLoan {
    /// Begins a loan of slots in these files.
    pub fn new(store: &Arc<BlockStore>, caller: Caller, files: &[u64]) -> Self {
        let store = Arc::clone(store);
        let files = files.iter().copied().collect();
        Self { store, caller, files, bytes: 0, parts: Vec::new(), reserved: Vec::new(), reservations: Vec::new() }
    }

    fn charge(&mut self, bytes: u64) -> bool {
        let mut lent = self.store.lent.lock();
        let fits = bytes <= self.store.config.limits.max_mapped_bytes.0 && lent.has_room(self.caller, bytes);
        if fits {
            lent.take(self.caller, bytes);
            self.bytes += bytes;
        }
        fits
    }

    /// Lends a part for reading, and returns its file and offset. `None`: it must be copied.
    pub fn lend_part(&mut self, part: &Pinned) -> Option<(u64, u64)> {
        let (file, offset) = part.file_and_offset();
        (self.files.contains(&file) && self.keep_part(part)).then_some((file, offset))
    }

    /// Lends a part for reading, whichever file it is in. `false`: it must be copied.
    pub fn keep_part(&mut self, part: &Pinned) -> bool {
        let fits = !part.is_hidden() && self.store.storage.may_lend(part.slot()) && self.charge(part.len() as u64);
        self.parts.extend(fits.then(|| part.clone()));
        fits
    }

    /// Lets these reservations end with the loan, and lends all of their slots for writing, or none. Returns the file and offset of
    /// each lent slot. An upgrade has no slot.
    pub fn lend_reserved(&mut self, ids: Vec<ReservationId>) -> Vec<(u64, u64)> {
        let store = Arc::clone(&self.store);
        let tenant = self.caller.tenant;
        let mut reservations = store.reservations.lock();
        let taken: Vec<_> = ids.iter().filter_map(|id| Some((*id, reservations.take(*id, tenant).ok()?))).collect();
        let slots = || taken.iter().filter_map(|(_, reservation)| reservation.slot.as_ref());
        let is_lent = taken.len() == ids.len()
            && slots().all(|slot| !slot.is_hidden() && self.files.contains(&slot.file_and_offset().0))
            && slots().all(|slot| store.storage.may_lend(slot.slot()))
            && self.charge(slots().map(|slot| slot.len() as u64).sum());
        let mut locations = Vec::new();
        for (id, mut reservation) in taken {
            if is_lent && let Some(slot) = &mut reservation.slot {
                locations.push(slot.file_and_offset());
                let memory = Arc::new(Mutex::new(Some(slot.io_buf())));
                self.reserved.push(Arc::clone(&memory));
                reservation.lent = Some(memory);
            }
            reservations.give_back(id, reservation);
        }
        self.reservations.extend(ids);
        locations
    }

    /// Abandons the reservations that were not committed, so that others can store their parts. The slots stay lent.
    pub fn abandon(&mut self) {
        if !self.reservations.is_empty() {
            self.store.abandon(self.caller, self.reservations.drain(..));
        }
    }
}

impl Drop for SlotLoan {
    fn drop(&mut self) {
        self.abandon();
        if self.bytes > 0 {
            self.parts.clear();
            self.reserved.clear();
            self.store.lent.lock().give_back(self.caller, self.bytes);
            self.store.dram_evictor.unblock();
        }
    }
}
