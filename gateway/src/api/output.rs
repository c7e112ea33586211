//! Turns the chunks of a streamed chat completion into the items and events of a response.

use std::fmt::Write as _;

use serde_json::{Map, Value, json};

use super::request::object;
use super::streams::BodyWriter;
use crate::engine::too_large;
use crate::error::Result;
use crate::ids::LogId;
use crate::item::{Content, Item, ItemBody, ItemStatus, Speaker};
use crate::turn::Ending;

/// What an item holds besides its text, in bytes.
const ITEM_BYTES: usize = 256;

/// The events of a response in their wire format. A response that is not streamed has none.
pub struct Events {
    pending: Option<String>,
    sent: u64,
}

impl Events {
    pub fn new(is_streamed: bool) -> Self {
        Self { pending: is_streamed.then(String::new), sent: 0 }
    }

    pub fn push(&mut self, kind: &str, fields: Value) {
        let Some(pending) = &mut self.pending else { return };
        let mut event = object(json!({"type": kind, "sequence_number": self.sent}));
        event.extend(object(fields));
        let _ = write!(pending, "event: {kind}\ndata: {}\n\n", Value::Object(event));
        self.sent += 1;
    }

    fn take(&mut self) -> Option<String> {
        self.pending.as_mut().filter(|pending| !pending.is_empty()).map(std::mem::take)
    }
}

/// Where the next piece of text belongs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Channel {
    Reasoning,
    Answer,
    /// The arguments of the call with this index.
    Call(u64),
}

impl Channel {
    /// Returns the name in its events, and the field that holds its whole text.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Reasoning => ("reasoning_text", "text"),
            Self::Answer => ("output_text", "text"),
            Self::Call(_) => ("function_call_arguments", "arguments"),
        }
    }

    fn part(self, text: String) -> Option<Content> {
        match self {
            Self::Reasoning => Some(Content::ReasoningText { text }),
            Self::Answer => Some(Content::OutputText { text, annotations: Vec::new() }),
            Self::Call(_) => None,
        }
    }
}

/// An item whose text is still arriving.
struct OpenItem {
    channel: Channel,
    index: usize,
    text: String,
}

pub struct Output {
    pub events: Events,
    pub items: Vec<Item>,
    log: LogId,
    open: Vec<OpenItem>,
    finish_reason: Option<String>,
    pub usage: Value,
    bytes: usize,
    max_bytes: usize,
}

impl Output {
    pub fn new(log: LogId, events: Events, max_bytes: u64) -> Self {
        let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        let (items, open) = (Vec::new(), Vec::new());
        Self { events, items, log, open, finish_reason: None, usage: Value::Null, bytes: 0, max_bytes }
    }

    pub fn add(&mut self, chunk: &Value) -> Result<()> {
        let choice = &chunk["choices"][0];
        let delta = &choice["delta"];
        let reasoning = delta["reasoning"].as_str().or(delta["reasoning_content"].as_str());
        for (channel, text) in [(Channel::Reasoning, reasoning), (Channel::Answer, delta["content"].as_str())] {
            if let Some(text) = text.filter(|text| !text.is_empty()) {
                self.write(channel, &Value::Null, text);
            }
        }
        for call in delta["tool_calls"].as_array().into_iter().flatten() {
            let channel = Channel::Call(call["index"].as_u64().unwrap_or(0));
            self.write(channel, call, call["function"]["arguments"].as_str().unwrap_or_default());
        }
        if let Some(reason) = choice["finish_reason"].as_str() {
            self.finish_reason = Some(reason.to_owned());
        }
        if chunk["usage"].is_object() {
            self.usage = usage(chunk);
        }
        if self.bytes > self.max_bytes { Err(too_large(self.max_bytes)) } else { Ok(()) }
    }

    pub fn is_finished(&self) -> bool {
        self.finish_reason.is_some()
    }

