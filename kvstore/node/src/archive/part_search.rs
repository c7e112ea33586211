//! Chooses the archived objects in which to look for a sliding window or a recurrent state.
//!
//! Engines store these parts only for some blocks. Several objects can contain the same block, and the index does not
//! say with which parts, so a read may have to try more than one.

use std::cmp::Reverse;

use kvkeep_archive::ArchivedBlock;

/// Thousands of sessions can share a block. Only so many of their objects are read for one part.
const MAX_OBJECTS: usize = 4;

/// Returns the copies of a block that are worth reading, the most promising first.
pub fn likeliest(mut candidates: Vec<ArchivedBlock>) -> impl Iterator<Item = ArchivedBlock> {
    // Windows and states make the blocks of an object larger.
    candidates.sort_by_key(|block| Reverse(block.object.part_bytes / u64::from(block.object.blocks)));
    // An object that ends soon after the block must have them.
    if let Some((_, nearest)) = candidates.iter().zip(0..).filter_map(|(block, at)| Some((to_end(block)?, at))).min() {
        candidates[..=nearest].rotate_right(1);
    }
    candidates.into_iter().take(MAX_OBJECTS)
}

/// Returns the number of blocks between this one and the hit that its object offers.
fn to_end(block: &ArchivedBlock) -> Option<u32> {
    let description = &block.object.description;
    description.usable_blocks.checked_sub(description.first_block)?.checked_sub(block.offset + 1)
}
