//! [`SyncMark`]: records how much of the write-ahead log is synced, in a file next to the log, and checks the log with it.
//!
//! RocksDB recovers a log up to its first incomplete record. After a power cut this is right: the end of the log was never
//! synced, and any part of it may be missing. But if a synced record is damaged, it is wrong: everything that was synced
//! after it would be lost without an error. With the mark, both cases can be distinguished.
//!
//! ```text
//! read the end of the newest log -> sync the log -> write the mark -> return from the sync
//! ```
//! The mark itself is never synced. Because of the order of the steps, it never includes bytes that a power cut can remove.
//! After a crash of the process, the mark of the last sync is there. After a power cut, it can be older, by up to the
//! write-back time of the kernel (30 seconds by default). Damage in the part that was synced after that mark still counts as
//! the end of the log.
//!
//! The file `SYNCED` has two copies, at byte 0 and at byte 512, which are written alternately. Of the undamaged copies, the
//! higher one is valid. Little-endian:
//!
//! | at | size | field                                                                  |
//! |----|------|------------------------------------------------------------------------|
//! |  0 |  8   | number of a log file                                                   |
//! |  8 |  8   | bytes of it that are synced; older log files are synced to their end   |
//! | 16 |  4   | crc32c of these 16 bytes                                               |
//!
//! Without this file, a damaged log is cut at the damage. An operator who accepts the loss of everything after it can delete
//! the file.
//!
//! No recovery mode of RocksDB makes this check. It costs each sync one small write and one listing of the folder.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::error::{Error, Result};

const FILE: &str = "SYNCED";
const COPY_BYTES: usize = 20;
const COPIES_AT: [u64; 2] = [0, 512];

/// RocksDB divides a log into blocks of this size. No record crosses their boundaries.
const BLOCK_BYTES: u64 = 32 * 1024;
/// Masked crc32c of type and payload (4), length of the payload (2), type (1).
const RECORD_HEADER_BYTES: usize = 7;

/// The end of the newest log file at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogEnd {
    number: u64,
    bytes: u64,
}

impl LogEnd {
    fn encode(self) -> [u8; COPY_BYTES] {
        let mut copy = [0; COPY_BYTES];
        copy[..8].copy_from_slice(&self.number.to_le_bytes());
        copy[8..16].copy_from_slice(&self.bytes.to_le_bytes());
        let sum = crc32c::crc32c(&copy[..16]);
        copy[16..].copy_from_slice(&sum.to_le_bytes());
        copy
    }

    fn decode(copy: &[u8]) -> Option<Self> {
        let (number, rest) = copy.split_first_chunk::<8>()?;
        let (bytes, rest) = rest.split_first_chunk::<8>()?;
        let end = Self { number: u64::from_le_bytes(*number), bytes: u64::from_le_bytes(*bytes) };
        rest.starts_with(&end.encode()[16..]).then_some(end)
    }
}

/// The open mark of a database.
pub(crate) struct SyncMark {
    folder: PathBuf,
    file: File,
    /// The copy that is written next.
    next: usize,
}

impl SyncMark {
    /// Opens the mark, or creates an empty one.
    pub fn open(folder: &Path) -> io::Result<Self> {
        let file = File::options().create(true).truncate(false).write(true).open(folder.join(FILE))?;
        Ok(Self { folder: folder.into(), file, next: 0 })
    }

    /// The current end of the log. No write may be running, because the end could then be within a record.
    pub fn log_end(&self) -> io::Result<LogEnd> {
        let (number, path) = logs(&self.folder)?.pop().ok_or_else(|| io::Error::other("its log file is missing"))?;
        Ok(LogEnd { number, bytes: fs::metadata(path)?.len() })
    }

    /// Records that the log is synced up to `end`.
    pub fn set(&mut self, end: LogEnd) -> io::Result<()> {
        self.file.write_all_at(&end.encode(), COPIES_AT[self.next])?;
        self.next = 1 - self.next;
        Ok(())
    }
}

/// The higher one of the undamaged copies. `None` before the first sync.
fn decode(mark: &[u8]) -> Option<LogEnd> {
    COPIES_AT.iter().filter_map(|&at| LogEnd::decode(mark.get(at as usize..)?)).max()
}

