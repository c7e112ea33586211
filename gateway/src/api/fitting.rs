//! Fits a conversation into the model's context, so that a request fails for its length only if what step 4 below leaves of its turn
//! cannot fit beside the leading instructions.
//!
//! A conversation consists of the *leading* instructions, which always stay, the *history*, and the *turn*, which the model is to answer.
//! An agent's *task* is the user's last message before a run of tool calls. It stays even if the beginning of that run is left out.
//! Only the engine knows what fits, so the gateway tries ever shorter prompts, until one fits and leaves *room* for the answer:
//!
//! 1. Shorten the history. If the request has a `compact_threshold`, a summary replaces it (*compaction*). Otherwise the items before a
//!    *cut* are left out (*truncation*).
//! 2. *Abridge* what had to stay, by removing the middle of long texts: a summary, an agent's task, and the calls that the turn answers.
//!    The next turn sees them whole again.
//! 3. Give up the room for the answer, and then the abridged texts.
//! 4. Treat the beginning of the turn as history, and start again. Truncation spares everything from the user's last message on, whereas
//!    compaction can also summarize the results of tools that follow that message.
//!
//! This file compacts only if a prompt does not fit. The threshold itself is checked in `draft.rs`, which adds a summary after an answer
//! if the prompt and that answer together have reached it.
//!
//! Here an agent sends the result of a call, and truncation makes these attempts (`#` whole, `~` abridged, `.` a placeholder):
//!
//! ```text
//!                  leading  history                                         turn
//! item             0 system 1 user 2 answer 3 user 4 answer 5 user 6 call   7 result
//! cut 0            #        #      #        #      #        #      #        #
//! cut 3            #                        #      #        #      #        #
//! cut 5            #                                        #      #        #
//! cut 6            #                                        #      #        #    the same prompt, since item 5 is the task
//! abridged         #                                        ~      ~        #    first with room, then without
//! bare             #                                        .      .        #
//! ```
//!
//! Cut 6 is the last one, because the turn needs its call. Its prompt is tried again, since only abridging compares an attempt with the
//! previous one.
//!
//! The pure functions at the top of this file choose the attempts, and [`Fitter`] makes them. Invariants:
//!
//! - An attempt never changes the items of its turn, and no cut separates them from the calls that they answer. Only step 4 takes items
//!   out of the turn.
//! - Each further [`Window`] has a later start of the turn, or the same start and a later cut, so the attempts come to an end.
//! - Only an error that says that the prompt is too long leads to a shorter one.

use std::borrow::Cow;

use serde_json::Value;

use super::compaction::{self, Compacted};
use super::context_length::{self, Context, is_too_long};
use super::generation::{ChatClient, Generation};
use super::output::Output;
use super::streams::BodyWriter;
use super::tools::restriction::Restriction;
use super::visible::Visible;
use crate::error::{ApiError, CONTEXT_EXCEEDED, Result};
use crate::item::{Item, ItemBody};
use crate::store::Lineage;
use crate::truncation;

/// No item is abridged to fewer bytes.
const MIN_ITEM_BYTES: usize = 256;
/// The room of an attempt that accepts however short an answer the context allows.
const NO_ROOM: Option<u64> = Some(0);
/// The errors of the engine that a later request need not meet again.
const PASSING_ERRORS: [&str; 3] = ["engine_busy", "engine_unavailable", "engine_timeout"];

/// The part of a conversation that an attempt sends. Both fields are indices into all its items, and `cut <= turn_start`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Window {
    /// The items before it are left out, except for those that always stay: the leading instructions, the tools, the last compaction
    /// and an agent's task.
    cut: usize,
    /// The items from here on stay as they are.
    turn_start: usize,
}

impl Window {
    /// Begins with the cut of the previous turn, because the KV cache has the prompt that begins there.
    fn first(items: &[&Item], previous_cut: usize, turn_start: usize) -> Self {
        Self { cut: previous_cut.min(max_cut(items, turn_start)), turn_start }
    }

    /// Leaves out about a quarter of what the window shows. `None`: no more history can go.
    fn with_less_history(self, items: &[&Item], leading: usize) -> Option<Self> {
        let max_cut = max_cut(items, self.turn_start);
        // A cut within the leading instructions, or before the last compaction, would change nothing.
        let history_start = self.cut.max(leading).max(truncation::last_compaction(items));
        if max_cut <= history_start {
            return None;
        }
        let cut = truncation::next_cut(items, leading, self.cut).unwrap_or(max_cut).min(max_cut);
        debug_assert!(self.cut < cut && cut <= self.turn_start, "cut {cut} after {self:?}");
        Some(Self { cut, ..self })
    }

