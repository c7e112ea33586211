//! Small files in the data folder that are always written completely.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::Path;

/// Replaces a file. After a crash, either the old or the new contents are there. Blocks until the device has the data.
///
/// # Errors
/// The file cannot be written.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(bytes)?;
    file.sync_data()?;
    fs::rename(&new, path)?;
    path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
}

/// Reads at most `max` bytes of such a file. `None`: there is none.
pub(super) fn read(path: &Path, max: u64) -> Option<io::Result<Vec<u8>>> {
    // A crash during a write can leave this file.
    let _ = fs::remove_file(path.with_extension("new"));
    let file = File::open(path).ok()?;
    let mut bytes = Vec::new();
    Some(file.take(max).read_to_end(&mut bytes).map(|_| bytes))
}
