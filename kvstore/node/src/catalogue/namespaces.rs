//! Changes of namespaces: registration, new weights, and removal.

use std::sync::Arc;

use kvkeep_core::catalogue::{CatalogueCommand, CatalogueOutcome, NamespaceRecord, REMOVE_TENANT_VERSION};
use kvkeep_core::{Error, ErrorKind, Handle, KvLayout, NamespaceId, Result, TenantId};
use kvkeep_store::{BlockStore, Caller};

use super::Registry;
use super::consensus::Peers;
use super::keys::NodeKeys;

/// The result of a registration.
pub struct NamespaceRegistration {
    /// The namespace.
    pub namespace: Arc<NamespaceRecord>,
    /// Whether it is new.
    pub created: bool,
    /// Whether the caller has its current weights.
    pub weights_current: bool,
}

/// Changes the tenants and namespaces of the cluster, and applies their quotas and keys on this node.
pub struct Namespaces {
    pub(super) catalogue: Arc<Registry>,
    pub(super) blocks: Arc<BlockStore>,
    /// `None`: encryption is off.
    pub(crate) keys: Option<NodeKeys>,
    /// `None`: this node has no cluster.
    pub(super) cluster: Option<Arc<dyn Peers>>,
}

impl Namespaces {
    pub(crate) fn new(
        catalogue: &Arc<Registry>,
        blocks: &Arc<BlockStore>,
        keys: Option<NodeKeys>,
        cluster: Option<Arc<dyn Peers>>,
    ) -> Arc<Self> {
        Arc::new(Self { catalogue: Arc::clone(catalogue), blocks: Arc::clone(blocks), keys, cluster })
    }

    /// Starts the background work.
    pub(crate) fn start(self: &Arc<Self>) {
        self.blocks.spawn(Arc::clone(self).apply_quotas());
        self.blocks.spawn(Arc::clone(self).maintain_keys());
    }

    /// Returns the id of a tenant. A new tenant is added to the catalogue.
    ///
    /// # Errors
    /// As `Registry::apply`.
    pub async fn tenant(&self, name: &str) -> Result<TenantId> {
        match self.catalogue.apply(CatalogueCommand::EnsureTenant { name: name.to_owned() }).await? {
            CatalogueOutcome::Tenant(id) => Ok(id),
            _ => Err(unexpected_outcome()),
        }
    }

    /// Fails with `Unavailable` if another node is too old for the removal of a tenant.
    pub(crate) fn check_tenants_are_removable(&self) -> Result<()> {
        self.cluster.as_ref().map_or(Ok(()), |cluster| cluster.check_commands(REMOVE_TENANT_VERSION))
    }

    /// Removes a tenant whose clients have no namespace, with its token ids.
    ///
    /// # Errors
    /// As [`Self::check_tenants_are_removable`] and `Registry::apply`.
    pub(crate) async fn remove_tenant(&self, tenant: TenantId) -> Result<()> {
        self.check_tenants_are_removable()?;
        self.catalogue.apply(CatalogueCommand::RemoveTenant { tenant }).await?;
        self.destroy_keys_of_removed().await
    }

    /// Returns a namespace. If it does not exist, it is created.
    ///
    /// # Errors
    /// As `Registry::apply`.
    pub async fn register_namespace(
        &self,
        caller: Caller,
        name: String,
        layout: KvLayout,
        weights_id: String,
    ) -> Result<NamespaceRegistration> {
        // During a rolling upgrade, a namespace gets the digests that the older nodes compute.
        let all_are_new = self.cluster.as_ref().map_or(Ok(()), |cluster| cluster.check_commands(2));
        let short_digests = all_are_new.is_ok();
        let is_near = layout.near_row_values > 0;
        let command =
            CatalogueCommand::RegisterNamespace { tenant: caller.tenant, name, layout, weights_id, short_digests };
        if is_near && !self.catalogue.has_effect_of(&command) {
            all_are_new?;
        }
        match self.catalogue.apply(command).await? {
            CatalogueOutcome::Registered(r) => Ok(NamespaceRegistration {
                namespace: self.blocks.views.get(caller.tenant, r.handle.namespace)?,
                created: r.created,
                weights_current: r.weights_current,
            }),
            _ => Err(unexpected_outcome()),
        }
    }

    /// Returns the namespace of a handle.
    ///
    /// # Errors
    /// `UnknownNamespace`; `StaleWeights` if the handle does not have the current weights version.
    pub(crate) fn current_namespace(&self, caller: Caller, handle: Handle) -> Result<Arc<NamespaceRecord>> {
        let (namespace, is_current) = self.blocks.namespace_of(caller, handle)?;
        if is_current {
            return Ok(namespace);
        }
        Err(Error::new(ErrorKind::StaleWeights, "the weights of this namespace have changed; register it again")
            .with("weights_version", handle.weights_version)
            .with("current", namespace.weights_version))
    }

    /// Begins a new weights version in the catalogue.
    pub(crate) async fn advance(&self, tenant: TenantId, from: Handle, weights_id: String) -> Result<Handle> {
        match self.catalogue.apply(CatalogueCommand::UpdateWeights { tenant, from, weights_id }).await? {
            CatalogueOutcome::Advanced(handle) => Ok(handle),
            _ => Err(unexpected_outcome()),
        }
    }

    /// Removes a namespace from the catalogue, and destroys its data key.
    pub(crate) async fn remove(&self, tenant: TenantId, namespace: NamespaceId) -> Result<()> {
        self.catalogue.apply(CatalogueCommand::RemoveNamespace { tenant, namespace }).await?;
        self.destroy_keys_of_removed().await
    }
}

fn unexpected_outcome() -> Error {
    Error::new(ErrorKind::Conflict, "the state machine of the catalogue returned an unexpected outcome")
}
