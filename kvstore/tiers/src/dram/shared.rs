//! The state that the arena shares with its slots and its provisioner.

use std::sync::Arc;
use std::time::Instant;

use kvkeep_core::{ChunkSums, Error, ErrorKind, PartMeta, Result, SlotRef};
use parking_lot::{Condvar, Mutex, RwLock};

use super::ArenaConfig;
use super::file::{SlotExtent, SlotState};
use super::folder::FolderLock;
use super::layout::{decode_entry, encode_entry};
use super::memory::{ReadableUnits, UNIT_BYTES};
use super::rdma_exposure::FileWatcher;
use super::slot::{MappedSite, SlotEnd};
use super::state::AllocatorState;
use crate::io::disk::Registrar;

/// The state that the arena shares with its slots and its provisioner.
pub(super) struct ArenaShared {
    pub(super) config: ArenaConfig,
    pub(super) state: Mutex<AllocatorState>,
    /// Wakes the provisioner: it may have something to do, or must stop.
    pub(super) wake: Condvar,
    /// Signals that the provisioner has nothing to do.
    pub(super) settled: Condvar,
    /// Locked while files are registered and installed, so that none is missed. Taken before `state`.
    pub(super) registrar: Mutex<Option<Arc<dyn Registrar>>>,
    /// Locked like `registrar`, and before it.
    pub(super) watcher: RwLock<Option<Arc<dyn FileWatcher>>>,
    pub(super) lock: Arc<FolderLock>,
}

impl ArenaShared {
    /// Frees the memory of a slot after its last reference has ended.
    pub(super) fn release(&self, end: &SlotEnd) {
        let now = Instant::now();
        let grow = self.state.lock().release(end.at, end.tenant, end.purpose, end.len, now);
        if grow {
            self.wake.notify_one();
        }
    }

    /// Writes the entry of a slot with a complete payload, and makes it readable.
    pub(super) fn publish(&self, memory: ReadableUnits<SlotEnd>, meta: &PartMeta) -> Result<SlotRef> {
        let end = memory.end();
        let (at, tenant, purpose, slot_bytes) = (end.at, end.tenant, end.purpose, end.slot_bytes);
        // The checksum of a few bytes would reveal them.
        let without_sums = memory.hidden_sums().map(|hidden| {
            let count = hidden.get_or_init(|| meta.sums.clone()).as_slice().len();
            PartMeta { sums: ChunkSums::from_slice(&vec![0; count]), ..meta.clone() }
        });
        let entry = encode_entry(without_sums.as_ref().unwrap_or(meta), end.nonce, at.unit, at.generation);
        let mut state = self.state.lock();
        let Some((extent, slot)) = state.file_mut(at.file).and_then(|f| f.slot_mut(at.unit)) else {
            drop(state);
            return Err(Error::new(ErrorKind::Corrupt, "a reserved slot does not belong to any extent")
                .with("slot", at.pack().raw()));
        };
        extent.publish_entry(slot, &entry);
        if without_sums.is_some() {
            // Neither a client nor the next run may look for the bytes in the file.
            extent.clear_entry(slot);
        }
        extent.cells[slot as usize] = SlotState::Published(memory);
        state.end_reservation(at.file, purpose, slot_bytes);
        if let Some(domain) = state.domains.get_mut(&tenant) {
            domain.parts += 1;
        }
        Ok(at.pack())
    }

    /// Reads the entry of a slot. It stays valid while the slot is pinned, even if it was freed.
    pub(super) fn meta(&self, end: &SlotEnd) -> Option<PartMeta> {
        let mut state = self.state.lock();
        let (extent, slot) = state.file_mut(end.at.file)?.slot_mut(end.at.unit)?;
        let entry = extent.entry(slot).to_vec();
        drop(state);
        let (generation, meta) = decode_entry(&entry, end.nonce, end.at.unit, end.slot_bytes)?;
        (generation == end.at.generation).then_some(meta)
    }
}

pub(super) fn site_of(extent: &SlotExtent, slot: u32, end: &SlotEnd) -> MappedSite {
    let entry = extent.shape.start as usize * UNIT_BYTES + slot as usize * extent.shape.entry_bytes();
    MappedSite {
        file: end.nonce,
        offset: u64::from(end.at.unit) * UNIT_BYTES as u64,
        entry: entry as u64,
        generation: end.at.generation,
    }
}
