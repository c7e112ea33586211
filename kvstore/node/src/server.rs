//! Listeners, and the start and stop of a server.
//!
//! ```text
//! bind the TCP ports: calls fail with `unavailable` -> the node opens -> bind the Unix socket: calls are served -> drain
//! ```
//! While a node of a cluster drains, another node takes over the leadership of its raft groups. So the others need no election.
//! The port for other nodes closes last, because appends read their blocks through it.
//!
//! The ports come first so that clients can tell a starting node from an unreachable one, even if a failed start occupies them
//! for a moment. The socket comes last, because programs use a private server as soon as it appears. It serves both protocols,
//! so that one path and one permission suffice.
//!
//! A node opens with the state that it applied last, since a stopped cluster could never start if each node waited for a
//! majority. Only a sole voter waits for the end of its log. Tenants therefore enter the catalogue, and meet its limit, when
//! they first connect. Blocks are removed only if their weights are known to be old. If the catalogue has never had them, a
//! single server refuses to start, and a member asks the others, or leaves the blocks unused until a restart with a majority.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, io};

use anyhow::Context as _;
use futures_util::{FutureExt as _, Stream};
use kvkeep_proto::v1;
use kvkeep_proto::v1::admin_server::AdminServer;
use kvkeep_proto::v1::blocks_server::BlocksServer;
use kvkeep_proto::v1::sessions_server::SessionsServer;
use kvkeep_tls::ServerCertificate;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::api::Api;
use crate::api::departure::linger;
use crate::api::hello::Endpoints;
use crate::clients::connection::Instances;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::config::address::{BlockListen, SocketFile};
use crate::net::block_protocol::accept::Acceptor;
use crate::net::grpc::GrpcApi;
use crate::net::grpc::gate::Gate;
use crate::net::grpc::http2::Http2Server;
use crate::net::grpc::requests::max_message_bytes;
use crate::net::listener::Accepted;
use crate::net::nodes;
use crate::node::Node;

/// Time without data from a client until the server sends a ping.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);
/// The same on the Unix socket, where the kernel reports the end of a client. Only suspended ones need a ping.
const UNIX_KEEPALIVE_EVERY: Duration = Duration::from_secs(60);
/// Maximum number of accepted connections that wait for the gRPC server.
const GRPC_BACKLOG: usize = 64;
/// Time between two checks whether the node is ready.
const READINESS_POLL: Duration = Duration::from_millis(500);

/// The TCP ports of a node that is not open yet. All calls fail with `unavailable`.
pub struct Starting {
    grpc: Option<SocketAddr>,
    block_port: u16,
    /// The gRPC services. Not set until the node is open.
    gate: Arc<OnceLock<Gate>>,
    acceptor: Acceptor,
    servers: Servers,
    node_port: NodePort,
}

type Servers = JoinSet<()>;

/// The port for other nodes, which stays open after those for clients have closed.
struct NodePort {
    acceptor: Acceptor,
    server: Servers,
}

impl NodePort {
    fn beside(clients: &Acceptor) -> Self {
        let acceptor = Acceptor { stop: CancellationToken::new(), served: TaskTracker::new(), ..clients.clone() };
        Self { acceptor, server: JoinSet::new() }
    }

    /// Accepts no more calls, and waits for the running ones.
    async fn close(&mut self) {
        self.acceptor.stop.cancel();
        self.acceptor.served.close();
        while self.server.join_next().await.is_some() {}
        self.acceptor.served.wait().await;
    }
}

impl Drop for NodePort {
    fn drop(&mut self) {
        self.acceptor.stop.cancel();
    }
}

/// Binds the TCP ports of the configuration. They are served until `stop` is cancelled.
pub(crate) async fn bind(
    config: &Config,
    certificate: Option<&Arc<ServerCertificate>>,
    instances: Arc<Instances>,
    cluster: Option<Arc<Cluster>>,
    stop: CancellationToken,
) -> anyhow::Result<Starting> {
    let tcp = match config.listen.grpc.address() {
        None => None,
        Some(address) => Some(listen(address, "--listen").await?),
    };
    let grpc = tcp.as_ref().map(TcpListener::local_addr).transpose()?;
    let block = bind_block(config, grpc).await?;
    let block_port = block.as_ref().map_or(Ok(0), |listener| listener.local_addr().map(|a| a.port()))?;
    let tls = certificate.map(ServerCertificate::acceptor).transpose()?;
    let tls = if config.listen.plain_blocks { tls.as_ref().map(kvkeep_wire::plain_blocks::allow) } else { tls };
    let acceptor = Acceptor::new(instances, stop);
    let node_port = NodePort::beside(&acceptor);
    let mut ports = Starting { grpc, block_port, gate: Arc::default(), acceptor, servers: JoinSet::new(), node_port };
    if let Some(listener) = block {
        ports.servers.spawn(ports.acceptor.clone().blocks(listener, tls.clone()).boxed());
    }
    if let (Some(address), Some(cluster)) = (config.listen.nodes, cluster) {
        let listener = listen(address, "--nodes-listen").await?;
        ports.node_port.server.spawn(nodes::serve(cluster, listener, tls, ports.node_port.acceptor.clone()).boxed());
    }
    match (tcp, certificate) {
        (None, _) => {}
        (Some(tcp), None) => ports.serve_grpc(KEEPALIVE_EVERY, ports.acceptor.clone().grpc(tcp)),
        (Some(tcp), Some(certificate)) => {
            let (grpc, incoming) = mpsc::channel(GRPC_BACKLOG);
            let accepting = ports.acceptor.clone().grpc_tls(tcp, certificate.grpc_acceptor()?, grpc);
            ports.servers.spawn(accepting.boxed());
            ports.serve_grpc(KEEPALIVE_EVERY, ReceiverStream::new(incoming));
        }
    }
    Ok(ports)
}

