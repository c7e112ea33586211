//! Wraps CUDA streams, the asynchronous copies on them, and the events that show when those have finished.

use std::ffi::c_void;
use std::ptr::null_mut;
use std::sync::Arc;

use kvkeep_client::region::device::{CopyRun, Direction, StridedRun};
use kvkeep_core::Result;

use super::borders::BORDERS;
use super::driver::{self as sys, CudaCode};
use super::{Counted, Entered, FastCall, GpuMemory, PrimaryContext, attribute, check, version};

/// A stream that does not wait for the default stream.
const NON_BLOCKING: u32 = 1;
/// An event without timing, which is faster.
const WITHOUT_TIMING: u32 = 2;
/// Drivers have crashed with far larger batches.
const MAX_BATCH: usize = 4096;

/// The number of a stream of the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamHandle(pub u64);

impl StreamHandle {
    fn raw(self) -> sys::CUstream {
        self.0 as sys::CUstream
    }

    /// Whether the stream is being captured into a graph.
    ///
    /// # Errors
    /// `Io` if this is not a stream, or if it is the default stream during a capture.
    pub fn is_capturing(self) -> Result<bool> {
        let mut status = sys::CAPTURE_STATUS_NONE;
        // SAFETY: the driver is loaded and refuses unknown handles, and `status` outlives the call.
        check("cuStreamIsCapturing", unsafe { sys::cuStreamIsCapturing(self.raw(), &mut status) })?;
        Ok(status != sys::CAPTURE_STATUS_NONE)
    }

    /// Lets everything that is submitted from now on run after the event.
    ///
    /// # Errors
    /// `Io` if this is not a stream; `Unavailable` if the GPU has failed.
    pub fn wait_for(self, event: &CudaEvent) -> Result<()> {
        // SAFETY: the event keeps its handle and its context alive, and the driver refuses unknown streams.
        check("cuStreamWaitEvent", unsafe { sys::cuStreamWaitEvent(self.raw(), event.event, 0) })
    }
}

/// A queue of the GPU.
#[derive(Debug)]
pub struct CudaStream {
    handle: StreamHandle,
    driver_version: (u32, u32),
    /// The largest distance between the rows of a strided copy.
    max_pitch: usize,
    context: Arc<PrimaryContext>,
    _counted: Counted,
}

impl CudaStream {
    /// Creates a stream that does not wait for the default stream.
    ///
    /// # Errors
    /// `Io` if the driver refuses; `Unavailable` if the GPU has failed.
    pub fn new(entered: &Entered) -> Result<Self> {
        let mut stream = null_mut();
        let driver_version = version()?;
        // SAFETY: `entered` proves that a context is current, and `stream` outlives the call.
        check("cuStreamCreate", unsafe { sys::cuStreamCreate(&mut stream, NON_BLOCKING) })?;
        Ok(Self {
            handle: StreamHandle(stream as u64),
            driver_version,
            max_pitch: attribute(entered.context.device, sys::ATTRIBUTE_MAX_PITCH).unwrap_or(0),
            context: Arc::clone(&entered.context),
            _counted: Counted::new(),
        })
    }

    /// Returns the number of the stream.
    pub fn handle(&self) -> StreamHandle {
        self.handle
    }

    /// Submits a copy.
    ///
    /// # Safety
    /// See [`kvkeep_client::region::device::Device::copy`].
    ///
    /// # Errors
    /// `Io` if the driver refuses; `Unavailable` if the GPU has failed.
    pub unsafe fn copy(&self, _entered: &Entered, run: &CopyRun) -> Result<()> {
        let pieces = BORDERS.read().cut(&[*run]);
        pieces.iter().try_for_each(|run| {
            // SAFETY: the caller keeps the memory valid.
            check("cuMemcpyAsync", unsafe { sys::cuMemcpyAsync(run.to, run.from, run.bytes, self.handle.raw()) })
        })
    }

