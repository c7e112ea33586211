//! Saves a whole conversation.
//!
//! ```text
//! open ──> read one state ──> decide what stays ──> edit, if the session still has that state ──> prune the branches
//!             ^───────────────────────────────────────── otherwise ┘
//! ```
//! The edit is one entry of the log, so a call that is cancelled has stored either the whole conversation or none of it.

use std::sync::Arc;

use bytes::Bytes;
use kvkeep_cluster::sessions::append::Edit;
use kvkeep_core::session::{MAX_EDIT_BLOCKS, Session, SessionName, SessionRevision, has_other_revision, is_closed};
use kvkeep_core::{Durability, Error, ErrorKind, Handle, Result};
use kvkeep_proto::v1;
use kvkeep_wire::session_kind::SessionKind;
use kvkeep_wire::sessions::{
    Append, Conversation, PrunedBranches, SavePort as _, SessionInfo, Transcript, prune_branches, save,
    session_to_proto,
};

use super::save_plan::{KeptBeginning, WantedHistory};
use super::save_port::{ServerSave, TOKEN_BYTES, session_of};
use super::sessions::named;
use super::{Api, ApiCall, check_keys};
use crate::clients::memory::MemoryCharge;
use crate::sessions::AppendResult;
use crate::sessions::edits::new_branch;
use crate::tasks::cut_short;

/// Stores a whole conversation in a session.
pub async fn save_session(api: &Api, call: &ApiCall, request: v1::SaveSessionRequest) -> Result<v1::SaveSessionReply> {
    let v1::SaveSessionRequest {
        name,
        token_ids,
        keys,
        replace,
        durability,
        ttl_ms,
        priority,
        attributes,
        implicit,
        ..
    } = request;
    let wire_handle = name.as_ref().and_then(|name| name.handle);
    let (handle, name) = named(name)?;
    check_keys(&keys)?;
    let namespace = api.namespaces.current_namespace(call.caller, handle)?;
    if !request.any_first_key {
        check_beginning(api, call, handle, &keys)?;
    }
    let conversation = Conversation::new(token_ids, keys, namespace.layout.tokens_per_block);
    conversation.check()?;
    let open = v1::OpenSessionRequest { durability, ttl_ms, priority, attributes, implicit, ..Default::default() };
    let required = api.sessions.edits.required_revision(&request.if_revision)?;
    if required.is_some() && open != v1::OpenSessionRequest::default() {
        let message = "a save that requires a revision does not open its session, so it takes no properties";
        return Err(Error::new(ErrorKind::InvalidArgument, message));
    }
    let port = ServerSave { api: &api.session_api, call, handle: wire_handle, open };
    let saving = async {
        if required.is_none() && (conversation.keys.len() > MAX_EDIT_BLOCKS || !api.sessions.edits.are_enabled()) {
            return save_in_steps(&port, name.id.as_str(), &conversation, replace).await;
        }
        let digests = api.blocks.digests(call.caller, handle, conversation.keys.iter().map(|key| &key[..]));
        let tokens_per_block = conversation.tokens_per_block.into();
        let wanted = WantedHistory { ids: &conversation.token_ids, digests: &digests, tokens_per_block, replace };
        Saving { port: &port, handle, name: &name, wanted, keys: &conversation.keys, required }.run().await
    };
    let late = |_| Error::new(ErrorKind::Late, "the deadline passed during the save: repeat it");
    tokio::time::timeout_at(call.deadline, saving).await.map_err(late)?
}

/// Refuses the likely mistake of sending only the keys of the last turn, if this node has the first of their blocks.
fn check_beginning(api: &Api, call: &ApiCall, handle: Handle, keys: &[Bytes]) -> Result<()> {
    let digests = api.blocks.digests(call.caller, handle, keys.first().map(|key| &key[..]));
    match digests.first().and_then(|digest| api.blocks.inventory.view(digest)) {
        Some(block) if block.parent.is_some() && block.index > 0 => {
            let message = "the keys of a save must begin with the first block of the conversation";
            Err(Error::new(ErrorKind::InvalidArgument, message).with("first_block", block.index))
        }
        _ => Ok(()),
    }
}

