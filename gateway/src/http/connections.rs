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
use parking_lot::Mutex;
use serde_json::json;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;

use crate::args::Args;
use crate::error::ApiError;

/// Longest time without a request. It exceeds the time for which clients and proxies keep an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Longest time for which a client may accept no data, or not answer the kernel's probes.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Largest head of a request.
const MAX_HEAD_BYTES: usize = 64 << 10;
/// Time that running requests get when the gateway stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause after a failed accept, which usually means that no file descriptor is free.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

pub async fn bind(args: &Args) -> anyhow::Result<TcpListener> {
    let listen = &args.listen;
    let found = tokio::net::lookup_host(listen).await;
    let found: Vec<_> = found.with_context(|| format!("--listen {listen} is not like 127.0.0.1:8100"))?.collect();
    if found.iter().any(|address| !address.ip().is_loopback()) {
        ensure!(
            args.tokens_file.is_some(),
            "--listen {listen} is open to other hosts, which needs --tokens-file: create one with `kvkeepctl token create`"
        );
        tracing::warn!("tokens and conversations cross the network unencrypted, unless a proxy with TLS is in front");
    }
    // Each request also needs a connection to the engine, and the usual soft limit is 1,024.
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let all_files = rustix::process::Rlimit { current: files.maximum, ..files };
    let _ = rustix::process::setrlimit(rustix::process::Resource::Nofile, all_files);
    TcpListener::bind(&found[..]).await.with_context(|| format!("cannot listen on {listen}"))
}

/// Serves until `stop` is ready, and then lets the running requests finish.
pub async fn serve(listener: TcpListener, router: Router, max_connections: u32, stop: impl Future<Output = ()>) {
    let (tasks, stopping, open) = (TaskTracker::new(), CancellationToken::new(), Arc::<OpenConnections>::default());
    let mut stop = std::pin::pin!(stop);
    for number in 0.. {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = &mut stop => break,
        };
        match accepted.and_then(|(stream, _)| configure(&stream).map(|()| stream)) {
            Ok(stream) => match open.add(number, max_connections) {
                Some(connection) => drop(tasks.spawn(connection.serve(stream, router.clone(), stopping.clone()))),
                None => refuse(stream, max_connections).await,
            },
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    drop(listener);
    stopping.cancel();
    tasks.close();
    if tokio::time::timeout(STOP_TIMEOUT, tasks.wait()).await.is_err() {
        tracing::warn!(connections = tasks.len(), "stopping with unfinished requests, whose turns are not stored");
        open.0.lock().values().for_each(|state| state.close.cancel());
        tasks.wait().await;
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
}

impl OpenConnections {
    /// At the limit, the oldest idle connection gives way, so that clients without a token cannot lock the others out.
    fn add(self: &Arc<Self>, number: u64, limit: u32) -> Option<OpenConnection> {
        let mut all = self.0.lock();
        if all.len() >= limit as usize {
            let idle = *all.iter().find(|(_, state)| Arc::strong_count(&state.busy) == 1)?.0;
            all.remove(&idle)?.close.cancel();
        }
        let state = ConnectionState { close: CancellationToken::new(), busy: Arc::default() };
        let (close, busy) = (state.close.clone(), Arc::downgrade(&state.busy));
        all.insert(number, state);
        Some(OpenConnection { all: Arc::clone(self), number, close, busy })
    }
}

impl OpenConnection {
    /// When the client disconnects, hyper drops the request's future and the body of its reply.
    async fn serve(self, stream: TcpStream, router: Router, stopping: CancellationToken) {
        let service = service_fn(|request| {
            let (router, busy) = (router.clone(), self.busy.upgrade());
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
        let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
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
    }
}
