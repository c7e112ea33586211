//! Has the model summarize a history of any length.
//!
//! A history that does not fit is summarized in pieces, each after the summary of those before it. A piece consists of whole steps, except
//! that a step which does not fit by itself is split as text.

use serde_json::{Value, json};

use super::context_length::{self, Context, is_too_long};
use super::generation::ChatClient;
use super::prompt;
use super::tools::{Toolbox, to_function};
use super::visible::{ACKNOWLEDGEMENT, Visible};
use crate::error::{ApiError, Result};
use crate::item::{Content, ItemBody, Speaker};
use crate::truncation;

const TASK: &str = "Summarize this conversation for an assistant who will continue it and cannot read it. Keep the user's goals and \
    preferences, all names, numbers and facts, the decisions and rules, the results of tools, and what remains to be done. Reply with the \
    summary alone, in at most";
const HEADING: &str = "Summary of our conversation so far:\n";
/// A full context shortens a summary's limit to no less than this.
pub const MIN_TOKENS: u64 = 64;
/// A step is split for as long as it has this many bytes for each token of its summary.
const BYTES_PER_TOKEN: u64 = 2;

/// The limit of a summary in tokens.
#[derive(Clone, Copy)]
pub struct Length {
    pub first: u64,
    /// The token limit for repeating a summary that was cut off.
    pub second: u64,
}

pub struct Summary {
    /// Has the heading and the text as two parts, by which a compaction item differs from those of release 0.4.
    pub message: ItemBody,
    /// `false`: it was cut off, or builds on a piece that was.
    pub is_complete: bool,
    /// The token counts of the last request to the engine.
    pub usage: Value,
}

enum Step<'a> {
    Items(&'a [&'a ItemBody]),
    Text(String),
}

impl Step<'_> {
    fn bytes(&self) -> u64 {
        match self {
            Self::Items(bodies) => bodies.iter().map(|body| truncation::weight(body) as u64).sum(),
            Self::Text(text) => text.len() as u64,
        }
    }

    fn halves(&self, tools: &Toolbox) -> [Self; 2] {
        let mut text = match self {
            Self::Items(bodies) => bodies.iter().map(|body| transcript(body, tools)).collect(),
            Self::Text(text) => text.clone(),
        };
        let middle = text.floor_char_boundary(text.len() / 2);
        let near = |found: Option<usize>| found.filter(|index| *index > middle / 2);
        let end = near(text[..middle].rfind('\n')).or(near(text[..middle].rfind(char::is_whitespace)));
        let second = text.split_off(end.unwrap_or(middle));
        [Self::Text(text), Self::Text(second)]
    }
}

/// Summarizes the items before `end`.
pub async fn summarize(chat_client: &ChatClient, visible: &Visible<'_>, end: usize, length: Length) -> Result<Summary> {
    let mut writer =
        SummaryWriter { chat_client: chat_client.clone(), context: Context::of(chat_client).await, length };
    let (instructions, history) =
        visible.bodies[..end].split_at((0..end).take_while(|it| visible.is_lasting(*it)).count());
    let mut steps = steps_of(history);
    let mut piece = steps.len();
    let mut former: Option<Summary> = None;
    loop {
        writer.fit_length();
        // A model that has ignored the limit twice would only double the cost of each further piece.
        let is_complete = former.as_ref().is_none_or(|former| former.is_complete);
        let written = writer.write(&conversation(instructions, former.as_ref(), &steps[..piece]), is_complete).await;
        if is_too_long(&written) {
            writer.chat_client.leave_history();
            let tokens = writer.length.first;
            if piece > 1 {
                piece /= 2;
            } else if steps[0].bytes() > BYTES_PER_TOKEN * tokens.max(MIN_TOKENS) {
                let halves = steps[0].halves(&chat_client.tools);
                steps.splice(..1, halves);
            } else if tokens > MIN_TOKENS {
                writer.length = Length { first: MIN_TOKENS.max(tokens / 2), second: tokens };
            } else {
                return written;
            }
            continue;
        }
        let mut summary = written?;
        summary.is_complete &= is_complete;
        steps.drain(..piece);
        if steps.is_empty() {
            return Ok(summary);
        }
        former = Some(summary);
        piece = steps.len().min(2 * piece);
    }
}

