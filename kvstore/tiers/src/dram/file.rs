//! One arena file: its header, holes and extents. This module has no access to other files and no allocation policy.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use kvkeep_core::ids::TenantId;
use kvkeep_core::slot_seqlock::{self, EntryWriter};

use super::layout::{
    ArenaFileHeader, ExtentShape, HEADER_BYTES, MAX_EXTENTS, RECORD_BYTES, RECORD_CRC_AT, entry_bytes, table_units,
};
use super::memory::{ArenaMapping, ReadableUnits, Taken, UNIT_BYTES};
use super::slot::SlotEnd;
use crate::free_runs::FreeRuns;

/// Smallest target size of an extent, in bytes. The table of a smaller one would not fill its unit.
pub(super) const MIN_EXTENT_BYTES: u64 = 64 << 10;
/// Largest target size of an extent, in bytes.
pub(super) const MAX_EXTENT_BYTES: u64 = 64 << 20;
/// A file is divided into about this many extents, so that a small arena can have slots of several sizes.
pub(super) const EXTENTS_PER_FILE: u64 = 16;

/// The state of a slot.
pub(super) enum SlotState {
    /// The slot is free.
    Free,
    /// Being written.
    Reserved,
    /// Readable. This is the reference of the table itself; each pin is another one.
    Published(ReadableUnits<SlotEnd>),
    /// Freed or quarantined, but still being read.
    Leaving { condemned: bool },
    /// Its memory returned wrong bytes. It is not used again until the server restarts.
    Quarantined,
}

/// The slots of an extent that were read or written each time that a search for memory to empty looked at them.
pub(super) struct BusySlots {
    pub(super) slots: Vec<usize>,
    /// The first look and the last one.
    pub(super) since: Instant,
    pub(super) seen: Instant,
    /// The number of the search that began to look.
    pub(super) search: u64,
}

/// Slots of one size.
pub(super) struct SlotExtent {
    pub(super) shape: ExtentShape,
    /// Its index among the extent records in the header.
    record: usize,
    pub(super) table: Taken,
    pub(super) cells: Vec<SlotState>,
    pub(super) free: Vec<u32>,
    /// Slots that are reserved, published or leaving.
    pub(super) live: u32,
    pub(super) quarantined: u32,
    /// Number of the window (see `state`) in which it was last used.
    pub(super) touched: u64,
    /// Its slots are being evicted to make room for another size. Until this time, none of them is reserved.
    pub(super) draining: Option<Instant>,
    pub(super) busy: Option<BusySlots>,
}

impl SlotExtent {
    pub(super) fn entry(&self, slot: u32) -> &[u8] {
        let at = slot as usize * self.shape.entry_bytes();
        &self.table.bytes()[at..at + self.shape.entry_bytes()]
    }

    /// Writes an entry and makes it valid. The payload of the slot must be complete.
    pub(super) fn publish_entry(&mut self, slot: u32, entry: &[u8]) {
        slot_seqlock::publish(&mut self.entry_mut(slot), entry);
    }

    /// Makes an entry invalid. A client that reads the slot in place sees this before the memory is reused.
    pub(super) fn clear_entry(&mut self, slot: u32) {
        slot_seqlock::clear(&mut self.entry_mut(slot));
    }

    fn entry_mut(&mut self, slot: u32) -> EntryMut<'_> {
        let bytes = self.shape.entry_bytes();
        EntryMut { start: slot as usize * bytes, bytes, table: &mut self.table }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.live == 0 && self.quarantined == 0
    }

    pub(super) fn table_bytes(&self) -> u64 {
        self.table.len() as u64
    }
}

/// One entry of a slot table.
struct EntryMut<'a> {
    table: &'a mut Taken,
    start: usize,
    bytes: usize,
}

impl EntryWriter for EntryMut<'_> {
    fn write(&mut self, at: usize, bytes: &[u8]) {
        self.table.bytes_mut()[self.start..self.start + self.bytes][at..at + bytes.len()].copy_from_slice(bytes);
    }

    fn store_last(&mut self, at: usize, word: u32) {
        self.table.store_last(self.start + at, word);
    }
}

