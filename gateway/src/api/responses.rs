//! The routes under `/v1/responses`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use serde_json::json;

use super::draft::Draft;
use super::request::ResponseRequest;
use super::{Caller, Gateway, paging, streams};
use crate::error::{ApiError, Result, json_response};
use crate::store::Continues;

pub async fn create(State(gateway): State<Arc<Gateway>>, headers: HeaderMap, mut caller: Caller) -> Result<Response> {
    let mut request = ResponseRequest::parse(caller.take_body(), &gateway)?;
    request.is_open_responses = headers.contains_key("openresponses-version");
    let is_streamed = request.is_streamed;
    let (draft, mut output) = Draft::begin(&gateway, caller, request).await?;
    if !is_streamed {
        return Ok(json_response(&draft.complete(&mut output, None).await?));
    }
    Ok(streams::events(|client| async move { draft.stream(output, &client).await }))
}

pub async fn retrieve(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    if caller.query_value("stream").is_some_and(|value| value == "true") {
        return Err(ApiError::unsupported("stream", "streaming a stored response"));
    }
    Ok(json_response(&gateway.store.response(&caller.access, caller.id(0)).await?))
}

pub async fn input_items(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    gateway
        .store
        .items(&caller.access, Continues::Response(caller.id(0)), paging::page(&caller.query)?)
        .await
        .map(paging::list)
}

pub async fn delete(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    gateway.store.delete_response(&caller.access, caller.id(0)).await?;
    Ok(json_response(&json!({"id": caller.id(0), "object": "response.deleted", "deleted": true})))
}
