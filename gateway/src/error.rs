//! Errors in the form of OpenAI's API.

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use kvkeep_client::ErrorKind::Refused;
use kvkeep_core::ErrorKind;
use serde_json::{Value, json};

pub type Result<T, E = ApiError> = std::result::Result<T, E>;

/// The code of a prompt that does not fit into the model's context.
pub const CONTEXT_EXCEEDED: &str = "context_length_exceeded";
/// Longest quotation of a client's text, in characters.
const MAX_QUOTED: usize = 100;

#[derive(Clone, Debug)]
pub struct ApiError {
    pub status: StatusCode,
    pub code: &'static str,
    pub message: String,
    /// The field of the request that is wrong.
    pub param: Option<String>,
}

impl ApiError {
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), param: None }
    }

    pub fn invalid(param: &str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid_value", message).at(param)
    }

    /// For what OpenAI offers and the gateway does not.
    pub fn unsupported(param: &str, what: &str) -> Self {
        let message = format!("The gateway does not support {what}.");
        Self::new(StatusCode::BAD_REQUEST, "unsupported_parameter", message).at(param)
    }

    pub fn not_found(what: &str, id: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", format!("{what} with id {} not found.", quoted(id)))
    }

    pub fn engine(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_GATEWAY, "engine_error", message)
    }

    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "store_error", message)
    }

    pub fn is_not_found(&self) -> bool {
        self.code.ends_with("not_found")
    }

    #[must_use]
    pub fn at(self, param: &str) -> Self {
        Self { param: Some(param.to_owned()), ..self }
    }

    pub fn to_json(&self) -> Value {
        let kind = match self.status {
            StatusCode::TOO_MANY_REQUESTS => "rate_limit_error",
            status if status.is_server_error() => "server_error",
            _ => "invalid_request_error",
        };
        json!({"message": self.message, "type": kind, "param": self.param, "code": self.code})
    }
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for ApiError {}

impl From<kvkeep_client::Error> for ApiError {
    fn from(error: kvkeep_client::Error) -> Self {
        let (status, code, what) = match error.kind() {
            Refused(ErrorKind::Denied) => (StatusCode::FORBIDDEN, "permission_denied", "denies access"),
            Refused(ErrorKind::TooLarge) => (StatusCode::BAD_REQUEST, "conversation_too_large", "has reached a limit"),
            Refused(ErrorKind::Full) => (StatusCode::INSUFFICIENT_STORAGE, "store_full", "has no space left"),
            Refused(
                ErrorKind::InvalidArgument | ErrorKind::LayoutMismatch | ErrorKind::Config | ErrorKind::Corrupt,
            ) => (StatusCode::INTERNAL_SERVER_ERROR, "store_error", "refuses the request"),
            _ => (StatusCode::SERVICE_UNAVAILABLE, "store_unavailable", "is unavailable"),
        };
        let message = format!(
            "KVKeep, which stores the conversations, {what}: {error}. Chat Completions, and Responses with store=false, work without it."
        );
        Self::new(status, code, message)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (self.status, json_response(&json!({"error": self.to_json()}))).into_response();
        if matches!(self.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response.extensions_mut().insert(self);
        response
    }
}

pub fn json_response(body: &Value) -> Response {
    ([(CONTENT_TYPE, "application/json")], serde_json::to_vec(body).unwrap_or_default()).into_response()
}

/// Returns the beginning of a client's text in quotes.
pub fn quoted(text: &str) -> String {
    match text.char_indices().nth(MAX_QUOTED) {
        Some((end, _)) => format!("'{}...'", &text[..end]),
        None => format!("'{text}'"),
    }
}