/// A mapped file. It belongs to one tenant, or is a spare.
pub(super) struct ArenaFile {
    pub(super) mapping: Arc<ArenaMapping>,
    pub(super) path: PathBuf,
    pub(super) nonce: u64,
    /// `None`: a spare file. It has no header, so that the next run removes it.
    pub(super) tenant: Option<TenantId>,
    header: Taken,
    pub(super) holes: FreeRuns,
    /// Extents by first unit.
    pub(super) extents: BTreeMap<u32, SlotExtent>,
    /// Until this time, its holes may be used only for slots with this number of units, because they were emptied for them.
    pub(super) promised: Option<(u32, Instant)>,
    /// The tenant for which the file is being emptied, and the bytes that it wants.
    pub(super) leaving_for: Option<(TenantId, u64)>,
    /// Until this time, the tenant that has ordered the file keeps it even without using it.
    pub(super) awaited_until: Option<Instant>,
    /// Size of its pinned slots. It is separate from the allocator, so that pinning takes no second lock.
    pub(super) pinned_bytes: Arc<AtomicU64>,
    /// Number of its slots that are reserved and not published yet.
    pub(super) reserved: u32,
    /// It counts towards the [limit of lending](super::lending).
    pub(super) is_lent: bool,
}

impl ArenaFile {
    /// `None` if the mapping is too short for a header and one slot, or if its units are in use.
    pub(super) fn new(mapping: Arc<ArenaMapping>, path: PathBuf, nonce: u64) -> Option<Self> {
        let units = u32::try_from(mapping.len() / UNIT_BYTES).ok()?;
        let header = mapping.take(0, 1)?;
        (units > 2).then_some(Self {
            mapping,
            path,
            nonce,
            tenant: None,
            header,
            holes: FreeRuns::new(1, units),
            extents: BTreeMap::new(),
            promised: None,
            leaving_for: None,
            awaited_until: None,
            pinned_bytes: Arc::default(),
            reserved: 0,
            is_lent: false,
        })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.mapping.len() as u64
    }

    pub(super) fn units(&self) -> u32 {
        (self.mapping.len() / UNIT_BYTES) as u32 // at most 1 GiB / 4 KiB
    }

    pub(super) fn header_bytes(&self) -> &[u8] {
        self.header.bytes()
    }

    /// Assigns the file to a tenant. This happens once, while the file is empty.
    pub(super) fn claim(&mut self, tenant: TenantId) {
        let header = ArenaFileHeader { tenant, bytes: self.bytes(), nonce: self.nonce };
        self.header.bytes_mut()[..HEADER_BYTES].copy_from_slice(&header.encode());
        self.tenant = Some(tenant);
    }

    /// Whether the file has no slot in use and no bad memory, so that it may be removed.
    pub(super) fn is_empty(&self) -> bool {
        self.extents.values().all(SlotExtent::is_empty)
    }

    /// Whether it is not divided into slots, like a spare file.
    pub(super) fn is_unused(&self) -> bool {
        self.extents.is_empty()
    }

    /// Whether nobody reads or writes any of its slots.
    pub(super) fn is_idle(&self) -> bool {
        self.reserved == 0 && self.pinned_bytes.load(Ordering::Relaxed) == 0
    }

    pub(super) fn is_awaited(&self, now: Instant) -> bool {
        self.awaited_until.is_some_and(|until| now < until)
    }

    /// Whether the file is large enough for a slot of this size.
    pub(super) fn could_hold(&self, slot_units: u32) -> bool {
        slots_that_fit(self.units() - 1, slot_units) > 0
    }

    /// Whether the holes are reserved for slots of another size than `slot_units`.
    pub(super) fn is_kept_from(&self, slot_units: u32, now: Instant) -> bool {
        self.leaving_for.is_some() || self.promised.is_some_and(|(units, until)| units != slot_units && now < until)
    }

    /// Creates an extent for slots of `slot_units` in a hole: the first one that is large enough for a whole extent,
    /// otherwise the largest one that is large enough for a slot. If only a small hole would remain, it becomes part of the
    /// extent. Returns the first unit.
    pub(super) fn carve(&mut self, slot_units: u32, window: u64) -> Option<u32> {
        let record = self.free_record()?;
        let target =
            (u64::from(self.units()) * UNIT_BYTES as u64 / EXTENTS_PER_FILE).clamp(MIN_EXTENT_BYTES, MAX_EXTENT_BYTES);
        let target_units = (target / UNIT_BYTES as u64) as u32;
        let whole = target_units.div_ceil(slot_units).max(1);
        let fits = |(start, hole)| (start, slots_that_fit(hole, slot_units), hole);
        let (start, most, hole) = self
            .holes
            .iter()
            .map(fits)
            .find(|(_, most, _)| *most >= whole)
            .or_else(|| self.holes.iter().map(fits).max_by_key(|(_, most, _)| *most))
            .filter(|(_, most, _)| *most > 0)?;
        let mut slots = whole.min(most);
        let used = slots * slot_units + table_units(slots, slot_units);
        if hole - used < target_units / 2 {
            slots = most;
        }
        let shape = ExtentShape { start, slots, slot_units };
        let mut extent = self.extent(shape, record)?;
        for slot in 0..slots {
            extent.clear_entry(slot);
        }
        let bytes = shape.encode(self.nonce, record);
        let at = HEADER_BYTES + record * RECORD_BYTES;
        self.header.bytes_mut()[at..at + RECORD_CRC_AT].copy_from_slice(&bytes[..RECORD_CRC_AT]);
        let crc = u32::from_le_bytes([bytes[12], bytes[13], bytes[14], bytes[15]]);
        self.header.store_last(at + RECORD_CRC_AT, crc);
        extent.touched = window;
        self.extents.insert(start, extent);
        Some(start)
    }

