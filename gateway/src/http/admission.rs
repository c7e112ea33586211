//! Checks who sends a request, and reads its body within the limits.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::http::header::{ACCESS_CONTROL_REQUEST_METHOD, AUTHORIZATION, CONTENT_ENCODING, CONTENT_LENGTH, VARY, VIA};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use kvkeep_core::Role;
use parking_lot::Mutex;
use serde_json::{Map, Value};

use super::access_log::AccessLogEntry;
use super::encoding::decode;
use crate::api::Caller;
use crate::args::Args;
use crate::engine::VIA_GATEWAY;
use crate::error::{ApiError, Result};
use crate::headers::{self, API_KEY, REQUEST_ID};
use crate::memory::{Budget, COPIES, Reservation, tree_bytes};
use crate::origins::Origins;
use crate::route::{Route, RouteKind};
use crate::store::Access;
use crate::tenants::{Tenant, Tenants};

/// Longest time for which a client may send nothing of its body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// A body is parsed, and then translated.
const TREES: u64 = 2;
/// Shortest time between two warnings about failed requests.
const WARN_EVERY: Duration = Duration::from_secs(1);

pub struct Admission {
    tenants: Arc<Tenants>,
    origins: Origins,
    pub memory: Arc<Budget>,
    max_body_bytes: u64,
    warned: Mutex<Option<Instant>>,
}

/// Answers preflights, which carry no key, and lets allowed pages read replies.
pub async fn cors(State(admission): State<Arc<Admission>>, request: Request, next: Next) -> Response {
    let granted = admission.origins.grant(request.headers());
    let is_preflight =
        request.method() == Method::OPTIONS && request.headers().contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    if is_preflight {
        return granted.into_response();
    }
    let mut response = next.run(request).await;
    response.headers_mut().extend(granted.unwrap_or_default());
    response.headers_mut().append(VARY, HeaderValue::from_static("origin"));
    response
}

/// Gives the route a [`Caller`], and reports its reply.
pub async fn admit(State(admission): State<Arc<Admission>>, request: Request, next: Next) -> Response {
    let route = Route::of(request.method(), request.uri().path());
    let tenants = &admission.tenants;
    let is_anthropic = route.is_anthropic() || request.headers().contains_key("anthropic-version");
    let mut passed = headers::for_engine(request.headers(), tenants.need_tokens(), tenants.check_keys());
    if route.takes_json() {
        passed.remove(CONTENT_ENCODING);
    }
    let mut entry = AccessLogEntry::begin(request.method(), route.name, passed);
    let mut response = match admission.check(request, route, &mut entry).await {
        Ok(request) => next.run(request).await,
        Err(error) => error.into_response(),
    };
    if let Some(error) = response.extensions_mut().remove::<ApiError>() {
        entry.report.fail(&error);
        if error.status.is_server_error() || error.cause.is_some() {
            admission.warn(&error, &entry.id);
        }
        if is_anthropic {
            response.headers_mut().remove(CONTENT_LENGTH);
            *response.body_mut() = error.to_anthropic().to_string().into();
        }
    }
    response.headers_mut().insert(REQUEST_ID, entry.id.clone());
    if is_anthropic {
        response.headers_mut().insert("request-id", entry.id.clone());
    }
    entry.follow(response)
}

impl Admission {
    pub fn new(tenants: Arc<Tenants>, args: &Args) -> Arc<Self> {
        let memory = Budget::new(args.limits.max_buffered_bytes);
        let max_body_bytes = args.limits.max_body_bytes;
        Arc::new(Self { tenants, origins: args.origins.clone(), memory, max_body_bytes, warned: Mutex::default() })
    }

