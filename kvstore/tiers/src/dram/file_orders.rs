//! How a tenant gets its next file, and how large that file is.
//!
//! Clients map whole files, so tenants cannot share one. A large tenant takes spare files, which have the full size and are
//! prepared in advance. A small one *orders* files that at most double its memory until it has that of one full file. Memory that belongs to no
//! tenant is *unassigned*, even if a spare file occupies it, because spare files give way to orders.

use std::time::Instant;

use kvkeep_core::ids::TenantId;

use super::ArenaConfig;
use super::file::{MIN_EXTENT_BYTES, file_bytes_for};
use super::memory::UNIT_BYTES;
use super::state::{AllocatorState, PROMISE};

/// The first file of a small tenant is this fraction of a full one.
const FIRST_FILE_SHARE: u64 = 512;
/// Small tenants also get spare files while that leaves at most this fraction of the arena unused in the files of tenants.
const UNUSED_SHARE: u64 = 8;

/// A file that a tenant waits for. Each tenant has at most one order.
pub(super) struct FileOrder {
    pub(super) tenant: TenantId,
    pub(super) bytes: u64,
    pub(super) is_begun: bool,
}

/// Unassigned memory that is kept for the tenant for which it was emptied.
struct KeptMemory {
    tenant: TenantId,
    bytes: u64,
    until: Instant,
}

/// The claims of tenants on unassigned memory.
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

    /// Claimed bytes that are not part of any file yet.
    pub(super) fn waiting_bytes(&self, now: Instant) -> u64 {
        let ordered = self.orders.iter().filter(|order| !order.is_begun).map(|order| order.bytes);
        ordered.chain(self.kept.iter().filter(|kept| now < kept.until).map(|kept| kept.bytes)).sum()
    }
}

/// The sizes that a tenant's next file can have, in bytes.
pub(super) struct NextFile {
    /// The size if there is enough memory.
    pub(super) wanted: u64,
    /// The size if memory is short.
    reduced: u64,
    /// The available memory without which the tenant gets no file.
    pub(super) needed: u64,
}

impl NextFile {
    /// The next file of a tenant that needs a slot of this many units.
    pub(super) fn of(state: &AllocatorState, config: &ArenaConfig, tenant: TenantId, units: u32) -> Self {
        let full = config.file_bytes();
        let first = (full / FIRST_FILE_SHARE).max(MIN_EXTENT_BYTES);
        let file_for = |bytes| file_bytes_for(bytes, units).next_multiple_of(config.file_unit_bytes).min(full);
        let domain = state.domains.get(&tenant);
        let held = domain.map_or(0, |domain| domain.file_bytes);
        let rest = full.saturating_sub(held);
        let is_large = rest < first.max(u64::from(units) * UNIT_BYTES as u64);
        // In a full arena, others lose parts for whatever stays unused in the new file.
        let growth = if state.is_pressed() { held / 4 } else { held };
        let wanted = if is_large { full } else { file_for(growth.min(full / 4).min(rest).max(first)) };
        // Without a slot of this size, the tenant cannot even replace its own parts, so any file helps.
        if domain.is_none_or(|domain| !domain.classes.contains_key(&units)) {
            let reduced = file_for(first);
            return Self { wanted, reduced, needed: reduced };
        }
        // Some memory stays for smaller tenants, each of which would otherwise have a large file emptied.
        let reduced = file_for((held.min(full) / 4).max(first)).min(wanted);
        Self { wanted, reduced, needed: (reduced + reduced / 2).min(wanted) }
    }

    fn bytes_within(&self, available: u64) -> Option<u64> {
        (available >= self.needed).then_some(if available >= self.wanted { self.wanted } else { self.reduced })
    }
}

/// The unassigned bytes that are neither ordered nor kept for another tenant.
pub(super) fn available_bytes(state: &AllocatorState, config: &ArenaConfig, tenant: TenantId, now: Instant) -> u64 {
    let ordered = state.claims.orders.iter().map(|order| order.bytes);
    let kept = state.claims.kept.iter().filter(|kept| kept.tenant != tenant && now < kept.until);
    let claimed: u64 = ordered.chain(kept.map(|kept| kept.bytes)).sum();
    config.capacity_bytes.saturating_sub(state.assigned_bytes + claimed)
}

/// Whether a tenant's next file is a spare one. While the system refuses new files, there are no others.
pub(super) fn takes_spares(
    state: &AllocatorState,
    config: &ArenaConfig,
    tenant: TenantId,
    units: u32,
    now: Instant,
) -> bool {
    let unused = state.assigned_bytes - state.used_bytes;
    state.domains.keys().all(|other| *other == tenant)
        || unused + config.file_bytes() <= config.capacity_bytes / UNUSED_SHARE
        || NextFile::of(state, config, tenant, units).wanted == config.file_bytes()
        || state.is_refused(now)
}

/// Orders a tenant's next file, for which empty files are removed if necessary. `false`: parts must be evicted first.
pub(super) fn order(
    state: &mut AllocatorState,
    config: &ArenaConfig,
    tenant: TenantId,
    units: u32,
    now: Instant,
) -> bool {
    loop {
        let next = NextFile::of(state, config, tenant, units);
        let bytes = next.bytes_within(available_bytes(state, config, tenant, now));
        let bytes = bytes.filter(|_| !state.is_refused(now) && state.free_index(0).is_some());
        if bytes != Some(next.wanted) && state.retire_empty_file(tenant, units, now) {
            continue;
        }
        let Some(bytes) = bytes else { return false };
        state.claims.take_kept(tenant);
        state.claims.orders.push(FileOrder { tenant, bytes, is_begun: false });
        return true;
    }
}
