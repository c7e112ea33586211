//! Accepts connections, limits their number, and closes those of clients that are silent or gone.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use axum::Router;
use axum::body::Body;
use axum::http::StatusCode;
use http_body_util::BodyExt as _;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use metrics::{Gauge, counter, gauge};
use parking_lot::Mutex;
use serde_json::json;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{Accept, TlsAcceptor};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;

use super::short_reads::ShortReads;
use super::tls;
use crate::args::Args;
use crate::error::ApiError;
use crate::meters;

/// Longest time without a request. It exceeds the time for which clients and proxies keep an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Longest time for which a client may accept no data, or not answer the kernel's probes.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Largest head of a request.
const MAX_HEAD_BYTES: usize = 64 << 10;
/// Pause after a failed accept, which usually means that no file descriptor is free.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// Connections of monitors.
const MAX_MONITORS: u32 = 64;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// Connections that wait to be accepted. A client beyond them repeats its attempt only after a second.
const BACKLOG: i32 = 4096;

pub struct Port {
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    max_connections: u32,
    connections: Gauge,
}

impl Port {
    pub async fn for_clients(args: &Args, checks_keys: bool) -> anyhow::Result<Self> {
        let listen = &args.listen;
        let tls = tls::acceptor(args)?;
        let found = tokio::net::lookup_host(listen).await;
        let found: Vec<_> = found.with_context(|| format!("--listen {listen} is not like 127.0.0.1:8100"))?.collect();
        if found.iter().any(|address| !address.ip().is_loopback()) {
            ensure!(
                checks_keys,
                "--listen {listen} is open to other hosts, which needs KVKEEP_API_KEY, or a --tokens-file from `kvkeep token create`"
            );
            if tls.is_none() {
                tracing::warn!(
                    "keys and conversations cross the network unencrypted: pass --tls-cert, or use a proxy with TLS"
                );
            }
        }
        // Each request also needs a connection to the engine, and the usual soft limit is 1,024.
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile);
        let all_files = rustix::process::Rlimit { current: files.maximum, ..files };
        let _ = rustix::process::setrlimit(rustix::process::Resource::Nofile, all_files);
        let listener = TcpListener::bind(&found[..]).await.with_context(|| format!("cannot listen on {listen}"))?;
        SockRef::from(&listener).listen(BACKLOG)?;
        Ok(Self {
            listener,
            tls,
            max_connections: args.limits.max_connections,
            connections: gauge!(meters::CONNECTIONS),
        })
    }

    pub async fn for_monitors(listen: &str) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(listen).await;
        let listener =
            listener.with_context(|| format!("--metrics-listen {listen} is no free address like 127.0.0.1:8101"))?;
        Ok(Self { listener, tls: None, max_connections: MAX_MONITORS, connections: Gauge::noop() })
    }

    pub fn url(&self) -> io::Result<String> {
        Ok(format!("{}://{}", if self.tls.is_some() { "https" } else { "http" }, self.listener.local_addr()?))
    }

    /// Serves until `stopping` is cancelled, and then gives the running requests `timeout` to finish.
    pub async fn serve(self, router: Router, stopping: CancellationToken, timeout: Duration) {
        let Self { listener, tls, max_connections, connections } = self;
        let tasks = TaskTracker::new();
        let open = Arc::<OpenConnections>::default();
        for number in 0.. {
            let Some(accepted) = stopping.run_until_cancelled(listener.accept()).await else { break };
            let stream = match accepted.and_then(|(stream, _)| configure(&stream).map(|()| stream)) {
                Ok(stream) => stream,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let Some(connection) = open.add(number, max_connections, &connections) else {
                counter!(meters::ERRORS, "code" => "too_many_connections").increment(1);
                // A handshake would hold the connection for which there is no room.
                if tls.is_none() {
                    refuse(stream, max_connections).await;
                }
                continue;
            };
            // Each poll locks its token, so connections must not share one.
            let router = router.clone();
            let stopping = stopping.child_token();
            match &tls {
                Some(tls) => tasks.spawn(connection.serve_tls(tls.accept(stream), router, stopping)),
                None => tasks.spawn(connection.serve(stream, router, stopping)),
            };
        }
        drop(listener);
        tasks.close();
        if tokio::time::timeout(timeout, tasks.wait()).await.is_err() {
            tracing::warn!(
                connections = tasks.len(),
                "stopping with unfinished requests, whose turns are not stored: raise --shutdown-timeout, which is {timeout:?}"
            );
            open.0.lock().values().for_each(|state| state.close.cancel());
            tasks.wait().await;
        }
    }
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(STALL_TIMEOUT / 2).with_interval(STALL_TIMEOUT / 6))?;
    socket.set_tcp_user_timeout(Some(STALL_TIMEOUT))
}

