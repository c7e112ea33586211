//! Removes sessions and namespaces from the cluster and, if there is one, from the archive. The archive comes first, so that no crash
//! leaves a copy of something that was deleted.
//!
//! The removal of a namespace has three steps:
//!
//! ```text
//! check      fail if the namespace has durable blocks or sessions, unless the client forces the removal
//! catalogue  record that the archive must delete it; remove the namespace from raft group 0: its handles are unknown from now on, and its name is free
//! cleanup    destroy its data key; remove its blocks like those of an older weights version (`sweep_stale`), and its sessions (`delete_orphans`)
//! ```
//! The cleanup compares blocks and sessions with the catalogue and needs no other state. So it continues after a crash: the
//! next start does not load the blocks, and finds the sessions. The number of a namespace is never used again, so no other
//! namespace can get the remaining blocks.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::directory::Usage;
use kvkeep_core::reserved_names::RETIRED_WEIGHTS;
use kvkeep_core::session::{SessionChange, SessionCommand, SessionCut, SessionId, SessionName};
use kvkeep_core::{Error, ErrorKind, Handle, NamespaceId, Result, TenantId};
use kvkeep_store::clock::Clock;
use kvkeep_store::{BlockStore, Caller};

use super::branch_search::{ArchivedBranches, wait_for_listing};
use super::deletions::Deletions;
use crate::catalogue::namespaces::Namespaces;
use crate::sessions::OnExpired;
use crate::sessions::dropped_blocks::DroppedBlocks;
use crate::sessions::group::SessionGroup;
use crate::sessions::private::is_owner;
use crate::sessions::{Sessions, branches};

/// If a session has this many emptied branches, because the archive is down, further ones without a known copy are deleted at once.
const MAX_EMPTIED: usize = 64;

/// Removes sessions and namespaces wherever they are stored. Every node has this, also one without an archive.
pub struct Removals {
    blocks: Arc<BlockStore>,
    namespaces: Arc<Namespaces>,
    sessions: Arc<Sessions>,
    group: SessionGroup,
    deletions: Option<Arc<Deletions>>,
    archived_branches: ArchivedBranches,
}

