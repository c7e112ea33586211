//! Translates a request for a message into a streamed chat completion, with the prompt that llama-server's own route would render.

use serde_json::{Map, Value, json};

use crate::error::{ApiError, Result};

/// These mean the same in both APIs.
const SHARED_FIELDS: [&str; 8] =
    ["model", "max_tokens", "temperature", "top_p", "top_k", "chat_template_kwargs", "cache_salt", "id_slot"];
/// llama-server's defaults for what Anthropic requires.
const MAX_TOKENS: u64 = 4096;
const THINKING_TOKENS: u64 = 10_000;

pub fn translate(request: Map<String, Value>, is_llama_server: bool) -> Result<Map<String, Value>> {
    let mut request = Value::Object(request);
    let mut chat = Map::new();
    let Value::Array(turns) = request["messages"].take() else {
        return Err(ApiError::invalid("messages", "'messages' must be a list of messages."));
    };
    let mut messages = Vec::new();
    if !request["system"].is_null() {
        messages.push(json!({"role": "system", "content": system_text(&request["system"])}));
    }
    messages.extend(turns.into_iter().flat_map(|turn| messages_of(turn, is_llama_server)));

    let mut set = |name: &str, value: Value| {
        if !value.is_null() {
            chat.insert(name.to_owned(), value);
        }
    };
    set("messages", messages.into());
    set("max_tokens", MAX_TOKENS.into());
    for name in SHARED_FIELDS {
        set(name, request[name].take());
    }
    set("stream", true.into());
    set("stream_options", json!({"include_usage": true}));
    set("stop", request["stop_sequences"].clone());
    if let tools @ [_, ..] = list(&request["tools"]) {
        let choice = &request["tool_choice"];
        set("tools", tools.iter().map(function).collect());
        set("tool_choice", tool_choice(choice, is_llama_server));
        set("parallel_tool_calls", (choice["disable_parallel_tool_use"] == true).then_some(false).into());
    }
    if let schema @ Value::Object(_) = &request["output_config"]["format"]["schema"] {
        set("response_format", json!({"type": "json_schema", "json_schema": {"name": "output", "schema": schema}}));
    }
    if is_llama_server {
        let budget = request["thinking"]["budget_tokens"].as_u64().unwrap_or(THINKING_TOKENS);
        set("thinking_budget_tokens", (request["thinking"]["type"] == "enabled").then_some(budget).into());
        // The first event needs the counts of the prompt.
        set("timings_per_token", request["stream"].as_bool().into());
        if !list(&request["stop_sequences"]).is_empty() {
            set("verbose", true.into());
            set("response_fields", json!(["stopping_word"]));
        }
    }
    Ok(chat)
}

pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub fn text_of(content: &Value) -> String {
    texts(content).collect()
}

/// Claude Code begins its system prompt with a checksum of the request, which would end every hit there.
pub fn system_text(system: &Value) -> String {
    let without_checksum = |text: &str| {
        let (head, rest) = text.split_once("cch=").filter(|_| text.starts_with("x-anthropic-billing-header:"))?;
        rest.get(5..).filter(|rest| rest.starts_with(';')).map(|rest| format!("{head}cch=fffff{rest}"))
    };
    texts(system).map(|text| without_checksum(text).unwrap_or_else(|| text.to_owned())).collect()
}

fn texts(content: &Value) -> impl Iterator<Item = &str> {
    content.as_str().into_iter().chain(blocks(content, "text").filter_map(|block| block["text"].as_str()))
}

fn blocks<'a>(content: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    list(content).iter().filter(move |block| block["type"] == kind)
}

/// Each result of a tool becomes a message of its own.
fn messages_of(turn: Value, is_llama_server: bool) -> Vec<Value> {
    let content = &turn["content"];
    if !content.is_array() {
        let is_empty_answer = content.is_null() && turn["role"] == "assistant";
        return if is_empty_answer { Vec::new() } else { vec![turn] };
    }
    let mut messages: Vec<_> = blocks(content, "tool_result").map(result).collect();
    let parts = parts_of(content);
    let calls = blocks(content, "tool_use").map(call).collect::<Vec<_>>();
    let thinking: String = blocks(content, "thinking").filter_map(|block| block["thinking"].as_str()).collect();
    if parts.is_empty() && calls.is_empty() && thinking.is_empty() {
        return messages;
    }
    let mut message = json!({"role": turn["role"]});
    message["content"] = if parts.is_empty() { "".into() } else { parts.into() };
    if !calls.is_empty() {
        message["tool_calls"] = calls.into();
    }
    if !thinking.is_empty() {
        // vLLM reads the first name, llama.cpp and SGLang the second.
        message["reasoning"] = thinking.as_str().into();
        message["reasoning_content"] = thinking.into();
    }
    messages.insert(if is_llama_server { 0 } else { messages.len() }, message);
    messages
}

fn parts_of(content: &Value) -> Vec<Value> {
    let part = |block: &Value| match (block["type"].as_str()?, &block["source"]) {
        ("text", _) => Some(json!({"type": "text", "text": block["text"]})),
        ("image", source) => {
            let kind = source["media_type"].as_str().unwrap_or("image/jpeg");
            let inline = source["data"].as_str().map(|data| format!("data:{kind};base64,{data}"));
            Some(json!({"type": "image_url", "image_url": {"url": inline.as_deref().or(source["url"].as_str())?}}))
        }
        _ => None,
    };
    list(content).iter().filter_map(part).collect()
}

fn call(block: &Value) -> Value {
    let arguments = block.get("input").map_or_else(|| "{}".to_owned(), Value::to_string);
    json!({"id": block["id"], "type": "function", "function": {"name": block["name"], "arguments": arguments}})
}

fn result(block: &Value) -> Value {
    let mut message = json!({"role": "tool", "tool_call_id": block["tool_use_id"]});
    let content = &block["content"];
    let has_image = blocks(content, "image").next().is_some();
    message["content"] = if has_image { parts_of(content).into() } else { text_of(content).into() };
    message
}

fn function(tool: &Value) -> Value {
    let [name, description] = ["name", "description"].map(|field| tool[field].as_str().unwrap_or_default());
    let mut function = json!({"type": "function", "function": {"name": name, "description": description}});
    function["function"]["parameters"] = tool.get("input_schema").cloned().unwrap_or_else(|| json!({}));
    function
}

fn tool_choice(choice: &Value, is_llama_server: bool) -> Value {
    match choice["type"].as_str() {
        Some("tool") if !is_llama_server => json!({"type": "function", "function": {"name": choice["name"]}}),
        Some("tool" | "any") => "required".into(),
        other => other.into(),
    }
}