impl Starting {
    /// Serves the calls of clients when the node is open.
    pub fn api(&self) -> Arc<OnceLock<Arc<Api>>> {
        Arc::clone(&self.acceptor.api)
    }

    fn serve_grpc<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &mut self,
        keepalive_every: Duration,
        incoming: impl Stream<Item = io::Result<Accepted<S>>> + Send + 'static,
    ) {
        let server = Http2Server { gate: Arc::clone(&self.gate), keepalive_every, stop: self.acceptor.stop.clone() };
        self.servers.spawn(server.serve(incoming).boxed());
    }

    /// Serves a node that is open, on the ports and on the Unix socket. The socket is bound last, because programs that start a
    /// server wait for it.
    pub async fn open(mut self, node: Arc<Node>) -> anyhow::Result<Bound> {
        let config = &node.config;
        let path = &config.listen.unix;
        let mode = crate::config::data_folder::socket_mode(&config.data_dir, path);
        let bind =
            || bind_unix(path, mode).with_context(|| format!("cannot listen on the Unix socket {}", path.display()));
        let (unix, socket_file) = (!path.as_os_str().is_empty()).then(bind).transpose()?.unzip();
        // The path is absolute or empty, because the configuration is resolved.
        let unix_socket = path.to_string_lossy().into_owned();
        let (health, health_service) = tonic_health::server::health_reporter();
        let reported = readiness(&node);
        report_health(&health, reported).await;
        let routes = routes(&node)?.add_service(health_service).prepare();
        // A node is opened only once, so no value is set twice. gRPC is last, because `Hello` returns the other endpoints.
        let _ = node.api.endpoints.set(Endpoints { block_port: self.block_port, unix_socket });
        let _ = self.acceptor.api.set(Arc::clone(&node.api));
        let _ = self.gate.set(Gate { api: Arc::clone(&node.api), routes });
        if let Some(unix) = unix {
            let (grpc, incoming) = mpsc::channel(GRPC_BACKLOG);
            self.servers.spawn(self.acceptor.clone().unix(unix, config.auth.unix_uids.clone(), grpc).boxed());
            self.serve_grpc(UNIX_KEEPALIVE_EVERY, ReceiverStream::new(incoming));
        }
        let ready = match self.grpc {
            Some(address) => address.to_string(),
            None => format!("unix:{}", path.display()),
        };
        Ok(Bound {
            node,
            ready,
            health,
            reported,
            acceptor: self.acceptor,
            servers: self.servers,
            node_port: self.node_port,
            _socket_file: socket_file,
        })
    }
}

