//! The HTTP client of the engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use axum::http::header::{ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, SERVER, VIA};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use bytes::Bytes;
use reqwest::{RequestBuilder, Response, Url};
use serde::Serialize;
use serde_json::Value;

use crate::args::Args;
use crate::error::{ApiError, CONTEXT_EXCEEDED, Result, without_addresses};
use crate::headers::API_KEY;
use crate::report::Report;
use crate::system_authorities;

/// The header `Via` of all requests, by which the gateway notices that it is its own engine.
pub const VIA_GATEWAY: HeaderValue = HeaderValue::from_static("1.1 kvkeep-gateway");
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// vLLM and llama.cpp close an idle connection after 5 s, which would fail a request that is sent in that moment.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest message of the engine that is passed on, in characters.
const MAX_MESSAGE: usize = 2000;
/// How vLLM, SGLang, Ollama and llama.cpp say that a prompt is too long.
const TOO_LONG: [&str; 6] = [
    "context length",
    "context size",
    "maximum model length",
    "max_model_len",
    "maximum allowed length",
    "kv memory budget",
];

/// Clones share their connections. Dropping a reply closes its connection, which makes the engine cancel the request.
#[derive(Clone)]
pub struct Engine {
    http: reqwest::Client,
    /// The engine's URL without `/v1`, and without a slash at the end.
    address: String,
    has_key: bool,
    max_reply_bytes: usize,
    is_llama_server: Arc<AtomicBool>,
}

impl Engine {
    pub fn new(args: &Args) -> anyhow::Result<Self> {
        let scheme = if args.engine.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{scheme}{}", args.engine.trim())).ok();
        let url = url.filter(|url| matches!(url.scheme(), "http" | "https") && url.query().is_none());
        let url = url.context("--engine must be an address like http://127.0.0.1:8000")?;
        ensure!(
            url.username().is_empty() && url.password().is_none(),
            "--engine cannot contain credentials: put the engine's key into KVKEEP_ENGINE_KEY"
        );
        let mut headers = HeaderMap::from_iter([(VIA, VIA_GATEWAY)]);
        if let Some(key) = std::env::var("KVKEEP_ENGINE_KEY").ok().filter(|key| !key.trim().is_empty()) {
            let value = HeaderValue::from_bytes(format!("Bearer {}", key.trim()).as_bytes());
            let mut value = value.context("KVKEEP_ENGINE_KEY has a character that a header cannot contain")?;
            value.set_sensitive(true);
            headers.insert(AUTHORIZATION, value);
        }
        let has_key = headers.contains_key(AUTHORIZATION);
        let builder = reqwest::Client::builder()
            .default_headers(headers)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(args.limits.engine_timeout)
            .pool_idle_timeout(IDLE_TIMEOUT);
        // A host without root certificates can still reach an engine over http.
        let builder = if url.scheme() == "http" {
            builder.tls_certs_only([])
        } else {
            builder.tls_backend_preconfigured(system_authorities::https_config()?)
        };
        Ok(Self {
            http: builder.build()?,
            address: url.as_str().trim_end_matches('/').trim_end_matches("/v1").to_owned(),
            has_key,
            max_reply_bytes: usize::try_from(args.limits.max_body_bytes)?,
            is_llama_server: Arc::default(),
        })
    }

