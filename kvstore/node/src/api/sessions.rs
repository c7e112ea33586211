//! Requests that change and read sessions. Appends, saves and restores have modules of their own.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_archive::{ArchivedSession, NameHash};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{
    Declared, Session, SessionChange, SessionCommand, SessionCut, SessionId, SessionName, SessionRevision,
    needs_archived_blocks,
};
use kvkeep_core::types::Hint;
use kvkeep_core::{Error, ErrorKind, Handle, RequestInfo, Result, Tier};
use kvkeep_lifecycle::{Intent, MAX_LOOKUPS, Needed, is_shared, keeps_moving};
use kvkeep_proto::v1;
use kvkeep_store::{BlockStore, Caller, SLICE_KEYS};
use kvkeep_wire::convert;
use kvkeep_wire::sessions::revision_from_proto;

use super::idle_sessions::{IdleSessions, ListCursor, SessionPageToken, properties_to_proto};
use super::list_turns::ListTurns;
use super::{ApiCall, finish, page_size};
use crate::archive::{ArchiveTier, Removals};
use crate::catalogue::namespaces::Namespaces;
use crate::config::Config;
use crate::read::ReadPath;
use crate::sessions::group::SessionFilter;
use crate::sessions::private::private_namespace;
use crate::sessions::{ForkSource, Sessions, is_private};
use crate::telemetry::Telemetry;

/// Maximum number of sessions in one page.
const MAX_PAGE: u32 = 1000;
/// Sessions of one page if the client names no size.
const DEFAULT_PAGE: u32 = 100;
/// Maximum number of blocks in the manifest of one reply.
const MAX_MANIFEST: u32 = 4096;
/// Blocks of a manifest if the client names no number.
const DEFAULT_MANIFEST: u32 = 1024;
/// Maximum number of token ids in one reply.
const MAX_TOKENS: u32 = 1 << 18;

/// Checks the name of a session, and the handle in it.
pub(super) fn named(name: Option<v1::SessionName>) -> Result<(Handle, SessionName)> {
    let name =
        name.ok_or_else(|| Error::new(ErrorKind::InvalidArgument, "a field is missing").with("field", "name"))?;
    let handle = convert::handle_from_proto(name.handle)?;
    Ok((handle, SessionName { namespace: handle.namespace, id: SessionId::new(&name.session_id)? }))
}

/// Serves the requests about sessions.
pub(crate) struct SessionApi {
    pub config: Arc<Config>,
    pub blocks: Arc<BlockStore>,
    pub telemetry: Arc<Telemetry>,
    pub namespaces: Arc<Namespaces>,
    pub sessions: Arc<Sessions>,
    pub archive: Option<Arc<ArchiveTier>>,
    pub idle: Arc<IdleSessions>,
    pub removals: Arc<Removals>,
    pub reads: Arc<ReadPath>,
    pub list_turns: ListTurns,
}

impl SessionApi {
    /// Opens a session. If it does not exist, it is created.
    pub async fn open_session(&self, call: &ApiCall, request: v1::OpenSessionRequest) -> Result<v1::OpenSessionReply> {
        let (mut handle, mut name) = named(request.name)?;
        let declared = Declared {
            durability: convert::durability_opt_from_proto(request.durability)?,
            ttl_ms: request.ttl_ms,
            priority: request.priority,
            attributes: request.attributes.into_iter().collect(),
        };
        let from = match request.parent_id.as_str() {
            "" => None,
            parent => {
                Some(ForkSource { id: SessionId::new(parent)?, blocks: Some(request.parent_blocks), revision: None })
            }
        };
        if request.private {
            declared.check()?;
            if from.is_some() {
                return Err(Error::new(
                    ErrorKind::InvalidArgument,
                    "a private session shares no blocks, so it cannot have a parent",
                ));
            }
            handle = self.private_handle(call.caller, handle, &name.id).await?;
            name.namespace = handle.namespace;
        }
        let declared = (!request.implicit || declared != Declared::default()).then_some(&declared);
        let (session, created) = self.open(call, handle, &name, declared, &from, request.unused_id).await?;
        Ok(v1::OpenSessionReply { session: Some(self.session_to_proto(&name, &session)), created })
    }

