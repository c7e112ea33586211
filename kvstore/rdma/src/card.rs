//! An open card.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use crate::device::{DRIVER, Device, Exposure, MemoryOwner};
use crate::error::{Error, ErrorKind, Result};
use crate::host::{CARDS_FOLDER, describe_cards};
use crate::memory::Registration;
use crate::pair::QueuePair;
use crate::port::{CardOptions, PortInfo};

/// One port of an RDMA device. Its methods block.
#[derive(Clone)]
pub struct Card {
    name: Arc<str>,
    device: Arc<dyn Device>,
}

impl Card {
    /// Opens a real device, even if its port is down.
    pub fn open(options: &CardOptions) -> Result<Self> {
        options.validate()?;
        let Some((_, open)) = DRIVER.get() else {
            let remedy = "Install a package of `make dist`, or build it with `make build RDMA=1`. To use TCP, remove \
                `rdma.devices` (--rdma-devices)";
            let cause = format!("this kvkeepd was built without RDMA, and {}", describe_cards(Path::new(CARDS_FOLDER)));
            return Err(Error::new(ErrorKind::NotBuilt, cause, remedy));
        };
        Ok(Self::new(&options.name, open(options)?))
    }

    /// Wraps any device.
    pub fn new(name: &str, device: Arc<dyn Device>) -> Self {
        Self { name: name.into(), device }
    }

    /// Its name in the settings.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The current address and MTU, or why the port cannot be used.
    pub fn port(&self) -> Result<PortInfo> {
        let port = self.device.port();
        if self.is_reset() { Err(Error::reset(&self.name)) } else { port }
    }

    /// Whether a reset or a removal has ended this handle, with its registrations and queue pairs. All of them must then be dropped,
    /// because some drivers wait for that before they offer the card again. This does not block.
    pub fn is_reset(&self) -> bool {
        self.device.is_reset()
    }

    /// Registers memory, which counts as locked once for each card.
    ///
    /// # Safety
    /// The memory stays mapped and writable as long as `owner` exists.
    pub unsafe fn register(
        &self,
        start: *mut u8,
        len: usize,
        exposure: Exposure,
        owner: MemoryOwner,
    ) -> Result<Registration> {
        // SAFETY: the caller keeps the memory mapped and writable as long as `owner` exists.
        let region = unsafe { self.device.register(start, len, exposure, owner) }?;
        let start = start.expose_provenance();
        Ok(Registration {
            region: region.into(),
            device: Arc::clone(&self.device),
            range: start..start + len,
            exposure,
        })
    }

    /// Creates a queue pair. It looks up the address again, whose index can change when a link returns.
    pub fn queue_pair(&self) -> Result<QueuePair> {
        let pair = self.device.queue_pair(self.port()?)?;
        Ok(QueuePair::new(Arc::clone(&self.device), pair))
    }
}

impl fmt::Debug for Card {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Card").field(&self.name).finish()
    }
}
