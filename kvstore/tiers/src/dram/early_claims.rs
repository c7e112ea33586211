//! Gives spare files to a tenant before it needs them, so that its GPUs can page-lock them in advance. A client may only open the
//! files of its tenant, since it could otherwise read what another one stores there later.
//!
//! A claimed file still counts as prepared memory until it is used, so claims do not make an idle arena grow to its capacity. Like any
//! empty file, it is removed as soon as another tenant needs the memory.

use std::time::Instant;

use kvkeep_core::ids::TenantId;

use super::arena::Arena;
use super::file::ArenaFile;
use super::file_orders;
use super::state::SPARE_FILES;

/// The part of the arena that quotas leave to a tenant.
#[derive(Clone, Debug)]
pub struct ArenaShare {
    /// The tenant.
    pub tenant: TenantId,
    /// Its quota, or else what all tenants without one have together.
    pub bytes: u64,
    /// The tenants with a quota.
    pub owners: Vec<TenantId>,
}

impl ArenaShare {
    /// Assigns spare files to the tenant, within an equal part of the share, until it has as much unused memory as the arena prepares.
    pub fn claim_spares(&self, arena: &Arena) {
        let shared = arena.shared();
        let config = arena.config();
        let now = Instant::now();
        let mut state = shared.state.lock();
        let has_quota = |tenant: &TenantId| self.owners.contains(tenant);
        let is_rival = |other: &&TenantId| **other != self.tenant && !has_quota(other) && !has_quota(&self.tenant);
        let max_bytes = self.bytes / (1 + state.domains.keys().filter(is_rival).count() as u64);
        let max_unused = config.ready_bytes.max(SPARE_FILES as u64 * config.file_bytes());
        let mut unused: u64 = state.files_of(self.tenant).filter(|file| file.is_unused()).map(ArenaFile::bytes).sum();
        while unused < max_unused && !state.closed {
            let held = state.domains.get(&self.tenant).map_or(0, |domain| domain.file_bytes);
            let room =
                file_orders::available_bytes(&state, config, self.tenant, now).min(max_bytes.saturating_sub(held));
            let Some(bytes) = state.assign_spare(self.tenant, |file| file.bytes() <= room) else { break };
            unused += bytes;
        }
        // Puts that begin to use a claimed file do not wake the threads that prepare the next one.
        shared.wake.notify_one();
    }
}
