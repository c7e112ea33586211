//! Files of the server's arena that are mapped in this process and registered with a GPU, which can then copy their slots itself.

use std::any::Any;
use std::collections::HashMap;
use std::fs::File;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use super::device::{Device, Direction};
use super::memory::Memory;
use super::pacing::{PIECE_BYTES, Pacer};
use crate::error::{Error, Result};
use crate::process::lock;

/// Time between two searches for files that the server has removed. Their memory stays allocated as long as they are pinned.
const REMOVAL_CHECK: Duration = Duration::from_millis(500);
/// The GPU's page tables take 8 bytes of its memory for each 4 KiB that are pinned.
const PINNED_PER_TABLE_BYTE: u64 = 512;
/// Page tables get at most this fraction of the memory that would otherwise be free, because an engine needs most of it at its peaks.
const TABLE_SHARE: u64 = 4;
/// Page tables never leave less of the GPU's memory than this.
const MIN_FREE_BYTES: u64 = 256 << 20;

/// One file.
#[derive(Debug)]
pub(crate) struct PinnedFile {
    /// One for each piece. They are dropped before `memory`.
    registrations: Vec<Box<dyn Any + Send + Sync>>,
    memory: Memory,
    file: File,
    is_writable: bool,
    /// The number of [`WriteMark`]s. The file is locked while there are any.
    writers: Mutex<usize>,
}

impl PinnedFile {
    /// Maps a file to which only the processor writes, so it needs no registration.
    pub(crate) fn for_processor(file: OwnedFd, bytes: usize) -> Result<Self> {
        let memory = Memory::map_arena(file.as_fd(), bytes, true)
            .map_err(|e| Error::config("an arena file cannot be mapped").with("bytes", bytes).caused_by(e))?;
        Ok(Self { registrations: Vec::new(), memory, file: file.into(), is_writable: true, writers: Mutex::new(0) })
    }

    pub(crate) fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Returns the address of a range. `None`: it is outside of the file.
    pub(crate) fn address(&self, offset: u64, bytes: u64) -> Option<u64> {
        (offset.checked_add(bytes)? <= self.memory.len() as u64).then(|| self.memory.as_ptr() as u64 + offset)
    }

    fn unpin(mut self, pacer: &Pacer) {
        for registration in self.registrations.drain(..) {
            pacer.in_turn(|| drop(registration));
        }
    }

