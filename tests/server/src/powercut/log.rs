//! The log of the shim. `tests/powercut/shim.c` describes its format.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 4] = b"PCUT";
const HEADER_BYTES: usize = 64;

/// A change or a flush.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    /// Sequence number, from 1 on.
    pub(super) number: u64,
    /// Inode of the file, or of the folder if a name was changed.
    pub(super) inode: u64,
    pub(super) what: What,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum What {
    /// The bytes `[offset, offset + bytes)` were changed. Their old content was `before`, filled up with zeros.
    Bytes {
        offset: u64,
        bytes: u64,
        old_size: u64,
        new_size: u64,
        before: Vec<u8>,
        truncates: bool,
    },
    /// A flush of a file or of the names in a folder. It covers all changes up to this number.
    Flush {
        names: bool,
        covers: u64,
    },
    Create(PathBuf),
    Unlink {
        path: PathBuf,
        grave: PathBuf,
    },
    /// The file `grave` has the old content of `to`, if `to` existed.
    Rename {
        from: PathBuf,
        to: PathBuf,
        grave: Option<PathBuf>,
    },
    MakeFolder(PathBuf),
    RemoveFolder(PathBuf),
}

/// Reads all complete records. If the kill truncated the last one, its change was not made.
///
/// # Panics
/// If this is no log, or a change cannot be undone.
pub(super) fn read(path: &Path) -> Vec<Record> {
    let log = fs::read(path).expect("the log can be read");
    let mut rest = &log[..];
    let mut records = Vec::new();
    while let Some((head, tail)) = rest.split_at_checked(HEADER_BYTES) {
        assert_eq!(&head[..4], MAGIC, "record {} of the log has a wrong magic number", records.len());
        let number = |at: usize| u64::from_le_bytes(head[at..at + 8].try_into().expect("8 bytes"));
        let Some((data, next)) = tail.split_at_checked(number(56) as usize) else { break };
        let kind = u32::from_le_bytes(head[4..8].try_into().expect("4 bytes"));
        let (offset, bytes, old_size, new_size) = (number(24), number(32), number(40), number(48));
        let mut names = data.split(|b| *b == 0).map(|n| PathBuf::from(OsString::from_vec(n.to_vec())));
        let mut name = || names.next().expect("the record has all names of its kind");
        let what = match kind {
            1 | 2 => What::Bytes { offset, bytes, old_size, new_size, before: data.to_vec(), truncates: kind == 2 },
            3 | 9 => What::Flush { names: kind == 9, covers: offset },
            4 => What::Create(name()),
            5 => What::Unlink { path: name(), grave: name() },
            6 => What::Rename { from: name(), to: name(), grave: Some(name()).filter(|g| g.is_absolute()) },
            7 => What::MakeFolder(name()),
            8 => What::RemoveFolder(name()),
            10 => panic!("the power-cut shim cannot undo this: {}", String::from_utf8_lossy(data)),
            other => panic!("the log has a record of unknown kind {other}"),
        };
        // Each run of the server counts from 1. With two runs in one log, the range of a flush is not known.
        let last = records.last().map_or(0, |r: &Record| r.number);
        assert!(number(8) > last, "the log has two runs of the server: cut the power at the end of each");
        records.push(Record { number: number(8), inode: number(16), what });
        rest = next;
    }
    records
}