    /// Returns the handle for a private session. Its namespace gets the layout and the weights of `handle`.
    ///
    /// # Errors
    /// `Config` without encryption; `StaleWeights`; errors of the registration.
    async fn private_handle(&self, caller: Caller, handle: Handle, id: &SessionId) -> Result<Handle> {
        let shared = self.namespaces.current_namespace(caller, handle)?;
        if self.namespaces.keys.is_none() {
            return Err(Error::new(ErrorKind::Config, "private sessions need a server with encryption (--key-file)"));
        }
        let NamespaceRecord { name, layout, weights_id, .. } = &*shared;
        if is_private(name) {
            return Ok(handle);
        }
        let name = private_namespace(name, id);
        let own = self.namespaces.register_namespace(caller, name, layout.clone(), weights_id.clone()).await?;
        if own.weights_current {
            return Ok(own.namespace.handle());
        }
        self.removals.update_weights(caller, own.namespace.handle(), weights_id.clone()).await
    }

    /// Opens or forks a session, and returns it and whether it is new. Without `declared`, nobody asks to keep it.
    async fn open(
        &self,
        call: &ApiCall,
        handle: Handle,
        name: &SessionName,
        declared: Option<&Declared>,
        from: &Option<ForkSource>,
        is_unused: bool,
    ) -> Result<(Arc<Session>, bool)> {
        for _ in 0..MAX_LOOKUPS {
            let (since, has_parent) =
                self.idle.prepare_open(call, name, from.as_ref().map(|parent| &parent.id), declared, is_unused).await?;
            match self
                .sessions
                .open_session(call.caller, handle, name.id.clone(), declared.cloned(), from.clone(), since)
                .await
            {
                Ok(Some(opened)) => return Ok(opened),
                Ok(None) => {}
                // The parent has left in the meantime.
                Err(error)
                    if has_parent && (error.kind() == ErrorKind::UnknownSession || needs_archived_blocks(&error)) => {}
                Err(error) => return Err(error),
            }
        }
        Err(keeps_moving(name))
    }

    /// Returns a session.
    pub async fn get_session(&self, call: &ApiCall, request: v1::GetSessionRequest) -> Result<v1::GetSessionReply> {
        let (_, name) = named(request.name)?;
        let (_, session) = self.record(call, &name).await?;
        if let Some(tier) =
            self.archive.as_ref().filter(|_| session.residence.is_archived || session.residence.blocks_left)
        {
            tier.find_blocks(&name, &session).await;
        }
        Ok(v1::GetSessionReply { session: Some(self.session_to_proto(&name, &session)) })
    }

    /// Returns one page of the sessions of a tenant. A page can be shorter than requested although it is not the last one.
    pub async fn list_sessions(
        &self,
        call: &ApiCall,
        request: v1::ListSessionsRequest,
    ) -> Result<v1::ListSessionsReply> {
        let namespace = call.namespace_filter(&self.blocks, request.handle)?;
        // Only the namespaces of the tenant are read, so the end of a page shows nothing of other tenants.
        let mut namespaces = self.blocks.views.all();
        namespaces.retain(|n| n.tenant == call.caller.tenant && namespace.is_none_or(|asked| asked == n.id));
        let may_be_idle =
            !request.active_only && !self.idle.bring_back_branches(call, &namespaces, &request.id_prefix).await?;
        let has_idle = || if may_be_idle { self.idle.exist() } else { Ok(false) };
        let SessionPageToken { began_ms, cursor } = match &request.page_token[..] {
            [] => SessionPageToken {
                began_ms: if has_idle()? { self.blocks.clock.steady_unix_ms() } else { 0 },
                cursor: ListCursor::Active(None),
            },
            token => SessionPageToken::decode(token)?,
        };
        let mut filter = SessionFilter {
            id_prefix: request.id_prefix,
            durability: convert::durability_opt_from_proto(request.durability)?,
            open: convert::session_state_opt_from_proto(request.state)?.map(|s| s == convert::SessionState::Open),
            attributes: request.attributes,
            after: None,
            most: page_size(request.page_size, DEFAULT_PAGE, MAX_PAGE),
        };
        let mut with_idle: Vec<_> = namespaces.iter().filter(|namespace| is_shared(namespace)).collect();
        let (sessions, cursor) = match cursor {
            ListCursor::Active(after) => {
                let _turn = self.list_turns.take(call.caller.tenant, filter.most, MAX_PAGE).await;
                let ids: Vec<_> = namespaces.iter().map(|n| n.id).collect();
                filter.after = after;
                let (sessions, more_after) = self.sessions.group.list(&ids, &filter).await?;
                let continues_in_archive = more_after.is_none() && has_idle()?;
                let first_idle = with_idle.first().filter(|_| continues_in_archive);
                let next = first_idle
                    .map_or(ListCursor::Active(more_after), |first| ListCursor::Idle(first.id, NameHash::PREFIXES));
                (sessions.iter().map(|(name, session)| self.session_to_proto(name, session)).collect(), next)
            }
            ListCursor::Idle(first, after) => {
                with_idle.retain(|namespace| namespace.id >= first);
                let after = if with_idle.first().is_some_and(|namespace| namespace.id == first) {
                    after
                } else {
                    NameHash::PREFIXES
                };
                self.idle.list(call, &with_idle, (after, began_ms), &filter).await?
            }
        };
        Ok(v1::ListSessionsReply { sessions, next_page_token: SessionPageToken { began_ms, cursor }.encode() })
    }

