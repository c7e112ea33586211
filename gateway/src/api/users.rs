//! The routes under `/v1/users`, which OpenAI's API does not have.

use std::sync::Arc;

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};

use super::{Caller, Gateway, paging, streams};
use crate::database::export::Export;
use crate::database::users;
use crate::error::{ApiError, Result, json_response};

pub async fn list(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    let page = paging::page(&caller.query)?;
    gateway.scope(&caller.access)?.read(move |tx| users::list(tx, &page)).await.map(paging::list)
}

pub async fn retrieve(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    Ok(json_response(&gateway.scope(&caller.access)?.read(move |tx| users::describe(tx, &caller.id(0))).await?))
}

pub async fn conversations(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    let scope = gateway.scope(&caller.access)?;
    let page = paging::page(&caller.query)?;
    scope.read(move |tx| users::conversations(tx, tx.user(&caller.id(0)), &page)).await.map(paging::list)
}

pub async fn export(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    let scope = gateway.scope(&caller.access)?;
    let mut export = Export::new(scope.user(&caller.id(0)));
    let mut next = Ok(export.next(&scope).await?);
    let body = streams::body(|client| async move {
        while let Ok(Some(lines)) = next {
            client.write(lines).await;
            next = export.next(&scope).await;
        }
        if let Err(error) = next {
            tracing::warn!("an export was cut off: {error}");
            client.abort().await;
        }
    });
    Ok(([(CONTENT_TYPE, "application/jsonl")], body).into_response())
}

pub async fn erase(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    let scope = gateway.scope(&caller.access)?;
    let name = caller.id(0);
    // It continues if the client leaves.
    let erasing = tokio::spawn(async move {
        let mut reply = users::erase(&scope, scope.user(&name), None).await?;
        gateway.documents.forget(&scope.tenant);
        tracing::info!("erased a user: {}", reply["erasure"]);
        reply["id"] = name.into();
        Ok(json_response(&reply))
    });
    erasing.await.map_err(|error| ApiError::internal(error.to_string()))?
}
