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
    Message {
        role: Speaker,
        content: Vec<Content>,
    },
    FunctionCall {
        call_id: String,
        name: String,
        arguments: String,
    },
    FunctionCallOutput {
        call_id: String,
        output: ToolOutput,
    },
    Reasoning {
        summary: Vec<Content>,
        content: Vec<Content>,
    },
    /// Replaces all items before it by those that it carries.
    Compaction {
        encrypted_content: String,
        #[serde(skip)]
        carried: Vec<ItemBody>,
    },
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
    InputText {
        text: String,
    },
    InputImage {
        image_url: String,
        detail: String,
    },
    /// The text stays with the item, so that the prompt outlasts the file and the version of its reader.
    InputFile {
        #[serde(skip_serializing_if = "Option::is_none")]
        file_id: Option<String>,
        filename: String,
        text: String,
        /// The content in a request, until it has been read.
        #[serde(skip)]
        file_data: Option<String>,
    },
    OutputText {
        text: String,
        annotations: Vec<Value>,
    },
    Refusal {
        refusal: String,
    },
    ReasoningText {
        text: String,
    },
    SummaryText {
        text: String,
    },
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
        Self { id: log.new_member(body.id_prefix()), ..Self::unnamed(body) }
    }

    /// For a prompt of the gateway's own.
    pub fn unnamed(body: ItemBody) -> Self {
        Self { id: String::new(), status: ItemStatus::Completed, body }
    }

    pub fn speaker(&self) -> Option<Speaker> {
        match self.body {
            ItemBody::Message { role, .. } => Some(role),
            _ => None,
        }
    }
}

impl ItemBody {
    pub fn text(role: Speaker, text: String) -> Self {
        let part = if role == Speaker::Assistant {
            Content::OutputText { text, annotations: Vec::new() }
        } else {
            Content::InputText { text }
        };
        Self::Message { role, content: vec![part] }
    }

    pub fn id_prefix(&self) -> &'static str {
        match self {
            Self::Message { .. } => "msg",
            Self::FunctionCall { .. } => "fc",
            Self::FunctionCallOutput { .. } => "fco",
            Self::Reasoning { .. } => "rs",
            Self::Compaction { .. } => "cmp",
        }
    }

    pub fn parts(&self) -> &[Content] {
        match self {
            Self::Message { content: parts, .. }
            | Self::Reasoning { content: parts, .. }
            | Self::FunctionCallOutput { output: ToolOutput::Parts(parts), .. } => parts,
            _ => &[],
        }
    }

    pub fn is_instruction(&self) -> bool {
        matches!(self, Self::Message { role: Speaker::System | Speaker::Developer, .. })
    }

    pub fn is_from_model(&self) -> bool {
        match self {
            Self::Message { role, .. } => *role == Speaker::Assistant,
            other => !matches!(other, Self::FunctionCallOutput { .. }),
        }
    }

    pub fn is_reasoning(&self) -> bool {
        matches!(self, Self::Reasoning { .. })
    }

    pub fn is_compaction(&self) -> bool {
        matches!(self, Self::Compaction { .. })
    }
}

impl Content {
    pub fn is_file(&self) -> bool {
        matches!(self, Self::InputFile { .. })
    }

    /// `None` for an image.
    pub fn text(&self) -> Option<&str> {
        match self {
            Self::InputText { text }
            | Self::InputFile { text, .. }
            | Self::OutputText { text, .. }
            | Self::Refusal { refusal: text }
            | Self::ReasoningText { text }
            | Self::SummaryText { text } => Some(text),
            Self::InputImage { .. } => None,
        }
    }
}
