//! Anthropic's Messages API. It passes through, unless the engine would drop the fields that choose a slot or keep tenants apart. Then `chat`
//! and `content` translate the request into a chat completion, and `answer` translates the reply back.
//!
//! Unlike llama-server, the translation follows Anthropic's API in leaving a prefill out of the reply. With build 9222,
//! `stop_sequences` end the answer, but the reply does not name the one that did.

mod answer;
mod chat;
mod content;

use std::sync::Arc;

use axum::response::Response;
use kvkeep_core::types::RequestKind;
use serde_json::{Map, Value, json};

use self::answer::Answer;
use self::chat::{list, text_of};
use super::dialect::{CHAT_ROUTE, Chunks};
use super::kv_sessions::CacheOptions;
use super::relay::{accepted, relay_turn};
use super::streams::{self, BodyWriter};
use super::{Caller, Gateway};
use crate::cache::RunningTurn;
use crate::error::{Result, json_response};

pub async fn create(gateway: &Gateway, mut caller: Caller) -> Result<Response> {
    let mut body = std::mem::take(&mut caller.body);
    caller.isolate(&mut body);
    let options = CacheOptions::of_message(&body, &cache_controls(&body));
    let turn = options.turn(gateway, &caller, kind_of(&body), || beginning_of(&body)).await;
    if gateway.cache.passes_messages(&turn.tenant).await {
        return relay_turn(gateway, &caller, &turn, body, false).await;
    }
    let is_streamed = field(&body, "stream") == true;
    if let Some(messages) = body.get_mut("messages") {
        content::read_documents(gateway, &caller, &options.users, messages).await?;
    }
    let mut body = chat::translate(body, gateway.cache.may_be_llama_server().await)?;
    let running = gateway.cache.begin(&turn, CHAT_ROUTE, &mut body).await;
    let reply = accepted(gateway, gateway.engine.post_for(&caller.report, CHAT_ROUTE, body).await?).await?;
    caller.access.memory.shrink();
    let answer = Answer::new(is_streamed, Arc::clone(&caller.access.memory));
    let translation = Translation { chunks: gateway.dialect.read(reply).await?, running, answer };
    if !is_streamed {
        return Ok(json_response(&translation.read(None).await?));
    }
    Ok(streams::events(|client| async move {
        if let Err(error) = translation.read(Some(&client)).await {
            tracing::warn!(code = error.code, "a streamed message has failed: {error}");
            caller.report.fail(&error);
            client.write(answer::event(&error.to_anthropic())).await;
        }
    }))
}

struct Translation {
    chunks: Chunks,
    running: RunningTurn,
    answer: Answer,
}

impl Translation {
    /// Sends the events to a client, or without one returns the whole message.
    async fn read(self, client: Option<&BodyWriter>) -> Result<Value> {
        let Self { mut chunks, mut running, mut answer } = self;
        loop {
            while let Some((mut chunk, _)) = chunks.arrived()? {
                running.observe(&mut chunk);
                answer.add(&chunk)?;
            }
            answer.flush(client).await;
            if !chunks.receive().await? {
                break;
            }
        }
        let (message, ending) = answer.finish()?;
        running.end(ending);
        answer.flush(client).await;
        Ok(message)
    }
}

fn field<'a>(body: &'a Map<String, Value>, name: &str) -> &'a Value {
    body.get(name).unwrap_or(&Value::Null)
}

fn cache_controls(body: &Map<String, Value>) -> Vec<&Value> {
    let blocks = list(field(body, "messages")).iter().flat_map(|message| list(&message["content"]));
    let blocks = blocks.flat_map(|block| list(&block["content"]).iter().chain([block]));
    let marked = blocks.chain(list(field(body, "system"))).chain(list(field(body, "tools")));
    marked.map(|part| &part["cache_control"]).chain(body.get("cache_control")).filter(|it| it.is_object()).collect()
}

/// Returns what all turns of a chat have in common, although `cache_control` moves from block to block.
fn beginning_of(body: &Map<String, Value>) -> Value {
    let tools: Vec<_> = list(field(body, "tools")).iter().map(|tool| &tool["name"]).collect();
    let system = chat::system_text(field(body, "system"));
    let question = text_of(&field(body, "messages")[0]["content"]);
    json!([body.get("model"), tools, system, question])
}

fn kind_of(body: &Map<String, Value>) -> RequestKind {
    match list(field(body, "messages")).last() {
        Some(last) if list(&last["content"]).iter().any(|block| block["type"] == "tool_result") => RequestKind::Tool,
        _ if list(field(body, "tools")).is_empty() => RequestKind::Chat,
        _ => RequestKind::User,
    }
}
