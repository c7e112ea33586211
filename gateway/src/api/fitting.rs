//! Fits a history into the model's context, so that a turn fails for its length only if it cannot fit beside the leading instructions.
//!
//! Each remedy applies only if those before it were not enough:
//!
//! 1. Compact the history before the turn, or cut it.
//! 2. Abridge what had to stay: a summary, an agent's task, and the calls that the turn answers. The next turn sees them whole again.
//! 3. Give up the room for the answer, and then the abridged items.
//! 4. Treat the beginning of the turn as history, if it has several parts.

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

/// What a request allows if its history is too long.
#[derive(Clone, Copy)]
pub struct OverflowPolicy {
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
        let turn = turn_start(lineage);
        let former = lineage.former_cut.as_ref().and_then(|id| items.iter().position(|item| item.id == *id));
        let cut = former.unwrap_or(lineage.cut).min(truncation::last_cut(&truncation::bodies(&items), turn));
        let context = Context::of(chat_client).await;
        let mut fitter = Fitter { chat_client, lineage, items, context, restriction };
        let started = match overflow.compact_threshold {
            Some(threshold) => fitter.compact(cut, turn, threshold, output).await.map(|it| Self { cut, ..it }),
            None => fitter.truncate(cut, turn).await,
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
        Ok(context.has_cut_off(chat_client, messages, output).await
            && context != self.context
            && output.usage["output_tokens"].as_u64()
                < context.0.map(|tokens| context_length::room(chat_client, tokens)))
    }
}

/// In its methods, `turn` is the index of the first item that must stay as it is.
struct Fitter<'a> {
    chat_client: &'a mut ChatClient,
    lineage: &'a Lineage,
    items: Vec<&'a Item>,
    context: Context,
    restriction: Option<Restriction>,
}

impl Fitter<'_> {
    async fn truncate(&mut self, mut cut: usize, mut turn: usize) -> Result<FittedAnswer> {
        let leading = self.lineage.leading;
        let bodies = truncation::bodies(&self.items);
        loop {
            let visible = Visible::new(&self.items, leading, cut);
            let mut started = self.with_room(&visible.bodies, &visible).await;
            if is_too_long(&started) {
                self.switch_session();
                let last = truncation::last_cut(&bodies, turn);
                if last > cut.max(leading).max(truncation::last_compaction(&self.items)) {
                    cut = truncation::next_cut(&self.items, leading, cut).map_or(last, |next| next.min(last));
                    continue;
                }
                started = self.abridge(&visible, bodies.len() - turn).await;
            }
            match truncation::last_question(&bodies) {
                Some(last) if is_too_long(&started) && last.start > turn => {
                    turn = truncation::next_cut(&self.items, leading, turn).map_or(last.start, |it| it.min(last.start));
                    cut = truncation::last_cut(&bodies, turn);
                }
                _ => return started.map(|answer| FittedAnswer { cut, ..answer }),
            }
        }
    }

    async fn compact(&mut self, cut: usize, turn: usize, threshold: u64, output: &mut Output) -> Result<FittedAnswer> {
        let visible = Visible::new(&self.items, self.lineage.leading, cut);
        let bodies = &visible.bodies;
        let mut started = self.with_room(bodies, &visible).await;
        let whole = bodies.len() - (self.items.len() - turn);
        let after_results = bodies.iter().rposition(|body| body.is_result()).map(|index| index + 1);
        let last_part = truncation::last_question(bodies).map(|question| question.start).max(after_results);
        let starts = [Some(whole), last_part.filter(|start| *start > whole)];
        for start in starts.into_iter().flatten() {
            if !is_too_long(&started) {
                break;
            }
            let open = truncation::last_cut(bodies, start).min(compaction::unanswered_step(bodies).unwrap_or(start));
            if visible.history_bytes(open) == 0 {
                self.switch_session();
                started = self.abridge(&visible, bodies.len() - start).await;
                continue;
            }
            let length = compaction::summary_length(Some(threshold), None);
            let compacted = compaction::compact(self.chat_client, self.lineage.id, &visible, open, length).await;
            let Compacted { item, usage } = match compacted {
                Ok(compacted) => compacted,
                // The client can repeat the turn, which is better than an answer without the history.
                Err(error) if matches!(error.code, "engine_busy" | "engine_unavailable" | "engine_timeout") => {
                    return Err(error);
                }
                Err(error) => {
                    tracing::warn!(code = error.code, "one turn is truncated, because its summary has failed: {error}");
                    return self.truncate(cut, turn).await;
                }
            };
            self.switch_session();
            let shortened = Visible::new(&[&item], 0, 0);
            started = self.with_room(&shortened.bodies, &shortened).await;
            if is_too_long(&started) {
                started = self.abridge(&shortened, bodies.len() - start).await;
            }
            if started.is_ok() {
                output.add_compaction(item, usage);
            }
        }
        started
    }

    /// Leaves the last `turn_items` as they are.
    async fn abridge(&self, visible: &Visible<'_>, turn_items: usize) -> Result<FittedAnswer> {
        let turn = visible.bodies.len() - turn_items;
        let mut items: Vec<_> = visible.bodies.iter().copied().map(Cow::Borrowed).collect();
        // With powers of two, consecutive turns usually arrive at the same text, and find its KV cache.
        let mut max_bytes = visible.history_bytes(turn).next_power_of_two();
        let mut started = Err(context_length::exceeded(String::new()));
        while is_too_long(&started) && max_bytes > MIN_ITEM_BYTES {
            max_bytes /= 2;
            let shorter = visible.abridged(turn, max_bytes, &self.chat_client.tools);
            if shorter != items {
                items = shorter;
                started = self.with_room(&borrowed(&items), visible).await;
            }
        }
        if is_too_long(&started) {
            started = self.send(&borrowed(&items), Some(0)).await;
        }
        if is_too_long(&started) && visible.bare(turn) != items {
            items = visible.bare(turn);
            started = self.send(&borrowed(&items), Some(0)).await;
        }
        if started.is_ok() {
            tracing::warn!(
                "a turn and the room for its answer fill the context, so the model sees little or none of the history"
            );
        }
        started
    }

    async fn with_room(&self, bodies: &[&ItemBody], visible: &Visible<'_>) -> Result<FittedAnswer> {
        let room = self.context.check(self.chat_client, bodies, visible.leading_bytes()).await?;
        self.send(bodies, room).await
    }

    /// `room` is what the answer has at least, if that is known and enough.
    async fn send(&self, bodies: &[&ItemBody], room: Option<u64>) -> Result<FittedAnswer> {
        let chat_client = &*self.chat_client;
        let mut started =
            Generation::start(chat_client, chat_client.body(chat_client.messages(bodies)), self.restriction.clone())
                .await;
        if is_too_long(&started) && room.is_some() && chat_client.max_tokens() > room {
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

    /// A prompt with another beginning gets another session.
    fn switch_session(&mut self) {
        if let Some([_, session]) = &self.lineage.sessions {
            self.chat_client.turn.session = Some(session.clone());
        }
    }
}

/// Returns where the items begin that the model is to answer. Without an input, that is the end of the stored history.
fn turn_start(lineage: &Lineage) -> usize {
    let items = &lineage.items;
    let unanswered = items.iter().rposition(|item| item.body.is_from_model()).map_or(0, |index| index + 1);
    let first_input = if lineage.first_input < items.len() { lineage.first_input } else { 0 };
    // The model continues a last message of its own.
    let last = items.len() - usize::from(items.last().is_some_and(|item| !item.body.is_compaction()));
    unanswered.max(first_input).min(last).max(lineage.leading)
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
