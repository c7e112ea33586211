//! Opening, changing and deleting sessions.

use std::sync::Arc;

use kvkeep_core::catalogue::{CatalogueCommand, NamespaceRecord};
use kvkeep_core::session::{
    Declared, Session, SessionChange, SessionCommand, SessionCut, SessionId, SessionName, SessionOutcome,
};
use kvkeep_core::{Durability, Error, ErrorKind, Handle, Result};
use kvkeep_store::Caller;
use kvkeep_wire::branch_ids;

use super::private::{is_owner, is_private};
use super::{branches, unexpected_outcome};
use crate::api::cut_short;
use crate::node::Node;

impl Node {
    /// Returns a session and its namespace.
    ///
    /// # Errors
    /// `UnknownNamespace`, `UnknownSession`.
    pub async fn session(&self, caller: Caller, name: &SessionName) -> Result<(Arc<NamespaceRecord>, Arc<Session>)> {
        let namespace = self.blocks.views.get(caller.tenant, name.namespace)?;
        let session = self.sessions.group.get(name).await?;
        let unknown = || Error::new(ErrorKind::UnknownSession, "the session does not exist").with("session", &name.id);
        Ok((namespace, session.ok_or_else(unknown)?))
    }

    /// Changes a session, and then its pins. Both are done even if the caller goes away: a pin that no session has would keep
    /// its blocks until a restart.
    pub(crate) async fn change_with_pins(
        self: &Arc<Self>,
        name: &SessionName,
        command: SessionCommand,
    ) -> Result<SessionOutcome> {
        let (node, name) = (Arc::clone(self), name.clone());
        let change = async move {
            let outcome = node.sessions.group.change(&command).await?;
            node.settle_pins(&name).await;
            Ok(outcome)
        };
        tokio::spawn(change).await.map_err(|_| cut_short())?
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

    /// Opens a session, and returns whether it is new. With `from`, a new session begins with the blocks of another one: this
    /// many, or all of them.
    ///
    /// # Errors
    /// `Conflict` if the session exists with other properties, `StaleWeights`, and errors of `SessionTable::apply`.
    pub async fn open_session(
        &self,
        caller: Caller,
        handle: Handle,
        id: SessionId,
        declared: Declared,
        from: Option<(SessionId, Option<u64>)>,
    ) -> Result<bool> {
        let namespace = self.current_namespace(caller, handle)?;
        if declared.durability == Some(Durability::Durable) && !self.has_disks() {
            let message = "durable sessions need an NVMe tier, and this node has none";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        let is_branch = from.as_ref().is_some_and(|(parent, _)| branch_ids::is_branch_of(id.as_str(), parent.as_str()));
        if is_private(&namespace.name) && !is_owner(&namespace.name, &id) && !is_branch && id.as_internal().is_none() {
            let message = "the namespace of a private session has no other session, so it cannot be forked or renamed";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        let tokens_per_block = u64::from(namespace.layout.tokens_per_block);
        let from = from.map(|(id, blocks)| {
            let tokens = blocks.map_or(u64::MAX, |blocks| blocks.saturating_mul(tokens_per_block));
            (id, SessionCut { blocks, tokens })
        });
        let (name, ttl_ms) = (SessionName { namespace: handle.namespace, id }, declared.ttl_ms);
        let open = SessionCommand::Open {
            name: name.clone(),
            tenant: caller.tenant,
            weights_version: handle.weights_version,
            uid: rand::random::<u64>().max(1),
            declared,
            from,
        };
        let SessionOutcome::Opened { created } = self.sessions.group.change(&open).await? else {
            return Err(unexpected_outcome());
        };
        if ttl_ms != 0 {
            branches::share_ttl(&self.sessions.group, &name, ttl_ms).await?;
        }
        Ok(created)
    }

    /// Changes a property of a session.
    ///
    /// # Errors
    /// `UnknownSession`; `TooLarge` if the tenant would have too many pinned blocks.
    pub(crate) async fn set_session(&self, caller: Caller, name: &SessionName, change: SessionChange) -> Result<()> {
        self.session(caller, name).await?;
        self.sessions.group.change(&SessionCommand::Set { name: name.clone(), change }).await?;
        Ok(())
    }

    /// Deletes a session with its branches, and returns whether it existed. The next garbage collection releases the blocks that
    /// only they need.
    ///
    /// # Errors
    /// `UnknownNamespace`; `Conflict` if the archive has a better copy of the session.
    pub async fn delete_session(self: &Arc<Self>, caller: Caller, name: &SessionName) -> Result<bool> {
        let namespace = self.blocks.views.get(caller.tenant, name.namespace)?;
        if let Some(tier) = &self.archive {
            branches::wait_for_listing(tier, &name.id).await;
            tier.refuse_deletion(self, name).await?;
        }
        let exists = self.sessions.group.get(name).await?.is_some();
        // This comes first, so that no crash leaves a copy of a deleted session.
        let had_copies = self.delete_copies(&namespace, &name.id, false).await?;
        let dropped = self.drop_session(name).await?;
        if dropped && !is_owner(&namespace.name, &name.id) {
            // A client may have made another branch in the meantime.
            branches::delete(self, &namespace, &name.id, true).await?;
        }
        Ok(dropped || exists || had_copies)
    }

    /// Deletes the branches and the archived copy of a session, or the namespace of a private one. Returns whether there was a copy
    /// or a branch. An expiry spares the copies that are newer than the expired session.
    pub(crate) async fn delete_copies(
        self: &Arc<Self>,
        namespace: &NamespaceRecord,
        id: &SessionId,
        has_expired: bool,
    ) -> Result<bool> {
        let owns_namespace = is_owner(&namespace.name, id);
        if let Some(tier) = self.archive.as_ref().filter(|_| has_expired) {
            let is_erased = tier.expire(self, namespace, id, owns_namespace).await?;
            if owns_namespace {
                self.catalogue
                    .apply(CatalogueCommand::RemoveNamespace { tenant: namespace.tenant, namespace: namespace.id })
                    .await?;
                return self.destroy_keys_of_removed().await.map(|()| false);
            }
            return branches::delete(self, namespace, id, is_erased).await;
        }
        if owns_namespace {
            return self.remove_namespace(namespace.tenant, namespace.id, true).await.map(|()| false);
        }
        let had_branches = branches::delete(self, namespace, id, true).await?;
        let exists =
            self.sessions.group.stored().get(&SessionName { namespace: namespace.id, id: id.clone() }).is_some();
        Ok(self.delete_archived_session(namespace, id, exists).await? || had_branches)
    }

    /// Deletes a session of any tenant from the cluster, and not from the archive.
    pub(crate) async fn drop_session(self: &Arc<Self>, name: &SessionName) -> Result<bool> {
        let before = self.sessions.group.get(name).await?;
        let outcome = self.change_with_pins(name, SessionCommand::Delete { name: name.clone() }).await?;
        let SessionOutcome::Deleted(deleted) = outcome else { return Err(unexpected_outcome()) };
        if let Some(before) = before.filter(|s| s.priority != 0) {
            self.apply_priority(name, &Session { priority: 0, ..Session::clone(&before) }, 0).await;
        }
        Ok(deleted)
    }
}
