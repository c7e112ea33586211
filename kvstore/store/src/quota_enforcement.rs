//! Brings tenants back within their quotas. Writes check the quota themselves, but a tenant can still be above it: several writes pass
//! the check at the same time, and blocks that are leased or not on NVMe yet cannot be evicted at the moment when a quota is lowered.

use std::sync::Arc;
use std::time::Duration;

use super::dram_eviction::DramEvictor;
use super::nvme_eviction::NvmeEvictor;
use super::quotas::{QuotaAccounts, QuotaUsage};
use super::tasks::Tasks;

const ENFORCE_EVERY: Duration = Duration::from_secs(1);

pub(super) struct QuotaEnforcer {
    quotas: Arc<QuotaAccounts>,
    dram: Arc<DramEvictor>,
    nvme: Arc<NvmeEvictor>,
}

impl QuotaEnforcer {
    pub(super) fn new(quotas: &Arc<QuotaAccounts>, dram: &Arc<DramEvictor>, nvme: &Arc<NvmeEvictor>) -> Arc<Self> {
        Arc::new(Self { quotas: Arc::clone(quotas), dram: Arc::clone(dram), nvme: Arc::clone(nvme) })
    }

    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        tasks.spawn(Arc::clone(self).keep_enforcing(tasks.clone()));
    }

    async fn keep_enforcing(self: Arc<Self>, tasks: Tasks) {
        while tasks.pause(ENFORCE_EVERY).await {
            self.enforce().await;
        }
    }

    /// Evicts what exceeds a quota, as far as it can be evicted.
    pub(super) async fn enforce(&self) {
        for QuotaUsage { quota, .. } in self.quotas.usage() {
            while self.dram.evict_own_dram(quota.tenant, 0) == Some(true) {
                tokio::task::yield_now().await;
            }
            // `status` warns about such a tenant.
            if let Err(error) = self.nvme.keep_nvme_quota(quota.tenant, 0).await {
                tracing::debug!(tenant = %quota.tenant, %error, "a tenant exceeds its quota on NVMe");
            }
        }
    }
}
