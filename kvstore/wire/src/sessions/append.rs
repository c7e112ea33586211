//! Appends to sessions, and how large ones are split into calls.

use std::ops::Range;

use bytes::Bytes;
use kvkeep_core::session::text::{AppendedTokens, Content};
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_proto::v1::{self, ContentPart};

/// Maximum number of token ids per call.
pub const TOKENS_PER_CALL: usize = 64 << 10;
/// Maximum number of content parts per call.
const CONTENT_PER_CALL: usize = 1024;

/// Blocks, token ids and content for the end of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Append {
    /// Expected number of blocks in the session.
    pub from_block: u64,
    /// Keys of the new blocks in the order of the prefix. The blocks must be stored already.
    pub keys: Vec<Bytes>,
    /// Expected number of tokens in the session, if there are token ids.
    pub from_token: u64,
    /// Token ids. Optional. They may include tokens after the last complete block.
    pub token_ids: Vec<u32>,
    /// Content within the new tokens, in order.
    pub content: Vec<ContentPart>,
}

/// Length of a session after an append.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Appended {
    /// Number of blocks.
    pub blocks: u64,
    /// Number of token ids.
    pub tokens: u64,
    /// Whether the session already contained everything.
    pub repeated: bool,
    /// Number of nodes that have all durable blocks and token ids of the session. 0: it has none.
    pub copies: u32,
    /// Number of nodes that should have them. If there are fewer, the cluster copies them in the background.
    pub wanted_copies: u32,
}

/// Makes an append in calls of at most `max_keys` keys. `send` adds the context and the name to each request.
pub async fn append_in_steps<E: From<Error>, F: Future<Output = Result<v1::AppendSessionReply, E>>>(
    append: &Append,
    max_keys: usize,
    send: impl Fn(v1::AppendSessionRequest) -> F,
) -> Result<Appended, E> {
    let mut all = Appended { repeated: true, ..Appended::default() };
    for step in append.steps(max_keys)? {
        let request = v1::AppendSessionRequest {
            from_block: append.from_block.saturating_add(step.keys.start as u64),
            keys: append.keys[step.keys].to_vec(),
            from_token: append.from_token.saturating_add(step.tokens.start as u64),
            token_ids: append.token_ids[step.tokens].to_vec(),
            content: append.content[step.content].to_vec(),
            ..Default::default()
        };
        let v1::AppendSessionReply { blocks, tokens, repeated, copies, wanted_copies, .. } = send(request).await?;
        all = Appended { blocks, tokens, repeated: all.repeated && repeated, copies, wanted_copies };
    }
    Ok(all)
}

/// Returns whether an append is within the limits of one call.
pub fn is_one_step(append: &Append, max_keys: usize) -> Result<bool> {
    Ok(append.steps(max_keys)?.len() == 1)
}

/// Splits the token ids of an append as [`append_in_steps`] does.
pub fn token_pieces(append: &Append) -> Result<Vec<AppendedTokens>> {
    let content = |c: &ContentPart| Content { first: c.first_token, tokens: c.tokens, id: c.content_id.to_vec() };
    let piece = |step: Step| AppendedTokens {
        first: append.from_token.saturating_add(step.tokens.start as u64),
        ids: append.token_ids[step.tokens].to_vec(),
        content: append.content[step.content].iter().map(content).collect(),
    };
    Ok(append.steps(append.keys.len())?.into_iter().filter(|step| !step.tokens.is_empty()).map(piece).collect())
}

/// The data of one call.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Step {
    keys: Range<usize>,
    tokens: Range<usize>,
    content: Range<usize>,
}

impl Append {
    /// Splits the append into calls with at most `max_keys` keys. Token ids come first, so there are never fewer tokens
    /// than blocks need. Content parts are not split. Returns at least one step.
    fn steps(&self, max_keys: usize) -> Result<Vec<Step>> {
        let mut steps = Vec::new();
        let (mut token, mut content) = (0, 0);
        while token < self.token_ids.len() {
            let (tokens, parts) = self.cut(token, content)?;
            (token, content) = (tokens.end, parts.end);
            steps.push(Step { keys: 0..0, tokens, content: parts });
        }
        if content < self.content.len() {
            return Err(Error::new(ErrorKind::InvalidArgument, "the content is outside of the appended tokens"));
        }
        let mut key = 0;
        while key < self.keys.len() || steps.is_empty() {
            let keys = key..self.keys.len().min(key + max_keys.max(1));
            key = keys.end;
            match steps.last_mut() {
                Some(last) if keys.start == 0 => last.keys = keys,
                _ => steps.push(Step {
                    keys,
                    tokens: self.token_ids.len()..self.token_ids.len(),
                    content: self.content.len()..self.content.len(),
                }),
            }
        }
        Ok(steps)
    }

