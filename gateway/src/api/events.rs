//! The events of a streamed response.

use std::fmt::Write as _;

use serde_json::{Value, json};

use super::request::object;

/// Events in their wire format. A response that is not streamed has none.
#[derive(Default)]
pub struct Events {
    pending: Option<String>,
    sent: u64,
    /// Where Open Responses contradicts OpenAI, the client expects the former.
    is_open_responses: bool,
}

impl Events {
    pub fn new(is_streamed: bool, is_open_responses: bool) -> Self {
        Self { pending: is_streamed.then(String::new), sent: 0, is_open_responses }
    }

    pub fn push(&mut self, kind: &str, fields: impl FnOnce() -> Value) {
        let Some(pending) = &mut self.pending else { return };
        let kind = match kind {
            "response.reasoning_text.delta" if self.is_open_responses => "response.reasoning.delta",
            "response.reasoning_text.done" if self.is_open_responses => "response.reasoning.done",
            _ => kind,
        };
        let mut event = object(json!({"type": kind, "sequence_number": self.sent}));
        event.extend(object(fields()));
        let _ = write!(pending, "event: {kind}\ndata: {}\n\n", Value::Object(event));
        self.sent += 1;
    }

    pub fn end(&mut self) {
        if let (Some(pending), true) = (&mut self.pending, self.is_open_responses) {
            pending.push_str("data: [DONE]\n\n");
        }
    }

    pub fn take(&mut self) -> Option<String> {
        self.pending.as_mut().filter(|pending| !pending.is_empty()).map(std::mem::take)
    }
}
