//! Turns items into the messages of a chat completion. The same items always give the same messages, or the KV cache would not be found.

use std::borrow::Cow;
use std::collections::HashSet;

use serde_json::{Value, json};

use super::tools::definitions::{self, Tool};
use super::tools::{Toolbox, to_function};
use crate::item::{Content, ItemBody, Speaker, ToolOutput};

pub fn messages(instructions: Option<&str>, items: &[&ItemBody], tools: &Toolbox) -> Vec<Value> {
    let mut chat = Transcript::default();
    let (leading, rest) = items.split_at(items.iter().take_while(|body| body.is_instruction()).count());
    // Many chat templates know no developer, and accept only one system message.
    let is_hidden =
        |tool: &Tool| !tool.is_deferred && tools.get(tool.function_name()).is_some_and(|it| !tools.is_declared(it));
    let rules = leading.iter().filter_map(|body| match body {
        ItemBody::AdditionalTools { tools: added, .. } => {
            definitions::of_item(added).iter().any(is_hidden).then(|| announcement(added, tools))
        }
        _ => Some(text(body.parts())),
    });
    let system = instructions.map(str::to_owned).into_iter().chain(rules).reduce(|all, next| all + "\n\n" + &next);
    chat.messages.extend(system.map(|text| message("system", text.into())));
    let mut calls = HashSet::new();
    for body in rest {
        match body {
            ItemBody::Reasoning { content, .. } => chat.reasoning.push_str(&text(content)),
            ItemBody::Message { role: Speaker::User, content } => chat.add_question(text_or_parts(content)),
            ItemBody::Message { role: Speaker::Assistant, content } => append(chat.assistant(), text(content).into()),
            ItemBody::Message { content, .. } => chat.notes.push(text(content)),
            ItemBody::AdditionalTools { tools: added, .. } => chat.notes.push(announcement(added, tools)),
            // A result is left out if its call was deleted or truncated.
            _ if body.answered_call().is_some_and(|id| calls.contains(id)) => {
                let mut result = message("tool", result(body, tools));
                result["tool_call_id"] = body.answered_call().into();
                chat.messages.push(result);
            }
            _ => {
                let Some(call) = tools.call_of(body) else { continue };
                calls.extend(body.call_id());
                match &mut chat.assistant()["tool_calls"] {
                    Value::Array(calls) => calls.push(call),
                    none => *none = Value::Array(vec![call]),
                }
            }
        }
    }
    chat.place_notes();
    chat.messages
}

#[derive(Default)]
struct Transcript {
    messages: Vec<Value>,
    /// Waits for the assistant's message.
    reasoning: String,
    /// Later instructions wait until the results of all calls have passed.
    notes: Vec<String>,
}

impl Transcript {
    fn place_notes(&mut self) {
        self.notes.drain(..).for_each(|note| add_note(&mut self.messages, &note));
    }

    fn add_question(&mut self, content: Value) {
        self.reasoning.clear();
        if self.notes.is_empty() {
            return self.messages.push(message("user", content));
        }
        last_of(&mut self.messages, &["user"]);
        self.place_notes();
        append(last_of(&mut self.messages, &["user"]), content);
    }

    /// Returns the assistant's current message, which holds its reasoning, its text and its calls.
    fn assistant(&mut self) -> &mut Value {
        self.place_notes();
        let message = last_of(&mut self.messages, &["assistant"]);
        if !self.reasoning.is_empty() {
            // vLLM reads the first name, llama.cpp and SGLang the second.
            for name in ["reasoning", "reasoning_content"] {
                match &mut message[name] {
                    Value::String(earlier) => earlier.push_str(&self.reasoning),
                    none => *none = self.reasoning.as_str().into(),
                }
            }
            self.reasoning.clear();
        }
        message
    }
}

/// Adds an instruction to the end of a prompt. Templates refuse a later system message, drop it or move it to the beginning. A further
/// message of the user would break the alternation of roles, and make them remove the reasoning of the running turn.
pub fn add_note(messages: &mut Vec<Value>, note: &str) {
    append(last_of(messages, &["user", "tool"]), format!("<system>\n{note}\n</system>").into());
}

