//! The folder of a private server. The mode of a folder that the user has named is never changed, because other programs may need it.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};

/// The bits of a mode that let other users create and replace files.
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// The folder with the data, the socket and the log of a private server.
#[derive(Clone, Debug)]
pub(super) struct ServerFolder {
    pub(super) path: PathBuf,
    /// It is this user's subfolder of a folder that others can write to, and where they could replace the socket or the data.
    is_subfolder: bool,
}

impl ServerFolder {
    /// Returns the folder for the one that an endpoint names. A server stays with its data if the mode changes later.
    pub(super) fn choose(named: PathBuf) -> Self {
        let subfolder = named.join(format!("kvkeep-{}", user()));
        let is_shared = fs::metadata(&named).is_ok_and(|folder| folder.mode() & WRITABLE_BY_OTHERS != 0);
        let has_data = || is_own_folder(&named.join("raft"));
        let is_subfolder = is_own_folder(&subfolder) || is_shared && !has_data();
        Self { path: if is_subfolder { subfolder } else { named }, is_subfolder }
    }

    /// Creates the folder with access for this user only, unless it exists.
    pub(super) fn create(&self) -> Result<()> {
        let refused = |what: &'static str| Error::config(what).with("folder", self.path.display());
        let failed =
            |e: io::Error| refused("the folder of the embedded server cannot be created: choose another").caused_by(e);
        DirBuilder::new().recursive(true).mode(0o700).create(&self.path).map_err(failed)?;
        if !self.is_subfolder {
            return Ok(());
        }
        if !is_own_folder(&self.path) {
            return Err(refused(
                "the folder of the embedded server is a link or belongs to another user: remove it, or choose another",
            ));
        }
        // Kubernetes opens all folders of a volume for the group of the pod when it mounts the volume.
        fs::set_permissions(&self.path, fs::Permissions::from_mode(0o700)).map_err(failed)
    }

    /// Checks the user of the server that answers in this folder. That of another user would get the prompts, and could return any bytes.
    pub(super) fn check_server(&self, server_user: u32) -> Result<()> {
        // An administrator can name the folder of any user.
        if [user(), 0].contains(&server_user) || user() == 0 && !self.is_subfolder {
            return Ok(());
        }
        Err(Error::config(
            "the server in this folder belongs to another user: choose another folder, or name its socket with unix:",
        )
        .with("folder", self.path.display())
        .with("server_user_id", server_user))
    }
}

fn user() -> u32 {
    rustix::process::geteuid().as_raw()
}

fn is_own_folder(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|folder| folder.is_dir() && folder.uid() == user())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_mode(mode: u32) -> PathBuf {
        let folder = std::env::temp_dir().join(format!("kvkeep-folder-{}", rand::random::<u32>()));
        fs::create_dir(&folder).unwrap();
        fs::set_permissions(&folder, fs::Permissions::from_mode(mode)).unwrap();
        folder
    }

    #[test]
    fn a_server_stays_with_its_data_if_the_mode_of_the_folder_changes() {
        let opened = with_mode(0o770);
        fs::create_dir(opened.join("raft")).unwrap();
        assert_eq!(ServerFolder::choose(opened.clone()).path, opened);
        let closed = with_mode(0o1777);
        let subfolder = ServerFolder::choose(closed.clone());
        subfolder.create().unwrap();
        fs::set_permissions(&closed, fs::Permissions::from_mode(0o700)).unwrap();
        assert_eq!(ServerFolder::choose(closed.clone()).path, subfolder.path);
        [opened, closed].iter().for_each(|folder| fs::remove_dir_all(folder).unwrap());
    }

    #[test]
    fn a_link_or_the_server_of_another_user_in_a_shared_folder_is_refused() {
        let shared = with_mode(0o1777);
        let target = with_mode(0o755);
        let subfolder = ServerFolder::choose(shared.clone());
        std::os::unix::fs::symlink(&target, &subfolder.path).unwrap();
        assert!(subfolder.create().unwrap_err().to_string().contains("is a link"));
        assert_eq!(fs::metadata(&target).unwrap().mode() & 0o7777, 0o755);
        assert!(subfolder.check_server(user()).is_ok() && subfolder.check_server(user() + 1).is_err());
        [shared, target].iter().for_each(|folder| fs::remove_dir_all(folder).unwrap());
    }
}
