//! Sessions: conversations, documents and agents. Put the blocks of a session before you append them. Puts, gets and
//! lookups never wait for sessions.
//!
//! ```no_run
//! # async fn f(ns: kvkeep_client::Namespace, keys: Vec<bytes::Bytes>, tokens: Vec<u32>) -> kvkeep_client::Result<()> {
//! use kvkeep_client::sessions::{Append, OpenSession, Restore};
//! use kvkeep_client::Call;
//! let (sessions, call) = (ns.sessions(), Call::default());
//! let open = OpenSession { durability: Some(kvkeep_core::Durability::Durable), ..OpenSession::default() };
//! let (session, _) = sessions.open("conversation-7", &open, &call).await?;
//! let append = Append {
//!     from_block: session.blocks,
//!     keys,
//!     from_token: session.tokens,
//!     token_ids: tokens,
//!     content: Vec::new(),
//! };
//! sessions.append("conversation-7", &append, &call).await?;
//! // Later, possibly on another host:
//! let restored = sessions.restore("conversation-7", &Restore::default(), &call).await?.finish().await?;
//! println!("compute from token {}", restored.compute_from_token);
//! # Ok(()) }
//! ```
//!
//! A caller that has the whole conversation uses [`Sessions::save`] instead, which also handles one that diverges from the session.
//! Each call takes effect at one moment. To tie several calls to one state of a session, use [`Sessions::at`].
//!
//! If the server is unreachable, these calls fail, whatever [`crate::OnUnreachable`] is configured. An engine then
//! continues without the session.

mod append;
mod at_revision;
mod info;
mod restore;
mod save;
mod save_in_steps;
mod walk;

use bytes::Bytes;
use kvkeep_core::Tier;
use kvkeep_proto::v1;
use kvkeep_wire::session_kind::{PERSISTENT_ATTRIBUTE, PERSISTENT_FEATURE};
use kvkeep_wire::sessions::{REVISIONS_FEATURE, block_from_proto, revision_from_proto, revision_to_proto};

use crate::call::Call;
use crate::convert;
use crate::error::Result;
use crate::namespace::Namespace;
use crate::rpc::{ControlRequest, Safety};
use info::session_of;

pub use at_revision::SessionAt;
pub use info::{ListSessions, ManifestPage, OpenSession, SessionPage, Tokens};
pub use restore::{MissingRun, Progress, Restore, Restored, Restoring};
pub use save::SaveOptions;
pub use walk::ManifestWalk;

pub use crate::convert::{SessionHint, SessionState};
pub use kvkeep_core::session::SessionRevision;
pub use kvkeep_proto::v1::ContentPart;
pub use kvkeep_wire::session_kind::SessionKind;
pub use kvkeep_wire::sessions::{
    Append, Appended, Conversation, ForkOrigin, MAX_BRANCHES, ManifestBlock, Saved, SessionInfo,
};

/// The sessions of a namespace. Clones are cheap.
#[derive(Clone)]
pub struct Sessions {
    pub(crate) ns: Namespace,
}

