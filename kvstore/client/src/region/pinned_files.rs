//! Files of the server's arena that are mapped in this process and registered with a GPU, which can then copy their slots itself.

use std::any::Any;
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use kvkeep_memory::byte_locks::{self, IN_USE};
use kvkeep_proto::v1;

use super::device::{Device, Direction};
use super::memory::Memory;
use super::pacing::{PIECE_BYTES, Pacer};
use super::page_tables::PageTables;
use crate::error::{Error, ErrorKind, Result};
use crate::process::lock;

/// Time between two searches for files that no server uses. Their memory stays allocated as long as they are pinned.
const ABANDONED_CHECK: Duration = Duration::from_millis(500);
/// The same while such a file waits for the end of its copies.
const COPIES_CHECK: Duration = Duration::from_millis(20);

/// One file.
#[derive(Debug)]
pub(crate) struct PinnedFile {
    /// One for each piece. They are dropped before `memory`.
    registrations: Vec<Box<dyn Any + Send + Sync>>,
    memory: Memory,
    file: File,
    is_writable: bool,
    /// Its server holds the lock [`IN_USE`] for as long as it uses the file. Servers up to 0.5 do not.
    is_marked: bool,
    /// Another server has taken the place of its own, and does not list it.
    is_unlisted: AtomicBool,
    /// The number of [`WriteMark`]s. The file is locked while there are any.
    writers: Mutex<usize>,
}

impl PinnedFile {
    fn map(descriptor: OwnedFd, bytes: usize, is_writable: bool) -> Result<Self> {
        let is_marked = byte_locks::is_locked(&descriptor, IN_USE).unwrap_or(false);
        let memory = Memory::map_arena(descriptor.as_fd(), bytes, is_writable)
            .map_err(|e| Error::config("an arena file cannot be mapped").with("bytes", bytes).caused_by(e))?;
        Ok(Self {
            registrations: Vec::new(),
            memory,
            file: descriptor.into(),
            is_writable,
            is_marked,
            is_unlisted: AtomicBool::new(false),
            writers: Mutex::new(0),
        })
    }

    /// Maps a file to which only the processor writes, so it needs no registration.
    pub(crate) fn for_processor(file: OwnedFd, bytes: usize) -> Result<Self> {
        Self::map(file, bytes, true)
    }

    pub(crate) fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Returns the address of a range. `None`: it is outside of the file.
    pub(crate) fn address(&self, offset: u64, bytes: u64) -> Option<u64> {
        (offset.checked_add(bytes)? <= self.memory.len() as u64).then(|| self.memory.as_ptr() as u64 + offset)
    }

    fn unpin(mut self, pacer: &Pacer) {
        let mut calls = pacer.unpinning();
        for registration in self.registrations.drain(..) {
            calls.call(|| drop(registration));
        }
    }

    /// Whether no server uses it. A killed one leaves its files linked, and so does the end of a container with its own tmpfs.
    fn is_abandoned(&self) -> bool {
        let has_lost_server = match self.is_marked {
            true => byte_locks::is_locked(&self.file, IN_USE).is_ok_and(|is_locked| !is_locked),
            false => self.is_unlisted.load(Relaxed),
        };
        has_lost_server || self.file.metadata().is_ok_and(|facts| facts.nlink() == 0)
    }
}

/// Keeps a restarted server from reusing a file to which the GPU may still write.
pub(crate) struct WriteMark(Arc<PinnedFile>);

impl WriteMark {
    /// `None`: a server is taking the file over.
    pub(crate) fn new(file: &Arc<PinnedFile>) -> Option<Self> {
        let mut writers = lock(&file.writers);
        if *writers == 0 {
            file.file.try_lock_shared().ok()?;
        }
        *writers += 1;
        Some(Self(Arc::clone(file)))
    }
}

impl Drop for WriteMark {
    fn drop(&mut self) {
        let mut writers = lock(&self.0.writers);
        *writers -= 1;
        if *writers == 0 {
            // If this fails, a restarted server discards the file.
            let _ = self.0.file.unlock();
        }
    }
}

/// Files by their nonce.
pub(crate) type FilesByNonce = HashMap<u64, Arc<PinnedFile>>;

/// A file as the server has handed it out.
pub(crate) struct ListedFile {
    pub(crate) nonce: u64,
    pub(crate) descriptor: OwnedFd,
    pub(crate) bytes: usize,
    pub(crate) is_writable: bool,
    /// The size to which the files of its tenant can grow, or 0 if that is unknown.
    pub(crate) share_bytes: u64,
}

