//! An archive in a folder, which is often a mount point. While nothing is mounted there, no request may use the disk below it.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use kvkeep_core::{Error, ErrorKind, Result};

use crate::names::ROOT;

/// The folder of an archive. Its subfolder [`ROOT`] shows that it is mounted.
pub(crate) struct ArchiveFolder {
    pub path: PathBuf,
}

impl ArchiveFolder {
    /// Creates the archive, unless the file `record` says that this node has used it before. Blocks.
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

    /// Fails if the archive is not there.
    pub async fn check_mounted(&self) -> Result<()> {
        let root = self.path.join(ROOT);
        tokio::fs::metadata(&root).await.map(|_| ()).map_err(|cause| {
            let message = "the folder of the archive is missing or empty: mount it. To begin a new archive there, create this path";
            Error::new(ErrorKind::Io, message).with("path", root.display()).with("cause", cause)
        })
    }
}
