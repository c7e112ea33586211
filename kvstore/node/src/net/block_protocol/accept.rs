//! Accepts connections: those of the TCP ports, and those of the Unix socket, where the first bytes show the protocol.

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::Stream;
use kvkeep_wire::reader::FrameReader;
use kvkeep_wire::stream;
use rustix::net::RecvFlags;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use super::connection;
use crate::api::Api;
use crate::clients::connection::{Connection, Instances, Via, is_own_user};
use crate::clients::starting;
use crate::net::listener::Accepted;

/// The first bytes of HTTP/2. As the length of an envelope they would mean more than half a GiB.
const HTTP2_BEGINS: [u8; 4] = *b"PRI ";
/// Pause between two looks at a connection that has not sent enough bytes to recognize its protocol.
const SNIFF_EVERY: Duration = Duration::from_millis(2);
/// Pause after a failed accept. The usual reason is a lack of file descriptors, and the listener must keep running.
const FAILED_PAUSE: Duration = Duration::from_millis(50);

/// Accepts the connections of a node.
#[derive(Clone)]
pub struct Acceptor {
    /// Serves the calls. Not set until the node is open.
    pub api: Arc<OnceLock<Arc<Api>>>,
    /// All connections.
    pub instances: Arc<Instances>,
    /// Ends the accepting, and then the connections.
    pub stop: CancellationToken,
    /// The tasks of the connections of the block protocol.
    pub served: TaskTracker,
}

impl Acceptor {
    /// Accepts until `stop` is cancelled.
    pub fn new(instances: Arc<Instances>, stop: CancellationToken) -> Self {
        Self { api: Arc::default(), instances, stop, served: TaskTracker::new() }
    }

    /// Serves the block protocol on a TCP port until the node stops.
    pub async fn blocks(self, listener: TcpListener, tls: Option<TlsAcceptor>) {
        while let Some((stream, connection)) = self.next_tcp(&listener).await {
            let (this, tls) = (self.clone(), tls.clone());
            self.served.spawn(async move {
                let Some(tls) = tls else { return this.serve(connection, stream::tcp(stream)).await };
                if let Some(stream) = accept_tls(&tls, stream, &connection).await {
                    this.serve(connection, stream::split_tls(stream)).await;
                }
            });
        }
    }

