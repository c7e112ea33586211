//! Serves requests for sessions that have left the cluster for the archive.
//!
//! Clients should not have to know where a session is. A request that names an idle session brings it back, and a
//! listing reads the idle ones from the archive.

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use kvkeep_archive::{ArchivedSession, NameHash, Scope};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Declared, Session, SessionId, SessionName, SessionRevision};
use kvkeep_core::{Error, ErrorKind, Handle, NamespaceId, Result};
use kvkeep_lifecycle::{Intent, Lifecycle, Needed, branches, is_shared};
use kvkeep_proto::v1;
use kvkeep_store::BlockStore;
use kvkeep_wire::convert;

use super::{ApiCall, continued, unknown_page};
use crate::archive::ArchiveTier;
use crate::config::Config;
use crate::sessions::Sessions;
use crate::sessions::group::SessionFilter;

/// Where a list of sessions continues.
pub(super) enum ListCursor {
    /// After this session of the cluster.
    Active(Option<SessionName>),
    /// In the archive, after this folder of this namespace.
    Idle(NamespaceId, NameHash),
}

/// The token of a page. It begins with a namespace (4 bytes) and a session id, or with 4 zeros and a text that also has the start of the list.
pub(super) struct SessionPageToken {
    /// The start of the list, in milliseconds since 1970. 0: no session was idle then.
    pub began_ms: u64,
    pub cursor: ListCursor,
}

impl SessionPageToken {
    pub fn encode(&self) -> Bytes {
        let began_ms = self.began_ms;
        let (namespace, text) = match &self.cursor {
            ListCursor::Active(None) => return Bytes::new(),
            ListCursor::Active(Some(name)) if began_ms == 0 => (name.namespace.0, name.id.to_string()),
            ListCursor::Active(Some(name)) => (0, format!("{began_ms} {} active {}", name.namespace.0, name.id)),
            ListCursor::Idle(namespace, after) => (0, format!("{began_ms} {} idle {after}", namespace.0)),
        };
        [&namespace.to_le_bytes(), text.as_bytes()].concat().into()
    }

    pub fn decode(token: &[u8]) -> Result<Self> {
        let active =
            |namespace, id| Some(ListCursor::Active(Some(SessionName { namespace, id: SessionId::new(id).ok()? })));
        let decode = || {
            let (namespace, text) = token.split_first_chunk()?;
            let namespace = u32::from_le_bytes(*namespace);
            let text = std::str::from_utf8(text).ok()?;
            if namespace != 0 {
                return Some(Self { began_ms: 0, cursor: active(NamespaceId(namespace), text)? });
            }
            let [began_ms, namespace, kind, after] = text.splitn(4, ' ').collect::<Vec<_>>()[..] else { return None };
            let namespace = NamespaceId(namespace.parse().ok()?);
            let cursor = if kind == "idle" {
                ListCursor::Idle(namespace, NameHash::parse(after)?)
            } else {
                active(namespace, after)?
            };
            Some(Self { began_ms: began_ms.parse().ok()?, cursor })
        };
        decode().ok_or_else(unknown_page)
    }
}

/// Brings back and lists idle sessions for requests. Without an archive, it only notices that sessions have left for one.
pub(crate) struct IdleSessions {
    archive: Option<Arc<ArchiveTier>>,
    sessions: Arc<Sessions>,
    blocks: Arc<BlockStore>,
    /// The settings say that the sessions in a former archive do not count.
    are_given_up: bool,
}

impl IdleSessions {
    pub fn new(
        config: &Config,
        archive: Option<&Arc<ArchiveTier>>,
        sessions: &Arc<Sessions>,
        blocks: &Arc<BlockStore>,
    ) -> Self {
        Self {
            archive: archive.cloned(),
            sessions: Arc::clone(sessions),
            blocks: Arc::clone(blocks),
            are_given_up: config.archive.idle_ms == 0 && config.archive.max_active_sessions == 0,
        }
    }

