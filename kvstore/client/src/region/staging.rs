//! Host memory between the store and a GPU. The server and the disk write blocks into it, and the GPU copies them from there, or in the
//! opposite direction.
//!
//! ```text
//! server ── block ──> chunk 1 ── copy ──> GPU        each chunk belongs to one call; while the GPU copies one,
//!        ── block ──> chunk 2 ...                    the server fills the next
//! ```

use std::any::Any;
use std::path::Path;
use std::ptr::NonNull;
use std::sync::Arc;

use kvkeep_core::{Error as CoreError, ErrorKind as CoreKind};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::cancel_flags::CancelFlags;
use super::chunks::{ChunkPool, StagingChunk};
use super::device::{CopyEnd, CopyRun, Device, DeviceCopy, DeviceEvent, Direction, Gate};
use super::gpu_tier::{GpuTierClient, Reservation, agent_socket};
use super::{MemoryOwner, MemorySlice, Region};
use crate::error::{Error, Result};
use crate::process;

/// Size of the host memory for one GPU, if an engine has no reason for another one.
pub const STAGING_BYTES: usize = 256 << 20;
/// Size of a chunk of it.
pub const CHUNK_BYTES: usize = 16 << 20;

/// The memory of a GPU, with host memory through which its blocks pass.
#[derive(Debug)]
pub struct StagedDevice {
    device: Arc<dyn Device>,
    /// It is dropped before `chunks`.
    _registration: Option<Box<dyn Any + Send + Sync>>,
    chunks: Arc<ChunkPool>,
    /// The process that made it. A forked child has the same memory, and would change the chunks of its parent.
    process: u64,
    /// The tier `gpu` of each server.
    tiers: Mutex<Vec<Arc<GpuTierClient>>>,
}

/// The place of a call in the work of a GPU. Each call needs its own.
#[derive(Clone, Debug, Default)]
pub struct DeviceOrder {
    /// The copies start after this event.
    after: Option<DeviceEvent>,
    gate: Arc<Gate>,
    /// The GPU, and the stream of the engine.
    engine: Option<(Arc<dyn Device>, u64)>,
}

impl PartialEq for DeviceOrder {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.gate, &other.gate)
    }
}

impl Eq for DeviceOrder {}

impl DeviceOrder {
    /// Prevents further copies, and lets the stream of the engine wait on the GPU for those that have started. Work that is submitted to
    /// the stream from now on can use the memory of the call. This function does not wait.
    ///
    /// # Errors
    /// `Io` if the driver refuses; `Unavailable` if the GPU has failed.
    pub fn fence(&self) -> kvkeep_core::Result<()> {
        match &self.engine {
            Some((device, stream)) => device.fence(&self.gate, *stream),
            None => {
                self.gate.close();
                Ok(())
            }
        }
    }
}

impl StagedDevice {
    /// Allocates host memory in chunks for a GPU, and registers it there. Each chunk has space for at least one part.
    ///
    /// # Errors
    /// `config` if there are fewer than two chunks, or the memory cannot be allocated.
    pub fn new(device: Arc<dyn Device>, bytes: usize, chunk_bytes: usize) -> Result<Arc<Self>> {
        let count = bytes.checked_div(chunk_bytes).unwrap_or_default();
        if count < 2 {
            return Err(Error::config("the memory between the store and a GPU needs at least two chunks")
                .with("bytes", bytes)
                .with("chunk_bytes", chunk_bytes));
        }
        let chunks = ChunkPool::new(count, chunk_bytes)?;
        let region = &chunks.region;
        let base = NonNull::new(region.as_ptr()).ok_or_else(|| Error::config("the memory has no address"))?;
        let registration = device.register(base, region.len());
        if let Err(error) = &registration {
            tracing::warn!(%error, "host memory is not registered with the GPU, so copies are slow");
        }
        Ok(Arc::new(Self {
            device,
            _registration: registration.ok(),
            chunks,
            process: process::current(),
            tiers: Mutex::default(),
        }))
    }

    /// Returns the order for a call whose copies start after the work that the engine has submitted to this stream so far. The number of
    /// a stream is the address that CUDA uses for it, or 0 for the default stream.
    ///
    /// # Errors
    /// See [`Device::mark`].
    pub fn order(&self, stream: u64) -> kvkeep_core::Result<DeviceOrder> {
        let after = Some(self.device.mark(stream)?);
        Ok(DeviceOrder { after, gate: Arc::default(), engine: Some((Arc::clone(&self.device), stream)) })
    }

    /// Returns the host memory through which blocks pass.
    pub(crate) fn host_memory(&self) -> &Region {
        &self.chunks.region
    }

