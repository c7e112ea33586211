//! What requests do about idle sessions: they bring back those that they name, and list the others from the archive.

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use kvkeep_archive::{NameHash, Scope};
use kvkeep_cluster::sessions::idle::{MAX_LOOKUPS, keeps_moving};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{SessionId, SessionName, needs_archived_blocks};
use kvkeep_core::{Error, ErrorKind, NamespaceId, Result};
use kvkeep_proto::v1;
use kvkeep_store::BlockStore;
use kvkeep_wire::convert;

use super::{ApiCall, continued, unknown_page};
use crate::archive::{ArchiveTier, Needed, is_shared};
use crate::config::Config;
use crate::sessions::group::SessionFilter;
use crate::sessions::{Sessions, branches};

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
            let (namespace, text) = (u32::from_le_bytes(*namespace), std::str::from_utf8(text).ok()?);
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
        needed: Needed,
        step: impl Fn() -> F,
    ) -> Result<T> {
        let Some(tier) = &self.archive else {
            self.check_without_archive(call, name).await?;
            return step().await;
        };
        self.blocks.views.get(call.caller.tenant, name.namespace)?;
        tier.departures.note_use(name);
        for _ in 0..MAX_LOOKUPS {
            let error = match step().await {
                Err(error) if error.kind() == ErrorKind::UnknownSession || needs_archived_blocks(&error) => error,
                result => return result,
            };
            let arrival = tier.returns.bring_back(call.caller, name, needed, call.deadline).await?;
            if arrival.session.is_none() && error.kind() == ErrorKind::UnknownSession {
                return Err(error);
            }
        }
        Err(keeps_moving(name))
    }

    /// Brings back and repairs what an open needs. Otherwise an empty session would take the place of an idle one. Returns the last
    /// departure before that, and whether the parent exists.
    pub(super) async fn prepare_open(
        &self,
        call: &ApiCall,
        name: &SessionName,
        parent: Option<&SessionId>,
        ttl_ms: u64,
    ) -> Result<(u64, bool)> {
        let since = self.sessions.group.stored().last_departure();
        let Some(tier) = &self.archive else {
            return self.check_without_archive(call, name).await.map(|()| (since, false));
        };
        let (since, _) = self.prepare_one(tier, call, name, ttl_ms).await?;
        let Some(parent) = parent else { return Ok((since, false)) };
        let parent = SessionName { namespace: name.namespace, id: parent.clone() };
        Ok((since, self.prepare_one(tier, call, &parent, 0).await?.1))
    }

    async fn prepare_one(
        &self,
        tier: &ArchiveTier,
        call: &ApiCall,
        name: &SessionName,
        ttl_ms: u64,
    ) -> Result<(u64, bool)> {
        // The state machine refuses the open if this state is outdated.
        let (mut session, mut since) = {
            let table = self.sessions.group.stored();
            (table.get(name).cloned(), table.last_departure())
        };
        if session.as_ref().is_none_or(|session| session.residence.blocks_left) {
            let arrival = tier.returns.bring_back(call.caller, name, Needed::Blocks, call.deadline).await?;
            (session, since) = (arrival.session, arrival.since);
        }
        let Some(session) = session else { return Ok((since, false)) };
        self.blocks.views.of_client(call.caller.tenant, name.namespace)?;
        tier.departures.note_use(name);
        if let Some(repair) = tier.returns.repair_if_better(name).await? {
            repair.wait_for(&name.id, call.deadline).await?;
        }
        // Its branches get its new time to live.
        if ttl_ms != 0 && ttl_ms != session.ttl_ms && !session.residence.idle_branches.is_empty() {
            tier.returns.bring_back_branches(call.caller, name, call.deadline).await?;
        }
        Ok((since, true))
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
                tier.returns.bring_back_branches(call.caller, &name, call.deadline).await?;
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
        let hash = tier.view.namespace_hash(namespace);
        let after = Some(Scope { namespace: hash, session: Some(after) });
        let page = continued(call.deadline, tier.read_page(Some(hash), after, filter.most, call.deadline)).await?;
        self.sessions.group.consensus().barrier().await?;
        let (now_ms, current) = (self.blocks.clock.steady_unix_ms(), tier.view.current_blocks(namespace));
        let info = |folder: &Scope| {
            let copy = tier.archive.inventory().newest_copy(*folder)?;
            let (s, name) = (&copy.session, SessionName { namespace: namespace.id, id: copy.session.id.clone() });
            // A session that has returned since the start of the list may not have been among those of the cluster.
            let was_listed =
                self.sessions.group.stored().get(&name).is_some_and(|here| here.residence.returned_ms <= began_ms);
            let is_wanted =
                s.id.as_str().starts_with(&filter.id_prefix) && filter.selects(s.durability, s.open, &s.attributes);
            if !is_wanted || was_listed || tier.view.has_expired(s, 0) || tier.view.has_tombstone(*folder) {
                return None;
            }
            let (parent_id, parent_blocks) = s.parent.as_ref().map_or(("", 0), |(id, blocks)| (id.as_str(), *blocks));
            Some(v1::SessionInfo {
                name: Some(v1::SessionName {
                    handle: Some(convert::handle_to_proto(namespace.handle())),
                    session_id: s.id.to_string(),
                }),
                state: if s.open { v1::SessionState::Open } else { v1::SessionState::Closed }.into(),
                durability: convert::durability_to_proto(s.durability),
                blocks: if current.includes(&copy.last) { copy.blocks() } else { 0 },
                tokens: s.tokens,
                ttl_ms: s.ttl_ms,
                expires_in_ms: if s.ttl_ms == 0 {
                    0
                } else {
                    s.changed_ms.saturating_add(s.ttl_ms).saturating_sub(now_ms).max(1)
                },
                priority: s.priority,
                attributes: s.attributes.clone().into_iter().collect(),
                parent_id: parent_id.to_owned(),
                parent_blocks,
                finished: s.finished,
                created_unix_ms: s.created_ms,
                changed_unix_ms: s.changed_ms,
                appends: s.appends,
                weights_current: true,
                uid: copy.last.name.copy.uid,
                ..Default::default()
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
