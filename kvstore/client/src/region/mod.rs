//! Registered memory: the server copies blocks between its arena and a region in one step, or lets the disk write into
//! a region.
//!
//! A [`Region`] is memory of this process with a descriptor that the server gets. A [`MemorySlice`] is the memory of
//! one part in it: one run, several runs of the same length and distance ([`Region::strided`]), or a combination
//! ([`MemorySlice::and`]).
//!
//! **Who may access the memory.** The memory belongs to the server from the start of a call until its answer. A server
//! that is stopped during a copy continues it later. If a call ends without an answer, the client therefore revokes its
//! memory (`kvkeep_core::cancel_flag`), and the server starts no copy after that. If a copy was running at that moment,
//! the part is a miss with [`GetResult::in_doubt`](crate::GetResult::in_doubt). Its bytes can still change until
//! [`Client::settle`](crate::Client::settle) returns `true`.
//!
//! The same calls work over TCP and with a region that the server refuses, where the bytes are sent over the connection, and with
//! memory that cannot be shared ([`Region::from_raw_parts`]), which threads of the SDK copy (`copiers`).
//!
//! `memory` has the mappings. [`geometry`] converts block ids into
//! slices, and [`maps`] finds the file of a mapping. [`mapped`] is the opposite direction: memory of the server that
//! clients read in place. [`device`] has the interface of a GPU, [`staging`] the copies between it and `chunks` of shared
//! memory, and [`gpu_tier`] the memory of a GPU that engines share. A GPU also copies slots of the arena
//! itself, if they are in `pinned_files` and it has a `loan` of them.

pub(crate) mod cancel_flags;
pub(crate) mod chunks;
pub(crate) mod copiers;
pub mod device;
pub mod geometry;
pub(crate) mod gpu_link;
pub mod gpu_tier;
pub(crate) mod heap;
pub(crate) mod loan;
pub mod mapped;
pub mod maps;
pub(crate) mod memory;
pub(crate) mod pacing;
pub mod page_tables;
pub(crate) mod pinned_files;
pub mod staging;

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use kvkeep_core::InstanceId;
use kvkeep_core::checksum::RunningSums;
use kvkeep_memory::values::ValueLayout;
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;

use crate::block_protocol::conn::Conn;
use crate::error::{Error, Result};
use crate::process::{PerProcess, lock};
use memory::Memory;
use staging::StagedDevice;

pub use memory::MemoryOwner;

/// Maximum number of servers for which a region stores its id.
const MAX_REGISTRATIONS: usize = 64;
/// Time after which a refused region is offered again. The server may have space for it by then.
const REFUSAL_LIFE: Duration = Duration::from_secs(10);

/// Memory that is shared with a server. Clones are cheap. It is unmapped when the last clone and the last
/// [`MemorySlice`] are dropped.
#[derive(Clone, Debug)]
pub struct Region(pub(crate) Arc<RegionInner>);

#[derive(Debug)]
pub(crate) struct RegionInner {
    memory: Memory,
    /// The GPU that has the memory. The CPU cannot access it.
    device: Option<Arc<StagedDevice>>,
    // Each process has its own, because a lock of the parent may be locked for ever in a forked child.
    local: PerProcess<ProcessRegion>,
}

/// State of a region in one process.
#[derive(Debug, Default)]
struct ProcessRegion {
    /// Id of the region on each server, by client instance and server epoch.
    ids: Mutex<HashMap<(InstanceId, u64), Registration>>,
    /// Locked during copies of this process, so that they do not overlap.
    copying: Mutex<()>,
}

/// The answer of a server to a region.
#[derive(Debug)]
enum Registration {
    Accepted {
        id: u32,
        /// Set if the server gives the id to another region after the instance has ended, as servers up to 0.5 do. The id is then used only
        /// while the client that registered it keeps the instance alive.
        only_while: Option<Weak<()>>,
    },
    Refused(Instant, Error),
}

