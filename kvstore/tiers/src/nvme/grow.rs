//! Finds space for a part, and creates segments if there is none.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::error::{Error, ErrorKind, Result};

use super::config::{MIN_SEGMENT_BYTES, segment_name};
use super::place::{Extent, MAX_SEGMENTS, PAGE_BYTES, PAGE_UNITS, SegmentNo, UNIT_BYTES};
use super::shared::{NvmeShared, SegmentSpace};
use super::store::NvmeStore;

/// How long the file system is not asked for another segment after it had no space, so that puts on a full device stay
/// cheap.
const GROWTH_RETRY: Duration = Duration::from_secs(1);

impl NvmeStore {
    /// Allocates whole contiguous pages with this many units, on the drive whose turn it is if that has space.
    pub(crate) async fn alloc(&self, units: u32) -> Result<Extent> {
        let drives = self.shared.disk.writable_in_turn();
        for &drive in &drives {
            match self.alloc_on(drive, units).await {
                Ok(Some(extent)) => return Ok(extent),
                Ok(None) => {}
                Err(error) if error.kind() == ErrorKind::Io && drives.len() > 1 => self.shared.disk.fail(drive, &error),
                Err(error) => return Err(error),
            }
        }
        let mut space = self.shared.space.lock();
        drives
            .into_iter()
            .find_map(|drive| space.extents.alloc(drive, units, true))
            .ok_or_else(|| self.full(&space, units))
    }

    /// Allocates pages in their own size group, from a new segment if necessary. `None`: the drive has no space for that.
    async fn alloc_on(&self, drive: usize, units: u32) -> Result<Option<Extent>> {
        loop {
            if let Some(extent) = self.shared.space.lock().extents.alloc(drive, units, false) {
                return Ok(Some(extent));
            }
            let _growing = self.shared.growth.acquire().await.expect("nobody closes the growth semaphore");
            let wanted = {
                let mut space = self.shared.space.lock();
                // Another put may have created a segment while this one waited.
                let extent = space.extents.alloc(drive, units, false);
                match self.shared.next_segment_units(&space, drive) {
                    Some(wanted) if extent.is_none() && wanted >= units => wanted,
                    _ => return Ok(extent),
                }
            };
            let shared = Arc::clone(&self.shared);
            // Allocating a file of a gigabyte blocks.
            match tokio::task::spawn_blocking(move || shared.make_segment(drive, wanted)).await {
                Ok(Ok(())) => {}
                Ok(Err(e)) if e.kind() == ErrorKind::Full => {
                    self.shared.space.lock().growth_refused[drive] = Some((self.shared.config.clock)());
                    return Ok(None);
                }
                Ok(Err(e)) => return Err(e),
                Err(_) => return Err(Error::new(ErrorKind::Unavailable, "the runtime stopped during an nvme put")),
            }
        }
    }

    fn full(&self, space: &SegmentSpace, units: u32) -> Error {
        let bytes = u64::from(units) * UNIT_BYTES;
        if bytes > self.shared.config.segment_bytes {
            return Error::new(
                ErrorKind::TooLarge,
                "the part is larger than a segment of this device; configure larger segments",
            )
            .with("bytes", bytes)
            .with("segment_bytes", self.shared.config.segment_bytes);
        }
        Error::new(ErrorKind::Full, "the nvme device has no free space for a part of this size")
            .with("bytes", bytes)
            .with("free_bytes", space.extents.counts().free * UNIT_BYTES)
            .with("largest_free_bytes", u64::from(self.shared.largest_free(space)) * UNIT_BYTES)
    }
}

impl NvmeShared {
    /// Units of the most contiguous free pages that can be written.
    pub(crate) fn largest_free(&self, space: &SegmentSpace) -> u32 {
        self.disk.writable().map(|drive| space.extents.largest_free(drive)).max().unwrap_or(0)
    }

    /// Units of the next segment on a drive. `None` if the capacity is reached, or shortly after the file system had no space.
    pub(crate) fn next_segment_units(&self, space: &SegmentSpace, drive: usize) -> Option<u32> {
        let now = (self.config.clock)();
        let was_refused = space.growth_refused[drive].is_some_and(|at| now.saturating_sub(at) < GROWTH_RETRY);
        if was_refused || !self.disk.drive(drive).may_grow {
            return None;
        }
        let left = self.config.capacity_bytes.saturating_sub(space.segment_bytes());
        let bytes = left.min(self.config.segment_bytes);
        // The rest of the capacity becomes a smaller segment, unless it is too small.
        (bytes >= MIN_SEGMENT_BYTES && space.extents.segment_count() < MAX_SEGMENTS as usize)
            .then(|| u32::try_from(bytes / PAGE_BYTES as u64).expect("a segment has at most 2^22 pages") * PAGE_UNITS)
    }

    /// The bytes that each drive can give to new segments. Without an answer of its file system, only the capacity counts.
    pub(crate) fn usable_bytes(&self) -> Vec<u64> {
        let growing = self.disk.writable().map(|drive| self.disk.drive(drive)).filter(|drive| drive.may_grow);
        let free = growing.map(|drive| drive.disk.space().map_or(u64::MAX, |space| space.free));
        free.map(|free| free.saturating_sub(self.config.keep_free_bytes)).collect()
    }

    /// Bytes of the segments that can still be created, given [`Self::usable_bytes`].
    pub(crate) fn growable_bytes(&self, space: &SegmentSpace, usable: &[u64]) -> u64 {
        let (capacity_left, segment) =
            (self.config.capacity_bytes.saturating_sub(space.segment_bytes()), self.config.segment_bytes);
        // Only the last segment can be smaller than the others.
        let take = |left: u64, &usable: &u64| if left <= usable { 0 } else { left - usable / segment * segment };
        let bytes = capacity_left - usable.iter().fold(capacity_left, take);
        if bytes % segment < MIN_SEGMENT_BYTES { bytes / segment * segment } else { bytes }
    }

    /// Creates a segment of `units` and adds it to the free space. Blocks. `Full` if the file system has too little space,
    /// without the space to leave free.
    fn make_segment(&self, drive: usize, units: u32) -> Result<()> {
        let bytes = u64::from(units) * UNIT_BYTES;
        let free = self.disk.drive(drive).disk.space()?.free;
        if free.saturating_sub(bytes) < self.config.keep_free_bytes {
            return Err(Error::new(ErrorKind::Full, "no space beyond nvme.keep_free_bytes").with("free_bytes", free));
        }
        let no = {
            let space = self.space.lock();
            let no = (1..=u16::MAX).map(SegmentNo).find(|&no| !space.extents.has_segment(no));
            no.ok_or_else(|| Error::new(ErrorKind::Full, "no segment number is free"))?
        };
        let file = self.disk.create_on(drive, &segment_name(self.opened.device, no), bytes)?;
        let mut space = self.space.lock();
        space.files.insert(no, file);
        space.extents.add_segment(drive, no, units);
        tracing::info!(segment = %no, bytes, "nvme segment added");
        Ok(())
    }
}
