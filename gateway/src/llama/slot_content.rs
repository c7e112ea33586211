//! Predicts how many tokens of a prompt the engine would reuse from a slot.
//!
//! A restore replaces the slot, so it pays only if it beats the engine's own hit. With full attention, that hit is the
//! common prefix. With a sliding window or recurrent layers, it depends on the checkpoints to which the engine can roll
//! back. Some builds do not reveal those, which is why the prediction has a lower and an upper bound.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::behavior::{Behavior, Checkpoints, Swaps};
use super::format::state::{Checkpoint, ParsedSlot};

/// The engine makes a checkpoint this many tokens before the end of a prompt, which many templates write differently in the next turn.
pub const OPENING_TOKENS: usize = 4;
/// The engine rounds the cells for a window up to a multiple of this.
const MIN_WINDOW_CELLS: usize = 256;
/// Builds that hide their checkpoints keep this many by default, at least so far apart, and one for every so many tokens of a prompt.
const MAX_CHECKPOINTS: usize = 32;
pub const CHECKPOINT_SPACING: usize = 64;
const CHECKPOINT_EVERY: usize = 8192;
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
    /// The checkpoints in the slot's file, or else those that the engine has probably made.
    pub checkpoints: Vec<Checkpoint>,
    /// The gateway has not watched the engine compute these tokens, so any of them can have a hidden checkpoint.
    pub unobserved_below: usize,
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

/// The cells that the windows of other slots occupy during a request.
#[derive(Clone, Copy, Default)]
pub struct OccupiedCells {
    pub least: usize,
    pub most: usize,
}

/// What decides where the engine makes hidden checkpoints, and how large they are.
#[derive(Clone, Copy, Default)]
pub struct CheckpointLimits {
    /// The engine's `--ubatch-size`.
    pub batch: usize,
    pub occupied_cells: OccupiedCells,
}

impl CheckpointLimits {
    fn window_cells(self, size: usize, behavior: &Behavior) -> usize {
        (size * behavior.unified_slots + self.batch).next_multiple_of(MIN_WINDOW_CELLS)
    }
}

impl Content {
    /// Takes over what a file shows, and keeps what is known of its past.
    pub fn showing(self, saved: &ParsedSlot, behavior: &Behavior) -> Self {
        let shown: Vec<_> = saved.checkpoints.iter().map(|(checkpoint, _)| *checkpoint).collect();
        Self {
            tokens: saved.file.tokens.as_slice().into(),
            unseen: 0,
            window_first: saved.last.first,
            checkpoints: if shown.is_empty() && behavior.hides_checkpoints() { self.checkpoints } else { shown },
            ..self
        }
    }

    /// Returns the content after the engine has computed `tokens` from `cached` on.
    pub fn continued(&self, tokens: &[u32], cached: usize) -> Self {
        // The engine keeps a checkpoint whose last position is the first one that it computes.
        let places = self.places.iter().filter(|place| *place.start() <= cached + 1);
        Self {
            tokens: tokens.into(),
            floor: if cached == 0 { 0 } else { self.floor.min(cached + 1) },
            places: places.map(|place| *place.start()..=(cached + 1).min(*place.end())).collect(),
            checkpoints: self.checkpoints.iter().filter(|each| each.newest <= cached).copied().collect(),
            unobserved_below: self.unobserved_below.min(cached),
            ..Self::default()
        }
    }

    /// Adds the hidden checkpoints of a prompt of `length` tokens, whose batches began at `starts`. A wrong guess costs only hits.
    pub fn infer_checkpoints(
        &mut self,
        starts: &[usize],
        length: usize,
        limits: CheckpointLimits,
        behavior: &Behavior,
    ) {
        let ends = starts.iter().copied().skip(1).chain([length]);
        for (start, end) in starts.iter().copied().zip(ends).filter(|_| behavior.hides_checkpoints()) {
            let last = self.checkpoints.last().map(|last| last.tokens);
            let is_due = length < end + limits.batch || start >= last.unwrap_or(0) + CHECKPOINT_EVERY;
            if is_due && end >= CHECKPOINT_SPACING && start > last.map_or(0, |last| last + CHECKPOINT_SPACING) {
                let oldest = behavior.window.map_or(start - 1, |window| {
                    let size = window.size.unwrap_or(start);
                    let cells = limits.window_cells(size, behavior).saturating_sub(limits.occupied_cells.least);
                    start.saturating_sub(cells).max(self.floor.saturating_sub(size + 1))
                });
                self.checkpoints.push(Checkpoint { tokens: start, oldest, newest: start - 1, is_incomplete: false });
            }
        }
        let limit = if behavior.keeps_one_checkpoint { 1 } else { MAX_CHECKPOINTS };
        self.checkpoints.drain(..self.checkpoints.len().saturating_sub(limit));
    }

    /// Adds the hidden checkpoints of a request that has not reported its batches.
    pub fn infer_request(&mut self, cached: usize, length: usize, limits: CheckpointLimits, behavior: &Behavior) {
        let starts =
            [length, OPENING_TOKENS + limits.batch, OPENING_TOKENS].map(|rest| length.saturating_sub(rest).max(cached));
        self.infer_checkpoints(&starts, length, limits, behavior);
    }

