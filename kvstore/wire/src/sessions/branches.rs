//! The former branches of a session: which of them are duplicates, and which one is dropped if there are too many.

use kvkeep_core::{Digest, ErrorKind};

use super::info::{ManifestBlock, SessionInfo};
use super::port::SavePort;
use crate::branch_ids;
use crate::convert::SessionState;

/// Maximum number of former branches of a session, without pinned ones.
pub const MAX_BRANCHES: usize = 8;
/// This many of the newest branches are never dropped.
const NEWEST_KEPT: usize = 3;
/// A branch that is still open after this many milliseconds belongs to a client that has crashed.
pub const MAX_PENDING_MS: u64 = 300_000;

/// A session with its token ids.
pub struct Transcript {
    /// The session.
    pub info: SessionInfo,
    /// Fewer than the session has if some are lost.
    pub ids: Vec<u32>,
}

/// The branches that were deleted after a save.
#[derive(Debug, Default)]
pub struct PrunedBranches {
    /// The session or another branch has their content.
    duplicates: Vec<SessionInfo>,
    /// The session had too many.
    pub dropped: Vec<SessionInfo>,
}

impl PrunedBranches {
    fn all(&self) -> impl Iterator<Item = &SessionInfo> {
        self.duplicates.iter().chain(&self.dropped)
    }

    /// Whether this branch is among them.
    pub fn contains(&self, id: &str) -> bool {
        self.all().any(|branch| branch.id == id)
    }
}

/// Prunes the branches after a save that has given the session the state `current`, with these blocks. `continues_from`: the number
/// of token ids that the session had, if the save has only added some. If it has changed again, this is left to the later save.
pub async fn prune_branches<P: SavePort>(
    sessions: &P,
    (current, digests): (&Transcript, impl Iterator<Item = Digest>),
    continues_from: Option<u64>,
) -> Result<PrunedBranches, P::Error> {
    let branches = BranchList::read(sessions, &current.info).await?;
    if !branches.needs_pruning(continues_from, &current.info) || has_changed(sessions, &current.info).await? {
        return Ok(PrunedBranches::default());
    }
    branches.prune(sessions, (current, &Vec::from_iter(digests))).await
}

/// Whether a session has other blocks or token ids than before.
pub(super) async fn has_changed<P: SavePort>(sessions: &P, before: &SessionInfo) -> Result<bool, P::Error> {
    Ok(!sessions.get(&before.id).await?.revision().has_content_of(before.revision()))
}

impl Transcript {
    fn usable_blocks(&self) -> u64 {
        if self.info.weights_current { self.info.blocks } else { 0 }
    }

    fn lengths(&self) -> (u64, u64) {
        (self.info.tokens, self.usable_blocks())
    }

    /// Whether [`Self::ids`] are all that can still be read. A node that does not answer makes them fewer only for a while.
    fn is_known(&self) -> bool {
        self.ids.len() as u64 == self.info.tokens || self.info.is_damaged()
    }

    /// Whether `other` has all token ids of this session that are not lost, and at least as many copies.
    fn is_beginning_of(&self, other: &Self) -> bool {
        let has_as_much = self.ids.len() as u64 == self.info.tokens && self.usable_blocks() <= other.usable_blocks();
        (has_as_much || self.info.is_damaged() && !other.info.is_damaged())
            && other.ids.starts_with(&self.ids)
            && self.info.replicas.len() <= other.info.replicas.len()
    }
}

/// The branches of a session at one moment, the newest one first.
pub(super) struct BranchList {
    pub(super) all: Vec<SessionInfo>,
    /// The last time that is known to have passed on the server's clock.
    now_ms: u64,
}

impl BranchList {
    pub(super) async fn read<P: SavePort>(sessions: &P, session: &SessionInfo) -> Result<Self, P::Error> {
        let all = sessions.branches(&session.id).await?;
        let now_ms = all.first().map_or(0, |newest| newest.created_unix_ms).max(session.changed_unix_ms);
        Ok(Self { all, now_ms })
    }

    fn is_pending(&self, branch: &SessionInfo) -> bool {
        branch.state == SessionState::Open && self.now_ms.saturating_sub(branch.created_unix_ms) < MAX_PENDING_MS
    }

    /// Whether a client has forked the session, and may still truncate it.
    pub(super) fn has_pending(&self) -> bool {
        self.all.iter().any(|branch| self.is_pending(branch))
    }

    /// Whether [`Self::prune`] can have work after appends have taken the session from `from_token` token ids to those of `now`.
    /// `None`: the save was another change.
    pub(super) fn needs_pruning(&self, from_token: Option<u64>, now: &SessionInfo) -> bool {
        let Some(from_token) = from_token else { return !self.all.is_empty() };
        let may_be_duplicate = |branch: &SessionInfo| {
            branch.state == SessionState::Open
                || branch.is_damaged()
                || (from_token..=now.tokens).contains(&branch.tokens)
        };
        let unpinned = || self.all.iter().filter(|branch| branch.pinned.is_none());
        self.has_pending() || unpinned().count() > MAX_BRANCHES || unpinned().any(may_be_duplicate)
    }

