//! The HTTP server.

mod access_log;
mod admission;
mod connections;
mod encoding;
mod monitor;
mod short_reads;
mod tls;

use std::sync::Arc;

use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::routing::{get, post};

pub use self::admission::Admission;
use self::admission::{admit, cors};
pub use self::connections::Port;
pub use self::monitor::Monitor;
use crate::api::{Gateway, compaction, conversations, files, forward, responses, users};

pub fn router(gateway: &Arc<Gateway>, admission: Arc<Admission>, monitor: &Arc<Monitor>) -> Router {
    Router::new()
        .route("/responses", post(responses::create))
        .route("/responses/compact", post(compaction::route))
        .route("/v1/responses", post(responses::create))
        .route("/v1/responses/{id}", get(responses::retrieve).delete(responses::delete))
        .route("/v1/responses/{id}/input_items", get(responses::input_items))
        .route("/v1/responses/compact", post(compaction::route))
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
        .route("/v1/models/{*id}", get(forward::model))
        .fallback(forward::route)
        .method_not_allowed_fallback(forward::route)
        .layer(from_fn_with_state(Arc::clone(&admission), admit))
        .with_state(Arc::clone(gateway))
        .merge(monitor.probes())
        .layer(from_fn_with_state(admission, cors))
}
