//! Host memory between the store and a GPU. The server and the disk write blocks into it, and the GPU copies them from there, or in the
//! opposite direction. With direct copies, the server lends the slots of parts in DRAM instead, and those bypass the chunk.
//!
//! ```text
//! server ── block ──> chunk 1 ── copy ──> GPU        each chunk belongs to one call; while the GPU copies one,
//!        ── block ──> chunk 2 ...                    the server fills the next
//! ```

use std::any::Any;
use std::path::Path;
use std::ptr::NonNull;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kvkeep_core::{Error as CoreError, ErrorKind as CoreKind};
use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock, Semaphore};
use tokio::time::Instant;

use super::cancel_flags::CancelFlags;
use super::chunks::{ChunkPool, StagingChunk};
use super::device::{CopyEnd, CopyRun, Device, DeviceCopy, DeviceEvent, Direction, Gate, StridedRun};
use super::gpu_link::{CopiedBytes, GpuLink};
use super::gpu_tier::{GpuTierClient, Reservation, agent_socket};
use super::loan::BorrowedSlots;
use super::pinned_files::PinnedFiles;
use super::{MemoryOwner, MemorySlice, Region};
use crate::error::{Error, Result};
use crate::process;

/// Size of the host memory for one GPU, if an engine has no reason for another one.
pub const STAGING_BYTES: usize = 256 << 20;
/// Size of a chunk of it.
pub const CHUNK_BYTES: usize = 16 << 20;
/// The default of [`StagedDevice::set_pin_pause_factor`], which is that of vLLM's own offloading.
pub const PIN_PAUSE_FACTOR: f64 = 2.0;
const MAX_PIN_PAUSE_FACTOR: f64 = 100.0;
/// Number of chunks that one call can use at the same time, unless [`window`] allows more.
pub(crate) const MAX_CHUNKS: usize = 8;
/// Time between two checks whether the GPU has reached a call.
const DUE_POLL: Duration = Duration::from_millis(1);

/// Returns the default limit of the server's memory that is pinned for a GPU: three quarters of the host's memory. All GPUs of a host
/// pin the same pages.
pub fn default_pinned_bytes() -> u64 {
    let host = rustix::system::sysinfo();
    (u128::from(host.totalram) * u128::from(host.mem_unit) / 4 * 3) as u64
}

/// Returns how many of these chunks one call uses at the same time. One processor checksums each, so a fast link needs many.
fn window(chunks: usize) -> usize {
    MAX_CHUNKS.max(chunks / 2)
}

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
    /// `None`: direct copies are off.
    pinned: Option<Arc<PinnedFiles>>,
    copied: CopiedBytes,
    /// One for each client that has used the GPU.
    links: Mutex<Vec<Weak<GpuLink>>>,
    /// Limits the chunks that the server fills at the same time. More of them than processors would delay the first full chunk, and the
    /// GPU would wait for it.
    pub(crate) fills: Semaphore,
    /// Shared by the saves that hold reservations. One that the server has throttled takes it alone.
    pub(crate) reserving: RwLock<()>,
}

/// The place of a call in the work of a GPU. Each call needs its own.
#[derive(Clone, Debug, Default)]
pub struct DeviceOrder {
    /// The copies start after this event.
    after: Option<DeviceEvent>,
    gate: Arc<Gate>,
    /// The GPU, and the stream of the engine.
    engine: Option<(Arc<dyn Device>, u64)>,
    /// The call is one piece of a transfer, whose other pieces pass the same gate.
    is_piece: bool,
}

/// Lets the engine wait for the copies of a call that is dropped. So the memory belongs to the engine again.
pub(crate) struct FencedAtEnd(pub(crate) DeviceOrder);

impl FencedAtEnd {
    /// Returns the order for a piece of this call. The end of a piece leaves the gate open.
    pub(crate) fn piece(&self) -> DeviceOrder {
        DeviceOrder { is_piece: true, ..self.0.clone() }
    }
}

impl Drop for FencedAtEnd {
    fn drop(&mut self) {
        if !self.0.is_piece
            && let Err(error) = self.0.fence()
        {
            tracing::warn!(%error, "a GPU cannot wait for the copies of a call that has ended");
        }
    }
}

impl PartialEq for DeviceOrder {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.gate, &other.gate)
    }
}

impl Eq for DeviceOrder {}

impl DeviceOrder {
    /// Lets the copies start without waiting for the engine's work, which must not use the memory of the call.
    #[must_use]
    pub fn at_once(self) -> Self {
        Self { after: None, ..self }
    }

