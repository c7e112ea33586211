//! The port for other nodes. It is open before the blocks are: a node that joins needs raft messages to open.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use kvkeep_cluster::{AcceptedPrefixes, Location, NodeStatus, PrefixHash, SILENT_AFTER};
use kvkeep_core::{Error, ErrorKind, MemberId, Result, Role, TenantId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::node_hello::{Calls, Join, Purpose, Snapshot};
use kvkeep_raft::transport;
use kvkeep_wire::reader::FrameReader;
use kvkeep_wire::stream::{self, ReadHalf, WriteHalf};
use kvkeep_wire::{convert, frame};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use super::identity::close_when_silent;
use super::{Cluster, RemoteNode};
use crate::api::{Api, starting};
use crate::block_protocol::accept::Acceptor;
use crate::block_protocol::{connection, peer::last_frame};
use crate::connection::{ClientHello, Via};

/// Maximum number of connections from other nodes. Each node needs one for raft messages and heartbeats, and some for blocks.
const MAX_CONNECTIONS: usize = 1024;
/// Time for the hello of a new connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection with heartbeats has ended if nothing arrives for this long: a host without power does not close it.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(5);
/// Largest hello, in bytes.
const MAX_HELLO_BYTES: usize = 16 << 10;
const TWO_NODES: &str =
    "two nodes have the same number: one of them runs on a copy of the other's data folder. Stop the copy";
/// Largest frame with raft messages or advertisements, in bytes.
const MAX_CONTROL_BYTES: usize = 128 << 20;

impl Cluster {
    /// Serves the port until this node stops.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener, tls: Option<TlsAcceptor>, acceptor: Acceptor) {
        let places = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        while let Some((tcp, peer)) = acceptor.next(|| listener.accept()).await {
            let Ok(place) = Arc::clone(&places).try_acquire_owned() else {
                metrics::counter!("kvkeep_connections_refused_total").increment(1);
                continue;
            };
            let (cluster, tls, this) = (Arc::clone(&self), tls.clone(), acceptor.clone());
            // A stop waits only for the calls: the connections for raft messages end last.
            tokio::spawn(async move {
                if let Err(error) = cluster.accept(tcp, peer, tls, this).await {
                    tracing::debug!(%peer, %error, "a connection of another node has ended");
                }
                drop(place);
            });
        }
    }

    async fn accept(
        self: Arc<Self>,
        tcp: TcpStream,
        peer: SocketAddr,
        tls: Option<TlsAcceptor>,
        acceptor: Acceptor,
    ) -> io::Result<()> {
        tcp.set_nodelay(true)?;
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
        let mut reply =
            v1::NodeHelloReply { node: self.member().0, cluster_id: self.identity.cluster_id(), ..Default::default() };
        let sender = MemberId(hello.node);
        if self.identity.is_mistaken_by(&hello) {
            *self.former_peer.lock() = Some((Instant::now(), hello.address.clone()));
        }
        // A node that is about to join has no number yet. One that begins a cluster cannot recognize the nodes of another one yet, and
        // must not get their raft messages: it may have been their member until it lost its data folder.
        let is_unidentified =
            self.member().0 == 0 || self.member() == MemberId::FIRST && self.identity.cluster_id() == 0;
        let opened = async {
            self.identity.check(&hello)?;
            match &hello.purpose {
                Some(Purpose::Join(Join { join_number, name, first_cluster_id: 0, .. })) => {
                    reply = self.admit(&api.clone().ok_or_else(starting)?, *join_number, name, &hello.address).await?;
                }
                Some(Purpose::Join(join)) => {
                    let api = api.clone().ok_or_else(starting)?;
                    self.check_sender(MemberId(join.node), Some(&api))?;
                    reply = self.readmit(&api, join, &hello.address).await?;
                }
                Some(Purpose::Calls(_)) if api.is_none() => return Err(starting()),
                _ if is_unidentified => return Err(starting()),
                _ => {
                    self.check_sender(sender, api.as_ref())?;
                    self.check_start(sender, hello.start)?;
                }
            }
            Ok(Message::NodeHelloReply(reply))
        };
        let opened: Result<Message> = opened.await;
        let refused = opened.is_err();
        if let Err(error) = &opened
            && error.kind() != ErrorKind::Unavailable
        {
            tracing::warn!(%peer, node = %sender, %error, "refused a connection of another node");
        }
        answer(&mut write, call, opened).await?;
        if refused {
            return Ok(());
        }
        self.set_address(sender, &hello.address);
        if let Some(node) = self.node(sender) {
            node.catalogue_version.store(hello.catalogue_version, Ordering::Relaxed);
            if node.health.lock().is_cut_off() {
                // It may accept this node now.
                self.addresses.notify_waiters();
            }
        }
        match (hello.purpose, api) {
            (Some(Purpose::Control(_)), _) => self.read_control(sender, hello.start, frames).await,
            (Some(Purpose::Snapshot(Snapshot { group })), _) => {
                let mut frames = frames;
                let received = self.receive_snapshot(group, &mut frames).await;
                let done = received.map(|call| (call, Ok(Message::SnapshotDone(v1::SnapshotDone {}))));
                let (call, done) = done?;
                answer(&mut write, call, done).await
            }
            (Some(Purpose::Calls(calls)), Some(api)) => {
                self.serve_calls(peer, calls, api, frames, write, acceptor).await
            }
            _ => Ok(()),
        }
    }

    /// Fails if another process with the number of the sender is connected and sends heartbeats. Its raft messages must not mix
    /// with those of the sender. When a node restarts, its old connection has ended or is silent.
    fn check_start(&self, sender: MemberId, start: u32) -> Result<()> {
        let Some(node) = self.node(sender).filter(|_| self.silent_for(sender) < SILENT_AFTER) else { return Ok(()) };
        if node.starts.lock().iter().all(|other| *other == start) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Conflict, TWO_NODES).with("node", sender))
    }

    /// Fails if the sender was removed from the cluster.
    fn check_sender(&self, sender: MemberId, api: Option<&Api>) -> Result<()> {
        if sender == self.member() {
            return Err(Error::new(ErrorKind::Conflict, TWO_NODES).with("node", sender));
        }
        match api.and_then(|api| api.node.catalogue.member(sender)) {
            Some(record) if record.removed => Err(Error::new(
                ErrorKind::Denied,
                "the node was removed from the cluster: start it with an empty data folder to join as a new node",
            )
            .with("node", sender)),
            _ => Ok(()),
        }
    }

    /// Serves the calls of another node like those of a client of this tenant.
    async fn serve_calls(
        &self,
        peer: SocketAddr,
        Calls { tenant_id, instance_id }: Calls,
        api: Api,
        frames: FrameReader,
        write: WriteHalf,
        acceptor: Acceptor,
    ) -> io::Result<()> {
        let Some(connection) = acceptor.instances.admit(Via::Tcp(peer)) else { return Ok(()) };
        let instance = convert::instance_from_proto(&instance_id).map_err(io::Error::other)?;
        let (tenant, via) = (TenantId(tenant_id), connection.via);
        let hello = ClientHello { instance, tenant, role: Role::Write, is_node: true, via };
        connection.say_hello(hello, None).await.map_err(io::Error::other)?;
        let serving = connection::serve(api, connection, frames, write, acceptor.stop);
        acceptor.served.track_future(serving).await;
        Ok(())
    }

    /// Reads the messages of another node until the connection ends.
    async fn read_control(&self, sender: MemberId, start: u32, mut frames: FrameReader) -> io::Result<()> {
        let node = self.node(sender).ok_or_else(|| io::Error::other("the sender has no address"))?;
        node.starts.lock().push(start);
        let _open = OpenStart { node: &node, start };
        let list = self.index.begin(sender).ok_or_else(|| io::Error::other("there are too many lists of prefixes"))?;
        let mut list = EndList { cluster: self, list };
        frames.timeout = Some(CONTROL_TIMEOUT);
        loop {
            let next = tokio::select! {
                () = self.closed.cancelled() => return Ok(()),
                next = frames.head() => next?,
            };
            let Some(head) = next else { return Ok(()) };
            if head.envelope as usize > MAX_CONTROL_BYTES || head.payload > 0 {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "a frame is too large"));
            }
            match frames.envelope(head.envelope as usize).await?.message {
                Some(Message::Raft(v1::RaftMessages { group, messages })) => self.receive_raft(group, &messages),
                Some(Message::NodeHeartbeat(heartbeat)) => self.receive_heartbeat(&node, &mut list, &heartbeat)?,
                _ => return Err(io::Error::new(io::ErrorKind::InvalidData, "this message needs another connection")),
            }
            if self.node(sender).is_none() {
                // The sender was removed from the cluster. Its next connection is refused with this reason.
                return Ok(());
            }
        }
    }

    fn receive_raft(&self, group: u64, messages: &[bytes::Bytes]) {
        // A group that is not open yet gets the messages again.
        let Some(handle) = self.groups.read().get(&group).cloned() else { return };
        for message in messages {
            match transport::decode(message) {
                Ok(message) if message.to == self.member().0 => handle.receive(message),
                Ok(message) => tracing::warn!(group, to = message.to, "received a raft message for another node"),
                Err(error) => tracing::warn!(group, %error, "received a damaged raft message"),
            }
        }
    }

    fn receive_heartbeat(
        &self,
        node: &RemoteNode,
        list: &mut EndList<'_>,
        heartbeat: &v1::NodeHeartbeat,
    ) -> io::Result<()> {
        let v1::NodeHeartbeat { load, free_bytes, checked, stopping, copies, ref zone, ref host, .. } = *heartbeat;
        let max_idle = Duration::from_millis(heartbeat.accepted_idle_ms);
        let accepted = AcceptedPrefixes { free_bytes: heartbeat.accepted_bytes, max_idle };
        // A node of release 0.2 does not say whether it has a disk.
        let no_disk = if copies == 0 { free_bytes == 0 } else { heartbeat.no_disk };
        let location = Location::new(zone, host);
        let status = NodeStatus { load, free_bytes, no_disk, location, copies, checked, accepted, stopping };
        node.health.lock().heartbeat(self.now(), status);
        *node.location.lock() = (zone.clone(), host.clone());
        if heartbeat.restart {
            let begun = self.index.begin(node.id);
            list.list = begun.ok_or_else(|| io::Error::other("there are too many lists of prefixes"))?;
        }
        let prefixes = |numbers: &[u64]| numbers.iter().copied().map(PrefixHash).collect::<Vec<_>>();
        self.index.change(list.list, &prefixes(&heartbeat.added), &prefixes(&heartbeat.removed));
        Ok(())
    }
}

/// Forgets the start of a node when its control connection ends.
struct OpenStart<'a> {
    node: &'a RemoteNode,
    start: u32,
}

impl Drop for OpenStart<'_> {
    fn drop(&mut self) {
        let mut starts = self.node.starts.lock();
        if let Some(at) = starts.iter().position(|start| *start == self.start) {
            starts.swap_remove(at);
        }
    }
}

/// Ends the list of a connection with the connection.
struct EndList<'a> {
    cluster: &'a Cluster,
    list: kvkeep_cluster::ListId,
}

impl Drop for EndList<'_> {
    fn drop(&mut self) {
        self.cluster.index.end(self.list);
    }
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
