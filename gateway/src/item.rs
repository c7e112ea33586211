//! The items of a conversation, as OpenAI's API returns them and as they are stored.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::ids::LogId;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Item {
    pub id: String,
    pub status: ItemStatus,
    #[serde(flatten)]
    pub body: ItemBody,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ItemStatus {
    InProgress,
    Completed,
    Incomplete,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum ItemBody {
    Message { role: Speaker, content: Vec<Content> },
    FunctionCall { call_id: String, name: String, arguments: String },
    FunctionCallOutput { call_id: String, output: ToolOutput },
    Reasoning { summary: Vec<Content>, content: Vec<Content> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Speaker {
    System,
    Developer,
    User,
    Assistant,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Content {
    InputText { text: String },
    InputImage { image_url: String, detail: String },
    OutputText { text: String, annotations: Vec<Value> },
    Refusal { refusal: String },
    ReasoningText { text: String },
    SummaryText { text: String },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ToolOutput {
    Text(String),
    Parts(Vec<Content>),
}

impl Item {
    /// Gives an item an id in a log.
    pub fn new(log: LogId, body: ItemBody) -> Self {
        let prefix = match body {
            ItemBody::Message { .. } => "msg",
            ItemBody::FunctionCall { .. } => "fc",
            ItemBody::FunctionCallOutput { .. } => "fco",
            ItemBody::Reasoning { .. } => "rs",
        };
        Self { id: log.new_member(prefix), status: ItemStatus::Completed, body }
    }

    pub fn speaker(&self) -> Option<Speaker> {
        match self.body {
            ItemBody::Message { role, .. } => Some(role),
            _ => None,
        }
    }
}

impl Content {
    /// `None` for an image.
    pub fn text(&self) -> Option<&str> {
        match self {
            Self::InputText { text }
            | Self::OutputText { text, .. }
            | Self::Refusal { refusal: text }
            | Self::ReasoningText { text }
            | Self::SummaryText { text } => Some(text),
            Self::InputImage { .. } => None,
        }
    }
}