/// The files of one GPU.
#[derive(Debug)]
pub(crate) struct PinnedFiles {
    device: Arc<dyn Device>,
    max_bytes: u64,
    files: Mutex<FilesByNonce>,
    /// The size of all files that are pinned, including abandoned ones.
    bytes: AtomicU64,
    pub(crate) pacer: Pacer,
    /// Held by the thread that pins or unpins a file, which can outlive its task.
    calling_driver: Mutex<()>,
    /// Some files have left `files`, and are not unpinned yet.
    is_releasing: AtomicBool,
    /// Servers are asked for the files that they have prepared.
    is_claiming: AtomicBool,
    /// A file was refused, so no other is tried until one has been unpinned or another server answers.
    pub(crate) is_full: AtomicBool,
}

impl PinnedFiles {
    /// Begins without files.
    ///
    /// # Errors
    /// The device has failed its trial.
    pub(crate) fn new(device: &Arc<dyn Device>, max_bytes: u64, pause_factor: f64) -> Result<Arc<Self>> {
        device.try_direct_copies()?;
        let this = Arc::new(Self {
            device: Arc::clone(device),
            max_bytes,
            files: Mutex::default(),
            bytes: AtomicU64::new(0),
            pacer: Pacer::new(pause_factor),
            calling_driver: Mutex::default(),
            is_releasing: AtomicBool::new(false),
            is_claiming: AtomicBool::new(false),
            is_full: AtomicBool::new(false),
        });
        let weak = Arc::downgrade(&this);
        spawn(move || Self::keep_releasing(&weak))?;
        Ok(this)
    }

    /// Returns the files that copies in this direction can use.
    pub(crate) fn usable(&self, direction: Direction) -> FilesByNonce {
        let mut files = lock(&self.files).clone();
        files.retain(|_, file| file.is_writable || direction == Direction::Load);
        files
    }

    /// Returns how much memory is pinned.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// From now on, files are pinned before their tenant needs them.
    pub(crate) fn begin_claiming(&self) {
        self.is_claiming.store(true, Relaxed);
    }

    /// Returns the request for a server whose last list had these files.
    pub(crate) fn list_request(&self, listed: &[u64]) -> v1::ListFilesRequest {
        let files = lock(&self.files);
        v1::ListFilesRequest {
            claim: self.is_claiming.load(Relaxed) && !self.is_full.load(Relaxed),
            gpu: self.device.uuid().to_owned(),
            pinned_bytes: listed.iter().filter_map(|nonce| files.get(nonce)).map(|file| file.memory.len() as u64).sum(),
        }
    }

    /// Returns those of these files that copies cannot use.
    pub(crate) fn missing(&self, listed: &[u64]) -> Vec<u64> {
        let files = lock(&self.files);
        listed.iter().copied().filter(|nonce| !files.contains_key(nonce)).collect()
    }

    /// Compares the first list of a server with the last one of its predecessor.
    pub(crate) fn note_new_server(&self, former: &[u64], listed: &[u64]) {
        let listed: HashSet<_> = listed.iter().collect();
        let files = lock(&self.files);
        for file in former.iter().filter(|nonce| !listed.contains(nonce)).filter_map(|nonce| files.get(nonce)) {
            file.is_unlisted.store(true, Relaxed);
        }
        self.is_full.store(false, Relaxed);
    }

    /// Maps and registers a file, on a thread of its own because this takes a while. `false`: abandoned files must be unpinned first.
    pub(crate) async fn add(self: Arc<Self>, file: ListedFile) -> Result<bool> {
        // That can take minutes, during which the caller has other work.
        if self.is_releasing.load(Relaxed) {
            return Ok(false);
        }
        let add = move || {
            let _calling = lock(&self.calling_driver);
            if self.is_releasing.load(Relaxed) || self.usable(Direction::Load).values().any(|file| file.is_abandoned())
            {
                return Ok(false);
            }
            let nonce = file.nonce;
            let bytes = file.bytes as u64;
            if !lock(&self.files).contains_key(&nonce) {
                self.check_room(&file)?;
                let pinned = Arc::new(self.pin(file)?);
                lock(&self.files).insert(nonce, pinned);
                self.bytes.fetch_add(bytes, Relaxed);
            }
            Ok(true)
        };
        let (sender, added) = tokio::sync::oneshot::channel();
        spawn(move || drop(sender.send(add())))?;
        added.await.map_err(|_| Error::config("the thread that pins memory has panicked"))?
    }