    async fn check(&self, request: Request, route: Route, entry: &mut AccessLogEntry) -> Result<Request> {
        let (mut head, mut body) = request.into_parts();
        if head.headers.get_all(VIA).iter().any(|via| via == VIA_GATEWAY) {
            let message = "The gateway's --engine names a gateway. Point it at the engine.";
            return Err(ApiError::new(StatusCode::LOOP_DETECTED, "engine_error", message));
        }
        let is_page = route.kind == RouteKind::Page && body.is_end_stream();
        if !self.tenants.check_keys() {
            self.origins.check(&head.headers, is_page)?;
        }
        // The web UI must load before it can ask for a key, and health checks of llama-server have none.
        let is_public = (is_page || (route.name == "health" && body.is_end_stream())) && !self.tenants.need_tokens();
        let tenant = if is_public { Arc::clone(self.tenants.own()) } else { self.authorize(&head)? };
        entry.report.tenant.get_or_init(|| tenant.stored_name().to_owned());
        let copies = if route.takes_json() || route.kind == RouteKind::Own { COPIES } else { 1 };
        let (mut bytes, memory) = self.read(&mut body, &tenant, copies).await?;
        if let Some(encoding) = head.headers.get(CONTENT_ENCODING).filter(|_| route.takes_json()) {
            bytes = tokio::task::block_in_place(|| decode(encoding, &bytes, self.max_body_bytes, &memory))?;
            self.check_length(bytes.len() as u64)?;
        }
        let (json, raw) =
            if route.takes_json() { (parse(&bytes, &memory)?, Bytes::new()) } else { (Map::new(), bytes) };
        let access = Access { tenant, memory: Arc::clone(entry.memory.insert(Arc::new(memory))) };
        head.extensions.insert(Caller::new(access, route, Arc::clone(&entry.report), json, raw));
        Ok(Request::from_parts(head, Body::empty()))
    }

    fn authorize(&self, head: &Parts) -> Result<Arc<Tenant>> {
        // Anthropic's clients can send both headers, one of them with a placeholder.
        let api_key = head.headers.get(API_KEY).and_then(|key| key.to_str().ok());
        let (tenant, role) =
            self.tenants.identify(bearer(&head.headers)).or_else(|_| self.tenants.identify(api_key))?;
        // A token that may only read must know the id of what it reads.
        let is_files = head.uri.path() == "/v1/files";
        let is_users = head.uri.path().starts_with("/v1/users");
        let needed = if matches!(head.method, Method::GET | Method::HEAD) && !is_files && !is_users {
            Role::Read
        } else {
            Role::Write
        };
        if !role.includes(needed) {
            let message = format!("The token has the role {role}, and this request needs the role {needed}.");
            return Err(ApiError::new(StatusCode::FORBIDDEN, "permission_denied", message));
        }
        Ok(tenant)
    }

    /// A body without room is read to its end, since most clients would otherwise see a broken connection instead of the error.
    async fn read(&self, body: &mut Body, tenant: &Tenant, copies: u64) -> Result<(Bytes, Reservation)> {
        let mut kept = Reservation::for_request(&self.memory, &tenant.memory).map(|memory| (Vec::new(), memory));
        let mut length = 0;
        loop {
            self.check_length(body.size_hint().lower().saturating_add(length))?;
            match tokio::time::timeout(BODY_TIMEOUT, body.frame()).await {
                Ok(None) => return kept.map(|(bytes, memory)| (bytes.into(), memory)),
                Ok(Some(Ok(frame))) => {
                    let data = frame.into_data().unwrap_or_default();
                    length += data.len() as u64;
                    kept = kept.and_then(|(mut bytes, memory)| {
                        memory.grow(copies * data.len() as u64)?;
                        // Pages take no memory before they are written.
                        bytes.reserve(data.len() + body.size_hint().lower() as usize);
                        bytes.extend_from_slice(&data);
                        Ok((bytes, memory))
                    });
                }
                Ok(Some(Err(_))) | Err(_) => {
                    let message = "The body has not arrived completely.";
                    return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "incomplete_body", message));
                }
            }
        }
    }

    fn check_length(&self, length: u64) -> Result<()> {
        if length > self.max_body_bytes {
            let message = format!("The body exceeds {} bytes, the gateway's --max-body-bytes.", self.max_body_bytes);
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "request_too_large", message));
        }
        Ok(())
    }

    fn warn(&self, error: &ApiError, id: &HeaderValue) {
        let mut warned = self.warned.lock();
        if warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            *warned = Some(Instant::now());
            tracing::warn!(?id, code = error.code, "a request has failed: {error}");
        }
    }
}

fn parse(json: &[u8], memory: &Reservation) -> Result<Map<String, Value>> {
    if json.is_empty() {
        return Ok(Map::new());
    }
    memory.grow(TREES * tree_bytes(json))?;
    // The engines accept a byte order mark, which Windows puts into files.
    serde_json::from_slice(json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json)).map_err(|error| {
        // The error's own text can quote the whole body.
        let message = format!("The body is not a JSON object (line {}, column {}).", error.line(), error.column());
        ApiError::new(StatusCode::BAD_REQUEST, "invalid_json", message)
    })
}

/// As in llama-server, the key can also stand alone.
fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, key) = value.split_once(' ').unwrap_or(("bearer", value));
    scheme.eq_ignore_ascii_case("bearer").then_some(key.trim())
}
