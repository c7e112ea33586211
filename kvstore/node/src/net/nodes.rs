//! The port for other nodes. It is open before the blocks are: a node that joins needs raft messages to open.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use kvkeep_core::{ErrorKind, MemberId, Result, Role, TenantId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::node_hello::{Calls, Purpose, Snapshot};
use kvkeep_wire::reader::FrameReader;
use kvkeep_wire::stream::{ReadHalf, WriteHalf};
use kvkeep_wire::{convert, frame, stream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_rustls::TlsAcceptor;

use super::block_protocol::accept::Acceptor;
use super::block_protocol::peer::last_frame;
use super::block_protocol::{MAX_HELLO_BYTES, connection};
use crate::api::Api;
use crate::clients::connection::{ClientHello, Via};
use crate::cluster::{Cluster, close_when_silent};
use crate::config::MAX_NODE_CONNECTIONS;

/// Maximum number of connections that have not authenticated. Further ones wait in the kernel, because all nodes may connect at once.
const MAX_GREETINGS: usize = 1024;
/// Maximum number of all connections, which leaves room for raft messages and snapshots however many there are of the other kinds.
const MAX_CONNECTIONS: usize = MAX_NODE_CONNECTIONS as usize + MAX_GREETINGS + 1024;

/// Time for the hello of a new connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves the port until this node stops.
pub(crate) async fn serve(cluster: Arc<Cluster>, listener: TcpListener, tls: Option<TlsAcceptor>, acceptor: Acceptor) {
    // A connection that overflows the kernel's queue is repeated only after a second, by when its node counts this one as stalled.
    if let Err(error) = rustix::net::listen(&listener, MAX_NODE_CONNECTIONS as i32) {
        tracing::warn!(%error, "cannot lengthen the queue for connections of other nodes");
    }
    let places = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let greetings = Arc::new(Semaphore::new(MAX_GREETINGS));
    let next = || async {
        let turn = Arc::clone(&greetings).acquire_owned().await.map_err(io::Error::other)?;
        listener.accept().await.map(|(tcp, peer)| (tcp, peer, turn))
    };
    while let Some((tcp, peer, turn)) = acceptor.next(next).await {
        let Ok(place) = Arc::clone(&places).try_acquire_owned() else {
            metrics::counter!("kvkeep_connections_refused_total").increment(1);
            continue;
        };
        let cluster = Arc::clone(&cluster);
        let tls = tls.clone();
        let this = acceptor.clone();
        // A stop waits only for the calls: the connections for raft messages end last.
        crate::tasks::spawn(async move {
            if let Err(error) = accept(cluster, tcp, peer, tls, this, turn).await {
                tracing::debug!(%peer, %error, "a connection of another node has ended");
            }
            drop(place);
        });
    }
}

async fn accept(
    cluster: Arc<Cluster>,
    tcp: TcpStream,
    peer: SocketAddr,
    tls: Option<TlsAcceptor>,
    acceptor: Acceptor,
    turn: OwnedSemaphorePermit,
) -> io::Result<()> {
    kvkeep_wire::stream::configure_tcp(&tcp)?;
    close_when_silent(&tcp)?;
    let greeting = async {
        let (read, write) = match tls {
            None => stream::tcp(tcp),
            Some(tls) => stream::split_tls(stream::accept_tls(&tls, tcp).await?),
        };
        read_hello(read).await.map(|(frames, call, hello)| (frames, write, call, hello))
    };
    let (frames, mut write, call, hello) = tokio::time::timeout(HELLO_TIMEOUT, greeting).await??;
    let api = acceptor.api.get().cloned();
    let sender = MemberId(hello.node);
    let membership = api.as_ref().and_then(|api| api.cluster.as_ref()).map(|member| &*member.membership);
    let opened = cluster.greet(&hello, membership).await;
    let refused = !opened.as_ref().is_ok_and(|reply| reply.outdated_by.is_none());
    if let Err(error) = &opened
        && error.kind() != ErrorKind::Unavailable
    {
        tracing::warn!(%peer, node = %sender, %error, "refused a connection of another node");
    }
    answer(&mut write, call, opened.map(Message::NodeHelloReply)).await?;
    if refused {
        return Ok(());
    }
    drop(turn);
    cluster.connected(&hello);
    match (hello.purpose.clone(), api) {
        (Some(Purpose::Control(_)), _) => cluster.read_control(&hello, frames).await,
        (Some(Purpose::Snapshot(Snapshot { group })), _) => {
            let mut frames = frames;
            let received = cluster.receive_snapshot(group, &mut frames).await;
            let done = received.map(|call| (call, Ok(Message::SnapshotDone(v1::SnapshotDone {}))));
            let (call, done) = done?;
            answer(&mut write, call, done).await
        }
        (Some(Purpose::Calls(calls)), Some(api)) => serve_calls(peer, calls, api, frames, write, acceptor).await,
        _ => Ok(()),
    }
}

/// Serves the calls of another node like those of a client of this tenant.
async fn serve_calls(
    peer: SocketAddr,
    Calls { tenant_id, instance_id }: Calls,
    api: Arc<Api>,
    frames: FrameReader,
    write: WriteHalf,
    acceptor: Acceptor,
) -> io::Result<()> {
    let Some(connection) = acceptor.instances.admit_node(Via::Tcp(peer)) else { return Ok(()) };
    let instance = convert::instance_from_proto(&instance_id).map_err(io::Error::other)?;
    let tenant = TenantId(tenant_id);
    let via = connection.via;
    let hello = ClientHello { instance, tenant, role: Role::Write, is_node: true, is_untied: false, via };
    connection.say_hello(hello, None).await.map_err(io::Error::other)?;
    let serving = connection::serve(api, connection, frames, write, acceptor.stop);
    acceptor.served.track_future(serving).await;
    Ok(())
}

async fn read_hello(read: ReadHalf) -> io::Result<(FrameReader, u64, v1::NodeHello)> {
    let mut frames = FrameReader::new(read);
    let head = frames.head().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    if head.envelope as usize > MAX_HELLO_BYTES || head.payload > 0 {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the first frame is larger than a hello"));
    }
    match frames.envelope(head.envelope as usize).await? {
        v1::Envelope { call, message: Some(Message::NodeHello(hello)), .. } => Ok((frames, call, hello)),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "this port is only for other nodes of the cluster")),
    }
}

async fn answer(write: &mut WriteHalf, call: u64, answer: Result<Message>) -> io::Result<()> {
    let mut out = BytesMut::new();
    frame::encode(&last_frame(call, answer), 0, &mut out);
    write.write_frame(&out, &[], None, Some(HELLO_TIMEOUT), || false).await
}
