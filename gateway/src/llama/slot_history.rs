//! Remembers what the slots of one engine process have contained.
//!
//! The engine moves displaced prompts to a cache in RAM, from which they can return to any slot. The gateway recognizes
//! them by their token ids, and thereby knows which tenant owns them and where their checkpoints are.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::slot_content::{Content, common_length};

const MAX_ENTRIES: usize = 1024;
const MAX_TOKENS: usize = 4 << 20;

struct HistoryEntry {
    owner: u128,
    content: Content,
    /// Cancelled once KVKeep has the content, or will not get it.
    storing: CancellationToken,
}

impl HistoryEntry {
    fn shared(&self, prompt: &[u32]) -> usize {
        common_length(&self.content.tokens, prompt).min(self.content.spoiled_from.unwrap_or(usize::MAX))
    }
}

#[derive(Default)]
pub struct SlotHistory(Mutex<VecDeque<HistoryEntry>>);

impl SlotHistory {
    /// The content counts as being stored until the result is dropped.
    pub fn add(&self, owner: u128, mut content: Content) -> DropGuard {
        let mut entries = self.0.lock();
        let ids = content.tokens.clone();
        // The engine may have kept either of two contents with the same tokens.
        for duplicate in entries.iter_mut().filter(|entry| entry.content.tokens == ids) {
            content.add_places(duplicate.content.places.iter().cloned());
            content.spoiled_from = content.spoiled_from.or(duplicate.content.spoiled_from);
            duplicate.content = content.clone();
        }
        entries.retain(|entry| entry.owner != owner || entry.content.tokens != ids);
        let storing = CancellationToken::new();
        entries.push_front(HistoryEntry { owner, content, storing: storing.clone() });
        entries.truncate(MAX_ENTRIES);
        let mut tokens = 0;
        entries.retain(|entry| {
            tokens += entry.content.tokens.len();
            tokens <= MAX_TOKENS
        });
        storing.drop_guard()
    }

    /// Returns the content with exactly these tokens and its owner, who is `preferred` if possible.
    pub fn recognize(&self, tokens: &[u32], preferred: u128) -> Option<(u128, Content)> {
        let entries = self.0.lock();
        let equal = entries.iter().filter(|entry| *entry.content.tokens == *tokens);
        equal.max_by_key(|entry| entry.owner == preferred).map(|entry| (entry.owner, entry.content.clone()))
    }

    /// Returns the owner's newest content among those that share most tokens with a prompt, and their number.
    pub fn closest(&self, owner: u128, prompt: &[u32]) -> Option<(usize, Content)> {
        let entries = self.0.lock();
        let own = entries.iter().rev().filter(|entry| entry.owner == owner);
        let best = own.map(|entry| (entry.shared(prompt), entry)).max_by_key(|(shared, _)| *shared);
        best.map(|(shared, entry)| (shared, entry.content.clone()))
    }

    /// Waits for the saves of the owner's contents that share more than `beyond` tokens with a prompt.
    pub async fn stored(&self, owner: u128, prompt: &[u32], beyond: usize) {
        let matters =
            |it: &&HistoryEntry| it.owner == owner && !it.storing.is_cancelled() && it.shared(prompt) > beyond;
        let open: Vec<_> = self.0.lock().iter().filter(matters).map(|entry| entry.storing.clone()).collect();
        for storing in open {
            storing.cancelled().await;
        }
    }

    pub fn any(&self, matches: impl Fn(&Content) -> bool) -> bool {
        self.0.lock().iter().any(|entry| matches(&entry.content))
    }
}
