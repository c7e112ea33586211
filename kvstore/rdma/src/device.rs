//! What a driver implements.

use std::any::Any;
use std::sync::{Arc, OnceLock};

use crate::endpoint::PairEndpoint;
use crate::error::Result;
use crate::port::{CardOptions, PortInfo};

/// Opens a real device.
pub type OpenDevice = fn(&CardOptions) -> Result<Arc<dyn Device>>;
/// Keeps memory mapped.
pub type MemoryOwner = Arc<dyn Any + Send + Sync>;
/// Receives the result of a read. It owns the buffer, its registration and the queue pair.
pub type OnCompletion = Box<dyn FnOnce(Result<()>) + Send>;

pub(crate) static DRIVER: OnceLock<(&str, OpenDevice)> = OnceLock::new();

/// Sets the driver of this process, unless it has one. Since `main` does this, no library depends on rdma-core.
pub fn install(library: &'static str, driver: OpenDevice) {
    DRIVER.get_or_init(|| (library, driver));
}

/// The name and version of the library behind the driver, if one is installed.
pub fn library() -> Option<&'static str> {
    DRIVER.get().map(|(library, _)| *library)
}

/// Who can access registered memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exposure {
    /// It only receives this host's reads.
    Private,
    /// In addition, every connected peer can read all of it.
    Readable,
}

/// A place in a peer's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteAddress {
    /// Names the registration on the peer's card.
    pub key: u32,
    /// The first byte.
    pub address: u64,
}

/// A read, as the card sees it.
#[derive(Clone, Copy, Debug)]
pub struct WorkRequest {
    /// The source.
    pub from: RemoteAddress,
    /// The address of the destination.
    pub into: usize,
    /// [`DeviceRegion::local_key`] of the destination.
    pub local_key: u32,
    /// Length in bytes.
    pub len: u32,
}

/// One port of a card.
pub trait Device: Send + Sync {
    /// Looks up the current state.
    fn port(&self) -> Result<PortInfo>;

    /// Whether the card was reset or removed since it was opened. This does not block, and never becomes false again.
    fn is_reset(&self) -> bool;

    /// Registers memory. The region keeps `owner` until the card can no longer access it.
    ///
    /// # Safety
    /// The memory stays mapped and writable as long as `owner` exists.
    unsafe fn register(
        &self,
        start: *mut u8,
        len: usize,
        exposure: Exposure,
        owner: MemoryOwner,
    ) -> Result<Box<dyn DeviceRegion>>;

    /// Creates a queue pair that is not connected yet.
    fn queue_pair(&self, port: PortInfo) -> Result<Arc<dyn DevicePair>>;
}

/// Memory that is registered until this is dropped.
pub trait DeviceRegion: Send + Sync {
    /// The key for reads into it.
    fn local_key(&self) -> u32;

    /// The key for reads from it.
    fn remote_key(&self) -> u32;
}

/// A reliable connection.
///
/// # Safety
/// An [`OnCompletion`] is neither called nor dropped while its read can still write.
pub unsafe trait DevicePair: Send + Sync {
    /// This end.
    fn endpoint(&self) -> PairEndpoint;

    /// How many reads can be posted at once.
    fn depth(&self) -> usize;

    /// Connects it to the other end.
    fn connect(&self, peer: &PairEndpoint) -> Result<()>;

    /// Starts a read. `done` may use the pair, so it is called later, and without any lock of the device.
    ///
    /// # Safety
    /// The destination is registered, and nothing else accesses it while `done` exists.
    unsafe fn post(&self, request: WorkRequest, done: OnCompletion);

    /// Enters the error state, in which all reads end soon. Until then, they may still write.
    fn abort(&self);
}
