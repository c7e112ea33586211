//! [`Folder`]: creates, opens, lists and removes the files of a device. All engines share it; they differ only in how they
//! transfer bytes.
//!
//! A drive can vanish while it is in use. Files are therefore created and removed through a descriptor of the folder, never on the disk
//! below its mount point, and a flush counts only if the next start would still find the file.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvkeep_core::{Error, ErrorKind, Result};
use parking_lot::{Mutex, RwLock};
use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags, fallocate, openat, unlinkat};
use rustix::io::retry_on_intr;

use super::buf::IO_ALIGN;
use super::disk::{DiskFileId, DiskSpace, not_open};

/// Longest name of a segment file, in bytes.
pub const MAX_NAME_BYTES: usize = 128;

/// The message if the flush in `create`, `remove` or `shorten` fails. Like any failed flush, it poisons the device.
pub(crate) const FLUSH_FAILED: &str = "flushing the folder or a new segment file failed";

/// The file that shows whether the file system supports O_DIRECT.
const PROBE: &str = ".probe-direct";

/// An open file. It stays open while an operation uses it.
#[derive(Debug)]
pub(crate) struct OpenFile {
    pub(crate) id: DiskFileId,
    pub(crate) file: File,
    path: PathBuf,
    removed: AtomicBool,
}

impl OpenFile {
    /// Whether the file was removed, so that only running operations keep it open.
    pub(crate) fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Acquire)
    }
}

#[derive(Debug, Default)]
struct FileTable {
    next: u32,
    by_id: HashMap<DiskFileId, Arc<OpenFile>>,
    by_name: HashMap<String, DiskFileId>,
}

/// One folder and its open files.
#[derive(Debug)]
pub(crate) struct Folder {
    path: PathBuf,
    descriptor: File,
    /// Whether files are opened with O_DIRECT.
    pub(crate) direct: bool,
    table: RwLock<FileTable>,
    /// Locked while the folder changes, so that two creations of the same name do not conflict.
    changes: Mutex<()>,
}