impl Namespace {
    /// Returns the sessions of this namespace.
    pub fn sessions(&self) -> Sessions {
        Sessions { ns: self.clone() }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Opening {
    Shared,
    Private,
    Unused,
    Implicit,
}

impl Sessions {
    /// Returns the namespace of these sessions.
    pub fn namespace(&self) -> &Namespace {
        &self.ns
    }

    fn name(&self, id: &str) -> Option<v1::SessionName> {
        Some(v1::SessionName { handle: self.ns.wire_handle(), session_id: id.to_owned() })
    }

    async fn ask<Req: ControlRequest>(&self, call: &Call, make: impl Fn(v1::CallContext) -> Req) -> Result<Req::Reply> {
        self.ns.client.shared.unary(call, make).await
    }

    fn has_revisions(&self) -> bool {
        self.ns.client.hello().features.iter().any(|feature| feature == REVISIONS_FEATURE)
    }

    /// Opens a session, and creates it if it is new. Returns it and whether it was created. Reopens a closed session.
    /// Fails with `conflict` if it exists with other options.
    pub async fn open(&self, id: &str, open: &OpenSession, call: &Call) -> Result<(SessionInfo, bool)> {
        self.open_as(id, open, Opening::Shared, call).await
    }

    /// As [`Self::open`], for an id that was just drawn at random. The server does not ask its archive for it, so this also works while
    /// that is down. An idle session with this id would be replaced.
    pub async fn open_unused(&self, id: &str, open: &OpenSession, call: &Call) -> Result<SessionInfo> {
        Ok(self.open_as(id, open, Opening::Unused, call).await?.0)
    }

    /// Opens a session that has a data key of its own, and shares no block with others. Deleting it destroys the key. Also returns the
    /// namespace of this session: use it for its puts, lookups and gets, and for all further calls. The server needs encryption.
    pub async fn open_private(
        &self,
        id: &str,
        open: &OpenSession,
        call: &Call,
    ) -> Result<(Namespace, SessionInfo, bool)> {
        // An older server would ignore the field, and open a session that is not private.
        if !self.ns.client.hello().features.iter().any(|feature| feature == "encryption") {
            let message = "private sessions need a server with encryption (--key-file)";
            return Err(kvkeep_core::Error::new(kvkeep_core::ErrorKind::Config, message).into());
        }
        let (session, created) = self.open_as(id, open, Opening::Private, call).await?;
        Ok((self.ns.client.attach(session.handle), session, created))
    }

    async fn open_as(&self, id: &str, open: &OpenSession, how: Opening, call: &Call) -> Result<(SessionInfo, bool)> {
        // An older server would store the attribute, and flush nothing.
        if open.attributes.contains_key(PERSISTENT_ATTRIBUTE)
            && !self.ns.client.hello().features.iter().any(|feature| feature == PERSISTENT_FEATURE)
        {
            let message = "this server has no persistent sessions: upgrade it, or use cached or durable ones";
            return Err(kvkeep_core::Error::new(kvkeep_core::ErrorKind::Config, message).into());
        }
        let request = |ctx| v1::OpenSessionRequest {
            private: how == Opening::Private,
            unused_id: how == Opening::Unused,
            implicit: how == Opening::Implicit,
            ctx: Some(ctx),
            name: self.name(id),
            durability: open.durability.map_or(0, convert::durability_to_proto),
            ttl_ms: open.ttl.map_or(0, convert::long_millis_to_proto),
            priority: open.priority,
            attributes: open.attributes.clone().into_iter().collect(),
            parent_id: open.parent.as_ref().map_or_else(String::new, |p| p.id.clone()),
            parent_blocks: open.parent.as_ref().map_or(0, |p| p.blocks),
        };
        let reply = self.ask(call, request).await?;
        Ok((session_of(reply.session)?, reply.created))
    }

    /// Returns a session. Fails with `unknown_session` if it does not exist.
    pub async fn get(&self, id: &str, call: &Call) -> Result<SessionInfo> {
        let reply = self.ask(call, |ctx| v1::GetSessionRequest { ctx: Some(ctx), name: self.name(id) }).await?;
        session_of(reply.session)
    }

    /// Returns one page of sessions, sorted by id. `page_token` is empty for the first page, and then the token of the
    /// previous one, until that is empty. With `page_size` 0, the server chooses the size.
    pub async fn list_page(
        &self,
        which: &ListSessions,
        page_token: &Bytes,
        page_size: u32,
        call: &Call,
    ) -> Result<SessionPage> {
        self.page(which, false, page_token, page_size, call).await
    }

    async fn page(
        &self,
        which: &ListSessions,
        active_only: bool,
        page_token: &Bytes,
        page_size: u32,
        call: &Call,
    ) -> Result<SessionPage> {
        let all = || v1::Handle { namespace_id: 0, weights_version: 0 };
        let request = |ctx| v1::ListSessionsRequest {
            ctx: Some(ctx),
            handle: if which.all_namespaces { Some(all()) } else { self.ns.wire_handle() },
            id_prefix: which.id_prefix.clone(),
            durability: which.durability.map_or(0, convert::durability_to_proto),
            state: which.state.map_or(0, convert::session_state_to_proto),
            attributes: which.attributes.clone().into_iter().collect(),
            page_token: page_token.clone(),
            page_size,
            active_only,
        };
        let reply = self.ask(call, request).await?;
        let sessions = reply.sessions.into_iter().map(|s| session_of(Some(s))).collect::<Result<_>>()?;
        Ok(SessionPage { sessions, next_page_token: reply.next_page_token })
    }

    /// Returns at most `count` blocks of a session from `first` on. With `count` 0, the server chooses the number.
    /// [`Self::walk_manifest`] returns all.
    pub async fn manifest(&self, id: &str, first: u64, count: u32, call: &Call) -> Result<ManifestPage> {
        Ok(self.manifest_page(id, (first, count), false, None, call).await?.0)
    }

    /// As [`Self::manifest`], after the server has copied these blocks from other nodes, so that it knows their keys. A server without the
    /// feature `backup` copies nothing.
    pub async fn fetch_manifest(&self, id: &str, first: u64, count: u32, call: &Call) -> Result<ManifestPage> {
        Ok(self.manifest_page(id, (first, count), true, None, call).await?.0)
    }

    /// Fails with `conflict` unless the session has only grown `since` that revision. Also returns the revision, if the server has any.
    async fn manifest_page(
        &self,
        id: &str,
        (first_block, count): (u64, u32),
        fetch: bool,
        since: Option<SessionRevision>,
        call: &Call,
    ) -> Result<(ManifestPage, Option<SessionRevision>)> {
        let request = |ctx| v1::ManifestRequest {
            ctx: Some(ctx),
            name: self.name(id),
            first_block,
            count,
            fetch,
            since_revision: revision_to_proto(since),
        };
        let reply = self.ask(call, request).await?;
        let blocks = reply.blocks.into_iter().map(block_from_proto).collect::<Result<_, _>>()?;
        Ok((ManifestPage { blocks, total: reply.total }, revision_from_proto(&reply.revision)?))
    }

    /// Returns at most `count` token ids from `first` on, and the content that starts within them. With `count` 0, the
    /// server chooses the number. [`Self::tokens_all`] returns all.
    pub async fn tokens(&self, id: &str, first: u64, count: u32, call: &Call) -> Result<Tokens> {
        Ok(self.tokens_page(id, (first, count), None, call).await?.0)
    }

    /// As [`Self::manifest_page`], for token ids.
    async fn tokens_page(
        &self,
        id: &str,
        (first_token, count): (u64, u32),
        since: Option<SessionRevision>,
        call: &Call,
    ) -> Result<(Tokens, Option<SessionRevision>)> {
        let request = |ctx| v1::TokensRequest {
            ctx: Some(ctx),
            name: self.name(id),
            first_token,
            count,
            since_revision: revision_to_proto(since),
        };
        let reply = self.ask(call, request).await?;
        let tokens =
            Tokens { ids: reply.token_ids, content: reply.content, damaged: reply.damaged, total: reply.total };
        Ok((tokens, revision_from_proto(&reply.revision)?))
    }

    /// Creates the session `to` with the first `at_block` blocks of `id`, or with all if it is `None`. Returns the
    /// session and whether it was created.
    pub async fn fork(&self, id: &str, to: &str, at_block: Option<u64>, call: &Call) -> Result<(SessionInfo, bool)> {
        self.fork_if(id, to, at_block, None, call).await
    }

    async fn fork_if(
        &self,
        id: &str,
        to: &str,
        at_block: Option<u64>,
        revision: Option<SessionRevision>,
        call: &Call,
    ) -> Result<(SessionInfo, bool)> {
        let request = |ctx| v1::ForkSessionRequest {
            ctx: Some(ctx),
            from: self.name(id),
            session_id: to.to_owned(),
            at_block: at_block.unwrap_or(0),
            whole: at_block.is_none(),
            if_revision: revision_to_proto(revision),
        };
        let reply = self.ask(call, request).await?;
        Ok((session_of(reply.session)?, reply.created))
    }

    /// Truncates a session to its first `blocks` blocks. `keep_tokens` keeps all token ids. After a change of weights,
    /// truncate to 0 blocks to use the session with the new weights.
    ///
    /// This call is not repeated if the server may have executed it, because another client may have appended in the
    /// meantime.
    pub async fn truncate(&self, id: &str, blocks: u64, keep_tokens: bool, call: &Call) -> Result<SessionInfo> {
        self.truncate_if(id, blocks, keep_tokens, None, call).await
    }

    async fn truncate_if(
        &self,
        id: &str,
        blocks: u64,
        keep_tokens: bool,
        revision: Option<SessionRevision>,
        call: &Call,
    ) -> Result<SessionInfo> {
        let request = |ctx| v1::TruncateSessionRequest {
            ctx: Some(ctx),
            name: self.name(id),
            blocks,
            keep_tokens,
            if_revision: revision_to_proto(revision),
        };
        let reply = self.ask(call, request).await?;
        session_of(reply.session)
    }

    /// Protects the current and future blocks of a session from eviction in a tier (DRAM or NVMe).
    pub async fn pin(&self, id: &str, tier: Tier, call: &Call) -> Result<SessionInfo> {
        let request =
            |ctx| v1::PinSessionRequest { ctx: Some(ctx), name: self.name(id), tier: convert::tier_to_proto(tier) };
        let reply = self.ask(call, request).await?;
        session_of(reply.session)
    }

    /// Ends [`Self::pin`].
    pub async fn unpin(&self, id: &str, call: &Call) -> Result<SessionInfo> {
        let reply = self.ask(call, |ctx| v1::UnpinSessionRequest { ctx: Some(ctx), name: self.name(id) }).await?;
        session_of(reply.session)
    }

    /// Sends hints about the future of a session to the eviction policy. Returns the number of affected blocks.
    pub async fn hint(&self, id: &str, hints: &[SessionHint], call: &Call) -> Result<u64> {
        let request = |ctx| v1::HintSessionRequest {
            ctx: Some(ctx),
            name: self.name(id),
            hints: hints.iter().copied().map(convert::session_hint_to_proto).collect(),
        };
        let reply = self.ask(call, request).await?;
        Ok(reply.blocks)
    }

    /// Closes a session. It accepts no appends until it is opened again.
    pub async fn close(&self, id: &str, call: &Call) -> Result<SessionInfo> {
        let reply = self.ask(call, |ctx| v1::CloseSessionRequest { ctx: Some(ctx), name: self.name(id) }).await?;
        session_of(reply.session)
    }

    /// Deletes a session, its branches, and the data that only they use. Returns whether it existed.
    ///
    /// This call is not repeated if the server may have executed it, because another client may have created the session again.
    pub async fn delete(&self, id: &str, call: &Call) -> Result<bool> {
        let request = |ctx| v1::DeleteSessionRequest { ctx: Some(ctx), name: self.name(id), ..Default::default() };
        Ok(self.ns.client.shared.unary_as(Safety::Once, call, request).await?.deleted)
    }

    /// As [`Self::delete`], even if the archive could repair the session. It also deletes the sessions with this id in those namespaces of
    /// the tenant that only the archive has, such as those of former weights in a rebuilt cluster.
    pub async fn erase(&self, id: &str, call: &Call) -> Result<bool> {
        self.delete_as(id, v1::DeleteSessionRequest { erase: true, ..Default::default() }, call).await
    }

    /// Deletes a session that the caller has just created, and nothing that was there before: branches with its id stay, and so do
    /// archived copies of other sessions. Returns whether it existed.
    pub async fn undo_creation(&self, created: &SessionInfo, call: &Call) -> Result<bool> {
        self.delete_as(&created.id, v1::DeleteSessionRequest { only_uid: created.uid, ..Default::default() }, call)
            .await
    }

    async fn delete_as(&self, id: &str, how: v1::DeleteSessionRequest, call: &Call) -> Result<bool> {
        let request = |ctx| v1::DeleteSessionRequest { ctx: Some(ctx), name: self.name(id), ..how.clone() };
        Ok(self.ask(call, request).await?.deleted)
    }
}
