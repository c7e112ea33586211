//! Changes of namespaces: registration, new weights, and removal.
//!
//! A removal has three steps:
//!
//! ```text
//! check      fail if the namespace has durable blocks or sessions, unless the client forces the removal
//! catalogue  record that the archive must delete it; remove the namespace from raft group 0: its handles are unknown from now on, and its name is free
//! cleanup    destroy its data key; remove its blocks like those of an older weights version (`sweep_stale`), and its sessions (`delete_orphans`)
//! ```
//! The cleanup compares blocks and sessions with the catalogue and needs no other state. So it continues after a crash: the
//! next start does not load the blocks, and finds the sessions. The number of a namespace is never used again, so no other
//! namespace can get the remaining blocks.

use std::sync::Arc;

use kvkeep_core::catalogue::{CatalogueCommand, CatalogueOutcome, NamespaceRecord};
use kvkeep_core::directory::Usage;
use kvkeep_core::reserved_names::RETIRED_WEIGHTS;
use kvkeep_core::{Error, ErrorKind, Handle, KvLayout, NamespaceId, Result, TenantId};
use kvkeep_store::Caller;
use kvkeep_store::clock::Clock;

use crate::node::Node;
use crate::sessions::dropped_blocks::DroppedBlocks;

/// The result of a registration.
pub struct NamespaceRegistration {
    /// The namespace.
    pub namespace: Arc<NamespaceRecord>,
    /// Whether it is new.
    pub created: bool,
    /// Whether the caller has its current weights.
    pub weights_current: bool,
}

impl Node {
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
        let (short_digests, is_near) = (all_are_new.is_ok(), layout.near_row_values > 0);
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

    /// Begins a new weights version of a namespace, because its weights have changed.
    ///
    /// # Errors
    /// `UnknownNamespace`; as `Registry::apply`.
    pub async fn update_weights(&self, caller: Caller, from: Handle, weights_id: String) -> Result<Handle> {
        let namespace = self.blocks.views.of_client(caller.tenant, from.namespace)?;
        let is_retired = weights_id == RETIRED_WEIGHTS;
        let command = CatalogueCommand::UpdateWeights { tenant: caller.tenant, from, weights_id };
        let CatalogueOutcome::Advanced(handle) = self.catalogue.apply(command).await? else {
            return Err(unexpected_outcome());
        };
        if is_retired {
            // Objects have the time of the node that wrote them, whose clock can be ahead.
            let newest_ms =
                self.archive.as_ref().map_or(0, |tier| tier.archive.newest_ms(self.namespace_hash(&namespace)));
            DroppedBlocks::record(&self.sessions.group, caller.tenant, handle, newest_ms.max(Clock::unix_ms())).await?;
        }
        Ok(handle)
    }

    /// Removes a namespace of this tenant. Durable blocks that are stored during this call can be removed, too.
    ///
    /// # Errors
    /// `UnknownNamespace`; `Conflict` if the namespace has durable blocks or sessions and `force` is not set; as
    /// `Registry::apply`.
    pub async fn remove_namespace(&self, tenant: TenantId, id: NamespaceId, force: bool) -> Result<()> {
        let namespace = self.blocks.views.of_client(tenant, id)?;
        if !force {
            self.refuse_durable(&namespace).await?;
            self.refuse_only_archived(&namespace)?;
        }
        self.delete_archived_namespace(&namespace).await?;
        self.catalogue.apply(CatalogueCommand::RemoveNamespace { tenant, namespace: id }).await?;
        self.destroy_keys_of_removed().await?;
        tracing::info!(namespace = ?namespace.name, %id, force, "removed a namespace; its blocks and sessions follow");
        Ok(())
    }

    async fn refuse_durable(&self, namespace: &NamespaceRecord) -> Result<()> {
        let (sessions, with_tokens) = self.durable_sessions(namespace.id).await?;
        let Usage { durable_parts: parts, durable_bytes: bytes, .. } =
            self.blocks.directory().usage(namespace.handle());
        if parts + sessions + with_tokens == 0 {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::Conflict,
            "the namespace has durable blocks or sessions, or cached sessions whose token ids are kept: delete them first, or force the removal",
        )
        .with("namespace", &namespace.name)
        .with("durable_parts", parts)
        .with("durable_bytes", bytes)
        .with("durable_sessions", sessions)
        .with("cached_sessions_with_token_ids", with_tokens))
    }
}

fn unexpected_outcome() -> Error {
    Error::new(ErrorKind::Conflict, "the state machine of the catalogue returned an unexpected outcome")
}
