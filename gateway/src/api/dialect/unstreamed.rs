//! Converts a plain reply into a chunk of a stream. For a request with tools, llama-server reports log probabilities
//! only if it does not stream.

use serde_json::{Map, Value};

pub fn is_needed(body: &Map<String, Value>) -> bool {
    body.contains_key("tools") && body.contains_key("logprobs")
}

/// Turns the choice of a plain reply into that of a stream's only chunk.
pub fn into_delta(choice: &mut Map<String, Value>) {
    let mut message = choice.shift_remove("message").unwrap_or_default();
    let calls = message.get_mut("tool_calls").and_then(Value::as_array_mut).into_iter().flatten();
    for (index, call) in calls.filter_map(Value::as_object_mut).enumerate() {
        call.insert("index".to_owned(), index.into());
    }
    if let Some(Value::Array(tokens)) = choice.get_mut("logprobs").and_then(|all| all.get_mut("content")) {
        keep_answer(tokens, &message);
    }
    choice.insert("delta".to_owned(), message);
}

/// Removes the tokens of the reasoning, which precedes the answer, and those of the calls, which follow it.
fn keep_answer(tokens: &mut Vec<Value>, message: &Value) {
    let written: String = tokens.iter().filter_map(|token| token["token"].as_str()).collect();
    let [reasoning, answer] = ["reasoning_content", "content"].map(|name| message[name].as_str().unwrap_or_default());
    let after = written.find(reasoning).map_or(0, |start| start + reasoning.len());
    // A short answer could also occur in the marker that ends the reasoning.
    let from_end = after > 0 && message["tool_calls"].is_null();
    let found = if from_end { written[after..].rfind(answer) } else { written[after..].find(answer) };
    let span = found.map_or(after..written.len(), |start| after + start..after + start + answer.len());
    let mut end = 0;
    tokens.retain(|token| {
        let start = end;
        end += token["token"].as_str().map_or(0, str::len);
        start < span.end && (start >= span.start || end > span.start)
    });
}
