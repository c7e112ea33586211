//! [`TenantShares`]: counts what the tenants use of something limited, so that none of them can take all of it.

use std::collections::HashMap;
use std::sync::Arc;

use kvkeep_core::TenantId;
use kvkeep_turns::is_within_share;
use parking_lot::Mutex;

/// The amount that each tenant uses.
#[derive(Debug, Default)]
pub struct TenantShares(Mutex<HashMap<TenantId, u64>>);

/// An amount that counts until this value is dropped.
#[derive(Debug)]
pub struct TakenShare {
    shares: Arc<TenantShares>,
    tenant: TenantId,
    amount: u64,
}

impl TenantShares {
    /// The amount of all tenants together.
    pub fn total(&self) -> u64 {
        self.0.lock().values().sum()
    }

    /// `None`: all tenants together would have more than `max`, or this one more than its share of what the others leave.
    pub fn take(self: &Arc<Self>, tenant: TenantId, amount: u64, max: u64) -> Option<TakenShare> {
        let mut of_tenant = self.0.lock();
        let all = of_tenant.values().sum::<u64>();
        let own = of_tenant.get(&tenant).copied().unwrap_or(0);
        if amount > TenantId::max_share(max) || !is_within_share(own, amount, max.saturating_sub(all)) {
            return None;
        }
        of_tenant.insert(tenant, own + amount);
        Some(TakenShare { shares: Arc::clone(self), tenant, amount })
    }
}

impl Drop for TakenShare {
    fn drop(&mut self) {
        let mut of_tenant = self.shares.0.lock();
        match of_tenant.get(&self.tenant).map_or(0, |amount| amount - self.amount) {
            0 => of_tenant.remove(&self.tenant),
            left => of_tenant.insert(self.tenant, left),
        };
    }
}
