//! Splits the token ids of a session across archived objects, and reads them back.
//!
//! Uploading all token ids after every turn would take quadratic work, while one object for each turn would make
//! restores slow. An upload therefore adds only the range of new ones, called a *span*, and every 32 small objects are
//! compacted into one. A session of 1,000 turns is written twice, and read from at most 62 objects.

use std::ops::Range;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_archive::{Archive, ArchivedObject, SessionCopy, TextSpan};
use kvkeep_core::session::text::{AppendedTokens, Content, MAX_CONTENT, MAX_TOKENS};
use kvkeep_core::session::{Session, TokenBlock};
use kvkeep_core::{ErrorKind, Result};
use kvkeep_crypto::hash_of_names;

use crate::ports::SessionBlocks;

/// So many objects of one level become one of the next.
const JOINED_OBJECTS: usize = 32;
/// An upload or a return has about this many token ids in memory, and an object has no more.
const MAX_SPAN_TOKENS: u64 = 1 << 20;
/// Maximum number of objects whose token ids one call reads at the same time.
const MAX_READS: usize = 64;
/// Maximum length of [`TextSpan::truncated_appends`], which every node keeps in memory.
const MAX_TRUNCATED_APPENDS: usize = 8;

/// Returns the blocks that have token ids in a range.
fn blocks_in<'a>(session: &'a Session, range: &Range<u64>) -> &'a [TokenBlock] {
    let before_end = &session.token_blocks[..session.token_blocks.partition_point(|block| block.first < range.end)];
    &before_end[before_end.partition_point(|block| block.first + u64::from(block.count) <= range.start)..]
}

fn hash_of_appends(session: &Session, end: u64) -> String {
    let entry = |block: &TokenBlock| [&block.digest.as_bytes()[..], &block.first.to_le_bytes()].concat();
    hex::encode(hash_of_names(&[&blocks_in(session, &(0..end)).iter().flat_map(entry).collect::<Vec<_>>()]))
}

fn truncated_appends(session: &Session, range: &Range<u64>) -> Vec<String> {
    let truncated = blocks_in(session, range).iter().rev().skip(1).filter(|block| block.count < block.in_block);
    truncated.take(MAX_TRUNCATED_APPENDS).map(|block| hash_of_appends(session, block.first + 1)).collect()
}

/// Returns whether a copy has had all token ids of a session. The digest of an append also covers what a truncation has removed from
/// it, whereas equal token ids at its beginning would prove nothing, because different turns begin with the same template.
pub(crate) fn had_all_appends(copy: &SessionCopy, session: &Session) -> bool {
    let all = hash_of_appends(session, session.tokens);
    let mut spans = copy.text.iter().filter_map(|object| object.description.text.as_ref());
    spans.any(|span| span.appends == all || span.truncated_appends.contains(&all))
}

/// Returns how many token ids of a copy come from the first appends of a session, without reading them.
pub(crate) fn proven_end(session: &Session, copy: &SessionCopy) -> u64 {
    let mut spans = copy.text.iter().rev().filter_map(|object| object.description.text.as_ref());
    spans
        .find(|span| span.end <= session.tokens && span.appends == hash_of_appends(session, span.end))
        .map_or(0, |span| span.end)
}

/// Returns a hash of a range that does not depend on how it is cut into pieces.
fn hash_of_tokens(pieces: &[AppendedTokens], range: &Range<u64>) -> String {
    let ids = pieces.iter().filter_map(|piece| part_of(piece, range.clone())).flat_map(|piece| piece.ids).collect();
    let content = pieces
        .iter()
        .flat_map(|piece| &piece.content)
        .filter(|content| range.contains(&content.first))
        .cloned()
        .collect();
    hex::encode(hash_of_names(&[&AppendedTokens { first: range.start, ids, content }.encode()]))
}

/// Returns the span for these consecutive pieces, without its place in a chain.
pub(crate) fn span_of(pieces: &[AppendedTokens]) -> TextSpan {
    let first = pieces.first().map_or(0, |piece| piece.first);
    let end = end_of(pieces);
    TextSpan { first, end, hash: hash_of_tokens(pieces, &(first..end)), ..TextSpan::default() }
}

pub(crate) fn end_of(pieces: &[AppendedTokens]) -> u64 {
    pieces.last().map_or(0, |last| last.first + last.ids.len() as u64)
}

/// Returns the empty span with which an upload continues some objects of a copy.
pub(crate) async fn continuation(
    blocks: &dyn SessionBlocks,
    session: &Session,
    objects: &[Arc<ArchivedObject>],
) -> Result<TextSpan> {
    let spans =
        objects.iter().map_while(|object| object.description.text.as_ref().filter(|span| span.end <= session.tokens));
    let mut spans: Vec<_> = spans.collect();
    // After a return or a truncation, only the token ids themselves show what the archive has.
    if spans.last().is_some_and(|last| last.appends != hash_of_appends(session, last.end)) {
        for (at, span) in spans.clone().into_iter().enumerate() {
            let range = span.first..span.end;
            if hash_of_tokens(&blocks.tokens(session.tenant, blocks_in(session, &range)).await?, &range) != span.hash {
                spans.truncate(at);
                break;
            }
        }
    }
    let level = make_way(&mut spans, session.tokens);
    let first = spans.last().map_or(0, |last| last.end);
    let previous = objects[..spans.len()].last();
    Ok(TextSpan {
        first,
        end: first,
        level,
        previous: previous.map(|object| object.name.to_string()),
        ..TextSpan::default()
    })
}