/// The reply fits into the empty buffer of a new socket, so this does not wait for the client.
async fn refuse(mut stream: TcpStream, limit: u32) {
    let message = format!("The gateway has {limit} busy connections. Try again, or raise --max-connections.");
    let error = ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "too_many_connections", message);
    let body = json!({"error": error.to_json()}).to_string();
    let head =
        "HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1\r\ncontent-type: application/json";
    let _ = stream.write_all(format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes()).await;
    let _ = stream.shutdown().await;
}

/// The connections in the order of their arrival.
#[derive(Default)]
struct OpenConnections(Mutex<BTreeMap<u64, ConnectionState>>);

struct ConnectionState {
    close: CancellationToken,
    /// A request holds a clone until the last byte of its reply.
    busy: Arc<()>,
}

struct OpenConnection {
    all: Arc<OpenConnections>,
    number: u64,
    close: CancellationToken,
    busy: std::sync::Weak<()>,
    gauge: Gauge,
}

impl OpenConnections {
    /// At the limit, the oldest idle connection gives way, so that clients without a token cannot lock the others out.
    fn add(self: &Arc<Self>, number: u64, limit: u32, gauge: &Gauge) -> Option<OpenConnection> {
        let mut all = self.0.lock();
        if all.len() >= limit as usize {
            let idle = *all.iter().find(|(_, state)| Arc::strong_count(&state.busy) == 1)?.0;
            all.remove(&idle)?.close.cancel();
        }
        let state = ConnectionState { close: CancellationToken::new(), busy: Arc::default() };
        let close = state.close.clone();
        let busy = Arc::downgrade(&state.busy);
        all.insert(number, state);
        gauge.increment(1);
        Some(OpenConnection { all: Arc::clone(self), number, close, busy, gauge: gauge.clone() })
    }
}

impl OpenConnection {
    async fn serve_tls(self, handshake: Accept<TcpStream>, router: Router, stopping: CancellationToken) {
        let stream = tokio::select! {
            stream = handshake => stream,
            () = tokio::time::sleep(HANDSHAKE_TIMEOUT) => return,
            () = self.close.cancelled() => return,
            () = stopping.cancelled() => return,
        };
        match stream {
            Ok(stream) => self.serve(stream, router, stopping).await,
            Err(error) => tracing::debug!(%error, "a TLS handshake has failed"),
        }
    }

    /// When the client disconnects, hyper drops the request's future and the body of its reply.
    async fn serve(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        router: Router,
        stopping: CancellationToken,
    ) {
        let service = service_fn(|request| {
            let router = router.clone();
            let busy = self.busy.upgrade();
            async move {
                let response = router.oneshot(request).await?;
                let hold = move |frame| {
                    let _busy = &busy;
                    frame
                };
                Ok::<_, std::convert::Infallible>(response.map(|body| Body::new(body.map_frame(hold))))
            }
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(MAX_HEAD_BYTES);
        let mut connection =
            std::pin::pin!(builder.serve_connection(TokioIo::new(ShortReads(stream)), service).with_upgrades());
        let serving = async {
            if stopping.run_until_cancelled(connection.as_mut()).await.is_none() {
                connection.as_mut().graceful_shutdown();
                let _ = connection.await;
            }
        };
        self.close.run_until_cancelled(serving).await;
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.number);
        self.gauge.decrement(1);
    }
}