    /// Turns about a quarter of the turn into history, and cuts it off. `None`: nothing in the turn precedes the user's last message.
    fn with_shorter_turn(self, items: &[&Item], leading: usize) -> Option<Self> {
        let last_question = truncation::last_question(&truncation::bodies(items))?.start;
        if last_question <= self.turn_start {
            return None;
        }
        let next_step = truncation::next_cut(items, leading, self.turn_start);
        let turn_start = next_step.unwrap_or(last_question).min(last_question);
        debug_assert!(turn_start > self.turn_start, "a turn from {turn_start} after {self:?}");
        Some(Self { cut: max_cut(items, turn_start), turn_start })
    }

    /// Counts the items of the turn. Unlike an index, this number also holds for the shortened lists of [`Visible`], which end with them.
    fn turn_items(self, items: &[&Item]) -> usize {
        items.len() - self.turn_start
    }
}

/// Returns the latest cut that keeps the turn and the calls that it answers.
fn max_cut(items: &[&Item], turn_start: usize) -> usize {
    truncation::last_cut(&truncation::bodies(items), turn_start)
}

/// Returns where the turn begins: after the model's last output, and within the request's input, which begins at `first_input`. For a
/// request without input, the turn is the end of the stored history.
fn turn_start(items: &[&Item], leading: usize, first_input: usize) -> usize {
    let mut start = items.iter().rposition(|item| item.body.is_from_model()).map_or(0, |index| index + 1);
    let has_input = first_input < items.len();
    if has_input {
        start = start.max(first_input);
    }
    // If the last item is the model's own, the model continues it, so that item is the turn. A compaction cannot be continued.
    if items.last().is_some_and(|item| !item.body.is_compaction()) {
        start = start.min(items.len() - 1);
    }
    start.max(leading)
}

/// One way to compact the items that the model would see.
struct CompactionAttempt {
    /// The summary replaces the items before this index. The turn stays, as do the calls that it answers or that still lack a result.
    summary_end: usize,
    /// The number of items at the end that must not be abridged.
    turn_items: usize,
}

/// The first attempt spares the whole turn. The second, which is step 4, spares it only from the user's last message on, or from after the
/// last result of a tool if that is later. There is no second attempt if that would spare as much.
fn compaction_attempts(bodies: &[&ItemBody], turn_items: usize) -> Vec<CompactionAttempt> {
    let sparing_from = |start: usize| {
        let first_open_call = compaction::unanswered_step(bodies).unwrap_or(start);
        let summary_end = truncation::last_cut(bodies, start).min(first_open_call);
        CompactionAttempt { summary_end, turn_items: bodies.len() - start }
    };
    let turn_start = bodies.len() - turn_items;
    let last_question = truncation::last_question(bodies).map_or(0, |question| question.start);
    let after_results = bodies.iter().rposition(|body| body.is_result()).map_or(0, |index| index + 1);
    let last_part_start = last_question.max(after_results);
    let mut attempts = vec![sparing_from(turn_start)];
    if last_part_start > turn_start {
        attempts.push(sparing_from(last_part_start));
    }
    attempts
}

/// Returns the sizes to which each item of the history is abridged, one after the other. With powers of two, consecutive turns usually
/// arrive at the same text, and find its KV cache.
fn item_limits(history_bytes: usize) -> Vec<usize> {
    let mut limits = Vec::new();
    let mut max_bytes = history_bytes.next_power_of_two() / 2;
    while max_bytes >= MIN_ITEM_BYTES {
        limits.push(max_bytes);
        max_bytes /= 2;
    }
    limits
}

/// Whether an answer that was cut off has fewer tokens than a fitted prompt would have left room for. Both must be known.
fn has_lacked_room(written_tokens: Option<u64>, room_tokens: Option<u64>) -> bool {
    match (written_tokens, room_tokens) {
        (Some(written), Some(room)) => written < room,
        _ => false,
    }
}

/// What a request allows if its history is too long.
#[derive(Clone, Copy)]
pub struct OverflowPolicy {
    /// Matters only without a threshold. With one, a summary that has failed for a lasting reason leads to truncation in any case, so that
    /// the turn gets an answer.
    pub may_truncate: bool,
    pub compact_threshold: Option<u64>,
}

/// An answer that the engine has begun.
pub struct FittedAnswer {
    generation: Generation,
    /// The prompt, unless the request allows no remedy.
    messages: Option<Vec<Value>>,
    context: Context,
    /// The cut with which the next turn begins.
    pub cut: usize,
}