    /// Returns a sentence if this node was started without the archive that has the idle sessions.
    pub(super) fn forgotten_archive(&self) -> Option<&'static str> {
        let is_forgotten = self.archive.is_none() && !self.are_given_up;
        (is_forgotten && self.sessions.group.stored().has_idle_sessions()).then_some(
            "idle sessions have left for an archive, so only active ones can be named or listed: start the node with \
             --archive, or give them up with archive.idle_ms = 0 and archive.max_active_sessions = 0",
        )
    }

    /// Fails if a session may be in that archive.
    pub(super) async fn check_without_archive(&self, call: &ApiCall, name: &SessionName) -> Result<()> {
        let Some(message) = self.forgotten_archive() else { return Ok(()) };
        self.blocks.views.get(call.caller.tenant, name.namespace)?;
        match self.sessions.group.get(name).await? {
            None => Err(Error::new(ErrorKind::Config, message).with("session", &name.id)),
            Some(_) => Ok(()),
        }
    }

    /// Returns whether a list must continue in the archive. Fails if this node was started without it.
    pub(super) fn exist(&self) -> Result<bool> {
        match self.forgotten_archive() {
            Some(message) => Err(Error::new(ErrorKind::Config, message)),
            None => Ok(self.archive.is_some() && self.sessions.group.stored().has_idle_sessions()),
        }
    }

    /// Runs a step for a session. If the session or its blocks are only in the archive, it brings them back and repeats the step.
    pub(super) async fn with_session<T, F: Future<Output = Result<T>>>(
        &self,
        call: &ApiCall,
        name: &SessionName,
        needs: (Intent, Needed),
        step: impl Fn() -> F,
    ) -> Result<T> {
        let Some(tier) = &self.archive else {
            self.check_without_archive(call, name).await?;
            return step().await;
        };
        self.blocks.views.get(call.caller.tenant, name.namespace)?;
        tier.lifecycle.departures.note_use(name);
        tier.lifecycle.calls.with_session(name, needs, call.deadline.into_std(), step).await
    }

    /// Brings back and repairs what an open needs. `is_unused`: the client has just drawn the id at random, so the archive cannot have it.
    /// Returns the last departure before that, and whether the parent exists.
    pub(super) async fn prepare_open(
        &self,
        call: &ApiCall,
        name: &SessionName,
        parent: Option<&SessionId>,
        declared: Option<&Declared>,
        is_unused: bool,
    ) -> Result<(u64, bool)> {
        let mut since = self.sessions.group.stored().last_departure();
        let Some(Lifecycle { calls, departures, ports, .. }) = self.archive.as_ref().map(|tier| &*tier.lifecycle)
        else {
            return self.check_without_archive(call, name).await.map(|()| (since, false));
        };
        self.blocks.views.of_client(call.caller.tenant, name.namespace)?;
        let keeps = declared.is_some();
        let declared = declared.cloned().unwrap_or_default();
        let deadline = call.deadline.into_std();
        let changes_ttl = |session: &Session| ![0, session.ttl_ms].contains(&declared.ttl_ms);
        let changes = |session: &Session| {
            !session.open
                || (keeps && session.is_implicit())
                || changes_ttl(session)
                || ![0, session.priority].contains(&declared.priority)
                || !(declared.attributes.is_empty() || declared.attributes == session.attributes)
        };
        departures.note_use(name);
        calls.admit(name, Intent::Read, deadline).await?;
        if !is_unused || ports.stored(name).is_some() {
            let arrival = Box::pin(calls.prepare_open(name, changes, deadline)).await?;
            since = arrival.since;
            // Its branches get its new time to live.
            if arrival.session.as_deref().is_some_and(changes_ttl) {
                Box::pin(calls.bring_back_branches(name, Intent::Change, deadline)).await?;
            }
        }
        let Some(parent) = parent.map(|id| SessionName { namespace: name.namespace, id: id.clone() }) else {
            return Ok((since, false));
        };
        departures.note_use(&parent);
        Ok((
            since,
            Box::pin(calls.prepare_open(&parent, |parent| parent.is_implicit(), deadline)).await?.session.is_some(),
        ))
    }

    /// Brings back the branches whose ids have this prefix. Returns `false` if it is not the prefix of a session's branches.
    pub(super) async fn bring_back_branches(
        &self,
        call: &ApiCall,
        namespaces: &[Arc<NamespaceRecord>],
        prefix: &str,
    ) -> Result<bool> {
        let mut is_prefix = false;
        for namespace in namespaces.iter().filter(|namespace| is_shared(namespace)) {
            let name = branches::session_with_prefix(&self.sessions.group.stored(), namespace.id, prefix);
            let Some(name) = name else { break };
            is_prefix = true;
            let Some(tier) = &self.archive else { break };
            let is_here = self.sessions.group.get(&name).await?.is_some();
            if is_here || self.sessions.group.stored().has_idle_sessions() {
                tier.lifecycle.calls.bring_back_branches(&name, Intent::Read, call.deadline.into_std()).await?;
            }
        }
        Ok(is_prefix)
    }

    /// Returns a page of the idle sessions in the first of some sorted namespaces, and where the next one begins.
    pub(super) async fn list(
        &self,
        call: &ApiCall,
        namespaces: &[&Arc<NamespaceRecord>],
        (after, began_ms): (NameHash, u64),
        filter: &SessionFilter,
    ) -> Result<(Vec<v1::SessionInfo>, ListCursor)> {
        let (Some(tier), [namespace, others @ ..]) = (&self.archive, namespaces) else {
            return Ok((Vec::new(), ListCursor::Active(None)));
        };
        let Lifecycle { ports, ownership, .. } = &*tier.lifecycle;
        let hash = ports.folder_of(namespace).namespace;
        let after = Some(Scope { namespace: hash, session: Some(after) });
        let page = continued(call.deadline, tier.read_page(Some(hash), after, filter.most, call.deadline)).await?;
        self.sessions.group.consensus().barrier().await?;
        let now_ms = self.blocks.clock.steady_unix_ms();
        let current = ports.current_blocks(namespace);
        let info = |folder: &Scope| {
            let copy = tier.archive.inventory().newest_copy(*folder)?;
            let s = &copy.session;
            let name = SessionName { namespace: namespace.id, id: copy.session.id.clone() };
            // A session that has returned since the start of the list may not have been among those of the cluster.
            let was_listed =
                self.sessions.group.stored().get(&name).is_some_and(|here| here.residence.returned_ms <= began_ms);
            let is_wanted =
                s.id.as_str().starts_with(&filter.id_prefix) && filter.selects(s.durability, s.open, &s.attributes);
            if !is_wanted || was_listed || ownership.has_expired(s) || ports.has_tombstone(*folder) {
                return None;
            }
            let blocks = if current.includes(&copy.last) { copy.blocks() } else { 0 };
            let uid = copy.last.name.copy.uid;
            let revision =
                SessionRevision { uid, changed_ms: s.changed_ms, appends: s.appends, blocks, tokens: s.tokens };
            Some(v1::SessionInfo {
                blocks,
                weights_current: true,
                uid,
                revision: revision.to_string(),
                ..properties_to_proto(namespace.handle(), s.clone(), now_ms)
            })
        };
        let next = match (page.next.and_then(|last| last.session), others.first()) {
            (Some(last), _) => ListCursor::Idle(namespace.id, last),
            (None, Some(next)) => ListCursor::Idle(next.id, NameHash::PREFIXES),
            (None, None) => ListCursor::Active(None),
        };
        Ok((page.folders.iter().filter_map(info).collect(), next))
    }
}

