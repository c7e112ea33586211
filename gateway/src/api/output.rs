//! Turns the chunks of a streamed chat completion into the items and events of a response.

use std::sync::Arc;

use rand::distr::{Alphanumeric, SampleString as _};
use serde_json::{Map, Value, json};

use super::events::Events;
use super::open_item::OpenItem;
use super::request::object;
use super::streams::BodyWriter;
use super::tools::Toolbox;
use super::tools::definitions::ToolKind;
use crate::engine::too_large;
use crate::error::Result;
use crate::ids::LogId;
use crate::item::{Item, ItemBody, ItemStatus, LogProb, Speaker};
use crate::memory::Reservation;
use crate::turn::Ending;

/// What an item holds besides its text, in bytes.
const ITEM_BYTES: usize = 256;
/// The memory for each byte of an answer, which its last events repeat. Log probabilities have many small nodes.
const TEXT_FACTOR: usize = 12;
const LOGPROB_FACTOR: usize = 24;

/// Where the next piece of text belongs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Channel {
    Reasoning,
    Answer,
    /// The arguments of the call with this index.
    Call(u64),
}

/// A call whose item can be made only from all of its arguments, or one that must not overtake such a call.
struct HeldCall {
    index: u64,
    id: String,
    name: String,
    arguments: String,
}

/// How the client wants the answer.
#[derive(Default)]
pub struct Presentation {
    pub tools: Arc<Toolbox>,
    pub wants_summary: bool,
    pub top_logprobs: Option<usize>,
}

pub struct Output {
    pub events: Events,
    pub items: Vec<Item>,
    pub presentation: Presentation,
    /// `None` for the short answers that the gateway asks for itself.
    pub memory: Option<Arc<Reservation>>,
    log: LogId,
    open: Vec<(Channel, OpenItem)>,
    held: Vec<HeldCall>,
    /// The log probabilities of tokens whose text has not arrived yet, such as the first bytes of a character.
    logprobs: Vec<LogProb>,
    finish_reason: Option<String>,
    pub usage: Value,
    bytes: usize,
    max_bytes: usize,
}

impl Output {
    pub fn new(log: LogId, events: Events, max_bytes: u64) -> Self {
        let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        Self {
            events,
            items: Vec::new(),
            presentation: Presentation::default(),
            memory: None,
            log,
            open: Vec::new(),
            held: Vec::new(),
            logprobs: Vec::new(),
            finish_reason: None,
            usage: Value::Null,
            bytes: 0,
            max_bytes,
        }
    }

    pub fn add(&mut self, chunk: &Value) -> Result<()> {
        let choice = &chunk["choices"][0];
        let former_bytes = self.bytes;
        let delta = &choice["delta"];
        let reasoning = delta["reasoning"].as_str().or(delta["reasoning_content"].as_str());
        let answer = delta["content"].as_str().filter(|text| !text.is_empty());
        if let Some(text) = reasoning.filter(|text| !text.is_empty()) {
            self.write(Channel::Reasoning, text);
        }
        if let Some(top) = self.presentation.top_logprobs
            && (answer.is_some()
                || self.held.is_empty() && self.open.last().is_none_or(|(open, _)| *open == Channel::Answer))
        {
            let entries = choice["logprobs"]["content"].as_array().into_iter().flatten();
            self.logprobs
                .extend(entries.map(|entry| LogProb::of_chat(entry, top)).inspect(|it| self.bytes += it.json_bytes()));
        }
        if let Some(text) = answer {
            self.write(Channel::Answer, text);
        }
        delta["tool_calls"].as_array().into_iter().flatten().for_each(|call| self.add_call(call));
        if let Some(reason) = choice["finish_reason"].as_str() {
            self.finish_reason = Some(reason.to_owned());
        }
        if chunk["usage"].is_object() {
            self.usage = usage(chunk);
        }
        if self.bytes > self.max_bytes {
            return Err(too_large(self.max_bytes));
        }
        let factor = if self.presentation.top_logprobs.is_some() { LOGPROB_FACTOR } else { TEXT_FACTOR };
        self.memory.iter().try_for_each(|memory| memory.grow_for_answer((factor * (self.bytes - former_bytes)) as u64))
    }

    pub fn is_finished(&self) -> bool {
        self.finish_reason.is_some()
    }

    pub fn ending(&self) -> Ending {
        let has_call = !self.held.is_empty() || self.items.iter().any(|item| item.body.is_call());
        if has_call { Ending::ToolCall } else { Ending::Answer }
    }

