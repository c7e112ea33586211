//! Opens a device: checks the index against the existing segments and for overlaps. Everything that the index does not use
//! is free.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use kvkeep_core::error::{Error, ErrorKind, Result};
use kvkeep_rocks::Store;

use super::config::{NvmeConfig, SyncReason, lock_path, parse_segment_name, segment_name};
use super::device_entries::{self, DeviceRecord};
use super::entry::{EntryError, IndexEntry, IndexKey, PartCopy, VALUE_VERSIONS};
use super::extents::Extents;
use super::index::{IndexChange, IndexFamily, PartIndex};
use super::place::{DeviceId, Extent, MAX_SEGMENT_UNITS, PAGE_UNITS, SegmentNo, Sequence, UNIT_BYTES};
use super::release_0_1;
use super::saved_space::SavedSpace;
use super::shared::{IndexTotals, NvmeShared, SegmentSpace};
use super::store::NvmeStore;
use super::unflushed::UnflushedPuts;
use super::writer::IndexWriter;
use crate::io::{Disk, DiskFileId, DriveSet};

/// Entries that are dropped at the open are deleted in batches of this size.
const DROP_BATCH: usize = 4096;
/// Most overlapping entries that are resolved. If there are more, the index does not belong to these segments.
const MAX_CONFLICTS: usize = 100_000;
/// Most missing segments that an error names.
const MAX_NAMED: usize = 4;

/// Entries that the scanning thread passes on at a time.
const SCAN_BATCH: usize = 1024;
/// Most batches that it may be ahead.
const MAX_BATCHES_AHEAD: usize = 8;

/// An entry, or the key of an invalid one.
type FoundEntry = Result<IndexEntry, (IndexKey, EntryError)>;

/// The action for an entry that was found at the open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryDecision {
    /// Keep the part.
    Yes,
    /// Delete the entry and free its extent, because its namespace was removed or its weights are old.
    Drop,
}

/// Result of an open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// The device.
    pub device: DeviceId,
    /// Parts that were kept.
    pub entries: u64,
    /// Segments that were found.
    pub segments: usize,
    /// Entries that were dropped because their segment is missing or too short. This needs
    /// [`NvmeConfig::forget_lost_blocks`].
    pub dropped_out_of_range: u64,
    /// Entries that were dropped because their extent overlaps that of a newer one.
    pub dropped_overlapping: u64,
    /// Damaged entries that were dropped.
    pub dropped_damaged: u64,
    /// Entries that the visitor has dropped.
    pub dropped_unwanted: u64,
    /// Quarantined extents.
    pub quarantined: u64,
    /// Parts that the visitor has kept, but that then lost against a newer one with an overlapping extent. The caller must
    /// remove them.
    pub retracted: Vec<PartCopy>,
    /// Whether the saved space was valid, so that the index was not scanned.
    pub is_restored: bool,
    /// Duration of the open.
    pub took: Duration,
}

impl NvmeStore {
    /// Opens the device, or creates an empty one. Calls `visit` for every part, ordered by namespace, weights version and
    /// block, before anything can be written. Blocks the thread.
    ///
    /// Headers are never used to find parts: everything that the index does not use is free space.
    ///
    /// # Errors
    /// `Config` for an invalid configuration or a device of a newer release, `Conflict` if another store has the folder
    /// open, `Corrupt` if the index is damaged, or if index and segments belong to different devices; `Io` otherwise.
    pub fn open(
        config: NvmeConfig,
        disk: Arc<dyn Disk>,
        index: Arc<dyn Store<IndexFamily>>,
        visit: &mut dyn FnMut(&IndexEntry) -> EntryDecision,
    ) -> Result<(Self, OpenReport)> {
        Self::open_drives(config, Arc::new(DriveSet::of(disk)), index, None, visit)
    }

