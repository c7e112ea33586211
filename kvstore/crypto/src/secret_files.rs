//! Files with secrets. Other users must not have access to them.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use kvkeep_core::{Error, ErrorKind, Result};

/// Reads a file with secrets. `setting`: the setting that names the file.
///
/// # Errors
/// `Config` if the file cannot be read, or other users can access it.
pub fn read_secret_file(path: &Path, setting: &'static str) -> Result<Vec<u8>> {
    let bad = |message| Error::new(ErrorKind::Config, message).with("setting", setting).with("path", path.display());
    let unreadable = |e| bad("cannot read a file with secrets").with("cause", e);
    let file = fs::metadata(path).map_err(unreadable)?;
    if !is_private(file.uid(), file.mode()) {
        return Err(bad("other users can access a file with secrets: run chmod 600 on it")
            .with("mode", format!("{:o}", file.mode() & 0o777)));
    }
    fs::read(path).map_err(unreadable)
}

/// Whether only the owner has access. Files of root can also be readable for a group: so Kubernetes gives a secret to a server that
/// does not run as root.
fn is_private(owner: u32, mode: u32) -> bool {
    let forbidden = if owner == 0 { 0o037 } else { 0o077 };
    mode & forbidden == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_root_can_be_readable_for_a_group() {
        for (owner, mode, expected) in
            [(1000, 0o600, true), (1000, 0o640, false), (0, 0o440, true), (0, 0o460, false), (0, 0o444, false)]
        {
            assert_eq!(is_private(owner, mode), expected, "{owner} {mode:o}");
        }
    }
}