impl Registration {
    /// Returns the id, if it can be used.
    fn id(&self) -> Option<u32> {
        match self {
            Self::Accepted { only_while: Some(client), .. } if client.strong_count() == 0 => None,
            Self::Accepted { id, .. } => Some(*id),
            Self::Refused(..) => None,
        }
    }
}

/// The memory of one part.
#[derive(Clone, Debug)]
pub struct MemorySlice {
    runs: Vec<(Region, Runs)>,
    bytes: u64,
    pub(crate) values: Option<ValueLayout>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Runs {
    offset: u64,
    bytes: u64,
    stride: u64,
    count: u32,
}

impl Region {
    fn of(memory: Memory) -> Self {
        Self(Arc::new(RegionInner { memory, device: None, local: PerProcess::empty() }))
    }

    /// Allocates zeroed memory with all pages present. It is a memfd of fixed size, so the server can map it.
    ///
    /// # Errors
    /// `config` if the memory cannot be allocated.
    pub fn new(bytes: usize) -> Result<Self> {
        let failed = |e| Error::config("the memory of a region cannot be allocated").with("bytes", bytes).caused_by(e);
        Memory::new(bytes).map(Self::of).map_err(failed)
    }

    /// Maps memory of an engine by its descriptor. Never truncate the file, because this process maps it.
    ///
    /// # Errors
    /// `config` if the file is too short or cannot be mapped for reading and writing.
    pub fn from_descriptor(descriptor: OwnedFd, offset: u64, bytes: usize) -> Result<Self> {
        let failed = |e| Error::config("the descriptor cannot be mapped as a region").with("bytes", bytes).caused_by(e);
        Memory::map(descriptor, offset, bytes).map(Self::of).map_err(failed)
    }

    /// Maps memory by the path of its file, such as the offload region of vLLM on tmpfs.
    ///
    /// # Errors
    /// See [`Self::from_descriptor`].
    pub fn open(path: &Path, offset: u64, bytes: usize) -> Result<Self> {
        let file = File::options().read(true).write(true).open(path).map_err(|e| {
            Error::config("the region's file cannot be opened for reading and writing")
                .with("path", path.display())
                .caused_by(e)
        })?;
        Self::from_descriptor(file.into(), offset, bytes)
    }

    /// Uses memory of this process that cannot be shared, such as heap memory. The SDK then copies the bytes itself, or sends
    /// them over the connection. `owner` is dropped by the last thread that needs the memory.
    ///
    /// # Safety
    /// The memory is readable as long as `owner` lives, and writable if it is used for a get.
    pub unsafe fn from_raw_parts(base: NonNull<u8>, bytes: usize, owner: MemoryOwner) -> Self {
        // SAFETY: the caller promises it. Slices follow the rules of this module.
        Self::of(unsafe { Memory::from_raw_parts(base, bytes, owner) })
    }

    /// Uses memory of a GPU. Calls with such memory copy the bytes through host memory, see [`staging`]. `owner` is dropped by the last
    /// thread that needs the memory.
    ///
    /// # Safety
    /// The memory is allocated on this GPU as long as `owner` lives.
    pub unsafe fn on_device(device: Arc<StagedDevice>, address: NonNull<u8>, bytes: usize, owner: MemoryOwner) -> Self {
        // SAFETY: no code of this process accesses the memory of a region with a device.
        let memory = unsafe { Memory::from_raw_parts(address, bytes, owner) };
        Self(Arc::new(RegionInner { memory, device: Some(device), local: PerProcess::empty() }))
    }

    /// Whether the memory is on a GPU. The CPU cannot access it then.
    pub fn is_on_device(&self) -> bool {
        self.device().is_some()
    }

    /// Returns the GPU that has the memory.
    pub(crate) fn device(&self) -> Option<&Arc<StagedDevice>> {
        self.0.device.as_ref()
    }

    /// Whether the memory can be shared with a server, see [`Self::from_raw_parts`].
    pub fn is_shared(&self) -> bool {
        self.0.memory.file().is_some()
    }