/// Returns at least one step.
fn steps_of<'a>(history: &'a [&'a ItemBody]) -> Vec<Step<'a>> {
    let ends = (1..history.len()).filter(|index| truncation::begins_step(history, *index)).chain([history.len()]);
    let mut start = 0;
    ends.map(|end| Step::Items(&history[std::mem::replace(&mut start, end)..end])).collect()
}

fn conversation(instructions: &[&ItemBody], former: Option<&Summary>, steps: &[Step<'_>]) -> Vec<ItemBody> {
    let mut all: Vec<_> = instructions.iter().copied().chain(former.map(|summary| &summary.message)).cloned().collect();
    let mut follows_text = former.is_some();
    for step in steps {
        let bodies = match step {
            Step::Items(bodies) => bodies.iter().copied().cloned().collect(),
            Step::Text(text) => vec![ItemBody::text(Speaker::User, text.clone())],
        };
        if follows_text && bodies.first().is_some_and(|body| !body.is_from_model()) {
            all.push(ACKNOWLEDGEMENT.clone());
        }
        all.extend(bodies);
        follows_text = matches!(step, Step::Text(_));
    }
    all
}

fn transcript(body: &ItemBody, tools: &Toolbox) -> String {
    let label = match (body, to_function(body)) {
        (_, Some((name, _))) => format!("Call of {name}"),
        (ItemBody::Message { role, .. }, _) => format!("{role:?}"),
        _ if body.is_result() => "Result".to_owned(),
        _ => return String::new(),
    };
    format!("{label}: {}\n\n", prompt::plain_text(body, tools))
}

struct SummaryWriter {
    chat_client: ChatClient,
    context: Context,
    length: Length,
}

impl SummaryWriter {
    /// The context must hold one summary, some history and the next summary.
    fn fit_length(&mut self) {
        if let Some(context) = self.context.0 {
            self.length.first = self.length.first.min(MIN_TOKENS.max(context / 4));
            self.length.second = self.length.second.min(MIN_TOKENS.max(context / 3));
        }
    }

    /// Models count words badly, so the task names far fewer than the limit allows.
    async fn write(&mut self, items: &[ItemBody], may_repeat: bool) -> Result<Summary> {
        let Length { first, second } = self.length;
        let summary = self.ask(items, first.div_ceil(2), first).await?;
        if summary.is_complete || !may_repeat {
            return Ok(summary);
        }
        let repeated = self.ask(items, first.div_ceil(4), second).await;
        if is_too_long(&repeated) && second > first {
            self.ask(items, first.div_ceil(4), first).await
        } else {
            repeated
        }
    }

    /// The task follows the history, so that the engine has all but the task in its cache.
    async fn ask(&mut self, items: &[ItemBody], words: u64, tokens: u64) -> Result<Summary> {
        let mut chat_client = self.chat_client.for_text(tokens);
        // Reasoning could use up the tokens.
        if let Value::Object(options) = chat_client.chat.entry("chat_template_kwargs").or_insert_with(|| json!({})) {
            options.insert("enable_thinking".to_owned(), false.into());
        }
        let mut bodies: Vec<_> = items.iter().collect();
        let mut content =
            bodies.pop_if(|last| truncation::is_question(last)).map_or(Vec::new(), |it| it.parts().to_vec());
        content.push(Content::InputText { text: format!("{TASK} {words} words.") });
        let task = ItemBody::Message { role: Speaker::User, content };
        bodies.push(&task);
        let output = chat_client.ask(&bodies).await?;
        if self.context.has_cut_off(&chat_client, chat_client.messages(&bodies), &output).await {
            return Err(context_length::exceeded("The context leaves no space for a summary.".to_owned()));
        }
        let messages = output.items.iter().filter(|item| item.speaker().is_some());
        let text: String = messages.flat_map(|item| item.body.parts()).filter_map(Content::text).collect();
        if text.trim().is_empty() {
            return Err(ApiError::engine("The model has written no summary, so the history stays as it is."));
        }
        let content = [HEADING, text.trim()].map(|text| Content::InputText { text: text.to_owned() }).into();
        let message = ItemBody::Message { role: Speaker::User, content };
        Ok(Summary { message, is_complete: output.cut_off().is_none(), usage: output.usage })
    }
}
