//! Turns items into the messages of a chat completion. The same items always give the same messages, or the KV cache would not be found.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::LazyLock;

use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::item::{Content, Item, ItemBody, Speaker, ToolOutput};
use crate::truncation;

static ACKNOWLEDGEMENT: LazyLock<ItemBody> =
    LazyLock::new(|| ItemBody::text(Speaker::Assistant, "Understood.".to_owned()));

pub fn messages(instructions: Option<&str>, items: &[&Item]) -> Vec<Value> {
    let mut messages = Vec::from_iter(instructions.map(|text| json!({"role": "system", "content": text})));
    let (mut calls, mut reasoning) = (HashSet::new(), None);
    for body in expanded(items) {
        match body {
            ItemBody::Compaction { .. } => {}
            ItemBody::Reasoning { content, .. } => reasoning = Some(text(content)).filter(|text| !text.is_empty()),
            ItemBody::Message { role: Speaker::User, content } => {
                reasoning = None;
                messages.push(Value::from_iter([("role", "user".into()), ("content", text_or_parts(content))]));
            }
            // Many chat templates know no developer, and accept only one system message.
            ItemBody::Message { role: Speaker::System | Speaker::Developer, content } => match &mut messages[..] {
                [first] if first["role"] == "system" => append(first, "\n\n", &text(content)),
                _ => messages.push(json!({"role": "system", "content": text(content)})),
            },
            ItemBody::Message { role: Speaker::Assistant, content } => {
                let message = assistant(&mut messages, reasoning.take());
                let is_empty = message["content"] == "";
                append(message, if is_empty { "" } else { "\n\n" }, &text(content));
            }
            ItemBody::FunctionCall { call_id, name, arguments } => {
                calls.insert(call_id);
                // Engines refuse a history with arguments that are no JSON, such as those that `max_output_tokens` has cut off.
                let arguments = if serde_json::from_str::<IgnoredAny>(arguments).is_ok() { arguments } else { "{}" };
                let call =
                    json!({"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments}});
                match &mut assistant(&mut messages, reasoning.take())["tool_calls"] {
                    Value::Array(calls) => calls.push(call),
                    none => *none = json!([call]),
                }
            }
            // Its call was deleted or truncated.
            ItemBody::FunctionCallOutput { call_id, .. } if !calls.contains(call_id) => {}
            ItemBody::FunctionCallOutput { call_id, output } => {
                let content = match output {
                    ToolOutput::Text(text) => text.as_str().into(),
                    ToolOutput::Parts(parts) => text_or_parts(parts),
                };
                messages.push(json!({"role": "tool", "tool_call_id": call_id, "content": content}));
            }
        }
    }
    messages
}

/// Returns the assistant's current message, which holds its reasoning, its text and its calls.
fn assistant(messages: &mut Vec<Value>, reasoning: Option<String>) -> &mut Value {
    if messages.last().is_none_or(|last| last["role"] != "assistant") {
        messages.push(json!({"role": "assistant", "content": ""}));
    }
    let last = messages.len() - 1;
    if let Some(reasoning) = reasoning {
        // vLLM reads the first name, llama.cpp and SGLang the second.
        messages[last]["reasoning"] = reasoning.as_str().into();
        messages[last]["reasoning_content"] = reasoning.into();
    }
    &mut messages[last]
}

fn append(message: &mut Value, separator: &str, text: &str) {
    if let Value::String(content) = &mut message["content"] {
        content.extend([separator, text]);
    }
}

/// Replaces the last compaction, and all before it, by what it carries.
pub fn expanded<'a>(items: &[&'a Item]) -> Vec<&'a ItemBody> {
    let (before, rest) = items.split_at(truncation::last_compaction(items));
    let Some(ItemBody::Compaction { carried, .. }) = rest.first().map(|item| &item.body) else {
        return items.iter().map(|item| &item.body).collect();
    };
    let mut all: Vec<_> = carried.iter().take_while(|body| body.is_instruction()).collect();
    let mut others = carried[all.len()..].iter().chain(rest[1..].iter().map(|item| &item.body));
    for (index, body) in before.iter().map(|item| &item.body).filter(|body| body.is_instruction()).enumerate() {
        match all.is_empty() {
            _ if all.contains(&body) => {}
            // The client has a new version of its first message.
            false if index == 0 => all[0] = body,
            _ => all.push(body),
        }
    }
    all.extend(others.next());
    // The summary is a user's message, and many chat templates insist that the roles alternate.
    if others.clone().next().is_some_and(|body| !body.is_from_model()) {
        all.push(&ACKNOWLEDGEMENT);
    }
    all.extend(others);
    all
}

/// Documents come first, and their names last, so that all questions about a document begin with the same tokens.
fn documents_first(parts: &[Content]) -> impl Iterator<Item = &Content> {
    parts.iter().filter(|part| part.is_file()).chain(parts.iter().filter(|part| !part.is_file()))
}

fn rendered(part: &Content) -> Option<Cow<'_, str>> {
    match part {
        Content::InputFile { filename, text, .. } => {
            Some(format!("<document>\n{}\n<name>{filename}</name>\n</document>", text.trim_end()).into())
        }
        _ => part.text().map(Cow::from),
    }
}

fn text(parts: &[Content]) -> String {
    documents_first(parts).filter_map(rendered).collect::<Vec<_>>().join("\n")
}

fn text_or_parts(parts: &[Content]) -> Value {
    if parts.iter().all(|part| part.text().is_some()) {
        return text(parts).into();
    }
    let part = |part: &Content| match part {
        Content::InputImage { image_url, .. } => json!({"type": "image_url", "image_url": {"url": image_url}}),
        _ => json!({"type": "text", "text": rendered(part)}),
    };
    documents_first(parts).map(part).collect()
}
