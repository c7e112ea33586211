//! Prometheus metrics over HTTP. The number and the time of connections are limited. If there are too many, the oldest one is closed, so
//! that silent clients do not keep others out.
//!
//! On loopback, everybody can read them. On other addresses, a client needs a token with the role `metrics` or `admin`, and TLS
//! is used if the node has a certificate.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use kvkeep_core::{Error, ErrorKind, Role};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::task::AbortHandle;
use tokio_rustls::TlsAcceptor;

use crate::api::Api;
use crate::clients::auth::bearer_token;
use crate::clients::connection::Via;
use crate::clients::starting;

/// Maximum number of concurrent scrapes.
const MAX_SCRAPES: usize = 64;
/// Time limit of a scrape.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a request.
const MAX_REQUEST_BYTES: usize = 8 << 10;
/// Pause after the system failed to accept a connection.
const REFUSED_PAUSE: Duration = Duration::from_millis(50);

/// Time between two runs of [`PrometheusHandle::run_upkeep`]. Without them, the durations of all requests since the last scrape
/// would stay in memory.
const UPKEEP_EVERY: Duration = Duration::from_secs(1);

/// What a scrape needs on an address other than loopback.
pub struct ScrapeAccess {
    /// Checks the token. Not set until the node is open.
    pub api: Arc<OnceLock<Arc<Api>>>,
    /// The certificate, if the node has one.
    pub tls: Option<TlsAcceptor>,
}

/// Serves scrapes until the process ends. `access`: `None` on loopback.
pub async fn serve(listener: TcpListener, metrics: PrometheusHandle, access: Option<ScrapeAccess>) {
    let upkeep = metrics.clone();
    crate::tasks::spawn(async move {
        loop {
            tokio::time::sleep(UPKEEP_EVERY).await;
            upkeep.run_upkeep();
        }
    });
    let (mut running, access) = (VecDeque::<AbortHandle>::new(), Arc::new(access));
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            tokio::time::sleep(REFUSED_PAUSE).await;
            continue;
        };
        let (metrics, access) = (metrics.clone(), Arc::clone(&access));
        running.retain(|scrape| !scrape.is_finished());
        if running.len() >= MAX_SCRAPES {
            running.pop_front().inspect(AbortHandle::abort);
        }
        let scrape = crate::tasks::spawn(async move {
            let render = || kvkeep_deprecated::with_metrics(metrics.render());
            let scrape = async {
                match &*access {
                    None => answer(stream, |_| Ok(render())).await,
                    Some(ScrapeAccess { api, tls }) => {
                        let checked =
                            |request: &Request<Incoming>| check(api, Via::Tcp(peer), request).map(|()| render());
                        match tls {
                            None => answer(stream, checked).await,
                            Some(tls) => answer(tls.accept(stream).await?, checked).await,
                        }
                    }
                }
            };
            // The client repeats a failed scrape.
            let _ = tokio::time::timeout(SCRAPE_TIMEOUT, scrape).await;
        });
        running.push_back(scrape.abort_handle());
    }
}

/// Checks the token of a request.
fn check(api: &OnceLock<Arc<Api>>, via: Via, request: &Request<Incoming>) -> Result<(), Error> {
    let api = api.get().ok_or_else(starting)?;
    let token =
        request.headers().get(AUTHORIZATION).and_then(|value| bearer_token(value.as_bytes())).unwrap_or_default();
    api.authenticate(via, token, "Metrics", Role::Metrics).map(drop)
}

/// Replies to one request, whatever its path is, with the text that `respond` returns.
async fn answer(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    respond: impl Fn(&Request<Incoming>) -> Result<String, Error>,
) -> io::Result<()> {
    let reply = |request| {
        let head = Response::builder();
        let (head, body) = match respond(&request) {
            Ok(metrics) => (head.header(CONTENT_TYPE, "text/plain; version=0.0.4"), metrics),
            Err(error) if error.kind() == ErrorKind::Denied => {
                (head.status(StatusCode::UNAUTHORIZED).header(WWW_AUTHENTICATE, "Bearer"), format!("{error}\n"))
            }
            Err(error) => (head.status(StatusCode::SERVICE_UNAVAILABLE), format!("{error}\n")),
        };
        std::future::ready(head.body(Full::new(Bytes::from(body))))
    };
    let mut http = http1::Builder::new();
    http.keep_alive(false).half_close(true).max_buf_size(MAX_REQUEST_BYTES);
    http.serve_connection(TokioIo::new(stream), service_fn(reply)).await.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn silent_connections_do_not_keep_scrapes_away() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, PrometheusBuilder::new().build_recorder().handle(), None));
        let mut silent = Vec::new();
        for _ in 0..MAX_SCRAPES {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        let mut scrape = TcpStream::connect(address).await.unwrap();
        scrape.write_all(b"GET /metrics HTTP/1.1\r\nhost: here\r\n\r\n").await.unwrap();
        let mut answer = String::new();
        scrape.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    }
}
