//! [`DriveSet`]: the segment files of one store on several drives, each with its own engine.
//!
//! A file is found by its name on whichever drive has it, so operators can move files between drives while the store is closed. After
//! a failed write or flush, a drive gets no further writes, and the others take its share.

use std::collections::HashMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use kvkeep_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;

use super::buf::{BufferRegion, IoBuf};
use super::disk::{Disk, DiskFileId, DiskSpace, EngineInfo, Flush, IoKind, Registrar, Submitted};

/// Most drives of a store, besides that of its own folder.
pub const MAX_DRIVES: usize = 64;

/// One folder of segment files.
pub struct Drive {
    /// Its engine.
    pub disk: Arc<dyn Disk>,
    /// Its path, for messages.
    pub folder: PathBuf,
    /// Whether new files may be created in it.
    pub may_grow: bool,
    /// A lock that keeps other stores out of it.
    pub lock: Option<File>,
}

#[derive(Default)]
struct DriveHealth {
    has_failed: AtomicBool,
    /// A read has failed since [`DriveSet::take_failed_read`].
    has_failed_read: AtomicBool,
}

/// The drives of one store, presented as one disk. A set of one drive behaves exactly like that drive, because no other
/// could take over.
pub struct DriveSet {
    drives: Vec<(Drive, Arc<DriveHealth>)>,
    /// The drive of each file that was listed or created.
    names: Mutex<HashMap<String, usize>>,
    turn: AtomicUsize,
}

impl DriveSet {
    /// Combines drives.
    ///
    /// # Panics
    /// If there is none, or there are too many.
    pub fn new(drives: Vec<Drive>) -> Self {
        assert!((1..=MAX_DRIVES + 1).contains(&drives.len()), "{} drives", drives.len());
        let drives = drives.into_iter().map(|drive| (drive, Arc::default())).collect();
        Self { drives, names: Mutex::default(), turn: AtomicUsize::new(0) }
    }

    /// A set of one disk.
    pub fn of(disk: Arc<dyn Disk>) -> Self {
        Self::new(vec![Drive { disk, folder: PathBuf::new(), may_grow: true, lock: None }])
    }

    /// The number of drives.
    pub fn count(&self) -> usize {
        self.drives.len()
    }

    /// A drive by its index.
    pub fn drive(&self, drive: usize) -> &Drive {
        &self.drives[drive].0
    }

    /// Whether a drive gets no more writes, because it has failed and is not the only one.
    pub fn has_failed(&self, drive: usize) -> bool {
        let (drive, health) = &self.drives[drive];
        self.count() > 1 && (health.has_failed.load(Ordering::Relaxed) || drive.disk.is_poisoned())
    }

    /// Ends all writing to a drive.
    pub(crate) fn fail(&self, drive: usize, why: &dyn std::fmt::Display) {
        let (drive, health) = &self.drives[drive];
        health.fail(&drive.folder, why);
    }

    /// The drives that have not failed.
    pub(crate) fn writable(&self) -> impl Iterator<Item = usize> {
        (0..self.count()).filter(|drive| !self.has_failed(*drive))
    }

    /// The drives that have not failed, beginning with another one at each call. Parts that are written together are
    /// also read together, so they belong on different drives. Drives that cannot grow come last, since they would pass
    /// their turns to the same neighbour.
    pub(crate) fn writable_in_turn(&self) -> Vec<usize> {
        let (mut growing, others): (Vec<_>, Vec<_>) = self.writable().partition(|drive| self.drive(*drive).may_grow);
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % growing.len().max(1);
        growing.rotate_left(first);
        growing.extend(others);
        growing
    }

    /// Whether a read from this drive has failed since the last call.
    pub(crate) fn take_failed_read(&self, drive: usize) -> bool {
        self.drives[drive].1.has_failed_read.swap(false, Ordering::Relaxed)
    }

    /// [`Disk::create`] on a chosen drive.
    pub(crate) fn create_on(&self, drive: usize, name: &str, bytes: u64) -> Result<DiskFileId> {
        let file = self.drive(drive).disk.create(name, bytes)?;
        self.names.lock().insert(name.to_owned(), drive);
        Ok(file.on(drive))
    }

