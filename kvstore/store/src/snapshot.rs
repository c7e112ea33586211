//! The snapshot of the NVMe tier, which a clean stop writes so that the next start need not read the index.
//!
//! It only saves time. The index stays the truth: a start that finds anything unusual in the snapshot, or finds that the index or the
//! segments have changed since, ignores it and scans the index.
//!
//! The file consists of frames, each with its length (4 bytes, little-endian) and its CRC-32 (4 bytes) before it. The first has the
//! format, the second the [`SavedSpace`], the others [`SavedPrefix`] records, and the last one is empty.

use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use kvkeep_core::Handle;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::directory::{Directory, SavedPrefix};
use kvkeep_tiers::nvme::{NvmeStore, SavedSpace};

use super::index_loader::{BATCH_PARTS, BatchSender, Filling, in_two_threads};

/// A frame is written when it has this many bytes.
const FRAME_BYTES: usize = 1 << 20;

fn format() -> Vec<u8> {
    [&b"KVKSNAP1"[..], &SavedPrefix::FORMAT.to_le_bytes(), &[kvkeep_codec::Codec::ALL.len() as u8]].concat()
}

fn path(folder: &Path) -> PathBuf {
    folder.join("snapshot")
}

fn write_frame(file: &mut File, bytes: &[u8]) -> io::Result<()> {
    let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    file.write_all([len, crc32fast::hash(bytes)].map(u32::to_le_bytes).as_flattened())?;
    file.write_all(bytes)
}

fn read_frame(file: &mut impl io::Read) -> Option<Vec<u8>> {
    let mut head = [[0; 4]; 2];
    let mut bytes = Vec::new();
    file.read_exact(head.as_flattened_mut()).ok()?;
    let [len, crc] = head.map(u32::from_le_bytes);
    file.take(len.into()).read_to_end(&mut bytes).ok()?;
    (bytes.len() == len as usize && crc32fast::hash(&bytes) == crc).then_some(bytes)
}

/// Writes the snapshot into the folder of a device that was closed. It is not synced, because a damaged one is ignored.
///
/// # Errors
/// The file cannot be written before `until`, or the directory does not have exactly the parts of the index. No file is left then.
pub fn save(folder: &Path, nvme: &NvmeStore, directory: &Directory, until: Instant) -> io::Result<()> {
    let (space, indexed) = SavedSpace::of(nvme).ok_or_else(|| io::Error::other("the device has failed or is busy"))?;
    let write = || {
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path(folder))?;
        write_frame(&mut file, &format())?;
        write_frame(&mut file, &space.0)?;
        let mut frame = Vec::new();
        let parts = SavedPrefix::save_all(directory, |record| {
            if frame.len() >= FRAME_BYTES {
                if Instant::now() > until {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "shutdown.timeout_ms is too short"));
                }
                write_frame(&mut file, &std::mem::take(&mut frame))?;
            }
            frame.write_all(record)
        })?;
        if parts != indexed {
            return Err(io::Error::other(format!("the directory has {parts} parts on NVMe, and the index {indexed}")));
        }
        if !frame.is_empty() {
            write_frame(&mut file, &frame)?;
        }
        write_frame(&mut file, &[])
    };
    write().inspect_err(|_| remove(folder))
}

/// Fills an empty directory from the snapshot in a folder. The result counts only if the device then accepts the space. `None`: there
/// is no intact snapshot, `namespace` does not know a handle, or a part is too large or does not fit its layout.
pub fn load(
    folder: &Path,
    directory: Directory,
    max_part_bytes: u64,
    namespace: &dyn Fn(Handle) -> Option<Arc<NamespaceRecord>>,
) -> Option<(Directory, SavedSpace)> {
    let mut file = BufReader::new(File::open(path(folder)).ok()?);
    read_frame(&mut file).filter(|found| *found == format())?;
    let space = SavedSpace(read_frame(&mut file)?);
    let mut filling = Filling::new(directory);
    let (read, loaded) = in_two_threads(
        |batches| read_batches(&mut file, max_part_bytes, batches),
        |(handle, parts)| filling.add(handle, &*namespace(handle).ok_or(())?, &parts).map_err(drop),
    );
    let (directory, refused) = read.and(loaded.ok()).map(|()| filling.finish())?;
    refused.is_empty().then_some((directory, space))
}

/// Sends the parts of all further frames. `None`: a frame is damaged, a part is too large, or nobody takes the batches.
fn read_batches(file: &mut impl io::Read, max_part_bytes: u64, batches: &BatchSender) -> Option<()> {
    loop {
        let frame = read_frame(file)?;
        if frame.is_empty() {
            return Some(());
        }
        // A run and the block after it are two records, and must be loaded together.
        let mut rest = &frame[..];
        let mut next = Some(SavedPrefix::read(&mut rest)?);
        while let Some(mut batch) = next.take() {
            while next.is_none() && !rest.is_empty() {
                let prefix = SavedPrefix::read(&mut rest)?;
                match prefix.handle == batch.handle && batch.parts.len() < BATCH_PARTS {
                    true => batch.parts.extend(prefix.parts),
                    false => next = Some(prefix),
                }
            }
            if batch.parts.iter().any(|part| u64::from(part.len) > max_part_bytes) {
                return None;
            }
            batches.send((batch.handle, batch.parts)).ok()?;
        }
    }
}

/// Removes the snapshot of a folder, which the first change of the index has outdated.
pub fn remove(folder: &Path) {
    let _ = fs::remove_file(path(folder));
}
