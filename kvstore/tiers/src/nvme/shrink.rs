//! Makes the segment files of a device fit into a lower capacity. It needs no further disk space for them.
//!
//! ```text
//! delete the entries of cached parts that are in the way -> log sync -> copy the durable parts -> device flush
//!     -> store their new places -> log sync -> cut and remove files
//! ```
//! The old copy of a part is intact until the synced index names the new one, so a crash or a power cut at any step loses no
//! durable part. Stored bytes do not depend on their place, so they are copied without being decoded or decrypted.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::ops::ControlFlow;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_core::error::{Error, ErrorKind, Result};
use kvkeep_core::size::ByteSize;
use kvkeep_core::types::Durability;

use super::config::segment_name;
use super::device_entries;
use super::entry::IndexEntry;
use super::index::{IndexChange, IndexFamily};
use super::place::{Extent, Form, PAGE_BYTES, PlaceFields, UNIT_BYTES};
use super::shrink_plan::{DeviceMap, Move, Occupant, SegmentSizes, ShrinkPlan};
use super::store::NvmeStore;
use crate::io::{Disk as _, IoBuf};

/// Most changes of the index in one batch.
const MAX_BATCH: usize = 1 << 16;
/// Most moves that run at the same time.
const MAX_MOVES: u64 = 32;
/// Most bytes that are being moved at the same time, unless one part alone is larger.
const MAX_MOVING_BYTES: u64 = 64 << 20;

/// Result of a shrink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShrinkReport {
    /// Durable parts that have a new place.
    pub moved_parts: u64,
    /// Cached parts that were dropped.
    pub evicted_parts: u64,
}

impl NvmeStore {
    /// Whether the segment files are larger than the capacity.
    pub fn exceeds_capacity(&self) -> bool {
        self.shared.space.lock().segment_bytes() > self.shared.config.capacity_bytes
    }

    /// Makes the segment files fit into the capacity. The store must be unused since its open, and must be opened again
    /// afterwards. Blocks the thread.
    ///
    /// # Errors
    /// `Config` if the durable parts do not fit; nothing has changed then. `Io` if the device or the index failed.
    pub fn shrink(self) -> Result<ShrinkReport> {
        let index = &self.shared.index;
        let capacity = self.shared.config.capacity_bytes;
        let (map, quarantined) = self.map()?;
        let Some(plan) = map.plan(capacity) else {
            let message = "the durable blocks and token ids do not fit into nvme.bytes: set it to at least `smallest`. To go \
                           lower, start with that size, delete sessions, and run `kvkeep fsck --collect-garbage`";
            return Err(Error::new(ErrorKind::Config, message)
                .with("nvme.bytes", ByteSize(capacity))
                .with("durable", ByteSize(map.durable_bytes().next_multiple_of(1 << 20)))
                .with("smallest", ByteSize(map.smallest_capacity(capacity))));
        };
        drop(map);
        let cut_off = quarantined.into_iter().filter(|extent| !plan.kept.contains(*extent));
        index.write(&cut_off.map(device_entries::unquarantine).collect::<Vec<_>>())?;
        let evicted_parts = self.rewrite_index(|entry| {
            let is_evicted = entry.meta.durability != Durability::Durable && plan.destroys(entry.extent());
            is_evicted.then(|| IndexChange::Delete(IndexFamily, entry.index_key().to_vec()))
        })?;
        self.copy_parts(&plan)?;
        let moved: HashMap<Extent, Extent> = plan.moves.iter().flat_map(Move::parts).collect();
        let moved_parts = self.rewrite_index(|entry| {
            let place = PlaceFields::new(*moved.get(&entry.extent())?, form_of(&entry), entry.sequence).pack();
            Some(IndexChange::Put(IndexFamily, entry.index_key().to_vec(), IndexEntry { place, ..entry }.encode()))
        })?;
        self.cut_files(&plan.kept)?;
        Ok(ShrinkReport { moved_parts, evicted_parts })
    }

    /// Returns the map of the device, and its quarantined extents.
    fn map(&self) -> Result<(DeviceMap, Vec<Extent>)> {
        let quarantined = super::device_entries::quarantined(&self.shared.index)?;
        let mut used: Vec<_> = quarantined.iter().map(|extent| (*extent, Occupant::Quarantined)).collect();
        self.shared.index.scan_parts(&[], &mut |entry| {
            let occupant = match (entry.meta.durability, form_of(&entry)) {
                (Durability::Durable, Form::PAGES) => Occupant::DurablePages,
                (Durability::Durable, _) => Occupant::DurableRecord,
                _ => Occupant::Cached,
            };
            used.push((entry.extent(), occupant));
            ControlFlow::Continue(())
        })?;
        let segments = SegmentSizes(self.shared.space.lock().extents.segment_units().collect());
        Ok((DeviceMap::new(segments, used), quarantined))
    }

