//! Appends, and the size up to which a change of a session fits into one call.

use bytes::Bytes;
use kvkeep_core::session::{MAX_EDIT_BLOCKS, SessionRevision};
use kvkeep_proto::v1;
use kvkeep_wire::sessions::{
    Append, Appended, TOKENS_PER_CALL, append_in_steps, is_one_step, revision_from_proto, revision_to_proto,
};

use crate::call::Call;
use crate::error::Result;
use crate::sessions::{ContentPart, Sessions};
use crate::started_call::StartedCall;

/// Every server accepts a message with this many bytes of token ids, keys and content.
const MAX_CHANGE_BYTES: usize = 15 << 20;

/// Returns whether one call can carry a change.
pub(super) fn fits_one_call(token_ids: &[u32], keys: &[Bytes], content: &[ContentPart]) -> bool {
    let bytes = 5 * token_ids.len()
        + keys.iter().map(|key| key.len() + 3).sum::<usize>()
        + content.iter().map(|part| part.content_id.len() + 24).sum::<usize>();
    keys.len() <= MAX_EDIT_BLOCKS && bytes <= MAX_CHANGE_BYTES
}

impl Sessions {
    /// Appends blocks and token ids to a session. Returns when the blocks have the durability of the session. Fails
    /// with `conflict` if the session does not have the expected length. After an error, repeat the same append.
    ///
    /// An append of millions of tokens is split into several calls, with the token ids first, and so is a long one to a server up to
    /// 0.5. Its repetition continues where it has stopped.
    pub async fn append(&self, id: &str, append: &Append, call: &Call) -> Result<Appended> {
        if self.has_revisions()
            && !is_one_step(append, self.ns.batch())?
            && fits_one_call(&append.token_ids, &append.keys, &append.content)
        {
            return Ok(self.append_at_once(id, append, None, call).await?.0);
        }
        let started = StartedCall::new(call);
        let send = |step: v1::AppendSessionRequest| async move {
            let request = |ctx| v1::AppendSessionRequest { ctx: Some(ctx), name: self.name(id), ..step.clone() };
            self.ask(&started.rest(), request).await
        };
        append_in_steps(append, self.ns.batch(), send).await
    }

    pub(super) async fn append_at_once(
        &self,
        id: &str,
        append: &Append,
        revision: Option<SessionRevision>,
        call: &Call,
    ) -> Result<(Appended, Option<SessionRevision>)> {
        let request = |ctx| v1::AppendSessionRequest {
            ctx: Some(ctx),
            name: self.name(id),
            from_block: append.from_block,
            keys: append.keys.clone(),
            from_token: append.from_token,
            token_ids: append.token_ids.clone(),
            content: append.content.clone(),
            if_revision: revision_to_proto(revision),
            is_large: true,
        };
        let reply = self.ask(&self.with_time_for(&append.token_ids, &append.keys, call), request).await?;
        let v1::AppendSessionReply { blocks, tokens, repeated, copies, wanted_copies, revision } = reply;
        Ok((Appended { blocks, tokens, repeated, copies, wanted_copies }, revision_from_proto(&revision)?))
    }

    /// Gives a call without a deadline the default one for each batch of token ids or blocks, since they have to be written to disk.
    pub(super) fn with_time_for(&self, token_ids: &[u32], keys: &[Bytes], call: &Call) -> Call {
        let batches = 1 + token_ids.len() / TOKENS_PER_CALL + keys.len() / self.ns.batch();
        let batches = u32::try_from(batches).unwrap_or(u32::MAX);
        let default = || self.ns.client.shared.within(call).saturating_mul(batches);
        call.clone().within(call.deadline.unwrap_or_else(default))
    }
}