    /// [`Self::open`] for segments on several drives. If `saved` is still valid, no part is visited ([`OpenReport::is_restored`]).
    ///
    /// # Errors
    /// The same.
    pub fn open_drives(
        config: NvmeConfig,
        disk: Arc<DriveSet>,
        index: Arc<dyn Store<IndexFamily>>,
        saved: Option<&SavedSpace>,
        visit: &mut dyn FnMut(&IndexEntry) -> EntryDecision,
    ) -> Result<(Self, OpenReport)> {
        let (start, index) = (Instant::now(), PartIndex(index));
        config.check()?;
        let lock = config.dir.as_deref().map(lock_folder).transpose()?;
        let record = match index.get(device_entries::DEVICE_KEY)? {
            Some(value) => match (DeviceRecord::decode(&value)?, &config.dir) {
                ((release_0_1::DEVICE_VERSION, record), Some(dir)) => {
                    DeviceRecord { device: release_0_1::name_segments(dir)?, ..record }
                }
                ((_, record), _) => record,
            },
            None => new_device(&*disk)?,
        };

        let mut opening = Opening {
            index: &index,
            visit,
            extents: Extents::new(disk.count()),
            parts: IndexTotals::default(),
            last: record.mark,
            forget_lost: config.forget_lost_blocks,
            lost: BTreeMap::new(),
            drops: Vec::new(),
            report: OpenReport { device: record.device, ..OpenReport::default() },
        };
        let (files, empty) = opening.segments(&*disk, record.device)?;
        let quarantined = opening.quarantined()?;
        let saved = saved.filter(|_| quarantined.iter().all(|extent| opening.extents.is_inside(*extent)));
        match saved.and_then(|saved| saved.restore(&index, &mut opening.extents)) {
            Some(parts) => (opening.parts, opening.report.is_restored) = (parts, true),
            None => opening.entries()?,
        }
        opening.refuse_lost(record.device)?;
        // These segments are empty, and their numbers can be reused.
        empty.iter().try_for_each(|name| disk.remove(name))?;
        let overlapping = opening.extents.settle();
        quarantined.into_iter().for_each(|extent| opening.quarantine(extent));
        opening.resolve(overlapping.into_iter().collect())?;
        // This must be durable before the first put. Otherwise a dropped entry could return and refer to an extent that was
        // reused.
        opening.drop_now()?;
        let record = DeviceRecord { mark: opening.last, ..record };
        let unflushed = UnflushedPuts::at_open(&index, record)?;
        let mut changes = vec![record.to_change()];
        changes.extend(unflushed.to_change());
        index.write(&changes)?;
        if config.skipped_sync != Some(SyncReason::OpenSync) {
            index.sync()?;
        }

        let Opening { extents, parts, mut report, .. } = opening;
        report.entries = parts.total().parts;
        report.segments = files.len();
        report.took = start.elapsed();
        let (growth_refused, unreadable) = (vec![None; disk.count()], BTreeSet::new());
        let space = SegmentSpace { extents, files, parts, growth_refused, unreadable };
        let shared = Arc::new(NvmeShared::new(config, disk, index, space, record, unflushed, lock));
        let writer = Arc::new(IndexWriter::start(Arc::clone(&shared))?);
        Ok((Self { writer, shared }, report))
    }
}

fn lock_folder(dir: &Path) -> Result<File> {
    let path = lock_path(dir);
    let io = |e: &dyn std::fmt::Display| {
        Error::new(ErrorKind::Io, "cannot lock the nvme folder").with("file", path.display()).with("cause", e)
    };
    fs::create_dir_all(dir).map_err(|e| io(&e))?;
    let file = File::options().create(true).truncate(false).write(true).open(&path).map_err(|e| io(&e))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(Error::new(ErrorKind::Conflict, "another store has this nvme folder open").with("file", path.display()))
        }
        Err(TryLockError::Error(e)) => Err(io(&e)),
    }
}

