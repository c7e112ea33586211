//! The routes under `/v1/files`.

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use serde_json::{Map, json};

use super::fields::{Fields, missing};
use super::{Caller, Gateway, paging};
use crate::database::files::{self, FileRow, Upload};
use crate::database::{gc, users};
use crate::error::{ApiError, Result, json_response, quoted};

/// OpenAI's limits.
const MAX_LISTED: usize = 10_000;
const TTL_SECONDS: RangeInclusive<u64> = 3600..=30 * 24 * 3600;
const MAX_FIELDS: usize = 16;

pub async fn create(State(gateway): State<Arc<Gateway>>, headers: HeaderMap, caller: Caller) -> Result<Response> {
    let scope = gateway.scope(&caller.access)?;
    let form = read_form(&headers, caller.form.clone()).await;
    let (mut fields, file) =
        form.map_err(|error| ApiError::invalid("file", format!("The body must be multipart/form-data: {error}.")))?;
    let (filename, original) = file.ok_or_else(|| missing("file"))?;
    let purpose = fields.required::<String>("purpose")?;
    if !["user_data", "assistants"].contains(&purpose.as_str()) {
        return Err(ApiError::unsupported(
            "purpose",
            &format!("the purpose {}, only 'user_data' and 'assistants'", quoted(&purpose)),
        ));
    }
    fields.value("expires_after[anchor]");
    let ttl = fields.optional::<String>("expires_after[seconds]")?.map(|seconds| {
        let message = format!("'expires_after' must be {} to {} seconds.", TTL_SECONDS.start(), TTL_SECONDS.end());
        seconds
            .parse()
            .ok()
            .filter(|seconds| TTL_SECONDS.contains(seconds))
            .ok_or_else(|| ApiError::invalid("expires_after", message))
    });
    let ttl = ttl.transpose()?.map(Duration::from_secs);
    let named = fields.users()?;
    fields.finish()?;
    let extracted = gateway
        .documents
        .text_of(&filename, &original, &caller.access, &named)
        .await
        .map_err(|error| error.at("file"))?;
    let upload = Upload { filename, purpose, ttl, original, extracted };
    Ok(json_response(&scope.write(move |tx| files::create(tx, &upload, &users::register(tx, &named)?)).await?))
}

pub async fn list(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    let page = paging::page_within(&caller.query, MAX_LISTED, MAX_LISTED)?;
    let purpose = caller.query_value("purpose");
    gateway.scope(&caller.access)?.read(move |tx| files::list(tx, &page, purpose.as_deref())).await.map(paging::list)
}

pub async fn retrieve(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    Ok(json_response(
        &gateway.scope(&caller.access)?.read(move |tx| FileRow::find(tx, &caller.id(0), false)?.describe(tx)).await?,
    ))
}

pub async fn content(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    let bytes =
        gateway.scope(&caller.access)?.read(move |tx| FileRow::find(tx, &caller.id(0), false)?.original(tx)).await?;
    Ok(([(CONTENT_TYPE, "application/octet-stream"), (X_CONTENT_TYPE_OPTIONS, "nosniff")], bytes).into_response())
}

pub async fn delete(State(gateway): State<Arc<Gateway>>, caller: Caller) -> Result<Response> {
    let id = caller.id(0);
    gc::delete(&gateway.scope(&caller.access)?, move |tx| FileRow::find(tx, &id, false)?.delete(tx)).await?;
    Ok(json_response(&json!({"id": caller.id(0), "object": "file", "deleted": true})))
}

/// Returns the fields of a multipart form, and the name and bytes of its file.
async fn read_form(headers: &HeaderMap, body: Bytes) -> anyhow::Result<(Fields, Option<(String, Bytes)>)> {
    let boundary =
        multer::parse_boundary(headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default())?;
    let mut form = multer::Multipart::new(tokio_stream::once(Ok::<_, Infallible>(body)), boundary);
    let mut fields = Map::new();
    let mut file = None;
    while let Some(field) = form.next_field().await? {
        anyhow::ensure!(field.index() < MAX_FIELDS, "it has more than {MAX_FIELDS} fields");
        match field.name().unwrap_or_default() {
            "file" if file.is_some() => anyhow::bail!("it can have only one file"),
            "file" => file = Some((field.file_name().unwrap_or("upload").to_owned(), field.bytes().await?)),
            name => drop(fields.insert(name.to_owned(), field.text().await?.into())),
        }
    }
    Ok((Fields::new("", fields), file))
}
