//! Translates a request for a message into a streamed chat completion, with the prompt that llama-server's own route would render.

use serde_json::{Map, Value, json};

use super::content::{self, text_part, unsupported};
use crate::api::fields::{Fields, each};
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
    if request["thread"]["type"] == "continue" {
        return Err(ApiError::unsupported("thread", "continuing a 'thread'. Send the whole history"));
    }
    let mut messages = Vec::new();
    if !request["system"].is_null() {
        messages.push(system_message(request["system"].take())?);
    }
    for (index, turn) in turns.into_iter().enumerate() {
        messages.extend(messages_of(&format!("messages[{index}].content"), turn, is_llama_server)?);
    }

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
    let tools = each("tools", list(&request["tools"]).to_vec(), function)?;
    if !tools.is_empty() {
        let choice = &request["tool_choice"];
        set("tools", tools.into());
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
    let blocks = list(content).iter().filter(|block| block["type"] == "text");
    content.as_str().into_iter().chain(blocks.filter_map(|block| block["text"].as_str()))
}

fn system_message(system: Value) -> Result<Value> {
    let message = json!({"role": "system", "content": system_text(&system)});
    for (kind, mut block) in content::blocks("system", system)? {
        if kind != "text" {
            return Err(unsupported("blocks", &kind, &block));
        }
        block.required::<String>("text")?;
    }
    Ok(message)
}

/// Each result of a tool becomes a message of its own.
fn messages_of(param: &str, mut turn: Value, is_llama_server: bool) -> Result<Vec<Value>> {
    let is_answer = turn["role"] == "assistant";
    if turn["content"].is_null() || turn["content"].is_string() {
        let is_empty_answer = is_answer && turn["content"].is_null();
        return Ok(if is_empty_answer { Vec::new() } else { vec![turn] });
    }
    let (mut messages, mut parts, mut calls) = (Vec::new(), Vec::new(), Vec::new());
    let mut thinking = String::new();
    for (kind, mut block) in content::blocks(param, turn["content"].take())? {
        match &*kind {
            "tool_result" => messages.push(result(block)?),
            "tool_use" if is_answer => calls.push(call(block)),
            "thinking" if is_answer => thinking.extend(block.optional::<String>("thinking")?),
            _ => parts.extend(content::parts(&kind, block)?),
        }
    }
    if parts.is_empty() && calls.is_empty() && thinking.is_empty() {
        return Ok(messages);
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
    Ok(messages)
}

fn call(mut block: Fields) -> Value {
    let arguments = block.value("input").map_or_else(|| "{}".to_owned(), |input| input.to_string());
    let function = json!({"name": block.value("name"), "arguments": arguments});
    json!({"id": block.value("id"), "type": "function", "function": function})
}

fn result(mut block: Fields) -> Result<Value> {
    let mut parts = Vec::new();
    // A chat completion has no field for the outcome.
    match (block.optional("is_error")?, block.optional::<String>("status")?.as_deref()) {
        (Some(true), _) | (_, Some("failed")) => parts.push(text_part("The tool has failed.\n".to_owned())),
        (_, Some("running")) => parts.push(text_part("The tool is still running.\n".to_owned())),
        _ => {}
    }
    for (kind, inner) in content::blocks(&block.param("content"), block.value("content").unwrap_or_default())? {
        parts.extend(content::parts(&kind, inner)?);
    }
    let text: Option<String> = parts.iter().map(|part| part["text"].as_str()).collect();
    let mut message = json!({"role": "tool", "tool_call_id": block.value("tool_use_id")});
    message["content"] = text.map_or(parts.into(), Value::from);
    Ok(message)
}

fn function(mut tool: Fields) -> Result<Value> {
    // A set of tools has a type instead of a name.
    if !tool.contains("name")
        && let Some(kind) = tool.optional::<String>("type")?
    {
        return Err(unsupported("tools", &kind, &tool));
    }
    let name: String = tool.required("name")?;
    let mut description: String = tool.optional("description")?.unwrap_or_default();
    description.extend(tool.value("input_examples").map(|examples| format!("\n\nExamples of its input: {examples}")));
    let mut function = json!({"type": "function", "function": {"name": name, "description": description}});
    function["function"]["parameters"] = tool.value("input_schema").unwrap_or_else(|| json!({}));
    Ok(function)
}

fn tool_choice(choice: &Value, is_llama_server: bool) -> Value {
    match choice["type"].as_str() {
        Some("tool") if !is_llama_server => json!({"type": "function", "function": {"name": choice["name"]}}),
        Some("tool" | "any") => "required".into(),
        other => other.into(),
    }
}
