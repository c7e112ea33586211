//! Saves the map of a device's free space when it closes.
//!
//! Rebuilding that map takes a scan of the whole index. The next open skips the scan if neither the index nor the
//! segments have changed since.
//!
//! Numbers are little-endian:
//!
//! ```text
//! position of the index 8 | device 2 | mark 8 | totals of each codec 32 | segments
//! segment = number 2 | units 4 | size group 1 | free runs 4 | first unit 4 and units 4 of each
//! ```

use bytes::{Buf as _, BufMut as _};
use kvkeep_core::error::Result;

use super::device_entries::{DEVICE_KEY, DeviceRecord};
use super::extents::Extents;
use super::index::PartIndex;
use super::place::SegmentNo;
use super::shared::{CodecUsage, IndexTotals};
use super::store::NvmeStore;

/// The saved space of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedSpace(pub Vec<u8>);

/// The bytes that change with every change of an index. `None`: it has none.
fn stamp(index: &PartIndex) -> Result<Option<Vec<u8>>> {
    let (Some(position), Some(record)) = (index.0.position(), index.get(DEVICE_KEY)?) else { return Ok(None) };
    let (_, record) = DeviceRecord::decode(&record)?;
    Ok(Some([&position.to_le_bytes()[..], &record.device.0.to_le_bytes(), &record.mark.0.to_le_bytes()].concat()))
}

impl SavedSpace {
    /// Saves the space of a store that was closed, and returns it with the number of parts in the index. `None`: it is not settled, or
    /// the device has failed.
    pub fn of(store: &NvmeStore) -> Option<(Self, u64)> {
        let shared = &store.shared;
        // The stamp comes first, so that any later change of the index outdates it.
        let mut out = stamp(&shared.index).ok()??;
        let usage = store.usage();
        let space = shared.space.lock();
        let is_settled = usage.leaving_bytes == 0 && usage.used_bytes == usage.payload_bytes + usage.overhead_bytes;
        if !shared.puts.is_closed() || usage.poisoned || usage.failed_drives > 0 || !is_settled {
            return None;
        }
        for CodecUsage { parts, part_bytes, payload_bytes, extent_bytes } in usage.codecs {
            [parts, part_bytes, payload_bytes, extent_bytes].into_iter().for_each(|n| out.put_u64_le(n));
        }
        for (no, units) in space.extents.segment_units() {
            let (group, free) = space.extents.describe(no);
            out.put_u16_le(no.0);
            out.put_u32_le(units);
            out.put_u8(group as u8);
            out.put_u32_le(free.len() as u32);
            free.into_iter().flat_map(|(first, units)| [first, units]).for_each(|n| out.put_u32_le(n));
        }
        Some((Self(out), usage.entries))
    }

    /// Claims the used extents, and returns the totals. `None`: the index or the segments have changed, and nothing was claimed.
    pub(super) fn restore(&self, index: &PartIndex, extents: &mut Extents) -> Option<IndexTotals> {
        let mut rest = self.0.strip_prefix(&stamp(index).ok()??[..])?;
        let mut totals = IndexTotals::default();
        for CodecUsage { parts, part_bytes, payload_bytes, extent_bytes } in &mut totals.0 {
            for number in [parts, part_bytes, payload_bytes, extent_bytes] {
                *number = rest.try_get_u64_le().ok()?;
            }
        }
        let mut sizes = Vec::new();
        let mut segments = Vec::new();
        while !rest.is_empty() {
            sizes.push((SegmentNo(rest.try_get_u16_le().ok()?), rest.try_get_u32_le().ok()?));
            let group = rest.try_get_u8().ok()?;
            let runs = rest.try_get_u32_le().ok()?;
            let run = |_| Some((rest.try_get_u32_le().ok()?, rest.try_get_u32_le().ok()?));
            segments.push((usize::from(group), (0..runs).map(run).collect::<Option<Vec<_>>>()?));
        }
        if !extents.segment_units().eq(sizes.iter().copied()) {
            return None;
        }
        sizes.into_iter().zip(segments).for_each(|((no, _), (group, free))| extents.claim_all_but(no, group, &free));
        Some(totals)
    }
}
