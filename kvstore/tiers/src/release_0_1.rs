//! Which parts of release 0.1.0 both tiers keep.
//!
//! That release stored parts of up to 3,776 bytes in their header page, wrote 1 into byte 23 of the header, and numbered the
//! durabilities `cache` 1, `replicated` 2 and `durable` 3.

use kvkeep_core::Durability;
use kvkeep_core::release_0_1::durability;

/// The fidelity of a part that its client has not marked as lossy.
const EXACT: u8 = 1;

/// The durability of a part. `None` for a cached part that is marked as lossy, because a get cannot exclude it.
pub(crate) fn kept_durability(class: u8, fidelity: u8) -> Option<Durability> {
    durability(class).filter(|durability| fidelity == EXACT || *durability == Durability::Durable)
}