async fn save_in_steps(
    port: &ServerSave<'_>,
    id: &str,
    conversation: &Conversation,
    replace: bool,
) -> Result<v1::SaveSessionReply> {
    let saved = save(port, id, conversation, replace).await?;
    Ok(v1::SaveSessionReply {
        session: port.get_proto(id).await?,
        missing_blocks: saved.missing_blocks,
        copies: saved.appended.copies,
        wanted_copies: saved.appended.wanted_copies,
        repeated: saved.appended.repeated,
        branch_id: saved.branch.unwrap_or_default(),
        ..with_dropped(&saved.dropped)
    })
}

fn with_dropped(dropped: &[SessionInfo]) -> v1::SaveSessionReply {
    v1::SaveSessionReply {
        dropped_branch_ids: dropped.iter().map(|branch| branch.id.clone()).collect(),
        dropped_branches: dropped.iter().map(session_to_proto).collect(),
        ..Default::default()
    }
}

/// Whether another client has changed or deleted the session since it was read.
fn is_overtaken(error: &Error) -> bool {
    has_other_revision(error) || error.kind() == ErrorKind::UnknownSession
}

/// One save.
struct Saving<'a> {
    port: &'a ServerSave<'a>,
    handle: Handle,
    name: &'a SessionName,
    wanted: WantedHistory<'a>,
    /// Without those from the first block on that cannot be stored.
    keys: &'a [Bytes],
    required: Option<SessionRevision>,
}

/// The change that one state of the session needs.
struct Decision {
    /// Empty if the change adds token ids.
    stored_ids: Vec<u32>,
    /// The request has paid for as many stored token ids as it has itself. This is for the rest.
    _memory: Option<MemoryCharge>,
    /// Without its token ids once it has been made.
    append: Append,
    adds_tokens: bool,
    edit: Edit,
}

