//! The device of release 0.1.0. Its segments get new names. Their contents and the index entries are read as they are.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use kvkeep_core::error::{Error, ErrorKind, Result};
use kvkeep_core::{Durability, Lifetime};

use super::config::{parse_segment_name, segment_name, segments_dir};
use super::place::{DeviceId, SegmentNo};
use crate::release_0_1::kept_durability;

/// The version of such a device.
pub(super) const DEVICE_VERSION: u16 = 1;
/// The version of its index values.
pub(super) const VALUE_VERSION: u8 = 1;

/// Returns the number of a segment file that has a name of this release.
pub(super) fn segment_number(name: &str) -> Option<SegmentNo> {
    name.strip_prefix("segment-").filter(|digits| digits.len() == 5)?.parse().ok().map(SegmentNo)
}

/// Gives the segments the number of a device, and returns it. After an interruption, the names that have changed determine
/// the number, so the record of the device may change only after this has returned.
pub(super) fn name_segments(dir: &Path) -> Result<DeviceId> {
    let folder = segments_dir(dir);
    let rename_all = || -> io::Result<DeviceId> {
        let names = fs::read_dir(&folder)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        let names = names.collect::<io::Result<Vec<_>>>()?;
        let begun = names.iter().find_map(|name| parse_segment_name(name));
        let device = begun.map_or_else(|| DeviceId(rand::random()), |(device, _)| device);
        for name in &names {
            let Some(number) = segment_number(name) else { continue };
            let new = folder.join(segment_name(device, number));
            if new.exists() {
                return Err(io::Error::other(format!("{} exists already", new.display())));
            }
            fs::rename(folder.join(name), new)?;
        }
        File::open(&folder)?.sync_all()?;
        Ok(device)
    };
    let device = rename_all().map_err(|e| {
        let message = "cannot rename the segments of release 0.1.0: remove the cause, and the next start continues";
        Error::new(ErrorKind::Io, message).with("folder", folder.display()).with("cause", e)
    })?;
    tracing::info!(%device, "migrated the NVMe tier of release 0.1.0");
    Ok(device)
}

/// Converts an index value into one of version 2, without a new checksum.
pub(super) fn index_value(old: &[u8]) -> Option<Vec<u8>> {
    let (fixed, key) = old.split_first_chunk::<80>()?;
    let durability = kept_durability(fixed[1], fixed[2])?;
    let is_kept_for_sessions = durability == Durability::Durable && fixed[72] & 2 != 0;
    // The release stored no time to live.
    let ends_ms = if is_kept_for_sessions { 0 } else { Lifetime::NEVER };
    let durable_ends_ms = if durability == Durability::Durable { ends_ms } else { 0 };
    let mut value = [&fixed[..], &ends_ms.to_le_bytes(), &durable_ends_ms.to_le_bytes(), key].concat();
    value[..3].copy_from_slice(&[2, durability.code(), 0]);
    Some(value)
}