    /// Returns why the answer is incomplete.
    pub fn cut_off(&self) -> Option<&'static str> {
        match self.finish_reason.as_deref() {
            Some("length") => Some("max_output_tokens"),
            Some("content_filter") => Some("content_filter"),
            _ => None,
        }
    }

    /// Engines do not say whether that was `max_tokens` or the end of the context.
    pub fn has_reached_limit(&self) -> bool {
        self.finish_reason.as_deref() == Some("length")
    }

    pub fn total_tokens(&self) -> u64 {
        self.usage["total_tokens"].as_u64().unwrap_or(0)
    }

    /// Sends the pending events.
    pub async fn flush(&mut self, client: Option<&BodyWriter>) {
        if let (Some(events), Some(client)) = (self.events.take(), client) {
            client.write(events).await;
        }
    }

    /// A compaction's usage counts only if there is no answer, because clients read the size of their context from it.
    pub fn add_compaction(&mut self, item: Item, usage: Value) {
        for kind in ["response.output_item.added", "response.output_item.done"] {
            self.events.push(kind, || json!({"output_index": self.items.len(), "item": item}));
        }
        self.items.push(item);
        if self.usage.is_null() {
            self.usage = usage;
        }
    }

    /// For a response without an answer, whose summary may have used up `max_output_tokens` or its own limit.
    pub fn end_within(&mut self, max_tokens: Option<u64>) {
        let is_cut_off = self.items.iter().any(|item| item.status == ItemStatus::Incomplete)
            || max_tokens.is_some_and(|limit| self.usage["output_tokens"].as_u64() >= Some(limit));
        self.finish_reason = is_cut_off.then(|| "length".to_owned());
    }

    /// Forgets a closed answer that the client has not seen.
    pub fn discard(&mut self) {
        self.items.clear();
        self.logprobs.clear();
        self.finish_reason = None;
        self.usage = Value::Null;
        self.bytes = 0;
    }

    pub fn close_all(&mut self) {
        for HeldCall { index, id, name, arguments } in std::mem::take(&mut self.held) {
            self.begin(Channel::Call(index), self.presentation.tools.item_of(id, name, arguments));
        }
        let cut_off = self.cut_off();
        // Chat templates expect an answer to every message, even an empty one.
        if self.items.iter().all(|item| item.body.is_reasoning() || item.body.is_compaction()) {
            self.write(Channel::Answer, "");
        }
        self.close(|_| true, if cut_off.is_some() { ItemStatus::Incomplete } else { ItemStatus::Completed });
    }

    /// Returns the fields of the response that describe its end.
    pub fn outcome(&self) -> Map<String, Value> {
        let cut_off = self.cut_off();
        object(json!({
            "status": if cut_off.is_some() { "incomplete" } else { "completed" },
            "incomplete_details": cut_off.map(|reason| json!({"reason": reason})),
            "usage": self.usage,
        }))
    }

    /// The first chunk of a call has its id, and usually its name.
    fn add_call(&mut self, call: &Value) {
        let index = call["index"].as_u64().unwrap_or(0);
        let [id, name, arguments] = [&call["id"], &call["function"]["name"], &call["function"]["arguments"]]
            .map(|text| text.as_str().unwrap_or_default());
        if !self.is_open(Channel::Call(index)) && self.held.iter().all(|held| held.index != index) {
            self.bytes += ITEM_BYTES + id.len() + name.len();
            let id = if id.is_empty() { new_call_id() } else { id.to_owned() };
            let tools = &self.presentation.tools;
            let is_text = tools.get(name).is_none_or(|tool| matches!(tool.kind, ToolKind::Function | ToolKind::Custom));
            if is_text && !name.is_empty() && self.held.is_empty() {
                self.begin(Channel::Call(index), tools.item_of(id, name.to_owned(), String::new()));
            } else {
                self.held.push(HeldCall { index, id, name: String::new(), arguments: String::new() });
            }
        }
        if let Some(held) = self.held.iter_mut().find(|held| held.index == index) {
            if held.name.is_empty() {
                name.clone_into(&mut held.name);
            }
            held.arguments.push_str(arguments);
        }
        self.write(Channel::Call(index), arguments);
    }

    fn is_open(&self, channel: Channel) -> bool {
        self.open.iter().any(|(open, _)| *open == channel)
    }

    fn write(&mut self, channel: Channel, text: &str) {
        match channel {
            _ if self.is_open(channel) => {}
            Channel::Reasoning => self.begin(channel, ItemBody::Reasoning { summary: Vec::new(), content: Vec::new() }),
            Channel::Answer => self.begin(channel, ItemBody::Message { role: Speaker::Assistant, content: Vec::new() }),
            Channel::Call(_) => {}
        }
        self.bytes += text.len();
        let logprobs = std::mem::take(&mut self.logprobs);
        if let Some((_, open)) = self.open.iter_mut().find(|(open, _)| *open == channel) {
            open.write(text, logprobs, &mut self.events);
        }
    }

    fn begin(&mut self, channel: Channel, body: ItemBody) {
        // The arguments of several calls can alternate, so calls stay open until the end.
        self.close(|open| !matches!(open, Channel::Call(_)), ItemStatus::Completed);
        let mut item = Item::new(self.log, body);
        let open = OpenItem::begin(&mut item, self.items.len(), self.presentation.wants_summary, &mut self.events);
        self.bytes += ITEM_BYTES;
        self.items.push(item);
        self.open.push((channel, open));
    }

    fn close(&mut self, which: impl Fn(Channel) -> bool, status: ItemStatus) {
        for (_, open) in self.open.extract_if(.., |(channel, _)| which(*channel)) {
            let item = &mut self.items[open.index];
            open.close(item, status, &mut self.events);
        }
    }
}

/// Mistral's templates accept only nine letters and digits.
fn new_call_id() -> String {
    Alphanumeric.sample_string(&mut rand::rng(), 9)
}

pub fn usage(chunk: &Value) -> Value {
    let count = |path: &str| chunk.pointer(path).and_then(Value::as_u64);
    let [input, output, reasoning] =
        ["/usage/prompt_tokens", "/usage/completion_tokens", "/usage/completion_tokens_details/reasoning_tokens"]
            .map(|path| count(path).unwrap_or(0));
    let cached = count("/usage/prompt_tokens_details/cached_tokens").or_else(|| count("/timings/cache_n"));
    json!({
        "input_tokens": input,
        "input_tokens_details": {"cached_tokens": cached.unwrap_or(0), "cache_write_tokens": 0},
        "output_tokens": output,
        "output_tokens_details": {"reasoning_tokens": reasoning},
        "total_tokens": input.saturating_add(output),
    })
}
