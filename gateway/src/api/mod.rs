//! The routes. `forward` and `relay` pass those of the engine through, and `messages` serves Anthropic's.
//!
//! `draft` makes a response in these steps: `request` checks it, `input` reads what it continues, `fitting` shortens that to the context,
//! `generation` sends the `prompt` to the engine in its `dialect`, `output` turns the engine's chunks into items and events, and the store
//! commits them before the last event is sent.

pub mod compaction;
mod context_length;
pub mod conversations;
mod dialect;
mod draft;
mod encrypted_content;
mod events;
mod fields;
pub mod files;
mod fitting;
pub mod forward;
mod generation;
mod input;
mod kv_sessions;
mod messages;
mod open_item;
mod output;
mod paging;
mod prefill;
mod prompt;
mod relay;
mod request;
pub mod responses;
mod streams;
mod summary;
mod tools;
pub mod users;
mod visible;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use bytes::Bytes;
use serde_json::{Map, Value};
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

use self::context_length::ObservedContexts;
use self::dialect::Dialect;
use self::fields::Fields;
use crate::args::{Args, Limits};
use crate::cache::Cache;
use crate::database::{Database, DatabaseStore, Scope};
use crate::documents::Documents;
use crate::engine::Engine;
use crate::error::{ApiError, Result};
use crate::headers::SESSION;
use crate::ids;
use crate::report::Report;
use crate::route::Route;
use crate::store::{Access, Conversations, SessionStore};

/// These name sessions, slots and hosts of the engine.
const ENGINE_FIELDS: [&str; 7] =
    ["kv_transfer_params", "ec_transfer_params", "kv_hints", "vllm_xargs", "session_id", "session_params", "id_slot"];

/// What all routes share.
pub struct Gateway {
    engine: Engine,
    dialect: Arc<Dialect>,
    contexts: ObservedContexts,
    pub cache: Arc<Cache>,
    store: Box<dyn Conversations>,
    database: Option<Database>,
    documents: Documents,
    prefills: Arc<Semaphore>,
    websockets: TaskTracker,
    limits: Limits,
    cache_ttl: Option<Duration>,
    has_metrics: bool,
}

impl Gateway {
    pub fn new(args: &Args, engine: Engine, cache: Arc<Cache>, database: Option<Database>) -> Self {
        let store: Box<dyn Conversations> = match &database {
            Some(database) => Box::new(DatabaseStore::new(args, database, &cache)),
            None => Box::new(SessionStore::new(args, &cache)),
        };
        let documents = Documents::new();
        let prefills = Arc::new(Semaphore::new(prefill::MAX_RUNNING));
        let limits = args.limits;
        let cache_ttl = args.cache_ttl;
        let has_metrics = args.metrics_listen.is_some();
        let dialect = Dialect::start(args, engine.clone(), cache.client().clone());
        let contexts = ObservedContexts::default();
        Self {
            engine,
            dialect,
            contexts,
            cache,
            store,
            database,
            documents,
            prefills,
            websockets: TaskTracker::new(),
            limits,
            cache_ttl,
            has_metrics,
        }
    }

    /// The gateway cannot see whether a WebSocket carries an answer, so each open one counts as a running request.
    pub async fn wait_for_websockets(&self, timeout: Duration) {
        self.websockets.close();
        if tokio::time::timeout(timeout, self.websockets.wait()).await.is_err() {
            tracing::warn!(
                count = self.websockets.len(),
                "stopping with open WebSockets, since --shutdown-timeout is over"
            );
        }
    }

    /// For what only a database can do.
    fn scope(&self, access: &Access) -> Result<Scope> {
        let missing =
            || ApiError::new(StatusCode::NOT_FOUND, "unknown_url", "The gateway supports this only with --database.");
        self.database.as_ref().map(|database| database.of(access)).ok_or_else(missing)
    }

    /// Returns this model if the engine has it, and otherwise its first one.
    async fn served_model(&self, wanted: Option<&str>) -> Result<String> {
        let models = self.engine.json(self.engine.get("/v1/models").await?).await?;
        let mut names = models["data"].as_array().into_iter().flatten().filter_map(|model| model["id"].as_str());
        names
            .clone()
            .find(|name| Some(*name) == wanted)
            .or(names.next())
            .map(str::to_owned)
            .ok_or_else(|| fields::missing("model"))
    }
}

/// A request that was admitted.
#[derive(Clone)]
pub struct Caller {
    access: Access,
    route: Route,
    report: Arc<Report>,
    body: Map<String, Value>,
    /// The body, if the route takes no JSON.
    form: Bytes,
    /// The variable segments of the path.
    ids: Vec<String>,
    query: String,
    /// The header `X-Session-ID`.
    session: Option<String>,
}

impl Caller {
    pub fn new(access: Access, route: Route, report: Arc<Report>, body: Map<String, Value>, form: Bytes) -> Self {
        Self { access, route, report, body, form, ids: Vec::new(), query: String::new(), session: None }
    }

    fn has_tenants(&self) -> bool {
        self.access.tenant.name.is_some()
    }

    /// Returns the path and the query for the engine. No query is known to be safe for tenants.
    fn target(&self) -> String {
        let path = &self.route.path;
        if self.query.is_empty() || self.has_tenants() { path.clone() } else { format!("{path}?{}", self.query) }
    }

    /// A session's id is not the client's to choose if tenants share the engine, or if an erasure must find it.
    fn engine_session(&self, gateway: &Gateway) -> Option<HeaderValue> {
        self.session.as_ref().filter(|_| !self.has_tenants() && gateway.database.is_none())?.as_bytes().try_into().ok()
    }

    fn engine_headers(&self, gateway: &Gateway) -> HeaderMap {
        let mut headers = self.report.headers.clone();
        headers.extend(self.engine_session(gateway).map(|id| (SESSION, id)));
        headers
    }

    fn take_body(&mut self) -> Fields {
        Fields::new("", std::mem::take(&mut self.body))
    }

    fn id(&self, index: usize) -> String {
        self.ids.get(index).cloned().unwrap_or_default()
    }

    fn query_value(&self, wanted: &str) -> Option<String> {
        form_urlencoded::parse(self.query.as_bytes())
            .find(|(name, _)| name == wanted)
            .map(|(_, value)| value.into_owned())
    }

    /// Keeps the engine's cache apart for each tenant, since a hit shows that somebody has sent the same prompt.
    fn isolate(&self, body: &mut Map<String, Value>) {
        let Some(tenant) = &self.access.tenant.name else { return };
        for field in ENGINE_FIELDS {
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
        let ids = match RawPathParams::from_request_parts(parts, state).await {
            Ok(segments) => segments.iter().map(|(_, id)| id.to_owned()).collect(),
            Err(RawPathParamsRejection::MissingPathParams(_)) => Vec::new(),
            Err(_) => return Err(ApiError::invalid("path", "The path is not valid UTF-8.")),
        };
        let session = parts
            .headers
            .get(SESSION)
            .filter(|id| !id.is_empty())
            .map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
        Ok(Self { ids, session, query: parts.uri.query().unwrap_or_default().to_owned(), ..caller })
    }
}

fn unix_seconds() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
