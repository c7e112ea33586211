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

use kvkeep_archive::{SessionCopy, Urgency};
use kvkeep_cluster::sessions::idle::{self, SessionArchive as _};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::directory::Usage;
use kvkeep_core::reserved_names::RETIRED_WEIGHTS;
use kvkeep_core::session::{Session, SessionChange, SessionCommand, SessionCut, SessionId, SessionName};
use kvkeep_core::{Error, ErrorKind, Handle, NamespaceId, Result, TenantId};
use kvkeep_store::clock::Clock;
use kvkeep_store::{BlockStore, Caller};

use super::branch_search::{ArchivedBranches, wait_for_listing};
use super::deletions::Deletions;
use super::locator::{HeldCopy, Locator};
use crate::catalogue::namespaces::Namespaces;
use crate::sessions::OnExpired;
use crate::sessions::dropped_blocks::DroppedBlocks;
use crate::sessions::group::SessionGroup;
use crate::sessions::private::is_owner;
use crate::sessions::{Sessions, branches, outdated_copies};

/// If a session has this many emptied branches, because the archive is down, further ones without a known copy are deleted at once.
const MAX_EMPTIED: usize = 64;

/// What the deletion of a session finds.
struct SessionFamily {
    branches: BTreeSet<SessionId>,
    /// `false`: it is certain that neither the cluster nor the archive has the session.
    has_anything: bool,
    /// Only the archive has it, and its time to live has ended.
    has_expired: bool,
}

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
        Box::new(move |namespace, id, uid| {
            let removals = Arc::clone(&removals);
            Box::pin(async move { removals.after_expiry(&namespace, &id, uid).await })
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
            wait_for_listing(&deletions.view).await;
            deletions.refuse_deletion(name).await?;
        }
        if !is_owner(&namespace.name, &name.id) {
            return self.delete_with_branches(&namespace, &name.id).await;
        }
        let exists = self.group.get(name).await?.is_some();
        self.remove_namespace(namespace.tenant, namespace.id, true).await?;
        Ok(self.sessions.drop_session(name).await? || exists)
    }

    /// Deletes a session that owns no namespace, and its branches. Returns whether there was any of them.
    pub(super) async fn delete_with_branches(&self, namespace: &NamespaceRecord, id: &SessionId) -> Result<bool> {
        let name = SessionName { namespace: namespace.id, id: id.clone() };
        let own = self.search(&name, true).await?;
        let had_branches = self.delete_branches(namespace, own.branches, true).await?;
        let existed = own.has_anything && self.erase(&name).await?;
        if existed {
            // A client may have made another branch in the meantime.
            self.delete_branches(namespace, self.search(&name, false).await?.branches, true).await?;
        }
        Ok((existed && !own.has_expired) || had_branches)
    }

    /// Deletes the branches and the archived copy of a session that has expired, or the namespace of a private one. It spares the copies
    /// that are newer than the session.
    async fn after_expiry(&self, namespace: &NamespaceRecord, id: &SessionId, uid: Option<u64>) -> Result<()> {
        let (name, owns_namespace) =
            (SessionName { namespace: namespace.id, id: id.clone() }, is_owner(&namespace.name, id));
        let is_erased = match &self.deletions {
            Some(deletions) => deletions.expire(namespace, id, uid, owns_namespace).await?,
            None => false,
        };
        if owns_namespace {
            return self.namespaces.remove(namespace.tenant, namespace.id).await;
        }
        self.delete_branches(namespace, self.search(&name, false).await?.branches, is_erased).await.map(drop)
    }

    /// Deletes one session in the cluster and in the archive, and returns whether either had it.
    async fn erase(&self, name: &SessionName) -> Result<bool> {
        let Some(deletions) = &self.deletions else { return self.sessions.drop_session(name).await };
        let locator = Locator::new(&deletions.view, name)?;
        if deletions.view.has_idle_commands() {
            return idle::erase(&locator, name).await;
        }
        // The tombstone comes first, so that no crash leaves a copy of a deleted session.
        let exists = self.group.get(name).await?.is_some() || locator.has_objects(name).await?;
        if exists {
            deletions.view.add_tombstone(locator.folder).await?;
            self.sessions.drop_session(name).await?;
        }
        Ok(exists)
    }

    /// Deletes an idle session for `archive prune`, unless it has moved since the listing with this copy. Returns whether its objects may
    /// be deleted.
    pub(crate) async fn prune(&self, copy: &SessionCopy, since: u64) -> Result<bool> {
        let Some(view) = self.deletions.as_ref().map(|deletions| &deletions.view) else { return Ok(false) };
        let namespace = view.archive.namespace_id(copy.last.name.copy.namespace);
        let Some(name) = namespace.map(|namespace| SessionName { namespace, id: copy.session.id.clone() }) else {
            return Ok(true);
        };
        if !view.has_idle_commands() {
            return Ok(true);
        }
        let locator = Locator::new(view, &name)?;
        let tombstone = Box::new(locator.tombstone(&name));
        let erase = |since| SessionCommand::Erase {
            name: name.clone(),
            since,
            only_if_idle: true,
            tombstone: tombstone.clone(),
        };
        let expected = HeldCopy { copy: copy.clone(), hold: view.archive.hold(locator.folder) };
        idle::enter(&locator, &name, (Some(&expected), since), erase).await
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
        let has_copy = branch.residence.is_archived
            || deletions.archive.inventory().newest_copy(deletions.view.session_folder(&namespace, &name.id)).is_some();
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
        let Some(session) = self.group.get(name).await?.filter(|session| session.uid == uid) else { return Ok(false) };
        if is_owner(&namespace.name, &name.id) {
            return self.delete_session(caller, name).await;
        }
        let Some(deletions) = &self.deletions else { return self.sessions.drop_session(name).await };
        // A tombstone deletes the whole folder.
        let folder = deletions.view.session_folder(&namespace, &name.id);
        let hold = deletions.archive.refresh(folder, Urgency::Client).await;
        if hold.is_ok() && deletions.archive.inventory().copy_ids(Some(folder)).iter().all(|copy| copy.uid == uid) {
            return self.erase(name).await;
        }
        // Otherwise it ends like an expired session, which takes only its own copy with it.
        let ended = Session { changed_ms: u64::MAX, ..Session::clone(&session) };
        outdated_copies::record(&self.group, name.namespace, &ended).await?;
        let existed = self.sessions.drop_session(name).await?;
        deletions.expire(&namespace, &name.id, Some(uid), false).await.map(|_| existed)
    }

    /// Finds the branches of a session. With `may_list`, it reads the archive if the cluster lacks the session.
    async fn search(&self, name: &SessionName, may_list: bool) -> Result<SessionFamily> {
        self.group.consensus().barrier().await?;
        let (is_here, branches) = {
            let table = self.group.stored();
            (table.get(name).is_some(), branches::ids(&table, name).into_iter().collect())
        };
        let mut family = SessionFamily { branches, has_anything: true, has_expired: false };
        let Some(Deletions { view, archive, .. }) = self.deletions.as_deref() else { return Ok(family) };
        let locator = Locator::new(view, name)?;
        family.branches.extend(self.archived_branches.of(archive, locator.folder.namespace, &name.id).await?);
        if may_list && !is_here && !view.has_tombstone(locator.folder) {
            let hold = locator.list(name).await?;
            family.has_expired = locator.has_expired();
            let inventory = archive.inventory();
            let ids = inventory.copy_ids(Some(locator.folder));
            family.has_anything = !ids.is_empty() || archive.was_hidden(&hold);
            family.branches.extend(
                ids.into_iter().filter_map(|id| inventory.last_state(id)).flat_map(|state| state.branches.clone()),
            );
        }
        Ok(family)
    }

    /// Deletes branches, and their own branches, in the cluster and with `in_archive` also there. Returns whether there were any.
    async fn delete_branches(
        &self,
        namespace: &NamespaceRecord,
        ids: BTreeSet<SessionId>,
        in_archive: bool,
    ) -> Result<bool> {
        let name = |id: SessionId| SessionName { namespace: namespace.id, id };
        let (mut all, mut searched, mut any): (Vec<_>, _, _) = (ids.into_iter().map(name).collect(), 0, false);
        while let Some(branch) = all.get(searched) {
            let found = self.search(branch, in_archive).await?.branches;
            all.extend(found.into_iter().map(name));
            searched += 1;
        }
        // A branch goes before the session through which it was found, so a repeated call finds what a crash has left.
        for branch in all.iter().rev() {
            any |= if in_archive { self.erase(branch).await? } else { self.sessions.drop_session(branch).await? };
        }
        Ok(any)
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
                deletions.refuse_only_archived(&namespace).await?;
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
