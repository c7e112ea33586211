//! Memory that a card can access.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use crate::device::{Device, DeviceRegion, Exposure, RemoteAddress};

/// The destination of a read.
///
/// # Safety
/// As long as the value exists, even if it is moved, its memory stays in place and is accessed only through it.
pub unsafe trait ReadTarget: Send + 'static {
    /// The first byte and the length.
    fn memory(&mut self) -> (*mut u8, usize);
}

/// Memory that stays registered with one card until the last clone and the last read into it are gone.
#[derive(Clone)]
pub struct Registration {
    pub(crate) region: Arc<dyn DeviceRegion>,
    pub(crate) device: Arc<dyn Device>,
    pub(crate) range: Range<usize>,
    pub(crate) exposure: Exposure,
}

impl Registration {
    /// Whether it contains all of these bytes.
    pub fn contains(&self, start: *const u8, len: usize) -> bool {
        self.range.start <= start.addr() && start.addr().checked_add(len).is_some_and(|end| end <= self.range.end)
    }

    /// Whether it has ended with a [reset](crate::Card::is_reset) of its card.
    pub fn is_reset(&self) -> bool {
        self.device.is_reset()
    }

    /// Where a peer can read these bytes, unless they are private or outside of it.
    pub fn locate(&self, start: *const u8, len: usize) -> Option<RemoteAddress> {
        let is_readable = self.exposure == Exposure::Readable && self.contains(start, len);
        is_readable.then(|| RemoteAddress { key: self.region.remote_key(), address: start.addr() as u64 })
    }
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Registration").field(&self.range.len()).field(&self.exposure).finish()
    }
}