/// The record of a new device.
///
/// # Errors
/// `Corrupt` if there are segments already: their index is lost or not mounted yet, and a new device would overwrite their
/// parts.
fn new_device(disk: &dyn Disk) -> Result<DeviceRecord> {
    let is_segment = |name: &str| parse_segment_name(name).is_some() || release_0_1::segment_number(name).is_some();
    if let Some((name, _)) = disk.list()?.into_iter().find(|(name, _)| is_segment(name)) {
        return Err(Error::new(
            ErrorKind::Corrupt,
            "the NVMe tier has segments and no index: put `index` back into `nvme`, or begin with an empty device: remove \
             `nvme`, and `kvkeep-segments` in each folder of nvme.dirs, and start once with --forget-lost-blocks",
        )
        .with("segment", name));
    }
    Ok(DeviceRecord { device: DeviceId(rand::random()), mark: Sequence(0), flushed: Sequence(0) })
}

struct Opening<'a> {
    index: &'a PartIndex,
    visit: &'a mut dyn FnMut(&IndexEntry) -> EntryDecision,
    extents: Extents,
    parts: IndexTotals,
    last: Sequence,
    forget_lost: bool,
    /// Segments that are missing or too short, with the number of their parts.
    lost: BTreeMap<SegmentNo, u64>,
    drops: Vec<IndexChange>,
    report: OpenReport,
}

