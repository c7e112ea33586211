//! Quotas of tenants. The catalogue has them, so all nodes of a cluster do. Each node applies them to its own tiers.
//!
//! ```text
//! kvkeepctl ──> api ──> catalogue (raft group 0) ──> each node: `apply_quotas` ──> block store
//! ```

use std::sync::Arc;

use kvkeep_core::catalogue::CatalogueCommand;
use kvkeep_core::{Result, TenantQuota};

use super::namespaces::Namespaces;

impl Namespaces {
    /// Sets or removes the quota of a tenant, for all nodes of the cluster.
    ///
    /// # Errors
    /// `Unavailable` if another node is too old for quotas; as `Registry::apply`.
    pub(crate) async fn set_quota(&self, quota: TenantQuota) -> Result<()> {
        if let Some(cluster) = &self.cluster {
            cluster.check_commands(1)?;
        }
        self.catalogue.apply(CatalogueCommand::SetQuota(quota)).await?;
        tracing::info!(tenant = %quota.tenant, dram = quota.bytes[0], nvme = quota.bytes[1], "the quota of a tenant has changed");
        Ok(())
    }

    /// Applies the quotas in the catalogue to the blocks of this node, until it stops.
    pub(super) async fn apply_quotas(self: Arc<Self>) {
        let mut quotas = self.catalogue.quotas();
        loop {
            let current = quotas.borrow_and_update().clone();
            self.blocks.set_quotas(&current).await;
            tokio::select! {
                () = self.blocks.stopping().cancelled() => return,
                changed = quotas.changed() => if changed.is_err() { return },
            }
        }
    }
}