    /// The connections of the TCP port for gRPC, until the node stops.
    pub fn grpc(self, listener: TcpListener) -> impl Stream<Item = io::Result<Accepted<TcpStream>>> + Send + 'static {
        futures_util::stream::unfold((self, listener), |(this, listener)| async move {
            let (stream, connection) = this.next_tcp(&listener).await?;
            Some((Ok(Accepted::new(stream, connection)), (this, listener)))
        })
    }

    /// As [`Self::grpc`] with TLS: sends the connections to `grpc`.
    pub async fn grpc_tls(
        self,
        listener: TcpListener,
        tls: TlsAcceptor,
        grpc: mpsc::Sender<io::Result<Accepted<stream::Tls>>>,
    ) {
        while let Some((stream, connection)) = self.next_tcp(&listener).await {
            let (tls, grpc) = (tls.clone(), grpc.clone());
            self.served.spawn(async move {
                if let Some(stream) = accept_tls(&tls, stream, &connection).await {
                    // This fails only if the gRPC server stops.
                    drop(grpc.send(Ok(Accepted::new(stream, connection))).await);
                }
            });
        }
    }

    /// Serves the Unix socket until the node stops. Connections that speak gRPC are sent to `grpc`. `uids`: further users that
    /// can connect.
    pub async fn unix(
        self,
        listener: UnixListener,
        uids: BTreeSet<u32>,
        grpc: mpsc::Sender<io::Result<Accepted<UnixStream>>>,
    ) {
        while let Some((stream, _)) = self.next(|| listener.accept()).await {
            let Ok(cred) = stream.peer_cred() else { continue };
            let uid = cred.uid();
            if !is_own_user(uid) && !uids.contains(&uid) {
                warn!(uid, "refused a user on the Unix socket: add the uid to auth.unix_uids to allow it");
                metrics::counter!("kvkeep_connections_refused_total").increment(1);
                continue;
            }
            let pid = cred.pid().and_then(|pid| u32::try_from(pid).ok()).unwrap_or(0);
            let Some(connection) = self.instances.admit(Via::Unix { uid, pid }) else { continue };
            let (this, grpc) = (self.clone(), grpc.clone());
            self.served.spawn(async move {
                let sniffing = tokio::time::timeout_at(connection.hello_by, speaks_http2(&stream));
                match sniffing.await.unwrap_or_else(|late| Err(late.into())) {
                    Ok(false) => this.serve(connection, stream::unix(stream)).await,
                    // This fails only if the gRPC server stops.
                    Ok(true) => drop(grpc.send(Ok(Accepted::new(stream, connection))).await),
                    Err(error) => debug!(%error, "a client on the Unix socket has sent nothing"),
                }
            });
        }
    }

    /// The next connection of a TCP port; `None`: the node stops. Connections over the limit are closed at once, so
    /// that clients get an error and do not wait.
    async fn next_tcp(&self, listener: &TcpListener) -> Option<(TcpStream, Arc<Connection>)> {
        loop {
            let (stream, peer) = self.next(|| listener.accept()).await?;
            if let Err(error) = stream::configure_tcp(&stream) {
                debug!(%peer, %error, "cannot set the options of a TCP connection");
            }
            if let Some(connection) = self.instances.admit(Via::Tcp(peer)) {
                return Some((stream, connection));
            }
        }
    }

    /// The next connection of a listener; `None`: the node stops.
    pub(crate) async fn next<T, F: Future<Output = io::Result<T>>>(&self, accept: impl Fn() -> F) -> Option<T> {
        loop {
            let accepted = tokio::select! {
                () = self.stop.cancelled() => return None,
                accepted = accept() => accepted,
            };
            match accepted {
                Ok(accepted) => return Some(accepted),
                Err(error) => warn!(%error, "cannot accept a connection"),
            }
            tokio::time::sleep(FAILED_PAUSE).await;
        }
    }

    async fn serve(self, connection: Arc<Connection>, (read, write): (stream::ReadHalf, stream::WriteHalf)) {
        match self.api.get() {
            Some(api) => {
                connection::serve(api.clone(), connection, FrameReader::new(read), write, self.stop).await;
            }
            None => {
                let refusing = connection::refuse(starting(), read, write);
                let refused = tokio::time::timeout_at(connection.hello_by, refusing).await;
                debug!(?refused, "a client has connected before the node is open");
            }
        }
    }
}

/// Makes a TLS connection. `None`: the client has not completed the handshake in time.
async fn accept_tls(tls: &TlsAcceptor, stream: TcpStream, connection: &Connection) -> Option<stream::Tls> {
    let accepted = tokio::select! {
        accepted = stream::accept_tls(tls, stream) => accepted,
        () = connection.hello_timeout() => Err(io::ErrorKind::TimedOut.into()),
    };
    accepted.inspect_err(|error| debug!(via = %connection.via, %error, "a TLS handshake has failed")).ok()
}

/// Looks at the first bytes, and leaves them in the socket.
async fn speaks_http2(stream: &UnixStream) -> io::Result<bool> {
    loop {
        stream.readable().await?;
        let mut first = [0; HTTP2_BEGINS.len()];
        let seen = stream.try_io(Interest::READABLE, || {
            let (_, n) = rustix::net::recv(stream, &mut first[..], RecvFlags::PEEK)?;
            Ok(n)
        });
        match seen {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(n) if first[..n] != HTTP2_BEGINS[..n] => return Ok(false),
            Ok(n) if n == first.len() => return Ok(true),
            // These bytes fit both protocols.
            Ok(_) => tokio::time::sleep(SNIFF_EVERY).await,
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
            Err(e) => return Err(e),
        }
    }
}
