//! What the chunks of one get or put on a GPU have in common.

use std::sync::Arc;

use kvkeep_core::ids::Version;
use tokio::time::Instant;

use crate::call::Call;
use crate::region::gpu_tier::{Reservation, Slot};
use crate::region::staging::{DeviceOrder, StagedDevice};

/// The common arguments of all steps of a call.
pub(crate) struct DeviceCall<'a> {
    pub(crate) staged: &'a Arc<StagedDevice>,
    pub(crate) order: &'a DeviceOrder,
    /// Slots in the tier `gpu`. `None`: the call does not use the tier.
    pub(crate) tier: Option<Arc<Reservation>>,
    pub(crate) until: Instant,
    pub(crate) call: &'a Call,
}

impl DeviceCall<'_> {
    pub(crate) fn slot(&self, part: usize) -> Slot {
        self.tier.as_ref().map_or(Slot::None, |tier| tier.slots[part])
    }

    /// Records that the server and the reserved slot have a part.
    pub(crate) fn stored(&self, part: usize, bytes: u64, version: Version) {
        self.tier.iter().for_each(|tier| tier.stored(part, bytes, version));
    }

    /// Returns the options for a call of the server with the remaining time.
    pub(crate) fn rest(&self) -> Call {
        self.call.clone().within(self.until.saturating_duration_since(Instant::now()))
    }
}

impl Slot {
    pub(crate) fn reserved(self) -> Option<u64> {
        if let Self::Reserved { address } = self { Some(address) } else { None }
    }
}