impl FittedAnswer {
    /// A compaction that precedes the answer goes to `output`.
    pub async fn start(
        chat_client: &mut ChatClient,
        lineage: &Lineage,
        overflow: OverflowPolicy,
        restriction: Option<Restriction>,
        output: &mut Output,
    ) -> Result<Self> {
        let items: Vec<_> = lineage.items.iter().collect();
        if !overflow.may_truncate && overflow.compact_threshold.is_none() {
            let body = chat_client.body(chat_client.messages(&Visible::new(&items, lineage.leading, 0).bodies));
            let started = Generation::start(chat_client, body, restriction).await;
            let generation = with_advice(started, "With truncation=\"auto\", the oldest turns are left out.")?;
            return Ok(Self { generation, messages: None, context: Context(None), cut: 0 });
        }
        // A store names the previous cut either by the id of its item or by its index.
        let cut_by_id = lineage.former_cut.as_ref().and_then(|id| items.iter().position(|item| item.id == *id));
        let previous_cut = cut_by_id.unwrap_or(lineage.cut);
        let window = Window::first(&items, previous_cut, turn_start(&items, lineage.leading, lineage.first_input));
        let context = Context::of(chat_client).await;
        let mut fitter = Fitter { chat_client, lineage, items, context, restriction };
        let started = match overflow.compact_threshold {
            Some(threshold) => {
                // Even if a failed summary has made this turn cut further, the next one begins here and tries to compact again.
                let compacted = fitter.compact(window, threshold, output).await;
                compacted.map(|answer| Self { cut: window.cut, ..answer })
            }
            None => fitter.truncate(window).await,
        };
        with_advice(
            started,
            "Even without the history, the input does not fit beside the instructions and tools. Shorten it.",
        )
    }

    /// Returns whether the answer lacked room only because the length of the context was unknown, so that it is worth repeating.
    pub async fn read(
        self,
        chat_client: &ChatClient,
        output: &mut Output,
        client: Option<&BodyWriter>,
    ) -> Result<bool> {
        self.generation.read(&chat_client.gateway, output, client).await?;
        output.close_all();
        let Some(messages) = self.messages else { return Ok(false) };
        let mut context = self.context;
        // If the end of the context has cut off the answer, this also learns the context's length.
        let is_cut_off = context.has_cut_off(chat_client, messages, output).await;
        let has_learned_length = context != self.context;
        let room = context.0.map(|tokens| context_length::room(chat_client, tokens));
        Ok(is_cut_off && has_learned_length && has_lacked_room(output.usage["output_tokens"].as_u64(), room))
    }
}

/// Sends the attempts to the engine. Each method returns the answer to the first prompt that fits, or the error of its last attempt.
struct Fitter<'a> {
    chat_client: &'a mut ChatClient,
    lineage: &'a Lineage,
    items: Vec<&'a Item>,
    context: Context,
    restriction: Option<Restriction>,
}

