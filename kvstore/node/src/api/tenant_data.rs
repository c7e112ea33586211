//! Finds and destroys all that a tenant has stored, in the cluster and in the archive.
//!
//! Each namespace is removed by itself, as [`Removals`] does it for a client. That keeps no further state, so after an interruption
//! the next call finds what is left.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_archive::{ArchivePage, Scope};
use kvkeep_core::{Error, ErrorKind, NamespaceId, Result, TenantId};
use kvkeep_store::namespaces::{SYSTEM_PREFIX, Views};
use tokio::time::Instant;

use super::continued;
use crate::archive::{ArchiveTier, Removals};

/// Maximum number of namespaces that are removed at the same time.
const MAX_REMOVING: usize = 16;

/// The data of one tenant.
pub(super) struct TenantData<'a> {
    pub name: &'a str,
    /// `None`: only the archive can have this tenant.
    pub id: Option<TenantId>,
    pub views: &'a Views,
    pub removals: &'a Arc<Removals>,
    pub archive: Option<&'a ArchiveTier>,
    /// The end of all waits for the archive.
    pub until: Instant,
}

impl TenantData<'_> {
    /// Fails with `Conflict` if the tenant has a namespace. Any of them can hold the last copy of something, because this node does
    /// not know the durable blocks of the others.
    pub async fn check_empty(&self) -> Result<()> {
        let mut namespaces = self.namespaces().len();
        if let Some(tier) = self.archive.filter(|_| namespaces == 0) {
            let _pages = self.sample(tier).await?;
            namespaces = self.folders(tier).len();
            tier.archive.check_unlocked(None)?;
        }
        if namespaces == 0 {
            return Ok(());
        }
        let message = "the tenant has namespaces in the cluster or in the archive: add --force to destroy them with all their \
                       blocks and sessions";
        Err(Error::new(ErrorKind::Conflict, message).with("tenant", self.name).with("namespaces", namespaces))
    }

    /// Removes all namespaces of the tenant's clients, also those that only the archive has. Returns their number.
    pub async fn destroy(&self) -> Result<u64> {
        let in_cluster = self.namespaces();
        let mut count = in_cluster.len() as u64;
        let remove = |(tenant, namespace)| {
            let removals = Arc::clone(self.removals);
            async move {
                match removals.remove_namespace(tenant, namespace, true).await {
                    // Another call was faster.
                    Err(error) if error.kind() == ErrorKind::UnknownNamespace => Ok(()),
                    removed => removed,
                }
            }
        };
        stream::iter(in_cluster).map(remove).buffer_unordered(MAX_REMOVING).boxed().try_collect::<()>().await?;
        let Some(tier) = self.archive else { return Ok(count) };
        let advice =
            "the namespaces of the cluster are removed. Repeat the command for those that only the archive has";
        let mut pages = self.sample(tier).await.map_err(|error| error.with("next_step", advice))?;
        let only_keys: BTreeSet<_> = pages.iter_mut().flat_map(|page| std::mem::take(&mut page.only_keys)).collect();
        if !only_keys.is_empty() {
            tier.lifecycle.ownership.wait(self.until.into_std()).await?;
            tier.lifecycle.scan.delete_unused_keys(only_keys).await?;
        }
        for folder in self.folders(tier) {
            tier.lifecycle.deletions.delete_namespace(folder, self.until.into_std()).await?;
            count += 1;
        }
        // Objects that this node cannot read may belong to the tenant, too.
        tier.archive.check_unlocked(None)?;
        Ok(count)
    }

    fn namespaces(&self) -> Vec<(TenantId, NamespaceId)> {
        let mut all = self.views.all();
        all.retain(|namespace| Some(namespace.tenant) == self.id && !namespace.name.starts_with(SYSTEM_PREFIX));
        all.iter().map(|namespace| (namespace.tenant, namespace.id)).collect()
    }

    /// Reads some objects of each namespace that only the archive has. They stay in the inventory as long as the pages exist.
    async fn sample(&self, tier: &ArchiveTier) -> Result<Vec<ArchivePage>> {
        continued(self.until, tier.lifecycle.listing_cache.sample_namespaces()).await
    }

    /// Returns the tenant's namespaces in the inventory, without those whose deletion has begun.
    fn folders(&self, tier: &ArchiveTier) -> BTreeSet<Scope> {
        let mut folders: BTreeSet<Scope> = {
            let inventory = tier.archive.inventory();
            let objects = inventory.within(None).filter_map(|(_, head)| head.as_ref().ok());
            let own = objects.filter(|object| object.description.namespace.tenant == self.name);
            own.map(|object| object.name.copy.scope().of_namespace()).collect()
        };
        folders.retain(|folder| !tier.archive.is_deleted(*folder));
        folders
    }
}
