//! [`Disk`]: the interface between the segment store and a device, and the types that all engines share.
//!
//! These rules hold for every engine. The conformance suite checks them for each one:
//! - Offsets, lengths and addresses are whole pages of [`IO_ALIGN`] bytes, whether or not the file is open with O_DIRECT.
//!   Anything else is refused with `InvalidInput` before the device is used.
//! - Buffers are passed by value and returned with the result. An operation starts when its future is first polled. From
//!   then on it runs to its end even if the future is dropped, and the engine keeps the buffer until then.
//! - At most [`DiskOptions::queue_depth`] operations run at the same time. The others wait in their own futures, in the
//!   order of their arrival. So there is no unlimited queue.

use std::fmt;
use std::future::Future;
use std::io;
use std::num::NonZeroU32;
use std::pin::Pin;

use kvkeep_core::{Error, ErrorKind, Result};

use super::buf::{BufferRegion, IO_ALIGN, IoBuf};

/// Default of [`DiskOptions::queue_depth`]. It is more than a single NVMe device needs to be busy with parts of 128 KiB, and
/// low enough that the last operation does not wait long.
pub const DEFAULT_QUEUE_DEPTH: u32 = 64;

/// Largest value of [`DiskOptions::queue_depth`].
pub const MAX_QUEUE_DEPTH: u32 = 4096;

/// Size of the table of registered buffers. Indexes in [`Registrar::register`] are below it.
pub const MAX_REGISTERED_BUFFERS: u16 = 1024;

/// An open file of one [`Disk`]. The id is never used for another file of that disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DiskFileId {
    number: NonZeroU32,
    /// Its drive in a [`DriveSet`](super::DriveSet). Any other disk has only drive 0.
    pub(crate) drive: u8,
}

impl DiskFileId {
    /// The `n`-th file that a disk has opened, from 0.
    pub(crate) fn nth(n: u32) -> Option<Self> {
        NonZeroU32::new(n.checked_add(1)?).map(|number| Self { number, drive: 0 })
    }

    pub(super) fn on(self, drive: usize) -> Self {
        Self { drive: drive as u8, ..self }
    }
}

impl fmt::Display for DiskFileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "file-{}", self.number)
    }
}

/// Space on the file system of a [`Disk`], in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes that this process may still allocate.
    pub free: u64,
    /// Size of the file system in bytes.
    pub total: u64,
}

/// The engine that a [`Disk`] uses. It is logged at the start and shown by `doctor`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineInfo {
    /// `uring`, `pread` or `sim`.
    pub name: &'static str,
    /// Whether files are open with O_DIRECT.
    pub direct: bool,
    /// Most operations that run at the same time.
    pub queue_depth: u32,
    /// Limitations compared with the best engine, and their reasons. Empty if there are none.
    pub notes: Vec<String>,
}

impl fmt::Display for EngineInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cache = if self.direct { "O_DIRECT" } else { "through the page cache" };
        write!(f, "{}, {cache}, at most {} operations in flight", self.name, self.queue_depth)?;
        self.notes.iter().try_for_each(|note| write!(f, "; {note}"))
    }
}

/// Settings of a [`Disk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskOptions {
    /// Most operations that run at the same time, 1..=[`MAX_QUEUE_DEPTH`].
    pub queue_depth: u32,
}

impl DiskOptions {
    /// # Errors
    /// `Config` if a value is out of range.
    pub fn check(&self) -> Result<()> {
        if !(1..=MAX_QUEUE_DEPTH).contains(&self.queue_depth) {
            return Err(Error::new(ErrorKind::Config, "the queue depth of a disk must be 1 to 4096 operations")
                .with("queue_depth", self.queue_depth));
        }
        Ok(())
    }
}

impl Default for DiskOptions {
    fn default() -> Self {
        Self { queue_depth: DEFAULT_QUEUE_DEPTH }
    }
}

/// The kind of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoKind {
    /// Fills a buffer from the device.
    Read,
    /// Writes buffers to the device.
    Write,
    /// Makes everything durable that was written.
    Flush,
}

/// A running operation. Returns its buffers, and the number of transferred bytes or the error.
pub type Submitted = Pin<Box<dyn Future<Output = (Vec<IoBuf>, io::Result<usize>)> + Send>>;

/// A running read or write. Returns the buffer, and the number of transferred bytes or the error.
pub type IoFuture = Pin<Box<dyn Future<Output = (IoBuf, io::Result<usize>)> + Send>>;

/// A running read or write of two buffers. Returns both, and the number of transferred bytes or the error.
pub type Io2 = Pin<Box<dyn Future<Output = (IoBuf, IoBuf, io::Result<usize>)> + Send>>;

/// A running flush.
pub type Flush = Pin<Box<dyn Future<Output = io::Result<()>> + Send>>;

/// Registers memory with an engine, so that operations on it need less CPU. Both calls block.
pub trait Registrar: Send + Sync {
    /// Registers `region` (a whole arena file) with `index`, which is below [`MAX_REGISTERED_BUFFERS`]. From then on,
    /// operations on an [`IoBuf`] in it with this index need not pin its pages. The engine keeps the owner of `region` until
    /// [`Registrar::unregister`], or until it is dropped. `false`: the engine does not use registrations, or the kernel
    /// refused this one. Operations still work.
    fn register(&self, index: u16, region: BufferRegion) -> bool {
        drop((index, region));
        false
    }

