//! Makes a session follow a conversation in several steps, where a node is too old to do it in one. Readers can see each step.
//!
//! ```text
//! it continues the session   append ──> verify ──> prune the branches
//! it diverges                fork ──> truncate ──> close the fork ──> append ──> verify ──> prune the branches
//! ```
//! The fork comes first, so a crash between any two steps loses nothing. Clients take no lock, and a truncation can therefore remove
//! what another client has appended since the fork. The open fork warns of that: a client that finds one after its append keeps the
//! conversation in a fork of its own, and one that finds the session changed begins again.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_core::{Durability, Error, ErrorKind};

use super::append::{Append, Appended};
use super::branches::{BranchList, MAX_PENDING_MS, Transcript, common_length, has_changed, if_exists};
use super::info::{ManifestBlock, SessionInfo};
use super::port::SavePort;
use crate::branch_ids;
use crate::session_kind::SessionKind;

/// Maximum number of times that one call reads the session. It needs up to four unless other clients change the session.
const MAX_READS: usize = 32;
/// A truncation begins within this time after its fork, so it has ended before others stop to expect it.
const MAX_FORK_AGE: Duration = Duration::from_millis(MAX_PENDING_MS / 5);

/// A whole conversation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Conversation {
    /// All token ids, also those after the last whole block.
    pub token_ids: Vec<u32>,
    /// The keys of its first blocks, which must be stored already. There can be none.
    pub keys: Vec<Bytes>,
    /// As in the layout of the namespace.
    pub tokens_per_block: u32,
}

impl Conversation {
    /// Returns the conversation with these token ids, and the keys of its first blocks.
    pub fn new(token_ids: Vec<u32>, keys: Vec<Bytes>, tokens_per_block: u32) -> Self {
        Self { token_ids, keys, tokens_per_block }
    }

    /// Fails if it has more blocks than its token ids fill.
    pub fn check(&self) -> Result<(), Error> {
        if self
            .token_ids
            .len()
            .checked_div(self.tokens_per_block as usize)
            .is_some_and(|blocks| blocks >= self.keys.len())
        {
            return Ok(());
        }
        Err(Error::new(ErrorKind::InvalidArgument, "a conversation needs the token ids of all its blocks")
            .with("token_ids", self.token_ids.len())
            .with("keys", self.keys.len())
            .with("tokens_per_block", self.tokens_per_block))
    }
}

/// The result of a save.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Saved {
    /// The session as this save has left it. With servers up to 0.5, it can include later changes of other clients.
    pub session: SessionInfo,
    /// The result of the last append, with the number of copies.
    pub appended: Appended,
    /// Number of blocks at the end that were left out, because the server lacks the first of them.
    pub missing_blocks: u64,
    /// The id of the new branch with the former conversation, if there is one.
    pub branch: Option<String>,
    /// The branches that were deleted because the session had too many.
    pub dropped: Vec<SessionInfo>,
}

impl Saved {
    /// Returns the result of a save.
    pub fn new(
        session: SessionInfo,
        appended: Appended,
        missing_blocks: u64,
        branch: Option<String>,
        dropped: Vec<SessionInfo>,
    ) -> Self {
        Self { session, appended, missing_blocks, branch, dropped }
    }
}

/// The next change that a session needs for a conversation.
enum NextChange {
    Truncate { blocks: u64, keep_tokens: bool },
    Append(Append),
    Nothing,
}

/// One call of [`save`].
struct Saving<'a, P> {
    sessions: &'a P,
    id: &'a str,
    ids: &'a [u32],
    /// Without those from the first missing block on.
    keys: &'a [Bytes],
    tokens_per_block: usize,
    replace: bool,
    appended: Option<Appended>,
    branch: Option<String>,
    /// The number of token ids that the session had, as long as this call has only continued it.
    continues_from: Option<u64>,
}

