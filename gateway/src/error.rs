//! Errors in the form of OpenAI's API, or of Anthropic's.

use std::net::{IpAddr, SocketAddr};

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
    /// Only for the log and the terminal, since it can name hosts, buckets and files.
    pub cause: Option<String>,
}

impl ApiError {
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), param: None, cause: None }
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

    #[must_use]
    pub fn because(self, cause: impl std::fmt::Display) -> Self {
        Self { cause: Some(cause.to_string()), ..self }
    }

    /// Returns the whole body or event.
    pub fn to_anthropic(&self) -> Value {
        let kind = match self.status {
            StatusCode::UNAUTHORIZED => "authentication_error",
            StatusCode::FORBIDDEN => "permission_error",
            StatusCode::NOT_FOUND => "not_found_error",
            StatusCode::PAYLOAD_TOO_LARGE => "request_too_large",
            StatusCode::TOO_MANY_REQUESTS => "rate_limit_error",
            StatusCode::SERVICE_UNAVAILABLE => "overloaded_error",
            StatusCode::GATEWAY_TIMEOUT => "timeout_error",
            status if status.is_server_error() => "api_error",
            _ => "invalid_request_error",
        };
        // This API has no codes, so agents look for these words before they compact their history.
        let opening = if self.code == CONTEXT_EXCEEDED { "prompt is too long: " } else { "" };
        json!({"type": "error", "error": {"type": kind, "message": format!("{opening}{}", self.message)}})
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
        f.write_str(&self.message)?;
        self.cause.iter().try_for_each(|cause| write!(f, " Cause: {cause}"))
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
        // The server's refusals are fixed sentences, whose values are in their context.
        let why = if let Refused(_) = error.kind() { error.message() } else { error.kind().word() };
        let message = format!(
            "KVKeep, which stores the conversations, {what}: {why}. Chat Completions, and Responses with store=false, work without it."
        );
        Self::new(status, code, without_addresses(&message)).because(error)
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

/// Replaces URLs, IP addresses and hosts with a port in the error of another program. JSON stays valid.
pub fn without_addresses(text: &str) -> String {
    let is_address = |word: &str| {
        let host = word.split('/').next().unwrap_or_default();
        let has_port = |(name, port): (&str, &str)| name.contains(char::is_alphabetic) && port.parse::<u16>().is_ok();
        word.contains("://")
            || host.parse::<SocketAddr>().is_ok()
            || host.parse::<IpAddr>().is_ok()
            || host.rsplit_once(':').is_some_and(has_port)
    };
    let is_separator = |character: char| !character.is_ascii_alphanumeric() && !".:/-_@[]".contains(character);
    let mut cleaned = String::new();
    let mut is_escaped = false;
    for piece in text.split_inclusive(is_separator) {
        let escape_bytes = if piece.starts_with('u') { 5 } else { 1 };
        let word = if is_escaped { piece.get(escape_bytes..).unwrap_or_default() } else { piece };
        is_escaped = word.ends_with('\\');
        let word = word.trim_end_matches(is_separator).trim_end_matches(['.', ':']);
        match [word, word.trim_matches(['[', ']'])].into_iter().find(|word| is_address(word)) {
            Some(address) => cleaned.push_str(&piece.replacen(address, "(address)", 1)),
            None => cleaned.push_str(piece),
        }
    }
    cleaned
}
