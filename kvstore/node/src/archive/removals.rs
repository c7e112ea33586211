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

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_archive::{NameHash, PageRequest, Scope, Urgency};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::directory::Usage;
use kvkeep_core::reserved_names::RETIRED_WEIGHTS;
use kvkeep_core::session::{SessionChange, SessionCommand, SessionCut, SessionName, SessionRevision};
use kvkeep_core::{Error, ErrorKind, Handle, NamespaceId, Result, TenantId};
use kvkeep_lifecycle::{DroppedBlocks, Intent, Lifecycle, Ports, branches};
use kvkeep_store::{BlockStore, Caller};

use crate::catalogue::namespaces::Namespaces;
use crate::sessions::group::SessionGroup;
use crate::sessions::private::{is_owner, is_private};
use crate::sessions::{SessionExpiry, Sessions};

/// Longest time that a deletion waits for a comparison with the archive, or for its takeover.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// Number of objects from which it is decided whether a namespace has sessions.
const SAMPLED_OBJECTS: usize = 200;
/// If a session has this many emptied branches, because the archive is down, further ones without a known copy are deleted at once.
const MAX_EMPTIED: usize = 64;

/// The state of the session whose branches are deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trunk {
    Exists,
    /// A session with its id is another one.
    HasEnded,
}

/// Removes sessions and namespaces wherever they are stored. Every node has this, also one without an archive.
pub struct Removals {
    blocks: Arc<BlockStore>,
    namespaces: Arc<Namespaces>,
    sessions: Arc<Sessions>,
    group: SessionGroup,
    lifecycle: Option<Arc<Lifecycle>>,
}

