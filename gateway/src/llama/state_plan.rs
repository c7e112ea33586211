//! Chooses the positions in a prompt at which the model's state is stored.
//!
//! A model with a sliding window or recurrent layers can resume only where its state was saved, and states are too
//! large to save at every token. The gateway therefore picks the positions at which later prompts are likely to branch.
//! Where the engine would not keep such a state by itself, the gateway adds a *stop*: it prefills the prompt only up to
//! there, and saves the slot.
//!
//! | state | serves | stored if it lies this far beyond the former one |
//! |---|---|---|
//! | after the answer | the next turn | always |
//! | 4 tokens before the answer | regenerated answers, and templates that remove the reasoning | 32 tokens. If the engine must stop there, the prompt needs 256 new tokens |
//! | after the system messages | new conversations | 256 tokens |
//! | up to 32 tokens before two prompts branch | the third question on a document | 32 tokens |
//! | the hit of a slot that a stop or the restore of a window could displace | later edits | always |
//!
//! - The engine cannot go back before a restored state, so an earlier edit continues from an earlier state. With
//!   `--swa-full`, the engine would try and compute wrong tokens, in build 11549 also after a swap from its RAM. The
//!   gateway prevents both.
//! - Build 11549 saves only the last window. If it still holds the first question, the state therefore lies exactly
//!   where the second one branches, and misses a third that branches earlier.
//! - With `--ctx-checkpoints 0`, build 11549 does not continue a conversation that is shorter than its window.
//!
//! In these cases, a request can compute more than with the engine alone, or miss a state:
//!
//! | case | cost |
//! |---|---|
//! | an edit before a restored state | about the tokens that the restore has saved, or the hit of the window that it has replaced |
//! | a restore over another conversation in build 9222, or a branch of a window in build 11549 | one token |
//! | a tenant's edit within the first window in build 11549 | up to 5 tokens |
//! | a stop or a restore moves a checkpoint of build 9222 | up to 68 tokens |
//! | a stop skips a checkpoint of `--checkpoint-every-n-tokens`, or in build 11549 of a `--ubatch-size` that no stop has shown yet | the hit of that checkpoint |
//! | in build 9222, a prompt ends where a recurrent checkpoint may be, which would abort the engine | the hit of the slot, unless a state is stored |
//! | with LoRA adapters, a prompt that another client has sent to the engine | its hit |
//! | the checkpoints of a stop exceed `--ctx-checkpoints` | up to 32 tokens, or the whole hit for a request with several prompts |
//! | another `--slot-prompt-similarity`, which the engine does not report | the hit of the slot that the gateway has chosen instead |
//! | a branch within tokens that the gateway has not watched: several prompts, another client of the engine, or before its own restart | no state until they are computed again. Build 9222 may also leave a stored one unused |
//! | a request with several prompts or with media | the hit that a restore has replaced or would give. If the prompts take turns in one slot, only the last answer stays |

use std::collections::BTreeMap;

use super::behavior::{Behavior, Checkpoints};
use super::format::state::Checkpoint;
use super::keys::BLOCK_TOKENS;
use super::slot_content::{CheckpointLimits, Content, OPENING_TOKENS, Reuse, common_length};

/// A stop delays the answer, so where no prompt has branched yet, it must lie this many tokens after the former state.
pub const STATE_EVERY: usize = 256;
/// Two questions can begin with the same words, so the state for a third one lies this many tokens before their branch.
pub const BRANCH_MARGIN: usize = 24;
/// The text of a message begins at most this many tokens after the checkpoint that the engine makes for it.
const ROLE_TOKENS: usize = 8;