    /// Whether the GPU has finished the work that precedes the call, or has failed. This function does not wait.
    pub fn is_due(&self) -> bool {
        match (&self.engine, &self.after) {
            (Some((device, _)), Some(after)) => device.has_reached(after).unwrap_or(true),
            _ => true,
        }
    }

    /// Waits until the copies of the call can start, or never will.
    pub(crate) async fn due_or_fenced(&self) {
        while !self.is_due() && !self.gate.is_closed() {
            tokio::time::sleep(DUE_POLL).await;
        }
    }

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
        Self::with_pinned_limit(device, bytes, chunk_bytes, default_pinned_bytes())
    }

    /// [`Self::new`] with a limit of the server's memory that is pinned for direct copies. With 0, or if the device fails their trial, all
    /// blocks pass through the chunks.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn with_pinned_limit(
        device: Arc<dyn Device>,
        bytes: usize,
        chunk_bytes: usize,
        max_pinned_bytes: u64,
    ) -> Result<Arc<Self>> {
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
        let pinned = (registration.is_ok() && max_pinned_bytes > 0)
            .then(|| PinnedFiles::new(&device, max_pinned_bytes, PIN_PAUSE_FACTOR));
        if let Some(Err(error)) = &pinned {
            tracing::warn!(%error, "the trial of direct copies has failed, so the processor copies all blocks for the GPU");
        }
        Ok(Arc::new(Self {
            device,
            _registration: registration.ok(),
            chunks,
            process: process::current(),
            tiers: Mutex::default(),
            pinned: pinned.and_then(Result::ok),
            copied: CopiedBytes::default(),
            links: Mutex::default(),
            reserving: RwLock::new(()),
            fills: Semaphore::new(process::processors().min(window(count))),
        }))
    }

    /// Returns the order for a call whose copies start after the work that the engine has submitted to this stream so far. The number of
    /// a stream is the address that CUDA uses for it, or 0 for the default stream.
    ///
    /// # Errors
    /// See [`Device::mark`].
    pub fn order(&self, stream: u64) -> kvkeep_core::Result<DeviceOrder> {
        let after = Some(self.device.mark(stream)?);
        Ok(DeviceOrder { after, engine: Some((Arc::clone(&self.device), stream)), ..DeviceOrder::default() })
    }

    /// Returns the host memory through which blocks pass.
    pub(crate) fn host_memory(&self) -> &Region {
        &self.chunks.region
    }

    /// Whether direct copies are on, and have passed their trial.
    pub fn has_direct_copies(&self) -> bool {
        self.pinned.is_some()
    }

    /// Returns how much of the server's memory is pinned for this GPU.
    pub fn pinned_bytes(&self) -> u64 {
        self.pinned_files().map_or(0, |files| files.bytes())
    }

    /// Returns the bytes that the GPU has copied straight from and to the server's memory.
    pub fn direct_bytes(&self) -> u64 {
        self.copied.direct.load(Ordering::Relaxed)
    }

    /// Returns the bytes that it has copied through the chunks instead.
    pub fn staged_bytes(&self) -> u64 {
        self.copied.staged.load(Ordering::Relaxed)
    }

    /// Says that the engine runs a step, as each get and put does too. For about a second, all GPUs of its server then pause between
    /// the calls that pin memory, because those hold up the engine's own calls of the driver.
    pub fn note_step(&self) {
        self.pinned_files().into_iter().for_each(|files| files.pacer.note_step());
    }

    /// Sets the length of these pauses, as a multiple of each call. Those between the calls that unpin memory are a quarter as long.
    ///
    /// # Errors
    /// `invalid_argument` unless it is between 0 and 100.
    pub fn set_pin_pause_factor(&self, factor: f64) -> Result<()> {
        if !(0.0..=MAX_PIN_PAUSE_FACTOR).contains(&factor) {
            return Err(Error::invalid("pin_pause_factor must be a number from 0 to 100").with("value", factor));
        }
        self.pinned_files().into_iter().for_each(|files| files.pacer.set_factor(factor));
        Ok(())
    }

    /// Returns the link with a client. If there is none, `start` gets a new one, except in a forked child.
    pub(crate) fn link(&self, client: Weak<dyn Any + Send + Sync>, start: impl FnOnce(Arc<GpuLink>)) -> Arc<GpuLink> {
        let new = |client| Arc::new(GpuLink { client, unreported: CopiedBytes::default(), lacks_file: Notify::new() });
        if process::current() != self.process {
            return new(client);
        }
        let mut links = self.links.lock();
        links.retain(|link| link.strong_count() > 0);
        if let Some(link) = links.iter().filter_map(Weak::upgrade).find(|link| link.client.ptr_eq(&client)) {
            return link;
        }
        let link = new(client);
        links.push(Arc::downgrade(&link));
        start(Arc::clone(&link));
        link
    }

    /// `None`: direct copies are off, or this is a forked child.
    pub(crate) fn pinned_files(&self) -> Option<&Arc<PinnedFiles>> {
        self.pinned.as_ref().filter(|_| process::current() == self.process)
    }

    /// Prepares to borrow slots for copies in this direction.
    pub(crate) fn borrower(&self, direction: Direction) -> BorrowedSlots {
        BorrowedSlots::within(self.pinned_files().map(|files| files.usable(direction)).unwrap_or_default())
    }

    /// Returns how many chunks one call uses at the same time.
    pub(crate) fn window(&self) -> usize {
        window(self.chunks.region.len() / self.chunks.chunk_bytes)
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
    /// See [`Device::copy_parts`].
    pub(crate) async unsafe fn copy(
        &self,
        direction: Direction,
        strided: Vec<StridedRun>,
        within: Vec<CopyRun>,
        order: &DeviceOrder,
        owner: MemoryOwner,
        until: Instant,
    ) -> kvkeep_core::Result<CopyEnd> {
        if strided.is_empty() && within.is_empty() {
            return Ok(CopyEnd::Copied);
        }
        let copy = DeviceCopy {
            direction,
            runs: Vec::new(),
            after: order.after.clone(),
            gate: Arc::clone(&order.gate),
            owner,
        };
        // SAFETY: the caller promises it.
        let mut end = unsafe { self.device.copy_parts(strided, within, copy) };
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

    /// Copies parts between the GPU and a chunk or borrowed slots, and waits for the end. Also copies them to the tier `gpu`.
    pub(crate) async fn copy_chunk(
        self: &Arc<Self>,
        (chunk, borrowed): (&Arc<StagingChunk>, &Arc<BorrowedSlots>),
        (direction, link): (Direction, &GpuLink),
        parts: &[StagedPart<'_>],
        order: &DeviceOrder,
        tier: Option<&Arc<Reservation>>,
        until: Instant,
    ) -> kvkeep_core::Result<CopyEnd> {
        let strided = parts.iter().flat_map(StagedPart::strided_runs).collect();
        let slots = parts.iter().filter_map(|part| Some((part, part.slot?)));
        let within = slots.flat_map(|(part, slot)| runs(Direction::Save, part.on_device, slot, part.bytes)).collect();
        let owner = Box::new((Arc::clone(chunk), Arc::clone(borrowed), Arc::clone(self), tier.cloned()));
        // SAFETY: the creator of a slice promises that nobody else uses its memory during a call. `owner` keeps the chunk and the slots.
        let end = unsafe { self.copy(direction, strided, within, order, owner, until).await }?;
        if end == CopyEnd::Copied {
            let bytes =
                |is_lent| parts.iter().filter(|part| part.lent.is_some() == is_lent).map(|part| part.bytes).sum();
            let direct = bytes(true);
            let staged = bytes(false);
            self.copied.add(direct, staged);
            link.unreported.add(direct, staged);
        }
        Ok(end)
    }
}

/// A part in a chunk.
pub(crate) struct StagedPart<'a> {
    /// Its memory on the GPU.
    pub(crate) on_device: &'a MemorySlice,
    /// Its address in the chunk.
    pub(crate) here: u64,
    /// The address of its slot in the arena, if the GPU copies that instead.
    pub(crate) lent: Option<u64>,
    pub(crate) bytes: u64,
    /// The address of its reserved slot in the tier `gpu`.
    pub(crate) slot: Option<u64>,
}

impl StagedPart<'_> {
    fn strided_runs(&self) -> Vec<StridedRun> {
        let (mut strided, mut host, mut left) = (Vec::new(), self.lent.unwrap_or(self.here), self.bytes);
        for (region, runs) in &self.on_device.runs {
            let bytes = left.min(runs.bytes * u64::from(runs.count));
            let (device, rows) = (region.as_ptr() as u64 + runs.offset, bytes / runs.bytes);
            // A part that is smaller than its slice can end within a row.
            for (device, row_bytes, rows) in
                [(device, runs.bytes, rows), (device + rows * runs.stride, bytes % runs.bytes, 1)]
            {
                if row_bytes * rows > 0 {
                    strided.push(StridedRun::new(
                        host,
                        device,
                        row_bytes as usize,
                        runs.stride as usize,
                        rows as usize,
                    ));
                    host += row_bytes * rows;
                }
            }
            left -= bytes;
        }
        strided
    }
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