impl Folder {
    /// Opens the folder, which must exist, and checks whether its file system supports O_DIRECT.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let probe = path.join(PROBE);
        let failed = |what, e: io::Error| io_error(what, &probe, &e);
        let unwritable = |e| failed("the folder of segment files is not writable", e);
        let folder = Self::with_direct(path, false).map_err(unwritable)?;
        drop(folder.open_file(PROBE, OFlags::CREATE | OFlags::TRUNC).map_err(unwritable)?);
        let direct = match folder.open_file(PROBE, OFlags::DIRECT) {
            Ok(_) => Ok(true),
            Err(e) if e.raw_os_error() == Some(libc::EINVAL) => Ok(false),
            Err(e) => Err(failed("cannot check whether the file system supports O_DIRECT", e)),
        };
        folder.unlink(PROBE).map_err(|e| failed("cannot remove the probe file", e))?;
        Ok(Self { direct: direct?, ..folder })
    }

    /// Opens the folder, with or without O_DIRECT.
    pub(crate) fn with_direct(path: &Path, direct: bool) -> io::Result<Self> {
        let descriptor = File::open(path)?;
        Ok(Self { path: path.to_owned(), descriptor, direct, table: RwLock::default(), changes: Mutex::default() })
    }

    pub(crate) fn create(&self, name: &str, bytes: u64) -> Result<Arc<OpenFile>> {
        check_name(name)?;
        check_size(bytes)?;
        let path = self.path.join(name);
        let _changes = self.changes.lock();
        // Check this first: if the allocation failed later for lack of space, other writers would have failed meanwhile too.
        let free = self.space()?.free;
        if bytes > free {
            return Err(Error::new(ErrorKind::Full, "no free disk space for another segment file")
                .with("bytes", bytes)
                .with("free", free)
                .with("file", path.display()));
        }
        let made = self.open_file(name, OFlags::CREATE | OFlags::EXCL);
        let made = made.map_err(|e| io_error("cannot create a segment file", &path, &e))?;
        let made = (|| {
            // Any signal can interrupt fallocate on a big file. The part that was allocated stays allocated.
            let allocated = retry_on_intr(|| fallocate(&made, FallocateFlags::empty(), 0, bytes));
            allocated.map_err(|e| io_error("cannot allocate a segment file", &path, &e.into()).with("bytes", bytes))?;
            let flushed = made.sync_all().and_then(|()| self.sync()).and_then(|()| check_place(&made, &path));
            flushed.map_err(|e| io_error(FLUSH_FAILED, &path, &e))?;
            self.open_segment(name).map_err(|e| io_error("cannot open a segment file", &path, &e))
        })();
        made.map(|file| self.enter(name, file)).inspect_err(|_| {
            // An incomplete segment is useless. If it cannot be removed either, `list` returns it and the store decides.
            if let Err(left) = self.unlink(name).and_then(|()| self.sync()) {
                tracing::warn!(file = %path.display(), error = %left, "an incomplete segment file stays behind");
            }
        })
    }

    pub(crate) fn open_named(&self, name: &str) -> Result<(Arc<OpenFile>, u64)> {
        check_name(name)?;
        let path = self.path.join(name);
        let _changes = self.changes.lock();
        let known = {
            let table = self.table.read();
            table.by_name.get(name).and_then(|id| table.by_id.get(id)).cloned()
        };
        let file = match known {
            Some(file) => file,
            None => {
                let file = self.open_segment(name);
                self.enter(name, file.map_err(|e| io_error("cannot open a segment file", &path, &e))?)
            }
        };
        let bytes = file.file.metadata().map_err(|e| io_error("cannot measure a segment file", &path, &e))?.size();
        Ok((file, bytes))
    }

    pub(crate) fn list(&self) -> Result<Vec<(String, u64)>> {
        let failed = |e: io::Error| io_error("cannot list the folder of segment files", &self.path, &e);
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&self.path).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let meta = match entry.metadata() {
                Ok(meta) => meta,
                // The file was removed after it was listed. Treat it as if it had not existed.
                Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
                Err(e) => return Err(failed(e)),
            };
            // Skip files whose names this program does not create (hidden, not UTF-8).
            if let (true, Ok(name)) = (meta.is_file(), entry.file_name().into_string())
                && check_name(&name).is_ok()
            {
                files.push((name, meta.len()));
            }
        }
        files.sort_unstable();
        Ok(files)
    }

    /// Removes a file. Returns its id if it was open.
    pub(crate) fn remove(&self, name: &str) -> Result<Option<DiskFileId>> {
        check_name(name)?;
        let path = self.path.join(name);
        let _changes = self.changes.lock();
        self.unlink(name).map_err(|e| io_error("cannot remove a segment file", &path, &e))?;
        let id = {
            let mut table = self.table.write();
            let id = table.by_name.remove(name);
            if let Some(file) = id.and_then(|id| table.by_id.remove(&id)) {
                file.removed.store(true, Ordering::Release);
            }
            id
        };
        self.sync().map_err(|e| io_error(FLUSH_FAILED, &self.path, &e))?;
        Ok(id)
    }

    pub(crate) fn shorten(&self, name: &str, bytes: u64) -> Result<()> {
        check_size(bytes)?;
        let (path, (open, _)) = (self.path.join(name), self.open_named(name)?);
        open.file.set_len(bytes).map_err(|e| io_error("cannot shorten a segment file", &path, &e))?;
        open.file.sync_all().map_err(|e| io_error(FLUSH_FAILED, &path, &e))
    }

    /// The file with this id.
    pub(crate) fn get(&self, id: DiskFileId) -> io::Result<Arc<OpenFile>> {
        self.table.read().by_id.get(&id).cloned().ok_or_else(|| not_open(id))
    }

    /// Fails if a flushed file is not at its path any more, because its drive was unmounted, renamed or emptied.
    pub(crate) fn confirm(&self, open: &OpenFile) -> io::Result<()> {
        check_place(&open.file, &open.path).or_else(|error| {
            // A removal marks the file only after it has deleted it.
            let _changes = self.changes.lock();
            if open.is_removed() { Ok(()) } else { Err(error) }
        })
    }

    pub(crate) fn space(&self) -> Result<DiskSpace> {
        let stat = rustix::fs::fstatvfs(&self.descriptor)
            .map_err(|e| io_error("cannot read the free space of the file system", &self.path, &e.into()))?;
        Ok(DiskSpace { free: stat.f_bavail * stat.f_frsize, total: stat.f_blocks * stat.f_frsize })
    }

    fn enter(&self, name: &str, file: File) -> Arc<OpenFile> {
        let mut table = self.table.write();
        let id = DiskFileId::nth(table.next).expect("a disk opens far fewer than 2^32 files in its life");
        table.next += 1;
        let file = Arc::new(OpenFile { id, file, path: self.path.join(name), removed: AtomicBool::new(false) });
        table.by_id.insert(id, Arc::clone(&file));
        table.by_name.insert(name.to_owned(), id);
        file
    }

    fn sync(&self) -> io::Result<()> {
        self.descriptor.sync_all()
    }

    fn open_segment(&self, name: &str) -> io::Result<File> {
        self.open_file(name, if self.direct { OFlags::DIRECT } else { OFlags::empty() })
    }

    fn open_file(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(retry_on_intr(|| openat(&self.descriptor, name, flags, Mode::RUSR | Mode::WUSR))?.into())
    }

    fn unlink(&self, name: &str) -> io::Result<()> {
        Ok(unlinkat(&self.descriptor, name, AtFlags::empty())?)
    }
}

fn check_place(file: &File, path: &Path) -> io::Result<()> {
    let vanished = |why: &dyn std::fmt::Display| {
        io::Error::other(format!("{} has vanished ({why}): mount its drive, and restart", path.display()))
    };
    let (open, found) = (file.metadata()?, std::fs::metadata(path).map_err(|e| vanished(&e))?);
    if (open.dev(), open.ino()) == (found.dev(), found.ino()) {
        Ok(())
    } else {
        Err(vanished(&"another file is in its place"))
    }
}

/// Accepts only plain visible names, so that all files are in the folder.
pub(crate) fn check_name(name: &str) -> Result<()> {
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    if name.is_empty() || name.len() > MAX_NAME_BYTES || name.starts_with('.') || !name.bytes().all(plain) {
        return Err(Error::new(
            ErrorKind::InvalidArgument,
            "a segment file's name must have 1 to 128 letters, digits, '-', '_' and '.', and must not start with '.'",
        )
        .with("name", name.escape_default()));
    }
    Ok(())
}

/// Accepts only whole pages, at least one.
pub(crate) fn check_size(bytes: u64) -> Result<()> {
    if bytes == 0 || !bytes.is_multiple_of(IO_ALIGN as u64) || i64::try_from(bytes).is_err() {
        return Err(Error::new(
            ErrorKind::InvalidArgument,
            "a segment file must have whole pages of 4096 bytes, at least one",
        )
        .with("bytes", bytes));
    }
    Ok(())
}

/// The error of a failed file operation. Its kind lets the store decide what to do.
pub(crate) fn io_error(what: &'static str, path: &Path, error: &io::Error) -> Error {
    let kind = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => ErrorKind::Full,
        io::ErrorKind::AlreadyExists => ErrorKind::Conflict,
        _ => ErrorKind::Io,
    };
    Error::new(kind, what).with("file", path.display()).with("cause", error)
}
