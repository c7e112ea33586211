//! Ties several calls to one state of a session.

use std::sync::atomic::AtomicU32;

use kvkeep_core::session::SessionRevision;
use kvkeep_proto::v1;
use kvkeep_wire::sessions::{Append, Appended, Conversation, ManifestBlock, Saved, SessionInfo};

use crate::call::Call;
use crate::error::{Error, Result};
use crate::sessions::{Sessions, Tokens};

/// One state of a session, from [`Sessions::at`].
///
/// Reads return that state as long as the session has only grown since, and changes are made only if it has not changed at all.
/// Otherwise they fail with `conflict`, or with `unknown_session` after a deletion. A server up to 0.5 makes them fail with `config`.
#[derive(Clone, Copy)]
pub struct SessionAt<'a> {
    sessions: &'a Sessions,
    id: &'a str,
    revision: SessionRevision,
}

impl Sessions {
    /// Returns a session at a revision, such as that of [`SessionInfo::revision`].
    pub fn at<'a>(&'a self, id: &'a str, revision: SessionRevision) -> SessionAt<'a> {
        SessionAt { sessions: self, id, revision }
    }
}

impl<'a> SessionAt<'a> {
    /// An older server would ignore the revision.
    fn sessions(&self) -> Result<&'a Sessions> {
        match self.sessions.has_revisions() {
            true => Ok(self.sessions),
            false => Err(Error::config("this server has no revisions of sessions: upgrade it")),
        }
    }

    /// Returns token ids and content as [`Sessions::tokens_with_revision`].
    pub async fn tokens(&self, first: u64, count: Option<u32>, call: &Call) -> Result<Tokens> {
        let total = self.revision.tokens;
        let (mut tokens, _) = self.sessions()?.read_tokens(self.id, (first, count), Some(self.revision), call).await?;
        let wanted = total.saturating_sub(first);
        tokens.damaged &= (tokens.ids.len() as u64) < wanted;
        tokens.ids.truncate(wanted as usize);
        tokens.content.retain(|part| part.first_token < total);
        Ok(Tokens { total, ..tokens })
    }

    /// Returns all blocks.
    pub async fn manifest(&self, call: &Call) -> Result<Vec<ManifestBlock>> {
        let mut blocks = self.sessions()?.read_manifest(self.id, Some(self.revision), call).await?;
        blocks.truncate(self.revision.blocks as usize);
        Ok(blocks)
    }

    /// As [`Sessions::append`]. Also returns the revision that the append has made.
    pub async fn append(&self, append: &Append, call: &Call) -> Result<(Appended, SessionRevision)> {
        let (appended, revision) = self.sessions()?.append_at_once(self.id, append, Some(self.revision), call).await?;
        Ok((appended, revision.ok_or_else(|| Error::protocol("the answer has no revision"))?))
    }

    /// As [`Sessions::save`], for an open session. So that it can be repeated, it also succeeds if the session has exactly these token ids.
    pub async fn save(&self, conversation: &Conversation, replace: bool, call: &Call) -> Result<Saved> {
        let sessions = self.sessions()?;
        let call = sessions.with_time_for(&conversation.token_ids, &conversation.keys, call);
        sessions.save_at(self.id, (conversation, replace), self.revision, &AtomicU32::new(0), &call).await
    }

    /// As [`Sessions::fork`].
    pub async fn fork(&self, to: &str, at_block: Option<u64>, call: &Call) -> Result<(SessionInfo, bool)> {
        self.sessions()?.fork_if(self.id, to, at_block, Some(self.revision), call).await
    }

    /// As [`Sessions::truncate`].
    pub async fn truncate(&self, blocks: u64, keep_tokens: bool, call: &Call) -> Result<SessionInfo> {
        self.sessions()?.truncate_if(self.id, blocks, keep_tokens, Some(self.revision), call).await
    }

    /// As [`Sessions::delete`].
    pub async fn delete(&self, call: &Call) -> Result<()> {
        self.remove(false, call).await
    }

    /// As [`Sessions::erase`].
    pub async fn erase(&self, call: &Call) -> Result<()> {
        self.remove(true, call).await
    }

    async fn remove(&self, erase: bool, call: &Call) -> Result<()> {
        let how = v1::DeleteSessionRequest { erase, if_revision: self.revision.to_string(), ..Default::default() };
        self.sessions()?.delete_as(self.id, how, call).await.map(drop)
    }
}