    /// Returns the tier of each block of a session, or why it is missing.
    pub async fn session_manifest(&self, call: &ApiCall, request: v1::ManifestRequest) -> Result<v1::ManifestReply> {
        let (_, name) = named(request.name)?;
        let since = revision_from_proto(&request.since_revision)?;
        let (namespace, session) = self.record_since(call, &name, since).await?;
        if let Some(tier) = &self.archive {
            tier.find_blocks(&name, &session).await;
        }
        let count = page_size(request.count, DEFAULT_MANIFEST, MAX_MANIFEST);
        if request.fetch {
            let fetching = self.sessions.fetch_blocks(call.caller, &namespace, &session, request.first_block, count);
            let message = "the blocks did not arrive from the other nodes before the deadline: try again";
            let late = |_| Error::new(ErrorKind::Unavailable, message);
            tokio::time::timeout_at(call.deadline, fetching).await.map_err(late)?;
        }
        let count = count.min(session.blocks().saturating_sub(request.first_block) as usize);
        let _turn = self.list_turns.take(call.caller.tenant, count, MAX_MANIFEST).await;
        let handle = session.handle(namespace.id);
        let digests = session.manifest.from(request.first_block).take(count);
        let digests: Vec<_> = digests.map(|digest| (digest, handle)).collect();
        let mut blocks = Vec::with_capacity(digests.len());
        for slice in digests.chunks(SLICE_KEYS) {
            let keys = self.blocks.inventory.keys_of(slice).await;
            let is_current = handle == namespace.handle();
            blocks.extend(slice.iter().zip(keys).map(|((d, _), key)| {
                let is_archived = || self.archive.as_ref().is_some_and(|tier| tier.archive.has_block(handle, d));
                self.sessions.manifest_block(d, key, is_current, is_archived)
            }));
        }
        self.sessions.name_holders(&name, &session, &mut blocks);
        Ok(v1::ManifestReply { blocks, total: session.blocks(), revision: session.revision().to_string() })
    }

    /// Returns token ids of a session.
    pub async fn session_tokens(&self, call: &ApiCall, request: v1::TokensRequest) -> Result<v1::TokensReply> {
        let (_, name) = named(request.name)?;
        let since = revision_from_proto(&request.since_revision)?;
        let (_, mut session) = self.record_since(call, &name, since).await?;
        loop {
            let reply = self.tokens_of(call, &session, request.first_token, request.count).await?;
            if !reply.damaged {
                return Ok(reply);
            }
            // Token ids that another client has just removed are no damage.
            let (_, now) = self.record_since(call, &name, since).await?;
            if now.continues(session.revision()) {
                return Ok(reply);
            }
            session = now;
        }
    }