impl Saving<'_> {
    async fn run(mut self) -> Result<v1::SaveSessionReply> {
        let ServerSave { api, call, .. } = *self.port;
        let _turn = api.sessions.edits.turn_to_save(self.name).await;
        let may_open = self.required.is_none();
        let mut opened_uid = None;
        let mut full = None;
        loop {
            if may_open && opened_uid.is_none() {
                opened_uid = Some(self.port.open(self.name.id.as_str()).await?.uid);
            }
            let session = match api.record(call, self.name).await {
                Ok((_, session)) if !may_open || (session.open && opened_uid == Some(session.uid)) => session,
                Err(error) if !may_open || error.kind() != ErrorKind::UnknownSession => return Err(error),
                // Another client has closed or deleted the session.
                _ => {
                    opened_uid = None;
                    continue;
                }
            };
            let mut decision = match self.decide(&session).await {
                Err(error) if may_open && is_overtaken(&error) => continue,
                decision => decision?,
            };
            let token_ids = std::mem::take(&mut decision.append.token_ids);
            let Decision { append, edit, adds_tokens, .. } = &decision;
            let whole = Append { token_ids, ..append.clone() };
            let error = match api.edit(call, (self.handle, self.name.clone()), whole, edit.clone()).await {
                Ok(result) => {
                    let reply = self.finish(decision, result).await;
                    return full.map_or(reply, Err);
                }
                Err(error) => error,
            };
            let missing = ServerSave::field(&error, "index_in_append").and_then(|index| index.parse::<usize>().ok());
            match error.kind() {
                _ if is_overtaken(&error) || (may_open && is_closed(&error)) => {}
                ErrorKind::Conflict if missing.is_some() => {
                    self.keys = &self.keys[..append.from_block as usize + missing.unwrap_or_default()];
                }
                // The server keeps space for token ids, from which the refused blocks can be computed again.
                ErrorKind::Full if !append.keys.is_empty() && *adds_tokens => {
                    self.keys = &self.keys[..append.from_block as usize];
                    full = Some(error);
                }
                _ => return Err(full.unwrap_or(error)),
            }
        }
    }

    async fn decide(&self, session: &Arc<Session>) -> Result<Decision> {
        let ServerSave { api, call, .. } = *self.port;
        let id = &self.name.id;
        let ids = self.wanted.ids;
        let check_revision = || self.required.map_or(Ok(()), |required| session.check_revision(id, required));
        // A session that has the conversation may have it from an attempt whose reply was lost.
        if session.tokens != ids.len() as u64 || self.required.is_some_and(|required| required.uid != session.uid) {
            check_revision()?;
        }
        let _memory = call.memory.take_separately(session.tokens.saturating_sub(ids.len() as u64) * TOKEN_BYTES)?;
        let stored_ids = self.port.token_ids_of(session).await?;
        let weights_current = session.weights_version == self.handle.weights_version;
        let mut kept = self.wanted.kept_of(session, &stored_ids, weights_current);
        if let Some(lost) = self.first_lost_block(session).await? {
            kept.blocks = kept.blocks.min(lost);
        }
        let mut edit = Edit { revision: Some(session.revision()), ..Edit::default() };
        if kept != KeptBeginning::all_of(session) || !weights_current {
            check_revision()?;
            let kind = SessionKind::of(session.declared_durability(), &session.attributes);
            edit.branch = (kind != SessionKind::Cached && !self.wanted.replace).then(|| new_branch(id)).transpose()?;
            edit.cut = Some(kept.cut());
            edit.revision = api.prepare_cut(call, self.name, kept.cut(), edit.revision).await?;
        }
        let mut append = Append {
            from_block: kept.blocks,
            keys: self.keys.get(kept.blocks as usize..).unwrap_or_default().to_vec(),
            from_token: kept.tokens,
            token_ids: ids.get(kept.tokens as usize..).unwrap_or_default().to_vec(),
            content: Vec::new(),
        };
        // An earlier call may have failed because it had too few copies, which the repeated append of a durable block checks again.
        if edit.cut.is_none()
            && append.keys.is_empty()
            && append.token_ids.is_empty()
            && session.durability == Durability::Durable
            && let Some(last) = self.keys.len().checked_sub(1)
            && api.blocks.inventory.is_whole(&self.wanted.digests[last])
        {
            append.from_block = last as u64;
            append.keys = self.keys[last..].to_vec();
        }
        let adds_tokens = !append.token_ids.is_empty();
        let stored_ids = if adds_tokens { Vec::new() } else { stored_ids };
        Ok(Decision { stored_ids, _memory, append, adds_tokens, edit })
    }

    /// No append gets its copies while a durable session names a lost block. The caller's keys replace it, if their blocks are stored.
    async fn first_lost_block(&self, session: &Session) -> Result<Option<u64>> {
        let is_damaged = session.complete_replicas().next().is_none() && session.blocks() > 0;
        if !is_damaged || session.declared_durability() != Durability::Durable {
            return Ok(None);
        }
        let blocks = self.port.manifest(self.name.id.as_str()).await?;
        Ok(blocks.iter().position(|block| !block.is_here()).map(|lost| lost as u64))
    }

    async fn finish(&self, decision: Decision, result: AppendResult) -> Result<v1::SaveSessionReply> {
        let api = self.port.api;
        let Decision { stored_ids, _memory, append, adds_tokens, edit } = decision;
        let edited = result.edited.ok_or_else(cut_short)?;
        // Its replicas and properties can change after the edit.
        let newest = || {
            let stored = api.sessions.group.stored().get(self.name).cloned();
            stored.filter(|now| now.revision().has_content_of(edited.revision())).unwrap_or_else(|| Arc::clone(&edited))
        };
        let session = newest();
        let ids = if session.tokens == self.wanted.ids.len() as u64 { self.wanted.ids.to_vec() } else { stored_ids };
        let current = Transcript { info: session_of(Some(api.session_to_proto(self.name, &session)))?, ids };
        let continues_from = (edit.cut.is_none() && adds_tokens).then_some(append.from_token);
        // The conversation is saved, so the client must not be asked to repeat that.
        let pruned = match prune_branches(self.port, (&current, session.manifest.iter()), continues_from).await {
            Ok(pruned) => pruned,
            Err(error) => {
                tracing::debug!(session = %self.name.id, %error, "a later save prunes the branches");
                PrunedBranches::default()
            }
        };
        let branch = edit.branch.map(|(id, _)| id.to_string()).filter(|id| !pruned.contains(id));
        Ok(v1::SaveSessionReply {
            session: Some(api.session_to_proto(self.name, &newest())),
            missing_blocks: (self.wanted.digests.len() as u64).saturating_sub(session.blocks()),
            copies: result.reply.copies,
            wanted_copies: result.reply.wanted_copies,
            repeated: result.reply.repeated,
            branch_id: branch.unwrap_or_default(),
            ..with_dropped(&pruned.dropped)
        })
    }
}