fn routes(node: &Arc<Node>) -> anyhow::Result<Routes> {
    let max_message = max_message_bytes(&node.config.limits);
    let api = GrpcApi(Arc::clone(&node.api));
    let blocks =
        BlocksServer::new(api.clone()).max_decoding_message_size(max_message).max_encoding_message_size(max_message);
    let sessions =
        SessionsServer::new(api.clone()).max_decoding_message_size(max_message).max_encoding_message_size(max_message);
    let admin = AdminServer::new(api).max_encoding_message_size(max_message);
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(v1::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    Ok(Routes::new(blocks)
        .add_service(sessions)
        .add_service(admin)
        .add_service(reflection().build_v1().context("reflection")?)
        // Python's client for reflection knows only this version.
        .add_service(reflection().build_v1alpha().context("reflection")?))
}

fn readiness(node: &Node) -> ServingStatus {
    node.api.inspect_api.readiness.obstacle().map_or(ServingStatus::Serving, |_| ServingStatus::NotServing)
}

/// Keeps the health checks up to date. It reports only changes, because each report reaches all who watch.
async fn follow_readiness(node: &Node, health: &HealthReporter, mut reported: ServingStatus) -> Infallible {
    loop {
        tokio::time::sleep(READINESS_POLL).await;
        let current = readiness(node);
        if current != reported {
            report_health(health, current).await;
            reported = current;
        }
    }
}

async fn report_health(health: &HealthReporter, status: ServingStatus) {
    for service in
        ["", v1::blocks_server::SERVICE_NAME, v1::sessions_server::SERVICE_NAME, v1::admin_server::SERVICE_NAME]
    {
        health.set_service_status(service, status).await;
    }
}

/// Binds a TCP port. If this fails, the error names the flag for another address.
pub(crate) async fn listen(address: SocketAddr, flag: &str) -> anyhow::Result<TcpListener> {
    let (ip, port) = (address.ip(), address.port());
    TcpListener::bind(address).await.map_err(|e| match e.kind() {
        io::ErrorKind::AddrInUse => anyhow::anyhow!(
            "cannot listen on {address}: another program uses this port, perhaps another kvkeepd. `ss -ltnp sport = :{port}` \
             shows it. Stop it, or choose another port with {flag}"
        ),
        io::ErrorKind::AddrNotAvailable => anyhow::anyhow!(
            "cannot listen on {address}: this host has no address {ip}. Choose one that `ip address` shows with {flag}"
        ),
        io::ErrorKind::PermissionDenied => anyhow::anyhow!(
            "cannot listen on {address}: this user may not use port {port}. Choose a port from 1024 on with {flag}"
        ),
        _ => anyhow::anyhow!("cannot listen on {address}: {e}. Choose another address with {flag}"),
    })
}

/// Binds the port of the block protocol.
async fn bind_block(config: &Config, grpc: Option<SocketAddr>) -> anyhow::Result<Option<TcpListener>> {
    let any_port = config.listen.grpc.address().is_some_and(|a| a.port() == 0);
    let at = match (config.listen.block, grpc) {
        (BlockListen::Off, _) | (BlockListen::Beside, None) => return Ok(None),
        (BlockListen::At(address), _) => address,
        (BlockListen::Beside, Some(grpc)) if any_port => SocketAddr::new(grpc.ip(), 0),
        (BlockListen::Beside, Some(grpc)) => {
            let port = grpc.port().checked_add(1).context("there is no port after that of gRPC: set listen.block")?;
            SocketAddr::new(grpc.ip(), port)
        }
    };
    let bound = listen(at, "--block-listen").await;
    bound.context("the block protocol needs a port of its own, by default the one after --listen").map(Some)
}

/// Binds the Unix socket. The file of a server that has ended is replaced. If a server answers on it, this fails.
fn bind_unix(path: &std::path::Path, mode: u32) -> io::Result<(UnixListener, SocketFile)> {
    if path.exists() {
        if std::os::unix::net::UnixStream::connect(path).is_ok() {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, "another server uses it"));
        }
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    Ok((listener, SocketFile::of(path)?))
}

/// A node that is open and served.
pub struct Bound {
    /// The address for clients, for the line that scripts wait for: the TCP address of gRPC. Without one, `unix:` and the
    /// path of the socket.
    pub ready: String,
    node: Arc<Node>,
    health: HealthReporter,
    /// The first status of `health`.
    reported: ServingStatus,
    acceptor: Acceptor,
    servers: Servers,
    node_port: NodePort,
    /// Dropping this removes the file of the socket.
    _socket_file: Option<SocketFile>,
}

impl Bound {
    /// Serves until the token of [`bind`] is cancelled. Then it accepts no new calls, waits for the running ones, and returns.
    pub async fn serve(mut self) -> anyhow::Result<()> {
        let Acceptor { stop, served, .. } = self.acceptor;
        let ended = async {
            for servers in [&mut self.servers, &mut self.node_port.server] {
                while let Some(result) = servers.join_next().await {
                    result?;
                }
            }
            anyhow::Ok(())
        };
        tokio::select! {
            // At a stop, the servers can end before this task runs. The running calls must be awaited nevertheless.
            biased;
            () = stop.cancelled() => {}
            result = ended => return result,
            never = follow_readiness(&self.node, &self.health, self.reported) => match never {},
        }
        let began = self.node.begin_stop();
        let limit = began + self.node.config.shutdown.calls();
        report_health(&self.health, ServingStatus::NotServing).await;
        // This ends the streams of watchers, which have no end of their own. Other calls get some time to end.
        self.node.blocks.stopping().cancel();
        served.close();
        let drained = async {
            while self.servers.join_next().await.is_some() {}
            served.wait().await;
            linger(&self.node.api, (began + self.node.config.shutdown.failover()).into()).await;
            self.node_port.close().await;
        };
        // Running calls may need a leader, so both happen at the same time.
        let (drained, ()) = tokio::join!(tokio::time::timeout_at(limit.into(), drained), self.node.hand_over());
        if drained.is_err() {
            tracing::warn!("cancelled running calls after 2/5 of shutdown.timeout_ms");
            self.servers.shutdown().await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_that_cannot_be_used_is_named_with_the_reason_and_the_flag() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let taken = listener.local_addr().unwrap();
        for (address, reason) in
            [(taken, "another program uses this port"), ("192.0.2.1:7070".parse().unwrap(), "has no address 192.0.2.1")]
        {
            let error = listen(address, "--listen").await.unwrap_err().to_string();
            assert!(error.contains(reason) && error.ends_with("with --listen"), "{error}");
        }
    }
}
