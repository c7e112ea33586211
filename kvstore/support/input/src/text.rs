//! Text files, in the encodings that editors, spreadsheets and PowerShell write.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;
use kvkeep_core::size::ByteSize;

/// The limit for files that people write by hand, such as settings, keys and certificates.
pub const MAX_SMALL_FILE: ByteSize = ByteSize::mib(16);

/// Removes a byte order mark, and converts UTF-16 that starts with one to UTF-8. All other bytes pass unchanged.
pub fn decoding(source: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(source)
}

/// Returns the contents of a file or a pipe after [`decoding`], for files that need not be text.
///
/// # Errors
/// It cannot be read, or is larger than `limit`. The message leaves the path to the caller, and never quotes the contents.
pub fn read_bytes(path: &Path, limit: ByteSize) -> io::Result<Vec<u8>> {
    take(decoding(File::open(path)?), limit)
}

/// Returns all bytes of `source` unchanged.
///
/// # Errors
/// Those of [`read_bytes`].
pub fn take(source: impl Read, limit: ByteSize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(limit.0 + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit.0 {
        let message = format!("the file is larger than the limit of {limit}: is it the right one?");
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Returns the text of a file or a pipe, with `\n` as the end of every line.
///
/// # Errors
/// Those of [`read_bytes`] and [`from_bytes`].
pub fn read(path: &Path, limit: ByteSize) -> io::Result<String> {
    from_bytes(&read_bytes(path, limit)?)
}

/// Returns the text in the result of [`read_bytes`], with `\n` as the end of every line.
///
/// # Errors
/// The bytes are not text. The message names the line, and never quotes it.
pub fn from_bytes(bytes: &[u8]) -> io::Result<String> {
    let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    // UTF-16 without a byte order mark is valid UTF-8, with a zero beside each letter.
    let valid = valid.split('\0').next().unwrap_or_default();
    let text = valid.replace("\r\n", "\n").replace('\r', "\n");
    if valid.len() < bytes.len() {
        let line = text.matches('\n').count() + 1;
        return Err(io::Error::new(
            ErrorKind::InvalidData,
            format!("line {line} is not UTF-8 text: save the file as UTF-8"),
        ));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_back(bytes: &[u8]) -> io::Result<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read(file.path(), ByteSize(100))
    }

    #[test]
    fn encodings_and_line_ends_give_the_same_text() {
        let marked = "\u{feff}a = é\r\nb\r\n";
        let little: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<_> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in ["a = é\nb\n".as_bytes(), "a = é\rb\r".as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(read_back(bytes).unwrap(), "a = é\nb\n");
        }
    }

    #[test]
    fn other_encodings_and_endless_files_are_refused() {
        for bytes in [&b"a\r\nb\xe9"[..], b"a\nb\0c\0"] {
            assert!(read_back(bytes).unwrap_err().to_string().starts_with("line 2 is not UTF-8"));
        }
        assert_eq!(read_back(&[b'a'; 100]).unwrap().len(), 100);
        assert!(read(Path::new("/dev/zero"), ByteSize::mib(1)).unwrap_err().to_string().contains("limit of 1MiB"));
    }
}