/// The message for the properties that a session has both in the cluster and in the archive.
pub(super) fn properties_to_proto(handle: Handle, s: ArchivedSession, now_ms: u64) -> v1::SessionInfo {
    let (parent_id, parent_blocks) = s.parent.as_ref().map_or(("", 0), |(id, blocks)| (id.as_str(), *blocks));
    let expires_ms = s.changed_ms.saturating_add(s.ttl_ms);
    v1::SessionInfo {
        name: Some(v1::SessionName { handle: Some(convert::handle_to_proto(handle)), session_id: s.id.to_string() }),
        state: if s.open { v1::SessionState::Open } else { v1::SessionState::Closed }.into(),
        durability: convert::durability_to_proto(s.durability),
        blocks: s.blocks,
        tokens: s.tokens,
        ttl_ms: s.ttl_ms,
        expires_in_ms: if s.ttl_ms == 0 { 0 } else { expires_ms.saturating_sub(now_ms).max(1) },
        priority: s.priority,
        attributes: s.attributes.into_iter().collect(),
        parent_id: parent_id.to_owned(),
        parent_blocks,
        finished: s.finished,
        created_unix_ms: s.created_ms,
        changed_unix_ms: s.changed_ms,
        appends: s.appends,
        ..Default::default()
    }
}