    /// Ends a registration. Running operations continue. The index can be used again after this call.
    fn unregister(&self, index: u16) {
        let _ = index;
    }
}

/// One folder of segment files on one device.
///
/// `create`, `open`, `list`, `remove`, `shorten` and `space` block the calling thread.
pub trait Disk: Registrar + 'static {
    /// Creates a file of `bytes` bytes, allocates it on the device, and flushes file and folder.
    ///
    /// # Errors
    /// `InvalidArgument` for a name that is not a plain file name or a size that is not whole pages, `Conflict` if the name
    /// exists, `Full` if there is no space, `Io` otherwise. An incomplete file is removed again.
    fn create(&self, name: &str, bytes: u64) -> Result<DiskFileId>;

    /// Opens a file and returns its length in bytes. A file that is already open keeps its id.
    ///
    /// # Errors
    /// `InvalidArgument` for an invalid name, `Io` otherwise.
    fn open(&self, name: &str) -> Result<(DiskFileId, u64)>;

    /// The plain files of the folder by name, with their lengths in bytes.
    ///
    /// # Errors
    /// `Io` if the folder cannot be read.
    fn list(&self) -> Result<Vec<(String, u64)>>;

    /// Removes a file and flushes the folder. Running operations on the file continue, new ones are refused.
    ///
    /// # Errors
    /// `InvalidArgument` for an invalid name, `Io` otherwise.
    fn remove(&self, name: &str) -> Result<()>;

    /// Cuts a file after `bytes` bytes, and flushes it. No operation on the file may be running.
    ///
    /// # Errors
    /// `InvalidArgument` for an invalid name or a size that is not whole pages, `Io` otherwise.
    fn shorten(&self, name: &str, bytes: u64) -> Result<()>;

    /// One operation. `bufs` are contiguous in the file, from `offset` on. The other functions describe the three kinds.
    fn submit(&self, kind: IoKind, file: DiskFileId, offset: u64, bufs: Vec<IoBuf>) -> Submitted;

    /// Fills `buf` from the file. If fewer bytes are returned, the file ends there.
    fn read(&self, file: DiskFileId, offset: u64, buf: IoBuf) -> IoFuture {
        one(self.submit(IoKind::Read, file, offset, vec![buf]))
    }

    /// Fills `head` from `offset` on, and `body` with the bytes directly after it, as one operation.
    fn read2(&self, file: DiskFileId, offset: u64, head: IoBuf, body: IoBuf) -> Io2 {
        two(self.submit(IoKind::Read, file, offset, vec![head, body]))
    }

    /// Writes all of `buf`, or fails.
    fn write(&self, file: DiskFileId, offset: u64, buf: IoBuf) -> IoFuture {
        one(self.submit(IoKind::Write, file, offset, vec![buf]))
    }

    /// Writes `head` at `offset` and `body` directly after it, as one operation: the header pages and the payload of a part.
    #[cfg(test)]
    fn write2(&self, file: DiskFileId, offset: u64, head: IoBuf, body: IoBuf) -> Io2 {
        two(self.submit(IoKind::Write, file, offset, vec![head, body]))
    }

    /// Makes everything durable that was written to `file` by operations that had ended before this one began. With a
    /// [`FlushCoordinator`](super::flush::FlushCoordinator), callers share one device flush.
    fn flush(&self, file: DiskFileId) -> Flush {
        let flushed = self.submit(IoKind::Flush, file, 0, Vec::new());
        Box::pin(async move { flushed.await.1.map(drop) })
    }

    /// Free and total space of the file system.
    ///
    /// # Errors
    /// `Io` if the file system does not return it.
    fn space(&self) -> Result<DiskSpace>;

    /// The engine of this disk.
    fn engine(&self) -> EngineInfo;

    /// Whether a flush has failed, so that the device accepts no more writes.
    fn is_poisoned(&self) -> bool {
        false
    }
}

fn one(submitted: Submitted) -> IoFuture {
    Box::pin(async move {
        let (mut bufs, result) = submitted.await;
        (bufs.remove(0), result)
    })
}

fn two(submitted: Submitted) -> Io2 {
    Box::pin(async move {
        let (mut bufs, result) = submitted.await;
        let body = bufs.remove(1);
        (bufs.remove(0), body, result)
    })
}

/// Refuses everything that O_DIRECT would refuse, in the same way for all engines. `bufs` are contiguous in the file, from
/// `offset` on.
pub(crate) fn check_aligned(offset: u64, bufs: &[IoBuf]) -> io::Result<()> {
    let page = IO_ALIGN as u64;
    let whole = |buf: &IoBuf| buf.len().is_multiple_of(IO_ALIGN) && buf.as_ptr().addr().is_multiple_of(IO_ALIGN);
    if !offset.is_multiple_of(page) || !bufs.iter().all(whole) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "offset, length and address of an operation must be whole pages of 4096 bytes",
        ));
    }
    let bytes: u64 = bufs.iter().map(|buf| buf.len() as u64).sum();
    match offset.checked_add(bytes) {
        Some(end) if i64::try_from(end).is_ok() => Ok(()),
        _ => Err(io::Error::new(io::ErrorKind::InvalidInput, "operation ends beyond the largest file offset")),
    }
}

/// The error of an operation on a file that is not open.
pub(crate) fn not_open(file: DiskFileId) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{file} is not open on this disk"))
}

/// The error of an operation while the engine is shutting down.
pub(crate) fn shut_down() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the disk is shutting down")
}
