//! Chooses an engine at the start, and logs the reason.

use std::path::Path;
use std::sync::Arc;

use kvkeep_core::{ErrorKind, Result};

use super::disk::{Disk, DiskOptions};
use super::pread::PreadDisk;
use super::uring::UringDisk;

/// An opened disk, and the reason for its engine.
pub struct Opened {
    /// The disk, without a flush coordinator around it.
    pub disk: Arc<dyn Disk>,
    /// One sentence for the log: the engine, its limits, and what the system refused.
    pub said: String,
}

/// Opens the folder at `path`, which must exist, and logs the engine: io_uring if it is permitted here and by the kernel,
/// otherwise plain system calls.
///
/// # Errors
/// Those of [`UringDisk::open`] and [`PreadDisk::open`].
pub fn open(path: &Path, io_uring: bool, options: DiskOptions) -> Result<Opened> {
    let (disk, why): (Arc<dyn Disk>, _) = match io_uring.then(|| UringDisk::open(path, options)).transpose() {
        Ok(Some(disk)) => (Arc::new(disk), None),
        Ok(None) => (Arc::new(PreadDisk::open(path, options)?), Some("as configured".to_owned())),
        Err(refused) if refused.kind() == ErrorKind::Unavailable => {
            (Arc::new(PreadDisk::open(path, options)?), Some(refused.to_string()))
        }
        Err(e) => return Err(e),
    };
    // The notes of an engine name their own causes.
    let said = why.map_or_else(|| disk.engine().to_string(), |why| format!("{} ({why})", disk.engine()));
    tracing::info!(folder = %path.display(), engine = %said, "disk opened");
    Ok(Opened { disk, said })
}
