//! Files with tokens, keys and secrets. Other users must not have access to them, and no error quotes their contents.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use kvkeep_core::{Error, ErrorKind, Result};

use crate::terminal::is_hidden;
use crate::text::{self, MAX_SMALL_FILE};

/// What separates the fields of a line, besides spaces and tabs.
pub(crate) const SEPARATORS: [char; 3] = [',', ';', '|'];
/// What scripts, spreadsheets and word processors put around a field.
const QUOTES: [char; 6] = ['"', '\'', '“', '”', '‘', '’'];

/// Passes the bytes of a file with secrets to `parse`, and adds the path and the `setting` that names it to every error.
///
/// # Errors
/// `Config` if the file cannot be read, is larger than [`MAX_SMALL_FILE`], or other users can access it; those of `parse`.
pub fn read<T>(path: &Path, setting: &'static str, parse: impl FnOnce(&[u8]) -> Result<T>) -> Result<T> {
    let bad = |message| Error::new(ErrorKind::Config, message);
    let unreadable = |e: io::Error| bad("cannot read a file with secrets").with("cause", e);
    let file = fs::metadata(path);
    if file.is_err() && resembles_secret(path) {
        let message = "no file has this name, which looks like the secret itself: save the secret in a file with mode 0600, and \
                       pass its path";
        return Err(bad(message).with("setting", setting));
    }
    let parsed = file.map_err(unreadable).and_then(|file| {
        if !file.is_dir() && !is_private(file.uid(), file.mode()) {
            return Err(bad("other users can access a file with secrets: run chmod 600 on it")
                .with("mode", format!("{:o}", file.mode() & 0o777)));
        }
        parse(&File::open(path).and_then(|file| text::take(file, MAX_SMALL_FILE)).map_err(unreadable)?)
    });
    parsed.map_err(|e| e.with("setting", setting).with("path", path.display()))
}

/// Whether only the owner has access. Files of root can also be readable for a group: so Kubernetes gives a secret to a server that
/// does not run as root.
fn is_private(owner: u32, mode: u32) -> bool {
    let forbidden = if owner == 0 { 0o037 } else { 0o077 };
    mode & forbidden == 0
}

/// Whether a path is probably the contents of a file, given by mistake.
fn resembles_secret(path: &Path) -> bool {
    let name = path.to_string_lossy();
    let is_random = name.len() >= 24 && name.contains(|c: char| c.is_ascii_digit()) && !name.contains('.');
    name.contains("PRIVATE KEY") || is_random && (path.is_relative() || name.ends_with('='))
}

/// Returns the text in the bytes of a file, a variable or a command's output, with `\n` as the end of every line.
///
/// # Errors
/// `Config` if they are neither UTF-8 nor UTF-16.
pub fn decode(bytes: &[u8]) -> Result<String> {
    text::take(text::decoding(bytes), MAX_SMALL_FILE).and_then(|bytes| text::from_bytes(&bytes)).map_err(|e| {
        Error::new(ErrorKind::Config, "tokens, keys and secrets must be text, such as that of `openssl rand -hex 32`")
            .with("cause", e)
    })
}

/// Removes spaces and byte order marks from both ends. Files that were joined with `cat` have a mark on later lines, too.
pub fn trim(line: &str) -> &str {
    line.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

/// Returns a line without the comment that `#` begins.
///
/// # Errors
/// Those of [`check_visible`].
pub fn without_comment(line: &str) -> Result<&str> {
    let content = trim(line.split('#').next().unwrap_or_default());
    check_visible(content).map(|()| content)
}

/// Splits a line at spaces, tabs, commas, semicolons and bars, and removes the quotes around each field.
pub fn fields(line: &str) -> impl Iterator<Item = &str> {
    let fields = line.split(|c: char| c.is_whitespace() || SEPARATORS.contains(&c));
    fields.map(unquoted).filter(|field| !field.is_empty())
}

/// Removes a pair of quotes around a field.
pub(crate) fn unquoted(field: &str) -> &str {
    field.strip_prefix(QUOTES).and_then(|rest| rest.strip_suffix(QUOTES)).unwrap_or(field)
}

/// Checks that a line has only the characters that an editor shows.
///
/// # Errors
/// `Config` with the first other one.
pub fn check_visible(line: &str) -> Result<()> {
    let is_joiner = |c: char| matches!(c, '\u{ad}' | '\u{200c}' | '\u{200d}');
    for word in line.split_whitespace() {
        // Persian words and emoji need joiners, but ASCII never does.
        let is_ascii = word.chars().all(|c| c.is_ascii() || is_joiner(c));
        if let Some(c) = word.chars().find(|&c| c.is_control() || is_hidden(c) || is_ascii && is_joiner(c)) {
            let error =
                Error::new(ErrorKind::Config, "a line has an invisible character: remove it, or type the line again");
            return Err(error.with("character", format!("U+{:04X}", u32::from(c))));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_files_of_root_can_be_readable_for_a_group() {
        for (owner, mode, expected) in
            [(1000, 0o600, true), (1000, 0o640, false), (0, 0o440, true), (0, 0o460, false), (0, 0o444, false)]
        {
            assert_eq!(is_private(owner, mode), expected, "{owner} {mode:o}");
        }
    }

    #[test]
    fn a_refusal_names_the_file_and_its_cause_but_no_secret() {
        let refusal = |path: &Path| read(path, "a.file", decode).unwrap_err().to_string();
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, b"first\nhunter2\xff").unwrap();
        let said = refusal(file.path());
        assert!(said.contains("line 2") && said.contains(file.path().to_str().unwrap()), "{said}");
        assert!(said.contains("a.file") && !said.contains("hunter2"), "{said}");
        file.as_file().set_len(MAX_SMALL_FILE.0 + 1).unwrap();
        assert!(refusal(file.path()).contains("limit of 16MiB"));
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(refusal(file.path()).contains("chmod 600"));
        assert!(refusal(Path::new("/etc/kvkeep-2/no-such-secret")).contains("no-such-secret"));
        for secret in ["7f".repeat(32), format!("/{}=", "Ab3".repeat(14))] {
            let said = refusal(Path::new(&secret));
            assert!(said.contains("the secret itself") && !said.contains(&secret), "{said}");
        }
    }
}
