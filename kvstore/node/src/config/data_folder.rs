//! Keeps other users away from the data folder's contents. A folder that exists keeps its mode, because other programs may need it.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_tiers::nvme::make_dir;
use rustix::fs::{Access, FlockOperation, Mode, flock};

/// The bits of a mode for the group and for all users.
const OTHERS: u32 = 0o077;
/// The folders in the data folder that hold blocks, token ids and keys.
const SUBFOLDERS: [&str; 2] = ["raft", "nvme"];

/// Creates the data folder with mode 0700. If it exists and others can enter it, all files that this process creates are private.
pub(crate) fn prepare(dir: &Path) -> Result<()> {
    let user = rustix::process::geteuid().as_raw();
    let refused = |message: &'static str| {
        Error::new(ErrorKind::Config, message).with("data_dir", dir.display()).with("user_id", user)
    };
    let make_private = |folder: &Path| fs::set_permissions(folder, Permissions::from_mode(0o700));
    let is_new = !dir.exists();
    let created = make_dir(dir).and_then(|()| if is_new { make_private(dir) } else { Ok(()) });
    let folder = created.and_then(|()| fs::metadata(dir)).map_err(|e| {
        refused("cannot create the data folder: name a folder that this user can create or write to with --data-dir")
            .with("cause", e)
    })?;
    if folder.uid() != user && rustix::fs::access(dir, Access::WRITE_OK).is_err() {
        let message = "the data folder belongs to another user: start kvkeepd as that user, or name another folder with --data-dir";
        return Err(refused(message).with("owner_id", folder.uid()));
    }
    if folder.mode() & OTHERS == 0 {
        return Ok(());
    }
    rustix::process::umask(Mode::from_raw_mode(OTHERS));
    // They may be from a time when the data folder itself was private.
    for subfolder in SUBFOLDERS.map(|name| dir.join(name)) {
        if fs::symlink_metadata(&subfolder).is_ok_and(|own| own.is_dir() && own.uid() == user) {
            make_private(&subfolder).map_err(|e| {
                refused("cannot set the mode of a folder in the data folder to 0700")
                    .with("folder", subfolder.display())
                    .with("cause", e)
            })?;
        }
    }
    Ok(())
}

/// Returns a warning if any user can replace the files in the data folder.
pub(crate) fn warning(dir: &Path) -> Option<String> {
    fs::metadata(dir).is_ok_and(|folder| folder.mode() & 0o002 != 0).then(|| {
        format!(
            "every user can write to the data folder {}: name a subfolder with --data-dir, or run chmod 700 on it",
            dir.display()
        )
    })
}

/// Returns the mode of the Unix socket. One in the data folder is as private as the data. Elsewhere, its folder and
/// `auth.unix_uids` decide who can connect.
pub(crate) fn socket_mode(dir: &Path, socket: &Path) -> u32 {
    let is_inside = std::path::absolute(dir).is_ok_and(|dir| socket.starts_with(dir));
    let is_open = fs::metadata(dir).is_ok_and(|folder| folder.mode() & OTHERS != 0);
    if is_inside && is_open { 0o600 } else { 0o666 }
}

/// Locks the folder against a second server, until the file is closed.
pub(crate) fn lock(data_dir: &Path) -> Result<File> {
    let path = data_dir.join("lock");
    let failed = |e: std::io::Error| {
        Error::new(ErrorKind::Config, "cannot create the lock file").with("path", path.display()).with("cause", e)
    };
    let file = File::options().create(true).truncate(false).write(true).open(&path).map_err(failed)?;
    flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|_| {
        Error::new(ErrorKind::Config, "another kvkeepd has this data folder open: stop it, or set another --data-dir")
            .with("path", data_dir.display())
    })?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_folder_that_cannot_be_created_is_named_with_the_next_step() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = prepare(file.path()).unwrap_err().to_string();
        assert!(error.contains(&format!("data_dir={}", file.path().display())), "{error}");
        assert!(error.contains("--data-dir"), "{error}");
    }
}
