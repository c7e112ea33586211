//! The drives of the NVMe tier: opens their folders, and hides the blocks of one that is lost while the node runs.

use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::{Error, ErrorKind, MissReason, Result, Tier};
use kvkeep_tiers::io::{DiskOptions, Drive, DriveSet, FlushCoordinator, probe};
use kvkeep_tiers::nvme::{LostSegments, make_dir, segments_dir};

use super::SLICE_KEYS;
use super::config::StoreConfig;
use super::storage::Storage;
use super::tasks::Tasks;

/// Time between two checks for lost drives.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// Opens the folders of `nvme.dirs`, and that in the data folder as long as it is the only one or has segments. Also returns the
/// name of their I/O engine.
pub(super) fn open(config: &StoreConfig, warnings: &mut Vec<String>) -> Result<(DriveSet, String)> {
    let mut folders = Vec::new();
    for (dir, folder) in config.nvme.dirs.iter().zip(config.nvme.growing_folders(&config.data_dir)) {
        folders.push((Some(lock(dir, &folder)?), folder, true));
    }
    let own = segments_dir(&config.data_dir.join("nvme"));
    if folders.is_empty() || own.read_dir().is_ok_and(|mut files| files.next().is_some()) {
        folders.push((None, own, folders.is_empty()));
    }
    let mut drives = Vec::new();
    let mut io_engine = String::new();
    for (lock, folder, may_grow) in folders {
        let options = DiskOptions { queue_depth: config.nvme.max_queue_depth };
        let opened = probe::open(&folder, !config.nvme.no_io_uring, options)?;
        for note in opened.disk.engine().notes.iter().map(|note| format!("nvme: {note}")) {
            if !warnings.contains(&note) {
                warnings.push(note);
            }
        }
        io_engine = opened.said;
        drives.push(Drive { disk: Arc::new(FlushCoordinator::new(opened.disk)), folder, may_grow, lock });
    }
    Ok((DriveSet::new(drives), io_engine))
}

/// Creates and locks the folder for segments in `dir`. `dir` itself must exist, or a misspelt mount point would fill another disk.
fn lock(dir: &Path, folder: &Path) -> Result<File> {
    let unusable = |cause: io::Error| {
        let message = "a folder of nvme.dirs cannot be used: mount its drive, or create the folder. If the drive is lost, take it out of \
                       nvme.dirs and start once with --forget-lost-blocks";
        Error::new(ErrorKind::Io, message).with("path", dir.display()).with("cause", cause)
    };
    match DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(unusable(error)),
        _ => make_dir(folder).map_err(unusable)?,
    }
    let file = File::open(folder).map_err(unusable)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::Error(error)) => Err(unusable(error)),
        Err(TryLockError::WouldBlock) => {
            let message = "another server uses this folder of nvme.dirs, or the setting names it twice";
            Err(Error::new(ErrorKind::Conflict, message).with("path", dir.display()))
        }
    }
}

/// Removes the copies on lost drives from the directory, so that lookups miss them and sessions are repaired.
pub(super) async fn watch(storage: Arc<Storage>, tasks: Tasks) {
    let Some(nvme) = storage.nvme.as_ref().filter(|nvme| nvme.drives() > 1) else { return };
    while tasks.pause(CHECK_EVERY).await {
        if let Some(Some(lost)) = tasks.stopping().run_until_cancelled(nvme.find_lost_segments()).await {
            tasks.stopping().run_until_cancelled(hide(&storage, &lost)).await;
        }
    }
}

async fn hide(storage: &Storage, lost: &LostSegments) {
    let mut cursor = Some(0);
    let mut parts = 0;
    while let Some(at) = cursor {
        let views;
        (views, cursor) = storage.directory.lock().scan(at, SLICE_KEYS as u32);
        for part in views.iter().flat_map(|view| &view.parts) {
            if let Some(place) = part.place.filter(|place| lost.contains(*place)) {
                storage.directory.lock().drop_place(&part.id, place, MissReason::Quarantined);
                storage.journal.quarantined(&part.id.digest, Tier::Nvme);
                parts += 1;
            }
        }
        tokio::task::yield_now().await;
    }
    storage.counters.corrupt_copies.add(parts);
    tracing::error!(
        parts,
        "a drive cannot be read, so its parts are misses: see docs/operation/sizing.md#several-drives"
    );
}
