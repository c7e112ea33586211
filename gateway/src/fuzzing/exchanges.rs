//! Varies what clients and the engine send to whole gateways, with and without tenants and before each kind of engine, so that no parser on the way is left out.

use std::convert::Infallible;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::body::Body;
use axum::http::header::SERVER;
use axum::http::{Request, StatusCode, Uri};
use axum::routing::{get, post};
use clap::Parser as _;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tower::ServiceExt as _;

use super::{Parser, mutate_json};
use crate::api::Gateway;
use crate::args::Args;
use crate::cache::Cache;
use crate::database::Database;
use crate::engine::Engine;
use crate::http::{self, Admission, Monitor, Port};
use crate::sql::Intent;
use crate::tenants::Tenants;

/// Sequences of requests. `route` is not sent, and `$ID` stands for the first id that a reply has returned.
const REQUESTS: &str = include_str!("requests.json");
/// Streams whose events combine the fields of OpenAI, Anthropic and Ollama.
const EVENTS: &str = include_str!("events.json");
const TOKEN: &str = "0123456789abcdef0123456789abcdef";
/// The runtime would hide the panic of a task.
static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

struct Gateways {
    runtime: Runtime,
    routers: [Router; 4],
    /// What the engine answers.
    stream: Arc<Mutex<Vec<u8>>>,
    _folder: TempDir,
}

