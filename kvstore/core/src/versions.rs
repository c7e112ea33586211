//! The versions of a stored format that this program reads: all from the oldest released one to the current one.

use crate::error::{Error, ErrorKind, Result};

/// The message for data of a later release. Errors that pass through raft as text are recognized by it.
pub const NEWER_RELEASE: &str = "a newer release of KVKeep has written this data: use that release or a later one";

/// The readable versions of one format.
#[derive(Clone, Copy, Debug)]
pub struct FormatVersions<T> {
    /// The name of the format in errors.
    pub name: &'static str,
    /// The version of the first release that had this format. Never raise it: `tests/compatibility/data` has such data.
    pub oldest: T,
    /// The newest version that this program writes.
    pub current: T,
}

impl<T: Copy + Ord + std::fmt::Display> FormatVersions<T> {
    /// Whether this program reads the version.
    pub fn includes(&self, version: T) -> bool {
        (self.oldest..=self.current).contains(&version)
    }

    /// Refuses a version that this program does not read.
    ///
    /// # Errors
    /// `Config` for a version of a newer release, `Corrupt` for one below the oldest.
    pub fn check(&self, version: T) -> Result<()> {
        if self.includes(version) {
            return Ok(());
        }
        let error = match version > self.current {
            true => Error::new(ErrorKind::Config, NEWER_RELEASE),
            false => Error::new(ErrorKind::Corrupt, "the data has a version below the oldest readable one"),
        };
        let readable = format!("{} to {}", self.oldest, self.current);
        Err(error.with("format", self.name).with("version", version).with("readable", readable))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_released_version_is_read_and_a_newer_one_is_not_called_corrupt() {
        let versions = FormatVersions { name: "example", oldest: 1, current: 4 };
        assert!((1..=4).all(|version| versions.check(version).is_ok()));
        let newer = format!("config: {NEWER_RELEASE} (format=example, version=5, readable=1 to 4)");
        assert_eq!(versions.check(5).unwrap_err().to_string(), newer);
        assert_eq!(versions.check(0).unwrap_err().kind(), ErrorKind::Corrupt);
    }
}