/// Returns an error if the log has lost anything that was synced. Call this before RocksDB opens the folder, because RocksDB
/// deletes a log after its recovery, including the part that it could not read.
///
/// # Errors
/// `Corrupt` with the file and the next step; `Io`.
pub(crate) fn check(folder: &Path) -> Result<()> {
    let failed = |e: io::Error| Error::checking_log(folder, &e);
    check_manifest(folder)?;
    let mark = match fs::read(folder.join(FILE)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return cut_endless_logs(folder).map_err(failed),
        read => read.map_err(failed)?,
    };
    let Some(synced) = decode(&mark) else { return cut_endless_logs(folder).map_err(failed) };
    let mut logs = logs(folder).map_err(failed)?;
    // A log file is deleted only after tables have all of its data. By then, there is a newer one.
    if logs.last().is_none_or(|&(newest, _)| newest < synced.number) {
        return Err(Error::damaged_log(folder, &format!("{:06}.log is missing", synced.number)));
    }
    logs.retain(|&(number, _)| number <= synced.number);
    for (number, path) in logs {
        let end = if number == synced.number { synced.bytes } else { fs::metadata(&path).map_err(failed)?.len() };
        let whole = whole_bytes(&path, end).map_err(failed)?;
        if whole < end {
            let what = format!("{number:06}.log is damaged at byte {whole}, although {end} bytes of it were synced");
            return Err(Error::damaged_log(folder, &what));
        }
    }
    cut_endless_logs(folder).map_err(failed)
}

/// The offset of the first damaged record of a log, if its type is not one that RocksDB writes here. RocksDB stops at other damaged
/// records. But if one wrong bit in the type makes a record look like one of a recycled log, it loops forever.
fn endless_record(log: &Path) -> io::Result<Option<u64>> {
    const LAST_TYPE: u8 = 4;
    let whole = whole_bytes(log, fs::metadata(log)?.len())?;
    let mut header = [0; RECORD_HEADER_BYTES];
    let has_header = File::open(log)?.read_exact_at(&mut header, whole).is_ok();
    let is_whole = || whole_bytes(log, fs::metadata(log)?.len()).map(|now| now > whole);
    // Another process that has the database open may have completed the record meanwhile.
    Ok((has_header && header[RECORD_HEADER_BYTES - 1] > LAST_TYPE && !is_whole()?).then_some(whole))
}

/// Cuts each log within its [`endless_record`].
fn cut_endless_logs(folder: &Path) -> io::Result<()> {
    for (_, path) in logs(folder)? {
        if let Some(at) = endless_record(&path)? {
            // One byte of the record stays. Otherwise the log would end between two records and count as complete.
            File::options().write(true).open(&path)?.set_len(at + 1)?;
        }
    }
    Ok(())
}

/// Returns an error if the list of tables has an [`endless_record`]. It has the format of a log.
fn check_manifest(folder: &Path) -> Result<()> {
    // RocksDB reports a file that is missing or cannot be read.
    let Ok(name) = fs::read_to_string(folder.join("CURRENT")) else { return Ok(()) };
    match endless_record(&folder.join(name.trim_end())) {
        Ok(Some(at)) => Err(Error::damaged(folder, format!("{} is damaged at byte {at}", name.trim_end()))),
        Ok(None) | Err(_) => Ok(()),
    }
}

/// The log files of a database by number, newest last. Empty if there is no database yet.
fn logs(folder: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut logs = Vec::new();
    if !folder.exists() {
        return Ok(logs);
    }
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(".log")?.parse().ok());
        logs.extend(number.map(|number| (number, entry.path())));
    }
    logs.sort_unstable();
    Ok(logs)
}

/// Number of bytes before the first damaged or incomplete record in the first `end` bytes of a log. `end` if there is none.
fn whole_bytes(log: &Path, end: u64) -> io::Result<u64> {
    let mut log = File::open(log)?;
    let mut block = Vec::with_capacity(BLOCK_BYTES as usize);
    let mut start = 0;
    while start < end {
        let bytes = BLOCK_BYTES.min(end - start);
        block.clear();
        log.by_ref().take(bytes).read_to_end(&mut block)?;
        let whole = whole_records(&block);
        // If a header does not fit into the rest of a block, the rest is filled with zeros.
        let filled = bytes == BLOCK_BYTES && block.len() as u64 == bytes && block.len() - whole < RECORD_HEADER_BYTES;
        if whole as u64 != bytes && !filled {
            return Ok(start + whole as u64);
        }
        start += bytes;
    }
    Ok(end)
}

