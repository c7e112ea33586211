//! The error type of this crate.

use std::fmt;
use std::io;
#[cfg(feature = "rocksdb")]
use std::path::Path;
use std::path::PathBuf;

/// The kind of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The folder is open already, in this or another process.
    Busy,
    /// The files are damaged.
    Corrupt,
    /// A file could not be read, written or synced.
    /// A failed write or sync must never be retried, because its effect is unknown.
    Io,
}

/// A result with the error type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failure of RocksDB.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    kind: ErrorKind,
    doing: &'static str,
    cause: String,
    folder: Option<PathBuf>,
}

impl Error {
    /// An error of the file system.
    pub fn io(doing: &'static str, e: &io::Error) -> Self {
        Self { kind: ErrorKind::Io, doing, cause: e.to_string(), folder: None }
    }

    /// The kind of this failure.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The message of RocksDB.
    pub fn cause(&self) -> &str {
        &self.cause
    }
}

#[cfg(feature = "rocksdb")]
impl Error {
    pub(crate) fn new(doing: &'static str, e: &rocksdb::Error) -> Self {
        let kind = match e.kind() {
            rocksdb::ErrorKind::Corruption => ErrorKind::Corrupt,
            _ => ErrorKind::Io,
        };
        Self { kind, doing, cause: e.to_string(), folder: None }
    }

    pub(crate) fn opening(folder: &Path, e: &rocksdb::Error) -> Self {
        let mut error = Self { folder: Some(folder.into()), ..Self::new("open", e) };
        // RocksDB has no error code for a locked folder.
        if e.kind() == rocksdb::ErrorKind::IOError && e.as_ref().contains("LOCK") {
            error.kind = ErrorKind::Busy;
        }
        error
    }

    pub(crate) fn checking_log(folder: &Path, e: &io::Error) -> Self {
        Self { folder: Some(folder.into()), ..Self::io("check its log", e) }
    }

    pub(crate) fn damaged_log(folder: &Path, what: &str) -> Self {
        let cause = format!(
            "{what}. Restore the folder from a backup. Without one, delete the file SYNCED in it and start again: everything that \
             was written after the damage is lost then"
        );
        Self::damaged(folder, cause)
    }

    pub(crate) fn damaged(folder: &Path, cause: String) -> Self {
        Self { kind: ErrorKind::Corrupt, doing: "open", cause, folder: Some(folder.into()) }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RocksDB failed to {}: {}", self.doing, self.cause)?;
        match &self.folder {
            Some(folder) => write!(f, " (folder={})", folder.display()),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Error {}
