//! The items of a conversation, as OpenAI's API returns them and as they are stored.

mod actions;
mod logprobs;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine as _};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use self::actions::{ComputerAction, ExecAction, PatchOperation, ShellAction, ShellResult};
pub use self::logprobs::LogProb;
use crate::ids::LogId;

/// Begins the `encrypted_content` of reasoning, which clients keep. The digit is the version.
const REASONING_PREFIX: &str = "kvr1.";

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
    Failed,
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
        #[serde(skip_serializing_if = "Option::is_none")]
        namespace: Option<String>,
        arguments: String,
    },
    FunctionCallOutput {
        call_id: String,
        output: ToolOutput,
    },
    CustomToolCall {
        call_id: String,
        name: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        namespace: Option<String>,
        input: String,
    },
    CustomToolCallOutput {
        call_id: String,
        output: ToolOutput,
    },
    ShellCall {
        call_id: String,
        action: ShellAction,
        environment: (),
    },
    ShellCallOutput {
        call_id: String,
        output: Vec<ShellResult>,
        max_output_length: Option<u64>,
    },
    LocalShellCall {
        call_id: String,
        action: ExecAction,
    },
    LocalShellCallOutput {
        call_id: String,
        output: ToolOutput,
    },
    ApplyPatchCall {
        call_id: String,
        operation: PatchOperation,
    },
    ApplyPatchCallOutput {
        call_id: String,
        output: Option<String>,
        /// Repeats the status, which the model must see.
        failed: bool,
    },
    ComputerCall {
        call_id: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        action: Option<ComputerAction>,
        #[serde(skip_serializing_if = "Option::is_none")]
        actions: Option<Vec<ComputerAction>>,
        pending_safety_checks: [(); 0],
    },
    ComputerCallOutput {
        call_id: String,
        output: Content,
    },
    ToolSearchCall {
        call_id: String,
        execution: String,
        arguments: Map<String, Value>,
    },
    ToolSearchOutput {
        call_id: String,
        execution: String,
        tools: Vec<Value>,
    },
    AdditionalTools {
        role: Speaker,
        tools: Vec<Value>,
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
    ComputerScreenshot {
        image_url: String,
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
        #[serde(default)]
        logprobs: Vec<LogProb>,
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
        Self { id: String::new(), status: body.status(true), body }
    }

    /// Returns it as a response shows it. Many clients send back nothing of the reasoning but its `encrypted_content`, which needs no key
    /// because the same item shows the text.
    pub fn to_output(&self) -> Value {
        let mut json = json!(self);
        if let ItemBody::Reasoning { content, .. } = &self.body {
            let text: String = content.iter().filter_map(Content::text).collect();
            json["encrypted_content"] = format!("{REASONING_PREFIX}{}", BASE64.encode(text)).into();
        }
        json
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
        let part = if role == Speaker::Assistant { Content::answer(text) } else { Content::InputText { text } };
        Self::Message { role, content: vec![part] }
    }

    /// Takes the text from whichever field a client has kept. Another provider's `encrypted_content` is ignored.
    pub fn reasoning(summary: Vec<Content>, mut content: Vec<Content>, encrypted: Option<&str>) -> Self {
        if content.is_empty() {
            let decode = || String::from_utf8(BASE64.decode(encrypted?.strip_prefix(REASONING_PREFIX)?).ok()?).ok();
            let text =
                decode().unwrap_or_else(|| summary.iter().filter_map(Content::text).collect::<Vec<_>>().join("\n"));
            content.extend((!text.is_empty()).then_some(Content::ReasoningText { text }));
        }
        Self::Reasoning { summary, content }
    }

    pub fn status(&self, is_complete: bool) -> ItemStatus {
        match self {
            Self::ApplyPatchCallOutput { failed: true, .. } => ItemStatus::Failed,
            _ if is_complete => ItemStatus::Completed,
            _ => ItemStatus::Incomplete,
        }
    }

    pub fn id_prefix(&self) -> &'static str {
        match self {
            Self::Message { .. } => "msg",
            Self::FunctionCall { .. } => "fc",
            Self::FunctionCallOutput { .. } => "fco",
            Self::CustomToolCall { .. } => "ctc",
            Self::CustomToolCallOutput { .. } => "ctco",
            Self::ShellCall { .. } => "sh",
            Self::ShellCallOutput { .. } => "sho",
            Self::LocalShellCall { .. } => "lsh",
            Self::LocalShellCallOutput { .. } => "lsho",
            Self::ApplyPatchCall { .. } => "apc",
            Self::ApplyPatchCallOutput { .. } => "apco",
            Self::ComputerCall { .. } => "cu",
            Self::ComputerCallOutput { .. } => "cuo",
            Self::ToolSearchCall { .. } => "tsc",
            Self::ToolSearchOutput { .. } => "tso",
            Self::AdditionalTools { .. } => "at",
            Self::Reasoning { .. } => "rs",
            Self::Compaction { .. } => "cmp",
        }
    }

    /// `None` unless it is the call of a tool.
    pub fn call_id(&self) -> Option<&str> {
        match self {
            Self::FunctionCall { call_id, .. }
            | Self::CustomToolCall { call_id, .. }
            | Self::ShellCall { call_id, .. }
            | Self::LocalShellCall { call_id, .. }
            | Self::ApplyPatchCall { call_id, .. }
            | Self::ComputerCall { call_id, .. }
            | Self::ToolSearchCall { call_id, .. } => Some(call_id),
            _ => None,
        }
    }

    /// `None` unless it is the result of a tool.
    pub fn answered_call(&self) -> Option<&str> {
        match self {
            Self::FunctionCallOutput { call_id, .. }
            | Self::CustomToolCallOutput { call_id, .. }
            | Self::ShellCallOutput { call_id, .. }
            | Self::LocalShellCallOutput { call_id, .. }
            | Self::ApplyPatchCallOutput { call_id, .. }
            | Self::ComputerCallOutput { call_id, .. }
            | Self::ToolSearchOutput { call_id, .. } => Some(call_id),
            _ => None,
        }
    }

    pub fn is_call(&self) -> bool {
        self.call_id().is_some()
    }

    pub fn is_result(&self) -> bool {
        self.answered_call().is_some()
    }

    pub fn parts(&self) -> &[Content] {
        match self {
            Self::Message { content: parts, .. }
            | Self::Reasoning { content: parts, .. }
            | Self::FunctionCallOutput { output: ToolOutput::Parts(parts), .. }
            | Self::CustomToolCallOutput { output: ToolOutput::Parts(parts), .. } => parts,
            Self::ComputerCallOutput { output, .. } => std::slice::from_ref(output),
            _ => &[],
        }
    }

    pub fn is_instruction(&self) -> bool {
        matches!(self, Self::Message { role: Speaker::System | Speaker::Developer, .. } | Self::AdditionalTools { .. })
    }

    pub fn is_from_model(&self) -> bool {
        match self {
            Self::Message { role, .. } => *role == Speaker::Assistant,
            other => !other.is_result() && !other.is_instruction(),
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
    pub fn answer(text: String) -> Self {
        Self::OutputText { text, annotations: Vec::new(), logprobs: Vec::new() }
    }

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
            Self::InputImage { .. } | Self::ComputerScreenshot { .. } => None,
        }
    }
}
