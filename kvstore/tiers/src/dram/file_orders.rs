//! How a tenant gets its next file of the arena, and how large that file is.
//!
//! A *part* is the share of a block that one group of layers on one rank stores, and a *slot* is the place for one part in a file. A
//! tenant's *domain* consists of all its files and slots.
//!
//! Clients map whole files, so tenants cannot share one, and whatever a tenant leaves unused in its files is lost to the others. Files
//! therefore grow with their tenant. A *large* tenant, which holds about one *full* file's worth of memory or more, takes *spare* files,
//! which have the full size and are prepared in advance. A *small* one *orders* a smaller file and waits until it is created, unless a
//! spare one would harm nobody ([`may_take_spare`]).
//!
//! With full files of 1 GiB and slots of 1 MiB, [`NextFile::for_demand`] gives these sizes, in MiB and without the files' metadata:
//!
//! ```text
//! held  wanted  reduced  needed
//!    0       2        2       2   the first file is 1/512 of a full one
//!   16      16        4       6   each further one doubles the tenant's memory,
//!  512     256      128     192   but is at most a quarter of a full one,
//! 1000      24       24      24   and at most completes the memory of a full one
//! 1024    1024      256     384   the tenant is large
//! ```
//!
//! So a tenant that holds 16 MiB gets 16 MiB more if that much is available, 4 MiB if at least 6 MiB are, and otherwise nothing until
//! parts have been evicted. Memory is *available* if it belongs to no tenant and nobody else has claimed it. That includes the memory of
//! spare files, because they give way to orders.
//!
//! A large tenant orders too if it can take no spare file and none is being prepared, as in a nearly full arena. It then gets the reduced
//! size if the available memory lies between `needed` and a full file.
//!
//! The arena is *pressed* if a reservation has found no room in the current or the previous `state::WINDOW`, so within the last minute or
//! two. A small tenant then wants only a quarter of its memory. Since that is already its reduced size, all three sizes are equal if it
//! has slots of this size: 4 MiB instead of 16, 4 and 6 in the second row.
//!
//! Invariants: `0 < reduced <= needed <= wanted <= full`, so an order never exceeds the available memory. A tenant has at most one order.

use std::time::Instant;

use kvkeep_core::ids::TenantId;

use super::ArenaConfig;
use super::file::{MIN_EXTENT_BYTES, file_bytes_for};
use super::memory::UNIT_BYTES;
use super::state::{AllocatorState, PROMISE};

/// The first file of a tenant is a full one divided by this. No later file is smaller.
const FIRST_FILE_DIVISOR: u64 = 512;
/// The files of a small tenant are at most a full one divided by this.
const SMALL_FILE_DIVISOR: u64 = 4;
/// In a pressed arena, a small tenant grows by its memory divided by this instead of doubling it, because other tenants then lose parts
/// for whatever stays unused in the new file.
const PRESSED_GROWTH_DIVISOR: u64 = 4;
/// A reduced file is the tenant's memory, counted up to one full file, divided by this.
const REDUCED_FILE_DIVISOR: u64 = 4;
/// A reduced file must leave its own size divided by this available. That remainder serves smaller tenants, for each of which a large file
/// would otherwise be emptied.
const REMAINDER_DIVISOR: u64 = 2;
/// Small tenants get spare files as long as the unused memory in the files of all tenants stays within the arena divided by this.
const UNUSED_DIVISOR: u64 = 8;

/// A file that a tenant waits for. Each tenant has at most one order.
pub(super) struct FileOrder {
    pub(super) tenant: TenantId,
    pub(super) bytes: u64,
    /// The file is being created.
    pub(super) is_begun: bool,
}

/// Memory without a tenant that is kept, for a limited time, for the tenant for which it was emptied.
struct KeptMemory {
    tenant: TenantId,
    bytes: u64,
    until: Instant,
}

/// The claims of tenants on memory that belongs to none of them.
#[derive(Default)]
pub(super) struct Claims {
    pub(super) orders: Vec<FileOrder>,
    kept: Vec<KeptMemory>,
}

impl Claims {
    /// Keeps `bytes` more for a tenant, up to `max_bytes` in total.
    pub(super) fn keep(&mut self, tenant: TenantId, bytes: u64, max_bytes: u64, now: Instant) {
        self.kept.retain(|kept| now < kept.until);
        let bytes = (self.take_kept(tenant) + bytes).min(max_bytes);
        self.kept.push(KeptMemory { tenant, bytes, until: now + PROMISE });
    }

