//! Finds the token ids of a request.

use serde_json::{Map, Value};

use super::content::common_length;
use super::server::Server;

/// Returns the token ids of a Chat Completion or a Completion. They are empty if they do not describe its KV cache, or if the engine
/// refuses the request, which the client then learns from the engine.
pub async fn tokens_of(server: &Server, body: &Map<String, Value>, is_chat: bool) -> Vec<u32> {
    let tokens = match body.get(if is_chat { "messages" } else { "prompt" }) {
        Some(Value::Array(messages)) if is_chat && messages.iter().all(is_text) => server.tokenize_chat(body).await,
        Some(text @ Value::String(_)) if !is_chat => server.tokenize(text).await,
        Some(ids @ Value::Array(_)) if !is_chat => Ok(serde_json::from_value(ids.clone()).unwrap_or_default()),
        _ => Ok(Vec::new()),
    };
    tokens.inspect_err(|error| tracing::debug!("a request has no token ids: {error:#}")).unwrap_or_default()
}

fn is_text(message: &Value) -> bool {
    message["content"].as_array().is_none_or(|parts| parts.iter().all(|part| part["type"] == "text"))
}

/// Returns where in its prompt the texts of a chat's first and last question begin, or 0.
pub async fn question_starts(server: &Server, body: &Map<String, Value>, prompt: &[u32]) -> [usize; 2] {
    let Some(messages) = body.get("messages").and_then(Value::as_array) else { return [0; 2] };
    let is_system = |message: &&Value| matches!(message["role"].as_str(), Some("system" | "developer"));
    let first = messages.iter().take_while(is_system).count();
    let last = messages.iter().rposition(|message| message["role"] == "user").unwrap_or(first);
    let start_of = |index: usize| async move {
        let question = serde_json::json!({"role": "user", "content": "\u{1}"});
        let mut other: Map<_, _> =
            body.iter().filter(|(name, _)| *name != "messages").map(|(n, v)| (n.clone(), v.clone())).collect();
        other.insert("messages".to_owned(), messages[..index].iter().cloned().chain([question]).collect());
        common_length(&server.tokenize_chat(&other).await.unwrap_or_default(), prompt)
    };
    let start = start_of(first).await;
    [start, if last == first { start } else { start_of(last).await }]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_message_with_any_other_part_than_text_bypasses_the_cache() {
        let text = json!({"type": "text", "text": "What is this?"});
        assert!([json!("hi"), Value::Null, json!([text])].iter().all(|content| is_text(&json!({"content": content}))));
        for kind in ["image_url", "input_audio", "unknown"] {
            assert!(!is_text(&json!({"content": [text, {"type": kind}]})), "{kind}");
        }
    }
}