    /// Returns the tokens of one call from `first` on, and the content parts from `part` on that start within them.
    fn cut(&self, first: usize, part: usize) -> Result<(Range<usize>, Range<usize>)> {
        let outside =
            || Error::new(ErrorKind::InvalidArgument, "the content is outside of the appended tokens, or out of order");
        let last = self.token_ids.len();
        let mut end = last.min(first + TOKENS_PER_CALL);
        let mut parts = part..part;
        for (i, content) in self.content.iter().enumerate().skip(part) {
            let offset = content.first_token.checked_sub(self.from_token).ok_or_else(outside)?;
            let begins = usize::try_from(offset).map_err(|_| outside())?;
            let ends = begins.saturating_add(content.tokens as usize);
            if begins < first || ends > last {
                return Err(outside());
            }
            if begins >= end {
                break;
            }
            if i - part == CONTENT_PER_CALL || ends > end {
                // Leave the part for the next call, unless this call has nothing else.
                if begins > first {
                    end = begins;
                    break;
                }
                end = ends.max(end);
            }
            parts.end = i + 1;
        }
        Ok((first..end, parts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn append(keys: usize, tokens: usize, content: &[(u64, u32)]) -> Append {
        let part = |&(first, tokens): &(u64, u32)| ContentPart {
            first_token: 7 + first,
            tokens,
            content_id: Bytes::from_static(b"image"),
        };
        Append {
            from_block: 3,
            keys: vec![Bytes::from_static(b"k"); keys],
            from_token: 7,
            token_ids: vec![1; tokens],
            content: content.iter().map(part).collect(),
        }
    }

    #[test]
    fn a_small_append_is_one_call() {
        let step = |keys, tokens, content| vec![Step { keys, tokens, content }];
        assert_eq!(append(2, 40, &[(3, 5)]).steps(256).unwrap(), step(0..2, 0..40, 0..1));
        assert_eq!(append(0, 0, &[]).steps(256).unwrap(), step(0..0, 0..0, 0..0));
        assert_eq!(append(0, 5, &[]).steps(256).unwrap(), step(0..0, 0..5, 0..0));
    }

    #[test]
    fn content_outside_of_the_tokens_is_refused() {
        assert!(append(1, 0, &[(0, 1)]).steps(256).is_err());
        assert!(append(1, 10, &[(8, 3)]).steps(256).is_err());
        assert!(append(1, 10, &[(5, 1), (2, 1)]).steps(256).is_ok(), "order within one call is the server's to judge");
        let before = Append {
            content: vec![ContentPart { first_token: 6, ..append(0, 9, &[(0, 1)]).content[0].clone() }],
            ..append(0, 9, &[])
        };
        assert!(before.steps(256).is_err());
    }

    proptest! {
        #[test]
        fn every_key_token_and_part_goes_once_and_no_part_is_cut(
            keys in 0usize..1000,
            spans in proptest::collection::vec((0u64..9000, 1u32..9000), 0..40),
            max_keys in 1usize..300,
        ) {
            let mut at = 0;
            let content: Vec<_> = spans.iter().map(|&(gap, n)| {
                let part = (at + gap, n);
                at = part.0 + u64::from(n);
                part
            }).collect();
            let append = append(keys, at as usize + 10, &content);
            let steps = append.steps(max_keys).unwrap();
            let (mut key, mut token, mut part) = (0, 0, 0);
            for step in &steps {
                prop_assert_eq!((step.keys.start.min(key), step.tokens.start, step.content.start), (step.keys.start, token, part));
                prop_assert!(step.keys.is_empty() || step.keys.start == key);
                prop_assert!(step.keys.len() <= max_keys);
                for i in step.content.clone() {
                    let (first, n) = content[i];
                    prop_assert!(first >= step.tokens.start as u64 && first + u64::from(n) <= step.tokens.end as u64);
                }
                key = key.max(step.keys.end);
                token = step.tokens.end;
                part = step.content.end;
                prop_assert!(key == 0 || token == append.token_ids.len(), "token ids go first");
            }
            prop_assert_eq!((key, token, part), (keys, append.token_ids.len(), content.len()));
        }
    }
}
