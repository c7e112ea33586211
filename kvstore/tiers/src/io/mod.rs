//! Buffers that are passed to the kernel, the disk interface, and its engines.
//!
//! Read in this order:
//! - [`buf`]: memory that is passed by value, so that it cannot be freed during a read; `huge_pages`: a source of it;
//! - [`disk`]: the interface [`Disk`], and the rules for every engine;
//! - `file` (the folder and its open files), `transfer` (short counts and retries), `request` (files and submission of
//!   operations): code that the engines share;
//! - [`uring`], the engine on io_uring, and [`pread`], the engine for hosts that refuse it; [`probe`] chooses one at the
//!   start;
//! - [`flush`]: one coordinator per device, around any engine: it shares flushes, and ends all writing after a failed one;
//! - [`drives`]: several disks as one, of which some may fail;
//! - [`sim`]: a simulated disk with faults, for tests.
//!
//! The segment store uses only a `DriveSet` of `FlushCoordinator`s.

pub mod buf;
pub mod disk;
pub mod drives;
mod file;
pub mod flush;
pub(crate) mod huge_pages;
pub mod pread;
pub mod probe;
mod request;
pub mod sim;
mod transfer;
pub mod uring;

#[cfg(test)]
mod tests;

pub use buf::{BufferRegion, FixedBuf, IO_ALIGN, IoBuf};
pub use disk::{
    Disk, DiskFileId, DiskOptions, DiskSpace, EngineInfo, Flush, Io2, IoFuture, IoKind, MAX_REGISTERED_BUFFERS,
    Registrar, Submitted,
};
pub use drives::{Drive, DriveSet, MAX_DRIVES};
pub use flush::FlushCoordinator;
pub use pread::PreadDisk;
pub use sim::SimDisk;
pub use uring::UringDisk;
