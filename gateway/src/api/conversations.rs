//! The routes under `/v1/conversations`.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use serde_json::{Value, json};

use super::fields::Fields;
use super::{Caller, Gateway, fields, input, paging, unix_seconds};
use crate::error::{ApiError, Result, json_response};
use crate::ids::LogId;
use crate::item::Item;
use crate::store::{Change, Continues, ConversationHead, EndUsers, Opening};

pub async fn create(State(gateway): State<Arc<Gateway>>, mut caller: Caller) -> Result<Response> {
    let mut body = caller.take_body();
    let id = gateway.store.new_id();
    let head = ConversationHead { created_at: unix_seconds(), metadata: body.metadata()? };
    let (items, users) = new_items(&gateway, &caller, body.value("items"), body, id).await?;
    input::check_tool_outputs("items", &items, 0)?;
    let reply = describe(&id.to_string(), &head);
    gateway.store.create(&caller.access, id, head, items, users).await?;
    Ok(reply)
}

pub async fn retrieve(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    Ok(describe(&caller.id(0), &gateway.store.head(&caller.access, caller.id(0)).await?))
}

pub async fn update(State(gateway): State<Arc<Gateway>>, mut caller: Caller) -> Result<Response> {
    let mut body = caller.take_body();
    if !body.contains("metadata") {
        return Err(fields::missing("metadata"));
    }
    let metadata = body.metadata()?;
    let users = users(&gateway, body)?;
    Ok(describe(
        &caller.id(0),
        &gateway.store.change(&caller.access, caller.id(0), Change::Metadata(metadata), users).await?,
    ))
}

pub async fn delete(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    gateway.store.delete_conversation(&caller.access, caller.id(0)).await?;
    Ok(json_response(&json!({"id": caller.id(0), "object": "conversation.deleted", "deleted": true})))
}

pub async fn list_items(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    gateway
        .store
        .items(&caller.access, Continues::Conversation(caller.id(0)), paging::page(&caller.query)?)
        .await
        .map(paging::list)
}

pub async fn add_items(State(gateway): State<Arc<Gateway>>, mut caller: Caller) -> Result<Response> {
    let mut body = caller.take_body();
    let id = caller.id(0);
    let log = LogId::of_conversation(&id).ok_or_else(|| ApiError::not_found("Conversation", &id))?;
    let (items, users) = new_items(&gateway, &caller, Some(body.required("items")?), body, log).await?;
    // Only a result without its call needs the history.
    if input::check_tool_outputs("items", &items, 0).is_err() {
        let continues = Continues::Conversation(id.clone());
        let input = items.iter().map(|item| item.body.clone()).collect();
        input::read_lineage(
            &gateway,
            &caller,
            "items",
            Opening { continues, input, may_truncate: true, ..Opening::default() },
        )
        .await?;
    }
    let reply = paging::list((items.iter().collect(), false));
    gateway.store.change(&caller.access, id, Change::Items(items), users).await?;
    Ok(reply)
}

pub async fn retrieve_item(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    Ok(json_response(&json!(gateway.store.item(&caller.access, caller.id(0), caller.id(1)).await?)))
}

pub async fn delete_item(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    let change = Change::ItemDeleted(caller.id(1));
    Ok(describe(&caller.id(0), &gateway.store.change(&caller.access, caller.id(0), change, EndUsers::default()).await?))
}

async fn new_items(
    gateway: &Gateway,
    caller: &Caller,
    items: Option<Value>,
    rest: Fields,
    log: LogId,
) -> Result<(Vec<Item>, EndUsers)> {
    let items = input::parse("items", items, gateway.database.is_some())?;
    let mut users = users(gateway, rest)?;
    let bodies = input::resolve(gateway, caller, items, &mut users).await?;
    Ok((bodies.into_iter().map(|body| Item::new(log, body)).collect(), users))
}

/// Takes the last fields of a body. OpenAI has none for users on these routes.
fn users(gateway: &Gateway, mut rest: Fields) -> Result<EndUsers> {
    let users = if gateway.database.is_some() { rest.users()? } else { EndUsers::default() };
    rest.finish().map(|()| users)
}

fn describe(id: &str, head: &ConversationHead) -> Response {
    json_response(
        &json!({"id": id, "object": "conversation", "created_at": head.created_at, "metadata": head.metadata}),
    )
}
