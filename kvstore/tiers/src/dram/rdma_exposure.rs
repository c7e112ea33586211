//! Keeps confidential bytes out of an arena that other hosts can read through RDMA.
//!
//! A card exposes whole files, including their tables and free slots. Confidential bytes must therefore never enter a file
//! ([`Reserved::hide`](super::Reserved::hide)), and whatever an earlier run has left of them is erased.

use std::sync::Arc;

use kvkeep_core::ChunkSums;

use super::file::{ArenaFile, SlotState};
use super::layout::ENTRY_FIXED_BYTES;
use super::shared::ArenaShared;
use crate::io::BufferRegion;

/// Hears of all files of an arena, which it knows by their nonces. The calls may block, and can run concurrently.
pub trait FileWatcher: Send + Sync {
    /// A new file gets its first part only after this call.
    fn added(&self, file: u64, memory: BufferRegion);

    /// The file is empty, and its memory must be dropped.
    fn removed(&self, file: u64);
}

pub(super) fn watch_files(shared: &ArenaShared, watcher: Arc<dyn FileWatcher>) {
    let mut current = shared.watcher.write();
    let files = Vec::from_iter(shared.state.lock().all_files().map(|file| (file.nonce, file.mapping.region())));
    for (file, memory) in files {
        watcher.added(file, memory);
    }
    *current = Some(watcher);
}

/// Zeroes everything in a recovered file except its header, its published parts and their entries.
pub(super) fn erase_unused(file: &mut ArenaFile) {
    for mut unit in (0..file.units()).filter_map(|unit| file.mapping.take(unit, 1)) {
        unit.bytes_mut().fill(0);
    }
    for extent in file.extents.values_mut() {
        for (slot, entry) in extent.table.bytes_mut().chunks_mut(extent.shape.entry_bytes()).enumerate() {
            let used = match extent.cells.get(slot) {
                Some(SlotState::Published(memory)) => {
                    ENTRY_FIXED_BYTES + size_of::<u32>() * ChunkSums::count_for(memory.end().len as usize)
                }
                _ => 0,
            };
            entry[used..].fill(0);
        }
    }
}
