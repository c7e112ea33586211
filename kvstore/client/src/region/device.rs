//! What this crate needs from a GPU: copies to, from and within its memory. The crate `kvkeep-agent` has the implementation, so that
//! clients without a GPU do not depend on a driver.
//!
//! ```text
//! engine's thread:  mark ──> copy ──> ... ──> fence
//!                     │        │                 └ closes the gate: no further copy starts
//!                     v        v
//! GPU:           (engine's stream)  (copies after the mark)  (engine's stream continues after the copies)
//! ```

use std::any::Any;
use std::fmt;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::sync::Arc;

use kvkeep_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::MemoryOwner;

/// One contiguous copy. Both addresses can be in host memory or on the device, because CUDA has one address space for both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyRun {
    /// Address of the destination.
    pub to: u64,
    /// Address of the source.
    pub from: u64,
    /// Number of bytes.
    pub bytes: usize,
}

/// Rows that follow each other in host memory, and lie at equal distances on the device, such as the layers of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StridedRun {
    /// Address of the first row in host memory.
    pub host: u64,
    /// Address of the first row on the device.
    pub device: u64,
    /// Size of each row.
    pub row_bytes: usize,
    /// Distance between the starts of two rows on the device.
    pub stride: usize,
    /// Number of rows.
    pub rows: usize,
}

impl StridedRun {
    /// Describes rows. Those without gaps become a single one.
    pub fn new(host: u64, device: u64, row_bytes: usize, stride: usize, rows: usize) -> Self {
        if rows == 1 || stride == row_bytes {
            return Self { host, device, row_bytes: rows * row_bytes, stride: rows * row_bytes, rows: 1 };
        }
        Self { host, device, row_bytes, stride, rows }
    }

    /// Returns one contiguous copy for each row.
    pub fn each_row(self, direction: Direction) -> impl Iterator<Item = CopyRun> {
        (0..self.rows).map(move |row| {
            let (host, device) = (self.host + (row * self.row_bytes) as u64, self.device + (row * self.stride) as u64);
            let (to, from) = if direction == Direction::Load { (device, host) } else { (host, device) };
            CopyRun { to, from, bytes: self.row_bytes }
        })
    }
}

/// The direction of copies. Loads do not wait for saves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Into the memory of the engine.
    Load,
    /// Out of the memory of the engine.
    Save,
}

/// A point in the work of a device. Only the device that made it can use it.
#[derive(Clone)]
pub struct DeviceEvent(pub Arc<dyn Any + Send + Sync>);

impl fmt::Debug for DeviceEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DeviceEvent")
    }
}

/// Copies that run together.
pub struct DeviceCopy {
    /// The direction.
    pub direction: Direction,
    /// The runs, which are copied in this order. A run can read the bytes that an earlier one has written.
    pub runs: Vec<CopyRun>,
    /// The copies start after this event.
    pub after: Option<DeviceEvent>,
    /// The gate of the call that needs the copies.
    pub gate: Arc<Gate>,
    /// Keeps the host memory until the last byte is copied, even if the caller does not wait any more.
    pub owner: MemoryOwner,
}

/// The end of copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyEnd {
    /// All bytes are copied.
    Copied,
    /// The gate was closed, so no byte is copied.
    Refused,
}

/// Memory of a GPU that another process has allocated.
pub struct MappedMemory {
    /// Its address in this process.
    pub address: u64,
    /// Its size.
    pub bytes: u64,
    /// Removes the mapping when it is dropped. No copy must run then.
    pub owner: Box<dyn Any + Send + Sync>,
}

impl fmt::Debug for MappedMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MappedMemory")
            .field("address", &self.address)
            .field("bytes", &self.bytes)
            .finish_non_exhaustive()
    }
}

/// The memory of one GPU. Its functions do not wait for the GPU, except `fence` if the driver refuses to let the stream wait.
pub trait Device: Send + Sync + fmt::Debug {
    /// Returns the identity of the GPU. It is the same in all processes.
    fn uuid(&self) -> &str;

    /// Maps memory that `kvkeep-agent` has allocated on this GPU. This takes about a millisecond.
    ///
    /// # Errors
    /// `Io` if the driver refuses; `Unavailable` if the device has failed.
    fn map(&self, memory: &OwnedFd, bytes: usize) -> Result<MappedMemory>;

    /// Registers host memory until the result is dropped. Without this, copies work too, but are slower. A device that supports
    /// direct copies accepts runs that span neighbouring registrations.
    ///
    /// # Errors
    /// `Io` if the driver refuses; `Unavailable` if the device has failed.
    fn register(&self, base: NonNull<u8>, bytes: usize) -> Result<Box<dyn Any + Send + Sync>>;

    /// [`Self::register`] for memory that is mapped read-only.
    ///
    /// # Errors
    /// As [`Self::register`]. By default, this is not supported.
    fn register_read_only(&self, _base: NonNull<u8>, _bytes: usize) -> Result<Box<dyn Any + Send + Sync>> {
        Err(Error::new(ErrorKind::Io, "this device cannot register read-only memory"))
    }

    /// Returns the free bytes of the device's own memory, of which registrations need some. `None`: unknown, or it has none of its own.
    fn free_bytes(&self) -> Option<u64> {
        None
    }

    /// Returns the size of the device's own memory. `None`: unknown.
    fn total_bytes(&self) -> Option<u64> {
        None
    }

    /// Checks with a few copies that the device can use the server's memory, and waits for them.
    ///
    /// # Errors
    /// The reason why it cannot. By default, this is not supported.
    fn try_direct_copies(&self) -> Result<()> {
        Err(Error::new(ErrorKind::Io, "this device does not support direct copies"))
    }

