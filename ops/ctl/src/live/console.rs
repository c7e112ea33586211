//! `console`: the live state as a page for a browser on this host.
//!
//! The page shows names of tenants and sessions, so nobody else may read it. It is served on loopback only. Other users of this host
//! do not have the secret in its address. Other web sites cannot read it, because no reply allows other origins, and because a request
//! must name this host: a site whose name suddenly points to 127.0.0.1 is refused.

use std::convert::Infallible;
use std::future::ready;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, HeaderValue, REFERRER_POLICY};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use kvkeep_input::printable_lines;
use serde_json::{Value, json};
use subtle::ConstantTimeEq as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};

use super::{LiveState, StateReader, charts};
use crate::failure::{Failure, Outcome};
use crate::server::Server;

/// Time between two readings. The page asks as often.
const INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of concurrent requests. Others wait in the queue of the listener.
const MAX_REQUESTS: usize = 16;
/// Time limit of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after the system failed to accept a connection.
const REFUSED_PAUSE: Duration = Duration::from_millis(50);

const PAGE: &str = include_str!("page.html");
const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");

/// Serves the page to those who have the secret.
struct Console {
    secret: String,
    states: watch::Receiver<LiveState>,
}

/// `console`
pub async fn run(server: &Server, listen: SocketAddr) -> Outcome {
    if !listen.ip().is_loopback() {
        return Err(Failure::usage(format!("--listen {listen} is not on loopback, and the console has no encryption"))
            .advise("listen on 127.0.0.1. From another host: ssh -L 7074:127.0.0.1:7074 HOST"));
    }
    let states = StateReader::start(server, INTERVAL).await?.in_background();
    let listener = TcpListener::bind(listen).await.map_err(|e| {
        Failure::failed(format!("cannot listen on {listen}: {e}")).advise("use another port: --listen 127.0.0.1:0")
    })?;
    let console = Arc::new(Console { secret: random(), states });
    let url = format!("http://{}/{}/", listener.local_addr()?, console.secret);
    server.out.print_as("console", json!({ "url": url }), |_| {
        format!("{url}\nOpen this address in a browser on this host. Whoever has it can read the page. Ctrl-C ends it")
    })?;
    let requests = Arc::new(Semaphore::new(MAX_REQUESTS));
    while let Ok(request) = Arc::clone(&requests).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(REFUSED_PAUSE).await;
            continue;
        };
        let console = Arc::clone(&console);
        tokio::spawn(async move {
            // The browser repeats a failed request.
            let _ = tokio::time::timeout(REQUEST_TIMEOUT, console.serve(stream)).await;
            drop(request);
        });
    }
    Ok(())
}

/// Returns 128 random bits in hexadecimal.
fn random() -> String {
    format!("{:032x}", rand::random::<u128>())
}

impl Console {
    /// Serves one request.
    async fn serve(&self, stream: TcpStream) -> hyper::Result<()> {
        let reply = service_fn(|request| ready(Ok::<_, Infallible>(self.reply(&request))));
        http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), reply).await
    }

    fn reply(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        let path = request.uri().path().trim_start_matches('/').split_once('/');
        let (secret, resource) = path.unwrap_or_default();
        if !request.headers().get(HOST).is_some_and(names_this_host) {
            return text(StatusCode::FORBIDDEN, "the console replies only to requests for 127.0.0.1 or localhost\n");
        }
        if !bool::from(secret.as_bytes().ct_eq(self.secret.as_bytes())) {
            return text(StatusCode::NOT_FOUND, "use the whole address that kvkeep console has printed\n");
        }
        match (request.method(), resource) {
            (&Method::GET, "") => page(),
            (&Method::GET, "state") => {
                let state = self.states.borrow();
                let mut json = state.to_json();
                json["recent"] = state.timeline.iter().map(|interval| interval.rates.clone()).collect();
                json["stored_sessions"] = state.stored_sessions.clone();
                make_printable(&mut json);
                respond(StatusCode::OK, "application/json", json.to_string())
            }
            (&Method::GET, path) if let Some(html) = self.chart(path) => text(StatusCode::OK, &html),
            _ => text(StatusCode::NOT_FOUND, "there is no such page\n"),
        }
    }

    /// Draws `chart/NAME/WIDTH/OFFSET`, where the offset is that of the browser's clock from UTC, in seconds.
    fn chart(&self, path: &str) -> Option<String> {
        let ["chart", name, width, utc_offset_s] = path.split('/').collect::<Vec<_>>()[..] else { return None };
        let chart = charts::named(name, &self.states.borrow().timeline, utc_offset_s.parse().ok()?)?;
        Some(chart.html(width.parse::<u16>().ok()?.into()))
    }
}

/// Escapes all texts as in a terminal. A browser also obeys the characters that reverse a line or hide in it.
fn make_printable(value: &mut Value) {
    match value {
        Value::String(text) => *text = printable_lines(text),
        Value::Array(items) => items.iter_mut().for_each(make_printable),
        Value::Object(fields) => fields.values_mut().for_each(make_printable),
        _ => {}
    }
}

/// Whether the host of a request is this one. The port can differ, because SSH can forward another one.
fn names_this_host(host: &HeaderValue) -> bool {
    let Ok(host) = host.to_str() else { return false };
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|digit| digit.is_ascii_digit()) => name,
        _ => host,
    };
    let address = name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    name.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}

/// Returns the page. Its policy allows only the script and the style that have the random number of this reply.
fn page() -> Response<Full<Bytes>> {
    let nonce = random();
    let (style, script) = ([STYLE, kvkeep_charts::STYLE].concat(), [SCRIPT, kvkeep_charts::SCRIPT].concat());
    let page = PAGE.replace("{nonce}", &nonce).replace("{style}", &style).replace("{script}", &script);
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let mut response = respond(StatusCode::OK, "text/html; charset=utf-8", page);
    if let Ok(policy) = HeaderValue::from_str(&policy) {
        response.headers_mut().insert(CONTENT_SECURITY_POLICY, policy);
    }
    response
}

fn text(status: StatusCode, text: &str) -> Response<Full<Bytes>> {
    respond(status, "text/plain; charset=utf-8", text.to_owned())
}

fn respond(status: StatusCode, content_type: &'static str, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers.insert("x-content-type-options", HeaderValue::from_static("nosniff"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_host_are_accepted() {
        for host in ["127.0.0.1:7074", "localhost:9000", "LOCALHOST", "[::1]:7074", "[::1]", "127.8.0.1"] {
            assert!(names_this_host(&HeaderValue::from_static(host)), "{host}");
        }
        for host in ["", "evil.example:7074", "127.0.0.1.evil.example", "localhost.evil.example:80", "10.0.0.5:7074"] {
            assert!(!names_this_host(&HeaderValue::from_static(host)), "{host}");
        }
    }
}
