//! Checks who sends a request, and reads its body within the limits.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, HOST, ORIGIN, VIA};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http_body_util::BodyExt as _;
use kvkeep_core::Role;
use parking_lot::Mutex;
use serde_json::{Map, Value};

use crate::api::Caller;
use crate::args::Limits;
use crate::engine::VIA_GATEWAY;
use crate::error::{ApiError, Result};
use crate::memory::{Budget, Reservation};
use crate::tenants::Tenants;

/// Longest time for which a client may send nothing of its body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// What a request holds besides its body and history. It limits the number of requests.
const REQUEST_BYTES: u64 = 256 << 10;
/// Shortest time between two warnings about failed requests.
const WARN_EVERY: Duration = Duration::from_secs(1);

pub struct Admission {
    tenants: Arc<Tenants>,
    memory: Arc<Budget>,
    max_body_bytes: u64,
    warned: Mutex<Option<Instant>>,
}

/// Gives the route a [`Caller`] and the body as a JSON object.
pub async fn admit(State(admission): State<Arc<Admission>>, request: Request, next: Next) -> Response {
    let response = match admission.check(request).await {
        Ok(request) => next.run(request).await,
        Err(error) => error.into_response(),
    };
    if let Some(error) = response.extensions().get::<ApiError>().filter(|error| error.status.is_server_error()) {
        admission.warn(error);
    }
    response
}

impl Admission {
    pub fn new(tenants: Arc<Tenants>, limits: &Limits) -> Arc<Self> {
        let (memory, max_body_bytes) = (Budget::new(limits.max_buffered_bytes), limits.max_body_bytes);
        Arc::new(Self { tenants, memory, max_body_bytes, warned: Mutex::default() })
    }

    async fn check(&self, request: Request) -> Result<Request> {
        let (mut head, body) = request.into_parts();
        if head.headers.get_all(VIA).iter().any(|via| via == VIA_GATEWAY) {
            let message = "The gateway's --engine names a gateway. Point it at the engine.";
            return Err(ApiError::new(StatusCode::LOOP_DETECTED, "engine_error", message));
        }
        if !self.tenants.need_tokens() && !is_local(&head.headers) {
            let message =
                "Without --tokens-file, the gateway accepts only localhost and loopback addresses as Host and Origin.";
            return Err(ApiError::new(StatusCode::FORBIDDEN, "permission_denied", message));
        }
        let (tenant, role) = self.tenants.identify(bearer(&head.headers))?;
        // A token that may only read must know the id of what it reads.
        let (is_files, is_users) = (head.uri.path() == "/v1/files", head.uri.path().starts_with("/v1/users"));
        let needed = if head.method == Method::GET && !is_files && !is_users { Role::Read } else { Role::Write };
        if !role.includes(needed) {
            let message = format!("The token has the role {role}, and this request needs the role {needed}.");
            return Err(ApiError::new(StatusCode::FORBIDDEN, "permission_denied", message));
        }
        let memory = Reservation::new(&self.memory, &tenant.memory);
        memory.grow(REQUEST_BYTES)?;
        let bytes = self.read(body, &memory).await?;
        let (bytes, form) = if is_files { (Vec::new(), bytes) } else { (bytes, Vec::new()) };
        let body = if bytes.is_empty() { Ok(Map::new()) } else { serde_json::from_slice::<Map<String, Value>>(&bytes) };
        let body = body.map_err(|error| {
            // The error's own text can quote the whole body.
            let (line, column) = (error.line(), error.column());
            let message = format!("The body is not a JSON object (line {line}, column {column}).");
            ApiError::new(StatusCode::BAD_REQUEST, "invalid_json", message)
        })?;
        head.extensions.insert(Caller::new(tenant, memory, body, form.into()));
        Ok(Request::from_parts(head, Body::empty()))
    }

    async fn read(&self, mut body: Body, memory: &Reservation) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        loop {
            if bytes.len() as u64 + body.size_hint().lower() > self.max_body_bytes {
                let message =
                    format!("The body exceeds {} bytes, the gateway's --max-body-bytes.", self.max_body_bytes);
                return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "request_too_large", message));
            }
            match tokio::time::timeout(BODY_TIMEOUT, body.frame()).await {
                Ok(None) => return Ok(bytes),
                Ok(Some(Ok(frame))) => {
                    let data = frame.into_data().unwrap_or_default();
                    memory.grow(data.len() as u64)?;
                    bytes.extend_from_slice(&data);
                }
                Ok(Some(Err(_))) | Err(_) => {
                    let message = "The body has not arrived completely.";
                    return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "incomplete_body", message));
                }
            }
        }
    }

    fn warn(&self, error: &ApiError) {
        let mut warned = self.warned.lock();
        if warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            *warned = Some(Instant::now());
            tracing::warn!(code = error.code, "a request has failed: {error}");
        }
    }
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, key) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(key.trim())
}

/// A web page can make its visitor's browser send requests to loopback. These name the page's host in one of two headers.
fn is_local(headers: &HeaderMap) -> bool {
    [HOST, ORIGIN].iter().filter_map(|name| headers.get(name)).all(|value| {
        let uri = Uri::try_from(value.as_bytes()).unwrap_or_default();
        uri.authority().map(Authority::host).is_some_and(|host| {
            host.eq_ignore_ascii_case("localhost")
                || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
        })
    })
}
