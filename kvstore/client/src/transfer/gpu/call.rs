//! What the chunks of one get or put on a GPU have in common.

use std::sync::Arc;

use kvkeep_core::ids::Version;

use crate::region::gpu_link::GpuLink;
use crate::region::gpu_tier::{Reservation, Slot};
use crate::region::staging::{DeviceOrder, StagedDevice};
use crate::transfer::staging::StagedCall;

/// The common arguments of all steps of a call.
pub(super) struct GpuCall<'a> {
    pub(super) staged: &'a Arc<StagedDevice>,
    pub(super) link: Arc<GpuLink>,
    pub(super) order: &'a DeviceOrder,
    /// Slots in the tier `gpu`. `None`: the call does not use the tier.
    pub(super) tier: Option<Arc<Reservation>>,
    pub(super) staging: StagedCall<'a>,
}

impl GpuCall<'_> {
    pub(crate) fn slot(&self, part: usize) -> Slot {
        self.tier.as_ref().map_or(Slot::None, |tier| tier.slots[part])
    }

    /// Records that the server and the reserved slot have a part.
    pub(crate) fn stored(&self, part: usize, bytes: u64, version: Version) {
        self.tier.iter().for_each(|tier| tier.stored(part, bytes, version));
    }
}

impl Slot {
    pub(crate) fn reserved(self) -> Option<u64> {
        if let Self::Reserved { address } = self { Some(address) } else { None }
    }
}