    pub fn may_have_checkpoint(&self, tokens: usize) -> bool {
        self.places.iter().any(|place| place.contains(&tokens))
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

    /// Whether the engine may reuse this content for a request of which the gateway knows only that its prompts have this `opening`.
    pub fn suits_unknown_prompt(&self, opening: &[u32], behavior: &Behavior) -> bool {
        let is_continued = self.unseen == 0 && !self.tokens.is_empty() && opening.starts_with(&self.tokens);
        let has_gap = behavior.cuts_blindly()
            && self.window_first > 0
            && self.reuse(opening, behavior).is_none_or(|reuse| reuse.most == 0);
        self.spoiled_from.is_none() && (is_continued || (behavior.swaps == Swaps::Never && !has_gap))
    }

    /// Whether the engine may return to a checkpoint for which the other slots leave too few cells. It would abort.
    pub fn may_overflow(&self, prompt: &[u32], limits: CheckpointLimits, behavior: &Behavior) -> bool {
        let size = behavior.window.and_then(|window| window.size).filter(|_| behavior.hides_checkpoints());
        let Some(size) = size else { return false };
        let common = common_length(&self.tokens, prompt);
        let cells = limits.window_cells(size, behavior);
        let checkpoint = self.checkpoints.iter().rfind(|each| each.reaches_back(common, size));
        let needed = checkpoint.map_or(self.unobserved_below, |each| each.tokens - each.oldest).min(cells);
        (1..self.tokens.len()).contains(&common)
            && common <= self.window_first + size
            && needed + limits.occupied_cells.most > cells
    }

    /// `None`: the engine could compute wrong tokens from this content, or abort.
    pub fn reuse(&self, prompt: &[u32], behavior: &Behavior) -> Option<Reuse> {
        let matching = common_length(&self.tokens, prompt);
        let length = self.tokens.len();
        // The engine must compute the last token, to get its logits.
        let common = matching.min(prompt.len().saturating_sub(1));
        if self.spoiled_from.is_some_and(|spoiled| spoiled < common) {
            return None;
        }
        if !behavior.has_state() || common == 0 {
            return Some(Reuse::exactly(common));
        }
        // Of hidden checkpoints, only the newest one is sure to be kept.
        let from_checkpoint = |index: Option<usize>, resumed: fn(&Checkpoint) -> usize| {
            let hit = index.map_or(0, |index| resumed(&self.checkpoints[index]).min(common));
            let least = if index == self.checkpoints.len().checked_sub(1) { hit } else { 0 };
            match behavior.hides_checkpoints() {
                true => Reuse { least, most: hit.max(self.unobserved_below.min(common)) },
                false => Reuse::exactly(hit),
            }
        };
        let Some(window) = behavior.window else {
            if common == length {
                return Some(Reuse::exactly(common));
            }
            // Older builds abort if a prompt ends exactly at a recurrent state.
            let is_at_a_state = matching == length || self.may_have_checkpoint(matching);
            let may_abort = matching > common && is_at_a_state && behavior.checkpoints != Checkpoints::Visible;
            let index = self.checkpoints.iter().rposition(|checkpoint| checkpoint.tokens <= common);
            return (!may_abort).then(|| from_checkpoint(index, |checkpoint| checkpoint.tokens));
        };
        let size = window.size.unwrap_or(length - self.window_first);
        let is_in_file = common == length || common > self.window_first + size;
        let is_above_floor = common >= self.floor;
        if window.is_cut_blindly {
            let is_covered = self.window_first == 0 || is_in_file || (window.is_trimmed && is_above_floor);
            return is_covered.then_some(Reuse::exactly(common));
        }
        if !window.is_trimmed {
            // These builds look for the window before they give up the last token of a prompt.
            let index = self.checkpoints.iter().rposition(|each| each.reaches_back(matching, size));
            let is_kept = is_in_file || matching > self.window_first + size;
            let reuse = if is_kept { Reuse::exactly(common) } else { from_checkpoint(index, |each| each.newest) };
            // Only restores reveal the size of a window.
            return Some(if behavior.restore_error.is_some() { Reuse { most: common, ..reuse } } else { reuse });
        }
        // The file shows less than the slot has, but each checkpoint tells how far back the cells went at its time.
        let oldest = self.checkpoints.last().map_or(0, |checkpoint| checkpoint.oldest);
        let cells = self.checkpoints.iter().filter(|each| each.newest < each.tokens);
        let cells = cells.map(|each| each.tokens - each.oldest).fold(MIN_WINDOW_CELLS.max(size + 1), usize::max);
        let may_be_covered = is_above_floor && oldest + size < common;
        if may_be_covered && length - common + size < cells {
            return Some(Reuse::exactly(common));
        }
        let fits = |each: &&Checkpoint| each.newest <= matching && each.reaches_back(common, size);
        let least = match self.checkpoints.iter().rfind(fits) {
            // For a prompt that ends within a checkpoint, the engine goes back one token further than its cells allow.
            Some(checkpoint) if checkpoint.is_incomplete || checkpoint.newest > common.max(size) => return None,
            checkpoint => checkpoint.map_or(0, |checkpoint| checkpoint.newest.min(common)),
        };
        Some(Reuse { least, most: if may_be_covered { common } else { least } })
    }
}