    /// Submits the rows of each registration as one copy. `false`: the caller must copy all rows in another way, because strided copies
    /// are off, or the driver does not support their distance or their memory.
    ///
    /// # Safety
    /// As for [`Self::copy`].
    ///
    /// # Errors
    /// `Io` if the driver refuses a plain copy; `Unavailable` if the GPU has failed.
    pub unsafe fn copy_strided(&self, entered: &Entered, direction: Direction, run: &StridedRun) -> Result<bool> {
        if !self.context.fast_calls.is_on(FastCall::Strided) || run.stride > self.max_pitch {
            return Ok(false);
        }
        let pieces = BORDERS.read().cut_rows(run);
        for piece in pieces {
            if piece.rows == 1 {
                // SAFETY: the caller keeps the memory valid.
                piece.each_row(direction).try_for_each(|row| unsafe { self.copy(entered, &row) })?;
                continue;
            }
            // SAFETY: the caller keeps the memory valid.
            let answer = check("cuMemcpy2DAsync_v2", unsafe { self.submit_strided(direction, &piece) });
            if !self.context.fast_calls.is_accepted(FastCall::Strided, answer)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// # Safety
    /// As for [`Self::copy`].
    unsafe fn submit_strided(&self, direction: Direction, run: &StridedRun) -> CudaCode {
        let host = (sys::CUmemorytype::CU_MEMORYTYPE_HOST, run.host as *mut c_void, 0, run.row_bytes);
        let device = (sys::CUmemorytype::CU_MEMORYTYPE_DEVICE, null_mut(), run.device, run.stride);
        let (to, from) = if direction == Direction::Load { (device, host) } else { (host, device) };
        let copy = sys::CUDA_MEMCPY2D {
            srcXInBytes: 0,
            srcY: 0,
            srcMemoryType: from.0,
            srcHost: from.1,
            srcDevice: from.2,
            srcArray: null_mut(),
            srcPitch: from.3,
            dstXInBytes: 0,
            dstY: 0,
            dstMemoryType: to.0,
            dstHost: to.1,
            dstDevice: to.2,
            dstArray: null_mut(),
            dstPitch: to.3,
            WidthInBytes: run.row_bytes,
            Height: run.rows,
        };
        // SAFETY: the driver reads the description before it returns. The caller guarantees the rest.
        unsafe { sys::cuMemcpy2DAsync_v2(&copy, self.handle.raw()) }
    }

    /// Submits copies that can run in any order: with one call if the driver accepts that, else with one call each.
    ///
    /// # Safety
    /// As for [`Self::copy`]. No run writes to memory that another one reads or writes.
    ///
    /// # Errors
    /// `Io` if the driver refuses; `Unavailable` if the GPU has failed.
    pub unsafe fn copy_batch(&self, entered: &Entered, runs: &[CopyRun]) -> Result<()> {
        let calls = &self.context.fast_calls;
        let pieces = BORDERS.read().cut(runs);
        for batch in pieces.chunks(MAX_BATCH) {
            // SAFETY: the caller keeps the memory valid.
            let submit = || check("cuMemcpyBatchAsync", unsafe { self.submit_batch(batch) });
            if batch.len() > 1 && calls.is_on(FastCall::Batch) && calls.is_accepted(FastCall::Batch, submit())? {
                continue;
            }
            // SAFETY: the caller keeps the memory valid, and the runs do not overlap.
            // If a refused batch has copied some runs, copying them again does no harm.
            batch.iter().try_for_each(|run| unsafe { self.copy(entered, run) })?;
        }
        Ok(())
    }

    /// # Safety
    /// See [`Self::copy_batch`].
    unsafe fn submit_batch(&self, runs: &[CopyRun]) -> CudaCode {
        let (mut to, mut from, mut bytes): (Vec<_>, Vec<_>, Vec<_>) =
            runs.iter().map(|run| (run.to, run.from, run.bytes)).collect();
        let to = to.as_mut_ptr();
        let from = from.as_mut_ptr();
        let bytes = bytes.as_mut_ptr();
        let count = runs.len();
        // SAFETY: all fields are numbers, and 0 is valid for each of them.
        let mut attributes: sys::CUmemcpyAttributes = unsafe { std::mem::zeroed() };
        attributes.srcAccessOrder = sys::CUmemcpySrcAccessOrder::CU_MEMCPY_SRC_ACCESS_ORDER_STREAM;
        // Otherwise, the driver may copy with kernels that compete with the model's.
        attributes.flags = sys::COPY_OVERLAPS_WITH_COMPUTE;
        let mut first_copy = 0;
        let mut failed_copy = 0;
        let stream = self.handle.raw();
        // SAFETY: the three lists have `count` entries, and the driver reads them before it returns. The caller guarantees the rest.
        unsafe {
            if self.driver_version >= (13, 0) {
                sys::cuMemcpyBatchAsync_v2(to, from, bytes, count, &mut attributes, &mut first_copy, 1, stream)
            } else {
                sys::cuMemcpyBatchAsync(
                    to,
                    from,
                    bytes,
                    count,
                    &mut attributes,
                    &mut first_copy,
                    1,
                    &mut failed_copy,
                    stream,
                )
            }
        }
    }

    /// Fills memory on the GPU with a value.
    ///
    /// # Errors
    /// `Io` if the driver refuses; `Unavailable` if the GPU has failed.
    ///
    /// # Panics
    /// If the memory has fewer bytes.
    pub fn fill(&self, _entered: &Entered, memory: &GpuMemory, value: u8, bytes: usize) -> Result<()> {
        assert!(bytes <= memory.bytes, "{bytes} bytes do not fit into {}", memory.bytes);
        // SAFETY: the range belongs to `memory`, and the driver waits for the stream before it frees the memory.
        check("cuMemsetD8Async", unsafe { sys::cuMemsetD8Async(memory.address, value, bytes, self.handle.raw()) })
    }

    /// Blocks this thread until the stream is empty.
    ///
    /// # Errors
    /// `Unavailable` if the GPU has failed.
    pub fn synchronize(&self, _entered: &Entered) -> Result<()> {
        // SAFETY: `self` owns the stream, and `_entered` proves that a context is current.
        check("cuStreamSynchronize", unsafe { sys::cuStreamSynchronize(self.handle.raw()) })
    }
}

impl Drop for CudaStream {
    fn drop(&mut self) {
        // SAFETY: this is the only owner. Submitted copies still run.
        let _ = unsafe { sys::cuStreamDestroy_v2(self.handle.raw()) };
    }
}

/// A point in a stream.
#[derive(Debug)]
pub struct CudaEvent {
    event: sys::CUevent,
    _context: Arc<PrimaryContext>,
    _counted: Counted,
}

// SAFETY: the driver allows the use of an event on several threads.
unsafe impl Send for CudaEvent {}
// SAFETY: the driver allows several threads to use an event at the same time.
unsafe impl Sync for CudaEvent {}

impl CudaEvent {
    /// Creates an event.
    ///
    /// # Errors
    /// `Io` if the driver refuses; `Unavailable` if the GPU has failed.
    pub fn new(entered: &Entered) -> Result<Self> {
        let mut event = null_mut();
        // SAFETY: `entered` proves that a context is current, and `event` outlives the call.
        check("cuEventCreate", unsafe { sys::cuEventCreate(&mut event, WITHOUT_TIMING) })?;
        Ok(Self { event, _context: Arc::clone(&entered.context), _counted: Counted::new() })
    }

    /// Puts the event after everything that was submitted to the stream.
    ///
    /// # Errors
    /// `Io` if this is not a stream; `Unavailable` if the GPU has failed.
    pub fn record(&self, stream: StreamHandle) -> Result<()> {
        // SAFETY: `self` owns the event and keeps its context alive, and the driver refuses unknown streams.
        check("cuEventRecord", unsafe { sys::cuEventRecord(self.event, stream.raw()) })
    }

    /// Whether the stream has reached the event.
    ///
    /// # Errors
    /// `Unavailable` if the GPU has failed.
    pub fn is_reached(&self) -> Result<bool> {
        // SAFETY: `self` owns the event and keeps its context alive.
        match unsafe { sys::cuEventQuery(self.event) } {
            sys::NOT_READY => Ok(false),
            code => check("cuEventQuery", code).map(|()| true),
        }
    }
}

impl Drop for CudaEvent {
    fn drop(&mut self) {
        // SAFETY: this is the only owner. The driver frees the event when no stream waits for it.
        let _ = unsafe { sys::cuEventDestroy_v2(self.event) };
    }
}
