//! An archive in a folder of the file system.
//!
//! Such a folder is often a mount point. While nothing is mounted, it looks like an empty archive and writes would land
//! on the disk below it, so requests must fail instead. Since it can vanish at any moment, each request opens it, works through
//! that descriptor, and confirms afterwards that it is still in its place. No descriptor outlasts a request, so `umount` works.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvkeep_core::{Error, ErrorKind, Result};
use rustix::fs::{CWD, Mode, OFlags, openat};

use crate::names::ROOT;
use crate::pages::{ListedObject, Listing};

/// The folder of an archive. Its subfolder [`ROOT`] shows that it is mounted.
#[derive(Clone)]
pub(crate) struct ArchiveFolder {
    pub path: PathBuf,
}

/// No object lies this deep, so a walk ends there, also in a loop of links.
const MAX_DEPTH: usize = 6;
/// How often a write creates its subfolder, which the deletion of its last object can remove in between.
const FOLDER_ATTEMPTS: usize = 3;

impl Listing {
    /// Adds a file, or everything in a folder, until the page is full. `object_store` would end at the first bad name
    /// or unreadable folder. Blocks the calling thread.
    fn walk(&mut self, file: &Path, path: String) {
        match self.try_walk(file, &path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => self.unlisted.push((path, error)),
            _ => {}
        }
    }

    fn try_walk(&mut self, file: &Path, path: &str) -> io::Result<()> {
        let metadata = fs::metadata(file)?;
        // A write goes to `NAME#NUMBER`, and renames that file when it is complete.
        let is_unfinished = path.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok());
        if metadata.is_file() && !is_unfinished {
            let stored = metadata.modified()?.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
            self.push(ListedObject {
                path: path.to_owned(),
                bytes: metadata.len(),
                stored_ms: stored.as_millis() as u64,
            });
        } else if metadata.is_dir() && path.split('/').count() < MAX_DEPTH {
            let start = self.start.clone().unwrap_or_default();
            let mut entries = Vec::new();
            for entry in fs::read_dir(file)? {
                let name = entry?.file_name();
                let path = format!("{path}/{}", name.to_string_lossy().escape_debug());
                if path > start || start.starts_with(&format!("{path}/")) {
                    entries.push((path, name));
                }
            }
            entries.sort_unstable();
            for (path, name) in entries {
                if !self.is_full {
                    self.walk(&file.join(name), path);
                }
            }
        }
        Ok(())
    }
}

impl ArchiveFolder {
    /// Creates the archive, unless the file `record` says that this node has used it before. Blocks the calling thread.
    pub fn open(path: &Path, record: &Path) -> io::Result<Self> {
        let path: PathBuf = path.components().collect();
        if !fs::read(record).is_ok_and(|used| used == path.as_os_str().as_bytes()) {
            if !path.join(ROOT).is_dir() {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(path.join(ROOT))?;
                tracing::info!(path = %path.display(), "created a new, empty archive");
            }
            fs::write(record, path.as_os_str().as_bytes())?;
            File::open(record)?.sync_all()?;
        }
        Ok(Self { path: path.canonicalize().unwrap_or(path) })
    }

    /// Runs a request, and fails if the archive is missing before or after it. Blocks the calling thread.
    pub fn request<T>(&self, work: impl FnOnce(&OpenFolder) -> T) -> Result<T> {
        let root = self.path.join(ROOT);
        let run = || {
            let folder = OpenFolder::open(&self.path)?;
            let result = work(&folder);
            let (used, present) = (folder.root.metadata()?, fs::metadata(&root)?);
            let is_same = (used.dev(), used.ino()) == (present.dev(), present.ino());
            is_same.then_some(result).ok_or_else(|| io::Error::other("it was replaced during a request"))
        };
        run().map_err(|cause| {
            let message = "the folder of the archive is missing or empty: mount it. To begin a new archive there, create this path";
            Error::new(ErrorKind::Io, message).with("path", root.display()).with("cause", cause)
        })
    }
}

/// The folder during one request. Its methods reach the same archive whatever happens to its path, and block the calling thread.
pub(crate) struct OpenFolder {
    top: File,
    /// [`ROOT`] has a descriptor of its own, so that no write creates it as a missing parent.
    root: File,
}