    /// Returns a page of the token ids of one state of a session.
    pub(super) async fn tokens_of(
        &self,
        call: &ApiCall,
        session: &Session,
        first: u64,
        count: u32,
    ) -> Result<v1::TokensReply> {
        let count = page_size(count, MAX_TOKENS, MAX_TOKENS);
        let in_reply = count.min(session.tokens.saturating_sub(first) as usize);
        let _turn = self.list_turns.take(call.caller.tenant, in_reply, MAX_TOKENS).await;
        self.sessions.tokens.session_tokens(call.caller, session, first, count as u64).await
    }

    /// Creates a session that begins with the blocks of another one.
    pub async fn fork_session(&self, call: &ApiCall, request: v1::ForkSessionRequest) -> Result<v1::ForkSessionReply> {
        let (handle, parent) = named(request.from)?;
        let name = SessionName { namespace: handle.namespace, id: SessionId::new(&request.session_id)? };
        let revision = self.sessions.edits.required_revision(&request.if_revision)?;
        let blocks = (!request.whole).then_some(request.at_block);
        let from = Some(ForkSource { id: parent.id.clone(), blocks, revision });
        let (fork, created) = self.open(call, handle, &name, Some(&Declared::default()), &from, false).await?;
        if let Some(revision) = revision.filter(|_| !created) {
            self.check_repeated_fork(call, (&parent, revision), &fork, blocks).await?;
        }
        Ok(v1::ForkSessionReply { session: Some(self.session_to_proto(&name, &fork)), created })
    }

    /// Fails unless a session that existed already has what a fork of this revision would have given it.
    async fn check_repeated_fork(
        &self,
        call: &ApiCall,
        (parent, revision): (&SessionName, SessionRevision),
        fork: &Session,
        blocks: Option<u64>,
    ) -> Result<()> {
        let (namespace, source) = self.record(call, parent).await?;
        source.check_revision(&parent.id, revision)?;
        let tokens = blocks.map_or(u64::MAX, |blocks| blocks.saturating_mul(namespace.layout.tokens_per_block.into()));
        let expected = source.shortened(&parent.id, source.weights_version, SessionCut { blocks, tokens })?;
        if fork.manifest == expected.manifest && fork.token_blocks == expected.token_blocks {
            return Ok(());
        }
        let message = "the fork exists with other content; delete it, or choose another id";
        Err(Error::new(ErrorKind::Conflict, message))
    }

    /// Keeps only the first blocks of a session. If none are kept, the session gets the weights version of the handle.
    pub async fn truncate_session(
        &self,
        call: &ApiCall,
        request: v1::TruncateSessionRequest,
    ) -> Result<v1::TruncateSessionReply> {
        let (handle, name) = named(request.name)?;
        let namespace = self.namespaces.current_namespace(call.caller, handle)?;
        let tokens_per_block = u64::from(namespace.layout.tokens_per_block);
        let tokens = if request.keep_tokens { u64::MAX } else { request.blocks.saturating_mul(tokens_per_block) };
        let cut = SessionCut { blocks: Some(request.blocks), tokens };
        let required = self.sessions.edits.required_revision(&request.if_revision)?;
        let required = self.prepare_cut(call, &name, cut, required).await?;
        let needed = if request.blocks == 0 { Needed::Record } else { Needed::Blocks };
        let truncate = || self.sessions.truncate_session(call.caller, &name, handle.weights_version, cut, required);
        let session = self.idle.with_session(call, &name, (Intent::Change, needed), truncate).await?;
        Ok(v1::TruncateSessionReply { session: Some(self.session_to_proto(&name, &session)) })
    }