    /// Returns the size in bytes.
    pub fn len(&self) -> usize {
        self.0.memory.len()
    }

    /// Always `false`, because a region has at least one byte.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the address in this process.
    pub fn as_ptr(&self) -> *mut u8 {
        self.0.memory.as_ptr()
    }

    fn check(&self, runs: Runs) -> u64 {
        let last = runs.stride.checked_mul(u64::from(runs.count.saturating_sub(1)));
        let end = last.and_then(|l| l.checked_add(runs.offset)).and_then(|l| l.checked_add(runs.bytes));
        let apart = runs.count == 1 || runs.stride >= runs.bytes;
        assert!(
            runs.bytes > 0 && runs.count > 0 && apart && end.is_some_and(|end| end <= self.len() as u64),
            "{runs:?} overlap, are empty, or are outside of a region of {} bytes",
            self.len()
        );
        runs.bytes * u64::from(runs.count)
    }

    /// Returns the slice of `bytes` bytes at `offset`.
    ///
    /// # Safety
    /// Until each call with the slice has been answered and is not in doubt, nobody else may read the bytes that a get
    /// fills, or write the bytes that a get fills or a put reads.
    ///
    /// # Panics
    /// If the range is outside of the region.
    pub unsafe fn slice(&self, offset: usize, bytes: usize) -> MemorySlice {
        // SAFETY: the caller promises it.
        unsafe { self.strided(offset, bytes, bytes, 1) }
    }

    /// Returns a slice of `count` runs of `bytes` bytes each, for example one per layer. The first run is at `offset`,
    /// and `stride` is the distance between the starts of two runs.
    ///
    /// # Safety
    /// See [`Self::slice`].
    ///
    /// # Panics
    /// If the runs overlap or are outside of the region.
    pub unsafe fn strided(&self, offset: usize, bytes: usize, stride: usize, count: u32) -> MemorySlice {
        let runs = Runs { offset: offset as u64, bytes: bytes as u64, stride: stride as u64, count };
        let bytes = self.check(runs);
        MemorySlice { runs: vec![(self.clone(), runs)], bytes, values: None }
    }

    /// Copies bytes out of the region. Waits for other copies of this process, but not for the server: if a call is
    /// writing the bytes, the result is undefined.
    ///
    /// # Panics
    /// If the range is outside of the region, or the region is on a GPU.
    pub fn read(&self, offset: usize, to: &mut [u8]) {
        assert!(!self.is_on_device(), "the CPU cannot read the memory of a GPU");
        let _alone = lock(&self.0.local.get_or_default().copying);
        self.0.memory.copy_out(offset, to);
    }

    /// Copies bytes into the region.
    ///
    /// # Panics
    /// If the range is outside of the region, or the region is on a GPU.
    pub fn write(&self, offset: usize, from: &[u8]) {
        assert!(!self.is_on_device(), "the CPU cannot write to the memory of a GPU");
        let _alone = lock(&self.0.local.get_or_default().copying);
        self.0.memory.copy_in(offset, from);
    }

    /// Whether both are the same region.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    fn ids(&self) -> MutexGuard<'_, HashMap<(InstanceId, u64), Registration>> {
        lock(&self.0.local.get_or_default().ids)
    }

    pub(crate) fn memory(&self) -> &Memory {
        &self.0.memory
    }