fn message(role: &str, content: Value) -> Value {
    Value::from_iter([("role", role.into()), ("content", content)])
}

/// Returns the last message if it has one of the roles, or else a new one with the first role.
fn last_of<'a>(messages: &'a mut Vec<Value>, roles: &[&str]) -> &'a mut Value {
    if messages.last().is_none_or(|last| roles.iter().all(|role| last["role"] != *role)) {
        messages.push(message(roles[0], "".into()));
    }
    let last = messages.len() - 1;
    &mut messages[last]
}

/// Both contents are a text or a list of parts.
fn append(message: &mut Value, more: Value) {
    let parts = |content| match content {
        Value::Array(parts) => parts,
        text => vec![json!({"type": "text", "text": text})],
    };
    message["content"] = match (message["content"].take(), more) {
        (content, more) if content == "" => more,
        (Value::String(text), Value::String(more)) => (text + "\n\n" + &more).into(),
        (content, more) => {
            let mut all = parts(content);
            all.extend(parts(more));
            all.into()
        }
    };
}

fn result(body: &ItemBody, tools: &Toolbox) -> Value {
    match body {
        ItemBody::FunctionCallOutput { output: ToolOutput::Text(text), .. }
        | ItemBody::CustomToolCallOutput { output: ToolOutput::Text(text), .. }
        | ItemBody::LocalShellCallOutput { output: ToolOutput::Text(text), .. } => text.as_str().into(),
        ItemBody::ShellCallOutput { output, .. } => json!(output).to_string().into(),
        ItemBody::ApplyPatchCallOutput { output, failed, .. } => {
            let verdict = if *failed { "The patch has failed." } else { "The patch was applied." };
            format!("{verdict}\n{}", output.as_deref().unwrap_or_default()).trim_end().into()
        }
        ItemBody::ToolSearchOutput { tools: found, .. } => announcement(found, tools).into(),
        _ => text_or_parts(body.parts()),
    }
}

/// Tells the model about tools that arrive within a conversation.
fn announcement(added: &[Value], tools: &Toolbox) -> String {
    let added = definitions::of_item(added).into_iter();
    match tools.has_dispatcher() {
        true => {
            format!("Tools for {}: {}", definitions::DISPATCHER, added.map(|tool| tool.function).collect::<Value>())
        }
        false => format!("New tools: {}", added.map(|tool| tool.function_name().to_owned()).collect::<Value>()),
    }
}

/// Returns the content of any item, with a placeholder for each image.
pub fn plain_text(body: &ItemBody, tools: &Toolbox) -> String {
    if let ItemBody::FunctionCall { arguments, .. } = body {
        return arguments.clone();
    }
    match to_function(body).map_or_else(|| result(body, tools), |(_, arguments)| arguments.into()) {
        Value::String(text) => text,
        _ => {
            let parts = documents_first(body.parts()).map(|part| rendered(part).unwrap_or("[image]".into()));
            parts.collect::<Vec<_>>().join("\n")
        }
    }
}

/// Documents come first, and their names last, so that all questions about a document begin with the same tokens.
fn documents_first(parts: &[Content]) -> impl Iterator<Item = &Content> {
    parts.iter().filter(|part| part.is_file()).chain(parts.iter().filter(|part| !part.is_file()))
}

fn rendered(part: &Content) -> Option<Cow<'_, str>> {
    match part {
        Content::InputFile { filename, text, .. } => Some(document(text, filename).into()),
        _ => part.text().map(Cow::from),
    }
}

pub fn document(text: &str, name: &str) -> String {
    format!("<document>\n{}\n<name>{name}</name>\n</document>", text.trim_end())
}

fn text(parts: &[Content]) -> String {
    documents_first(parts).filter_map(rendered).collect::<Vec<_>>().join("\n")
}

fn text_or_parts(parts: &[Content]) -> Value {
    if parts.iter().all(|part| part.text().is_some()) {
        return text(parts).into();
    }
    let part = |part: &Content| match part {
        Content::InputImage { image_url, .. } | Content::ComputerScreenshot { image_url } => {
            json!({"type": "image_url", "image_url": {"url": image_url}})
        }
        _ => json!({"type": "text", "text": rendered(part)}),
    };
    documents_first(parts).map(part).collect()
}