    /// Stops keeping memory for a tenant, and returns how much it was.
    pub(super) fn take_kept(&mut self, tenant: TenantId) -> u64 {
        self.kept.extract_if(.., |kept| kept.tenant == tenant).map(|kept| kept.bytes).sum()
    }

    pub(super) fn has_order(&self, tenant: TenantId) -> bool {
        self.orders.iter().any(|order| order.tenant == tenant)
    }

    /// Claimed bytes that are not part of any file yet. Callers add them to the state's `file_bytes`, which includes begun orders.
    pub(super) fn waiting_bytes(&self, now: Instant) -> u64 {
        let ordered = self.orders.iter().filter(|order| !order.is_begun).map(|order| order.bytes);
        ordered.chain(self.kept.iter().filter(|kept| now < kept.until).map(|kept| kept.bytes)).sum()
    }
}

/// What the size of a tenant's next file depends on.
#[derive(Clone, Copy, Debug)]
struct FileDemand {
    full_bytes: u64,
    /// The size of each file is a multiple of this.
    file_unit_bytes: u64,
    /// A reservation has found no room within the last minute or two.
    is_pressed: bool,
    /// The size of all files that the tenant has.
    held_bytes: u64,
    /// The size of the slot that it needs, in units of [`UNIT_BYTES`].
    slot_units: u32,
    /// It already has slots of this size.
    has_such_slots: bool,
}

impl FileDemand {
    /// Returns the size of a file for the slots that fit into `bytes`, and at least for one. It includes their metadata.
    fn file_for(self, bytes: u64) -> u64 {
        file_bytes_for(bytes, self.slot_units).next_multiple_of(self.file_unit_bytes).min(self.full_bytes)
    }

    fn first_file_bytes(self) -> u64 {
        (self.full_bytes / FIRST_FILE_DIVISOR).max(MIN_EXTENT_BYTES)
    }

    fn wanted_bytes(self) -> u64 {
        let slot_bytes = u64::from(self.slot_units) * UNIT_BYTES as u64;
        let missing_to_full = self.full_bytes.saturating_sub(self.held_bytes);
        // What is missing to one full file's worth would not make a file of its own.
        let is_large = missing_to_full < self.first_file_bytes().max(slot_bytes);
        if is_large {
            return self.full_bytes;
        }
        let growth = if self.is_pressed { self.held_bytes / PRESSED_GROWTH_DIVISOR } else { self.held_bytes };
        let max_growth = (self.full_bytes / SMALL_FILE_DIVISOR).min(missing_to_full);
        self.file_for(growth.min(max_growth).max(self.first_file_bytes()))
    }
}

/// The sizes that a tenant's next file can have, in bytes.
#[derive(Debug)]
pub(super) struct NextFile {
    /// The size if that much memory is available.
    pub(super) wanted: u64,
    /// The size if less is.
    reduced: u64,
    /// The available memory without which the tenant gets no file.
    pub(super) needed: u64,
}

impl NextFile {
    /// The next file of a tenant that needs a slot of this many units.
    pub(super) fn of(state: &AllocatorState, config: &ArenaConfig, tenant: TenantId, units: u32) -> Self {
        let domain = state.domains.get(&tenant);
        Self::for_demand(FileDemand {
            full_bytes: config.file_bytes(),
            file_unit_bytes: config.file_unit_bytes,
            is_pressed: state.is_pressed(),
            held_bytes: domain.map_or(0, |domain| domain.file_bytes),
            slot_units: units,
            has_such_slots: domain.is_some_and(|domain| domain.classes.contains_key(&units)),
        })
    }

    fn for_demand(demand: FileDemand) -> Self {
        let wanted = demand.wanted_bytes();
        let next = if demand.has_such_slots {
            let growth = demand.held_bytes.min(demand.full_bytes) / REDUCED_FILE_DIVISOR;
            let reduced = demand.file_for(growth.max(demand.first_file_bytes())).min(wanted);
            let remainder = reduced / REMAINDER_DIVISOR;
            Self { wanted, reduced, needed: (reduced + remainder).min(wanted) }
        } else {
            // Without a slot of this size, the tenant cannot even replace its own parts, so it takes the smallest file and leaves no
            // remainder.
            let reduced = demand.file_for(demand.first_file_bytes());
            Self { wanted, reduced, needed: reduced }
        };
        debug_assert!(0 < next.reduced && next.reduced <= next.needed, "{next:?} for {demand:?}");
        debug_assert!(next.needed <= next.wanted && next.wanted <= demand.full_bytes, "{next:?} for {demand:?}");
        next
    }

