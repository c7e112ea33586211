//! The stateless routes, whose replies pass through, at most with corrected counts. They work while KVKeep is down.

use std::sync::Arc;

use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderMap, HeaderName, Uri};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use kvkeep_core::types::RequestKind;
use serde_json::{Map, Value, json};

use super::kv_sessions::CacheWish;
use super::streams::{self, DONE, Lines};
use super::{Caller, Gateway, SESSION};
use crate::cache::RunningTurn;
use crate::engine::next_chunk;
use crate::error::{ApiError, Result, json_response};
use crate::turn::{Ending, Turn};

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const TRACE: HeaderName = HeaderName::from_static("traceparent");

pub async fn generation(
    State(gateway): State<Arc<Gateway>>,
    uri: Uri,
    headers: HeaderMap,
    mut caller: Caller,
) -> Result<Response> {
    let mut body = std::mem::take(&mut caller.body);
    caller.isolate(&mut body);
    // A session's id is not the client's to choose if tenants share the engine, or if an erasure must find it.
    let passes_session = caller.access.tenant.name.is_none() && gateway.database.is_none();
    let passed = if passes_session { &[REQUEST_ID, TRACE, SESSION][..] } else { &[REQUEST_ID, TRACE] };
    let headers = select(&headers, passed);
    let wish = CacheWish::of(&body);
    let session =
        wish.session(&gateway, &caller, || beginning_of(&body)).await.filter(|_| !headers.contains_key(SESSION));
    let turn = Turn { tenant: Arc::clone(&caller.access.tenant), session, kind: kind_of(&body) };
    wish.retain(&gateway, &turn).await;
    let mut running = gateway.cache.begin(&turn, uri.path(), &mut body).await;
    let reply = gateway.engine.post_with(uri.path(), &body, headers).await?;
    let watch = reply.status().is_success().then(|| EndWatch {
        rewrites: running.corrects_counts(),
        running: Some(running),
        lines: Lines::new(gateway.limits.max_body_bytes),
        ending: Ending::Answer,
    });
    Ok(relay(reply, caller, watch))
}

pub async fn embeddings(State(gateway): State<Arc<Gateway>>, mut caller: Caller) -> Result<Response> {
    let mut body = std::mem::take(&mut caller.body);
    caller.isolate(&mut body);
    gateway.cache.make_way().await;
    Ok(relay(gateway.engine.post("/v1/embeddings", &body).await?, caller, None))
}

pub async fn models(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    Ok(relay(gateway.engine.get("/v1/models").await?, caller, None))
}

/// The id is looked up in the list, because as a part of a path it could name another route of the engine.
pub async fn model(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    let models = gateway.engine.json(gateway.engine.get("/v1/models").await?).await?;
    let found = models["data"].as_array().into_iter().flatten().find(|model| model["id"] == caller.id(0));
    found.map(json_response).ok_or_else(|| ApiError::not_found("Model", &caller.id(0)))
}

/// Returns what all turns of a chat have in common.
fn beginning_of(body: &Map<String, Value>) -> Value {
    let messages = body.get("messages").and_then(Value::as_array).into_iter().flatten();
    let first: Vec<_> = messages.take_while(|message| message["role"] != "assistant").collect();
    json!([body.get("model"), body.get("tools"), body.get("prompt"), first])
}

fn kind_of(body: &Map<String, Value>) -> RequestKind {
    let list = |name| body.get(name).and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    match list("messages").last() {
        None => RequestKind::Unspecified,
        Some(last) if last["role"] == "tool" => RequestKind::Tool,
        Some(_) if list("tools").is_empty() => RequestKind::Chat,
        Some(_) => RequestKind::User,
    }
}

fn select(headers: &HeaderMap, names: &[HeaderName]) -> HeaderMap {
    names.iter().filter_map(|name| Some((name.clone(), headers.get(name)?.clone()))).collect()
}

fn relay(mut reply: reqwest::Response, caller: Caller, mut watch: Option<EndWatch>) -> Response {
    let (status, headers) =
        (reply.status(), select(reply.headers(), &[CONTENT_TYPE, CACHE_CONTROL, RETRY_AFTER, REQUEST_ID]));
    let body = streams::body(|client| async move {
        let _memory = caller;
        loop {
            let next = match (next_chunk(&mut reply).await, &mut watch) {
                (Ok(Some(chunk)), Some(watch)) => watch.read(chunk).map(Some),
                (next, _) => next,
            };
            match next {
                Ok(Some(chunk)) => client.write(chunk).await,
                Ok(None) => return client.write(watch.map(EndWatch::finish).unwrap_or_default()).await,
                Err(error) => {
                    tracing::warn!(code = error.code, "a reply was cut off: {error}");
                    return client.abort().await;
                }
            }
        }
    });
    (status, headers, body).into_response()
}

/// Notices when and how a reply ends, whether it is a stream or one JSON object.
struct EndWatch {
    running: Option<RunningTurn>,
    lines: Lines,
    ending: Ending,
    /// The client gets whole lines, with corrected counts.
    rewrites: bool,
}

impl EndWatch {
    /// Returns what the client gets for this chunk.
    fn read(&mut self, chunk: Bytes) -> Result<Bytes> {
        let lines = self.lines.push(&chunk);
        let mut lines = if self.rewrites { lines? } else { lines.unwrap_or_default() };
        for line in &mut lines {
            match streams::data(line) {
                // Clients disconnect at this event, without waiting for the end of the body.
                Some(DONE) => self.end(),
                _ => self.inspect(line),
            }
        }
        Ok(if self.rewrites { lines.concat().into() } else { chunk })
    }

    /// Returns what the client has yet to get.
    fn finish(mut self) -> Vec<u8> {
        let mut rest = self.lines.rest().to_vec();
        self.inspect(&mut rest);
        self.end();
        if self.rewrites { rest } else { Vec::new() }
    }

    fn inspect(&mut self, line: &mut Vec<u8>) {
        let matters = |json: &&str| ["tool_calls", "\"cache"].iter().any(|word| json.contains(word));
        let (is_event, json) = streams::data(line).map_or((false, &line[..]), |data| (true, data));
        let reply = str::from_utf8(json).ok().filter(matters).and_then(|json| serde_json::from_str::<Value>(json).ok());
        let Some(mut reply) = reply else { return };
        if let Some(running) = &mut self.running {
            running.observe(&mut reply);
        }
        if self.rewrites {
            *line = if is_event { format!("data: {reply}\n") } else { reply.to_string() }.into();
        }
        if ["delta", "message"].iter().any(|field| reply["choices"][0][field]["tool_calls"][0].is_object()) {
            self.ending = Ending::ToolCall;
        }
    }

    fn end(&mut self) {
        if let Some(running) = self.running.take() {
            running.end(self.ending);
        }
    }
}
