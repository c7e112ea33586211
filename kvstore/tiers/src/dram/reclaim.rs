//! Selects the parts to evict if slots of one size are needed, but only other sizes or other tenants have free memory.
//!
//! There are two kinds of candidates: a run of neighbouring extents (with the holes between and beside them) in a file of
//! the same tenant, and a whole file, whose memory then goes into a new one. The candidate that costs the fewest live bytes is
//! chosen, but tenants with less than an equal share of the arena lose files last. If a slot size or a tenant was active in the last
//! two windows, it never loses its last extent.

use std::collections::BTreeSet;
use std::time::Instant;

use kvkeep_core::SlotRef;
use kvkeep_core::ids::{PartId, TenantId};

use super::ArenaConfig;
use super::file::{ArenaFile, SlotExtent, SlotState, slots_that_fit};
use super::file_orders::{self, NextFile};
use super::layout::entry_id;
use super::state::{AllocatorState, PROMISE};

/// Extents to empty, and the cost.
struct ReclaimCandidate {
    file: u16,
    starts: Vec<u32>,
    /// The whole file is emptied and removed.
    is_whole: bool,
    /// It belongs to a tenant with less than an equal share of the arena.
    is_within_share: bool,
    /// It is the latest small file of an active tenant, whose few parts are the newest ones.
    is_filling: bool,
    /// Nobody has begun to empty it. Candidates that are already being emptied come first.
    fresh: bool,
    /// For a whole file, multiplied by the number of such files that are needed.
    live_bytes: u64,
}

/// Chooses a candidate, stops reserving its slots, and returns its parts.
pub(super) fn candidates(
    state: &mut AllocatorState,
    config: &ArenaConfig,
    tenant: TenantId,
    units: u32,
    protected: &[TenantId],
    now: Instant,
) -> Vec<(SlotRef, PartId)> {
    state.roll_window(now);
    state.pressed = Some(state.window);
    let next = NextFile::of(state, config, tenant, units);
    let short_bytes = next.needed.saturating_sub(file_orders::available_bytes(state, config, tenant, now)).max(1);
    let mut places = Vec::from_iter(state.files_of(tenant).flat_map(|file| runs(state, file, units, now)));
    let may_go = |file: &&ArenaFile| match file.tenant {
        Some(owner) if owner == tenant => places.is_empty() && !file.could_hold(units),
        Some(owner) => !protected.contains(&owner),
        None => false,
    };
    let files = state.all_files().filter(may_go).filter(|file| !file.is_awaited(now));
    let files = Vec::from_iter(files.filter_map(|file| whole(state, config, file, short_bytes, tenant)));
    if files.iter().filter_map(|place| state.file(place.file)).map(ArenaFile::bytes).sum::<u64>() >= short_bytes {
        places.extend(files);
    }
    let best = places.into_iter().min_by_key(|p| (p.fresh, p.is_within_share, p.is_filling, p.live_bytes, p.is_whole));
    let Some(place) = best else { return Vec::new() };
    let until = now + PROMISE;
    if let Some(file) = state.file_mut(place.file) {
        if place.is_whole {
            file.leaving_for = Some((tenant, next.wanted));
        } else {
            file.promised = Some((units, until));
        }
    }
    let mut victims = Vec::new();
    for start in place.starts {
        state.drain(place.file, start, until);
        let extent = state.file(place.file).and_then(|f| f.extents.get(&start));
        if extent.is_some_and(SlotExtent::is_empty) {
            state.dissolve(place.file, start);
        } else if let Some(extent) = extent {
            victims.extend(extent.cells.iter().enumerate().filter_map(|(slot, cell)| match cell {
                SlotState::Published(memory) => Some((memory.end().at.pack(), entry_id(extent.entry(slot as u32))?)),
                _ => None,
            }));
        }
    }
    if place.is_whole && state.file(place.file).is_some_and(ArenaFile::is_empty) {
        state.retire_file(place.file, now);
    }
    victims
}

