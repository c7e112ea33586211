//! Opening, changing and dropping sessions.

use std::collections::HashSet;
use std::sync::Arc;

use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{
    Declared, Session, SessionChange, SessionCommand, SessionCut, SessionId, SessionName, SessionOutcome,
    SessionRevision, has_other_revision,
};
use kvkeep_core::{Durability, Error, ErrorKind, Handle, Result, WeightsVersion};
use kvkeep_store::Caller;
use kvkeep_wire::branch_ids;
use kvkeep_wire::convert::session_number;

use super::machine::AppliedChange;
use super::persistent::declare_kind;
use super::priority::NamedSession;
use super::private::{is_owner, is_private};
use super::{Sessions, branches, unexpected_outcome};
use crate::tasks::cut_short;

/// The session with whose blocks a new one begins.
#[derive(Clone, Debug)]
pub struct ForkSource {
    /// Its id.
    pub id: SessionId,
    /// The number of its blocks that the new session gets. `None`: all.
    pub blocks: Option<u64>,
    /// It must have this revision.
    pub revision: Option<SessionRevision>,
}

impl Sessions {
    /// Returns a session and its namespace.
    ///
    /// # Errors
    /// `UnknownNamespace`, `UnknownSession`.
    pub async fn session(&self, caller: Caller, name: &SessionName) -> Result<(Arc<NamespaceRecord>, Arc<Session>)> {
        let namespace = self.blocks.views.get(caller.tenant, name.namespace)?;
        let session = self.group.get(name).await?;
        let unknown = || Error::new(ErrorKind::UnknownSession, "the session does not exist").with("session", &name.id);
        Ok((namespace, session.ok_or_else(unknown)?))
    }

    /// Changes a session, and then its pins. Both are done even if the caller goes away: a pin that no session has would keep
    /// its blocks until a restart.
    pub(crate) async fn change_with_pins(
        self: &Arc<Self>,
        name: &SessionName,
        command: SessionCommand,
    ) -> Result<AppliedChange> {
        let (sessions, name) = (Arc::clone(self), name.clone());
        let change = async move {
            let applied = sessions.group.apply(&command).await?;
            sessions.pins.settle_pins(&name).await;
            Ok(applied)
        };
        crate::tasks::spawn(change).await.map_err(|_| cut_short())?
    }

