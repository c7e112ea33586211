//! Small files in the data folder that are always written completely.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::Path;

use rustix::fs::{Mode, OFlags, openat, renameat};

/// Replaces a file. After a crash, either the old or the new contents are there. Blocks until the device has the data.
///
/// # Errors
/// The file cannot be written.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let (folder, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    replace_in(&File::open(folder)?, name.as_ref(), bytes)
}

/// As [`replace`], in an open folder, whatever happens to its path.
///
/// # Errors
/// The file cannot be written.
pub fn replace_in(folder: &File, name: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = name.with_extension("new");
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
    let mut file = File::from(openat(folder, &new, flags, Mode::from_raw_mode(0o666))?);
    file.write_all(bytes)?;
    file.sync_data()?;
    renameat(folder, &new, folder, name)?;
    folder.sync_all()
}

/// Reads at most `max` bytes of such a file. `None`: there is none.
pub(super) fn read(path: &Path, max: u64) -> Option<io::Result<Vec<u8>>> {
    // A crash during a write can leave this file.
    let _ = fs::remove_file(path.with_extension("new"));
    let file = File::open(path).ok()?;
    let mut bytes = Vec::new();
    Some(file.take(max).read_to_end(&mut bytes).map(|_| bytes))
}
