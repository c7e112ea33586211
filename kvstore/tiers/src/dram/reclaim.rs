//! Selects the memory to empty if slots of one size are needed, but only other sizes or other tenants have free memory.
//!
//! There are two kinds of candidates: a run of neighbouring extents (with the holes between and beside them) in a file of
//! the same tenant, and a whole file, whose memory then goes into a new one. Their parts move to the free slots of their tenant, so the
//! best candidate is the one that leaves the fewest bytes without a slot, and then the one with the fewest bytes to move. Tenants with less
//! than an equal share of the arena lose files last. If a slot size or a tenant was active in the last two windows, it keeps its last extent,
//! unless a much smaller tenant, or the owner of an unused quota, has no other choice.

use std::collections::BTreeSet;
use std::time::Instant;

use kvkeep_core::ids::TenantId;

use super::ArenaConfig;
use super::file::{ArenaFile, SlotExtent, slots_that_fit};
use super::file_orders::{self, NextFile};
use super::state::{AllocatorState, PROMISE};

/// An active tenant can lose its last file to one that holds at most this fraction of the file's size.
const MUCH_SMALLER: u64 = 4;

/// What quotas mean for a search.
#[derive(Debug, Default)]
pub struct QuotaRights {
    /// These tenants lose nothing to others.
    pub protected: Vec<TenantId>,
    /// The memory is guaranteed to the tenant that asks for it.
    pub is_guaranteed: bool,
}

/// Extents to empty, and the cost.
#[derive(Debug)]
pub struct ReclaimCandidate {
    /// The tenant of their parts.
    pub owner: TenantId,
    /// Nobody has begun to empty it. Candidates that are already being emptied come first.
    pub is_fresh: bool,
    file: u16,
    nonce: u64,
    /// The first units of the extents. `None`: the whole file is emptied and removed.
    starts: Option<Vec<u32>>,
    /// It is the only file of an active tenant.
    is_last: bool,
    /// It belongs to a tenant with less than an equal share of the arena.
    is_within_share: bool,
    /// It is the latest small file of an active tenant, whose few parts are the newest ones.
    is_filling: bool,
    /// The bytes for which the other files of the owner have no room. For a whole file, this and the next value are multiplied by the
    /// number of such files that are needed.
    lost_bytes: u64,
    live_bytes: u64,
}

impl ReclaimCandidate {
    /// Whether an extent of the file with this index is to be emptied.
    pub(super) fn includes(&self, index: u16, start: u32) -> bool {
        index == self.file && self.starts.as_ref().is_none_or(|starts| starts.contains(&start))
    }

    /// Whether the file with this index cannot take the parts in new extents.
    pub(super) fn is_in(&self, index: u16) -> bool {
        index == self.file
    }

    /// Its extents. There are none if the file was removed since the candidate was found.
    pub(super) fn extents<'a>(&self, state: &'a mut AllocatorState) -> impl Iterator<Item = &'a mut SlotExtent> {
        let file = state.file_mut(self.file).filter(|file| file.nonce == self.nonce);
        let extents = file.into_iter().flat_map(|file| file.extents.values_mut());
        extents.filter(|extent| self.includes(self.file, extent.shape.start))
    }

    /// Stops reserving its slots, and keeps its memory for slots of this tenant and size. `false`: it is gone, or meant for another tenant.
    pub(super) fn begin(
        &self,
        state: &mut AllocatorState,
        config: &ArenaConfig,
        tenant: TenantId,
        units: u32,
        now: Instant,
    ) -> bool {
        let wanted = NextFile::of(state, config, tenant, units).wanted;
        let until = now + PROMISE;
        let file = state.file_mut(self.file).filter(|file| file.nonce == self.nonce);
        let Some(file) = file.filter(|file| file.leaving_for.is_none_or(|(other, _)| other == tenant)) else {
            return false;
        };
        match self.starts {
            None => file.leaving_for = Some((tenant, wanted)),
            Some(_) => file.promised = Some((units, until)),
        }
        for start in Vec::from_iter(self.extents(state).map(|extent| extent.shape.start)) {
            state.drain(self.file, start, until);
            state.dissolve(self.file, start);
        }
        if self.starts.is_none() {
            state.retire_file(self.file, now);
        }
        true
    }
}