/// Removes the last spans if the next object, which ends at `end`, must include them. Returns its level.
fn make_way(spans: &mut Vec<&TextSpan>, end: u64) -> u8 {
    let mut level = 0;
    while let Some(kept) = spans.len().checked_sub(JOINED_OBJECTS - 1)
        && spans[kept..].iter().all(|span| span.level <= level && span.end < end)
        && end - spans[kept].first <= MAX_SPAN_TOKENS
    {
        spans.truncate(kept);
        level = level.saturating_add(1);
    }
    level
}

/// Extends an empty span by the next token ids of a session, and returns them.
pub(crate) async fn fill(
    blocks: &dyn SessionBlocks,
    session: &Session,
    span: &mut TextSpan,
) -> Result<Vec<AppendedTokens>> {
    if span.first == session.tokens {
        return Ok(Vec::new());
    }
    let whole = blocks.tokens(session.tenant, blocks_in(session, &(span.first..span.first + MAX_SPAN_TOKENS))).await?;
    let pieces: Vec<_> = whole.iter().filter_map(|piece| part_of(piece, span.first..u64::MAX)).collect();
    *span = TextSpan {
        previous: span.previous.take(),
        level: span.level,
        appends: hash_of_appends(session, end_of(&pieces)),
        truncated_appends: truncated_appends(session, &(span.first..end_of(&pieces))),
        ..span_of(&pieces)
    };
    Ok(pieces)
}

/// Reads the token ids of a copy in bounded steps, up to any damage.
pub(crate) struct TokenReader<'a> {
    archive: &'a Archive,
    rest: &'a [Arc<ArchivedObject>],
}

impl<'a> TokenReader<'a> {
    pub fn new(archive: &'a Archive, copy: &'a SessionCopy) -> Self {
        Self { archive, rest: &copy.text }
    }

    /// Returns the next token ids in as few pieces as appends allow, and none at the end.
    pub async fn next(&mut self) -> Result<Vec<AppendedTokens>> {
        let archive = self.archive;
        let first = self.rest.first().map_or(0, |object| object.token_range().start);
        let (objects, rest) = self
            .rest
            .split_at(self.rest.partition_point(|object| object.token_range().start < first + MAX_SPAN_TOKENS));
        let read = |object: Arc<ArchivedObject>| async move {
            let mut read = archive.read_tokens(&object).await;
            // The damage may have happened on the way.
            if read.as_ref().is_err_and(|error| error.kind() == ErrorKind::Corrupt) {
                read = archive.read_tokens(&object).await;
            }
            match read {
                Err(error) if error.kind() == ErrorKind::Corrupt => {
                    archive.set_damaged(&object, &error);
                    Ok(None)
                }
                pieces => pieces.map(Some),
            }
        };
        let read: Vec<_> = stream::iter(objects.to_vec()).map(read).buffered(MAX_READS).boxed().try_collect().await?;
        self.rest = if read.contains(&None) { &[] } else { rest };
        let mut all = Vec::new();
        read.into_iter().map_while(|pieces| pieces).flatten().for_each(|piece| join(&mut all, piece));
        Ok(all)
    }

    pub fn has_ended(&self) -> bool {
        self.rest.is_empty()
    }
}

/// Returns the token ids of a piece that are in a range. `None`: it has none of them.
pub(crate) fn part_of(piece: &AppendedTokens, range: Range<u64>) -> Option<AppendedTokens> {
    let first = range.start.max(piece.first);
    let end = range.end.min(piece.first + piece.ids.len() as u64);
    let shortened = |c: &Content| Content { tokens: u64::from(c.tokens).min(end - c.first) as u32, ..c.clone() };
    (first < end).then(|| AppendedTokens {
        first,
        ids: piece.ids[(first - piece.first) as usize..(end - piece.first) as usize].to_vec(),
        content: piece.content.iter().filter(|c| (first..end).contains(&c.first)).map(shortened).collect(),
    })
}

/// Adds a piece, to the last one if a single append can carry both.
pub(crate) fn join(all: &mut Vec<AppendedTokens>, piece: AppendedTokens) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thousand_turns_are_written_at_most_twice_and_read_from_few_objects() {
        let mut spans = Vec::<TextSpan>::new();
        let mut written = 0;
        let mut most = 0;
        for end in (1..=1000).map(|turn| turn * 100) {
            let mut kept: Vec<_> = spans.iter().collect();
            let level = make_way(&mut kept, end);
            spans.truncate(kept.len());
            let first = spans.last().map_or(0, |last| last.end);
            spans.push(TextSpan { first, end, level, ..TextSpan::default() });
            written += end - first;
            most = most.max(spans.len());
        }
        assert!(written <= 200_000 && most <= 62, "{written} {most}");
    }

    #[test]
    fn the_hash_of_a_range_ignores_its_pieces_but_not_an_image_that_continues_after_it() {
        let piece = |range: Range<u32>, image: Option<u32>| AppendedTokens {
            first: range.start.into(),
            ids: range.collect(),
            content: Vec::from_iter(image.map(|tokens| Content { first: 3, tokens, id: vec![1] })),
        };
        let hash = |pieces: &[_]| hash_of_tokens(pieces, &(1..5));
        assert_eq!(hash(&[piece(0..9, Some(2))]), hash(&[piece(1..2, None), piece(2..5, Some(2))]));
        assert_ne!(hash(&[piece(0..9, Some(2))]), hash(&[piece(0..9, Some(4))]));
    }
}
