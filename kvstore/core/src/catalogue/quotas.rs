//! Quotas of tenants in the catalogue. All nodes of a cluster have them, and each node applies them to its own tiers.

use crate::directory::{MAX_QUOTAS, TenantQuota};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::TenantId;

use super::{Catalogue, CatalogueOutcome};

/// Smallest quota, in bytes. A smaller number is probably one without its unit.
const MIN_QUOTA_BYTES: u64 = 1 << 20;

impl Catalogue {
    /// The quotas of all tenants that have one.
    pub fn quotas(&self) -> impl Iterator<Item = &TenantQuota> {
        self.quotas.values()
    }

    /// The quota of a tenant.
    pub fn quota(&self, tenant: TenantId) -> Option<&TenantQuota> {
        self.quotas.get(&tenant)
    }

    pub(super) fn find_quota(&self, quota: &TenantQuota) -> Result<Option<CatalogueOutcome>> {
        self.check_tenant(quota.tenant)?;
        if let Some(bytes) = quota.bytes.into_iter().flatten().find(|bytes| *bytes < MIN_QUOTA_BYTES) {
            return Err(Error::new(ErrorKind::InvalidArgument, "a quota has at least 1 MiB").with("bytes", bytes));
        }
        let known = self.quotas.get(&quota.tenant);
        if known.is_none() && quota.is_set() && self.quotas.len() >= MAX_QUOTAS {
            let message =
                "too many tenants have a quota: remove one (kvkeep tenant set-quota NAME --dram none --nvme none)";
            return Err(Error::new(ErrorKind::TooLarge, message).with("max_quotas", MAX_QUOTAS));
        }
        let is_same = known.map_or(!quota.is_set(), |known| known == quota);
        Ok(is_same.then_some(CatalogueOutcome::Quota(quota.tenant)))
    }

    pub(super) fn set_quota(&mut self, quota: TenantQuota) {
        if quota.is_set() {
            self.quotas.insert(quota.tenant, quota);
        } else {
            self.quotas.remove(&quota.tenant);
        }
    }
}
