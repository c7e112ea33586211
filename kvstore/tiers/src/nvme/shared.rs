//! The shared state of an open store: the device, the index, the free space, the sequence, and whether it is poisoned.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use kvkeep_codec::Codec;
use kvkeep_core::error::{Error, ErrorKind, Result};
use kvkeep_core::types::Durability;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::budget::WriteBudget;
use super::buffers::BufferPool;
use super::config::NvmeConfig;
use super::device_entries::DeviceRecord;
use super::entry::IndexEntry;
use super::extents::Extents;
use super::index::PartIndex;
use super::pack_queue::PackQueue;
use super::place::{SegmentNo, Sequence, UNIT_BYTES};
use super::unflushed::UnflushedPuts;
use crate::io::{Disk as _, DiskFileId, DriveSet};

/// Most puts that run at the same time.
pub(crate) const MAX_PUTS: u32 = 1024;

pub(crate) struct NvmeShared {
    pub config: NvmeConfig,
    pub disk: Arc<DriveSet>,
    pub index: PartIndex,
    pub space: Mutex<SegmentSpace>,
    pub budget: Option<Mutex<WriteBudget>>,
    /// Memory for records that are read, and for those that are written.
    pub read_buffers: BufferPool,
    pub write_buffers: BufferPool,
    /// Small records that wait for others.
    /// One for `cached` and one for `durable` records. A durable record among cached ones would keep their pages in use.
    pub pack_queues: [PackQueue; 2],
    /// One permit per running put. Closed with the store.
    pub puts: Arc<Semaphore>,
    /// Held while a segment is created. Reads, frees and allocations do not need it.
    pub growth: Semaphore,
    /// The device record after the open. Its mark is the last sequence of an earlier run.
    pub opened: DeviceRecord,
    unflushed: UnflushedPuts,
    next: AtomicU64,
    mark: AtomicU64,
    poison: OnceLock<String>,
    /// The lock against a second store in the same folder. This is the last field, so that it is released after the index
    /// was closed.
    _lock: Option<File>,
}

/// The allocation of space. Locked only briefly, never across an await or I/O.
pub(crate) struct SegmentSpace {
    pub extents: Extents,
    pub files: BTreeMap<SegmentNo, DiskFileId>,
    pub parts: IndexTotals,
    /// When the file system of each drive last had no space for a segment, on the clock of the store.
    pub growth_refused: Vec<Option<std::time::Duration>>,
    /// The segments of drives that cannot be read any more.
    pub unreadable: BTreeSet<SegmentNo>,
}

/// The stored parts that have one codec.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CodecUsage {
    /// Their number.
    pub parts: u64,
    /// Their bytes before the compression.
    pub part_bytes: u64,
    /// Their bytes after the compression.
    pub payload_bytes: u64,
    /// The same with headers and padding.
    pub extent_bytes: u64,
}

/// Totals of all parts in the index, for each codec.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexTotals(pub [CodecUsage; Codec::ALL.len()]);

impl IndexTotals {
    pub fn add(&mut self, entry: &IndexEntry) {
        self.change(entry, |sum, value| *sum += value);
    }

    pub fn remove(&mut self, entry: &IndexEntry) {
        self.change(entry, |sum, value| *sum -= value);
    }

    fn change(&mut self, entry: &IndexEntry, with: impl Fn(&mut u64, u64)) {
        let usage = &mut self.0[entry.codec as usize];
        with(&mut usage.parts, 1);
        with(&mut usage.part_bytes, u64::from(entry.meta.len));
        with(&mut usage.payload_bytes, u64::from(entry.payload_bytes));
        with(&mut usage.extent_bytes, entry.extent().bytes());
    }

    /// The sums over all codecs.
    pub fn total(&self) -> CodecUsage {
        let sum = |of: fn(&CodecUsage) -> u64| self.0.iter().map(of).sum();
        CodecUsage {
            parts: sum(|usage| usage.parts),
            part_bytes: sum(|usage| usage.part_bytes),
            payload_bytes: sum(|usage| usage.payload_bytes),
            extent_bytes: sum(|usage| usage.extent_bytes),
        }
    }
}