    /// Marks the end of the work that the engine has submitted to this stream so far.
    ///
    /// # Errors
    /// `Conflict` if the stream is captured into a graph; `Io` if the driver refuses; `Unavailable` if the device has failed.
    fn mark(&self, stream: u64) -> Result<DeviceEvent>;

    /// Whether the device has reached a mark. Calls take no host memory before then. By default, they do not wait for it.
    ///
    /// # Errors
    /// `Io` if the driver refuses; `Unavailable` if the device has failed.
    fn has_reached(&self, _mark: &DeviceEvent) -> Result<bool> {
        Ok(true)
    }

    /// Submits copies. The receiver gets their end, or `Io` if a copy failed: its destination then has undefined bytes. After a
    /// permanent failure of the device, it gets `Unavailable`.
    ///
    /// # Safety
    /// Each address belongs to memory that stays allocated until the copies end: device memory by a promise of the caller, and host
    /// memory by `owner`. Nobody else accesses the destinations, or writes to the sources, before then.
    unsafe fn copy(&self, copy: DeviceCopy) -> oneshot::Receiver<Result<CopyEnd>>;

    /// [`Self::copy`], which first copies `strided` in any order.
    ///
    /// # Safety
    /// As for [`Self::copy`].
    unsafe fn copy_strided(&self, strided: Vec<StridedRun>, copy: DeviceCopy) -> oneshot::Receiver<Result<CopyEnd>> {
        let runs = strided.into_iter().flat_map(|run| run.each_row(copy.direction)).chain(copy.runs).collect();
        // SAFETY: the caller promises it.
        unsafe { self.copy(DeviceCopy { runs, ..copy }) }
    }

    /// [`Self::copy_strided`], which finally copies `within` in any order.
    ///
    /// # Safety
    /// As for [`Self::copy`]. Both sides of each run in `within` are on the device, and none writes to memory that another one uses.
    unsafe fn copy_parts(
        &self,
        strided: Vec<StridedRun>,
        within: Vec<CopyRun>,
        mut copy: DeviceCopy,
    ) -> oneshot::Receiver<Result<CopyEnd>> {
        copy.runs.extend(within);
        // SAFETY: the caller promises it.
        unsafe { self.copy_strided(strided, copy) }
    }

    /// Closes a gate, and lets the engine's stream wait on the GPU for the copies that have passed it. Does nothing on the GPU if they have
    /// ended.
    ///
    /// # Errors
    /// `Unavailable` if the device has failed: no copy starts any more.
    fn fence(&self, gate: &Gate, stream: u64) -> Result<()>;
}

/// Separates the copies of a call from later work of the engine. After it is closed, no copy starts.
#[derive(Debug, Default)]
pub struct Gate(Mutex<GateState>);

#[derive(Debug, Default)]
struct GateState {
    is_closed: bool,
    /// The ends of copies, with their direction if those of one direction run in order.
    passed: Vec<(Option<Direction>, DeviceEvent)>,
}

impl Gate {
    /// Submits copies with `submit`, which returns the event of their end. `None`: the gate is closed, and nothing was submitted.
    ///
    /// # Errors
    /// The error of `submit`.
    pub fn pass(&self, submit: impl FnOnce() -> Result<DeviceEvent>) -> Result<Option<DeviceEvent>> {
        self.admit(None, submit)
    }

    /// [`Self::pass`] for a device that runs the copies of each direction in order, so that the gate needs only the last end.
    ///
    /// # Errors
    /// The error of `submit`.
    pub fn pass_in_order(
        &self,
        direction: Direction,
        submit: impl FnOnce() -> Result<DeviceEvent>,
    ) -> Result<Option<DeviceEvent>> {
        self.admit(Some(direction), submit)
    }

    fn admit(
        &self,
        queue: Option<Direction>,
        submit: impl FnOnce() -> Result<DeviceEvent>,
    ) -> Result<Option<DeviceEvent>> {
        // The lock is held during `submit`, so that `close` returns the events of all copies that ever start.
        let mut state = self.0.lock();
        if state.is_closed {
            return Ok(None);
        }
        let end = submit()?;
        state.passed.retain(|(earlier, _)| queue.is_none() || *earlier != queue);
        state.passed.push((queue, end.clone()));
        Ok(Some(end))
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.lock().is_closed
    }

    /// Closes the gate, or leaves it closed. All copies that have passed it end before the returned events.
    pub fn close(&self) -> Vec<DeviceEvent> {
        let mut state = self.0.lock();
        state.is_closed = true;
        state.passed.iter().map(|(_, end)| end.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gate_keeps_only_the_last_end_of_each_direction() {
        let gate = Gate::default();
        for n in 0..1000_usize {
            gate.pass_in_order([Direction::Load, Direction::Save][n % 2], || Ok(DeviceEvent(Arc::new(n)))).unwrap();
        }
        assert_eq!(Vec::from_iter(gate.close().iter().map(|end| *end.0.downcast_ref::<usize>().unwrap())), [998, 999]);
    }

    #[test]
    fn no_copy_starts_after_its_gate_was_closed() {
        let gate = Gate::default();
        let event = || Ok(DeviceEvent(Arc::new(())));
        assert!(gate.pass(event).unwrap().is_some());
        assert_eq!(gate.close().len(), 1);
        assert!(gate.pass(|| unreachable!("the gate is closed")).unwrap().is_none());
        assert_eq!(gate.close().len(), 1);
    }
}
