//! The events of a streamed response.

use serde::Serialize;

#[derive(Serialize)]
struct Event<'a, Fields> {
    r#type: &'a str,
    sequence_number: u64,
    #[serde(flatten)]
    fields: Fields,
}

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

    pub fn push<Fields: Serialize>(&mut self, kind: &str, fields: impl FnOnce() -> Fields) {
        let Some(pending) = &mut self.pending else { return };
        let kind = match kind {
            "response.reasoning_text.delta" if self.is_open_responses => "response.reasoning.delta",
            "response.reasoning_text.done" if self.is_open_responses => "response.reasoning.done",
            _ => kind,
        };
        let event = Event { r#type: kind, sequence_number: self.sent, fields: fields() };
        let parts = ["event: ", kind, "\ndata: ", &serde_json::to_string(&event).unwrap_or_default(), "\n\n"];
        pending.reserve(parts.iter().map(|part| part.len()).sum());
        pending.extend(parts);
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
