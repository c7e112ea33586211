//! Detects that a cluster was pointed at the wrong archive.
//!
//! With a mistyped path or a new bucket, every idle session would seem not to exist. A marker object is therefore
//! written before the first session leaves the cluster, and a wrong archive is recognized by its absence.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvkeep_core::{Error, ErrorKind, Result};

use crate::bucket::{ArchiveBucket, Urgency};

/// It lies outside of the listed objects.
const PATH: &str = "has-idle-sessions";
const TEXT: &str = "This archive has the only copy of idle sessions of KVKeep. Keep this file with it.\n";

/// Reads and writes the object that marks an archive as the home of idle sessions.
pub struct IdleMark {
    bucket: Arc<ArchiveBucket>,
    is_seen: AtomicBool,
}

impl IdleMark {
    pub(crate) fn new(bucket: Arc<ArchiveBucket>) -> Self {
        Self { bucket, is_seen: AtomicBool::new(false) }
    }

    /// Writes the mark, once after each start.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn write(&self) -> Result<()> {
        if !self.is_seen.load(Ordering::Relaxed) {
            self.bucket.put(PATH, vec![TEXT]).await?;
            self.is_seen.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns whether this node has found or written the mark.
    pub fn is_seen(&self) -> bool {
        self.is_seen.load(Ordering::Relaxed)
    }

    /// Brings [`Self::is_seen`] up to date in a cluster that need not have written the mark itself.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn look(&self) -> Result<()> {
        if !self.is_seen() && (self.bucket.exists(PATH, Urgency::Client).await? || self.bucket.is_listed(PATH).await?) {
            self.is_seen.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Looks for the mark, until it has been found once.
    ///
    /// # Errors
    /// `Config` if the archive lacks it; `Io` if the request fails.
    pub async fn check(&self) -> Result<()> {
        self.look().await?;
        let message = "idle sessions have left for another archive: correct archive.url. If they are lost for good, create this \
                       object in the archive, with any content";
        if self.is_seen() { Ok(()) } else { Err(Error::new(ErrorKind::Config, message).with("object", PATH)) }
    }
}