/// Stores a conversation in a session. With `replace`, the session gets exactly this conversation, and no branch is kept.
pub async fn save<P: SavePort>(
    sessions: &P,
    id: &str,
    conversation: &Conversation,
    replace: bool,
) -> Result<Saved, P::Error> {
    let Conversation { token_ids: ids, keys, tokens_per_block } = conversation;
    let tokens_per_block = *tokens_per_block as usize;
    conversation.check()?;
    let mut info = sessions.open(id).await?;
    let continues_from = Some(info.tokens).filter(|tokens| *tokens < ids.len() as u64);
    let mut saving =
        Saving { sessions, id, ids, keys, tokens_per_block, replace, appended: None, branch: None, continues_from };
    for _ in 0..MAX_READS {
        let dropped = saving.advance(info).await?;
        info = sessions.get(id).await?;
        if let Some((dropped, appended)) = dropped.zip(saving.appended) {
            let missing_blocks = (keys.len() - saving.keys.len()) as u64;
            return Ok(Saved { session: info, appended, missing_blocks, branch: saving.branch, dropped });
        }
    }
    let message = "other clients keep changing the session; try again";
    Err(Error::new(ErrorKind::Throttled, message).with("session", id).into())
}

impl<P: SavePort> Saving<'_, P> {
    /// Reads the session and makes its next change. If the conversation is safe, this returns the dropped branches.
    async fn advance(&mut self, info: SessionInfo) -> Result<Option<Vec<SessionInfo>>, P::Error> {
        let (current, blocks) = self.read(info).await?;
        match self.next_change(&current, &blocks) {
            NextChange::Nothing if self.appended.is_none() => {
                self.append(&self.repetition(&current.info, &blocks)).await?
            }
            NextChange::Nothing => return self.finish(&current, &blocks).await,
            _ if self.appended.is_some() && self.is_in_branch().await? => return Ok(Some(Vec::new())),
            NextChange::Truncate { blocks, keep_tokens } => self.truncate(&current.info, blocks, keep_tokens).await?,
            NextChange::Append(append) => self.append(&append).await?,
        }
        Ok(None)
    }

    async fn read(&self, info: SessionInfo) -> Result<(Transcript, Vec<ManifestBlock>), P::Error> {
        let ids = self.sessions.token_ids(&info.id).await?;
        let blocks = self.sessions.manifest(&info.id).await?;
        Ok((Transcript { info, ids }, blocks))
    }

    fn next_change(&self, session: &Transcript, blocks: &[ManifestBlock]) -> NextChange {
        let SessionInfo { blocks: from_block, tokens: from_token, weights_current, .. } = session.info;
        let same_tokens = common_length(&session.ids, self.ids);
        let continues = same_tokens as u64 == from_token;
        let is_within = same_tokens == self.ids.len() && !self.replace;
        if !weights_current {
            return NextChange::Truncate { blocks: 0, keep_tokens: continues || is_within };
        }
        let blocks_by_tokens = same_tokens / self.tokens_per_block;
        // A node does not know the keys of blocks that it does not have.
        let is_same = |(n, block): &(usize, &ManifestBlock)| match block.key.as_ref().zip(self.keys.get(*n)) {
            Some((theirs, ours)) => theirs == ours,
            None => *n < blocks_by_tokens,
        };
        let same_blocks = blocks.iter().enumerate().take_while(is_same).count();
        let fits = (continues && same_blocks == blocks.len())
            || (is_within && same_blocks >= self.keys.len().min(blocks.len()));
        if !fits {
            let blocks = if continues { same_blocks } else { same_blocks.min(blocks_by_tokens) };
            return NextChange::Truncate { blocks: blocks as u64, keep_tokens: false };
        }
        // No append gets its copies while the session names a lost block. The caller's keys replace it, if their blocks are stored.
        if session.info.is_damaged()
            && session.info.durability == Durability::Durable
            && let Some(lost) = blocks.iter().position(|block| !block.is_here())
        {
            return NextChange::Truncate { blocks: lost as u64, keep_tokens: true };
        }
        let keys = self.keys.get(from_block as usize..).unwrap_or_default().to_vec();
        let token_ids = self.ids[same_tokens..].to_vec();
        if keys.is_empty() && token_ids.is_empty() {
            return NextChange::Nothing;
        }
        NextChange::Append(Append { from_block, keys, from_token, token_ids, content: Vec::new() })
    }

    /// Returns an append that adds nothing. An earlier call may have failed after its append because it had too few copies, which the
    /// server checks again if the append of a durable block is repeated.
    fn repetition(&self, session: &SessionInfo, blocks: &[ManifestBlock]) -> Append {
        let is_known =
            |n: &usize| session.durability == Durability::Durable && blocks.get(*n).is_some_and(ManifestBlock::is_here);
        match self.keys.len().checked_sub(1).filter(is_known) {
            Some(last) => Append { from_block: last as u64, keys: self.keys[last..].to_vec(), ..Append::default() },
            None => Append { from_block: session.blocks, ..Append::default() },
        }
    }

    async fn fork(&self) -> Result<String, P::Error> {
        let branch = branch_ids::make(self.id, rand::random());
        self.sessions.fork(self.id, &branch).await?;
        Ok(branch)
    }

    async fn truncate(&mut self, session: &SessionInfo, blocks: u64, keep_tokens: bool) -> Result<(), P::Error> {
        self.continues_from = None;
        let began = Instant::now();
        let keeps_branch = session.kind() != SessionKind::Cached && !self.replace;
        let branch = if keeps_branch { Some(self.fork().await?) } else { None };
        if began.elapsed() < MAX_FORK_AGE {
            match self.sessions.truncate(self.id, blocks, keep_tokens).await {
                // Another client has made the session shorter.
                Err(error) if P::refusal(&error) == Some(ErrorKind::InvalidArgument) => {}
                result => result?,
            }
        }
        if let Some(branch) = branch {
            self.sessions.close(&branch).await?;
            self.branch.get_or_insert(branch);
        }
        Ok(())
    }

    async fn append(&mut self, append: &Append) -> Result<(), P::Error> {
        match self.sessions.append(self.id, append).await {
            Ok(appended) => self.appended = Some(appended),
            // A block is missing, or another client has changed the session.
            Err(error) if P::refusal(&error) == Some(ErrorKind::Conflict) => {
                let missing = P::field(&error, "index_in_append");
                if let Some(index) = missing.and_then(|index| index.parse::<usize>().ok()) {
                    // A long append has several calls, of which the first ones may have succeeded.
                    let stored = self.sessions.get(self.id).await?.blocks.max(append.from_block);
                    self.keys = &self.keys[..(stored as usize + index).min(self.keys.len().saturating_sub(1))];
                }
            }
            // The server keeps space for token ids, from which the refused blocks can be computed again.
            Err(error)
                if P::refusal(&error) == Some(ErrorKind::Full)
                    && !append.keys.is_empty()
                    && !append.token_ids.is_empty() =>
            {
                let tokens = Append { keys: Vec::new(), ..append.clone() };
                drop(self.sessions.append(self.id, &tokens).await);
                return Err(error);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Whether a later conversation of another client has moved this one to a branch.
    async fn is_in_branch(&self) -> Result<bool, P::Error> {
        for info in self.sessions.branches(self.id).await? {
            if let Some((branch, blocks)) = if_exists::<P, _>(self.read(info).await)?
                && matches!(self.next_change(&branch, &blocks), NextChange::Nothing)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Makes sure that no running truncation removes the conversation, and prunes the branches. `None`: the session has changed.
    async fn finish(
        &mut self,
        current: &Transcript,
        blocks: &[ManifestBlock],
    ) -> Result<Option<Vec<SessionInfo>>, P::Error> {
        let sessions = self.sessions;
        let mut branches = BranchList::read(sessions, &current.info).await?;
        if branches.has_pending() {
            let own = self.fork().await?;
            branches.all.insert(0, sessions.close(&own).await?);
        }
        if has_changed(sessions, &current.info).await? {
            return Ok(None);
        }
        if !branches.needs_pruning(self.continues_from, &current.info) {
            return Ok(Some(Vec::new()));
        }
        let digests: Vec<_> = blocks.iter().map(|block| block.digest).collect();
        let pruned = branches.prune(sessions, (current, &digests)).await?;
        self.branch.take_if(|branch| pruned.contains(branch));
        Ok(Some(pruned.dropped))
    }
}