    fn drive_of(&self, name: &str) -> usize {
        self.names.lock().get(name).copied().unwrap_or(0)
    }
}

impl DriveHealth {
    fn fail(&self, folder: &std::path::Path, why: &dyn std::fmt::Display) {
        if !self.has_failed.swap(true, Ordering::Relaxed) {
            tracing::error!(folder = %folder.display(), error = %why, "a drive has failed, and gets no more writes until a restart");
        }
    }
}

/// With several drives, nothing is registered: each ring would pin all memory again.
impl Registrar for DriveSet {
    fn register(&self, index: u16, region: BufferRegion) -> bool {
        self.count() == 1 && self.drive(0).disk.register(index, region)
    }

    fn unregister(&self, index: u16) {
        self.drive(0).disk.unregister(index);
    }
}

impl Disk for DriveSet {
    fn create(&self, name: &str, bytes: u64) -> Result<DiskFileId> {
        self.create_on(self.writable_in_turn().first().copied().unwrap_or(0), name, bytes)
    }

    fn open(&self, name: &str) -> Result<(DiskFileId, u64)> {
        let drive = self.drive_of(name);
        self.drive(drive).disk.open(name).map(|(file, bytes)| (file.on(drive), bytes))
    }

    /// Lists the files of all drives. Fails if two drives have a file of the same name.
    fn list(&self) -> Result<Vec<(String, u64)>> {
        let mut all = Vec::new();
        let mut names = HashMap::new();
        for (n, (drive, _)) in self.drives.iter().enumerate() {
            for (name, bytes) in drive.disk.list()? {
                if let Some(other) = names.insert(name.clone(), n).filter(|_| name.starts_with("segment-")) {
                    let message = "two drives have a segment of the same name: if one of them was given up with --forget-lost-blocks, \
                                   empty its folder. If the file was copied, remove one copy";
                    let error =
                        Error::new(ErrorKind::Corrupt, message).with("file", drive.folder.join(&name).display());
                    return Err(error.with("other", self.drive(other).folder.join(&name).display()));
                }
                all.push((name, bytes));
            }
        }
        *self.names.lock() = names;
        Ok(all)
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.drive(self.drive_of(name)).disk.remove(name)
    }

    fn shorten(&self, name: &str, bytes: u64) -> Result<()> {
        self.drive(self.drive_of(name)).disk.shorten(name, bytes)
    }

    fn submit(&self, kind: IoKind, file: DiskFileId, offset: u64, bufs: Vec<IoBuf>) -> Submitted {
        let (drive, health) = &self.drives[usize::from(file.drive)];
        let bytes: usize = bufs.iter().map(IoBuf::len).sum();
        let submitted = drive.disk.submit(kind, file.on(0), offset, bufs);
        if self.count() == 1 {
            return submitted;
        }
        let health = Arc::clone(health);
        let folder = (kind != IoKind::Read).then(|| drive.folder.clone());
        Box::pin(async move {
            let (bufs, result) = submitted.await;
            match (&result, folder) {
                (Ok(done), _) if *done == bytes => {}
                (_, None) => health.has_failed_read.store(true, Ordering::Relaxed),
                (Err(error), Some(folder)) if error.kind() != std::io::ErrorKind::StorageFull => {
                    health.fail(&folder, error)
                }
                _ => {}
            }
            (bufs, result)
        })
    }

    fn flush(&self, file: DiskFileId) -> Flush {
        self.drive(usize::from(file.drive)).disk.flush(file.on(0))
    }

    fn space(&self) -> Result<DiskSpace> {
        self.drives.iter().try_fold(DiskSpace { free: 0, total: 0 }, |sum, (drive, _)| {
            let DiskSpace { free, total } = drive.disk.space()?;
            Ok(DiskSpace { free: sum.free + free, total: sum.total + total })
        })
    }

    fn engine(&self) -> EngineInfo {
        self.drive(0).disk.engine()
    }

    fn is_poisoned(&self) -> bool {
        if self.count() == 1 { self.drive(0).disk.is_poisoned() } else { self.writable().next().is_none() }
    }
}