    fn is_removed(&self) -> bool {
        self.file.metadata().is_ok_and(|facts| facts.nlink() == 0)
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

/// The files of one GPU.
#[derive(Debug)]
pub(crate) struct PinnedFiles {
    device: Arc<dyn Device>,
    max_bytes: u64,
    files: Mutex<FilesByNonce>,
    pacer: OnceLock<Arc<Pacer>>,
    /// Held by the thread that pins a file, which can outlive its task.
    pinning: Mutex<()>,
    /// Held by the task that adds files.
    pub(crate) adding: Arc<tokio::sync::Mutex<()>>,
    /// A file was refused, so no other is tried until one has been removed.
    pub(crate) is_full: AtomicBool,
}

impl PinnedFiles {
    /// Begins without files.
    ///
    /// # Errors
    /// The device has failed its trial.
    pub(crate) fn new(device: &Arc<dyn Device>, max_bytes: u64) -> Result<Arc<Self>> {
        device.try_direct_copies()?;
        let this = Arc::new(Self {
            device: Arc::clone(device),
            max_bytes,
            files: Mutex::default(),
            pacer: OnceLock::new(),
            pinning: Mutex::default(),
            adding: Arc::default(),
            is_full: AtomicBool::new(false),
        });
        let weak = Arc::downgrade(&this);
        spawn(move || Self::drop_removed(&weak))?;
        Ok(this)
    }

    /// Returns the files that copies in this direction can use.
    pub(crate) fn usable(&self, direction: Direction) -> FilesByNonce {
        let mut files = lock(&self.files).clone();
        files.retain(|_, file| file.is_writable || direction == Direction::Load);
        files
    }

    /// Returns the size of all files.
    pub(crate) fn bytes(&self) -> u64 {
        lock(&self.files).values().map(|file| file.memory.len() as u64).sum()
    }

    /// Returns the pacer, which takes turns with the other GPUs of the first server whose socket it is given.
    pub(crate) fn pacer(&self, socket: &Path) -> &Arc<Pacer> {
        self.pacer.get_or_init(|| Arc::new(Pacer::new(&socket.with_file_name("."))))
    }

    pub(crate) fn contains(&self, nonce: u64) -> bool {
        lock(&self.files).contains_key(&nonce)
    }

    /// Maps and registers a file, on a thread of its own because this takes about a second for each GB.
    pub(crate) async fn add(
        self: Arc<Self>,
        pacer: Arc<Pacer>,
        nonce: u64,
        (file, bytes): (OwnedFd, usize),
        is_writable: bool,
    ) -> Result<()> {
        let add = move || {
            let _pinning = lock(&self.pinning);
            if !self.contains(nonce) {
                self.check_room(bytes as u64)?;
                let pinned = self.pin(&pacer, file.into(), bytes, is_writable)?;
                lock(&self.files).insert(nonce, Arc::new(pinned));
            }
            Ok(())
        };
        let (sender, added) = tokio::sync::oneshot::channel();
        spawn(move || drop(sender.send(add())))?;
        added.await.map_err(|_| Error::config("the thread that pins memory has panicked"))?
    }

    fn check_room(&self, more: u64) -> Result<()> {
        let total = self.bytes().saturating_add(more);
        if total > self.max_bytes {
            return Err(Error::config("the server's memory is larger than the limit of pinned memory")
                .with("max_pinned_bytes", self.max_bytes));
        }
        let Some(free) = self.device.free_bytes() else { return Ok(()) };
        let kept = (total / PINNED_PER_TABLE_BYTE * (TABLE_SHARE - 1)).max(MIN_FREE_BYTES);
        let needed = kept + more / PINNED_PER_TABLE_BYTE;
        if free < needed {
            let message = "the GPU has too little free memory for more page tables: let the engine take less of it";
            return Err(Error::config(message).with("free_bytes", free).with("needed_bytes", needed));
        }
        Ok(())
    }

    fn pin(&self, pacer: &Pacer, file: File, bytes: usize, is_writable: bool) -> Result<PinnedFile> {
        let unmapped = || Error::config("an arena file cannot be mapped").with("bytes", bytes);
        // Page faults during the registration would hold up the engine's calls of the driver.
        let memory =
            Memory::map_arena(file.as_fd(), bytes, is_writable).map_err(|e| unmapped().caused_by(e))?.populated();
        let mut pinned = PinnedFile { registrations: Vec::new(), memory, file, is_writable, writers: Mutex::new(0) };
        for at in (0..bytes).step_by(PIECE_BYTES) {
            let base = NonNull::new(pinned.memory.as_ptr().wrapping_add(at)).ok_or_else(unmapped)?;
            let piece = PIECE_BYTES.min(bytes - at);
            let register = || match is_writable {
                true => self.device.register(base, piece),
                false => self.device.register_read_only(base, piece),
            };
            match pacer.in_turn(register) {
                Ok(registration) => pinned.registrations.push(registration),
                Err(error) => {
                    pinned.unpin(pacer);
                    return Err(error.into());
                }
            }
        }
        Ok(pinned)
    }

    fn drop_removed(this: &Weak<Self>) {
        // They wait here for the end of their copies, whose thread would unpin them without pauses.
        let mut removed = Vec::new();
        loop {
            std::thread::sleep(REMOVAL_CHECK);
            let Some(this) = this.upgrade() else { return };
            let Some(pacer) = this.pacer.get() else { continue };
            for (nonce, _) in this.usable(Direction::Load).iter().filter(|(_, file)| file.is_removed()) {
                removed.extend(lock(&this.files).remove(nonce));
            }
            for file in std::mem::take(&mut removed) {
                match Arc::try_unwrap(file) {
                    Ok(file) => {
                        file.unpin(pacer);
                        this.is_full.store(false, Ordering::Relaxed);
                    }
                    Err(used) => removed.push(used),
                }
            }
        }
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> Result<()> {
    let spawned = std::thread::Builder::new().name("kvkeep-pin".into()).spawn(work);
    spawned.map(drop).map_err(|e| Error::config("a thread for pinned memory cannot be started").caused_by(e))
}
