//! [`FlushCoordinator`]: one per device. Callers that need durable writes share device flushes. The first flush that fails
//! ends all writing.
//!
//! A flush covers only the writes that had ended when it began. A caller that arrives during a flush waits for the next one,
//! which then covers all callers that have arrived meanwhile. So at any time, a file has at most one running and one waiting
//! flush, however many callers there are.
//!
//! After a failed fsync, the kernel marks the lost pages as clean. The next fsync then succeeds without having saved them
//! ("fsyncgate"). So a failure is never retried: the device is **poisoned** until it is opened again and its contents were
//! checked. Reads continue.

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kvkeep_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::sync::Mutex as Turn;

use super::buf::{BufferRegion, IoBuf};
use super::disk::{Disk, DiskFileId, DiskSpace, EngineInfo, Flush, IoKind, Registrar, Submitted};
use super::file::FLUSH_FAILED;

/// A [`Disk`] with shared flushes. After a failed flush, it accepts no more writes.
pub struct FlushCoordinator {
    shared: Arc<FlushShared>,
}

struct FlushShared {
    disk: Arc<dyn Disk>,
    poisoned: AtomicBool,
    files: Mutex<FlushFiles>,
}

#[derive(Default)]
struct FlushFiles {
    states: HashMap<DiskFileId, Arc<FileState>>,
    /// Needed to remove the state of a removed file.
    names: HashMap<String, DiskFileId>,
}

#[derive(Default)]
struct FileState {
    /// Writes that have ended, successfully or not, or whose caller was cancelled.
    ended: AtomicU64,
    /// The caller that holds this runs the flush. The others wait for it.
    turn: Turn<FlushProgress>,
}

#[derive(Default)]
struct FlushProgress {
    /// `ended` at the start of the last successful flush. `None` at first: writes of a previous process may need a flush.
    covered: Option<u64>,
    /// The running flush, and `ended` at its start. It is stored here and not in the future of a caller. So its result is
    /// read even if that caller is cancelled, which matters because the kernel reports a lost page only once.
    running: Option<(u64, Flush)>,
}

impl FlushCoordinator {
    /// Coordinates the flushes of `disk`.
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self { shared: Arc::new(FlushShared { disk, poisoned: AtomicBool::new(false), files: Mutex::default() }) }
    }
}

impl FlushShared {
    fn file(&self, file: DiskFileId) -> Arc<FileState> {
        Arc::clone(self.files.lock().states.entry(file).or_default())
    }

    fn enter(&self, name: &str, file: DiskFileId) {
        self.files.lock().names.insert(name.to_owned(), file);
    }

    fn check(&self) -> io::Result<()> {
        if self.poisoned.load(Ordering::Acquire) {
            return Err(io::Error::new(
                io::ErrorKind::ReadOnlyFilesystem,
                "a flush of this device has failed: it accepts no more writes until it is opened again",
            ));
        }
        Ok(())
    }

    fn check_kept(&self) -> Result<()> {
        self.check().map_err(|e| Error::new(ErrorKind::Io, "the device is poisoned").with("cause", e))
    }

    /// Creating and removing files includes a flush. If it fails, it poisons the device like any other.
    fn hear<T>(&self, changed: Result<T>) -> Result<T> {
        changed.inspect_err(|error| {
            if error.message() == FLUSH_FAILED {
                self.poison(error);
            }
        })
    }

    fn poison(&self, error: &dyn fmt::Display) {
        if !self.poisoned.swap(true, Ordering::AcqRel) {
            tracing::error!(%error, "a flush has failed: the device accepts no more writes; reads continue");
            metrics::counter!("kvkeep_device_poisoned_total").increment(1);
        }
    }

    async fn flush(&self, file: DiskFileId) -> io::Result<()> {
        let state = self.file(file);
        let wanted = state.ended.load(Ordering::Acquire);
        let mut progress = state.turn.lock().await;
        // There are at most two rounds: a flush that was running already and may not cover this caller, and the next one.
        loop {
            self.check()?;
            if progress.running.is_none() {
                if progress.covered.is_some_and(|covered| covered >= wanted) {
                    return Ok(());
                }
                progress.running = Some((state.ended.load(Ordering::Acquire), self.disk.flush(file)));
            }
            if let Some((begun, flush)) = &mut progress.running {
                let (begun, result) = (*begun, flush.await);
                progress.running = None;
                match result {
                    Ok(()) => progress.covered = Some(begun),
                    Err(e) => {
                        self.poison(&e);
                        return Err(e);
                    }
                }
            }
        }
    }
}

/// Counts a write as ended when it has ended, or when its caller was cancelled.
struct WriteInFlight(Arc<FileState>);

impl Drop for WriteInFlight {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::AcqRel);
    }
}

impl Disk for FlushCoordinator {
    fn create(&self, name: &str, bytes: u64) -> Result<DiskFileId> {
        self.shared.check_kept()?;
        let file = self.shared.hear(self.shared.disk.create(name, bytes))?;
        self.shared.enter(name, file);
        Ok(file)
    }

    fn open(&self, name: &str) -> Result<(DiskFileId, u64)> {
        let (file, bytes) = self.shared.disk.open(name)?;
        self.shared.enter(name, file);
        Ok((file, bytes))
    }

    fn list(&self) -> Result<Vec<(String, u64)>> {
        self.shared.disk.list()
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.shared.check_kept()?;
        self.shared.hear(self.shared.disk.remove(name))?;
        let mut files = self.shared.files.lock();
        if let Some(file) = files.names.remove(name) {
            files.states.remove(&file);
        }
        Ok(())
    }

    fn shorten(&self, name: &str, bytes: u64) -> Result<()> {
        self.shared.check_kept()?;
        self.shared.hear(self.shared.disk.shorten(name, bytes))
    }

    fn submit(&self, kind: IoKind, file: DiskFileId, offset: u64, bufs: Vec<IoBuf>) -> Submitted {
        let shared = Arc::clone(&self.shared);
        match kind {
            IoKind::Read => shared.disk.submit(kind, file, offset, bufs),
            IoKind::Write => Box::pin(async move {
                if let Err(e) = shared.check() {
                    return (bufs, Err(e));
                }
                let _ends = WriteInFlight(shared.file(file));
                shared.disk.submit(kind, file, offset, bufs).await
            }),
            IoKind::Flush => Box::pin(async move { (bufs, shared.flush(file).await.map(|()| 0)) }),
        }
    }

    fn space(&self) -> Result<DiskSpace> {
        self.shared.disk.space()
    }

    fn engine(&self) -> EngineInfo {
        self.shared.disk.engine()
    }

    fn is_poisoned(&self) -> bool {
        self.shared.poisoned.load(Ordering::Acquire)
    }
}

impl Registrar for FlushCoordinator {
    fn register(&self, index: u16, region: BufferRegion) -> bool {
        self.shared.disk.register(index, region)
    }

    fn unregister(&self, index: u16) {
        self.shared.disk.unregister(index);
    }
}
