//! Requests that append to a session.

use std::sync::Arc;

use kvkeep_cluster::sessions::append::Edit;
use kvkeep_core::session::text::{AppendedTokens, Content};
use kvkeep_core::session::{MAX_EDIT_BLOCKS, SessionName, SessionRevision};
use kvkeep_core::{ErrorKind, Handle, Result};
use kvkeep_lifecycle::{Intent, Needed, WantedSpace};
use kvkeep_proto::v1;
use kvkeep_wire::sessions::{Append, Appended, append_in_steps, revision_to_proto, token_pieces};

use super::sessions::{SessionApi, named};
use super::{ApiCall, check_keys, finish, within};
use crate::sessions::{AppendRequest, AppendResult};

impl SessionApi {
    /// Appends stored blocks and token ids to a session.
    pub async fn append_session(
        &self,
        call: &ApiCall,
        request: v1::AppendSessionRequest,
    ) -> Result<v1::AppendSessionReply> {
        let required = self.sessions.edits.required_revision(&request.if_revision)?;
        if required.is_none() && !request.is_large {
            return self.append_step(call, request).await;
        }
        let v1::AppendSessionRequest { name, from_block, keys, from_token, token_ids, content, .. } = request;
        let append = Append { from_block, keys, from_token, token_ids, content };
        if required.is_none() && (append.keys.len() > MAX_EDIT_BLOCKS || !self.sessions.edits.are_enabled()) {
            let Appended { blocks, tokens, repeated, copies, wanted_copies } =
                self.append_in_steps(call, name, &append).await?;
            return Ok(v1::AppendSessionReply {
                blocks,
                tokens,
                repeated,
                copies,
                wanted_copies,
                ..Default::default()
            });
        }
        let (handle, name) = named(name)?;
        let revision = match required {
            Some(required) => Some(self.revision_for_repetition(call, &name, &append, required).await?),
            None => None,
        };
        let edit = Edit { revision, ..Edit::default() };
        let AppendResult { reply, edited } = self.edit(call, (handle, name), append, edit).await?;
        let revision = revision_to_proto(edited.filter(|_| required.is_some()).map(|session| session.revision()));
        Ok(v1::AppendSessionReply { revision, ..reply })
    }

    /// Makes an append of any size with commands that every release has.
    pub(super) async fn append_in_steps(
        &self,
        call: &ApiCall,
        name: Option<v1::SessionName>,
        append: &Append,
    ) -> Result<Appended> {
        let send = |step| self.append_step(call, v1::AppendSessionRequest { name: name.clone(), ..step });
        append_in_steps(append, self.config.limits.max_batch_keys as usize, send).await
    }

    async fn append_step(&self, call: &ApiCall, request: v1::AppendSessionRequest) -> Result<v1::AppendSessionReply> {
        let (handle, name) = named(request.name)?;
        self.config.limits.keys_within(request.keys.len())?;
        let content = request.content.into_iter().map(|c| Content {
            first: c.first_token,
            tokens: c.tokens,
            id: c.content_id.to_vec(),
        });
        let tokens =
            vec![AppendedTokens { first: request.from_token, ids: request.token_ids, content: content.collect() }];
        let v1::AppendSessionRequest { from_block, keys, .. } = request;
        let append = AppendRequest { name, handle, from_block, keys, tokens, edit: None };
        Ok(self.append(call, append).await?.reply)
    }

    /// Returns the current revision if the only change since the required one may be this very append. The state machine then either
    /// recognizes the append, or refuses it for its lengths.
    async fn revision_for_repetition(
        &self,
        call: &ApiCall,
        name: &SessionName,
        append: &Append,
        required: SessionRevision,
    ) -> Result<SessionRevision> {
        let (_, session) = self.record(call, name).await?;
        let after = SessionRevision {
            appends: required.appends.saturating_add(1),
            blocks: required.blocks.saturating_add(append.keys.len() as u64),
            tokens: required.tokens.saturating_add(append.token_ids.len() as u64),
            ..required
        };
        let begins_there = append.from_block == required.blocks
            && (append.token_ids.is_empty() || append.from_token == required.tokens);
        let adds_something = !append.keys.is_empty() || !append.token_ids.is_empty();
        Ok(if begins_there && adds_something && session.revision().has_content_of(after) {
            session.revision()
        } else {
            required
        })
    }

    /// Makes an append of any size and the rest of an edit in one change.
    pub(super) async fn edit(
        &self,
        call: &ApiCall,
        (handle, name): (Handle, SessionName),
        append: Append,
        edit: Edit,
    ) -> Result<AppendResult> {
        within("blocks of one change", append.keys.len(), MAX_EDIT_BLOCKS as u32)?;
        let tokens = token_pieces(&append)?;
        let Append { from_block, keys, token_ids, .. } = append;
        drop(token_ids);
        let append = AppendRequest { name, handle, from_block, keys, tokens, edit: Some(edit) };
        self.append(call, append).await
    }

    /// If the disk is full, this lets idle sessions leave for the archive, and tries again.
    async fn append(&self, call: &ApiCall, append: AppendRequest) -> Result<AppendResult> {
        check_keys(&append.keys)?;
        append.tokens.iter().try_for_each(AppendedTokens::check)?;
        let append = Arc::new(append);
        let attempt = || async {
            let append = Arc::clone(&append);
            let (sessions, caller) = (Arc::clone(&self.sessions), call.caller);
            let appending = async move { sessions.append_session(caller, &append).await };
            finish(call, "the deadline passed before the append; it may still be made", appending).await?
        };
        let Some(tier) = &self.archive else {
            self.idle.check_without_archive(call, &append.name).await?;
            return attempt().await;
        };
        let attempts = || self.idle.with_session(call, &append.name, (Intent::Change, Needed::Blocks), attempt);
        match attempts().await {
            Err(error) if error.kind() == ErrorKind::Full => {
                let (tenant, name) = (call.caller.tenant, append.name.clone());
                let digests = self.blocks.digests(call.caller, append.handle, append.keys.iter().map(|key| &key[..]));
                let bytes = digests
                    .iter()
                    .flat_map(|digest| self.blocks.inventory.located(digest))
                    .map(|part| u64::from(part.len))
                    .chain(append.tokens.iter().map(|tokens| 4 * tokens.ids.len() as u64))
                    .sum();
                let wanted = WantedSpace { tenant, name, bytes, was_refused: true };
                if tier.lifecycle.departures.make_space(wanted, call.deadline.into_std()).await {
                    attempts().await
                } else {
                    Err(error)
                }
            }
            result => result,
        }
    }
}
