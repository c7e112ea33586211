//! Appends of clients. `kvkeep_cluster::sessions` stores the blocks on enough nodes before the session names them.

use std::sync::Arc;

use bytes::Bytes;
use kvkeep_cluster::sessions::OtherNodes as _;
use kvkeep_cluster::sessions::append::{Edit, NewBlocks, append};
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::session::{Session, SessionName, SessionOutcome};
use kvkeep_core::{Durability, Error, ErrorKind, Handle, Result};
use kvkeep_proto::v1;
use kvkeep_store::{Caller, failpoint};

use super::persistent::persist;
use super::token_blocks::TextBlock;
use super::{Sessions, unexpected_outcome};

/// Blocks and token ids to append.
#[derive(Clone, Debug)]
pub struct AppendRequest {
    /// The session.
    pub name: SessionName,
    /// The namespace with the weights version of the caller.
    pub handle: Handle,
    /// The number of blocks that the session has now.
    pub from_block: u64,
    /// Keys of the blocks to append.
    pub keys: Vec<Bytes>,
    /// Token ids to append, in consecutive pieces. Only an edit can have more than one.
    pub tokens: Vec<AppendedTokens>,
    /// `None`: a plain append.
    pub edit: Option<Edit>,
}

/// The result of an append.
#[derive(Debug)]
pub struct AppendResult {
    /// The reply, without a revision.
    pub reply: v1::AppendSessionReply,
    /// The session as an edit has left it.
    pub edited: Option<Arc<Session>>,
}

impl Sessions {
    /// Appends blocks and token ids to a session.
    ///
    /// # Errors
    /// `Conflict` if the session does not have `from_block` blocks, or a block is not completely cached; `StaleWeights`;
    /// `UnknownSession`; `Full` or `Unavailable` if too few nodes store a copy.
    pub async fn append_session(&self, caller: Caller, request: &AppendRequest) -> Result<AppendResult> {
        let AppendRequest { name, handle, from_block, keys, tokens, edit } = request;
        self.namespaces.current_namespace(caller, *handle)?;
        let digests = self.blocks.digests(caller, *handle, keys.iter().map(|k| &k[..]));
        let (_, mut session) = self.session(caller, name).await?;
        let blocks_before = session.blocks();
        if let Some(revision) = edit.as_ref().and_then(|edit| edit.revision) {
            session.check_revision(&name.id, revision)?;
        }
        if let Some(cut) = edit.as_ref().and_then(|edit| edit.cut) {
            session = Arc::new(session.shortened(&name.id, handle.weights_version, cut)?);
        }
        if !session.names(*from_block, &digests) {
            self.pins_allow(&session, digests.len().saturating_sub((blocks_before - session.blocks()) as usize))
                .await?;
            if let Some(remote) = &self.replicas.remote {
                remote.gather(caller, *handle, *from_block, &digests).await;
            }
        }
        let pieces: Vec<_> = tokens.iter().filter(|t| !t.ids.is_empty()).collect();
        let mut is_repeated = !pieces.is_empty() && session.names(*from_block, &digests);
        for piece in &pieces {
            is_repeated = is_repeated && self.has_returned_with(caller, &session, piece).await?;
        }
        let from_block = &if is_repeated && digests.is_empty() { session.blocks() } else { *from_block };
        let mut texts = Vec::new();
        for piece in pieces.into_iter().filter(|_| !is_repeated) {
            if !self.replicas.has_disks() {
                let message = "token ids need an NVMe tier, and this node has none: append without token ids";
                return Err(Error::new(ErrorKind::InvalidArgument, message));
            }
            texts.push(self.tokens.text_block(caller, name.namespace, session.uid, piece).await?);
        }
        let texts = &texts;
        let store_text = |durability| async move {
            failpoint::at("session.append.ready");
            for text in texts {
                match durability {
                    Durability::Durable => self.tokens.put_text(caller, text).await?,
                    _ => text.hand_over(&self.blocks, caller).await?,
                }
            }
            Ok(TextBlock::parts(texts))
        };
        let new = NewBlocks {
            name,
            session: &session,
            handle: *handle,
            from_block: *from_block,
            digests: &digests,
            texts: &Vec::from_iter(texts.iter().map(|block| block.text)),
            edit: edit.as_ref(),
        };
        let (blocks, tokens, repeated, copies, edited) = match append(&self.replicas, new, store_text).await? {
            SessionOutcome::Appended { blocks, tokens, repeated, copies } => (blocks, tokens, repeated, copies, None),
            SessionOutcome::Edited { session, repeated, copies } => {
                (session.blocks(), session.tokens, repeated, copies, Some(session))
            }
            _ => return Err(unexpected_outcome()),
        };
        failpoint::at("session.append.applied");
        self.counters.session_appends.one();
        persist(&self.blocks, name, &session, &digests).await;
        if session.pinned.is_some() {
            self.pins.settle_pins(name).await;
        }
        if session.priority != 0
            && let Ok((_, session)) = self.session(caller, name).await
        {
            self.hints.apply_priority(name, &session, *from_block).await;
        }
        let (copies, wanted_copies) = (copies.into(), self.replicas.wanted_copies() as u32);
        let repeated = repeated || is_repeated;
        let reply = v1::AppendSessionReply { blocks, tokens, repeated, copies, wanted_copies, ..Default::default() };
        Ok(AppendResult { reply, edited })
    }

    /// Returns whether a session that has returned from the archive has these token ids. A return joins the token ids of its appends, so
    /// the state machine cannot recognize a repeated one.
    async fn has_returned_with(&self, caller: Caller, session: &Session, tokens: &AppendedTokens) -> Result<bool> {
        let count = tokens.ids.len() as u64;
        if session.residence.used_ms == 0 || tokens.first.saturating_add(count) > session.tokens {
            return Ok(false);
        }
        let mut rest = &tokens.ids[..];
        while !rest.is_empty() {
            let first = tokens.first + count - rest.len() as u64;
            let stored = self.tokens.session_tokens(caller, session, first, rest.len() as u64).await?.token_ids;
            let Some(after) = rest.strip_prefix(&stored[..]).filter(|_| !stored.is_empty()) else { return Ok(false) };
            rest = after;
        }
        Ok(true)
    }

    /// Checks the limit of pinned blocks. The appended blocks of a pinned session are pinned, too.
    async fn pins_allow(&self, session: &Session, more: usize) -> Result<()> {
        let max_blocks = self.max_pinned_blocks;
        if session.pinned.is_none() {
            return Ok(());
        }
        let pinned = self.group.pinned_blocks(session.tenant).await?;
        if pinned + more as u64 > max_blocks {
            return Err(Error::new(
                ErrorKind::TooLarge,
                "the session is pinned, and the tenant would have too many pinned blocks; unpin the session to append",
            )
            .with("limits.max_pinned_blocks", max_blocks)
            .with("pinned", pinned)
            .with("asked", more));
        }
        Ok(())
    }
}
