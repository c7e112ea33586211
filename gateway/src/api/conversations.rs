//! The routes under `/v1/conversations`.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use serde_json::{Map, Value, json};

use super::{Caller, Gateway, fields, input, paging, unix_seconds};
use crate::error::{ApiError, Result, json_response};
use crate::ids::LogId;
use crate::item::Item;
use crate::store::{ConversationHead, Log, Logs, Record, UNREADABLE};

pub async fn create(mut caller: Caller) -> Result<Response> {
    let mut body = caller.take_body();
    let (metadata, items) = (body.metadata()?, input::parse("items", body.value("items"))?);
    body.finish()?;
    let (id, created_at) = (LogId::random(), unix_seconds());
    let items = input::resolve(&caller, items, id).await?;
    input::check_tool_outputs("items", &[], &items)?;
    let reply = describe(id, created_at, &metadata);
    Logs::open(&caller.tenant).await?.create(id, None, &Record::Conversation { created_at, metadata, items }).await?;
    Ok(reply)
}

pub async fn retrieve(caller: Caller) -> Result<Response> {
    let (_, log) = read(&caller, caller.id(0)).await?;
    let head = head(&log)?;
    Ok(describe(log.id, head.created_at, &head.metadata))
}

pub async fn update(State(gateway): State<Arc<Gateway>>, mut caller: Caller) -> Result<Response> {
    let mut body = caller.take_body();
    if !body.contains("metadata") {
        return Err(fields::missing("metadata"));
    }
    let metadata = body.metadata()?;
    body.finish()?;
    let (logs, log) = read(&caller, caller.id(0)).await?;
    gateway.check_growth(&log)?;
    let reply = describe(log.id, head(&log)?.created_at, &metadata);
    logs.append(&log, &Record::Metadata(metadata)).await?;
    Ok(reply)
}

pub async fn delete(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    let name = caller.id(0);
    let id = LogId::of_conversation(name).ok_or_else(|| unknown(name))?;
    let logs = match read(&caller, name).await {
        Ok((logs, _)) => logs,
        // Its owner must be able to erase what is left of it.
        Err(error) if error.code == UNREADABLE => Logs::open(&caller.tenant).await?,
        Err(error) => return Err(error),
    };
    logs.delete(id).await?;
    gateway.cache.forget(&caller.tenant, name).await;
    Ok(json_response(&json!({"id": name, "object": "conversation.deleted", "deleted": true})))
}

pub async fn list_items(caller: Caller) -> Result<Response> {
    let (_, log) = read(&caller, caller.id(0)).await?;
    Ok(json_response(&paging::page(log.history.items(), &caller.query)?))
}

pub async fn add_items(State(gateway): State<Arc<Gateway>>, mut caller: Caller) -> Result<Response> {
    let mut body = caller.take_body();
    let items = input::parse("items", Some(body.required("items")?))?;
    body.finish()?;
    let (logs, log) = read(&caller, caller.id(0)).await?;
    gateway.check_growth(&log)?;
    let items = input::resolve(&caller, items, log.id).await?;
    input::check_tool_outputs("items", &log.history.items(), &items)?;
    let reply = json_response(&paging::list(&items.iter().collect::<Vec<_>>(), false));
    logs.append(&log, &Record::Items(items)).await?;
    Ok(reply)
}

pub async fn retrieve_item(caller: Caller) -> Result<Response> {
    let (_, log) = read(&caller, caller.id(0)).await?;
    Ok(json_response(&json!(item(&log, caller.id(1))?)))
}

pub async fn delete_item(caller: Caller) -> Result<Response> {
    let (logs, log) = read(&caller, caller.id(0)).await?;
    logs.append(&log, &Record::ItemDeleted(item(&log, caller.id(1))?.id.clone())).await?;
    let head = head(&log)?;
    Ok(describe(log.id, head.created_at, &head.metadata))
}

/// Returns the log of a conversation.
pub(super) async fn read(caller: &Caller, name: &str) -> Result<(Logs, Log)> {
    let id = LogId::of_conversation(name).ok_or_else(|| unknown(name))?;
    let logs = Logs::open(&caller.tenant).await?;
    let log = logs.read(id, &caller.memory).await?.ok_or_else(|| unknown(name))?;
    head(&log)?;
    Ok((logs, log))
}

fn head(log: &Log) -> Result<&ConversationHead> {
    log.history.conversation.as_ref().ok_or_else(|| unknown(&log.id.to_string()))
}

fn item<'a>(log: &'a Log, id: &str) -> Result<&'a Item> {
    log.history.items().into_iter().find(|item| item.id == id).ok_or_else(|| ApiError::not_found("Item", id))
}

fn describe(id: LogId, created_at: u64, metadata: &Map<String, Value>) -> Response {
    let id = id.to_string();
    json_response(&json!({"id": id, "object": "conversation", "created_at": created_at, "metadata": metadata}))
}

fn unknown(name: &str) -> ApiError {
    ApiError::not_found("Conversation", name)
}
