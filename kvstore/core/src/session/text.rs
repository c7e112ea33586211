//! Format of a block of token ids.
//!
//! | at | size | field |
//! |----|------|-------|
//! |  0 | 1 | version, 1 |
//! |  1 | 3 | zeros |
//! |  4 | 4 | token ids, n |
//! | 8 | 8 | index of the first token in the session |
//! | 16 | 4 | content parts, m |
//! | 20 | 4 n | token ids |
//! | .. | m times | content: index of the first token 8, number of tokens 4, length of the id 1, the id |
//!
//! Sizes are in bytes, and numbers are little-endian. There is no checksum here, because blocks have their own.
//!
//! The block's key is the session's uid (8 bytes) and the SipHash-128 of these bytes under the store's secret. With encryption,
//! the number of the session's namespace (4 bytes) follows.

use crate::error::{Error, ErrorKind, Result};
use crate::versions::FormatVersions;

/// Maximum number of token ids in one block, and so in one append.
pub const MAX_TOKENS: usize = 1 << 18;
/// Maximum number of content parts in one block.
pub const MAX_CONTENT: usize = 1024;
/// Maximum length of a content id, in bytes.
pub const MAX_CONTENT_ID_BYTES: usize = 128;
/// Maximum size of a block of token ids, in bytes.
pub const MAX_TEXT_BYTES: usize = HEAD_BYTES + 4 * MAX_TOKENS + MAX_CONTENT * (13 + MAX_CONTENT_ID_BYTES);

const VERSIONS: FormatVersions<u32> = FormatVersions { name: "token ids", oldest: 1, current: 1 };
const HEAD_BYTES: usize = 20;

/// Content without token ids of its own, for example an image. It takes the place of some tokens of the session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Content {
    /// Index of its first token in the session.
    pub first: u64,
    /// Number of tokens whose place it takes.
    pub tokens: u32,
    /// The client's id of the content: 1 to [`MAX_CONTENT_ID_BYTES`] bytes.
    pub id: Vec<u8>,
}

/// Token ids and content of one append.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppendedTokens {
    /// Index of the first token in the session.
    pub first: u64,
    /// The token ids, in order.
    pub ids: Vec<u32>,
    /// The content parts, in order of their first tokens. All are within the token ids.
    pub content: Vec<Content>,
}

impl AppendedTokens {
    /// Checks the limits, and the order of the content.
    ///
    /// # Errors
    /// `TooLarge`, `InvalidArgument`.
    pub fn check(&self) -> Result<()> {
        if self.ids.len() > MAX_TOKENS || self.content.len() > MAX_CONTENT {
            return Err(Error::new(
                ErrorKind::TooLarge,
                "the append has too many token ids or content parts; split it",
            )
            .with("tokens", self.ids.len())
            .with("max_tokens", MAX_TOKENS)
            .with("content", self.content.len())
            .with("max_content", MAX_CONTENT));
        }
        let end = self.first.checked_add(self.ids.len() as u64);
        let within = |c: &Content| {
            let ends = c.first.checked_add(u64::from(c.tokens));
            c.first >= self.first && ends.zip(end).is_some_and(|(ends, end)| ends <= end)
        };
        let fits = |c: &Content| (1..=MAX_CONTENT_ID_BYTES).contains(&c.id.len()) && within(c);
        if !self.content.iter().all(fits) || !self.content.is_sorted_by_key(|c| c.first) {
            return Err(Error::new(
                ErrorKind::InvalidArgument,
                "content must be in order and within the token ids of its append, and its id must have 1 to 128 bytes",
            ));
        }
        Ok(())
    }

    /// Returns the bytes of the block. Call [`Self::check`] first.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEAD_BYTES + 4 * self.ids.len());
        out.extend(VERSIONS.current.to_le_bytes());
        out.extend((self.ids.len() as u32).to_le_bytes());
        out.extend(self.first.to_le_bytes());
        out.extend((self.content.len() as u32).to_le_bytes());
        out.extend(self.ids.iter().flat_map(|id| id.to_le_bytes()));
        for c in &self.content {
            out.extend(c.first.to_le_bytes());
            out.extend(c.tokens.to_le_bytes());
            out.push(c.id.len() as u8);
            out.extend(&c.id);
        }
        out
    }

    /// Reads a block.
    ///
    /// # Errors
    /// `Corrupt` if the bytes are not a valid block.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let tokens = Self::read(bytes).ok_or_else(|| Error::new(ErrorKind::Corrupt, "invalid block of token ids"))?;
        tokens.check().map_err(|_| Error::new(ErrorKind::Corrupt, "a block of token ids is not consistent"))?;
        Ok(tokens)
    }

    fn read(mut at: &[u8]) -> Option<Self> {
        let at = &mut at;
        let version = u32::from_le_bytes(take(at)?);
        let count = u32::from_le_bytes(take(at)?) as usize;
        let first = u64::from_le_bytes(take(at)?);
        let content_count = u32::from_le_bytes(take(at)?) as usize;
        if !VERSIONS.includes(version) || count > MAX_TOKENS || content_count > MAX_CONTENT || at.len() / 4 < count {
            return None;
        }
        let ids = (0..count).map(|_| Some(u32::from_le_bytes(take(at)?))).collect::<Option<_>>()?;
        let mut content = Vec::new();
        for _ in 0..content_count {
            let (first, tokens) = (u64::from_le_bytes(take(at)?), u32::from_le_bytes(take(at)?));
            let [len] = take::<1>(at)?;
            let (id, rest) = at.split_at_checked(usize::from(len))?;
            *at = rest;
            content.push(Content { first, tokens, id: id.to_vec() });
        }
        at.is_empty().then_some(Self { first, ids, content })
    }
}

fn take<const N: usize>(at: &mut &[u8]) -> Option<[u8; N]> {
    let (now, rest) = at.split_first_chunk::<N>()?;
    *at = rest;
    Some(*now)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_block_reads_back_as_it_was_written(first in 0..u64::MAX / 2, ids in proptest::collection::vec(any::<u32>(), 1..200), parts in proptest::collection::vec((0..200u64, 0..9u32, 1..20usize), 0..5)) {
            let mut content: Vec<_> = parts
                .into_iter()
                .map(|(at, tokens, len)| {
                    let at = at % ids.len() as u64;
                    let tokens = tokens.min((ids.len() as u64 - at) as u32);
                    Content { first: first + at, tokens, id: vec![7; len] }
                })
                .collect();
            content.sort_by_key(|c| c.first);
            let tokens = AppendedTokens { first, ids, content };
            tokens.check().unwrap();
            prop_assert_eq!(AppendedTokens::decode(&tokens.encode()).unwrap(), tokens);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = AppendedTokens::decode(&bytes);
        }
    }

    #[test]
    fn content_outside_of_its_tokens_is_refused() {
        let tokens = |first| AppendedTokens {
            first: 10,
            ids: vec![1, 2],
            content: vec![Content { first, tokens: 2, id: vec![1] }],
        };
        assert!(tokens(10).check().is_ok());
        assert!(tokens(9).check().is_err() && tokens(11).check().is_err() && tokens(u64::MAX).check().is_err());
    }
}
