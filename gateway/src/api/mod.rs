//! The routes of OpenAI's API.
//!
//! A response is made in these steps: `request` checks it, `lineage` reads what it continues, `generation` sends the `prompt` to the engine as a
//! chat completion, `output` turns the engine's chunks into items and events, and `lineage` stores them before the last event is sent.

pub mod conversations;
mod fields;
pub mod forward;
mod generation;
mod input;
mod lineage;
mod output;
mod paging;
mod prompt;
mod request;
pub mod responses;
mod restriction;
mod streams;
mod truncation;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::StatusCode;
use axum::http::request::Parts;
use serde_json::{Map, Value};

use self::fields::Fields;
use crate::args::{Args, Limits};
use crate::cache::Cache;
use crate::engine::Engine;
use crate::error::{ApiError, Result};
use crate::ids;
use crate::memory::Reservation;
use crate::store::Log;
use crate::tenants::Tenant;
use crate::turn::CacheSession;

/// What all routes share.
pub struct Gateway {
    engine: Engine,
    pub cache: Cache,
    limits: Limits,
    response_ttl: Option<Duration>,
}

impl Gateway {
    pub fn new(args: &Args, engine: Engine, cache: Cache) -> Self {
        Self { engine, cache, limits: args.limits, response_ttl: Some(args.response_ttl).filter(|ttl| !ttl.is_zero()) }
    }

    /// Refuses to add to a history that has reached its limit. It stays readable.
    fn check_growth(&self, log: &Log) -> Result<()> {
        let (bytes, limit) = (log.bytes(), self.limits.max_history_bytes);
        if bytes < limit {
            return Ok(());
        }
        let message = format!(
            "The stored history has {bytes} bytes, and the limit is {limit}. Begin another conversation, or raise --max-history-bytes."
        );
        Err(ApiError::new(StatusCode::BAD_REQUEST, "conversation_too_large", message))
    }
}

/// A request that was admitted.
#[derive(Clone)]
pub struct Caller {
    tenant: Arc<Tenant>,
    memory: Arc<Reservation>,
    body: Map<String, Value>,
    /// The variable segments of the path.
    ids: Vec<String>,
    query: String,
}

impl Caller {
    pub fn new(tenant: Arc<Tenant>, memory: Reservation, body: Map<String, Value>) -> Self {
        Self { tenant, memory: Arc::new(memory), body, ids: Vec::new(), query: String::new() }
    }

    fn take_body(&mut self) -> Fields {
        Fields::new("", std::mem::take(&mut self.body))
    }

    fn id(&self, index: usize) -> &str {
        self.ids.get(index).map_or("", String::as_str)
    }

    /// Returns the session for a `prompt_cache_key`.
    fn session_of_key(&self, key: &str) -> Option<CacheSession> {
        let id = format!("key_{}", ids::of_tenant(self.tenant.name.as_deref().unwrap_or_default(), key));
        (!key.is_empty()).then_some(CacheSession { id, is_stored: false, ttl: None })
    }

    /// Keeps the engine's cache apart for each tenant, since a hit shows that somebody has sent the same prompt.
    fn isolate(&self, body: &mut Map<String, Value>) {
        let Some(tenant) = &self.tenant.name else { return };
        // These fields name sessions, slots and hosts of the engine.
        for field in ["kv_transfer_params", "kv_hints", "vllm_xargs", "session_id", "session_params", "id_slot"] {
            body.shift_remove(field);
        }
        let salt = ids::of_tenant(tenant, body.get("cache_salt").and_then(Value::as_str).unwrap_or_default());
        body.insert("cache_salt".to_owned(), salt.into());
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self> {
        let unchecked = || ApiError::new(StatusCode::FORBIDDEN, "permission_denied", "The request was not admitted.");
        let caller = parts.extensions.remove::<Self>().ok_or_else(unchecked)?;
        let segments = RawPathParams::from_request_parts(parts, state).await;
        let segments = segments.map_err(|_| ApiError::invalid("path", "The path is not valid UTF-8."))?;
        let ids = segments.iter().map(|(_, id)| id.to_owned()).collect();
        Ok(Self { ids, query: parts.uri.query().unwrap_or_default().to_owned(), ..caller })
    }
}

fn unix_seconds() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