impl Fitter<'_> {
    async fn truncate(&mut self, mut window: Window) -> Result<FittedAnswer> {
        let leading = self.lineage.leading;
        loop {
            let visible = Visible::new(&self.items, leading, window.cut);
            let mut started = self.send_with_room(&visible.bodies, &visible).await;
            if is_too_long(&started) {
                self.switch_session();
                if let Some(smaller) = window.with_less_history(&self.items, leading) {
                    window = smaller;
                    continue;
                }
                started = self.abridge(&visible, window.turn_items(&self.items)).await;
            }
            if is_too_long(&started)
                && let Some(smaller) = window.with_shorter_turn(&self.items, leading)
            {
                window = smaller;
                continue;
            }
            return started.map(|answer| FittedAnswer { cut: window.cut, ..answer });
        }
    }

    /// A compaction goes to `output` only if its prompt fits.
    async fn compact(&mut self, window: Window, threshold: u64, output: &mut Output) -> Result<FittedAnswer> {
        let visible = Visible::new(&self.items, self.lineage.leading, window.cut);
        let mut started = self.send_with_room(&visible.bodies, &visible).await;
        for attempt in compaction_attempts(&visible.bodies, window.turn_items(&self.items)) {
            if !is_too_long(&started) {
                break;
            }
            let CompactionAttempt { summary_end, turn_items } = attempt;
            let has_nothing_to_summarize = visible.history_bytes(summary_end) == 0;
            if has_nothing_to_summarize {
                self.switch_session();
                started = self.abridge(&visible, turn_items).await;
                continue;
            }
            let length = compaction::summary_length(Some(threshold), None);
            let compacted = compaction::compact(self.chat_client, self.lineage.id, &visible, summary_end, length).await;
            let Compacted { item, usage } = match compacted {
                Ok(compacted) => compacted,
                // The client can repeat the turn, which is better than an answer without the history.
                Err(error) if PASSING_ERRORS.contains(&error.code) => return Err(error),
                Err(error) => {
                    tracing::warn!(code = error.code, "one turn is truncated, because its summary has failed: {error}");
                    return self.truncate(window).await;
                }
            };
            self.switch_session();
            // The compaction item also carries the leading instructions and the items from `summary_end` on.
            let shortened = Visible::new(&[&item], 0, 0);
            started = self.send_with_room(&shortened.bodies, &shortened).await;
            if is_too_long(&started) {
                started = self.abridge(&shortened, turn_items).await;
            }
            if started.is_ok() {
                output.add_compaction(item, usage);
            }
        }
        started
    }

    /// Applies the remedies 2 and 3 to a prompt that was too long. Its last `turn_items` stay as they are.
    async fn abridge(&self, visible: &Visible<'_>, turn_items: usize) -> Result<FittedAnswer> {
        let history_end = visible.bodies.len() - turn_items;
        let mut prompt: Vec<_> = visible.bodies.iter().copied().map(Cow::Borrowed).collect();
        let mut started = Err(context_length::exceeded(String::new()));
        for max_bytes in item_limits(visible.history_bytes(history_end)) {
            if !is_too_long(&started) {
                break;
            }
            let shorter = visible.abridged(history_end, max_bytes, &self.chat_client.tools);
            if shorter != prompt {
                prompt = shorter;
                started = self.send_with_room(&borrowed(&prompt), visible).await;
            }
        }
        if is_too_long(&started) {
            started = self.send(&borrowed(&prompt), NO_ROOM).await;
        }
        if is_too_long(&started) {
            let bare = visible.bare(history_end);
            if bare != prompt {
                started = self.send(&borrowed(&bare), NO_ROOM).await;
            }
        }
        if started.is_ok() {
            tracing::warn!(
                "a turn and the room for its answer fill the context, so the model sees little or none of the history"
            );
        }
        started
    }

    /// Sends a prompt, unless it is known to leave too little room for the answer, which counts as being too long.
    async fn send_with_room(&self, bodies: &[&ItemBody], visible: &Visible<'_>) -> Result<FittedAnswer> {
        let room = self.context.check(self.chat_client, bodies, visible.leading_bytes()).await?;
        self.send(bodies, room).await
    }

    /// `room` is a number of tokens that the answer is sure to have, and that is enough. `None`: it is unknown.
    async fn send(&self, bodies: &[&ItemBody], room: Option<u64>) -> Result<FittedAnswer> {
        let chat_client = &*self.chat_client;
        let body = chat_client.body(chat_client.messages(bodies));
        let mut started = Generation::start(chat_client, body, self.restriction.clone()).await;
        let limit_exceeds_room = room.zip(chat_client.max_tokens()).is_some_and(|(room, limit)| limit > room);
        if is_too_long(&started) && limit_exceeds_room {
            // vLLM and SGLang refuse a limit beyond the end of the context, where the answer ends anyway.
            let mut body = chat_client.body(chat_client.messages(bodies));
            body.shift_remove("max_tokens");
            started = Generation::start(chat_client, body, self.restriction.clone()).await;
        }
        Ok(FittedAnswer {
            generation: started?,
            messages: Some(chat_client.messages(bodies)),
            context: self.context,
            cut: 0,
        })
    }

    /// A prompt with another beginning has another KV cache, and therefore gets another session of the store. The lineage offers two
    /// in advance, because only the attempts show which is needed: one for the history as it was, and one for a shortened history.
    fn switch_session(&mut self) {
        if let Some([_, session]) = &self.lineage.sessions {
            self.chat_client.turn.session = Some(session.clone());
        }
    }
}

fn borrowed<'a>(items: &'a [Cow<'_, ItemBody>]) -> Vec<&'a ItemBody> {
    items.iter().map(Cow::as_ref).collect()
}

fn with_advice<T>(result: Result<T>, advice: &str) -> Result<T> {
    result.map_err(|error| match error.code {
        CONTEXT_EXCEEDED => ApiError { message: format!("{} ({advice})", error.message), ..error },
        _ => error,
    })
}

#[cfg(test)]
mod tests;
