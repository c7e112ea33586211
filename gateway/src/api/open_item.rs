//! An item of the output whose text is still arriving, and its events.

use serde::ser::{Serialize, SerializeMap as _, Serializer};
use serde_json::{Value, json};

use super::events::Events;
use super::tools::custom_input::InputDecoder;
use crate::item::{Content, Item, ItemBody, ItemStatus, LogProb};

/// What an item's text is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TextKind {
    Reasoning,
    /// Reasoning for a client that shows only summaries. Events of both kinds would make other clients show each word twice.
    Summary,
    Answer,
    Arguments,
    Input,
}

impl TextKind {
    /// Returns the name in its events, and the field that holds the whole text.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Reasoning => ("reasoning_text", "text"),
            Self::Summary => ("reasoning_summary_text", "text"),
            Self::Answer => ("output_text", "text"),
            Self::Arguments => ("function_call_arguments", "arguments"),
            Self::Input => ("custom_tool_call_input", "input"),
        }
    }
}

pub struct OpenItem {
    /// The item's position in the output.
    pub index: usize,
    id: String,
    /// `None` for an item that is complete from the start.
    kind: Option<TextKind>,
    text: String,
    logprobs: Vec<LogProb>,
    decoder: InputDecoder,
}

impl OpenItem {
    /// The text that a call has already becomes its first delta.
    pub fn begin(item: &mut Item, index: usize, wants_summary: bool, events: &mut Events) -> Self {
        let (kind, text) = match &mut item.body {
            ItemBody::Reasoning { .. } if wants_summary => (Some(TextKind::Summary), None),
            ItemBody::Reasoning { .. } => (Some(TextKind::Reasoning), None),
            ItemBody::Message { .. } => (Some(TextKind::Answer), None),
            ItemBody::FunctionCall { arguments, .. } => (Some(TextKind::Arguments), Some(std::mem::take(arguments))),
            ItemBody::CustomToolCall { input, .. } => (Some(TextKind::Input), Some(std::mem::take(input))),
            _ => (None, None),
        };
        item.status = ItemStatus::InProgress;
        events.push("response.output_item.added", || json!({"output_index": index, "item": item}));
        let id = item.id.clone();
        let decoder = InputDecoder::default();
        let mut open = Self { index, id, kind, text: String::new(), logprobs: Vec::new(), decoder };
        open.take_part("added", events);
        open.append(&text.unwrap_or_default(), Vec::new(), events);
        open
    }

    /// Takes a piece as the engine has sent it.
    pub fn write(&mut self, piece: &str, logprobs: Vec<LogProb>, events: &mut Events) {
        let decoded = (self.kind == Some(TextKind::Input)).then(|| self.decoder.push(piece));
        self.append(decoded.as_deref().unwrap_or(piece), logprobs, events);
    }

    pub fn close(mut self, item: &mut Item, status: ItemStatus, events: &mut Events) {
        let rest = std::mem::take(&mut self.decoder).finish();
        self.append(&rest, Vec::new(), events);
        if let Some((name, field)) = self.kind.map(TextKind::names) {
            events.push(&format!("response.{name}.done"), || {
                let mut event = json!(self.text_event(field, &self.text, &self.logprobs));
                if let ItemBody::FunctionCall { name, .. } = &item.body {
                    event["name"] = name.as_str().into();
                }
                event
            });
        }
        match &mut item.body {
            ItemBody::Reasoning { summary, content } if self.kind == Some(TextKind::Summary) => {
                content.push(Content::ReasoningText { text: self.text.clone() });
                summary.extend(self.take_part("done", events));
            }
            ItemBody::Message { content, .. } | ItemBody::Reasoning { content, .. } => {
                content.extend(self.take_part("done", events))
            }
            ItemBody::FunctionCall { arguments: text, .. } | ItemBody::CustomToolCall { input: text, .. } => {
                *text = self.text
            }
            _ => {}
        }
        item.status = if self.kind.is_some() { status } else { ItemStatus::Completed };
        events.push("response.output_item.done", || {
            Value::from_iter([("output_index", self.index.into()), ("item", item.to_output())])
        });
    }

    fn append(&mut self, text: &str, logprobs: Vec<LogProb>, events: &mut Events) {
        if let Some(kind) = self.kind.filter(|_| !text.is_empty()) {
            events.push(&format!("response.{}.delta", kind.names().0), || self.text_event("delta", text, &logprobs));
            self.text.push_str(text);
            self.logprobs.extend(logprobs);
        }
    }

    /// Makes a part of the text so far, and announces it. Calls have none.
    fn take_part(&mut self, stage: &str, events: &mut Events) -> Option<Content> {
        let text = std::mem::take(&mut self.text);
        let logprobs = std::mem::take(&mut self.logprobs);
        let (name, part) = match self.kind? {
            TextKind::Reasoning => ("content_part", Content::ReasoningText { text }),
            TextKind::Summary => ("reasoning_summary_part", Content::SummaryText { text }),
            TextKind::Answer => ("content_part", Content::OutputText { text, annotations: Vec::new(), logprobs }),
            TextKind::Arguments | TextKind::Input => return None,
        };
        events.push(&format!("response.{name}.{stage}"), || ItemEvent {
            item: self,
            field: "part",
            value: json!(part),
            logprobs: None,
        });
        Some(part)
    }

    fn text_event<'a>(&'a self, field: &'a str, text: &'a str, logprobs: &'a [LogProb]) -> ItemEvent<'a, &'a str> {
        ItemEvent {
            item: self,
            field,
            value: text,
            logprobs: (self.kind == Some(TextKind::Answer)).then_some(logprobs),
        }
    }
}

/// An event about an item. Every token causes one, so it is written without building a `Value`.
struct ItemEvent<'a, Payload> {
    item: &'a OpenItem,
    field: &'a str,
    value: Payload,
    logprobs: Option<&'a [LogProb]>,
}

impl<Payload: Serialize> Serialize for ItemEvent<'_, Payload> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut event = serializer.serialize_map(None)?;
        event.serialize_entry("item_id", &self.item.id)?;
        event.serialize_entry("output_index", &self.item.index)?;
        event.serialize_entry(self.field, &self.value)?;
        match self.item.kind {
            Some(TextKind::Summary) => event.serialize_entry("summary_index", &0)?,
            Some(TextKind::Reasoning | TextKind::Answer) => event.serialize_entry("content_index", &0)?,
            _ => {}
        }
        if let Some(logprobs) = self.logprobs {
            // A `Value` widens the numbers, as in the final response.
            event.serialize_entry("logprobs", &json!(logprobs))?;
        }
        event.end()
    }
}