fn live_bytes(extent: &SlotExtent) -> u64 {
    u64::from(extent.live) * extent.shape.slot_bytes()
}

fn is_active(extent: &SlotExtent, window: u64) -> bool {
    extent.touched + 1 >= window
}

/// The shortest runs of extents of other sizes, from each extent on, that would make room for one slot.
fn runs(state: &AllocatorState, file: &ArenaFile, units: u32, now: Instant) -> Vec<ReclaimCandidate> {
    let mut places = Vec::new();
    if file.is_kept_from(units, now) {
        return places;
    }
    let extents: Vec<&SlotExtent> = file.extents.values().collect();
    for first in 0..extents.len() {
        let mut place = ReclaimCandidate {
            file: file.mapping.index,
            starts: Vec::new(),
            is_whole: false,
            is_within_share: false,
            is_filling: false,
            fresh: false,
            live_bytes: 0,
        };
        let mut sizes = BTreeSet::new();
        for extent in &extents[first..] {
            if extent.shape.slot_units == units || extent.quarantined > 0 {
                break;
            }
            place.starts.push(extent.shape.start);
            place.live_bytes += live_bytes(extent);
            place.fresh |= extent.draining.is_none();
            sizes.insert(extent.shape.slot_units);
            let (from, to) = (extents[first].shape.start, extent.shape.end());
            let (before, after) = file.holes.beside(from, to);
            if slots_that_fit(to - from + before + after, units) > 0 {
                if sizes.iter().all(|size| may_lose(state, file, *size, &place)) {
                    places.push(place);
                }
                break;
            }
        }
    }
    places
}

/// Whether all slot sizes of the file's tenant keep an extent without those of `place`, or do not need one.
fn may_lose(state: &AllocatorState, file: &ArenaFile, size: u32, place: &ReclaimCandidate) -> bool {
    let Some(domain) = file.tenant.and_then(|t| state.domains.get(&t)) else { return false };
    let of_size = || {
        let files = domain.files.iter().filter_map(|index| state.file(*index));
        files.flat_map(|f| f.extents.values().map(|e| (f.mapping.index, e))).filter(|(_, e)| e.shape.slot_units == size)
    };
    of_size().any(|(index, e)| e.draining.is_none() && (index != place.file || !place.starts.contains(&e.shape.start)))
        || !of_size().any(|(_, e)| e.live > 0 && is_active(e, state.window))
}

/// A whole file, if its tenant has an extent elsewhere or was not active.
fn whole(
    state: &AllocatorState,
    config: &ArenaConfig,
    file: &ArenaFile,
    short_bytes: u64,
    wanted_by: TenantId,
) -> Option<ReclaimCandidate> {
    let domain = state.domains.get(&file.tenant?)?;
    let for_another = file.leaving_for.is_some_and(|(t, _)| t != wanted_by);
    if for_another || file.extents.values().any(|e| e.quarantined > 0) {
        return None;
    }
    let index = file.mapping.index;
    let elsewhere = domain.files.iter().filter(|i| **i != index).filter_map(|i| state.file(*i));
    let floor = elsewhere.flat_map(|f| f.extents.values()).any(|e| e.live > 0 && e.draining.is_none());
    let active = file.extents.values().any(|e| e.live > 0 && is_active(e, state.window));
    (floor || !active).then(|| ReclaimCandidate {
        file: index,
        starts: file.extents.keys().copied().collect(),
        is_whole: true,
        is_within_share: domain.file_bytes < config.capacity_bytes / state.domains.len() as u64,
        is_filling: active && domain.files.last() == Some(&index) && file.bytes() < config.file_bytes() / 2,
        fresh: file.leaving_for.is_none(),
        live_bytes: file.extents.values().map(live_bytes).sum::<u64>() * short_bytes.div_ceil(file.bytes()),
    })
}