    /// Returns the id of the region on the server of this connection. Registers it if necessary.
    pub(crate) async fn id(&self, conn: &mut Conn) -> Result<u32> {
        const METHOD: &str = "register_region";
        let server = (conn.instance, conn.hello.server_epoch);
        match self.ids().get(&server) {
            Some(Registration::Refused(at, error)) if at.elapsed() < REFUSAL_LIFE => return Err(error.clone()),
            known => {
                if let Some(id) = known.and_then(Registration::id) {
                    return Ok(id);
                }
            }
        }
        let memory = &self.0.memory;
        let (descriptor, start) =
            memory.file().ok_or_else(|| Error::invalid("this memory cannot be shared with a server"))?;
        let request = v1::RegisterRegionRequest { offset: start, length: memory.len() as u64 };
        let call = conn.begin(METHOD, Message::RegisterRegion(request), Some(descriptor)).await?;
        let answer = match conn.answer(METHOD, call).await.map_err(Error::in_registration) {
            Ok(Message::RegisterRegionReply(reply)) => Ok(reply.region_id),
            Ok(_) => return Err(Error::protocol("the answer to a registration has the wrong type")),
            Err(error) if error.is_region_refused => Err(error),
            Err(error) => return Err(error),
        };
        let mut ids = self.ids();
        if ids.len() >= MAX_REGISTRATIONS {
            ids.clear(); // nearly all are from earlier starts; the others register again
        }
        match answer {
            Ok(id) => {
                let only_while = conn.reuses_region_ids().then(|| Weak::clone(&conn.client));
                ids.insert(server, Registration::Accepted { id, only_while });
            }
            // A concurrent call may have registered it, and so have used up the limit.
            Err(ref error) => match ids.get(&server).and_then(Registration::id) {
                Some(id) => return Ok(id),
                None => drop(ids.insert(server, Registration::Refused(Instant::now(), error.clone()))),
            },
        }
        answer
    }

    /// Returns the id of the region on a server, if it is registered.
    pub(crate) fn registered_id(&self, instance: InstanceId, epoch: u64) -> Option<u32> {
        self.ids().get(&(instance, epoch))?.id()
    }

    /// Makes the next call register the region again. `only`: unless it has another id than this one.
    pub(crate) fn forget(&self, instance: InstanceId, only: Option<u32>) {
        self.ids().retain(|(i, _), known| *i != instance || only.is_some_and(|id| known.id() != Some(id)));
    }
}

