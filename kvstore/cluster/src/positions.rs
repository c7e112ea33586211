//! The blocks that nodes advertise. A node advertises every block as long as their number is within its limit. Beyond that, it
//! advertises the first block of a prefix and every block in which the prefix passes a multiple of some power of two tokens, at
//! most 512. The blocks between two advertised ones are found through the later one.

use std::collections::HashSet;

use kvkeep_core::Digest;

/// Largest number of tokens between two advertised blocks of a prefix.
pub const ADVERTISE_EVERY_TOKENS: u64 = 512;

/// The first 8 bytes of the digest of a block. They stand for the whole prefix that ends with this block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PrefixHash(pub u64);

impl PrefixHash {
    /// What a node advertises if it has a successor of this block, but not the block.
    #[must_use]
    pub fn continued(self) -> Self {
        Self(!self.0)
    }
}

impl From<&Digest> for PrefixHash {
    fn from(digest: &Digest) -> Self {
        Self(digest.as_table_hash())
    }
}

/// The distance between the blocks that a node advertises. Those of a wider spacing are among those of a narrower one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Spacing(u8);

impl Spacing {
    /// Every node advertises the blocks of this spacing.
    pub const WIDEST: Self = Self(ADVERTISE_EVERY_TOKENS.ilog2() as u8);

    /// The widest spacing at which the block with this index in its prefix is advertised.
    pub fn of(index: u32, tokens_per_block: u32) -> Self {
        let (begin, tokens) = (u64::from(index) * u64::from(tokens_per_block), u64::from(tokens_per_block.max(1)));
        if index == 0 { Self::WIDEST } else { Self((begin ^ (begin + tokens)).ilog2() as u8).min(Self::WIDEST) }
    }

    /// The next spacing with fewer blocks.
    pub fn wider(self) -> Option<Self> {
        (self < Self::WIDEST).then_some(Self(self.0 + 1))
    }
}

/// Whether every node advertises the block with this index in its prefix.
pub fn is_advertised(index: u32, tokens_per_block: u32) -> bool {
    Spacing::of(index, tokens_per_block) == Spacing::WIDEST
}

/// The largest distance between two advertised blocks of a prefix, in blocks.
pub fn max_gap(tokens_per_block: u32) -> usize {
    ADVERTISE_EVERY_TOKENS.div_ceil(u64::from(tokens_per_block.max(1))) as usize
}

/// Collects the blocks of a node, and keeps those of the narrowest spacing at which they fit into a limit.
pub struct BlockSample {
    limit: usize,
    spacing: Spacing,
    blocks: Vec<(PrefixHash, Spacing)>,
}

impl BlockSample {
    /// An empty sample of at most `limit` blocks. At the widest spacing, it can have more.
    pub fn new(limit: usize) -> Self {
        Self { limit, spacing: Spacing::default(), blocks: Vec::new() }
    }

    /// Adds a block with its [`Spacing::of`].
    pub fn add(&mut self, prefix: PrefixHash, spacing: Spacing) {
        if spacing >= self.spacing {
            self.blocks.push((prefix, spacing));
        }
        while self.blocks.len() > self.limit
            && let Some(wider) = self.spacing.wider()
        {
            self.spacing = wider;
            self.blocks.retain(|(_, spacing)| *spacing >= wider);
        }
    }

    /// The spacing, and its blocks.
    pub fn finish(self) -> (Spacing, HashSet<PrefixHash>) {
        (self.spacing, self.blocks.into_iter().map(|(prefix, _)| prefix).collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Nodes of release 0.2 look for exactly these blocks.
        #[test]
        fn every_node_advertises_the_blocks_that_pass_a_multiple_of_512_tokens(index in 0..3000u32, tokens in 1..3000u32) {
            let passes = index * tokens / 512 != (index + 1) * tokens / 512;
            prop_assert_eq!(is_advertised(index, tokens), index == 0 || passes);
            prop_assert!((index..).take(max_gap(tokens)).any(|index| is_advertised(index, tokens)));
        }
    }

    #[test]
    fn a_node_advertises_as_many_blocks_as_its_limit_allows() {
        let advertised = |limit| {
            let mut sample = BlockSample::new(limit);
            (0..64).for_each(|index| sample.add(PrefixHash(index.into()), Spacing::of(index, 16)));
            let mut indexes = Vec::from_iter(sample.finish().1.into_iter().map(|prefix| prefix.0));
            indexes.sort_unstable();
            indexes
        };
        assert_eq!(advertised(64), Vec::from_iter(0..64));
        assert_eq!(advertised(63).len(), 33);
        assert_eq!(advertised(8), [0, 15, 31, 47, 63]);
        assert_eq!(advertised(1), [0, 31, 63]);
    }
}
