//! The records in the index that are not parts: the record of the device, and one per quarantined extent. Their keys are
//! shorter than those of parts, so they cannot be confused.

use std::ops::ControlFlow;

use kvkeep_core::error::{Error, ErrorKind, Result};
use kvkeep_core::versions::FormatVersions;

use super::index::{IndexChange, IndexFamily, PartIndex};
use super::place::{DeviceId, Extent, PAGE_UNITS, SegmentNo, Sequence};

/// Common version of all files of a device: segment headers and names, index keys and values, records. A device gets the current
/// version when it is opened.
const VERSIONS: FormatVersions<u16> = FormatVersions { name: "nvme device", oldest: 1, current: 4 };

pub(crate) const DEVICE_KEY: &[u8] = b"d";
const DEVICE_BYTES: usize = 24;

/// The record of the device, under the key `d`, little-endian:
///
/// | at | size | field                                                                      |
/// |----|------|----------------------------------------------------------------------------|
/// |  0 |    2 | device version, 4                                                          |
/// |  2 |    2 | number of the device, as in the names of its segments                      |
/// |  4 |    4 | crc32 of the record, these four as zero                                    |
/// |  8 |    8 | sequence mark: no put has a higher sequence                                |
/// | 16 |    8 | flushed: every put up to this sequence was on the device at a clean stop   |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeviceRecord {
    pub device: DeviceId,
    pub mark: Sequence,
    pub flushed: Sequence,
}

impl DeviceRecord {
    pub fn to_change(self) -> IndexChange {
        let mut v = [0; DEVICE_BYTES];
        v[..2].copy_from_slice(&VERSIONS.current.to_le_bytes());
        v[2..4].copy_from_slice(&self.device.0.to_le_bytes());
        v[8..16].copy_from_slice(&self.mark.0.to_le_bytes());
        v[16..].copy_from_slice(&self.flushed.0.to_le_bytes());
        let crc = crc32fast::hash(&v);
        v[4..8].copy_from_slice(&crc.to_le_bytes());
        IndexChange::Put(IndexFamily, DEVICE_KEY.to_vec(), v.to_vec())
    }

    /// Returns the version of the device and its record. Checks the version before anything else.
    pub fn decode(value: &[u8]) -> Result<(u16, Self)> {
        let damaged =
            |why| Error::new(ErrorKind::Corrupt, "the device record in the nvme index is damaged").with("what", why);
        let version = value.first_chunk::<2>().ok_or_else(|| damaged("length"))?;
        let version = u16::from_le_bytes(*version);
        VERSIONS.check(version)?;
        let v: &[u8; DEVICE_BYTES] = value.try_into().map_err(|_| damaged("length"))?;
        let mut zeroed = *v;
        zeroed[4..8].fill(0);
        if v[4..8] != crc32fast::hash(&zeroed).to_le_bytes() {
            return Err(damaged("checksum"));
        }
        let u64_at = |at: usize| u64::from_le_bytes(*v[at..].first_chunk().expect("inside 24 bytes"));
        let device = DeviceId(u16::from_le_bytes([v[2], v[3]]));
        Ok((version, Self { device, mark: Sequence(u64_at(8)), flushed: Sequence(u64_at(16)) }))
    }
}

const QUARANTINE_TAG: u8 = b'q';
/// The first byte of the keys of quarantine records. Keys of parts can have the same one.
pub(crate) const QUARANTINE_PREFIX: &[u8] = &[QUARANTINE_TAG];
const QUARANTINE_KEY_BYTES: usize = 7;

/// The key of a quarantined extent: `q`, segment (2 bytes) and unit (4 bytes), big-endian. Its value: units (4 bytes), crc32
/// of key and units (4 bytes), little-endian. Both numbers are stored as by [`to_pages`].
fn quarantine_key(e: Extent) -> Vec<u8> {
    let mut key = vec![QUARANTINE_TAG];
    key.extend(e.segment.0.to_be_bytes());
    key.extend(to_pages(e.unit).to_be_bytes());
    key
}