impl MemorySlice {
    /// Appends the runs of another slice, for a part in several areas.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        self.bytes += other.bytes;
        self.runs.extend(other.runs);
        self
    }

    /// Says where the whole part has floating-point values. A put refuses the part if one of them is NaN or infinite.
    #[must_use]
    pub fn with_values(self, values: Option<ValueLayout>) -> Self {
        Self { values, ..self }
    }

    /// Returns the size of the part, in bytes.
    pub fn len(&self) -> u64 {
        self.bytes
    }

    /// Always `false`, because a slice has at least one byte.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Whether all of the memory can be shared with a server, see [`Region::from_raw_parts`].
    pub fn is_shared(&self) -> bool {
        self.regions().all(Region::is_shared)
    }

    /// Whether any of the memory is on a GPU.
    pub(crate) fn is_on_device(&self) -> bool {
        self.regions().any(Region::is_on_device)
    }

    /// Returns the number of runs.
    pub(crate) fn run_count(&self) -> u64 {
        self.runs.iter().map(|(_, r)| u64::from(r.count)).sum()
    }

    pub(crate) fn regions(&self) -> impl Iterator<Item = &Region> {
        self.runs.iter().map(|(region, _)| region)
    }

    /// Converts the slice for a request. Registers its regions if necessary.
    pub(crate) async fn to_proto(&self, conn: &mut Conn) -> Result<v1::Scatter> {
        let mut runs = Vec::with_capacity(self.runs.len());
        for (region, r) in &self.runs {
            runs.push(v1::RegionRuns {
                region_id: region.id(conn).await?,
                offset: r.offset,
                run_bytes: r.bytes,
                stride: r.stride,
                count: r.count,
            });
        }
        Ok(v1::Scatter { runs })
    }

    /// Returns the address of the first byte.
    pub(crate) fn address(&self) -> u64 {
        self.pieces(0, 1).next().map_or(0, |(region, offset, _)| region.as_ptr() as u64 + offset as u64)
    }

    /// Returns the memory ranges (region, offset, length) of the bytes `at..at + len` of the part.
    pub(crate) fn pieces(&self, at: u64, len: u64) -> impl Iterator<Item = (&Region, usize, usize)> {
        let mut before = 0;
        let runs = self
            .runs
            .iter()
            .flat_map(|(region, r)| (0..u64::from(r.count)).map(move |n| (region, r.offset + n * r.stride, r.bytes)));
        runs.filter_map(move |(region, offset, bytes)| {
            let (start, end) = (before, before + bytes);
            before = end;
            let (from, to) = (start.max(at), end.min(at + len));
            (from < to).then(|| (region, (offset + from - start) as usize, (to - from) as usize))
        })
    }

    /// Copies `len` bytes from other memory to the bytes from `at` on. See [`Memory::copy_from`].
    pub(crate) fn fill(
        &self,
        at: u64,
        len: u64,
        (other, mut from): (&Memory, usize),
        mut sums: Option<&mut RunningSums>,
    ) {
        for (region, offset, len) in self.pieces(at, len) {
            region.memory().copy_from(offset, (other, from), len, sums.as_deref_mut());
            from += len;
        }
    }

    /// Copies `len` bytes from `at` on to other memory.
    pub(crate) fn drain(
        &self,
        at: u64,
        len: u64,
        (other, mut to): (&Memory, usize),
        mut sums: Option<&mut RunningSums>,
    ) {
        for (region, offset, len) in self.pieces(at, len) {
            other.copy_from(to, (region.memory(), offset), len, sums.as_deref_mut());
            to += len;
        }
    }

    /// Returns the memory of the first byte, and its offset there.
    pub(crate) fn start(&self) -> (&Memory, usize) {
        (self.runs[0].0.memory(), self.runs[0].1.offset as usize)
    }

    /// Returns the part, to send it over a connection. Only a part in several runs is copied.
    pub(crate) fn to_bytes(&self) -> Bytes {
        struct OneRun(MemorySlice);

        impl AsRef<[u8]> for OneRun {
            fn as_ref(&self) -> &[u8] {
                let (memory, offset) = self.0.start();
                // SAFETY: the creator of the slice promised that nobody writes to it during a put, which alone has these bytes.
                unsafe { memory.slice(offset, self.0.bytes as usize) }
            }
        }

        if self.run_count() == 1 { Bytes::from_owner(OneRun(self.clone())) } else { self.copy_out() }
    }

    /// Copies the part.
    pub(crate) fn copy_out(&self) -> Bytes {
        let mut out = BytesMut::zeroed(self.bytes as usize);
        let mut rest = &mut out[..];
        for (region, offset, len) in self.pieces(0, self.bytes) {
            let (head, tail) = std::mem::take(&mut rest).split_at_mut(len);
            region.memory().copy_out(offset, head);
            rest = tail;
        }
        out.freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lent_memory_is_kept_as_long_as_a_place_of_it_and_given_to_nobody() {
        let mut bytes = vec![0u8; 64];
        let kept = Arc::new(());
        // SAFETY: `bytes` lives longer than the region and its slices, and is not accessed in the meantime.
        let region = unsafe {
            Region::from_raw_parts(NonNull::new(bytes.as_mut_ptr()).unwrap(), 64, Box::new(Arc::clone(&kept)))
        };
        assert!(!region.is_shared() && Region::new(4096).unwrap().is_shared());
        // SAFETY: nobody else uses the region.
        let buffer = unsafe { region.strided(8, 8, 16, 2).and(Region::new(4096).unwrap().slice(0, 8)) };
        assert!(!buffer.is_shared());
        drop(region);
        assert_eq!(Arc::strong_count(&kept), 2);
        drop(buffer);
        assert_eq!(Arc::strong_count(&kept), 1);
        assert_eq!(bytes, [0; 64]);
    }

    #[test]
    #[should_panic(expected = "are outside of a region")]
    fn a_place_outside_of_its_region_is_a_bug_of_the_caller() {
        let region = Region::new(4096).unwrap();
        // SAFETY: the slice is not used.
        unsafe { region.strided(0, 1024, 2048, 3) };
    }
}
