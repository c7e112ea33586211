//! Serves HTTP/2 on accepted connections. tonic's server cannot do that here, because a [`TurnSocket`] must learn when a turn ends.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kvkeep_wire::convert;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};

use super::gate::Gate;
use super::replies::SEND_BUFFER_BYTES;
use super::socket::TurnSocket;
use super::windows::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES, StreamWindows};
use crate::clients::{old_clients, starting};
use crate::net::listener::Accepted;

/// Largest HTTP/2 frame that the server accepts, in bytes. With the default of gRPC, each 16 KiB need a system call. With much more,
/// each connection would keep a large buffer.
const MAX_FRAME_BYTES: u32 = 256 << 10;
/// Maximum number of concurrent calls on one connection.
const MAX_STREAMS_PER_CONNECTION: u32 = 256;
/// Time to answer a ping. After it, the connection is closed.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the gRPC connections of one listener.
#[derive(Clone)]
pub struct Http2Server {
    /// The gRPC services. Not set until the node is open.
    pub gate: Arc<OnceLock<Gate>>,
    /// Time without data from a client until the server sends a ping.
    pub keepalive_every: Duration,
    /// Ends the accepting, and each connection after its running calls.
    pub stop: CancellationToken,
}

impl Http2Server {
    /// Returns when the server has stopped and its connections have ended.
    pub async fn serve<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        self,
        incoming: impl Stream<Item = io::Result<Accepted<S>>>,
    ) {
        let connections = TaskTracker::new();
        let accepting = incoming.for_each(|accepted| {
            if let Ok(accepted) = accepted {
                connections.spawn(self.clone().serve_connection(accepted).boxed());
            }
            std::future::ready(())
        });
        self.stop.run_until_cancelled(accepting).await;
        connections.close();
        connections.wait().await;
    }

    fn builder(&self) -> Builder<TokioExecutor> {
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(MAX_FRAME_BYTES)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .max_concurrent_streams(MAX_STREAMS_PER_CONNECTION)
            .keep_alive_interval(self.keepalive_every)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            // h2 closes a connection that exceeds these limits, which ordinary clients do: the first with calls that expire while the
            // server pauses, the second with data for calls that it has refused. The socket bounds the memory of both instead.
            .max_pending_accept_reset_streams(usize::MAX)
            .max_local_error_reset_streams(None);
        builder
    }

    async fn serve_connection<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(self, accepted: Accepted<S>) {
        let connection = Arc::clone(accepted.connection());
        let via = connection.via;
        let gate = Arc::clone(&self.gate);
        let windows = StreamWindows::new(Arc::clone(&connection.pace));
        let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(Arc::clone(&connection));
            request.extensions_mut().insert(windows.clone());
            serve_call(&gate, request.map(Body::new)).map(Ok::<_, Infallible>)
        });
        let socket = TurnSocket::new(accepted);
        let mut http2 = pin!(self.builder().serve_connection(TokioIo::new(socket.clone()), service));
        // Each poll locks the token, so connections do not share one.
        let mut stopping = pin!(self.stop.child_token().cancelled_owned().fuse());
        let ended = poll_fn(|cx| {
            if stopping.poll_unpin(cx).is_ready() {
                http2.as_mut().graceful_shutdown();
            }
            let ended = http2.poll_unpin(cx);
            socket.end_turn(cx)?;
            ended.map_err(io::Error::other)
        });
        if let Err(error) = ended.await {
            tracing::debug!(%via, ?error, "a gRPC connection has ended");
        }
    }
}

fn serve_call(gate: &OnceLock<Gate>, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
    match old_clients::check_method(request.uri().path()).and(gate.get().ok_or_else(starting)) {
        Ok(gate) => gate.clone().serve(request),
        Err(error) => std::future::ready(convert::status_from_error(&error).into_http()).boxed(),
    }
}