    /// Deletes the branches that the session or another branch continues, and then those beyond [`MAX_BRANCHES`].
    /// The session must have had the state `current`, with these blocks, when the list was read.
    pub(super) async fn prune<P: SavePort>(
        &self,
        sessions: &P,
        (current, current_blocks): (&Transcript, &[Digest]),
    ) -> Result<PrunedBranches, P::Error> {
        let mut kept = Vec::new();
        for info in &self.all {
            let tokens = if_exists::<P, _>(sessions.token_ids(&info.id).await)?;
            kept.extend(tokens.map(|ids| Transcript { info: info.clone(), ids }));
        }
        let may_delete = |branch: &Transcript| branch.info.pinned.is_none() && !self.is_pending(&branch.info);
        let mut duplicates = Vec::new();
        let mut dropped = Vec::new();
        for at in (0..kept.len()).rev() {
            let branch = &kept[at];
            // Of two equal branches, all clients keep the newer one. So they never delete both.
            let others = kept.iter().enumerate().filter(|(n, other)| *n < at || other.lengths() != branch.lengths());
            let mut longer = others.map(|(_, other)| other).chain((!self.has_pending()).then_some(current));
            let mut is_duplicate = false;
            while may_delete(branch)
                && !is_duplicate
                && let Some(other) = longer.find(|other| branch.is_beginning_of(other))
            {
                let known = (other.info.id == current.info.id).then_some(current_blocks);
                is_duplicate = if_exists::<P, _>(has_blocks_of(sessions, other, known, branch).await)? == Some(true);
            }
            if is_duplicate && try_to_delete(sessions, &branch.info, true).await? {
                duplicates.push(kept.remove(at).info);
            }
        }
        kept.retain(|branch| may_delete(branch) && branch.is_known());
        while kept.len() > MAX_BRANCHES {
            let ids: Vec<_> = kept.iter().map(|branch| &branch.ids[..]).collect();
            let branch = kept.remove(least_valuable(&current.ids, &ids)).info;
            if try_to_delete(sessions, &branch, false).await? {
                dropped.push(branch);
            }
        }
        let pruned = PrunedBranches { duplicates, dropped };
        // A deletion resets the priority of the blocks that the branch shares with the session.
        if current.info.priority != 0 && pruned.all().any(|info| info.priority != 0) {
            sessions.set_priority(&current.info.id, current.info.priority).await?;
        }
        Ok(pruned)
    }
}

/// Deletes a branch. `false`: the server keeps it, because the archive has or may have a better copy.
async fn try_to_delete<P: SavePort>(sessions: &P, branch: &SessionInfo, superseded: bool) -> Result<bool, P::Error> {
    match sessions.delete(&branch.id, superseded).await {
        Err(error) if matches!(P::refusal(&error), Some(ErrorKind::Conflict | ErrorKind::Unavailable)) => Ok(false),
        result => result.map(|_| true),
    }
}

/// Whether `other` begins with the blocks of `branch`, unless the first one that differs is lost. Equal token ids can have other blocks,
/// for example with another image.
async fn has_blocks_of<P: SavePort>(
    sessions: &P,
    other: &Transcript,
    known: Option<&[Digest]>,
    branch: &Transcript,
) -> Result<bool, P::Error> {
    if branch.usable_blocks() == 0 {
        return Ok(true);
    }
    let digests = |blocks: &[ManifestBlock]| blocks.iter().map(|block| block.digest).collect::<Vec<_>>();
    let theirs = match known {
        Some(known) => known.to_vec(),
        None => digests(&sessions.manifest(&other.info.id).await?),
    };
    let ours = sessions.manifest(&branch.info.id).await?;
    let differing = ours.get(common_length(&theirs, &digests(&ours)));
    Ok(differing.is_none_or(|block| branch.info.is_damaged() && !block.is_here()))
}

/// Returns the index of the branch with the fewest token ids that neither the session nor a newer branch has. The branches are
/// sorted from the newest to the oldest.
fn least_valuable(current: &[u32], branches: &[&[u32]]) -> usize {
    let shared = |at: usize, others: &[&[u32]]| {
        others.iter().map(|other| common_length(branches[at], other)).max().unwrap_or_default()
    };
    let with_newer = |at| shared(at, &branches[..at]).max(shared(at, &[current]));
    // The last turn of a conversation can be shorter than earlier ones, whose reasoning the chat template has dropped. It is the branch
    // that repeats most of an older one, beyond what newer ones repeat.
    let repeated = |at: &usize| shared(*at, &branches[at + 1..]).saturating_sub(with_newer(*at));
    let last_turn = (0..branches.len()).max_by_key(repeated).filter(|at| repeated(at) > 0);
    let oldest_first = (NEWEST_KEPT..branches.len()).rev().filter(|at| Some(*at) != last_turn);
    oldest_first.min_by_key(|at| branches[*at].len() - with_newer(*at)).unwrap_or(branches.len() - 1)
}

/// Returns the length of the beginning that two lists have in common.
pub fn common_length<T: PartialEq>(a: &[T], b: &[T]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// `None`: another client has deleted the session.
pub(super) fn if_exists<P: SavePort, T>(result: Result<T, P::Error>) -> Result<Option<T>, P::Error> {
    match result {
        Err(error) if P::refusal(&error) == Some(ErrorKind::UnknownSession) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the branches of the session `id` in a list of sessions, the newest one first.
pub fn branches_among(mut all: Vec<SessionInfo>, id: &str) -> Vec<SessionInfo> {
    // The server empties a duplicate, and deletes it when the archive has what superseded it.
    let is_emptied =
        |branch: &SessionInfo| branch.state == SessionState::Closed && (branch.blocks, branch.tokens) == (0, 0);
    all.retain(|session| branch_ids::is_branch_of(&session.id, id) && !is_emptied(session));
    all.sort_by(|a, b| (b.created_unix_ms, &b.id).cmp(&(a.created_unix_ms, &a.id)));
    all.dedup_by(|a, b| a.id == b.id);
    all
}