/// Total length of the undamaged records at the start of a block.
fn whole_records(block: &[u8]) -> usize {
    let mut at = 0;
    while let Some((header, rest)) = block[at..].split_first_chunk::<RECORD_HEADER_BYTES>() {
        let [s0, s1, s2, s3, l0, l1, _] = *header;
        let len = usize::from(u16::from_le_bytes([l0, l1]));
        let end = at + RECORD_HEADER_BYTES + len;
        if rest.len() < len || masked(crc32c::crc32c(&block[at + 6..end])) != u32::from_le_bytes([s0, s1, s2, s3]) {
            break;
        }
        at = end;
    }
    at
}

/// RocksDB masks each crc32c, because the checksum of bytes that include their own checksum is weak.
fn masked(sum: u32) -> u32 {
    sum.rotate_right(15).wrapping_add(0xa282_ead8)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;
    use crate::store::tests::Two::{self, One};
    use crate::{Database, Store as _, StoreChange};

    fn write(db: &Database<Two>, family: Two, key: u32, bytes: usize) {
        db.write(&[StoreChange::Put(family, key.to_be_bytes().to_vec(), vec![key as u8 | 1; bytes])]).unwrap();
    }

    fn has(db: &Database<Two>, family: Two, key: u32) -> bool {
        db.get(family, &key.to_be_bytes()).unwrap().is_some()
    }

    /// The only log file that is not empty, and its contents.
    fn log(folder: &Path) -> (PathBuf, Vec<u8>) {
        let (_, path) = logs(folder).unwrap().into_iter().find(|(_, path)| path.metadata().unwrap().len() > 0).unwrap();
        let bytes = fs::read(&path).unwrap();
        (path, bytes)
    }

    /// Small records, records that fill blocks, and filled ends of blocks.
    #[test]
    fn a_flipped_bit_anywhere_in_what_was_synced_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let db = Database::<Two>::open(dir.path()).unwrap();
        for key in 0..40 {
            write(&db, One, key, if key % 8 == 7 { 40_000 } else { 300 + key as usize });
        }
        db.sync().unwrap();
        drop(db);
        check(dir.path()).unwrap();
        let (path, good) = log(dir.path());
        let mut harmless = 0;
        for at in (0..good.len()).filter(|at| at % 997 == 0 || at + 400 > good.len()) {
            let mut bad = good.clone();
            bad[at] ^= 1 << (at % 8);
            fs::write(&path, &bad).unwrap();
            match check(dir.path()) {
                Ok(()) => harmless += usize::from(good[at] == 0),
                Err(e) => {
                    assert_eq!(e.kind(), ErrorKind::Corrupt, "{e}");
                    assert!(e.to_string().contains(path.file_name().unwrap().to_str().unwrap()), "{e}");
                    continue;
                }
            }
            // The bytes that fill a block have no meaning, so their damage is harmless.
            assert!(good.len() - at > 400 && (at + RECORD_HEADER_BYTES) as u64 / BLOCK_BYTES > at as u64 / BLOCK_BYTES);
        }
        assert!(harmless < 10, "{harmless} flips were not noticed");
    }

    #[test]
    fn a_log_with_damage_of_any_kind_is_refused_until_the_mark_is_removed() {
        let harms: [fn(&Path, &[u8]); 4] = [
            |log, good| fs::write(log, &good[..good.len() - 1]).unwrap(),
            |log, good| fs::write(log, [&good[..4096], &[0; 4096], &good[8192..]].concat()).unwrap(),
            |log, _| fs::remove_file(log).unwrap(),
            // The type of the second record. RocksDB would loop forever.
            |log, good| {
                let second = RECORD_HEADER_BYTES + usize::from(u16::from_le_bytes([good[4], good[5]]));
                let mut bad = good.to_vec();
                bad[second + 6] ^= 4;
                fs::write(log, bad).unwrap();
            },
        ];
        for harm in harms {
            let dir = tempfile::tempdir().unwrap();
            let db = Database::<Two>::open(dir.path()).unwrap();
            (0..100).for_each(|key| write(&db, One, key, 300));
            db.sync().unwrap();
            drop(db);
            let (path, good) = log(dir.path());
            harm(&path, &good);
            for _ in 0..2 {
                let e = Database::<Two>::open(dir.path()).err().unwrap();
                assert_eq!(e.kind(), ErrorKind::Corrupt, "{e}");
                assert!(e.to_string().contains("delete the file SYNCED"), "{e}");
            }
            fs::remove_file(dir.path().join(FILE)).unwrap();
            let db = Database::<Two>::open(dir.path()).unwrap();
            assert!(!has(&db, One, 99));
        }
    }

    /// After a power cut, any part of the bytes that were never synced can be there.
    #[test]
    fn whatever_stands_after_the_synced_part_is_no_reason_to_refuse() {
        for harm in 0..4 {
            let dir = tempfile::tempdir().unwrap();
            let db = Database::<Two>::open(dir.path()).unwrap();
            write(&db, One, 1, 5000);
            db.sync().unwrap();
            let synced = log(dir.path()).1.len();
            write(&db, One, 2, 5000);
            write(&db, One, 3, 5000);
            drop(db);
            let (path, mut bytes) = log(dir.path());
            match harm {
                0 => bytes.truncate(synced + 100),
                1 => bytes[synced..synced + 4096].fill(0),
                2 => bytes[synced + 50] ^= 1,
                _ => bytes[synced + 6] ^= 4,
            }
            fs::write(&path, &bytes).unwrap();
            let db = Database::<Two>::open(dir.path()).unwrap();
            assert!(has(&db, One, 1) && !has(&db, One, 2));
            write(&db, One, 4, 10);
            db.sync().unwrap();
            drop(db);
            assert!(has(&Database::<Two>::open(dir.path()).unwrap(), One, 4));
        }
    }

    /// RocksDB would loop forever.
    #[test]
    fn a_flipped_bit_in_the_type_of_a_record_of_the_manifest_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(Database::<Two>::open(dir.path()).unwrap());
        let path = dir.path().join(fs::read_to_string(dir.path().join("CURRENT")).unwrap().trim_end());
        let good = fs::read(&path).unwrap();
        let second = RECORD_HEADER_BYTES + usize::from(u16::from_le_bytes([good[4], good[5]]));
        for bit in 0..8 {
            let mut bad = good.clone();
            bad[second + 6] ^= 1 << bit;
            fs::write(&path, bad).unwrap();
            assert_eq!(Database::<Two>::open(dir.path()).err().unwrap().kind(), ErrorKind::Corrupt, "bit {bit}");
        }
    }

    /// If a family is not flushed, an old log file is kept next to the newest one.
    #[test]
    fn damage_of_an_older_log_file_is_refused_too() {
        let dir = tempfile::tempdir().unwrap();
        let db = Database::<Two>::open(dir.path()).unwrap();
        write(&db, One, 1, 300);
        write(&db, Two::Default, 1, 300);
        db.flush(db.handle(Two::Default)).unwrap();
        write(&db, Two::Default, 2, 300);
        db.sync().unwrap();
        drop(db);
        let (path, good) = log(dir.path());
        assert_eq!(logs(dir.path()).unwrap().len(), 2);
        let mut bad = good.clone();
        bad[20] ^= 1;
        fs::write(&path, bad).unwrap();
        assert_eq!(Database::<Two>::open(dir.path()).err().unwrap().kind(), ErrorKind::Corrupt);
        fs::write(&path, good).unwrap();
        assert!(has(&Database::<Two>::open(dir.path()).unwrap(), One, 1));
    }

    #[test]
    fn a_damaged_copy_of_the_mark_leaves_the_other() {
        let dir = tempfile::tempdir().unwrap();
        let mut mark = SyncMark::open(dir.path()).unwrap();
        let path = dir.path().join(FILE);
        let read = || decode(&fs::read(&path).unwrap());
        assert_eq!(read(), None);
        let ends = [(4, 100), (4, 200), (9, 0)].map(|(number, bytes)| LogEnd { number, bytes });
        for end in ends {
            mark.set(end).unwrap();
            assert_eq!(read(), Some(end));
        }
        let good = fs::read(&path).unwrap();
        for at in 0..COPY_BYTES {
            let mut bad = good.clone();
            bad[at] ^= 4;
            fs::write(&path, bad).unwrap();
            assert_eq!(read(), Some(ends[1]), "byte {at}");
        }
    }
}
