//! Appends of clients. `kvkeep_cluster::sessions` stores the blocks on enough nodes before the session names them.

use bytes::Bytes;
use kvkeep_cluster::sessions::append::{NewBlocks, append};
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::session::{Session, SessionName, SessionOutcome};
use kvkeep_core::{Durability, Error, ErrorKind, Handle, Result};
use kvkeep_proto::v1;
use kvkeep_store::{Caller, failpoint};

use super::persistent::persist;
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
    /// Token ids to append, if there are any.
    pub tokens: Option<AppendedTokens>,
    /// The client may have put the blocks on other nodes.
    pub may_be_elsewhere: bool,
}

impl Sessions {
    /// Appends blocks and token ids to a session.
    ///
    /// # Errors
    /// `Conflict` if the session does not have `from_block` blocks, or a block is not completely cached; `StaleWeights`;
    /// `UnknownSession`; `Full` or `Unavailable` if too few nodes store a copy.
    pub async fn append_session(&self, caller: Caller, request: AppendRequest) -> Result<v1::AppendSessionReply> {
        let AppendRequest { name, handle, from_block, keys, tokens, may_be_elsewhere } = &request;
        self.namespaces.current_namespace(caller, *handle)?;
        let digests = self.blocks.digests(caller, *handle, keys.iter().map(|k| &k[..]));
        let (_, session) = self.session(caller, name).await?;
        if !session.names(*from_block, &digests) {
            self.pins_allow(&session, digests.len()).await?;
            if let Some(remote) = &self.replicas.remote {
                remote.gather(caller, *handle, *from_block, &digests, *may_be_elsewhere).await;
            }
        }
        let tokens = tokens.as_ref().filter(|t| !t.ids.is_empty());
        let is_repeated = match tokens {
            Some(tokens) => {
                session.names(*from_block, &digests) && self.has_returned_with(caller, &session, tokens).await?
            }
            None => false,
        };
        let from_block = &if is_repeated && digests.is_empty() { session.blocks() } else { *from_block };
        let text = match tokens.filter(|_| !is_repeated) {
            Some(_) if !self.replicas.has_disks() => {
                let message = "token ids need an NVMe tier, and this node has none: append without token ids";
                return Err(Error::new(ErrorKind::InvalidArgument, message));
            }
            Some(tokens) => Some(self.tokens.text_block(caller, name.namespace, session.uid, tokens).await?),
            None => None,
        };
        let text = &text;
        let store_text = |durability| async move {
            failpoint::at("session.append.ready");
            let Some(text) = text else { return Ok(None) };
            match durability {
                Durability::Durable => self.tokens.put_text(caller, text).await?,
                _ => text.hand_over(&self.blocks, caller).await?,
            }
            Ok(Some(text.parts()))
        };
        let text_block = text.as_ref().map(|block| block.text);
        let new = NewBlocks {
            name,
            session: &session,
            handle: *handle,
            from_block: *from_block,
            digests: &digests,
            text: text_block,
        };
        let SessionOutcome::Appended { blocks, tokens, repeated, copies } =
            append(&self.replicas, new, store_text).await?
        else {
            return Err(unexpected_outcome());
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
        let (copies, wanted_copies) = (copies.into(), self.replicas.copies() as u32);
        Ok(v1::AppendSessionReply { blocks, tokens, repeated: repeated || is_repeated, copies, wanted_copies })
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