/// A number of units as whole pages, with the remaining units in the highest byte. Version 3 had only whole pages.
fn to_pages(units: u32) -> u32 {
    (units / PAGE_UNITS) | (units % PAGE_UNITS) << 24
}

fn from_pages(pages: u32) -> u32 {
    (pages & 0xff_ffff) * PAGE_UNITS + (pages >> 24)
}

fn quarantine_sum(key: &[u8], units: u32) -> u32 {
    let mut h = crc32fast::Hasher::new();
    h.update(key);
    h.update(&units.to_le_bytes());
    h.finalize()
}

/// The record of a quarantined extent.
pub(crate) fn quarantine(e: Extent) -> IndexChange {
    let key = quarantine_key(e);
    let mut value = to_pages(e.units).to_le_bytes().to_vec();
    value.extend(quarantine_sum(&key, to_pages(e.units)).to_le_bytes());
    IndexChange::Put(IndexFamily, key, value)
}

/// Deletes this record.
pub(crate) fn unquarantine(e: Extent) -> IndexChange {
    IndexChange::Delete(IndexFamily, quarantine_key(e))
}

/// Reads the quarantined extents.
pub(super) fn quarantined(index: &PartIndex) -> Result<Vec<Extent>> {
    let mut all = Vec::new();
    index.scan(QUARANTINE_PREFIX, &mut |key, value| {
        all.extend(as_quarantine(key, value));
        if key.starts_with(QUARANTINE_PREFIX) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(all)
}

/// The extent of a quarantine record. `None` if the record is damaged or of another kind.
pub(crate) fn as_quarantine(key: &[u8], value: &[u8]) -> Option<Extent> {
    let key: &[u8; QUARANTINE_KEY_BYTES] = key.try_into().ok()?;
    let value: &[u8; 8] = value.try_into().ok()?;
    let (&units, &sum) = (value.first_chunk::<4>()?, value.last_chunk::<4>()?);
    let units = u32::from_le_bytes(units);
    (key[0] == QUARANTINE_TAG && u32::from_le_bytes(sum) == quarantine_sum(key, units)).then(|| Extent {
        segment: SegmentNo(u16::from_be_bytes(*key[1..].first_chunk().expect("inside 7 bytes"))),
        unit: from_pages(u32::from_be_bytes(*key[3..].first_chunk().expect("inside 7 bytes"))),
        units: from_pages(units),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(change: IndexChange) -> Vec<u8> {
        match change {
            IndexChange::Put(_, _, value) => value,
            _ => panic!("a put was expected"),
        }
    }

    #[test]
    fn the_device_record_reads_back_and_a_flipped_bit_is_refused() {
        let record = DeviceRecord { device: DeviceId(0x0102), mark: Sequence(7), flushed: Sequence(5) };
        let v = value(record.to_change());
        assert_eq!(DeviceRecord::decode(&v).unwrap(), (VERSIONS.current, record));
        for at in 0..v.len() * 8 {
            let mut v = v.clone();
            v[at / 8] ^= 1 << (at % 8);
            assert!(DeviceRecord::decode(&v).is_err(), "bit {at}");
        }
        for len in 0..v.len() {
            assert!(DeviceRecord::decode(&v[..len]).is_err());
        }
    }

    #[test]
    fn a_quarantine_record_reads_back_and_nothing_else_is_taken_for_one() {
        let e = Extent { segment: SegmentNo(3), unit: 77, units: 9 };
        let IndexChange::Put(IndexFamily, key, value) = quarantine(e) else { panic!("a put was expected") };
        assert_eq!(as_quarantine(&key, &value), Some(e));
        assert_eq!(unquarantine(e), IndexChange::Delete(IndexFamily, key.clone()));
        let mut bad = value.clone();
        bad[0] ^= 1;
        assert_eq!(as_quarantine(&key, &bad), None);
        assert_eq!(as_quarantine(b"d", &value), None);
    }
}