    /// Returns the size to order, or `None` if too little memory is available.
    fn bytes_within(&self, available: u64) -> Option<u64> {
        if available >= self.wanted {
            Some(self.wanted)
        } else if available >= self.needed {
            Some(self.reduced)
        } else {
            None
        }
    }
}

/// What decides between a spare file and an ordered one.
#[derive(Clone, Copy, Debug)]
struct SpareFacts {
    capacity_bytes: u64,
    full_bytes: u64,
    /// The memory in the files of all tenants that holds no part.
    unused_bytes: u64,
    /// [`NextFile::wanted`] of this tenant.
    wanted_bytes: u64,
    is_only_tenant: bool,
    /// The operating system has just refused a new file, so an order would fail too.
    are_files_refused: bool,
}

fn may_take_spare(facts: SpareFacts) -> bool {
    let wants_full_file = facts.wanted_bytes == facts.full_bytes;
    let is_waste_affordable = facts.unused_bytes + facts.full_bytes <= facts.capacity_bytes / UNUSED_DIVISOR;
    wants_full_file || facts.is_only_tenant || is_waste_affordable || facts.are_files_refused
}

/// The bytes that belong to no tenant, and are neither ordered nor kept for another tenant.
///
/// Begun orders count too, because `assigned_bytes` includes a file only once its tenant has received it.
pub(super) fn available_bytes(state: &AllocatorState, config: &ArenaConfig, tenant: TenantId, now: Instant) -> u64 {
    let ordered = state.claims.orders.iter().map(|order| order.bytes);
    let kept = state.claims.kept.iter().filter(|kept| kept.tenant != tenant && now < kept.until);
    let claimed: u64 = ordered.chain(kept.map(|kept| kept.bytes)).sum();
    config.capacity_bytes.saturating_sub(state.assigned_bytes + claimed)
}

/// Whether a tenant's next file is a spare one.
pub(super) fn takes_spares(
    state: &AllocatorState,
    config: &ArenaConfig,
    tenant: TenantId,
    units: u32,
    now: Instant,
) -> bool {
    may_take_spare(SpareFacts {
        capacity_bytes: config.capacity_bytes,
        full_bytes: config.file_bytes(),
        unused_bytes: state.assigned_bytes - state.used_bytes,
        wanted_bytes: NextFile::of(state, config, tenant, units).wanted,
        is_only_tenant: state.domains.keys().all(|other| *other == tenant),
        are_files_refused: state.is_refused(now),
    })
}

/// Orders the next file of a tenant that has no order yet. `false`: parts must be evicted first.
pub(super) fn order(
    state: &mut AllocatorState,
    config: &ArenaConfig,
    tenant: TenantId,
    units: u32,
    now: Instant,
) -> bool {
    debug_assert!(!state.claims.has_order(tenant), "a tenant has at most one order");
    loop {
        let next = NextFile::of(state, config, tenant, units);
        let available = available_bytes(state, config, tenant, now);
        // The arena has a limited number of indices for files. Any free one will do, so the search begins at 0.
        let can_create_file = !state.is_refused(now) && state.free_index(0).is_some();
        let bytes = if can_create_file { next.bytes_within(available) } else { None };
        // Removing an empty file costs no parts, so that comes before settling for a reduced file or for none. The file is another
        // tenant's, or one of this tenant that is too small for the slot.
        if bytes != Some(next.wanted) && state.retire_empty_file(tenant, units, now) {
            continue;
        }
        let Some(bytes) = bytes else { return false };
        debug_assert!(bytes <= available, "an order of {bytes} bytes exceeds the {available} available ones");
        // The order takes the place of the memory that was kept for it.
        state.claims.take_kept(tenant);
        state.claims.orders.push(FileOrder { tenant, bytes, is_begun: false });
        return true;
    }
}

#[cfg(test)]
mod tests;
