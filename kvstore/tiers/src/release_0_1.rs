//! Which parts of release 0.1.0 both tiers keep.

use kvkeep_core::Durability;
use kvkeep_core::release_0_1::durability;

/// The fidelity of a part that its client has not marked as lossy.
const EXACT: u8 = 1;

/// The durability of a part. `None` for a cached part that is marked as lossy, because a get cannot exclude it.
pub(crate) fn kept_durability(class: u8, fidelity: u8) -> Option<Durability> {
    durability(class).filter(|durability| fidelity == EXACT || *durability == Durability::Durable)
}
