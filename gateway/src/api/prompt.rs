//! Turns items into the messages of a chat completion. The same items always give the same messages, or the KV cache would not be found.

use std::collections::HashSet;

use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::item::{Content, Item, ItemBody, Speaker, ToolOutput};

pub fn messages(instructions: Option<&str>, items: &[&Item]) -> Vec<Value> {
    let mut messages = Vec::from_iter(instructions.map(|text| json!({"role": "system", "content": text})));
    let (mut calls, mut reasoning) = (HashSet::new(), None);
    for item in items {
        match &item.body {
            ItemBody::Reasoning { content, .. } => reasoning = Some(text(content)).filter(|text| !text.is_empty()),
            ItemBody::Message { role: Speaker::User, content } => {
                reasoning = None;
                messages.push(json!({"role": "user", "content": text_or_parts(content)}));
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

fn text(parts: &[Content]) -> String {
    parts.iter().filter_map(Content::text).collect::<Vec<_>>().join("\n")
}

fn text_or_parts(parts: &[Content]) -> Value {
    if parts.iter().all(|part| part.text().is_some()) {
        return text(parts).into();
    }
    let part = |part: &Content| match part {
        Content::InputImage { image_url, .. } => json!({"type": "image_url", "image_url": {"url": image_url}}),
        _ => json!({"type": "text", "text": part.text()}),
    };
    parts.iter().map(part).collect()
}