    pub fn ending(&self) -> Ending {
        let has_call = self.items.iter().any(|item| matches!(item.body, ItemBody::FunctionCall { .. }));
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

    pub fn total_tokens(&self) -> u64 {
        self.usage["total_tokens"].as_u64().unwrap_or(0)
    }

    /// Sends the pending events.
    pub async fn flush(&mut self, client: Option<&BodyWriter>) {
        if let (Some(events), Some(client)) = (self.events.take(), client) {
            client.write(events).await;
        }
    }

    /// Its usage counts only if there is no answer, because clients read the size of their context from it.
    pub fn add_compaction(&mut self, body: ItemBody, usage: Value) {
        let item = Item::new(self.log, body);
        for kind in ["response.output_item.added", "response.output_item.done"] {
            self.events.push(kind, json!({"output_index": self.items.len(), "item": item}));
        }
        self.items.push(item);
        if self.usage.is_null() {
            self.usage = usage;
        }
    }

    pub fn close_all(&mut self) {
        let cut_off = self.cut_off();
        // Chat templates expect an answer to every message, even an empty one.
        if self.items.iter().all(|item| item.body.is_reasoning() || item.body.is_compaction()) {
            self.write(Channel::Answer, &Value::Null, "");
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

    /// `call` is the engine's description of a call, whose first chunk has its id and name.
    fn write(&mut self, channel: Channel, call: &Value, text: &str) {
        if self.open.iter().all(|open| open.channel != channel) {
            // The arguments of several calls can alternate, so calls stay open until the end.
            self.close(|open| !matches!(open, Channel::Call(_)), ItemStatus::Completed);
            self.begin(channel, call);
        }
        let Some(open) = self.open.iter_mut().find(|open| open.channel == channel) else { return };
        let item = &mut self.items[open.index];
        if let (ItemBody::FunctionCall { name, .. }, Some(late)) = (&mut item.body, call["function"]["name"].as_str())
            && name.is_empty()
        {
            late.clone_into(name);
        }
        if !text.is_empty() {
            open.text.push_str(text);
            self.bytes += text.len();
            self.events.push(&format!("response.{}.delta", channel.names().0), text_event(item, open, "delta", text));
        }
    }

    fn begin(&mut self, channel: Channel, call: &Value) {
        let body = match channel {
            Channel::Reasoning => ItemBody::Reasoning { summary: Vec::new(), content: Vec::new() },
            Channel::Answer => ItemBody::Message { role: Speaker::Assistant, content: Vec::new() },
            Channel::Call(_) => {
                let id = call["id"].as_str().filter(|id| !id.is_empty());
                ItemBody::FunctionCall {
                    call_id: id.map_or_else(|| format!("call_{:016x}", rand::random::<u64>()), str::to_owned),
                    name: call["function"]["name"].as_str().unwrap_or_default().to_owned(),
                    arguments: String::new(),
                }
            }
        };
        let item = Item { status: ItemStatus::InProgress, ..Item::new(self.log, body) };
        let index = self.items.len();
        self.events.push("response.output_item.added", json!({"output_index": index, "item": item}));
        if let Some(part) = channel.part(String::new()) {
            self.events.push("response.content_part.added", part_event(&item, index, &part));
        }
        self.bytes += ITEM_BYTES;
        self.items.push(item);
        self.open.push(OpenItem { channel, index, text: String::new() });
    }

    fn close(&mut self, which: impl Fn(Channel) -> bool, status: ItemStatus) {
        for open in self.open.extract_if(.., |open| which(open.channel)) {
            let (item, (name, field)) = (&mut self.items[open.index], open.channel.names());
            self.events.push(&format!("response.{name}.done"), text_event(item, &open, field, &open.text));
            let part = open.channel.part(open.text.clone());
            if let Some(part) = &part {
                self.events.push("response.content_part.done", part_event(item, open.index, part));
            }
            match &mut item.body {
                ItemBody::Message { content, .. } | ItemBody::Reasoning { content, .. } => content.extend(part),
                ItemBody::FunctionCall { arguments, .. } => *arguments = open.text,
                ItemBody::FunctionCallOutput { .. } | ItemBody::Compaction { .. } => {}
            }
            item.status = status;
            self.events.push("response.output_item.done", json!({"output_index": open.index, "item": item}));
        }
    }
}

fn text_event(item: &Item, open: &OpenItem, field: &str, text: &str) -> Value {
    let mut event = json!({"item_id": item.id, "output_index": open.index, field: text});
    match &item.body {
        ItemBody::FunctionCall { name, .. } if field == "arguments" => event["name"] = name.as_str().into(),
        ItemBody::FunctionCall { .. } => {}
        _ => event["content_index"] = 0.into(),
    }
    if open.channel == Channel::Answer {
        event["logprobs"] = json!([]);
    }
    event
}

fn part_event(item: &Item, index: usize, part: &Content) -> Value {
    json!({"item_id": item.id, "output_index": index, "content_index": 0, "part": part})
}

fn usage(chunk: &Value) -> Value {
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