impl Removals {
    pub(crate) fn new(
        blocks: &Arc<BlockStore>,
        namespaces: &Arc<Namespaces>,
        sessions: &Arc<Sessions>,
        deletions: Option<&Arc<Deletions>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            blocks: Arc::clone(blocks),
            namespaces: Arc::clone(namespaces),
            sessions: Arc::clone(sessions),
            group: sessions.group.clone(),
            deletions: deletions.cloned(),
            archived_branches: ArchivedBranches::default(),
        })
    }

    /// Returns the function that deletes the branches and copies of an expired session.
    pub(crate) fn on_expired(self: &Arc<Self>) -> OnExpired {
        let removals = Arc::clone(self);
        Box::new(move |namespace, id| {
            let removals = Arc::clone(&removals);
            Box::pin(async move { removals.delete_copies(&namespace, &id, true).await.map(drop) })
        })
    }

    /// Deletes a session with its branches, and returns whether it existed. The next garbage collection releases the blocks that
    /// only they need.
    ///
    /// # Errors
    /// `UnknownNamespace`; `Conflict` if the archive has a better copy of the session.
    pub async fn delete_session(&self, caller: Caller, name: &SessionName) -> Result<bool> {
        let namespace = self.blocks.views.get(caller.tenant, name.namespace)?;
        if let Some(deletions) = &self.deletions {
            wait_for_listing(&deletions.archive, &name.id).await;
            deletions.refuse_deletion(name).await?;
        }
        let exists = self.group.get(name).await?.is_some();
        // This comes first, so that no crash leaves a copy of a deleted session.
        let had_copies = self.delete_copies(&namespace, &name.id, false).await?;
        let dropped = self.sessions.drop_session(name).await?;
        if dropped && !is_owner(&namespace.name, &name.id) {
            // A client may have made another branch in the meantime.
            self.delete_branches(&namespace, &name.id, true).await?;
        }
        Ok(dropped || exists || had_copies)
    }

    /// Deletes the branches and the archived copy of a session, or the namespace of a private one. Returns whether there was a copy
    /// or a branch. An expiry spares the copies that are newer than the expired session.
    pub(crate) async fn delete_copies(
        &self,
        namespace: &NamespaceRecord,
        id: &SessionId,
        has_expired: bool,
    ) -> Result<bool> {
        let owns_namespace = is_owner(&namespace.name, id);
        if let Some(deletions) = self.deletions.as_ref().filter(|_| has_expired) {
            let is_erased = deletions.expire(namespace, id, owns_namespace).await?;
            if owns_namespace {
                return self.namespaces.remove(namespace.tenant, namespace.id).await.map(|()| false);
            }
            return self.delete_branches(namespace, id, is_erased).await;
        }
        if owns_namespace {
            return self.remove_namespace(namespace.tenant, namespace.id, true).await.map(|()| false);
        }
        let had_branches = self.delete_branches(namespace, id, true).await?;
        let exists = self.group.stored().get(&SessionName { namespace: namespace.id, id: id.clone() }).is_some();
        Ok(self.delete_archived_session(namespace, id, exists).await? || had_branches)
    }

    /// Deletes or empties a branch whose content its session or another branch has. Returns whether it existed.
    pub(crate) async fn delete_superseded(&self, caller: Caller, name: &SessionName) -> Result<bool> {
        let (namespace, group) = (self.blocks.views.get(caller.tenant, name.namespace)?, &self.group);
        let Some(branch) = group.get(name).await? else { return Ok(false) };
        let Some((deletions, session)) = self.deletions.as_ref().zip(branches::session_of(name, &branch)) else {
            return self.delete_session(caller, name).await;
        };
        let emptied = branches::stored(&group.stored(), &session)
            .iter()
            .filter(|(name, other)| branches::is_emptied(name, other))
            .count();
        let has_copy =
            deletions.archive.inventory().newest_copy(deletions.view.session_folder(&namespace, &name.id)).is_some();
        // The deletion of a damaged branch is refused if the archive can repair it.
        if branch.complete_replicas().next().is_none() || (emptied >= MAX_EMPTIED && !has_copy) {
            return self.delete_session(caller, name).await;
        }
        deletions.refuse_deletion(name).await?;
        let (weights_version, cut) = (branch.weights_version, SessionCut { blocks: Some(0), tokens: 0 });
        let empty = async {
            if branch.open {
                group.change(&SessionCommand::Set { name: name.clone(), change: SessionChange::Open(false) }).await?;
            }
            self.sessions
                .change_with_pins(name, SessionCommand::Truncate { name: name.clone(), weights_version, cut })
                .await
        };
        match empty.await {
            Err(error) if error.kind() == ErrorKind::UnknownSession => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Deletes the session with this uid, but neither its branches nor archived copies of other sessions. Returns whether it existed.
    pub(crate) async fn undo_creation(&self, caller: Caller, name: &SessionName, uid: u64) -> Result<bool> {
        let namespace = self.blocks.views.get(caller.tenant, name.namespace)?;
        if self.group.get(name).await?.is_none_or(|session| session.uid != uid) {
            return Ok(false);
        }
        if is_owner(&namespace.name, &name.id) {
            return self.delete_session(caller, name).await;
        }
        if let Some(deletions) = &self.deletions {
            // A tombstone deletes the whole folder.
            let folder = deletions.view.session_folder(&namespace, &name.id);
            if deletions.archive.refresh(Some(folder)).await.is_ok()
                && deletions.archive.inventory().copy_ids(Some(folder)).iter().all(|copy| copy.uid == uid)
            {
                deletions.view.add_tombstone(folder).await?;
            }
        }
        self.sessions.drop_session(name).await
    }

    /// Deletes the branches of a session, and their own branches, in the cluster and with `in_archive` also there. Returns whether there were
    /// any.
    async fn delete_branches(&self, namespace: &NamespaceRecord, id: &SessionId, in_archive: bool) -> Result<bool> {
        let (group, mut family, mut searched) = (&self.group, vec![id.clone()], 0);
        let name = |id: &SessionId| SessionName { namespace: namespace.id, id: id.clone() };
        group.consensus().barrier().await?;
        while let Some(parent) = family.get(searched) {
            let mut found = match &self.deletions {
                Some(deletions) => {
                    self.archived_branches
                        .of(&deletions.archive, deletions.view.namespace_hash(namespace), parent)
                        .await?
                }
                None => BTreeSet::new(),
            };
            found.extend(branches::stored(&group.stored(), &name(parent)).into_iter().map(|(branch, _)| branch.id));
            family.extend(found);
            searched += 1;
        }
        let mut any = false;
        // A branch goes before the session through which it was found, so a repeated call finds what a crash has left.
        for branch in family[1..].iter().rev() {
            let exists = group.stored().get(&name(branch)).is_some();
            any |= in_archive && self.delete_archived_session(namespace, branch, exists).await?;
            any |= exists && self.sessions.drop_session(&name(branch)).await?;
        }
        Ok(any)
    }

    async fn delete_archived_session(
        &self,
        namespace: &NamespaceRecord,
        id: &SessionId,
        existed: bool,
    ) -> Result<bool> {
        let Some(deletions) = &self.deletions else { return Ok(false) };
        deletions.delete_archived_session(namespace, id, existed).await
    }

    /// Begins a new weights version of a namespace, because its weights have changed. Retired weights drop its blocks, also in the archive.
    ///
    /// # Errors
    /// `UnknownNamespace`; as `Registry::apply`.
    pub async fn update_weights(&self, caller: Caller, from: Handle, weights_id: String) -> Result<Handle> {
        let namespace = self.blocks.views.of_client(caller.tenant, from.namespace)?;
        let is_retired = weights_id == RETIRED_WEIGHTS;
        let handle = self.namespaces.advance(caller.tenant, from, weights_id).await?;
        if is_retired {
            // Objects have the time of the node that wrote them, whose clock can be ahead.
            let newest_ms = self
                .deletions
                .as_ref()
                .map_or(0, |deletions| deletions.archive.newest_ms(deletions.view.namespace_hash(&namespace)));
            DroppedBlocks::record(&self.group, caller.tenant, handle, newest_ms.max(Clock::unix_ms())).await?;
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
        }
        if let Some(deletions) = &self.deletions {
            if !force {
                deletions.refuse_only_archived(&namespace)?;
            }
            deletions.delete_archived_namespace(&namespace).await?;
        }
        self.namespaces.remove(tenant, id).await?;
        tracing::info!(namespace = ?namespace.name, %id, force, "removed a namespace; its blocks and sessions follow");
        Ok(())
    }

    async fn refuse_durable(&self, namespace: &NamespaceRecord) -> Result<()> {
        let (sessions, with_tokens) = self.sessions.durable_sessions(namespace.id).await?;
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