    /// Makes the change that `change` returns for each part, and syncs the index. Returns the number of changes.
    fn rewrite_index(&self, change: impl Fn(IndexEntry) -> Option<IndexChange>) -> Result<u64> {
        let index = &self.shared.index;
        let mut changes = 0;
        let mut next = Some(Vec::new());
        while let Some(from) = next.take() {
            let mut batch = Vec::new();
            index.scan_parts(&from, &mut |entry| {
                if batch.len() == MAX_BATCH {
                    next = Some(entry.index_key().to_vec());
                    return ControlFlow::Break(());
                }
                batch.extend(change(entry));
                ControlFlow::Continue(())
            })?;
            index.write(&batch)?;
            changes += batch.len() as u64;
        }
        index.sync().map(|()| changes)
    }

    /// Copies the parts of all moves, and flushes them.
    fn copy_parts(&self, plan: &ShrinkPlan) -> Result<()> {
        let largest = plan.moves.iter().map(|planned| planned.to.bytes()).max().unwrap_or(1);
        let at_a_time = (MAX_MOVING_BYTES / largest).clamp(1, MAX_MOVES) as usize;
        let copy_all = || async {
            let copies = stream::iter(&plan.moves).map(|planned| self.copy_move(planned));
            copies.buffer_unordered(at_a_time).try_collect::<()>().await?;
            for segment in plan.moves.iter().map(|planned| planned.to.segment).collect::<BTreeSet<_>>() {
                self.flush_segment(segment).await?;
            }
            Ok(())
        };
        // The caller may be a thread of a runtime, which cannot run a second one.
        let run = || {
            let runtime = tokio::runtime::Builder::new_current_thread().build();
            runtime
                .map_err(|e| Error::new(ErrorKind::Io, "cannot start a runtime").with("cause", e))?
                .block_on(copy_all())
        };
        std::thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    async fn copy_move(&self, planned: &Move) -> Result<()> {
        let shared = &self.shared;
        let mut pages = IoBuf::alloc(planned.to.bytes() as usize);
        for (from, to) in planned.parts() {
            let skipped = from.offset() as usize % PAGE_BYTES;
            let bytes = from.bytes() as usize;
            let buffer = IoBuf::alloc((skipped + bytes).next_multiple_of(PAGE_BYTES));
            let (buffer, read) =
                shared.disk.read(shared.file(from.segment)?, from.offset() - skipped as u64, buffer).await;
            if read.map_err(|e| not_moved(from, &e))? < buffer.len() {
                return Err(not_moved(from, &io::ErrorKind::UnexpectedEof.into()));
            }
            let at = (to.offset() - planned.to.offset()) as usize;
            pages.as_mut_slice()[at..][..bytes].copy_from_slice(&buffer.as_slice()[skipped..][..bytes]);
        }
        let (_, written) = shared.disk.write(shared.file(planned.to.segment)?, planned.to.offset(), pages).await;
        written.map(drop).map_err(|e| not_moved(planned.to, &e))
    }

    fn cut_files(&self, kept: &SegmentSizes) -> Result<()> {
        let segments: Vec<_> = self.shared.space.lock().extents.segment_units().collect();
        for (no, units) in segments.into_iter().rev() {
            let name = segment_name(self.shared.opened.device, no);
            match kept.0.get(&no) {
                None => self.shared.disk.remove(&name)?,
                Some(&kept) if kept < units => self.shared.disk.shorten(&name, u64::from(kept) * UNIT_BYTES)?,
                Some(_) => {}
            }
        }
        Ok(())
    }
}

fn form_of(entry: &IndexEntry) -> Form {
    PlaceFields::unpack(entry.place).expect("an entry with another place cannot be decoded").form
}

fn not_moved(extent: Extent, cause: &io::Error) -> Error {
    let message = "cannot move a durable part to make the nvme tier smaller; none is lost: check the disk, or start with the \
                   former nvme.bytes";
    Error::new(ErrorKind::Io, message)
        .with("segment", extent.segment)
        .with("offset", extent.offset())
        .with("cause", cause)
}
