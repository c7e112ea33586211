//! The secret that the nodes of a cluster share.
//!
//! A node of 0.2 takes the whole file as the secret, with its byte order mark and comments. To work beside such nodes, a node sends
//! the text as it is written, and ignores these differences only when it compares.

use std::path::Path;

use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_input::secrets;
use subtle::ConstantTimeEq as _;

/// Shortest secret, in bytes.
const MIN_SECRET_BYTES: usize = 16;

/// The contents of `cluster.secret_file`.
pub(crate) struct ClusterSecret {
    /// What this node sends.
    pub(crate) written: String,
    compared: String,
}

impl ClusterSecret {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        Self::read_setting(path, "cluster.secret_file")
    }

    /// Reads the secret that is accepted beside this one. If both were equal, a rotation would seem to work and change nothing.
    pub(crate) fn read_other(&self, path: Option<&Path>) -> Result<Option<Self>> {
        let other = path.map(|path| Self::read_setting(path, "cluster.other_secret_file")).transpose()?;
        if other.as_ref().is_some_and(|other| self.matches(&other.written)) {
            let message = "cluster.secret_file and cluster.other_secret_file have the same secret: check whether --node-secret or \
                           KVKEEP_NODE_SECRET overrides the configuration file";
            return Err(Error::new(ErrorKind::Config, message));
        }
        Ok(other)
    }

    /// Reads the file, and warns of lines that become a part of the secret although they do not look like one.
    fn read_setting(path: &Path, setting: &'static str) -> Result<Self> {
        secrets::read(path, setting, |bytes| {
            let text = str::from_utf8(bytes).map(str::to_owned).or_else(|_| secrets::decode(bytes))?;
            let secret = Self::new(&text)?;
            let path = path.display();
            let has_comment = secret.compared.lines().any(|line| line.starts_with("# "));
            if has_comment {
                tracing::warn!(%path, "{setting} has under 16 bytes besides its comments, so these count as the secret");
            }
            let counted = (1usize..).zip(text.lines().map(secrets::trim)).filter(|(_, line)| !line.starts_with('#'));
            let mut wrong = counted.filter_map(|(line, text)| Some((line, secrets::check_visible(text).err()?)));
            if let Some((line, error)) = wrong.next() {
                tracing::warn!(%path, line, %error, "{setting} works only if all nodes have the same invisible characters");
            }
            Ok(secret)
        })
    }

    fn new(text: &str) -> Result<Self> {
        let secret = Self { written: text.trim().to_owned(), compared: essence(text) };
        if secret.written.len() < MIN_SECRET_BYTES || secret.compared.is_empty() {
            let message = "the secret of the nodes must have at least 16 bytes: `openssl rand -hex 32` makes one";
            return Err(Error::new(ErrorKind::Config, message));
        }
        Ok(secret)
    }

    /// Whether another node has sent this secret.
    pub(crate) fn matches(&self, sent: &str) -> bool {
        self.compared.as_bytes().ct_eq(essence(sent).as_bytes()).into()
    }
}

/// Returns the trimmed lines of a file. Those that begin with `#` are left out, unless the others are too short to be the secret.
fn essence(text: &str) -> String {
    let lines = || text.split(['\n', '\r']).map(secrets::trim).filter(|line| !line.is_empty());
    let uncommented = lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>().join("\n");
    if uncommented.len() >= MIN_SECRET_BYTES { uncommented } else { lines().collect::<Vec<_>>().join("\n") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: impl AsRef<[u8]>) -> Result<ClusterSecret> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        ClusterSecret::read(file.path())
    }

    #[test]
    fn nodes_agree_however_their_files_were_saved_and_send_what_0_2_expects() {
        let clean = read("0123456789\nabcdef\n").unwrap();
        for text in ["\u{feff}0123456789\r\nabcdef\r\n", "# since May\n\n0123456789 \n\tabcdef\n#old\n"] {
            let utf16: Vec<_> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
            for other in [read(text).unwrap(), read(utf16).unwrap()] {
                assert!(clean.matches(&other.written) && other.matches(&clean.written), "{text}");
            }
            assert_eq!(read(text).unwrap().written, text.trim());
        }
    }

    #[test]
    fn the_other_secret_must_differ() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "# the next one\n0123456789abcdef\n").unwrap();
        let beside = |secret| read(secret).unwrap().read_other(Some(file.path()));
        assert!(beside("fedcba9876543210").unwrap().unwrap().matches("0123456789abcdef"));
        assert!(beside("0123456789abcdef").err().unwrap().to_string().contains("the same secret"));
    }

    #[test]
    fn every_character_of_a_secret_counts() {
        for (text, guess) in [
            ("#0123456789abcdef", "#another-secret-of-ours"),
            ("#0123456789abcdef", ""),
            ("#0123456789abcdef\nshort", "short"),
            ("0123456789abcdef # more", "0123456789abcdef"),
            ("0123456789abcdef\0\x01", "0123456789abcdef"),
        ] {
            let secret = read(text).unwrap();
            assert!(secret.written == text && secret.matches(text) && !secret.matches(guess), "{text}");
        }
        for wrong in [&b"short\n"[..], b"0123456789abcdef\xff", "\u{feff}".repeat(6).as_bytes()] {
            assert!(read(wrong).err().unwrap().to_string().contains("openssl rand -hex 32"));
        }
    }
}