    /// Opens a session, and returns it and whether it is new. `since` is the last departure before the caller has looked for it in the
    /// archive. `None`: it must look again. Without `declared`, nobody asks to keep the session.
    ///
    /// # Errors
    /// `Conflict` if the session exists with other properties, `StaleWeights`, and errors of `SessionTable::apply`.
    pub async fn open_session(
        &self,
        caller: Caller,
        handle: Handle,
        id: SessionId,
        declared: Option<Declared>,
        from: Option<ForkSource>,
        since: u64,
    ) -> Result<Option<(Arc<Session>, bool)>> {
        let namespace = self.namespaces.current_namespace(caller, handle)?;
        let is_implicit =
            declared.is_none() && from.is_none() && !is_private(&namespace.name) && self.implicit.are_enabled();
        let mut declared = declared.unwrap_or_default();
        if declared.durability == Some(Durability::Durable) && !self.replicas.has_disks() {
            let message = "durable sessions need an NVMe tier, and this node has none";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        let is_branch = from.as_ref().is_some_and(|parent| branch_ids::is_branch_of(id.as_str(), parent.id.as_str()));
        if is_private(&namespace.name) && !is_owner(&namespace.name, &id) && !is_branch && id.as_internal().is_none() {
            let message = "the namespace of a private session has no other session, so it cannot be forked or renamed";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        let tokens_per_block = u64::from(namespace.layout.tokens_per_block);
        let required =
            from.clone().map(|from| (SessionName { namespace: handle.namespace, id: from.id }, from.revision));
        let from = from.map(|ForkSource { id, blocks, .. }| {
            let tokens = blocks.map_or(u64::MAX, |blocks| blocks.saturating_mul(tokens_per_block));
            (id, SessionCut { blocks, tokens })
        });
        let (name, ttl_ms) = (SessionName { namespace: handle.namespace, id }, declared.ttl_ms);
        let parent = from.as_ref().map(|(parent, _)| parent);
        declare_kind(&self.group, || self.replicas.has_disks(), &name, parent, &mut declared).await?;
        let tenant = caller.tenant;
        let weights_version = handle.weights_version;
        let uid = rand::random::<u64>().max(1);
        let open = match is_implicit {
            true => SessionCommand::OpenImplicit { name: name.clone(), tenant, weights_version, uid },
            false => SessionCommand::Open { name: name.clone(), tenant, weights_version, uid, declared, from },
        };
        let mut open = open.entering_since(since);
        if let Some((parent, revision)) = required {
            open = open.if_revision(&parent, revision);
        }
        let applied = self.group.apply(&open).await?;
        let created = match applied.outcome {
            SessionOutcome::Opened { created } => created,
            SessionOutcome::Moved => return Ok(None),
            _ => return Err(unexpected_outcome()),
        };
        if ttl_ms != 0 {
            branches::share_ttl(&self.group, &name, ttl_ms).await?;
        }
        Ok(Some((applied.into_session()?, created)))
    }

    /// Removes the end of a session. Returns the result.
    pub(crate) async fn truncate_session(
        self: &Arc<Self>,
        caller: Caller,
        name: &SessionName,
        weights_version: WeightsVersion,
        cut: SessionCut,
        required: Option<SessionRevision>,
    ) -> Result<Arc<Session>> {
        loop {
            let (_, session) = self.session(caller, name).await?;
            let command = self.edits.truncation((name, &session), weights_version, cut, required)?;
            match self.change_with_pins(name, command).await {
                Err(error) if required.is_none() && has_other_revision(&error) => {}
                applied => return applied?.into_session(),
            }
        }
    }

    /// Changes a property of a session.
    ///
    /// # Errors
    /// `UnknownSession`; `TooLarge` if the tenant would have too many pinned blocks.
    pub(crate) async fn set_session(
        &self,
        caller: Caller,
        name: &SessionName,
        change: SessionChange,
    ) -> Result<Arc<Session>> {
        self.session(caller, name).await?;
        self.group.apply(&SessionCommand::Set { name: name.clone(), change }).await?.into_session()
    }

    /// Deletes a session of any tenant from the cluster, and not from the archive.
    pub(crate) async fn drop_session(self: &Arc<Self>, name: &SessionName) -> Result<bool> {
        match self.remove(name, SessionCommand::Delete { name: name.clone() }).await? {
            SessionOutcome::Deleted(deleted) => Ok(deleted),
            _ => Err(unexpected_outcome()),
        }
    }

    /// Applies a command that deletes a session, and ends its pins and its priority. The garbage collection removes its blocks.
    pub(crate) async fn remove(
        self: &Arc<Self>,
        name: &SessionName,
        command: SessionCommand,
    ) -> Result<SessionOutcome> {
        let before = self.group.get(name).await?;
        if let Some(before) = &before
            && !matches!(command, SessionCommand::Erase { only_if_idle: true, .. })
        {
            self.erasures.record_session(name, before).await?;
        }
        let outcome = self.change_with_pins(name, command).await?.outcome;
        if let Some(before) = before.filter(|s| s.priority != 0 && outcome != SessionOutcome::Moved) {
            self.hints.apply_priority(name, &Session { priority: 0, ..Session::clone(&before) }, 0).await;
        }
        Ok(outcome)
    }

    /// Returns the blocks of a session that is stored, or that a request has named.
    ///
    /// # Errors
    /// `UnknownNamespace`; `UnknownSession` if neither is the case.
    pub(crate) async fn named_session(&self, caller: Caller, name: &SessionName) -> Result<NamedSession> {
        let prompt = self.hints.prompts.get(name.namespace, session_number(name.id.as_str()));
        let stored = match self.session(caller, name).await {
            Err(e) if e.kind() == ErrorKind::UnknownSession && prompt.is_some() => None,
            found => Some(found?.1),
        };
        let mut blocks: Vec<_> = stored.iter().flat_map(|session| session.manifest.iter()).collect();
        let known: HashSet<_> = blocks.iter().copied().collect();
        let client = prompt.as_ref().map(|prompt| prompt.client);
        blocks.extend(prompt.iter().flat_map(|p| p.blocks.iter()).filter(|block| !known.contains(*block)));
        Ok(NamedSession { blocks, client, is_stored: stored.is_some() })
    }
}
