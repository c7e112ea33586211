//! Usage of the arena.

use std::sync::atomic::Ordering;
use std::time::Instant;

use kvkeep_core::ids::TenantId;

use super::memory::UNIT_BYTES;
use super::shared::ArenaShared;

/// Bytes that are free but cannot be used for the current reservations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stranded {
    /// Unused bytes at the end of slots that are in use.
    pub rounding: u64,
    /// Holes in files of tenants that are too small for the smallest slot of the tenant.
    pub holes: u64,
    /// Slots that were unused for a minute while reservations of other sizes or tenants failed.
    pub idle: u64,
}

impl Stranded {
    /// The sum, in bytes: `arena_stranded_bytes`.
    pub fn total(&self) -> u64 {
        self.rounding + self.holes + self.idle
    }
}

/// Usage of one tenant. All values are bytes, except where noted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TenantUsage {
    /// The tenant.
    pub tenant: TenantId,
    /// Number of its files.
    pub files: u64,
    /// Size of its slots in use.
    pub used_bytes: u64,
    /// Number of published parts.
    pub parts: u64,
}

/// The values of [`ArenaUsage`] that decide about eviction, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArenaSpace {
    /// Maximum size of the arena.
    pub capacity_bytes: u64,
    /// Capacity that is neither used nor quarantined nor metadata, allocated or not.
    pub free_bytes: u64,
    /// Slots that are reserved and not published yet.
    pub reserved_bytes: u64,
}

/// Usage at one moment. All values are bytes, except where noted.
///
/// `file_bytes = building_bytes + metadata_bytes + used_bytes + quarantined_bytes + free_slot_bytes + hole_bytes`, and
/// `capacity_bytes = metadata_bytes + used_bytes + quarantined_bytes + free_bytes`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArenaUsage {
    /// Maximum size of the arena.
    pub capacity_bytes: u64,
    /// Number of files.
    pub files: u64,
    /// Size of all files, including those that are being created.
    pub file_bytes: u64,
    /// Size of the files that are being created or removed.
    pub building_bytes: u64,
    /// Headers and slot tables.
    pub metadata_bytes: u64,
    /// Slots that are reserved, published, or freed but still pinned.
    pub used_bytes: u64,
    /// Payloads in these slots.
    pub payload_bytes: u64,
    /// Slots that are reserved and not published yet.
    pub reserved_bytes: u64,
    /// Capacity that is neither used nor quarantined nor metadata, allocated or not.
    pub free_bytes: u64,
    /// Free slots.
    pub free_slot_bytes: u64,
    /// Memory that is not divided into slots yet, including spare files.
    pub hole_bytes: u64,
    /// Bytes that cannot be used at the moment.
    pub stranded: Stranded,
    /// Slots that are being read.
    pub pinned_bytes: u64,
    /// Slots whose memory returned wrong bytes.
    pub quarantined_bytes: u64,
    /// Number of published parts.
    pub parts: u64,
    /// How often the system refused a file.
    pub grow_failures: u64,
    /// Usage by tenant, ordered by id.
    pub tenants: Vec<TenantUsage>,
}

pub(super) fn usage(shared: &ArenaShared, now: Instant) -> ArenaUsage {
    let unit = UNIT_BYTES as u64;
    let mut state = shared.state.lock();
    state.roll_window(now);
    let mut out = ArenaUsage {
        capacity_bytes: shared.config.capacity_bytes,
        file_bytes: state.file_bytes,
        building_bytes: state.file_bytes,
        metadata_bytes: state.metadata_bytes,
        used_bytes: state.used_bytes,
        payload_bytes: state.payload_bytes,
        reserved_bytes: state.in_flight.iter().sum(),
        free_bytes: state.free_bytes(&shared.config),
        pinned_bytes: state.all_files().map(|file| file.pinned_bytes.load(Ordering::Relaxed)).sum(),
        quarantined_bytes: state.quarantined_bytes,
        grow_failures: state.grow_failures,
        ..ArenaUsage::default()
    };
    let pressed = state.is_pressed();
    for file in state.all_files() {
        out.files += 1;
        out.building_bytes -= file.bytes();
        let smallest = file.tenant.and_then(|t| state.domains.get(&t)?.classes.keys().next().copied());
        for (_, hole) in file.holes.iter() {
            let bytes = u64::from(hole) * unit;
            out.hole_bytes += bytes;
            if smallest.is_some_and(|units| super::file::slots_that_fit(hole, units) == 0) {
                out.stranded.holes += bytes;
            }
        }
    }
    for (tenant, domain) in &state.domains {
        out.parts += domain.parts;
        out.tenants.push(TenantUsage {
            tenant: *tenant,
            files: domain.files.len() as u64,
            used_bytes: domain.used_bytes,
            parts: domain.parts,
        });
        for (units, class) in &domain.classes {
            let slot_bytes = u64::from(*units) * unit;
            out.free_slot_bytes += class.free * slot_bytes;
            if pressed {
                out.stranded.idle += class.idle() * slot_bytes;
            }
        }
    }
    out.stranded.rounding = out.used_bytes - out.payload_bytes;
    out.tenants.sort_unstable_by_key(|t| t.tenant);
    out
}