/// All candidates, best first.
pub(super) fn candidates(
    state: &mut AllocatorState,
    config: &ArenaConfig,
    tenant: TenantId,
    units: u32,
    rights: &QuotaRights,
    now: Instant,
) -> Vec<ReclaimCandidate> {
    state.roll_window(now);
    state.pressed = Some(state.window);
    let next = NextFile::of(state, config, tenant, units);
    let short_bytes = next.needed.saturating_sub(file_orders::available_bytes(state, config, tenant, now)).max(1);
    let mut places = Vec::from_iter(state.files_of(tenant).flat_map(|file| runs(state, file, units, now)));
    let may_go = |file: &&ArenaFile| match file.tenant {
        Some(owner) if owner == tenant => places.is_empty() && !file.could_hold(units),
        Some(owner) => !rights.protected.contains(&owner),
        None => false,
    };
    let files = state.all_files().filter(may_go).filter(|file| !file.is_awaited(now));
    let held = state.domains.get(&tenant).map_or(0, |domain| domain.file_bytes);
    let may_take = |file: &ArenaFile, place: &ReclaimCandidate| {
        !place.is_last || rights.is_guaranteed || held <= file.bytes() / MUCH_SMALLER
    };
    let files =
        files.filter_map(|file| whole(state, config, file, short_bytes, tenant).filter(|place| may_take(file, place)));
    let files = Vec::from_iter(files);
    if files.iter().filter_map(|place| state.file(place.file)).map(ArenaFile::bytes).sum::<u64>() >= short_bytes {
        places.extend(files);
    }
    places.sort_by_key(|p| {
        (p.is_fresh, p.is_last, p.is_within_share, p.is_filling, p.lost_bytes, p.live_bytes, p.starts.is_none())
    });
    places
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
    let Some(owner) = file.tenant.filter(|_| !file.is_kept_from(units, now)) else { return places };
    let extents: Vec<&SlotExtent> = file.extents.values().collect();
    for first in 0..extents.len() {
        let mut place = ReclaimCandidate {
            owner,
            is_fresh: false,
            file: file.mapping.index,
            nonce: file.nonce,
            starts: Some(Vec::new()),
            is_last: false,
            is_within_share: false,
            is_filling: false,
            lost_bytes: 0,
            live_bytes: 0,
        };
        let mut sizes = BTreeSet::new();
        for extent in &extents[first..] {
            if extent.shape.slot_units == units || extent.quarantined > 0 {
                break;
            }
            place.starts.get_or_insert_default().push(extent.shape.start);
            place.live_bytes += live_bytes(extent);
            place.is_fresh |= extent.draining.is_none();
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
    of_size().any(|(index, e)| e.draining.is_none() && !place.includes(index, e.shape.start))
        || !of_size().any(|(_, e)| e.live > 0 && is_active(e, state.window))
}

/// A whole file, unless it has bad memory or is being emptied for another tenant.
fn whole(
    state: &AllocatorState,
    config: &ArenaConfig,
    file: &ArenaFile,
    short_bytes: u64,
    wanted_by: TenantId,
) -> Option<ReclaimCandidate> {
    let owner = file.tenant?;
    let domain = state.domains.get(&owner)?;
    let for_another = file.leaving_for.is_some_and(|(t, _)| t != wanted_by);
    if for_another || file.extents.values().any(|e| e.quarantined > 0) {
        return None;
    }
    let index = file.mapping.index;
    let elsewhere = domain.files.iter().filter(|i| **i != index).filter_map(|i| state.file(*i));
    let floor = elsewhere.flat_map(|f| f.extents.values()).any(|e| e.live > 0 && e.draining.is_none());
    let active = file.extents.values().any(|e| e.live > 0 && is_active(e, state.window));
    let count = short_bytes.div_ceil(file.bytes());
    let used = file.extents.values().map(live_bytes).sum::<u64>();
    Some(ReclaimCandidate {
        owner,
        is_fresh: file.leaving_for.is_none(),
        file: index,
        nonce: file.nonce,
        starts: None,
        is_last: active && !floor,
        is_within_share: domain.file_bytes < config.capacity_bytes / state.domains.len() as u64,
        is_filling: active && domain.files.last() == Some(&index) && file.bytes() < config.file_bytes() / 2,
        lost_bytes: domain.used_bytes.saturating_sub(domain.file_bytes - file.bytes()).min(used) * count,
        live_bytes: used * count,
    })
}
