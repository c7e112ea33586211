//! Turns the chunks of a chat completion into a message and its events.

use std::sync::Arc;

use serde_json::{Value, json};

use super::chat::list;
use crate::api::streams::BodyWriter;
use crate::error::{ApiError, Result};
use crate::memory::{COPIES, Reservation};
use crate::report::TokenCounts;
use crate::turn::Ending;

/// What a block holds besides its text.
const BLOCK_BYTES: u64 = 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockKind {
    Thinking,
    Text,
    /// The call with this index.
    Call(u64),
}

struct Block {
    kind: BlockKind,
    /// The block without its text.
    start: Value,
    /// Stays empty in a stream.
    text: String,
    is_open: bool,
}

pub struct Answer {
    /// `None` unless the message is streamed.
    events: Option<String>,
    /// `Null` before the first block.
    message: Value,
    blocks: Vec<Block>,
    counts: TokenCounts,
    finish_reason: Option<String>,
    /// llama-server 9222 stops at a sequence, but does not name it.
    stop_sequence: Option<String>,
    memory: Arc<Reservation>,
}

pub fn event(data: &Value) -> String {
    format!("event: {}\ndata: {data}\n\n", data["type"].as_str().unwrap_or_default())
}

impl Answer {
    pub fn new(is_streamed: bool, memory: Arc<Reservation>) -> Self {
        Self {
            events: is_streamed.then(String::new),
            message: Value::default(),
            blocks: Vec::new(),
            counts: TokenCounts::default(),
            finish_reason: None,
            stop_sequence: None,
            memory,
        }
    }

    pub fn add(&mut self, chunk: &Value) -> Result<()> {
        fn text(value: &Value) -> Option<&str> {
            value.as_str().filter(|text| !text.is_empty())
        }
        self.counts.observe(chunk);
        let choice = &chunk["choices"][0];
        let delta = &choice["delta"];
        let thinking = text(&delta["reasoning"]).or(text(&delta["reasoning_content"]));
        for (kind, text) in [(BlockKind::Thinking, thinking), (BlockKind::Text, text(&delta["content"]))] {
            text.map_or(Ok(()), |text| self.write(chunk, kind, &Value::Null, text))?;
        }
        for call in list(&delta["tool_calls"]) {
            let kind = BlockKind::Call(call["index"].as_u64().unwrap_or(0));
            self.write(chunk, kind, call, text(&call["function"]["arguments"]).unwrap_or_default())?;
        }
        // The names of llama.cpp, vLLM and SGLang.
        let stops = [&chunk["__verbose"]["stopping_word"], &choice["stop_reason"], &choice["matched_stop"]];
        if let Some(stop) = stops.into_iter().find_map(text) {
            self.stop_sequence = Some(stop.to_owned());
        }
        if let Some(reason) = text(&choice["finish_reason"]) {
            self.start(chunk);
            self.finish_reason = Some(reason.to_owned());
        }
        Ok(())
    }

    pub fn finish(&mut self) -> Result<(Value, Ending)> {
        let has_call = self.blocks.iter().any(|block| matches!(block.kind, BlockKind::Call(_)));
        let reason = match self.finish_reason.as_deref() {
            None => {
                return Err(ApiError::engine("The engine's stream has ended before its answer."));
            }
            Some("length") => "max_tokens",
            Some("content_filter") => "refusal",
            _ if has_call => "tool_use",
            _ if self.stop_sequence.is_some() => "stop_sequence",
            _ => "end_turn",
        };
        self.close_blocks(|_| true);
        let delta = json!({"stop_reason": reason, "stop_sequence": self.stop_sequence});
        self.push(&json!({"type": "message_delta", "delta": delta, "usage": self.usage()}));
        self.push(&json!({"type": "message_stop"}));
        let mut message = self.message.take();
        message["content"] = self.blocks.drain(..).map(Block::whole).collect();
        message["stop_reason"] = reason.into();
        message["stop_sequence"] = self.stop_sequence.take().into();
        message["usage"] = self.usage();
        Ok((message, if has_call { Ending::ToolCall } else { Ending::Answer }))
    }