    /// Whether the last reply came from llama-server.
    pub fn is_llama_server(&self) -> bool {
        self.is_llama_server.load(Ordering::Relaxed)
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the reply with any status, except that a refusal of the gateway's key is an error.
    pub async fn get(&self, path: &str) -> Result<Response> {
        self.send(self.request(Method::GET, path, HeaderMap::new())).await
    }

    /// Sends a GET with the headers of a client's request.
    pub async fn get_for(&self, report: &Report, path: &str) -> Result<Response> {
        let mut headers = report.headers.clone();
        headers.remove(ACCEPT_ENCODING);
        self.send(self.request(Method::GET, path, headers)).await
    }

    /// Posts JSON, and returns the reply with any status, unless the engine refuses the gateway's key.
    pub async fn post(&self, path: &str, body: &impl Serialize) -> Result<Response> {
        self.post_with(path, body, HeaderMap::new()).await
    }

    /// Posts JSON with the headers of a client's request.
    pub async fn post_for(&self, report: &Report, path: &str, body: impl Serialize) -> Result<Response> {
        self.post_with(path, body, report.headers.clone()).await
    }

    /// Posts JSON with these headers. A body that is passed by value is freed before the wait.
    pub async fn post_with(&self, path: &str, body: impl Serialize, headers: HeaderMap) -> Result<Response> {
        self.post_json(path, serialized(body)?, headers).await
    }

    /// Posts serialized JSON, and returns the reply with any status, unless the engine refuses the gateway's key.
    pub async fn post_json(&self, path: &str, json: Bytes, mut headers: HeaderMap) -> Result<Response> {
        headers.remove(ACCEPT_ENCODING);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.send(self.request(Method::POST, path, headers).body(json)).await
    }

    /// For a request that the gateway does not understand, and therefore never repeats.
    pub async fn pass(&self, method: Method, target: &str, mut headers: HeaderMap, body: Bytes) -> Result<Response> {
        if !method.is_safe() {
            headers.insert(CONTENT_LENGTH, body.len().into());
        }
        self.request(method, target, headers).body(body).send().await.map_err(failure)
    }

    /// Neither route wakes a sleeping engine.
    pub async fn is_ready(&self) -> bool {
        match self.get("/health").await.map(|reply| reply.status()) {
            Ok(StatusCode::NOT_FOUND) => self.get("/v1/models").await.is_ok_and(|reply| reply.status().is_success()),
            status => status.is_ok_and(|status| status.is_success()),
        }
    }

    /// Returns a successful reply, and turns any other into its error.
    pub async fn accepted(&self, reply: Response) -> Result<Response> {
        let status = reply.status();
        if status.is_success() {
            return Ok(reply);
        }
        let bytes = self.bytes(reply).await?;
        let body = serde_json::from_slice(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into());
        Err(refusal(status, &body))
    }

    /// Reads a successful reply.
    pub async fn json(&self, reply: Response) -> Result<Value> {
        let bytes = self.bytes(self.accepted(reply).await?).await?;
        serde_json::from_slice(&bytes).map_err(|error| ApiError::engine(format!("The engine sent no JSON: {error}.")))
    }

    fn request(&self, method: Method, target: &str, mut headers: HeaderMap) -> RequestBuilder {
        if self.has_key {
            headers.remove(AUTHORIZATION);
            headers.remove(API_KEY);
        }
        // llama-server has only a few threads, and an idle connection keeps one of them from the next request for seconds.
        if self.is_llama_server() {
            headers.entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
        }
        self.http.request(method, format!("{}{target}", self.address)).headers(headers)
    }

    async fn send(&self, request: RequestBuilder) -> Result<Response> {
        let again = request.try_clone();
        let reply = match (request.send().await, again) {
            // llama-server closes a connection after each stream without announcing it, so the next request can find it closed.
            (Err(error), Some(again)) if error.is_request() && !error.is_connect() && !error.is_timeout() => {
                again.send().await
            }
            (reply, _) => reply,
        };
        let reply = reply.map_err(failure)?;
        let is_llama_server = reply.headers().get(SERVER).is_some_and(|name| name == "llama.cpp");
        self.is_llama_server.store(is_llama_server, Ordering::Relaxed);
        match reply.status() {
            // The client would take this for a refusal of its own key.
            StatusCode::UNAUTHORIZED => Err(ApiError::engine("The engine refuses the gateway: set KVKEEP_ENGINE_KEY.")),
            _ => Ok(reply),
        }
    }

    pub async fn bytes(&self, mut reply: Response) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        while let Some(chunk) = next_chunk(&mut reply).await? {
            if bytes.len() + chunk.len() > self.max_reply_bytes {
                return Err(too_large(self.max_reply_bytes));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    }
}

pub fn serialized(body: impl Serialize) -> Result<Bytes> {
    serde_json::to_vec(&body).map(Bytes::from).map_err(|error| ApiError::engine(error.to_string()))
}

pub async fn next_chunk(reply: &mut Response) -> Result<Option<Bytes>> {
    reply.chunk().await.map_err(failure)
}

pub fn failure(error: reqwest::Error) -> ApiError {
    if error.is_timeout() && !error.is_connect() {
        let message = "The engine has sent nothing within the gateway's --engine-timeout.";
        return ApiError::new(StatusCode::GATEWAY_TIMEOUT, "engine_timeout", message);
    }
    let what = if error.is_connect() { "cannot be reached" } else { "has broken off its answer" };
    let cause = anyhow::Error::new(error.without_url()).root_cause().to_string();
    let message = format!("The engine {what}. Check that it runs at the gateway's --engine.");
    ApiError::new(StatusCode::BAD_GATEWAY, "engine_unavailable", message).because(cause)
}

pub fn too_large(limit: usize) -> ApiError {
    ApiError::engine(format!("The engine's answer exceeds {limit} bytes, the gateway's --max-body-bytes."))
}

/// Translates an error of the engine, from the body of a reply or from an event of a stream.
pub fn refusal(status: StatusCode, body: &Value) -> ApiError {
    let error = body.get("error").unwrap_or(body);
    let text = error["message"].as_str().or(error.as_str()).map_or_else(|| error.to_string(), str::to_owned);
    let text = if status.is_server_error() { without_addresses(&text) } else { text };
    let message = format!("The engine reports: {}", text.chars().take(MAX_MESSAGE).collect::<String>());
    if TOO_LONG.iter().any(|words| text.to_lowercase().contains(words)) && status != StatusCode::INTERNAL_SERVER_ERROR {
        return ApiError::new(StatusCode::BAD_REQUEST, CONTEXT_EXCEEDED, message).at("input");
    }
    match status {
        StatusCode::NOT_FOUND if text.contains("model") => {
            ApiError::new(status, "model_not_found", message).at("model")
        }
        StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY => {
            ApiError::new(StatusCode::BAD_REQUEST, "invalid_value", message)
        }
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
            ApiError::new(status, "engine_busy", message)
        }
        _ => ApiError::engine(format!("{message} (status {})", status.as_u16())),
    }
}
