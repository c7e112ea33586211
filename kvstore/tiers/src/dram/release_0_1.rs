//! Converts the arena files of release 0.1.0, whose entries have no times to live. Larger entries can move the slots, so each
//! file is copied. The copy replaces it when it is complete.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use kvkeep_core::checksum::SUM_CHUNK_BYTES;
use kvkeep_core::slot_seqlock::STATE_PUBLISHED;
use kvkeep_core::{Durability, Lifetime, Result};

use super::folder::{io_error, path_of};
use super::layout::{ArenaFileHeader, ExtentShape, HEADER_BYTES, MAX_EXTENTS, RECORD_BYTES, crc, entry_state, u32_at};
use super::memory::{ArenaMapping, UNIT_BYTES};
use super::shared::ArenaShared;
use crate::release_0_1::kept_durability;

/// The layout version of such a file.
pub(super) const LAYOUT_VERSION: u32 = 1;
/// Size of its entries without their checksums, in bytes.
const ENTRY_FIXED_BYTES: usize = 216;
/// The index of the unfinished copy. No arena uses it, so a start removes what a crash has left.
const COPY_INDEX: u16 = u16::MAX;

/// Replaces a file by one of the current layout, of the same size. Nothing is changed if there is no memory for the copy.
pub(super) fn convert(shared: &ArenaShared, path: &Path, header: &ArenaFileHeader) -> Result<()> {
    let copy = path_of(&shared.config.dir, COPY_INDEX);
    let left_out = write_copy(shared, path, &copy, header).and_then(|n| fs::rename(&copy, path).map(|()| n));
    let left_out = left_out.map_err(|e| {
        let _ = fs::remove_file(&copy); // the next start removes it otherwise
        let message = "cannot copy an arena file of release 0.1.0: free the needed bytes in its file system, or delete the file to \
                       give up the cached blocks in it";
        io_error(message, path, &e).with("needed_bytes", header.bytes)
    })?;
    tracing::info!(path = %path.display(), parts_left_out = left_out, "migrated an arena file of release 0.1.0");
    Ok(())
}

/// Returns the number of parts for which the copy has no space. Only a file without any free slot can have some.
fn write_copy(shared: &ArenaShared, path: &Path, copy: &Path, header: &ArenaFileHeader) -> io::Result<usize> {
    let old = File::open(path)?;
    let new = OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(copy)?;
    new.set_len(header.bytes)?;
    let units = (header.bytes / UNIT_BYTES as u64) as u32;
    // A file on hugetlbfs can be written only through a mapping.
    let mapping = ArenaMapping::new(
        &new,
        header.bytes as usize,
        COPY_INDEX,
        shared.config.huge_pages,
        shared.lock.clone(),
        &|| {},
    )?;
    let mut memory = mapping.take(0, units).ok_or_else(|| io::Error::other("the file is too short"))?;
    let bytes = memory.bytes_mut();
    bytes[..HEADER_BYTES].copy_from_slice(&header.encode());
    let mut start = 1;
    let mut left_out = 0;
    for record in 0..MAX_EXTENTS {
        let at = HEADER_BYTES + record * RECORD_BYTES;
        let mut stored = [0; RECORD_BYTES];
        old.read_exact_at(&mut stored, at as u64)?;
        // The check is for a larger table, for which the end of the file may have no space.
        let Some(old_shape) = ExtentShape::decode(&stored, header.nonce, record, 2 * units) else { continue };
        let parts = published(&old, old_shape, header.nonce)?;
        let shape = |slots| ExtentShape { start, slots, slot_units: old_shape.slot_units };
        let fitting = (1..=parts.len() as u32).rev().map(shape).find(|shape| shape.end() <= units);
        left_out += parts.len() - fitting.map_or(0, |shape| shape.slots as usize);
        let Some(shape) = fitting else { continue };
        for (slot, (old_unit, mut entry)) in (0..shape.slots).zip(parts) {
            let unit = shape.slot_unit(slot);
            let payload = &mut bytes[unit as usize * UNIT_BYTES..][..shape.slot_bytes() as usize];
            old.read_exact_at(payload, u64::from(old_unit) * UNIT_BYTES as u64)?;
            let sum = crc(header.nonce, unit, &entry[8..]);
            entry[4..8].copy_from_slice(&sum.to_le_bytes());
            let at = start as usize * UNIT_BYTES + slot as usize * shape.entry_bytes();
            bytes[at..at + entry.len()].copy_from_slice(&entry);
        }
        bytes[at..at + RECORD_BYTES].copy_from_slice(&shape.encode(header.nonce, record));
        start = shape.end();
    }
    Ok(left_out)
}

/// The first unit and the converted entry of each published slot of an extent.
fn published(file: &File, shape: ExtentShape, nonce: u64) -> io::Result<Vec<(u32, Vec<u8>)>> {
    let sums = (shape.slot_bytes() as usize).div_ceil(SUM_CHUNK_BYTES);
    let entry_bytes = (ENTRY_FIXED_BYTES + 4 * sums).next_multiple_of(64);
    let mut table = vec![0; shape.slots as usize * entry_bytes];
    file.read_exact_at(&mut table, u64::from(shape.start) * UNIT_BYTES as u64)?;
    let units = (shape.start + table.len().div_ceil(UNIT_BYTES) as u32..).step_by(shape.slot_units as usize);
    let slots = table.chunks(entry_bytes).zip(units);
    Ok(slots.filter_map(|(entry, unit)| Some((unit, converted(entry, nonce, unit)?))).collect())
}

/// `None` unless the entry is published and intact, and its part is kept.
fn converted(entry: &[u8], nonce: u64, unit: u32) -> Option<Vec<u8>> {
    let entry = entry.get(..ENTRY_FIXED_BYTES + 4 * u32_at(entry, 52)? as usize)?;
    if entry_state(entry) != STATE_PUBLISHED || u32_at(entry, 4)? != crc(nonce, unit, &entry[8..]) {
        return None;
    }
    let durability = kept_durability(entry[48], entry[49])?;
    let durable_ends_ms = if durability == Durability::Durable { Lifetime::NEVER } else { 0 };
    let (fixed, sums) = entry.split_at(ENTRY_FIXED_BYTES);
    let mut entry = [fixed, &Lifetime::NEVER.to_le_bytes(), &durable_ends_ms.to_le_bytes(), sums].concat();
    entry[48..50].copy_from_slice(&[durability.code(), 0]);
    Some(entry)
}
