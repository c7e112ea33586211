//! Finds a window or a state in the archive. Several objects can have its block, and the index does not say with which parts.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use kvkeep_archive::{ArchivedBlock, ObjectName};
use kvkeep_core::{Handle, PartId, TenantId};
use kvkeep_store::transfer::TransferReason;
use parking_lot::Mutex;

use super::loads::{Load, Loads};

/// Thousands of sessions can share a block. Only so many of their objects are read for one part.
const MAX_OBJECTS: usize = 4;

/// The objects that one call has read in its search. It reads none twice.
pub(crate) struct PartSearch {
    handle: Handle,
    begun: Mutex<HashMap<ObjectName, Load>>,
}

impl PartSearch {
    pub fn new(handle: Handle) -> Self {
        Self { handle, begun: Mutex::default() }
    }

    /// Loads objects with the block of a part, except `tried`, until this node has the part.
    pub async fn load(&self, loads: &Arc<Loads>, tenant: TenantId, id: PartId, tried: Option<ObjectName>) {
        let mut candidates: Vec<_> = loads.archive.block_index().find(self.handle, &id.digest).collect();
        candidates.retain(|block| Some(block.object.name) != tried);
        // Windows and states make the blocks of an object larger.
        candidates.sort_by_key(|block| Reverse(block.object.part_bytes / u64::from(block.object.blocks)));
        // An object that ends soon after the block must have them.
        if let Some((_, nearest)) =
            candidates.iter().zip(0..).filter_map(|(block, at)| Some((to_end(block)?, at))).min()
        {
            candidates[..=nearest].rotate_right(1);
        }
        for ArchivedBlock { object, offset } in candidates.into_iter().take(MAX_OBJECTS) {
            if loads.blocks.has_part(&id) || loads.is_paused() {
                return;
            }
            let begin = || loads.begin_load(&object, tenant, self.handle, TransferReason::Get);
            let load = self.begun.lock().entry(object.name).or_insert_with(begin).clone();
            // After a failure, the caller finds that the part is missing.
            let _ = loads.wait_for_offset(load, offset).await;
        }
    }
}

/// Returns the number of blocks between this one and the hit that its object offers.
fn to_end(block: &ArchivedBlock) -> Option<u32> {
    let description = &block.object.description;
    description.usable_blocks.checked_sub(description.first_block)?.checked_sub(block.offset + 1)
}
