//! Which headers cross the gateway.

use axum::http::header::{AUTHORIZATION, CONNECTION};
use axum::http::{HeaderMap, HeaderName};

pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
pub const TRACE_PARENT: HeaderName = HeaderName::from_static("traceparent");
pub const SESSION: HeaderName = HeaderName::from_static("x-session-id");
pub const API_KEY: HeaderName = HeaderName::from_static("x-api-key");

const HOP_BY_HOP: [&str; 6] = ["connection", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"];
/// The gateway acts on these itself.
const CONSUMED: [&str; 6] = ["host", "content-length", "expect", "via", "origin", "x-session-id"];
/// Others can name a session, a stream or a priority in the engine.
const FROM_TENANTS: [&str; 7] =
    ["x-request-id", "traceparent", "tracestate", "baggage", "b3", "anthropic-version", "anthropic-beta"];
/// Others can describe the engine's hosts and their load.
const TO_TENANTS: [&str; 4] = ["content-type", "cache-control", "retry-after", "x-accel-buffering"];

/// A key that the gateway checks goes no further.
pub fn for_engine(request: &HeaderMap, has_tenants: bool, checks_keys: bool) -> HeaderMap {
    select(request, |name| match name {
        _ if has_tenants => FROM_TENANTS.contains(&name) || name.starts_with("x-b3-"),
        _ if name == AUTHORIZATION || name == API_KEY => !checks_keys,
        _ => !CONSUMED.contains(&name),
    })
}

pub fn for_client(reply: &HeaderMap, has_tenants: bool) -> HeaderMap {
    select(reply, |name| !has_tenants || TO_TENANTS.contains(&name))
}

fn select(headers: &HeaderMap, is_wanted: impl Fn(&str) -> bool) -> HeaderMap {
    let of_connection = headers.get(CONNECTION).and_then(|names| names.to_str().ok()).unwrap_or_default();
    let ends_here = |name: &str| {
        HOP_BY_HOP.contains(&name)
            || name.starts_with("proxy-")
            || name.starts_with("access-control-")
            || of_connection.split(',').any(|listed| listed.trim().eq_ignore_ascii_case(name))
    };
    let passed = headers.iter().filter(|(name, _)| is_wanted(name.as_str()) && !ends_here(name.as_str()));
    passed.map(|(name, value)| (name.clone(), value.clone())).collect()
}
