//! Token ids in the short form of transcripts.py.

use serde::Deserialize;

pub const TOKENS_PER_BLOCK: u64 = 8;

/// The label of each turn, and the position at which it ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
pub struct Tokens(pub Vec<(i64, u64)>);

impl Tokens {
    pub fn len(&self) -> u64 {
        self.0.last().map_or(0, |turn| turn.1)
    }

    pub fn label_at(&self, position: u64) -> Option<i64> {
        self.0.iter().find(|turn| position < turn.1).map(|turn| turn.0)
    }

    pub fn first(&self, count: u64) -> Self {
        let turns = if count == 0 { 0 } else { 1 + self.0.partition_point(|turn| turn.1 < count) };
        Self(self.0.iter().take(turns).map(|&(label, end)| (label, end.min(count))).collect())
    }

    pub fn common_length(&self, other: &Self) -> u64 {
        let mut length = 0;
        for (ours, theirs) in self.0.iter().zip(&other.0).take_while(|(ours, theirs)| ours.0 == theirs.0) {
            length = ours.1.min(theirs.1);
            if ours != theirs {
                break;
            }
        }
        length
    }

    pub fn starts_with(&self, other: &Self) -> bool {
        self.common_length(other) == other.len()
    }
}
