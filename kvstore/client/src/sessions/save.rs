//! Makes a session follow a conversation of which the caller has the whole history. The server decides what that takes.

use std::sync::atomic::{AtomicU32, Ordering};

use kvkeep_core::ErrorKind as CoreKind;
use kvkeep_core::session::SessionRevision;
use kvkeep_proto::v1;
use kvkeep_wire::branch_ids;
use kvkeep_wire::sessions::{Appended, Conversation, Saved, SessionInfo, branches_among};

use super::append::fits_one_call;
use super::info::session_of;
use super::save_in_steps::SdkSave;
use crate::call::Call;
use crate::convert;
use crate::error::{ErrorKind, Result};
use crate::rpc::Safety;
use crate::sessions::{ListSessions, OpenSession, Opening, Sessions};
use crate::started_call::StartedCall;

/// Options of [`Sessions::save`]. Begin with the default, and set the fields that differ.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SaveOptions {
    /// The properties with which the session is opened.
    pub open: OpenSession,
    /// The session gets exactly this conversation, and what it had instead is not kept as a branch.
    pub replace: bool,
}

impl Sessions {
    /// Stores a conversation in a session, which is opened or created first. It appends what the session does not have yet. If the
    /// conversation diverges from a durable or persistent session, the former one is kept as a [branch](Self::branches), of which there
    /// are at most [`super::MAX_BRANCHES`].
    ///
    /// All of that takes effect at one moment, so several clients can save to one session at the same time. After an error, repeat the
    /// call.
    pub async fn save(
        &self,
        id: &str,
        conversation: &Conversation,
        options: &SaveOptions,
        call: &Call,
    ) -> Result<Saved> {
        self.save_as(id, conversation, options, Opening::Shared, call).await
    }

    /// As [`Self::save`], for a connector whose request merely had this id. Unless the options have a property, a new session is
    /// implicit: the server can evict it until somebody asks to keep it. Servers up to 0.4 keep every session.
    pub async fn save_implicit(
        &self,
        id: &str,
        conversation: &Conversation,
        options: &SaveOptions,
        call: &Call,
    ) -> Result<Saved> {
        self.save_as(id, conversation, options, Opening::Implicit, call).await
    }

    /// A request whose reply is lost can be sent again only if it requires a revision. Otherwise it could undo a later save of another
    /// client. So the first attempt requires the revision of the open, and only a session that others are changing needs a second one.
    async fn save_as(
        &self,
        id: &str,
        conversation: &Conversation,
        options: &SaveOptions,
        how: Opening,
        call: &Call,
    ) -> Result<Saved> {
        conversation.check()?;
        let in_steps = SdkSave {
            sessions: self,
            open: &options.open,
            replace: options.replace,
            how,
            call: StartedCall::new(call),
        };
        if !self.has_revisions() || !fits_one_call(&conversation.token_ids, &conversation.keys, &[]) {
            return in_steps.run(id, conversation).await;
        }
        let whole = self.with_time_for(&conversation.token_ids, &conversation.keys, call);
        let started = StartedCall::new(&whole);
        let (opened, _) = self.open_as(id, &options.open, how, &started.rest()).await?;
        // The open can have reached another server than the last call.
        if !self.has_revisions() {
            return in_steps.run(id, conversation).await;
        }
        let sent = AtomicU32::new(0);
        let error =
            match self.save_at(id, (conversation, options.replace), opened.revision(), &sent, &started.rest()).await {
                Err(error) => error,
                saved => return saved,
            };
        match error.kind() {
            // A node of the cluster is too old.
            ErrorKind::Refused(CoreKind::Config) | ErrorKind::Version => in_steps.run(id, conversation).await,
            ErrorKind::Refused(CoreKind::Conflict | CoreKind::UnknownSession) if sent.load(Ordering::Relaxed) > 1 => {
                let message = "it is unknown whether the save was made, and another client has changed the session; repeat the save";
                Err(kvkeep_core::Error::new(CoreKind::Unavailable, message).with("session", id).into())
            }
            ErrorKind::Refused(CoreKind::Conflict | CoreKind::UnknownSession) => {
                let OpenSession { durability, ttl, priority, attributes, parent: _ } = &options.open;
                let request = |ctx| v1::SaveSessionRequest {
                    durability: durability.map_or(0, convert::durability_to_proto),
                    ttl_ms: ttl.map_or(0, convert::long_millis_to_proto),
                    priority: *priority,
                    attributes: attributes.clone().into_iter().collect(),
                    implicit: how == Opening::Implicit,
                    ..self.save_request(ctx, id, conversation, options.replace)
                };
                saved_of(self.ask(&started.rest(), request).await?)
            }
            _ => Err(error),
        }
    }

    /// Saves to a session that has this revision. `sent` counts the requests.
    pub(super) async fn save_at(
        &self,
        id: &str,
        (conversation, replace): (&Conversation, bool),
        revision: SessionRevision,
        sent: &AtomicU32,
        call: &Call,
    ) -> Result<Saved> {
        let request = |ctx| {
            sent.fetch_add(1, Ordering::Relaxed);
            v1::SaveSessionRequest {
                if_revision: revision.to_string(),
                ..self.save_request(ctx, id, conversation, replace)
            }
        };
        saved_of(self.ns.client.shared.unary_as(Safety::Repeatable, call, request).await?)
    }

    fn save_request(
        &self,
        ctx: v1::CallContext,
        id: &str,
        conversation: &Conversation,
        replace: bool,
    ) -> v1::SaveSessionRequest {
        v1::SaveSessionRequest {
            ctx: Some(ctx),
            name: self.name(id),
            token_ids: conversation.token_ids.clone(),
            keys: conversation.keys.clone(),
            replace,
            any_first_key: true,
            ..Default::default()
        }
    }

    /// Returns the former branches that [`Self::save`] has kept of a session, the newest one first.
    pub async fn branches(&self, id: &str, call: &Call) -> Result<Vec<SessionInfo>> {
        let which = ListSessions { id_prefix: branch_ids::prefix(id), ..ListSessions::default() };
        Ok(branches_among(self.list(&which, usize::MAX, call).await?.0, id))
    }
}

fn saved_of(reply: v1::SaveSessionReply) -> Result<Saved> {
    let v1::SaveSessionReply { missing_blocks, copies, wanted_copies, repeated, branch_id, .. } = reply;
    let session = session_of(reply.session)?;
    let appended = Appended { blocks: session.blocks, tokens: session.tokens, repeated, copies, wanted_copies };
    let dropped = reply.dropped_branches.into_iter().map(|branch| session_of(Some(branch))).collect::<Result<_>>()?;
    Ok(Saved::new(session, appended, missing_blocks, (!branch_id.is_empty()).then_some(branch_id), dropped))
}