/// Positions in a prompt.
#[derive(Clone, Copy, Default)]
pub struct PromptPositions {
    /// The last stored state.
    pub stored: usize,
    /// The end of the stored blocks.
    pub blocks: usize,
    /// Where the prompt diverges from the closest one that the engine has had.
    pub branch: usize,
    /// Where the prompt diverges from the closest one whose slot the gateway has saved.
    pub watched: usize,
    /// The texts of the first and the last question.
    pub questions: [usize; 2],
    /// One batch before the end of the prompt.
    pub last_batch: usize,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct StatePlan {
    /// The lengths at which the engine stops, and whether the slot is saved there.
    pub stops: BTreeMap<usize, bool>,
    /// The lengths whose states are stored, from the next file that is saved.
    pub marks: Vec<usize>,
}

impl StatePlan {
    pub fn plan(prompt: &[u32], at: PromptPositions, content: &Content, reuse: Reuse, behavior: &Behavior) -> Self {
        let mut plan = Self::default();
        if behavior.checkpoints == Checkpoints::Essential {
            return plan;
        }
        let end = prompt.len().saturating_sub(OPENING_TOKENS);
        let common = common_length(&content.tokens, prompt);
        // Newer builds do not continue a window until it is full.
        let unfilled = behavior.window.filter(|window| window.is_trimmed).and_then(|window| window.size).unwrap_or(0);
        // A stop must not make the engine return to an earlier checkpoint.
        let can_stop = |length: usize| {
            let is_as_good = |there: Reuse| there.most + 1 >= reuse.most;
            // A window that has resumed from a checkpoint continues only beyond it.
            let ends_at_checkpoint = unfilled > 0
                && length == reuse.least + 1
                && content.checkpoints.iter().any(|checkpoint| checkpoint.tokens == length);
            (unfilled + 1..prompt.len()).contains(&length)
                && !ends_at_checkpoint
                && (length > common || content.reuse(&prompt[..length], behavior).is_some_and(is_as_good))
        };
        let is_free = |length: usize| length > reuse.most && can_stop(length);
        let is_visible = behavior.checkpoints == Checkpoints::Visible;
        let hides_states = behavior.hides_checkpoints() && behavior.window.is_none();

        let branch = at.branch.max(at.blocks);
        let mut former = at.stored;
        let marks = match at.branch == branch {
            _ if branch >= end => Vec::new(),
            true if branch <= at.stored + BLOCK_TOKENS => Vec::new(),
            true => vec![BLOCK_TOKENS.max(branch - BRANCH_MARGIN)],
            // The prompts part somewhere in the next block.
            false => vec![branch - BLOCK_TOKENS, branch],
        };
        for mark in marks.into_iter().filter(|mark| *mark > at.stored + 1) {
            let (mark, stop) = match behavior.window {
                // The checkpoint of this stop has the whole first window.
                _ if mark <= unfilled && reuse.most <= unfilled => {
                    (mark, is_visible.then_some(unfilled + OPENING_TOKENS))
                }
                _ if mark > reuse.most => (mark, Some(mark)),
                Some(window) if !window.is_trimmed => (mark, Some(reuse.most + 1)),
                Some(_) if reuse.most == common => {
                    plan.marks.push(mark);
                    // So short a batch begins with a checkpoint. Without one, the last token is computed again.
                    (common, Some(if is_visible { common + 2 } else { common }))
                }
                _ if is_visible => (branch.min(reuse.most + 1), None),
                _ => (reuse.most + 1, Some(reuse.most + 1).filter(|stop| *stop <= branch)),
            };
            plan.marks.push(mark);
            plan.stops.extend(stop.filter(|stop| can_stop(*stop)).map(|stop| (stop, true)));
            former = mark;
        }
        // The slot may still have the state of a branch that another request has passed.
        plan.marks
            .extend(Some(at.watched).filter(|mark| (at.stored + BLOCK_TOKENS..at.branch.min(end)).contains(mark)));
        // The checkpoints of stops can displace the one from which the engine resumes.
        if is_visible && !plan.stops.is_empty() && reuse.most < common {
            plan.marks.push(reuse.most + usize::from(behavior.window.is_some()));
        }
        for mark in [at.questions[0].min(end), end] {
            let distance = mark.saturating_sub(if mark < former { at.stored } else { former });
            let is_due = mark == end && distance + OPENING_TOKENS >= BLOCK_TOKENS;
            // The engine makes checkpoints at both, if it computes them as a part of the client's request.
            let needs_stop = !is_visible || plan.stops.range(mark..).next().is_some();
            // No later stop may fall on a hidden checkpoint, so the gateway must see the batches between which one is made.
            let is_split = hides_states && at.last_batch > reuse.most + OPENING_TOKENS;
            let is_worth = is_due && (branch >= end || end >= at.stored + STATE_EVERY || is_split);
            if needs_stop && (distance >= STATE_EVERY || is_worth) && is_free(mark) {
                plan.stops.insert(mark, true);
                former = former.max(mark);
            }
            plan.marks.extend((is_due || distance >= STATE_EVERY).then_some(mark));
        }
        // These stops leave the checkpoints that the engine would have made without the others.
        let last_stop = plan.stops.keys().max().copied().filter(|_| behavior.checkpoints != Checkpoints::None);
        let questions = at.questions.into_iter().filter(|_| is_visible).map(|length| (length, ROLE_TOKENS));
        for (length, lead) in questions.chain([(at.last_batch, OPENING_TOKENS)]) {
            let limit = last_stop.map_or(0, |stop| stop + lead);
            let is_kept = |each: &Checkpoint| (length.saturating_sub(lead)..=reuse.most + 1).contains(&each.tokens);
            if length < limit && is_free(length) && !content.checkpoints.iter().any(is_kept) {
                plan.stops.entry(length).or_insert(false);
            } else if (BLOCK_TOKENS..limit.min(unfilled + 1)).contains(&length) && is_free(unfilled + OPENING_TOKENS) {
                plan.stops.insert(unfilled + OPENING_TOKENS, true);
                plan.marks.push(length);
            }
        }
        if hides_states && !plan.stops.is_empty() {
            let limits = CheckpointLimits { batch: prompt.len() - at.last_batch, ..CheckpointLimits::default() };
            let before = content.continued(prompt, reuse.most);
            let wanted = Self::default().checkpoints(&before, reuse.most, limits, behavior);
            // A checkpoint keeps the engine from making another soon after it. A stop at the lost one may bring it back, or else stores it.
            loop {
                let made = plan.checkpoints(&before, reuse.most, limits, behavior);
                let is_lost = |at: &usize| !made.contains(at) && plan.stops.get(at) != Some(&true) && is_free(*at);
                let Some(lost) = wanted.iter().copied().find(is_lost) else { break };
                plan.stops.retain(|stop, is_saved| *is_saved || *stop != lost + OPENING_TOKENS);
                plan.stops.entry(lost).and_modify(|is_saved| *is_saved = true).or_insert(false);
            }
        }
        plan
    }

    /// Returns where the hidden checkpoints are after the engine has computed a content from `cached` on, with these stops.
    fn checkpoints(
        &self,
        content: &Content,
        mut cached: usize,
        limits: CheckpointLimits,
        behavior: &Behavior,
    ) -> Vec<usize> {
        let mut content = content.clone();
        for stop in self.stops.keys().copied().chain([content.length()]) {
            content.infer_request(cached, stop, limits, behavior);
            cached = stop;
        }
        content.checkpoints.iter().map(|checkpoint| checkpoint.tokens).collect()
    }
}