impl Removals {
    pub(crate) fn new(
        blocks: &Arc<BlockStore>,
        namespaces: &Arc<Namespaces>,
        sessions: &Arc<Sessions>,
        lifecycle: Option<&Arc<Lifecycle>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            blocks: Arc::clone(blocks),
            namespaces: Arc::clone(namespaces),
            sessions: Arc::clone(sessions),
            group: sessions.group.clone(),
            lifecycle: lifecycle.cloned(),
        })
    }

    /// Deletes a session with its branches, and returns whether it existed. The next garbage collection releases the blocks that
    /// only they need.
    ///
    /// # Errors
    /// `UnknownNamespace`; `Conflict` if the archive has a better copy of the session.
    pub async fn delete_session(&self, caller: Caller, name: &SessionName) -> Result<bool> {
        let namespace = self.blocks.views.get(caller.tenant, name.namespace)?;
        if let Some(lifecycle) = self.lifecycle.as_ref().filter(|_| !is_private(&namespace.name)) {
            lifecycle.deletions.check_no_better_copy(&lifecycle.ports.place(name)?, deadline()).await?;
        }
        self.delete_unchecked(&namespace, name).await
    }

    /// Deletes a session if it has this revision, or with `erase` does what [`Self::erase_session`] does. Its branches must stay
    /// otherwise, so they follow it.
    pub(crate) async fn delete_session_at(
        &self,
        caller: Caller,
        name: &SessionName,
        revision: SessionRevision,
        erase: bool,
    ) -> Result<()> {
        let (namespace, session) = self.sessions.session(caller, name).await?;
        session.check_revision(&name.id, revision)?;
        let owns_namespace = is_owner(&namespace.name, &name.id);
        if let Some(Lifecycle { deletions, ports, .. }) = self.lifecycle.as_deref().filter(|_| !owns_namespace) {
            let place = ports.place(name)?;
            if erase {
                deletions
                    .delete_in_former_namespaces(&ports.log.tenant_name(caller.tenant), &name.id, deadline())
                    .await?;
            } else {
                deletions.check_no_better_copy(&place, deadline()).await?;
            }
            return deletions.delete_at(&place, revision, deadline()).await;
        }
        let delete = SessionCommand::Delete { name: name.clone() }.if_revision(name, Some(revision));
        self.sessions.remove(name, delete).await?;
        if owns_namespace {
            return self.remove_namespace(namespace.tenant, namespace.id, true).await;
        }
        self.drop_branches(name, Trunk::HasEnded).await
    }

    /// Deletes a session whatever the state of its copy, also in those namespaces of its tenant that only the archive
    /// has.
    pub(crate) async fn erase_session(&self, caller: Caller, name: &SessionName) -> Result<bool> {
        let namespace = self.blocks.views.get(caller.tenant, name.namespace)?;
        let mut existed = false;
        // These come first, because a repeated call may depend on the session.
        if let Some(Lifecycle { deletions, ports, .. }) = self.lifecycle.as_deref() {
            existed = deletions
                .delete_in_former_namespaces(&ports.log.tenant_name(caller.tenant), &name.id, deadline())
                .await?;
        }
        Ok(self.delete_unchecked(&namespace, name).await? || existed)
    }

    async fn delete_unchecked(&self, namespace: &NamespaceRecord, name: &SessionName) -> Result<bool> {
        if is_owner(&namespace.name, &name.id) {
            let exists = self.group.get(name).await?.is_some();
            self.remove_namespace(namespace.tenant, namespace.id, true).await?;
            return Ok(self.sessions.drop_session(name).await? || exists);
        }
        if let Some(lifecycle) = &self.lifecycle {
            return lifecycle.deletions.delete(&lifecycle.ports.place(name)?, deadline()).await;
        }
        // Imported branches can exist without their session. Others mean that it exists, or that another call is deleting it.
        let is_absent = self.group.get(name).await?.is_none();
        let had_imports =
            is_absent && branches::stored(&self.group.stored(), name).iter().any(|(_, branch)| branch.parent.is_none());
        self.drop_branches(name, Trunk::Exists).await?;
        let existed = self.sessions.drop_session(name).await?;
        // A client may have made another branch in the meantime.
        self.drop_branches(name, Trunk::HasEnded).await?;
        Ok(existed || had_imports)
    }

    /// Deletes the branches of a session, and their own branches, in the cluster.
    async fn drop_branches(&self, name: &SessionName, trunk: Trunk) -> Result<()> {
        self.group.consensus().barrier().await?;
        let mut all = vec![name.clone()];
        let mut searched = 0;
        while let Some(found) = all.get(searched).map(|name| branches::stored(&self.group.stored(), name)) {
            let stays = |branch: &SessionName| {
                searched == 0
                    && trunk == Trunk::HasEnded
                    && branches::is_of_successor(&self.group.stored(), name, &branch.id)
            };
            all.extend(found.into_iter().map(|(name, _)| name).filter(|branch| !stays(branch)));
            searched += 1;
        }
        // A branch goes before the session through which it was found, so a repeated call finds what a crash has left.
        for branch in all[1..].iter().rev() {
            self.sessions.drop_session(branch).await?;
        }
        Ok(())
    }

    /// Deletes or empties a branch whose content its session or another branch has. Returns whether it existed.
    pub(crate) async fn delete_superseded(&self, caller: Caller, name: &SessionName) -> Result<bool> {
        self.blocks.views.get(caller.tenant, name.namespace)?;
        let group = &self.group;
        let Some(branch) = group.get(name).await? else { return Ok(false) };
        let Some((lifecycle, session)) = self.lifecycle.as_ref().zip(branches::session_of(name, &branch)) else {
            return self.delete_session(caller, name).await;
        };
        let emptied = branches::stored(&group.stored(), &session)
            .iter()
            .filter(|(name, other)| branches::is_emptied(name, other))
            .count();
        let place = lifecycle.ports.place(name)?;
        let has_copy =
            branch.residence.is_archived || lifecycle.ports.archive.inventory().newest_copy(place.folder).is_some();
        // The deletion of a damaged branch is refused if the archive can repair it.
        if branch.complete_replicas().next().is_none() || (emptied >= MAX_EMPTIED && !has_copy) {
            return self.delete_session(caller, name).await;
        }
        lifecycle.calls.admit(name, Intent::Change, deadline()).await?;
        lifecycle.deletions.check_no_better_copy(&place, deadline()).await?;
        let weights_version = branch.weights_version;
        let cut = SessionCut { blocks: Some(0), tokens: 0 };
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
        let Some(lifecycle) = &self.lifecycle else { return self.sessions.drop_session(name).await };
        lifecycle.deletions.undo_creation(&lifecycle.ports.place(name)?, &session, deadline()).await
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
            let ports = self.lifecycle.as_ref().map(|lifecycle| &lifecycle.ports);
            let newest_ms = ports.map_or(0, |ports| ports.archive.newest_ms(ports.folder_of(&namespace).namespace));
            let last = DroppedBlocks::of(&self.group.stored(), namespace.id);
            self.group
                .change(&last.next(
                    caller.tenant,
                    handle,
                    newest_ms.max(self.blocks.clock.steady_unix_ms()),
                    rand::random::<u64>().max(1),
                ))
                .await?;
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
        if let Some(Lifecycle { ports, deletions, .. }) = self.lifecycle.as_deref() {
            if !force {
                refuse_only_archived(ports, &namespace).await?;
            }
            deletions.delete_namespace(ports.folder_of(&namespace), deadline()).await?;
        }
        self.namespaces.remove(tenant, id).await?;
        tracing::info!(namespace = ?namespace.name, %id, force, "removed a namespace; its blocks and sessions follow");
        Ok(())
    }

    async fn refuse_durable(&self, namespace: &NamespaceRecord) -> Result<()> {
        let (sessions, with_tokens) = self.sessions.durable_sessions(namespace.id).await?;
        let Usage { durable_parts: parts, durable_bytes: bytes, .. } = self.blocks.inventory.usage(namespace.handle());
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

#[tonic::async_trait]
impl SessionExpiry for Removals {
    fn passed_ms(&self) -> u64 {
        self.lifecycle
            .as_ref()
            .map_or_else(|| self.blocks.clock.trusted_unix_ms(), |lifecycle| lifecycle.ownership.passed_ms())
    }

    async fn resume(&self) -> Result<()> {
        let Some(lifecycle) = &self.lifecycle else { return Ok(()) };
        lifecycle.deletions.resume_expiries().await
    }

    async fn let_leave(&self, names: Vec<SessionName>) -> Result<u64> {
        let Some(lifecycle) = &self.lifecycle else { return Ok(0) };
        lifecycle.departures.let_leave(names).await
    }

    async fn expired(&self, name: &SessionName, revision: Option<SessionRevision>) -> Result<()> {
        let Some(namespace) = self.blocks.views.any(name.namespace) else { return Ok(()) };
        let owns_namespace = is_owner(&namespace.name, &name.id);
        if let Some(lifecycle) = &self.lifecycle {
            lifecycle.deletions.expire(&lifecycle.ports.place(name)?, revision, owns_namespace).await?;
        }
        if owns_namespace {
            self.namespaces.remove(namespace.tenant, namespace.id).await
        } else {
            self.drop_branches(name, Trunk::HasEnded).await
        }
    }
}

fn deadline() -> Instant {
    Instant::now() + MAX_WAIT
}

/// Fails if the archive may have sessions of a namespace that the cluster does not have.
async fn refuse_only_archived(ports: &Ports, namespace: &NamespaceRecord) -> Result<()> {
    let archive = &ports.archive;
    let folder = ports.folder_of(namespace);
    let after = Some(Scope { session: Some(NameHash::PREFIXES), ..folder });
    let objects = SAMPLED_OBJECTS + archive.inventory().within(Some(folder)).count();
    // One listing could be incomplete.
    for _ in 0..2 {
        let page = archive
            .read_page(PageRequest { namespace: Some(folder.namespace), after, objects, urgency: Urgency::Client })
            .await;
        let ids = archive.inventory().copy_ids(Some(folder));
        let only_archived = ids.iter().filter(|id| !ports.log.table().has_uid(id.uid)).count();
        let message = match page {
            Ok(page) if only_archived == 0 && page.next.is_none() && page.unlisted.is_empty() => continue,
            Ok(_) => "the archive has sessions of the namespace: delete them first, or force the removal",
            Err(_) => {
                "the archive cannot be read, and may have sessions of the namespace: try again, or force the removal"
            }
        };
        return Err(Error::new(ErrorKind::Conflict, message)
            .with("namespace", &namespace.name)
            .with("archived_sessions", only_archived));
    }
    Ok(())
}
