//! [`Reclaimer`]: the steps in which a caller empties memory for another tenant or slot size.
//!
//! ```text
//! candidates ─> busy_for, parts, room_beside ─> begin ─> each part: reserve_beside, copy, free_unread; or evict it
//! ```
//! One slot that is still read or written keeps its whole file, so a caller checks a candidate before it evicts anything for it.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kvkeep_core::SlotRef;
use kvkeep_core::ids::{PartId, TenantId};

use super::arena::{Arena, hand_out, take_out};
use super::file::{BusySlots, SlotExtent, SlotState, slots_that_fit};
use super::layout::{entry_id, slot_units};
use super::reclaim::{self, QuotaRights, ReclaimCandidate};
use super::slot::Reserved;
use super::slot_ref::{Purpose, SlotAt};

/// Two looks at an extent belong to the same search if they follow each other within this time.
const SAME_SEARCH: Duration = Duration::from_millis(50);
/// Most parts in a [`SlotSample`].
const MAX_SAMPLE: usize = 4096;

/// The slots of one tenant and size that are not being emptied.
#[derive(Debug, Default)]
pub struct SlotSample {
    /// The number of free slots, including those that fit into holes.
    pub free: u64,
    /// The number of slots in use.
    pub used: u64,
    /// Parts in these slots, from a random extent on.
    pub parts: Vec<(SlotRef, PartId)>,
    /// The number of used slots in the extents of these parts.
    pub sampled: u64,
}

/// Empties memory of an arena. See the module.
pub struct Reclaimer<'a>(pub &'a Arena);

impl Reclaimer<'_> {
    /// The memory that could become slots for `len` bytes of this tenant, best first.
    /// Empty if all other slot sizes and tenants have only their minimum of one extent.
    pub fn candidates(&self, tenant: TenantId, len: u32, rights: &QuotaRights) -> Vec<ReclaimCandidate> {
        let mut state = self.0.shared().state.lock();
        reclaim::candidates(&mut state, self.0.config(), tenant, slot_units(len.into()), rights, Instant::now())
    }

    /// For how long one of the candidate's slots has been read or written. `None`: each slot that was in use at the first of
    /// several quick calls has been released since, so only clients that make progress use this memory.
    pub fn busy_for(&self, candidate: &ReclaimCandidate) -> Option<Duration> {
        let now = Instant::now();
        let mut state = self.0.shared().state.lock();
        let search = state.reclaims;
        let since = candidate.extents(&mut state).filter_map(|extent| busy_since(extent, search, now)).min()?;
        Some(now - since)
    }

    /// The published parts of a candidate.
    pub fn parts(&self, candidate: &ReclaimCandidate) -> Vec<(SlotRef, PartId)> {
        let mut state = self.0.shared().state.lock();
        candidate.extents(&mut state).flat_map(|extent| published(extent)).collect()
    }

    /// The slots for `len` bytes that a tenant has outside of a candidate.
    pub fn room_beside(&self, tenant: TenantId, len: u32, candidate: Option<&ReclaimCandidate>) -> SlotSample {
        let units = slot_units(len.into());
        let now = Instant::now();
        let state = self.0.shared().state.lock();
        let mut sample = SlotSample::default();
        let mut extents = Vec::new();
        for file in state.files_of(tenant) {
            let index = file.mapping.index;
            if !file.is_kept_from(units, now) && !candidate.is_some_and(|candidate| candidate.is_in(index)) {
                sample.free += file.holes.iter().map(|(_, hole)| u64::from(slots_that_fit(hole, units))).sum::<u64>();
            }
            let is_chosen =
                |e: &SlotExtent| candidate.is_some_and(|candidate| candidate.includes(index, e.shape.start));
            let is_open = |e: &SlotExtent| e.draining.is_none_or(|until| until <= now);
            extents
                .extend(file.extents.values().filter(|e| e.shape.slot_units == units && is_open(e) && !is_chosen(e)));
        }
        let first = rand::random_range(0..extents.len().max(1));
        extents.rotate_left(first);
        for extent in extents {
            sample.free += extent.free.len() as u64;
            sample.used += u64::from(extent.live);
            if sample.parts.len() < MAX_SAMPLE {
                sample.sampled += u64::from(extent.live);
                sample.parts.extend(published(extent));
            }
        }
        sample
    }

    /// Begins to empty a candidate. For 10 s, its free slots are not reserved, and the emptied memory is kept for this tenant and slot
    /// size. `false`: the candidate is outdated.
    pub fn begin(&self, candidate: &ReclaimCandidate, tenant: TenantId, len: u32) -> bool {
        let mut state = self.0.shared().state.lock();
        state.reclaims += 1;
        let has_begun = candidate.begin(&mut state, self.0.config(), tenant, slot_units(len.into()), Instant::now());
        let has_retired = !state.retired.is_empty();
        drop(state);
        if has_retired {
            self.0.shared().wake.notify_one();
        }
        has_begun
    }

    /// A slot to which a part can move, in a file that its tenant has already. The memory reserves do not apply, because the
    /// part frees another slot.
    pub fn reserve_beside(&self, tenant: TenantId, len: u32) -> Option<Reserved> {
        let mut state = self.0.shared().state.lock();
        let granted = state.allocate_in_place(tenant, len, Instant::now())?;
        Some(hand_out(self.0.shared(), state, &granted, tenant, len, Purpose::Put))
    }

    /// The same as [`Arena::free`], unless the slot is pinned. A client that reads it in place would see a miss.
    pub fn free_unread(&self, slot: SlotRef) -> bool {
        let mut state = self.0.shared().state.lock();
        let pins = state.published(SlotAt::unpack(slot)).map(|(.., memory)| memory.end().pins.load(Ordering::Relaxed));
        pins == Some(0) && take_out(state, slot, false)
    }
}

fn published(extent: &SlotExtent) -> impl Iterator<Item = (SlotRef, PartId)> {
    extent.cells.iter().enumerate().filter_map(|(slot, cell)| match cell {
        SlotState::Published(memory) => Some((memory.end().at.pack(), entry_id(extent.entry(slot as u32))?)),
        _ => None,
    })
}

/// Since when one of the slots of an extent has been in use whenever somebody looked.
fn busy_since(extent: &mut SlotExtent, search: u64, now: Instant) -> Option<Instant> {
    let cells = &extent.cells;
    let is_busy = |slot: &usize| match &cells[*slot] {
        SlotState::Reserved | SlotState::Leaving { .. } => true,
        SlotState::Published(memory) => memory.end().pins.load(Ordering::Relaxed) > 0,
        SlotState::Free | SlotState::Quarantined => false,
    };
    extent.busy.take_if(|busy| {
        busy.slots.retain(is_busy);
        busy.slots.is_empty() && (busy.search != search || now - busy.seen > SAME_SEARCH)
    });
    let first_look = || BusySlots { slots: (0..cells.len()).filter(is_busy).collect(), since: now, seen: now, search };
    let busy = extent.busy.get_or_insert_with(first_look);
    busy.seen = now;
    (!busy.slots.is_empty()).then_some(busy.since)
}