    fn check_room(&self, file: &ListedFile) -> Result<()> {
        let total = self.bytes().saturating_add(file.bytes as u64);
        if total > self.max_bytes {
            return Err(Error::config("the server's memory is larger than the limit of pinned memory")
                .with("max_pinned_bytes", self.max_bytes));
        }
        let Some(free) = self.device.free_bytes() else { return Ok(()) };
        let free = free + PageTables(self.bytes()).bytes();
        if free >= PageTables(total).needed_bytes() {
            return Ok(());
        }
        let all = PageTables(file.share_bytes.clamp(total, self.max_bytes));
        let next_step = match self.device.total_bytes().and_then(|gpu_bytes| all.utilization(gpu_bytes)) {
            Some(value) => format!(
                "start vLLM with --gpu-memory-utilization {value:.2}, less the share of other processes on this GPU"
            ),
            None => "let the engine take less of it, or lower the server's dram.bytes".to_owned(),
        };
        let message = format!("the GPU has too little free memory for more page tables: {next_step}");
        let error = Error::new(ErrorKind::Refused(kvkeep_core::ErrorKind::Config), message);
        Err(error.with("free_bytes", free).with("needed_bytes", all.needed_bytes()))
    }

    fn pin(&self, ListedFile { descriptor, bytes, is_writable, .. }: ListedFile) -> Result<PinnedFile> {
        let mut pinned = PinnedFile::map(descriptor, bytes, is_writable)?;
        // Page faults during the registration would hold up the engine's calls of the driver.
        pinned.memory = pinned.memory.populated();
        let mut calls = self.pacer.pinning();
        for at in (0..bytes).step_by(PIECE_BYTES) {
            let base = NonNull::new(pinned.memory.as_ptr().wrapping_add(at));
            let base = base.ok_or_else(|| Error::config("the memory has no address"))?;
            let piece = PIECE_BYTES.min(bytes - at);
            let register = || match is_writable {
                true => self.device.register(base, piece),
                false => self.device.register_read_only(base, piece),
            };
            match calls.call(register) {
                Ok(registration) => pinned.registrations.push(registration),
                Err(error) => {
                    drop(calls);
                    pinned.unpin(&self.pacer);
                    return Err(error.into());
                }
            }
        }
        Ok(pinned)
    }

    fn keep_releasing(this: &Weak<Self>) {
        // They wait here for the end of their copies, whose thread would unpin them without pauses.
        let mut abandoned = Vec::new();
        loop {
            std::thread::sleep(if abandoned.is_empty() { ABANDONED_CHECK } else { COPIES_CHECK });
            let Some(this) = this.upgrade() else { return };
            this.release(&mut abandoned);
        }
    }

    /// Unpins the abandoned files, and leaves those in the list that copies still use.
    fn release(&self, abandoned: &mut Vec<(u64, Arc<PinnedFile>)>) {
        let mut found =
            Vec::from_iter(self.usable(Direction::Load).into_iter().filter(|(_, file)| file.is_abandoned()));
        if found.is_empty() && abandoned.is_empty() {
            return;
        }
        self.is_releasing.store(true, Relaxed);
        let _calling = lock(&self.calling_driver);
        // A file's memory is free only when all GPUs have unpinned it, so they keep the same order.
        found.sort_unstable_by_key(|(nonce, _)| *nonce);
        for (nonce, file) in found {
            lock(&self.files).remove(&nonce);
            abandoned.push((nonce, file));
        }
        for (nonce, file) in std::mem::take(abandoned) {
            if !file.is_abandoned() {
                // A restarted server has taken it over.
                lock(&self.files).insert(nonce, file);
                continue;
            }
            match Arc::try_unwrap(file) {
                Ok(file) => {
                    let bytes = file.memory.len() as u64;
                    file.unpin(&self.pacer);
                    self.is_full.store(false, Relaxed);
                    self.bytes.fetch_sub(bytes, Relaxed);
                }
                Err(used) => abandoned.push((nonce, used)),
            }
        }
        self.is_releasing.store(!abandoned.is_empty(), Relaxed);
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> Result<()> {
    let spawned = std::thread::Builder::new().name("kvkeep-pin".into()).spawn(work);
    spawned.map(drop).map_err(|e| Error::config("a thread for pinned memory cannot be started").caused_by(e))
}