    pub async fn flush(&mut self, client: Option<&BodyWriter>) {
        if let (Some(events), Some(client)) = (self.events.as_mut().filter(|events| !events.is_empty()), client) {
            client.write(std::mem::take(events)).await;
        }
    }

    fn start(&mut self, chunk: &Value) {
        if self.message.is_null() {
            self.message = json!({
                "id": format!("msg_{:032x}", rand::random::<u128>()),
                "type": "message",
                "role": "assistant",
                "model": chunk["model"],
                "content": [],
                "stop_reason": null,
                "stop_sequence": null,
                "usage": self.usage(),
            });
            self.push(&json!({"type": "message_start", "message": self.message}));
        }
    }

    fn write(&mut self, chunk: &Value, kind: BlockKind, call: &Value, text: &str) -> Result<()> {
        self.start(chunk);
        let open = self.blocks.iter().rposition(|block| block.is_open && block.kind == kind);
        let index = open.map_or_else(|| self.open_block(kind, call), Ok)?;
        if self.events.is_none() {
            self.memory.grow_for_answer(COPIES * text.len() as u64)?;
            self.blocks[index].text.push_str(text);
        } else if !text.is_empty() {
            let delta = match kind {
                BlockKind::Thinking => json!({"type": "thinking_delta", "thinking": text}),
                BlockKind::Text => json!({"type": "text_delta", "text": text}),
                BlockKind::Call(_) => json!({"type": "input_json_delta", "partial_json": text}),
            };
            self.push(&json!({"type": "content_block_delta", "index": index, "delta": delta}));
        }
        Ok(())
    }

    fn open_block(&mut self, kind: BlockKind, call: &Value) -> Result<usize> {
        self.memory.grow_for_answer(BLOCK_BYTES)?;
        // The arguments of several calls can alternate, so calls stay open until the end.
        self.close_blocks(|open| !matches!(open, BlockKind::Call(_)));
        let start = match kind {
            BlockKind::Thinking => json!({"type": "thinking", "thinking": "", "signature": ""}),
            BlockKind::Text => json!({"type": "text", "text": ""}),
            BlockKind::Call(_) => {
                let id = call["id"].as_str().filter(|id| !id.is_empty());
                let id = id.map_or_else(|| format!("toolu_{:016x}", rand::random::<u64>()), str::to_owned);
                json!({"type": "tool_use", "id": id, "name": call["function"]["name"], "input": {}})
            }
        };
        let index = self.blocks.len();
        self.push(&json!({"type": "content_block_start", "index": index, "content_block": start}));
        self.blocks.push(Block { kind, start, text: String::new(), is_open: true });
        Ok(index)
    }

    fn close_blocks(&mut self, which: impl Fn(BlockKind) -> bool) {
        for index in 0..self.blocks.len() {
            let kind = self.blocks[index].kind;
            if !which(kind) || !std::mem::take(&mut self.blocks[index].is_open) {
                continue;
            }
            if kind == BlockKind::Thinking {
                // Clients send only signed thinking back.
                let delta = json!({"type": "signature_delta", "signature": ""});
                self.push(&json!({"type": "content_block_delta", "index": index, "delta": delta}));
            }
            self.push(&json!({"type": "content_block_stop", "index": index}));
        }
    }

    fn usage(&self) -> Value {
        let TokenCounts { cached, generated, .. } = self.counts;
        json!({"input_tokens": self.counts.computed(), "cache_read_input_tokens": cached, "output_tokens": generated})
    }

    fn push(&mut self, data: &Value) {
        if let Some(events) = &mut self.events {
            events.push_str(&event(data));
        }
    }
}

impl Block {
    fn whole(self) -> Value {
        let Self { kind, mut start, text, .. } = self;
        match kind {
            BlockKind::Thinking => start["thinking"] = text.into(),
            BlockKind::Text => start["text"] = text.into(),
            // `max_tokens` can cut the arguments off.
            BlockKind::Call(_) => start["input"] = Value::Object(serde_json::from_str(&text).unwrap_or_default()),
        }
        start
    }
}
