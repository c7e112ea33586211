//! Divides a limit of memory among instances and tenants, so that those who take and never give back leave some of it to the others.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;

use kvkeep_core::{InstanceId, TenantId};

use super::Caller;

/// A tenant with at most one of this many equal shares of the limit has taken little.
const SMALL_SHARE: u64 = 16;

/// How much of a limit each client has taken.
#[derive(Debug)]
pub(super) struct ClientShares {
    of_instance: HashMap<InstanceId, u64>,
    of_tenant: HashMap<TenantId, u64>,
    used: u64,
    max: u64,
}

impl ClientShares {
    pub(super) fn new(max: u64) -> Self {
        Self { of_instance: HashMap::new(), of_tenant: HashMap::new(), used: 0, max }
    }

    pub(super) fn max(&self) -> u64 {
        self.max
    }

    pub(super) fn of_tenant(&self, tenant: TenantId) -> u64 {
        self.of_tenant.get(&tenant).copied().unwrap_or(0)
    }

    /// Whether an instance may take this amount. It may have at most as much as remains for the others, and all instances of a tenant
    /// together at most [`TenantId::max_share`], unless this is all that they have. The last part of the limit is only for tenants that
    /// have taken little.
    pub(super) fn has_room(&self, caller: Caller, amount: u64) -> bool {
        let Some(left) = self.max.checked_sub(self.used.saturating_add(amount)) else { return false };
        let own = self.of_instance.get(&caller.instance).copied().unwrap_or(0);
        let of_tenant = self.of_tenant(caller.tenant);
        let max_share = TenantId::max_share(self.max);
        let max = if self.used + amount > max_share { self.max / SMALL_SHARE } else { max_share };
        (own == 0 || own + amount <= left) && (of_tenant == 0 || of_tenant + amount <= max)
    }

    pub(super) fn take(&mut self, caller: Caller, amount: u64) {
        if amount > 0 {
            *self.of_instance.entry(caller.instance).or_default() += amount;
            *self.of_tenant.entry(caller.tenant).or_default() += amount;
            self.used += amount;
        }
    }

    pub(super) fn give_back(&mut self, caller: Caller, amount: u64) {
        subtract(&mut self.of_instance, caller.instance, amount);
        subtract(&mut self.of_tenant, caller.tenant, amount);
        self.used -= amount;
    }
}

/// Lowers a sum, and removes it when it reaches zero.
pub(super) fn subtract<K: Eq + Hash>(sums: &mut HashMap<K, u64>, of: K, amount: u64) {
    if let Entry::Occupied(mut entry) = sums.entry(of) {
        *entry.get_mut() -= amount;
        if *entry.get() == 0 {
            entry.remove();
        }
    }
}
