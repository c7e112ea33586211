//! Decides how much of a session stays when a conversation is saved to it.

use kvkeep_core::Digest;
use kvkeep_core::session::{Session, SessionCut};
use kvkeep_wire::sessions::common_length;

/// A conversation that is being saved.
pub(super) struct WantedHistory<'a> {
    pub ids: &'a [u32],
    pub digests: &'a [Digest],
    pub tokens_per_block: u64,
    /// Otherwise a session that continues the conversation stays as it is.
    pub replace: bool,
}

/// The beginning of a session that stays.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct KeptBeginning {
    pub blocks: u64,
    pub tokens: u64,
}

impl KeptBeginning {
    pub fn all_of(session: &Session) -> Self {
        Self { blocks: session.blocks(), tokens: session.tokens }
    }

    pub fn cut(self) -> SessionCut {
        SessionCut { blocks: Some(self.blocks), tokens: self.tokens }
    }
}

impl WantedHistory<'_> {
    /// `stored_ids` are the token ids of the session that can be read.
    pub fn kept_of(&self, session: &Session, stored_ids: &[u32], weights_current: bool) -> KeptBeginning {
        let same_tokens = common_length(stored_ids, self.ids) as u64;
        let continues = same_tokens == session.tokens;
        let is_within = same_tokens == self.ids.len() as u64 && !self.replace;
        if !weights_current {
            return KeptBeginning { blocks: 0, tokens: if continues || is_within { session.tokens } else { 0 } };
        }
        let blocks_by_tokens = same_tokens / self.tokens_per_block;
        // Equal token ids can have other blocks, for example with another image. Beyond the caller's keys, only the token ids tell.
        let is_same = |(n, digest): &(usize, Digest)| {
            self.digests.get(*n).map_or((*n as u64) < blocks_by_tokens, |ours| ours == digest)
        };
        let same_blocks = session.manifest.iter().enumerate().take_while(is_same).count() as u64;
        let fits = (continues && same_blocks == session.blocks())
            || (is_within && same_blocks >= session.blocks().min(self.digests.len() as u64));
        if fits {
            return KeptBeginning::all_of(session);
        }
        let blocks = if continues { same_blocks } else { same_blocks.min(blocks_by_tokens) };
        KeptBeginning { blocks, tokens: session.tokens.min(blocks * self.tokens_per_block) }
    }
}
