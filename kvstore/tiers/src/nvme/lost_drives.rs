//! Tells a drive that is lost from one with a few bad sectors.

use std::collections::BTreeSet;

use kvkeep_core::part::NvmePlace;

use super::place::{PAGE_BYTES, PlaceFields, SegmentNo};
use super::store::NvmeStore;
use crate::io::{Disk as _, DiskFileId, IoBuf};

/// A drive is lost if the first page of this many of its segments cannot be read.
const PROBES: usize = 4;

/// The segments of drives that cannot be read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LostSegments(BTreeSet<SegmentNo>);

impl LostSegments {
    /// Whether a place is in one of them.
    pub fn contains(&self, place: NvmePlace) -> bool {
        PlaceFields::unpack(place).is_some_and(|place| self.0.contains(&place.segment))
    }
}

impl NvmeStore {
    /// The number of folders with segments.
    pub fn drives(&self) -> usize {
        self.shared.disk.count()
    }

    /// Probes the drives on which a read has failed since the last call, and returns the segments of those that are lost. The index
    /// keeps their entries, so a drive that works again after a restart has its parts. A store with one drive never loses it.
    pub async fn find_lost_segments(&self) -> Option<LostSegments> {
        let disk = &self.shared.disk;
        let mut lost = BTreeSet::new();
        for drive in (0..disk.count()).filter(|drive| disk.take_failed_read(*drive)) {
            let is_here = |(_, file): &(SegmentNo, DiskFileId)| usize::from(file.drive) == drive;
            let files = Vec::from_iter(self.shared.space.lock().files.clone().into_iter().filter(is_here));
            let mut is_readable = false;
            for (_, file) in files.iter().step_by(files.len().div_ceil(PROBES).max(1)) {
                is_readable |= matches!(disk.read(*file, 0, IoBuf::alloc(PAGE_BYTES)).await.1, Ok(PAGE_BYTES));
            }
            // The probes must not cause further ones.
            disk.take_failed_read(drive);
            if !is_readable {
                disk.fail(drive, &"none of its segments can be read");
                lost.extend(files.into_iter().map(|(segment, _)| segment));
            }
        }
        self.shared.space.lock().unreadable.extend(&lost);
        (!lost.is_empty()).then_some(LostSegments(lost))
    }
}