    /// Keeps the archived copy of a damaged session before a cut. The session gets another uid from that, so this returns the revision
    /// that the cut must require instead.
    pub(super) async fn prepare_cut(
        &self,
        call: &ApiCall,
        name: &SessionName,
        cut: SessionCut,
        required: Option<SessionRevision>,
    ) -> Result<Option<SessionRevision>> {
        let Some(tier) = &self.archive else { return Ok(required) };
        let prepare = || tier.lifecycle.calls.before_truncation(name, cut, call.deadline.into_std());
        let Some(required) = required else { return prepare().await.map(|()| None) };
        let (_, before) = self.record(call, name).await?;
        before.check_revision(&name.id, required)?;
        prepare().await?;
        let now = self.sessions.group.stored().get(name).cloned();
        let is_same = |now: &Arc<Session>| {
            SessionRevision { uid: required.uid, ..now.revision() } == required
                && now.manifest == before.manifest
                && now.token_blocks == before.token_blocks
        };
        Ok(Some(now.filter(is_same).map_or(required, |now| now.revision())))
    }

    /// Keeps the blocks of a session in a tier.
    pub async fn pin_session(&self, call: &ApiCall, request: v1::PinSessionRequest) -> Result<v1::PinSessionReply> {
        let (_, name) = named(request.name)?;
        let tier = convert::tier_from_proto(request.tier)?;
        if !(tier == Tier::Dram || tier == Tier::Nvme && self.blocks.has_nvme()) {
            let message = "sessions can be pinned to dram, and to nvme if the node has an NVMe tier";
            return Err(Error::new(ErrorKind::InvalidArgument, message).with("tier", tier));
        }
        Ok(v1::PinSessionReply { session: self.pin(call, &name, Some(tier)).await? })
    }

    /// Removes the pin of a session.
    pub async fn unpin_session(
        &self,
        call: &ApiCall,
        request: v1::UnpinSessionRequest,
    ) -> Result<v1::UnpinSessionReply> {
        let (_, name) = named(request.name)?;
        Ok(v1::UnpinSessionReply { session: self.pin(call, &name, None).await? })
    }

    async fn pin(&self, call: &ApiCall, name: &SessionName, tier: Option<Tier>) -> Result<Option<v1::SessionInfo>> {
        let max_blocks = u64::from(self.config.limits.max_pinned_blocks);
        self.blocks.views.get(call.caller.tenant, name.namespace)?;
        let set = SessionCommand::Set { name: name.clone(), change: SessionChange::Pinned { tier, max_blocks } };
        let needed = if tier.is_some() { Needed::Blocks } else { Needed::Record };
        let change = || self.sessions.change_with_pins(name, set.clone());
        let session = self.idle.with_session(call, name, (Intent::Change, needed), change).await?.into_session()?;
        Ok(Some(self.session_to_proto(name, &session)))
    }

    /// Passes the expected continuation and the priority of a session to the eviction policy. Only the priority needs a stored
    /// session. For the rest, it is enough that a request has named it.
    pub async fn hint_session(&self, call: &ApiCall, request: v1::HintSessionRequest) -> Result<v1::HintSessionReply> {
        use v1::hint::What;
        let (_, name) = named(request.name)?;
        let (sessions, caller) = (&self.sessions, call.caller);
        let mut blocks = 0;
        for hint in request.hints {
            match hint.what {
                Some(What::Finished(false)) => {
                    self.set(call, &name, SessionChange::Finished(false)).await?;
                }
                Some(What::Priority(priority)) => {
                    self.set(call, &name, SessionChange::Priority(priority)).await?;
                    let (_, session) = self.record(call, &name).await?;
                    blocks = sessions.hints.apply_priority(&name, &session, 0).await;
                }
                _ => {}
            }
            let Some(next) = convert::hint_from_proto(&hint) else { continue };
            let session = self
                .idle
                .with_session(call, &name, (Intent::Read, Needed::Record), || sessions.named_session(caller, &name))
                .await?;
            // The policy compares the hint with the later requests of this engine.
            let client = session.client.unwrap_or(call.context.info.client);
            let info = RequestInfo { hint: Some(next), client, ..call.context.info };
            blocks = sessions.hints.hint_blocks(&name, session.blocks.into_iter(), info).await;
            let due = match hint.what {
                Some(What::DueMs(ms)) => Some(Duration::from_millis(ms)),
                _ => None,
            };
            sessions.hints.expect_session(&name, due);
            if next == Hint::Ends && session.is_stored {
                self.set(call, &name, SessionChange::Finished(true)).await?;
            }
        }
        Ok(v1::HintSessionReply { blocks })
    }