impl Opening<'_> {
    /// Opens the segment files of this device, and returns the names of the empty ones. A segment that became shorter is
    /// used up to its new length.
    fn segments(
        &mut self,
        disk: &dyn Disk,
        device: DeviceId,
    ) -> Result<(BTreeMap<SegmentNo, DiskFileId>, Vec<String>)> {
        let (mut files, mut empty) = (BTreeMap::new(), Vec::new());
        for (name, _) in disk.list()? {
            let Some((_, no)) = parse_segment_name(&name).filter(|(of, _)| *of == device) else {
                tracing::warn!(file = name, "not a segment of this device, ignored");
                continue;
            };
            let (file, bytes) = disk.open(&name)?;
            let units =
                u32::try_from(bytes / UNIT_BYTES).unwrap_or(u32::MAX).min(MAX_SEGMENT_UNITS) / PAGE_UNITS * PAGE_UNITS;
            if units == 0 {
                empty.push(name);
                continue;
            }
            self.extents.add_unsorted_segment(file.drive.into(), no, units);
            files.insert(no, file);
        }
        Ok((files, empty))
    }

    /// The quarantined extents of the segments that exist.
    fn quarantined(&mut self) -> Result<Vec<Extent>> {
        let all = super::device_entries::quarantined(self.index)?;
        for extent in all.iter().filter(|extent| !self.forget_lost && !self.extents.is_inside(**extent)) {
            self.lost.entry(extent.segment).or_default();
        }
        Ok(all)
    }

    fn quarantine(&mut self, extent: Extent) {
        // Restored space has the extent in use already.
        if self.report.is_restored || self.extents.is_inside(extent) && self.extents.take(extent) {
            self.extents.quarantine(extent);
            self.report.quarantined += 1;
        } else {
            // The segment is missing, so the record of its bad extent is not needed any more.
            self.drops.push(device_entries::unquarantine(extent));
        }
    }

    /// One thread reads and decodes, and this one claims extents and visits the parts. Together they take as long as the
    /// slower one of both.
    fn entries(&mut self) -> Result<()> {
        let index = self.index;
        thread::scope(|scope| {
            let (found, batches) = mpsc::sync_channel::<Vec<FoundEntry>>(MAX_BATCHES_AHEAD);
            let scan = scope.spawn(move || {
                let mut batch = Vec::with_capacity(SCAN_BATCH);
                // Sending fails only if the other side has failed, which reports the reason.
                index.scan(&[], &mut |key, value| {
                    let Ok(key) = <&IndexKey>::try_from(key) else { return ControlFlow::Continue(()) };
                    batch.push(IndexEntry::decode(key, value).map_err(|why| (*key, why)));
                    if batch.len() < SCAN_BATCH {
                        return ControlFlow::Continue(());
                    }
                    match found.send(std::mem::replace(&mut batch, Vec::with_capacity(SCAN_BATCH))) {
                        Ok(()) => ControlFlow::Continue(()),
                        Err(_) => ControlFlow::Break(()),
                    }
                })?;
                let _ = found.send(batch);
                Ok(())
            });
            let taken = self.take(batches);
            let scanned = scan.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            taken.and(scanned)
        })
    }

    fn take(&mut self, batches: mpsc::Receiver<Vec<FoundEntry>>) -> Result<()> {
        for found in batches.into_iter().flatten() {
            match found {
                Ok(entry) => self.entry(entry),
                Err((key, why)) => {
                    if let EntryError::Version(version) = why {
                        // The checksum is right, so this is no damage, and the part must not be dropped.
                        VALUE_VERSIONS.check(version)?;
                    }
                    tracing::debug!(error = %why, "damaged nvme index entry dropped");
                    self.report.dropped_damaged += 1;
                    self.drops.push(IndexChange::Delete(IndexFamily, key.to_vec()));
                }
            }
            if self.drops.len() >= DROP_BATCH {
                self.drop_now()?;
            }
        }
        Ok(())
    }

    fn entry(&mut self, entry: IndexEntry) {
        self.last = self.last.max(entry.sequence);
        if self.extents.is_inside(entry.extent()) {
            self.show(&entry);
        } else if self.forget_lost {
            self.report.dropped_out_of_range += 1;
            self.drop_entry(&entry);
        } else {
            *self.lost.entry(entry.extent().segment).or_default() += 1;
        }
    }

    /// If a disk is mounted late, its files seem to be lost. Their index entries must not be deleted then.
    fn refuse_lost(&self, device: DeviceId) -> Result<()> {
        if self.lost.is_empty() {
            return Ok(());
        }
        let names: Vec<_> = self.lost.keys().take(MAX_NAMED).map(|&no| segment_name(device, no)).collect();
        Err(Error::new(
            ErrorKind::Corrupt,
            "segments of this nvme device are missing or too short: mount the disk that has them (a further drive must be in nvme.dirs), or \
             start once with --forget-lost-blocks to give their blocks up",
        )
        .with("segments", names.join(" "))
        .with("segments_lost", self.lost.len())
        .with("blocks_lost", self.lost.values().sum::<u64>()))
    }

    /// Passes an entry to the visitor.
    fn show(&mut self, entry: &IndexEntry) {
        match (self.visit)(entry) {
            EntryDecision::Yes => {
                self.extents.claim(entry.extent());
                self.parts.add(entry);
            }
            EntryDecision::Drop => {
                self.report.dropped_unwanted += 1;
                self.drop_entry(entry);
            }
        }
    }

    fn drop_entry(&mut self, entry: &IndexEntry) {
        self.drops.push(IndexChange::Delete(IndexFamily, entry.index_key().to_vec()));
    }

    fn drop_now(&mut self) -> Result<()> {
        let drops = std::mem::take(&mut self.drops);
        if drops.is_empty() { Ok(()) } else { self.index.write(&drops) }
    }

    /// If extents overlap, the entry with the higher sequence is right, because units are reused only after their old entry
    /// was deleted. All entries that overlap it are old.
    fn resolve(&mut self, overlapping: BTreeSet<Extent>) -> Result<()> {
        if overlapping.is_empty() {
            return Ok(());
        }
        if overlapping.len() > MAX_CONFLICTS {
            return Err(Error::new(ErrorKind::Corrupt, "the nvme index does not belong to these segments")
                .with("overlapping_entries", overlapping.len()));
        }
        tracing::warn!(entries = overlapping.len(), "overlapping nvme index entries; the newer ones stay");
        // Delete them first, so that the second scan does not find entries that the first one has dropped.
        self.drop_now()?;
        let mut all = Vec::new();
        self.index.scan_parts(&[], &mut |entry| {
            all.extend(overlapping.contains(&entry.extent()).then_some(entry));
            ControlFlow::Continue(())
        })?;
        all.sort_unstable_by_key(|entry| std::cmp::Reverse(entry.sequence));
        for entry in all {
            if !self.extents.take(entry.extent()) {
                self.report.dropped_overlapping += 1;
                self.parts.remove(&entry);
                self.report.retracted.push(entry.copy());
                self.drop_entry(&entry);
            }
        }
        Ok(())
    }
}
