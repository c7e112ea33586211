//! Compares the contents of a session with an archived copy, and fills its lost token ids from there.

use std::ops::Range;

use kvkeep_archive::SessionCopy;
use kvkeep_cluster::sessions::LocalBlocks as _;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::Session;
use kvkeep_core::session::text::{AppendedTokens, Content, MAX_CONTENT, MAX_TOKENS};
use kvkeep_core::{Digest, Durability, ErrorKind, Result};

use super::loads::Loads;
use super::view::ArchiveView;
use crate::sessions::Sessions;

/// What a session and a copy have in common.
pub(super) struct Comparison {
    /// The blocks of the session. Empty if they belong to old weights.
    pub digests: Vec<Digest>,
    /// The number of first blocks that the copy has, too.
    pub common_blocks: u64,
    /// The token ids of the session, up to the first one that neither a node nor the copy has.
    pub tokens: Vec<AppendedTokens>,
    /// The copy has all these token ids.
    pub copy_has_tokens: bool,
    /// The copy has these token ids and all blocks of the session.
    pub is_beginning_of_copy: bool,
    /// The session has everything that the copy has.
    pub includes_copy: bool,
}

impl Comparison {
    /// Reads the token ids of both. `descends`: the session is known to descend from the copy.
    pub async fn of(
        view: &ArchiveView,
        loads: &Loads,
        sessions: &Sessions,
        namespace: &NamespaceRecord,
        session: &Session,
        copy: &SessionCopy,
        descends: bool,
    ) -> Result<Self> {
        let current = view.current_blocks(namespace);
        let digests: Vec<_> =
            session.manifest.iter().filter(|_| session.handle(namespace.id) == current.handle).collect();
        let common_blocks = u64::from(view.archive.common_blocks(&copy.links, &current, &digests).await?.0);
        let archived = loads.archived_tokens(copy).await?;
        // The key of a block is a hash of its token ids. Beyond the common blocks, an append may have replaced the archived ones.
        let proven = match descends && session.appends == copy.session.appends {
            true => u64::MAX,
            false => common_blocks * u64::from(namespace.layout.tokens_per_block),
        };
        let tokens = match sessions.tokens.all_tokens(session).await {
            Err(error) if error.kind() == ErrorKind::Unavailable => {
                salvage(sessions, session, &archived, proven).await?
            }
            tokens => tokens?,
        };
        let common_tokens = ids(&tokens).zip(ids(&archived)).take_while(|(own, other)| own == other).count() as u64;
        let copy_has_tokens = common_tokens == count(&tokens);
        let has_all_blocks = common_blocks == copy.blocks();
        // The copy of a cached session lacks the blocks that were evicted before its upload.
        let copy_has_blocks =
            common_blocks == digests.len() as u64 || (has_all_blocks && session.durability != Durability::Durable);
        let are_blocks_dropped = copy.last.name.written_ms <= current.dropped_ms;
        Ok(Self {
            is_beginning_of_copy: copy_has_tokens && copy_has_blocks,
            includes_copy: (has_all_blocks || are_blocks_dropped) && common_tokens == copy.session.tokens,
            digests,
            common_blocks,
            tokens,
            copy_has_tokens,
        })
    }

    /// Returns the number of [`Self::tokens`].
    pub fn token_count(&self) -> u64 {
        count(&self.tokens)
    }
}

fn ids(pieces: &[AppendedTokens]) -> impl Iterator<Item = &u32> {
    pieces.iter().flat_map(|piece| &piece.ids)
}

fn count(pieces: &[AppendedTokens]) -> u64 {
    pieces.last().map_or(0, |last| last.first + last.ids.len() as u64)
}

/// Reads each block of token ids, and takes a lost one from the first `proven` archived token ids.
async fn salvage(
    sessions: &Sessions,
    session: &Session,
    archived: &[AppendedTokens],
    proven: u64,
) -> Result<Vec<AppendedTokens>> {
    let (mut all, mut one_block) = (Vec::new(), session.clone());
    for block in &session.token_blocks {
        one_block.token_blocks = vec![*block];
        let end = block.first + u64::from(block.count);
        let pieces = match sessions.tokens.all_tokens(&one_block).await {
            // A read can also fail for a moment, for example for lack of memory.
            Err(error) if error.kind() == ErrorKind::Unavailable && !sessions.replicas.keeps(&block.digest) => {
                archived.iter().filter_map(|piece| part_of(piece, block.first..end.min(proven))).collect()
            }
            pieces => pieces?,
        };
        pieces.into_iter().for_each(|piece| join(&mut all, piece));
        if count(&all) < end {
            break;
        }
    }
    Ok(all)
}

/// Returns the token ids of a piece that are in a range. `None`: it has none of them.
fn part_of(piece: &AppendedTokens, range: Range<u64>) -> Option<AppendedTokens> {
    let (first, end) = (range.start.max(piece.first), range.end.min(piece.first + piece.ids.len() as u64));
    let shortened = |c: &Content| Content { tokens: u64::from(c.tokens).min(end - c.first) as u32, ..c.clone() };
    (first < end).then(|| AppendedTokens {
        first,
        ids: piece.ids[(first - piece.first) as usize..(end - piece.first) as usize].to_vec(),
        content: piece.content.iter().filter(|c| (first..end).contains(&c.first)).map(shortened).collect(),
    })
}

/// Adds a piece, to the last one if a single append can carry both.
fn join(all: &mut Vec<AppendedTokens>, piece: AppendedTokens) {
    let has_room = |last: &&mut AppendedTokens| {
        last.ids.len() + piece.ids.len() <= MAX_TOKENS && last.content.len() + piece.content.len() <= MAX_CONTENT
    };
    match all.last_mut().filter(has_room) {
        Some(last) => {
            last.ids.extend(piece.ids);
            last.content.extend(piece.content);
        }
        None => all.push(piece),
    }
}
