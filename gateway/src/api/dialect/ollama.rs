//! Translates a chat completion to Ollama's own API. On its route for OpenAI's, Ollama drops the oldest messages of a long prompt, and the
//! oldest tokens during a long answer, and reports neither.

use std::collections::HashMap;

use serde_json::{Value, json};

use crate::error::{ApiError, Result};

pub const ROUTE: &str = "/api/chat";
/// The `system_fingerprint` of its chat completions.
pub const FINGERPRINT: &str = "fp_ollama";
const OPTIONS: [(&str, &str); 10] = [
    ("max_tokens", "num_predict"),
    ("repetition_penalty", "repeat_penalty"),
    ("temperature", "temperature"),
    ("top_p", "top_p"),
    ("top_k", "top_k"),
    ("min_p", "min_p"),
    ("seed", "seed"),
    ("stop", "stop"),
    ("frequency_penalty", "frequency_penalty"),
    ("presence_penalty", "presence_penalty"),
];

pub fn request(mut chat: Value) -> Result<Value> {
    // OpenAI's defaults, instead of those of the model.
    let mut options = json!({"temperature": 1.0, "top_p": 1.0});
    for (name, native) in OPTIONS {
        match chat[name].take() {
            Value::Null => {}
            Value::String(text) if name == "stop" => options[native] = json!([text]),
            value => options[native] = value,
        }
    }
    let think = match (&chat["chat_template_kwargs"]["enable_thinking"], chat["reasoning_effort"].as_str()) {
        (Value::Bool(false), _) | (_, Some("none")) => json!(false),
        (_, Some("minimal")) => json!("low"),
        (_, Some("xhigh")) => json!("max"),
        (_, Some(effort)) => json!(effort),
        (is_enabled, None) => json!(is_enabled.as_bool()),
    };
    let mut request = json!({"truncate": false, "shift": false, "options": options, "think": think});
    match chat["response_format"]["type"].as_str() {
        Some("json_object") => request["format"] = "json".into(),
        Some("json_schema") => request["format"] = chat["response_format"]["json_schema"]["schema"].clone(),
        _ => {}
    }
    // Ollama has no other way to forbid calls.
    if chat["tool_choice"] == "none" {
        chat["tools"] = Value::Null;
    }
    for name in ["model", "tools", "logprobs", "top_logprobs"] {
        request[name] = chat[name].take();
    }
    request["messages"] = messages(chat["messages"].take())?.into();
    Ok(request)
}

fn list(value: Value) -> Vec<Value> {
    if let Value::Array(values) = value { values } else { Vec::new() }
}

fn messages(given: Value) -> Result<Vec<Value>> {
    let mut messages = Vec::new();
    let mut names = HashMap::new();
    for mut message in list(given) {
        let mut native = json!({"role": message["role"]});
        if let Some(id) = message.get("tool_call_id") {
            native["tool_name"] = names.get(id).cloned().unwrap_or_default();
            native["tool_call_id"] = id.clone();
        }
        match message["content"].take() {
            // One message for each part keeps the order of texts and images.
            Value::Array(parts) => {
                for part in parts {
                    messages.push(with_part(native.clone(), part)?);
                }
                continue;
            }
            text => native["content"] = text,
        }
        if let Some(reasoning) = message.get_mut("reasoning") {
            native["thinking"] = reasoning.take();
        }
        if let Some(calls) = message.get_mut("tool_calls") {
            for call in calls.as_array_mut().into_iter().flatten() {
                names.insert(call["id"].clone(), call["function"]["name"].clone());
                let arguments = &mut call["function"]["arguments"];
                *arguments =
                    Value::Object(serde_json::from_str(arguments.as_str().unwrap_or_default()).unwrap_or_default());
            }
            native["tool_calls"] = calls.take();
        }
        messages.push(native);
    }
    Ok(messages)
}

fn with_part(mut message: Value, mut part: Value) -> Result<Value> {
    if let Some(url) = part["image_url"]["url"].as_str() {
        let unusable = || ApiError::invalid("input", "Ollama fetches no images. Send each as a data URL in base64.");
        let (_, image) = url.strip_prefix("data:").and_then(|url| url.split_once(";base64,")).ok_or_else(unusable)?;
        message["images"] = json!([image]);
    } else {
        message["content"] = part["text"].take();
    }
    Ok(message)
}

/// Turns the lines of an answer into chunks.
#[derive(Default)]
pub struct NativeAnswer {
    calls: usize,
}

impl NativeAnswer {
    pub fn chunk(&mut self, line: &Value) -> Value {
        let message = &line["message"];
        let mut choice =
            json!({"index": 0, "delta": {"content": message["content"], "reasoning": message["thinking"]}});
        if let Some(calls) = message["tool_calls"].as_array() {
            let translate = |(call, index): (&Value, usize)| {
                let name = &call["function"]["name"];
                let arguments = call["function"]["arguments"].to_string();
                json!({"index": index, "id": call["id"], "function": {"name": name, "arguments": arguments}})
            };
            choice["delta"]["tool_calls"] = calls.iter().zip(self.calls..).map(translate).collect();
            self.calls += calls.len();
        }
        if let Some(logprobs) = line.get("logprobs") {
            choice["logprobs"] = json!({"content": logprobs});
        }
        if line["done"] != true {
            return json!({"choices": [choice]});
        }
        choice["finish_reason"] = match line["done_reason"].as_str() {
            Some("stop") if self.calls > 0 => "tool_calls".into(),
            reason => reason.into(),
        };
        let [prompt, answer] = ["prompt_eval_count", "eval_count"].map(|name| line[name].as_u64().unwrap_or(0));
        let usage = json!({"prompt_tokens": prompt, "completion_tokens": answer, "total_tokens": prompt.saturating_add(answer)});
        json!({"choices": [choice], "usage": usage})
    }
}
