//! The HTTP server.

mod admission;
mod connections;

use std::sync::Arc;

use axum::Router;
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::from_fn_with_state;
use axum::routing::{any, get, post};
use serde_json::json;

use self::admission::{Admission, admit};
pub use self::connections::{bind, serve};
use crate::api::{Gateway, compaction, conversations, files, forward, responses, users};
use crate::args::Limits;
use crate::error::{ApiError, json_response, quoted};
use crate::tenants::Tenants;

/// The engine's other routes stay hidden, because they can show or change the cache of other tenants.
pub fn router(gateway: &Arc<Gateway>, tenants: Arc<Tenants>, limits: &Limits) -> Router {
    Router::new()
        .route("/v1/responses", post(responses::create))
        .route("/v1/responses/{id}", get(responses::retrieve).delete(responses::delete))
        .route("/v1/responses/{id}/input_items", get(responses::input_items))
        .route("/v1/responses/compact", post(compaction::route))
        .route("/v1/responses/input_tokens", any(unsupported))
        .route("/v1/conversations", post(conversations::create))
        .route(
            "/v1/conversations/{id}",
            get(conversations::retrieve).post(conversations::update).delete(conversations::delete),
        )
        .route("/v1/conversations/{id}/items", get(conversations::list_items).post(conversations::add_items))
        .route(
            "/v1/conversations/{id}/items/{item}",
            get(conversations::retrieve_item).delete(conversations::delete_item),
        )
        .route("/v1/files", get(files::list).post(files::create))
        .route("/v1/files/{id}", get(files::retrieve).delete(files::delete))
        .route("/v1/files/{id}/content", get(files::content))
        .route("/v1/users", get(users::list))
        .route("/v1/users/{id}", get(users::retrieve).delete(users::erase))
        .route("/v1/users/{id}/conversations", get(users::conversations))
        .route("/v1/users/{id}/export", get(users::export))
        .route("/v1/chat/completions", post(forward::generation))
        .route("/v1/completions", post(forward::generation))
        .route("/v1/embeddings", post(forward::embeddings))
        .route("/v1/models", get(forward::models))
        .route("/v1/models/{*id}", get(forward::model))
        .fallback(unsupported)
        .method_not_allowed_fallback(unsupported)
        .layer(from_fn_with_state(Admission::new(tenants, limits), admit))
        .route("/health", get(async || json_response(&json!({"status": "ok"}))))
        .with_state(Arc::clone(gateway))
}

async fn unsupported(method: Method, uri: Uri) -> ApiError {
    let advice = if uri.path().starts_with("/v1/") { "" } else { " Its base URL ends with /v1." };
    let message = format!("The gateway does not support {method} {}.{advice}", quoted(uri.path()));
    ApiError::new(StatusCode::NOT_FOUND, "unknown_url", message)
}