impl NvmeShared {
    /// Whether the index proves that the bytes of a part have reached the device.
    pub fn is_known_flushed(&self, entry: &IndexEntry) -> bool {
        entry.meta.durability == Durability::Durable
            || (entry.sequence <= self.opened.flushed && !self.may_be_lost(entry))
    }

    /// Whether a power cut may have left other bytes at the place of a part.
    pub fn may_be_lost(&self, entry: &IndexEntry) -> bool {
        entry.meta.durability != Durability::Durable && self.unflushed.contains(entry.sequence)
    }

    pub fn new(
        config: NvmeConfig,
        disk: Arc<DriveSet>,
        index: PartIndex,
        space: SegmentSpace,
        opened: DeviceRecord,
        unflushed: UnflushedPuts,
        lock: Option<File>,
    ) -> Self {
        let now = (config.clock)();
        Self {
            budget: config.write_budget_bytes_per_day.map(|bytes| Mutex::new(WriteBudget::new(bytes, now))),
            read_buffers: BufferPool::new(disk.count()),
            write_buffers: BufferPool::new(disk.count()),
            config,
            disk,
            index,
            space: Mutex::new(space),
            pack_queues: Default::default(),
            puts: Arc::new(Semaphore::new(MAX_PUTS as usize)),
            growth: Semaphore::new(1),
            opened,
            unflushed,
            next: AtomicU64::new(opened.mark.0 + 1),
            // Nothing is reserved yet. The first put writes the mark.
            mark: AtomicU64::new(opened.mark.0),
            poison: OnceLock::new(),
            _lock: lock,
        }
    }

    /// Draws the sequences of puts, and returns the first one. A sequence may be used when [`Self::mark`] has reached it.
    pub fn draw_sequences(&self, count: u64) -> Sequence {
        Sequence(self.next.fetch_add(count, Ordering::Relaxed))
    }

    /// The last sequence drawn.
    pub fn last_sequence(&self) -> Sequence {
        Sequence(self.next.load(Ordering::Relaxed) - 1)
    }

    /// After a crash, sequences up to this one count as used.
    pub fn mark(&self) -> Sequence {
        Sequence(self.mark.load(Ordering::Acquire))
    }

    /// Only the writer thread may call this.
    pub fn set_mark(&self, mark: Sequence) {
        self.mark.store(mark.0, Ordering::Release);
    }

    /// Ends all writing until the store is opened again, because the contents of the device are unknown.
    pub fn poison(&self, what: &str, why: &dyn std::fmt::Display) {
        if self.poison.set(format!("{what}: {why}")).is_ok() {
            tracing::error!(what, error = %why, "nvme device poisoned: no more writes until it is opened again; reads continue");
            metrics::counter!("kvkeep_nvme_poisoned_total").increment(1);
        }
    }

    pub fn is_poisoned(&self) -> bool {
        self.poison.get().is_some() || self.disk.is_poisoned()
    }

    pub fn check_writable(&self) -> Result<()> {
        if !self.is_poisoned() {
            return Ok(());
        }
        let cause = self.poison.get().map_or("a device flush failed", String::as_str);
        Err(Error::new(ErrorKind::Io, "the nvme device is poisoned and accepts no writes; it must be opened again")
            .with("cause", cause))
    }

    pub fn file(&self, segment: SegmentNo) -> Result<DiskFileId> {
        self.space
            .lock()
            .files
            .get(&segment)
            .copied()
            .ok_or_else(|| Error::new(ErrorKind::Io, "no such nvme segment").with("segment", segment))
    }
}

impl SegmentSpace {
    /// Bytes of all segments.
    pub fn segment_bytes(&self) -> u64 {
        self.extents.counts().total * UNIT_BYTES
    }
}