    /// Takes over an extent whose record was found in the header. All its slots are free at first. `None` if it overlaps
    /// another one.
    pub(super) fn adopt_extent(&mut self, shape: ExtentShape, record: usize) -> Option<u32> {
        let extent = self.extent(shape, record)?;
        self.extents.insert(shape.start, extent);
        Some(shape.start)
    }

    fn extent(&mut self, shape: ExtentShape, record: usize) -> Option<SlotExtent> {
        self.holes.take(shape.start, shape.end())?;
        let table = self.mapping.take(shape.start, shape.table_units())?;
        Some(SlotExtent {
            shape,
            record,
            table,
            cells: (0..shape.slots).map(|_| SlotState::Free).collect(),
            free: (0..shape.slots).rev().collect(),
            live: 0,
            quarantined: 0,
            touched: 0,
            draining: None,
            busy: None,
        })
    }

    fn free_record(&self) -> Option<usize> {
        let mut used = [false; MAX_EXTENTS];
        self.extents.values().for_each(|e| used[e.record] = true);
        used.iter().position(|u| !u)
    }

    /// Turns an empty extent into a hole. `None` if it is not empty.
    pub(super) fn dissolve(&mut self, start: u32) -> Option<ExtentShape> {
        if !self.extents.get(&start)?.is_empty() {
            return None;
        }
        let extent = self.extents.remove(&start)?;
        self.clear_record(extent.record);
        self.holes.free(start, extent.shape.end());
        Some(extent.shape)
    }

    /// Makes an extent record invalid.
    pub(super) fn clear_record(&mut self, record: usize) {
        let at = HEADER_BYTES + record * RECORD_BYTES;
        // Zero could be the right crc by chance. The complement of the right crc is always wrong.
        let crc = ExtentShape::decode(&self.header.bytes()[at..], self.nonce, record, self.units())
            .map(|s| s.encode(self.nonce, record));
        if let Some(b) = crc {
            self.header.store_last(at + RECORD_CRC_AT, !u32::from_le_bytes([b[12], b[13], b[14], b[15]]));
        }
    }

    /// The extent that contains `unit`, and the slot that starts there.
    pub(super) fn slot_mut(&mut self, unit: u32) -> Option<(&mut SlotExtent, u32)> {
        let extent = self.extents.range_mut(..=unit).next_back()?.1;
        let slot = extent.shape.slot_at(unit)?;
        Some((extent, slot))
    }
}

/// Number of slots that fit, with their table, into a hole of this many units.
pub(super) fn slots_that_fit(hole: u32, slot_units: u32) -> u32 {
    let per_slot = u64::from(slot_units) * UNIT_BYTES as u64 + entry_bytes(slot_units) as u64;
    let mut slots = (u64::from(hole) * UNIT_BYTES as u64 / per_slot) as u32;
    // Rounding the table up to whole units can cost one slot.
    while slots > 0 && table_units(slots, slot_units) + slots * slot_units > hole {
        slots -= 1;
    }
    slots
}

/// Size in bytes of the smallest file that is large enough for one slot of `len` bytes.
pub(super) fn file_bytes_for_one(len: u64) -> u64 {
    let units = super::layout::slot_units(len);
    (1 + u64::from(table_units(1, units)) + u64::from(units)) * UNIT_BYTES as u64
}

/// Size in bytes of a file for the slots that fit into `bytes`, and at least for one. Each extent rounds its table up to a unit.
pub(super) fn file_bytes_for(bytes: u64, slot_units: u32) -> u64 {
    let slots = ((bytes / UNIT_BYTES as u64) as u32 / slot_units).max(1);
    let extents = u64::from(slots).min(bytes.div_ceil(MIN_EXTENT_BYTES)).clamp(1, EXTENTS_PER_FILE);
    let tables = u64::from(table_units(slots, slot_units)) + extents - 1;
    (1 + tables + u64::from(slots * slot_units)) * UNIT_BYTES as u64
}
