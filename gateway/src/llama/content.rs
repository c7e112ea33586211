//! What a slot contains, and how much of a prompt the engine would take from it.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::format::state::{Checkpoint, Dissection};
use super::traits::{Swaps, Traits};

/// The engine makes a checkpoint this many tokens before the end of a prompt, which many templates write differently in the next turn.
pub const OPENING_TOKENS: usize = 4;
/// The engine rounds the cells for a window up to a multiple of this.
const MIN_WINDOW_CELLS: usize = 256;
const MAX_PLACES: usize = 256;

pub fn common_length(a: &[u32], b: &[u32]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

#[derive(Clone, Default)]
pub struct Content {
    pub tokens: Arc<[u32]>,
    /// At most this many tokens follow, which the gateway has not seen.
    pub unseen: usize,
    /// From this token on, the KV cache is not that of the token ids.
    pub spoiled_from: Option<usize>,
    /// The slot has no state before this token but its checkpoints, because it was loaded there.
    pub floor: usize,
    /// Where hidden checkpoints can be, in ascending order.
    pub places: Vec<RangeInclusive<usize>>,
    /// The first position of the window in the slot's file.
    pub window_first: usize,
    pub checkpoints: Vec<Checkpoint>,
}

/// Bounds of the number of tokens that the engine does not compute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reuse {
    pub least: usize,
    pub most: usize,
}

impl Reuse {
    pub fn exactly(tokens: usize) -> Self {
        Self { least: tokens, most: tokens }
    }
}

impl Content {
    /// Takes over what a file shows, and keeps what is known of its past.
    pub fn showing(self, saved: &Dissection) -> Self {
        Self {
            tokens: saved.file.tokens.as_slice().into(),
            unseen: 0,
            window_first: saved.last.first,
            checkpoints: saved.checkpoints.iter().map(|(checkpoint, _)| *checkpoint).collect(),
            ..self
        }
    }

    /// Returns the content after the engine has computed `tokens` from `cached` on.
    pub fn continued(
        &self,
        tokens: &[u32],
        cached: usize,
        places: impl Iterator<Item = RangeInclusive<usize>>,
    ) -> Self {
        let kept = self.places.iter().filter(|place| *place.start() <= cached);
        let floor = if cached == 0 { 0 } else { self.floor.min(cached + 1) };
        let mut next = Self { tokens: tokens.into(), floor, ..Self::default() };
        next.add_places(kept.map(|place| *place.start()..=cached.min(*place.end())).chain(places));
        next
    }

    pub fn add_places(&mut self, places: impl Iterator<Item = RangeInclusive<usize>>) {
        self.places.extend(places);
        self.places.sort_by_key(|place| (*place.end(), *place.start()));
        self.places.dedup();
        if let Some(excess) = self.places.len().checked_sub(MAX_PLACES) {
            self.places.drain(..excess);
            self.places[0] = 0..=*self.places[0].end();
        }
    }

    pub fn length(&self) -> usize {
        self.tokens.len() + self.unseen
    }

    /// Whether a prompt keeps so much of this content that the engine, with its default flags, does not look into its prompt cache.
    pub fn is_similar(&self, prompt: &[u32]) -> bool {
        5 * common_length(&self.tokens, prompt) >= 3 * self.length().max(prompt.len())
    }

    /// Whether a request for this slot can make the engine replace the content.
    pub fn may_be_swapped(&self, prompt: &[u32], swaps: Swaps) -> bool {
        let is_safe = swaps == Swaps::Never || (swaps == Swaps::IfDissimilar && self.is_similar(prompt));
        !is_safe && common_length(&self.tokens, prompt) < self.length().min(prompt.len())
    }

    /// Whether the engine may reuse this content for a prompt whose tokens the gateway does not know.
    pub fn suits_any_prompt(&self, traits: &Traits) -> bool {
        let has_gap = traits.cuts_blindly() && self.window_first > 0;
        traits.swaps == Swaps::Never && !has_gap && self.spoiled_from.is_none()
    }

    /// `None`: the engine could compute wrong tokens from this content, or abort.
    pub fn reuse(&self, prompt: &[u32], traits: &Traits) -> Option<Reuse> {
        let (matching, length) = (common_length(&self.tokens, prompt), self.tokens.len());
        // The engine must compute the last token, to get its logits.
        let common = matching.min(prompt.len().saturating_sub(1));
        if self.spoiled_from.is_some_and(|spoiled| spoiled < common) {
            return None;
        }
        if !traits.has_state() || common == 0 {
            return Some(Reuse::exactly(common));
        }
        let newest_hidden = self.places.last().filter(|_| traits.hides_checkpoints()).map(|place| *place.end());
        let newest_hidden = newest_hidden.filter(|place| *place <= common).unwrap_or(0);
        let Some(window) = traits.window else {
            let is_at_a_state = matching == length || self.places.iter().any(|place| place.contains(&matching));
            let places = self.places.iter().filter(|place| *place.start() <= common);
            return match traits.hides_checkpoints() {
                _ if common == length => Some(Reuse::exactly(common)),
                // Older builds abort if a prompt ends exactly at a recurrent state.
                _ if matching > common && is_at_a_state && self.checkpoints.is_empty() => None,
                true => {
                    let most = places.map(|place| common.min(*place.end())).max().unwrap_or(0);
                    Some(Reuse { least: newest_hidden, most })
                }
                false => {
                    let checkpoint = self.checkpoints.iter().rfind(|checkpoint| checkpoint.tokens <= common);
                    Some(Reuse::exactly(checkpoint.map_or(0, |checkpoint| checkpoint.tokens)))
                }
            };
        };
        let size = window.size.unwrap_or(length - self.window_first);
        let is_in_file = common == length || common > self.window_first + size;
        let is_above_floor = common >= self.floor;
        if window.is_cut_blindly {
            let is_covered = self.window_first == 0 || is_in_file || (window.is_trimmed && is_above_floor);
            return is_covered.then_some(Reuse::exactly(common));
        }
        if !window.is_trimmed || traits.hides_checkpoints() {
            let may_return = traits.hides_checkpoints() && (is_above_floor || self.window_first == 0);
            let unsure = Reuse { least: newest_hidden, most: if may_return { common } else { 0 } };
            return Some(if is_in_file { Reuse::exactly(common) } else { unsure });
        }
        // The file shows less than the slot has, but each checkpoint tells how far back the cells went at its time.
        let oldest = self.checkpoints.last().map_or(0, |checkpoint| checkpoint.oldest);
        let cells = self.checkpoints.iter().filter(|each| each.newest < each.tokens);
        let cells = cells.map(|each| each.tokens - each.oldest).fold(MIN_WINDOW_CELLS.max(size + 1), usize::max);
        let may_be_covered = is_above_floor && oldest + size < common;
        if may_be_covered && length - common + size < cells {
            return Some(Reuse::exactly(common));
        }
        let fits = |each: &&Checkpoint| each.newest <= matching && (each.oldest == 0 || each.oldest + size < common);
        let least = match self.checkpoints.iter().rfind(fits) {
            Some(checkpoint) if checkpoint.is_incomplete => return None,
            checkpoint => checkpoint.map_or(0, |checkpoint| checkpoint.newest.min(common)),
        };
        Some(Reuse { least, most: if may_be_covered { common } else { least } })
    }
}
