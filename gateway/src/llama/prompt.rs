//! Finds the token ids of a request. Clients send text or messages, whereas KV cache is looked up by token ids, so the
//! gateway asks the engine to apply its chat template and tokenizer.

use serde_json::{Map, Value};

use super::server::Server;
use super::slot_content::common_length;

/// The prompts of a longer list are not tokenized.
const MAX_PROMPTS: usize = 16;

/// What the gateway knows of the token ids of a Chat Completion or a Completion. They are empty if the engine refuses the request, which
/// the client then learns from the engine.
pub enum Tokens {
    Whole(Vec<u32>),
    /// The token ids before the first image or sound.
    Opening(Vec<u32>),
    /// The token ids with which each of several prompts begins.
    Common(Vec<u32>),
}

pub async fn tokens_of(server: &Server, body: &Map<String, Value>, is_chat: bool) -> Tokens {
    let tokens = match body.get(if is_chat { "messages" } else { "prompt" }) {
        Some(Value::Array(messages)) if is_chat => match messages.iter().all(is_text) {
            false => before_media(server, body).await.map(Tokens::Opening),
            true => server.tokenize_chat(body).await.map(Tokens::Whole),
        },
        Some(Value::Array(prompts)) if !prompts.iter().any(Value::is_number) => {
            common_tokens(server, prompts).await.map(if prompts.len() == 1 { Tokens::Whole } else { Tokens::Common })
        }
        Some(prompt) if !is_chat => server.tokenize(prompt).await.map(Tokens::Whole),
        _ => Ok(Tokens::Whole(Vec::new())),
    };
    tokens
        .inspect_err(|error| tracing::debug!("a request has no token ids: {error:#}"))
        .unwrap_or(Tokens::Whole(Vec::new()))
}

async fn common_tokens(server: &Server, prompts: &[Value]) -> anyhow::Result<Vec<u32>> {
    anyhow::ensure!((1..=MAX_PROMPTS).contains(&prompts.len()), "it has {} prompts", prompts.len());
    let mut common = server.tokenize(&prompts[0]).await?;
    for prompt in &prompts[1..] {
        common.truncate(common_length(&common, &server.tokenize(prompt).await?));
    }
    Ok(common)
}

/// Returns the token ids that stay the same whichever text replaces the media.
async fn before_media(server: &Server, body: &Map<String, Value>) -> anyhow::Result<Vec<u32>> {
    let with_text = |text: &str| {
        let mut other = body.clone();
        let messages = other["messages"].as_array_mut().into_iter().flatten();
        let parts = messages.filter_map(|message| message.get_mut("content")?.as_array_mut()).flatten();
        parts
            .filter(|part| part["type"] != "text")
            .for_each(|part| *part = serde_json::json!({"type": "text", "text": text}));
        other
    };
    let mut tokens = server.tokenize_chat(&with_text("a")).await?;
    let common = common_length(&tokens, &server.tokenize_chat(&with_text("1")).await?);
    // The engine separates text, but not media, by a line break.
    tokens.truncate(common.saturating_sub(2));
    Ok(tokens)
}

/// Returns token ids that begin like those of every chat in which a question follows these messages.
async fn before_a_question(server: &Server, body: &Map<String, Value>, messages: &[Value]) -> anyhow::Result<Vec<u32>> {
    let question = serde_json::json!({"role": "user", "content": "\u{1}"});
    let mut other: Map<_, _> =
        body.iter().filter(|(name, _)| *name != "messages").map(|(n, v)| (n.clone(), v.clone())).collect();
    other.insert("messages".to_owned(), messages.iter().cloned().chain([question]).collect());
    server.tokenize_chat(&other).await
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
        common_length(&before_a_question(server, body, &messages[..index]).await.unwrap_or_default(), prompt)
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
