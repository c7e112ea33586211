//! Compares the contents of a session with an archived copy.
//!
//! After a backup was restored or data was lost, metadata cannot always tell whether one of the two continues the
//! other. Their blocks and token ids can. Token ids that the cluster has lost are filled in from the copy along the
//! way.

use kvkeep_archive::SessionCopy;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::Session;
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::{Digest, ErrorKind, Result};

use crate::ports::Ports;
use crate::token_spans::{TokenReader, end_of, join, part_of, proven_end};

/// What a session and a copy have in common.
#[derive(Default)]
pub(crate) struct Comparison {
    /// The blocks of the session. Empty if they belong to old weights.
    pub digests: Vec<Digest>,
    /// The number of first blocks that the copy has, too.
    pub common_blocks: u64,
    /// The token ids of the session, up to the first one that neither a node nor the copy has.
    pub tokens: Vec<AppendedTokens>,
    /// The copy has all these token ids.
    pub copy_has_tokens: bool,
    /// The conversation of the copy begins with that of the session.
    pub is_beginning_of_copy: bool,
    /// The conversation of the session begins with that of the copy.
    pub continues_copy: bool,
}

impl Comparison {
    /// Reads the token ids of both. `descends`: the session is known to descend from the copy.
    pub async fn of(
        ports: &Ports,
        namespace: &NamespaceRecord,
        session: &Session,
        copy: &SessionCopy,
        descends: bool,
    ) -> Result<Self> {
        let current = ports.current_blocks(namespace);
        let digests: Vec<_> =
            session.manifest.iter().filter(|_| session.handle(namespace.id) == current.handle).collect();
        let common_blocks = u64::from(ports.archive.common_blocks(&copy.links, &current, &digests).await?.0);
        let mut text = TokenReader::new(&ports.archive, copy);
        let mut archived = Vec::new();
        while !text.has_ended() {
            archived.extend(text.next().await?);
        }
        // The key of a block is a hash of its token ids. Beyond the common blocks, an append may have replaced the archived ones.
        let proven = match descends && session.appends == copy.session.appends {
            true => u64::MAX,
            false => proven_end(session, copy).max(common_blocks * u64::from(namespace.layout.tokens_per_block)),
        };
        let tokens = match ports.blocks.tokens(session.tenant, &session.token_blocks).await {
            Err(error) if error.kind() == ErrorKind::Unavailable => salvage(ports, session, &archived, proven).await?,
            tokens => tokens?,
        };
        let common_tokens = ids(&tokens).zip(ids(&archived)).take_while(|(own, other)| own == other).count() as u64;
        // Either can lack blocks, but those that both have must be equal.
        let blocks_agree = !current.includes(&copy.last) || common_blocks == copy.blocks().min(digests.len() as u64);
        let copy_has_tokens = common_tokens == end_of(&tokens);
        let has_text = session.tokens + copy.session.tokens > 0;
        Ok(Self {
            is_beginning_of_copy: blocks_agree
                && copy_has_tokens
                && session.tokens <= copy.session.tokens
                && (has_text || session.blocks() <= copy.session.blocks),
            continues_copy: blocks_agree
                && common_tokens == copy.session.tokens
                && (has_text || session.blocks() >= copy.blocks()),
            digests,
            common_blocks,
            tokens,
            copy_has_tokens,
        })
    }

    /// Reads what is left of a session that the archive has nothing of.
    pub async fn without_copy(ports: &Ports, namespace: &NamespaceRecord, session: &Session) -> Result<Self> {
        let digests = session.manifest.iter().filter(|_| session.handle(namespace.id) == namespace.handle()).collect();
        Ok(Self { digests, tokens: salvage(ports, session, &[], 0).await?, ..Self::default() })
    }

    /// Returns the number of [`Self::tokens`].
    pub fn token_count(&self) -> u64 {
        end_of(&self.tokens)
    }
}

fn ids(pieces: &[AppendedTokens]) -> impl Iterator<Item = &u32> {
    pieces.iter().flat_map(|piece| &piece.ids)
}

/// Reads each block of token ids, and takes a lost one from the first `proven` archived token ids.
async fn salvage(
    ports: &Ports,
    session: &Session,
    archived: &[AppendedTokens],
    proven: u64,
) -> Result<Vec<AppendedTokens>> {
    let mut all = Vec::new();
    for block in &session.token_blocks {
        let end = block.first + u64::from(block.count);
        let pieces = match ports.blocks.tokens(session.tenant, &[*block]).await {
            // A read can also fail for a moment, for example for lack of memory.
            Err(error) if error.kind() == ErrorKind::Unavailable && !ports.blocks.keeps(&block.digest) => {
                archived.iter().filter_map(|piece| part_of(piece, block.first..end.min(proven))).collect()
            }
            pieces => pieces?,
        };
        pieces.into_iter().for_each(|piece| join(&mut all, piece));
        if end_of(&all) < end {
            break;
        }
    }
    Ok(all)
}