impl OpenFolder {
    fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let top = openat(CWD, path, flags, Mode::empty())?;
        Ok(Self { root: openat(&top, ROOT, flags, Mode::empty())?.into(), top: top.into() })
    }

    /// Returns a name for an object or a subfolder that leads through a descriptor.
    fn file(&self, path: &str) -> PathBuf {
        let path = Path::new(path);
        let (folder, rest) = path.strip_prefix(ROOT).map_or((&self.top, path), |rest| (&self.root, rest));
        Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string()).join(rest)
    }

    pub fn exists(&self, path: &str) -> io::Result<bool> {
        fs::exists(self.file(path))
    }

    /// Fills a page with the objects in a subfolder.
    pub fn list(&self, path: String, mut page: Listing) -> Listing {
        page.walk(&self.file(&path), path);
        page
    }

    /// Returns the paths directly in [`ROOT`].
    pub fn subfolders(&self) -> io::Result<Vec<String>> {
        let path = |entry: fs::DirEntry| format!("{ROOT}/{}", entry.file_name().to_string_lossy());
        fs::read_dir(self.file(ROOT))?.map(|entry| entry.map(path)).collect()
    }

    /// Writes or replaces an object.
    pub fn put(&self, path: &str, pieces: &[Bytes]) -> io::Result<()> {
        self.write(path, pieces, |unfinished, file| fs::rename(unfinished, file))
    }

    /// Writes an object unless it exists, and returns whether it did. A file system without hard links always does.
    pub fn create(&self, path: &str, bytes: Bytes) -> io::Result<bool> {
        self.write(path, &[bytes], |unfinished, file| match fs::hard_link(unfinished, file) {
            // Such file systems refuse it in many ways.
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => fs::rename(unfinished, file).map(|()| true),
            linked => fs::remove_file(unfinished).map(|()| linked.is_ok()),
        })
    }

    /// Writes and flushes a file, which `publish` then gives the object's name.
    fn write<T>(
        &self,
        path: &str,
        pieces: &[Bytes],
        publish: impl FnOnce(&Path, &Path) -> io::Result<T>,
    ) -> io::Result<T> {
        let (mut written, unfinished) = self.begin_file(path)?;
        let finish = || {
            pieces.iter().try_for_each(|piece| written.write_all(piece))?;
            written.sync_all()?;
            // Some file systems upload a file only when it is closed.
            drop(written);
            let result = publish(&unfinished, &self.file(path))?;
            self.flush(parent(path)).map(|()| result)
        };
        finish().inspect_err(|_| drop(fs::remove_file(&unfinished)))
    }

    fn begin_file(&self, path: &str) -> io::Result<(File, PathBuf)> {
        let mut attempts = 0..FOLDER_ATTEMPTS;
        let mut number = 1u64;
        loop {
            let name = self.file(&format!("{path}#{number}"));
            match File::create_new(&name) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
                Err(error) if error.kind() == io::ErrorKind::NotFound && attempts.next().is_some() => {
                    self.make_parents(path)?;
                }
                file => return Ok((file?, name)),
            }
        }
    }

    fn make_parents(&self, path: &str) -> io::Result<()> {
        for folder in path.match_indices('/').map(|(end, _)| &path[..end]).filter(|folder| *folder != ROOT) {
            match fs::create_dir(self.file(folder)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                made => made.and_then(|()| self.flush(parent(folder)))?,
            }
        }
        Ok(())
    }

    fn flush(&self, folder: &str) -> io::Result<()> {
        File::open(self.file(folder))?.sync_all()
    }

    /// Deletes objects, also if they do not exist, and returns the result for each.
    pub fn delete(&self, paths: &[String]) -> Vec<io::Result<()>> {
        let results = paths.iter().map(|path| unless_missing(fs::remove_file(self.file(path)))).collect();
        // Every listing would have to read the emptied folders of sessions and marks.
        let is_temporary = |folder: &&str| folder.contains(if folder.starts_with(ROOT) { "/sessions/" } else { "/" });
        let mut folders: Vec<_> = paths.iter().map(|path| parent(path)).filter(is_temporary).collect();
        folders.dedup();
        for folder in folders {
            // This fails if it has further objects.
            let _ = fs::remove_dir(self.file(folder));
        }
        results
    }

    /// Deletes a subfolder with all its files.
    pub fn delete_folder(&self, path: &str) -> io::Result<()> {
        unless_missing(fs::remove_dir_all(self.file(path)))
    }
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(folder, _)| folder)
}

fn unless_missing(deleted: io::Result<()>) -> io::Result<()> {
    deleted.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
