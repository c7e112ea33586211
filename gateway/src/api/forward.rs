//! The engine's own routes, which store no messages and work while KVKeep is down.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{CONNECTION, UPGRADE};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use hyper_util::rt::TokioIo;
use kvkeep_core::types::RequestKind;
use serde_json::{Map, Value, json};

use super::kv_sessions::CacheOptions;
use super::relay::{relay, relay_turn};
use super::{Caller, Gateway, messages};
use crate::error::{ApiError, Result, json_response, quoted};
use crate::headers;
use crate::route::RouteKind;

/// Handles every request for which the gateway has no route.
pub async fn route(State(gateway): State<Arc<Gateway>>, mut caller: Caller, request: Request) -> Result<Response> {
    let method = request.method().clone();
    let uri = request.uri().clone();
    let refusal = |status, code, why: &str| {
        let message = format!("The gateway does not support {method} {}{why}.", quoted(uri.path()));
        Err(ApiError::new(status, code, message))
    };
    match caller.route.kind {
        RouteKind::Generation => generation(&gateway, caller).await,
        RouteKind::Messages => messages::create(&gateway, caller).await,
        RouteKind::Pooling => {
            let mut body = std::mem::take(&mut caller.body);
            caller.isolate(&mut body);
            gateway.cache.wait_for_slot_saves().await;
            let reply = gateway.engine.post_for(&caller.report, &caller.target(), body).await?;
            relay(&gateway, &caller, reply).await
        }
        RouteKind::Tokenizer
            if caller.route.name == "responses/input_tokens" && !gateway.cache.may_be_llama_server().await =>
        {
            refusal(StatusCode::NOT_FOUND, "unknown_url", " with this engine")
        }
        RouteKind::Tokenizer => tokenizer(&gateway, caller).await,
        RouteKind::Description => {
            relay(&gateway, &caller, gateway.engine.get_for(&caller.report, &caller.target()).await?).await
        }
        RouteKind::Own => refusal(StatusCode::NOT_FOUND, "unknown_url", ""),
        _ if caller.has_tenants() => {
            refusal(StatusCode::NOT_FOUND, "unknown_url", ": tenants get only routes that are known to keep them apart")
        }
        RouteKind::Ambiguous => refusal(StatusCode::BAD_REQUEST, "invalid_path", ": write it without dots and escapes"),
        RouteKind::SlotAction if !gateway.cache.stores_slots() => unchanged(&gateway, caller, request).await,
        RouteKind::SlotAction | RouteKind::Disturbing => {
            refusal(StatusCode::FORBIDDEN, "permission_denied", ", which would disturb the cache")
        }
        RouteKind::Page | RouteKind::Control | RouteKind::Unknown => unchanged(&gateway, caller, request).await,
    }
}

/// The id is looked up in the list, because as a part of a path it could name another route of the engine.
pub async fn model(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    let models = gateway.engine.json(gateway.engine.get_for(&caller.report, "/v1/models").await?).await?;
    let named = |id: String| models["data"].as_array().into_iter().flatten().find(|model| model["id"] == id);
    // Ollama's default tag.
    let found = named(caller.id(0)).or_else(|| named(caller.id(0) + ":latest"));
    found.map(json_response).ok_or_else(|| ApiError::not_found("Model", &caller.id(0)))
}

async fn generation(gateway: &Gateway, mut caller: Caller) -> Result<Response> {
    let mut body = std::mem::take(&mut caller.body);
    caller.isolate(&mut body);
    let turn = CacheOptions::of(&body).turn(gateway, &caller, kind_of(&body), || beginning_of(&body)).await;
    // Only llama-server reports the counts of a stream unasked.
    let asks_for_usage = gateway.has_metrics
        && body.get("stream") == Some(&true.into())
        && body.get("stream_options").is_none_or(Value::is_null)
        && !gateway.cache.may_be_llama_server().await;
    if asks_for_usage {
        body.insert("stream_options".to_owned(), json!({"include_usage": true}));
    }
    relay_turn(gateway, &caller, &turn, body, asks_for_usage).await
}

async fn tokenizer(gateway: &Gateway, mut caller: Caller) -> Result<Response> {
    let body = std::mem::take(&mut caller.body);
    let is_set = |name: &&str| body.get(*name).is_some_and(|value| !value.is_null());
    if let Some(name) = ["conversation", "previous_response_id"].into_iter().find(is_set) {
        return Err(ApiError::unsupported(name, "counting the tokens of a stored history"));
    }
    let reply = gateway.engine.post_for(&caller.report, &caller.target(), body).await?;
    relay(gateway, &caller, reply).await
}

async fn unchanged(gateway: &Gateway, mut caller: Caller, request: Request) -> Result<Response> {
    let method = request.method().clone();
    let is_unknown = caller.route.kind == RouteKind::Unknown;
    if is_unknown && method == Method::POST {
        gateway.cache.wait_for_slot_saves().await;
    }
    // Another protocol, such as h2c, could carry requests that the gateway does not see.
    let is_websocket =
        is_unknown && request.headers().get(UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let headers = caller.engine_headers(gateway);
    let headers = if is_websocket { upgrading(headers) } else { headers };
    let reply = gateway.engine.pass(method, &caller.target(), headers, std::mem::take(&mut caller.form)).await?;
    // Clients of OpenAI's API recognize a missing route by this code.
    if reply.status() == StatusCode::NOT_FOUND && caller.route.path.starts_with("/v1/") {
        let message = gateway.engine.accepted(reply).await.err().map(|error| error.message).unwrap_or_default();
        return Err(ApiError::new(StatusCode::NOT_FOUND, "unknown_url", message));
    }
    if !is_websocket || reply.status() != StatusCode::SWITCHING_PROTOCOLS {
        return relay(gateway, &caller, reply).await;
    }
    let accepted = (reply.status(), upgrading(headers::for_client(reply.headers(), false)), Body::empty());
    gateway.websockets.spawn(async move {
        if let (Ok(client), Ok(mut engine)) = tokio::join!(hyper::upgrade::on(request), reply.upgrade()) {
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut engine).await;
        }
        // Its memory limits the number of WebSockets.
        drop(caller);
    });
    Ok(accepted.into_response())
}

fn upgrading(mut headers: HeaderMap) -> HeaderMap {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers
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