    /// Closes a session. It accepts no appends until it is opened again.
    pub async fn close_session(
        &self,
        call: &ApiCall,
        request: v1::CloseSessionRequest,
    ) -> Result<v1::CloseSessionReply> {
        let (_, name) = named(request.name)?;
        let session = self.set(call, &name, SessionChange::Open(false)).await?;
        Ok(v1::CloseSessionReply { session: Some(self.session_to_proto(&name, &session)) })
    }

    /// Deletes a session. The next garbage collection releases the blocks that only this session needs.
    pub async fn delete_session(
        &self,
        call: &ApiCall,
        request: v1::DeleteSessionRequest,
    ) -> Result<v1::DeleteSessionReply> {
        let (_, name) = named(request.name)?;
        let required = self.sessions.edits.required_revision(&request.if_revision)?;
        if required.is_some() && (request.only_uid != 0 || request.superseded) {
            return Err(Error::new(
                ErrorKind::InvalidArgument,
                "a deletion that requires a revision takes neither `only_uid` nor `superseded`",
            ));
        }
        self.idle.check_without_archive(call, &name).await?;
        let needs_record = request.only_uid != 0 || request.superseded || required.is_some();
        if let Some(tier) = self.archive.as_ref().filter(|_| needs_record) {
            self.blocks.views.of_client(call.caller.tenant, name.namespace)?;
            tier.lifecycle.calls.bring_back(&name, Needed::Record, call.deadline.into_std()).await?;
        }
        let deleted = if request.only_uid != 0 {
            self.removals.undo_creation(call.caller, &name, request.only_uid).await?
        } else if request.superseded {
            self.removals.delete_superseded(call.caller, &name).await?
        } else {
            let (removals, caller) = (Arc::clone(&self.removals), call.caller);
            let deleting = async move {
                if let Some(revision) = required {
                    removals.delete_session_at(caller, &name, revision, request.erase).await.map(|()| true)
                } else if request.erase {
                    removals.erase_session(caller, &name).await
                } else {
                    removals.delete_session(caller, &name).await
                }
            };
            finish(call, "the deadline passed before the deletion; it may still be made", deleting).await??
        };
        Ok(v1::DeleteSessionReply { deleted })
    }

    /// Returns a session and its namespace, even if it is idle.
    pub(super) async fn record(
        &self,
        call: &ApiCall,
        name: &SessionName,
    ) -> Result<(Arc<NamespaceRecord>, Arc<Session>)> {
        self.idle
            .with_session(call, name, (Intent::Read, Needed::Record), || self.sessions.session(call.caller, name))
            .await
    }

    /// As [`Self::record`], for a later page of a read.
    async fn record_since(
        &self,
        call: &ApiCall,
        name: &SessionName,
        since: Option<SessionRevision>,
    ) -> Result<(Arc<NamespaceRecord>, Arc<Session>)> {
        let (namespace, session) = self.record(call, name).await?;
        since.map_or(Ok(()), |since| session.check_continues(&name.id, since))?;
        Ok((namespace, session))
    }

    async fn set(&self, call: &ApiCall, name: &SessionName, change: SessionChange) -> Result<Arc<Session>> {
        self.idle
            .with_session(call, name, (Intent::Change, Needed::Record), || {
                self.sessions.set_session(call.caller, name, change)
            })
            .await
    }

    pub(super) fn session_to_proto(&self, name: &SessionName, s: &Session) -> v1::SessionInfo {
        let now_ms = self.blocks.clock.steady_unix_ms();
        let handle = s.handle(name.namespace);
        v1::SessionInfo {
            pinned: convert::tier_opt_to_proto(s.pinned),
            weights_current: self.blocks.views.is_current(handle),
            uid: s.uid,
            revision: s.revision().to_string(),
            replicas: s.complete_replicas().map(|node| node.0).collect(),
            expires_in_ms: s.expires_ms().map_or(0, |ms| ms.saturating_sub(now_ms).clamp(1, s.ttl_ms)),
            ..properties_to_proto(handle, ArchivedSession::of(&name.id, s), now_ms)
        }
    }
}
