//! The folder of an arena: its lock, and the names of its files.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kvkeep_core::{Error, ErrorKind, Result};
use rustix::process::geteuid;

/// Name of the lock file. It is empty unless the arena may be removed after its server has ended.
const LOCK_FILE: &str = "lock";
/// Longest wait for a lock. Another server may hold it while it checks whether the arena is abandoned.
const LOCK_WAIT: Duration = Duration::from_secs(2);
/// Pause between two attempts.
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// An error of the file system, with its path.
pub(super) fn io_error(message: &'static str, path: &Path, error: &io::Error) -> Error {
    Error::new(ErrorKind::Io, message).with("path", path.display()).with("cause", error)
}

/// A locked folder. No other arena, in this process or another one, can open it until all mappings of its files have ended.
pub(super) struct FolderLock {
    file: File,
}

impl FolderLock {
    /// Creates the folder if it is missing, checks that it is private, and locks it. `expendable`: see
    /// [`ArenaConfig::expendable`](super::ArenaConfig::expendable).
    pub(super) fn take(dir: &Path, expendable: bool) -> Result<Self> {
        let until = Instant::now() + LOCK_WAIT;
        loop {
            match Self::try_take(dir)? {
                Some(lock) => {
                    lock.mark(expendable).map_err(|e| io_error("cannot write the arena's lock", dir, &e))?;
                    return Ok(lock);
                }
                None if Instant::now() < until => std::thread::sleep(LOCK_PAUSE),
                None => {
                    return Err(Error::new(ErrorKind::Conflict, "another server has this arena's folder open")
                        .with("path", dir.display()));
                }
            }
        }
    }

    /// The lock of an arena that is expendable and not open.
    pub(super) fn of_expendable(dir: &Path) -> Option<Self> {
        let file = File::open(dir.join(LOCK_FILE)).ok()?;
        file.try_lock().ok()?;
        let facts = file.metadata().ok()?;
        (facts.len() > 0 && facts.nlink() > 0 && facts.uid() == geteuid().as_raw()).then_some(Self { file })
    }

    fn mark(&self, expendable: bool) -> io::Result<()> {
        // hugetlbfs has no `write`, and its files have whole pages. The page is never allocated.
        self.file.set_len(if expendable { self.file.metadata()?.blksize() } else { 0 })
    }

    /// `None`: another process holds the lock.
    fn try_take(dir: &Path) -> Result<Option<Self>> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(|e| io_error("cannot make the arena's folder", dir, &e))?;
        let facts = fs::symlink_metadata(dir)
            .map_err(|e| io_error("cannot read the attributes of the arena's folder", dir, &e))?;
        if !facts.is_dir() || facts.uid() != geteuid().as_raw() {
            return Err(Error::new(ErrorKind::Denied, "the arena's folder must be a folder that belongs to this user")
                .with("path", dir.display())
                .with("owner", facts.uid()));
        }
        if facts.mode() & 0o077 != 0 {
            fs::set_permissions(dir, fs::Permissions::from_mode(0o700))
                .map_err(|e| io_error("cannot make the arena's folder private", dir, &e))?;
        }
        let path = dir.join(LOCK_FILE);
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&path)
            .map_err(|e| io_error("cannot open the arena's lock", &path, &e))?;
        match file.try_lock() {
            // If its last owner has removed the file meanwhile, this lock has no effect.
            Ok(()) if file.metadata().is_ok_and(|m| m.nlink() == 0) => Ok(None),
            Ok(()) => Ok(Some(Self { file })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(e)) => Err(io_error("cannot lock the arena's folder", &path, &e)),
        }
    }
}

/// Removes the lock file and the folder if nothing else is in it. The lock is still held: a process that waits for it finds
/// that the file was removed, and creates both again.
pub(super) fn remove_folder(dir: &Path) {
    if fs::read_dir(dir).is_ok_and(|entries| entries.flatten().all(|e| e.file_name() == LOCK_FILE)) {
        // If this fails, an empty folder with a lock file remains. This is no reason to report an error at a stop.
        let _ = fs::remove_file(dir.join(LOCK_FILE)).and_then(|()| fs::remove_dir(dir));
    }
}

/// Path of the file with this index.
pub(super) fn path_of(dir: &Path, index: u16) -> PathBuf {
    dir.join(format!("arena-{index:04}.slots"))
}

/// Index of the file with this name.
pub(super) fn index_of(name: &str) -> Option<u16> {
    let digits = name.strip_prefix("arena-")?.strip_suffix(".slots")?;
    digits.parse().ok().filter(|index| format!("{index:04}") == digits)
}
