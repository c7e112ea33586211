//! Edits. When a conversation diverges from its session, the former one is kept as a branch, the end is removed, and the new end is
//! appended. One command does all three, so that no reader and no other writer meets the session in between.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::apply::{AppendEffect, NewEnd};
use super::command::{ReplicaAck, SessionCut, SessionOutcome};
use super::table::{SessionTable, Write};
use super::{Declared, SessionId, SessionName, TokenBlock, stored};
use crate::error::Result;
use crate::ids::{Digest, WeightsVersion};

/// The version of the commands with conditions and edits.
pub const EDIT_VERSION: u32 = 8;
/// Maximum number of blocks that one edit appends, so that it fits into an entry of the log.
pub const MAX_EDIT_BLOCKS: usize = 200_000;

/// The fields of [`SessionCommand::Edit`](super::SessionCommand::Edit).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionEdit {
    /// The session.
    pub name: SessionName,
    /// The unique number of the session that the proposer has read.
    pub uid: u64,
    /// The weights version of the client.
    pub weights_version: WeightsVersion,
    /// The id and the unique number of a closed fork that gets everything that the session has before the edit.
    pub branch: Option<(SessionId, u64)>,
    /// The beginning that is kept. With a cut and nothing new, the edit is only a truncation.
    pub cut: Option<SessionCut>,
    /// The number of blocks that the session must have after the cut.
    pub from_block: u64,
    /// The new blocks.
    pub digests: Vec<Digest>,
    /// The new token ids, in order.
    pub texts: Vec<TokenBlock>,
    /// As in [`SessionCommand::Append`](super::SessionCommand::Append).
    pub acks: Vec<ReplicaAck>,
}

impl SessionTable {
    /// Whether a command of [`EDIT_VERSION`] has changed a session. All nodes then know these commands, even those that are away.
    pub fn has_edits(&self) -> bool {
        self.has_edits
    }

    pub(super) fn note_edits(&mut self, writes: &mut Vec<Write>) {
        if !std::mem::replace(&mut self.has_edits, true) {
            writes.push(Write::Put(stored::HAS_EDITS_KEY.to_vec(), vec![EDIT_VERSION as u8]));
        }
    }

    pub(super) fn edit(
        &mut self,
        edit: SessionEdit,
        index: u64,
        now_ms: u64,
        writes: &mut Vec<Write>,
    ) -> Result<SessionOutcome> {
        let SessionEdit { name, uid, weights_version, branch, cut, from_block, digests, texts, acks } = edit;
        let end = NewEnd { uid, weights_version, from_block, digests: &digests, texts: &texts, acks: &acks };
        let before = self.known(&name)?;
        let tenant = before.tenant;
        let shortened = cut.map(|cut| before.shortened(&name.id, weights_version, cut)).transpose()?;
        let effect = match &shortened {
            Some(_) if digests.is_empty() && texts.is_empty() => None,
            _ => Some(self.check_append(&name, shortened.as_ref().unwrap_or(before), end, index)?),
        };
        if matches!(effect, Some(AppendEffect::StaleAcks)) {
            return Ok(SessionOutcome::StaleAcks);
        }
        // The fork is the last step that can fail, and the first that changes anything.
        if let Some((id, uid)) = branch {
            let branch = SessionName { namespace: name.namespace, id };
            let from = Some((name.id.clone(), SessionCut::NONE));
            self.open(branch.clone(), tenant, weights_version, uid, Declared::default(), from, now_ms, writes)?;
            self.store_head(&branch, writes, |branch| branch.open = false);
        }
        if let Some(cut) = cut {
            self.truncate(&name, weights_version, cut, now_ms, writes)?;
        }
        let repeated = matches!(effect, Some(AppendEffect::Repeated));
        if let Some(AppendEffect::Grows(replicas)) = effect {
            self.grow(&name, end, replicas, now_ms, writes)?;
        }
        self.note_edits(writes);
        let session = Arc::clone(self.known(&name)?);
        Ok(SessionOutcome::Edited { copies: session.copies(), session, repeated })
    }
}