impl Gateways {
    fn start() -> Self {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.store(true, Ordering::Relaxed);
            report(panic);
        }));
        kvkeep_tls::install_provider();
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let folder = TempDir::new().unwrap();
        let stream = Arc::new(Mutex::new(stream_of(&samples(EVENTS)[0])));
        let tokens = folder.path().join("tokens");
        std::fs::write(&tokens, format!("shop {TOKEN}\n")).unwrap();
        std::fs::set_permissions(&tokens, std::fs::Permissions::from_mode(0o600)).unwrap();
        let engine = runtime.block_on(start_engine(Arc::clone(&stream)));
        let path = folder.path().display();
        let tenants = format!(" --tokens-file {path}/tokens");
        let routers =
            [("open", ""), ("llama", "/llama"), ("tenants", &tenants), ("ollama", &format!("/ollama{tenants}"))].map(
                |(name, rest)| {
                    let line = format!(
                        "gateway --endpoint unix:{path}/down.sock --database {path}/{name} --engine {engine}{rest}"
                    );
                    runtime.block_on(router(&Args::parse_from(line.split(' '))))
                },
            );
        Self { runtime, routers, stream, _folder: folder }
    }

    /// Returns the body of a successful reply.
    fn send(&self, gateway: usize, route: &str, body: impl Into<Body>) -> Option<String> {
        let (method, path) = route.split_once(' ')?;
        let request = Request::builder().method(method).uri(path).header("x-api-key", TOKEN);
        let request = request.header("content-type", "multipart/form-data; boundary=b").body(body.into()).ok()?;
        let (status, body) = self.runtime.block_on(async {
            let reply = self.routers[gateway % 4].clone().oneshot(request).await.unwrap();
            (reply.status(), reply.into_body().collect().await)
        });
        assert!(!HAS_PANICKED.load(Ordering::Relaxed), "a task has panicked");
        let text = String::from_utf8_lossy(&body.ok()?.to_bytes()).into_owned();
        assert!(status != StatusCode::INTERNAL_SERVER_ERROR && !text.contains("store_unavailable"), "{text}");
        status.is_success().then_some(text)
    }

    fn play(&self, input: &[u8]) -> bool {
        let Ok(requests) = serde_json::from_slice::<Vec<serde_json::Map<_, _>>>(input) else {
            return self.send(0, "POST /v1/responses", input.to_vec()).is_some();
        };
        let mut id = None;
        requests.into_iter().take(6).all(|mut request| {
            let text = |value: Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let parts = [request.remove("route").unwrap_or_default(), request.remove("form").unwrap_or(request.into())];
            let [route, body] = parts.map(|part| text(part).replace("$ID", id.as_deref().unwrap_or_default()));
            let Some(reply) = self.send(input.len(), &route, body) else { return false };
            id = id.take().or_else(|| Some(reply.split_once(r#""id":""#)?.1.split_once('"')?.0.to_owned()));
            true
        })
    }
}

async fn router(args: &Args) -> Router {
    let tenants = Tenants::open(args).unwrap();
    let engine = Engine::new(args).unwrap();
    let database = Database::open(&args.database, Intent::Serve, args.limits.max_buffered_bytes).await.unwrap();
    let cache = Arc::new(Cache::new(args, &engine, &tenants));
    let monitor = Monitor::new(engine.clone(), database.clone(), tenants.own().client.clone());
    http::router(&Arc::new(Gateway::new(args, engine, cache, database)), Admission::new(tenants, args), &monitor)
}

async fn start_engine(stream: Arc<Mutex<Vec<u8>>>) -> String {
    let events = Arc::clone(&stream);
    let lines = move |_: bytes::Bytes| async move {
        let events = String::from_utf8_lossy(&events.lock()).into_owned();
        let lines: String = events.split_inclusive('\n').filter_map(|line| line.strip_prefix("data: ")).collect();
        format!("{lines}{}\n", json!({"done": true, "done_reason": "stop"}))
    };
    let answer = move |uri: Uri, request: String| async move {
        let server = [(SERVER, if uri.path().starts_with("/llama") { "llama.cpp" } else { "other" })];
        if !request.contains(r#""stream":true"#) {
            let events = String::from_utf8_lossy(&stream.lock()).replace("delta", "message");
            let last = events.lines().find(|line| line.contains("finish_reason")).unwrap_or_default();
            return (server, last.trim_start_matches("data: ").to_owned().into());
        }
        let pieces: Vec<_> = stream.lock().chunks(509).map(|piece| Ok::<_, Infallible>(piece.to_vec())).collect();
        (server, Body::from_stream(tokio_stream::iter(pieces)))
    };
    let routes = Router::new()
        .route("/v1/models", get(async || r#"{"data": [{"id": "m", "owned_by": "vllm"}]}"#))
        .route("/{engine}/v1/models", get(async || r#"{"data": [{"id": "m"}]}"#))
        .route("/ollama/", get(async || "Ollama is running"))
        .route("/ollama/api/version", get(async || r#"{"version": "0.24.0"}"#))
        .route("/ollama/api/chat", post(lines));
    let port = Port::for_monitors("127.0.0.1:0").await.unwrap();
    let url = port.url().unwrap();
    tokio::spawn(port.serve(routes.fallback(answer), Default::default(), Default::default()));
    url
}

fn samples(list: &str) -> Vec<Vec<u8>> {
    serde_json::from_str::<Vec<Value>>(list).unwrap().iter().map(|sample| sample.to_string().into()).collect()
}

/// A string in the list is sent as it is, and so is an input that is no list.
fn stream_of(input: &[u8]) -> Vec<u8> {
    let event = |event: &Value| event.as_str().map_or_else(|| format!("data: {event}\n\n"), str::to_owned);
    let events = serde_json::from_slice::<Vec<Value>>(input);
    events.map_or_else(|_| [b"data: ", input, b"\n"].concat(), |all| all.iter().map(event).collect::<String>().into())
}

#[test]
fn varied_requests_cause_no_panic() {
    let gateways = Gateways::start();
    Parser { samples: samples(REQUESTS), mutate: mutate_json, parse: Box::new(move |input| gateways.play(input)) }
        .fuzz(300);
}

#[test]
fn varied_events_cause_no_panic() {
    let gateways = Gateways::start();
    let tools = serde_json::from_str::<Value>(REQUESTS).unwrap()[0][0]["tools"].take();
    let parse = move |input: &[u8]| {
        *gateways.stream.lock() = stream_of(input);
        let gateway = input.len();
        let is_streamed = input.len() & 4 == 0;
        let chat = json!({"model": "m", "stream": is_streamed, "messages": [{"role": "user", "content": "Hi"}]});
        let mut request =
            json!({"model": "m", "stream": is_streamed, "input": "Hi", "tools": tools, "top_logprobs": 2});
        request["store"] = (input.len() & 24 == 0).into();
        request["reasoning"] = json!({"summary": input.len().is_multiple_of(3).then_some("auto")});
        let reply = gateways.send(gateway, "POST /v1/responses", request.to_string());
        request["tool_choice"] = json!({"type": "allowed_tools", "tools": [{"type": "function", "name": "f"}]});
        let others = [("chat/completions", &chat), ("messages", &chat), ("responses", &request)];
        if let Some((route, body)) = others.get(input.len() % 5) {
            gateways.send(gateway, &format!("POST /v1/{route}"), body.to_string());
        }
        reply.is_some_and(|reply| !reply.contains("response.failed"))
    };
    Parser { samples: samples(EVENTS), mutate: mutate_json, parse: Box::new(parse) }.fuzz(300);
}
