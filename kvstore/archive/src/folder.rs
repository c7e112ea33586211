//! An archive in a folder of the file system.
//!
//! Such a folder is often a mount point. While nothing is mounted, it looks like an empty archive and writes would land
//! on the disk below it, so requests must fail instead.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use kvkeep_core::{Error, ErrorKind, Result};

use crate::names::ROOT;
use crate::pages::{ListedObject, Listing};

/// The folder of an archive. Its subfolder [`ROOT`] shows that it is mounted.
pub(crate) struct ArchiveFolder {
    pub path: PathBuf,
}

/// No object lies this deep, so a walk ends there, also in a loop of links.
const MAX_DEPTH: usize = 6;

impl Listing {
    /// Adds a file, or everything in a folder, until the page is full. `object_store` would end at the first bad name
    /// or unreadable folder. Blocks the calling thread.
    pub fn walk(&mut self, file: &Path, path: String) {
        match self.try_walk(file, &path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => self.unlisted.push((path, error)),
            _ => {}
        }
    }

    fn try_walk(&mut self, file: &Path, path: &str) -> std::io::Result<()> {
        let metadata = fs::metadata(file)?;
        // `object_store` writes to `NAME#NUMBER`, and renames that file when it is complete.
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
    pub fn open(path: &Path, record: &Path) -> std::io::Result<Self> {
        let path: PathBuf = path.components().collect();
        if !fs::read(record).is_ok_and(|used| used == path.as_os_str().as_bytes()) {
            if !path.join(ROOT).is_dir() {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(path.join(ROOT))?;
                tracing::info!(path = %path.display(), "created a new, empty archive");
            }
            fs::write(record, path.as_os_str().as_bytes())?;
            fs::File::open(record)?.sync_all()?;
        }
        Ok(Self { path: path.canonicalize().unwrap_or(path) })
    }

    /// Deletes the folders of sessions and marks whose last objects these were. Every listing would have to read them.
    pub async fn delete_emptied(&self, deleted: &[String]) {
        let folders = deleted.iter().filter_map(|path| Some(path.rsplit_once('/')?.0));
        let is_temporary = |folder: &&str| folder.contains(if folder.starts_with(ROOT) { "/sessions/" } else { "/" });
        let mut folders: Vec<_> = folders.filter(is_temporary).collect();
        folders.dedup();
        for folder in folders {
            // This fails if it has further objects.
            let _ = tokio::fs::remove_dir(self.path.join(folder)).await;
        }
    }

    /// Returns the paths directly in [`ROOT`].
    pub async fn subfolders(&self) -> std::io::Result<Vec<String>> {
        let mut entries = tokio::fs::read_dir(self.path.join(ROOT)).await?;
        let mut paths = Vec::new();
        while let Some(entry) = entries.next_entry().await? {
            paths.push(format!("{ROOT}/{}", entry.file_name().to_string_lossy()));
        }
        Ok(paths)
    }

    /// Fails if the archive is not there.
    pub async fn check_mounted(&self) -> Result<()> {
        let root = self.path.join(ROOT);
        tokio::fs::metadata(&root).await.map(|_| ()).map_err(|cause| {
            let message = "the folder of the archive is missing or empty: mount it. To begin a new archive there, create this path";
            Error::new(ErrorKind::Io, message).with("path", root.display()).with("cause", cause)
        })
    }
}