    /// Returns the largest part that can be copied.
    pub fn max_part_bytes(&self) -> usize {
        self.chunks.chunk_bytes
    }

    /// Returns the tier `gpu` of this GPU whose agent belongs to the server with this socket. `None`: this is a forked child.
    pub(crate) fn tier(&self, server: &Path, tenant: &str) -> Option<Arc<GpuTierClient>> {
        if process::current() != self.process {
            return None;
        }
        let agent = agent_socket(server, self.device.uuid());
        let mut tiers = self.tiers.lock();
        tiers.retain(|tier| !tier.has_ended());
        if let Some(tier) = tiers.iter().find(|tier| tier.is_for(&agent, tenant)) {
            return Some(Arc::clone(tier));
        }
        let tier = Arc::new(GpuTierClient::new(agent, tenant.to_owned(), Arc::clone(&self.device)));
        tiers.push(Arc::clone(&tier));
        Some(tier)
    }

    /// Submits copies, and waits for their end.
    ///
    /// # Safety
    /// See [`Device::copy`].
    pub(crate) async unsafe fn copy(
        &self,
        direction: Direction,
        runs: Vec<CopyRun>,
        order: &DeviceOrder,
        owner: MemoryOwner,
        until: Instant,
    ) -> kvkeep_core::Result<CopyEnd> {
        if runs.is_empty() {
            return Ok(CopyEnd::Copied);
        }
        let copy = DeviceCopy { direction, runs, after: order.after.clone(), gate: Arc::clone(&order.gate), owner };
        // SAFETY: the caller promises it.
        let mut end = unsafe { self.device.copy(copy) };
        let ended = match tokio::time::timeout_at(until, &mut end).await {
            Ok(ended) => ended,
            Err(_) => {
                // Copies that have started cannot be cancelled.
                order.gate.close();
                end.await
            }
        };
        ended.unwrap_or_else(|_| Err(CoreError::new(CoreKind::Unavailable, "the thread of the GPU has ended")))
    }

    /// Waits for a free chunk.
    ///
    /// # Errors
    /// `config` in a forked child.
    pub(crate) async fn take(&self, direction: Direction, flags: &Arc<CancelFlags>) -> Result<StagingChunk> {
        // This comes first, because the parent may have held a lock during the fork.
        if process::current() != self.process {
            return Err(Error::config("a GPU cannot be used in a forked child: open it in the process that uses it"));
        }
        self.chunks.take(direction, flags).await
    }

    /// Copies parts between a chunk and the GPU, and waits for the end. Also copies parts to their slots in the tier `gpu`.
    pub(crate) async fn copy_chunk(
        self: &Arc<Self>,
        chunk: &Arc<StagingChunk>,
        direction: Direction,
        parts: &[StagedPart<'_>],
        order: &DeviceOrder,
        tier: Option<&Arc<Reservation>>,
        until: Instant,
    ) -> kvkeep_core::Result<CopyEnd> {
        let here = parts.iter().flat_map(|part| runs(direction, part.on_device, part.here, part.bytes));
        let slots = parts.iter().filter_map(|part| Some((part, part.slot?)));
        let to_tier = slots.flat_map(|(part, slot)| runs(Direction::Save, part.on_device, slot, part.bytes));
        let owner = Box::new((Arc::clone(chunk), Arc::clone(self), tier.cloned()));
        // SAFETY: the creator of a slice promises that nobody else uses its memory during a call. `owner` keeps the chunk and the slots.
        unsafe { self.copy(direction, here.chain(to_tier).collect(), order, owner, until).await }
    }
}

/// A part in a chunk.
pub(crate) struct StagedPart<'a> {
    /// Its memory on the GPU.
    pub(crate) on_device: &'a MemorySlice,
    /// Its address in the chunk.
    pub(crate) here: u64,
    pub(crate) bytes: u64,
    /// The address of its reserved slot in the tier `gpu`.
    pub(crate) slot: Option<u64>,
}

/// Returns the copies between a part in the memory of an engine and the same part at another address.
pub(crate) fn runs(direction: Direction, on_device: &MemorySlice, mut other: u64, bytes: u64) -> Vec<CopyRun> {
    let run = |(region, offset, bytes): (&Region, usize, usize)| {
        let there = region.as_ptr() as u64 + offset as u64;
        let (to, from) = if direction == Direction::Load { (there, other) } else { (other, there) };
        other += bytes as u64;
        CopyRun { to, from, bytes }
    };
    on_device.pieces(0, bytes).map(run).collect()
}
