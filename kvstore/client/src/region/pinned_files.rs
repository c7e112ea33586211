//! Files of the server's arena that are mapped in this process and registered with a GPU, which can then copy their slots itself.

use std::any::Any;
use std::collections::HashMap;
use std::fs::File;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use super::device::{Device, Direction};
use super::memory::Memory;
use crate::error::{Error, Result};
use crate::process::lock;

/// Time between two searches for files that the server has removed. Their memory stays allocated as long as they are pinned.
const REMOVAL_CHECK: Duration = Duration::from_millis(500);

/// One file.
#[derive(Debug)]
pub(crate) struct PinnedFile {
    /// It is dropped before `memory`.
    _registration: Box<dyn Any + Send + Sync>,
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
        Ok(Self { _registration: Box::new(()), memory, file: file.into(), is_writable: true, writers: Mutex::new(0) })
    }

    pub(crate) fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Returns the address of a range. `None`: it is outside of the file.
    pub(crate) fn address(&self, offset: u64, bytes: u64) -> Option<u64> {
        (offset.checked_add(bytes)? <= self.memory.len() as u64).then(|| self.memory.as_ptr() as u64 + offset)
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

    /// Maps and registers a file, on a thread of its own because the driver needs about 0.1 s for each GB.
    pub(crate) async fn add(
        self: &Arc<Self>,
        nonce: u64,
        file: OwnedFd,
        bytes: usize,
        is_writable: bool,
    ) -> Result<()> {
        if self.bytes().saturating_add(bytes as u64) > self.max_bytes {
            return Err(Error::config("the server's memory is larger than the limit of pinned memory")
                .with("max_pinned_bytes", self.max_bytes));
        }
        let (this, (sender, pinned)) = (Arc::clone(self), tokio::sync::oneshot::channel());
        spawn(move || drop(sender.send(this.pin(file.into(), bytes, is_writable))))?;
        let pinned = pinned.await.map_err(|_| Error::config("the thread that pins memory has panicked"))??;
        lock(&self.files).insert(nonce, Arc::new(pinned));
        Ok(())
    }

    fn pin(&self, file: File, bytes: usize, is_writable: bool) -> Result<PinnedFile> {
        let unmapped = || Error::config("an arena file cannot be mapped").with("bytes", bytes);
        // Page faults during the registration would hold up the engine's calls of the driver.
        let memory =
            Memory::map_arena(file.as_fd(), bytes, is_writable).map_err(|e| unmapped().caused_by(e))?.populated();
        let base = NonNull::new(memory.as_ptr()).ok_or_else(unmapped)?;
        let registration =
            if is_writable { self.device.register(base, bytes) } else { self.device.register_read_only(base, bytes) };
        Ok(PinnedFile { _registration: registration?, memory, file, is_writable, writers: Mutex::new(0) })
    }

    fn drop_removed(this: &Weak<Self>) {
        loop {
            std::thread::sleep(REMOVAL_CHECK);
            let Some(this) = this.upgrade() else { return };
            for (nonce, _) in this.usable(Direction::Load).iter().filter(|(_, file)| file.is_removed()) {
                lock(&this.files).remove(nonce);
                this.is_full.store(false, Ordering::Relaxed);
            }
        }
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> Result<()> {
    let spawned = std::thread::Builder::new().name("kvkeep-pin".into()).spawn(work);
    spawned.map(drop).map_err(|e| Error::config("a thread for pinned memory cannot be started").caused_by(e))
}
