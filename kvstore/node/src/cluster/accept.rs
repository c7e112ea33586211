//! The connections that other nodes make to this one: their hello, raft messages, heartbeats and snapshots.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kvkeep_cluster::identity::AddressSource;
use kvkeep_cluster::pool::EvictionCost;
use kvkeep_cluster::{AcceptedPrefixes, Location, NodeStatus, PrefixHash, SILENT_AFTER};
use kvkeep_core::catalogue::removed_member;
use kvkeep_core::clock::ClockReport;
use kvkeep_core::{Error, ErrorKind, MemberId, Result};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::node_hello::{Join, Purpose};
use kvkeep_raft::{MessageType, SnapshotSink as _, transport};
use kvkeep_wire::reader::FrameReader;

use super::membership::Membership;
use super::snapshot::{MAX_PIECE_BYTES, PIECE_TIMEOUT};
use super::witness::{TWO_NODES, Witness};
use super::{Cluster, RemoteNode, rendezvous};
use crate::clients::starting;

/// A connection with heartbeats has ended if nothing arrives for this long: a host without power does not close it.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(5);
/// Largest frame with raft messages or advertisements, in bytes.
const MAX_CONTROL_BYTES: usize = 128 << 20;
/// Maximum number of new advertisements that wait for the eviction policy. It does not learn from further ones.
const MAX_STORED_ELSEWHERE: usize = 65_536;

impl Cluster {
    /// Checks the hello of another node, and returns the answer. `membership`: `None` until this node is open.
    pub(crate) async fn greet(
        &self,
        hello: &v1::NodeHello,
        membership: Option<&Membership>,
    ) -> Result<v1::NodeHelloReply> {
        let reply =
            v1::NodeHelloReply { node: self.member().0, cluster_id: self.identity.cluster_id(), ..Default::default() };
        let sender = MemberId(hello.node);
        if self.identity.is_mistaken_by(hello) {
            *self.former_peer.lock() = Some((Instant::now(), hello.address.clone()));
        }
        // A node that is about to join has no number yet. One that begins a cluster cannot recognize the nodes of another one yet, and
        // must not get their raft messages: it may have been their member until it lost its data folder.
        let is_unidentified =
            self.member().0 == 0 || self.member() == MemberId::FIRST && self.identity.cluster_id() == 0;
        self.identity.check(hello)?;
        if let Some(Purpose::Inquiry(_)) = hello.purpose {
            return Ok(v1::NodeHelloReply { no_cluster: *self.no_cluster.lock(), ..reply });
        }
        match &hello.purpose {
            Some(Purpose::Join(Join { join_number, name, first_cluster_id: 0, .. })) => {
                membership.ok_or_else(starting)?.admit(*join_number, name, &hello.address).await
            }
            Some(Purpose::Join(join)) => {
                let membership = membership.ok_or_else(starting)?;
                self.check_sender(MemberId(join.node), 0, Some(membership)).await?;
                membership.readmit(join, &hello.address).await
            }
            Some(Purpose::Calls(_)) if membership.is_none() => Err(starting()),
            _ if is_unidentified => Err(starting()),
            Some(Purpose::Meet(_)) if sender == self.member() && hello.start == self.identity.start => {
                Err(Error::new(ErrorKind::Unavailable, "this entry of --join is the node itself"))
            }
            _ => {
                self.check_sender(sender, hello.catalogue_index, membership).await?;
                let witness = &self.identity.witness;
                let outdated_by = witness.check_hello(hello)?;
                let is_meeting = matches!(hello.purpose, Some(Purpose::Meet(_)));
                let nodes = if is_meeting { rendezvous::reached_nodes(self) } else { Vec::new() };
                Ok(v1::NodeHelloReply { start: self.identity.start, mark: witness.mark(), outdated_by, nodes, ..reply })
            }
        }
    }

    /// Notes what the hello of an accepted node says about it.
    pub(crate) fn connected(self: &Arc<Self>, hello: &v1::NodeHello) {
        let sender = MemberId(hello.node);
        self.learn_address(sender, &hello.address, AddressSource::Node);
        if let Some(node) = self.node(sender) {
            node.catalogue_version.store(hello.catalogue_version, Ordering::Relaxed);
            node.catalogue_index.store(hello.catalogue_index, Ordering::Relaxed);
            if node.health.lock().is_cut_off() {
                // It may accept this node now.
                self.addresses.notify_waiters();
            }
        }
    }

    /// Fails if the sender was removed from the cluster.
    async fn check_sender(&self, sender: MemberId, its_index: u64, membership: Option<&Membership>) -> Result<()> {
        if sender == self.member() {
            return Err(Error::new(ErrorKind::Conflict, TWO_NODES).with("node", sender));
        }
        if let Some(membership) = membership
            && membership.refuses(sender, its_index).await
        {
            return Err(removed_member(sender));
        }
        Ok(())
    }

    /// Reads the messages of another node until the connection ends.
    pub(crate) async fn read_control(
        self: &Arc<Self>,
        hello: &v1::NodeHello,
        mut frames: FrameReader,
    ) -> io::Result<()> {
        let node = self.node(MemberId(hello.node)).ok_or_else(|| io::Error::other("the sender has no address"))?;
        let witness = &self.identity.witness;
        witness.heard(node.id, hello.start, hello.mark, &[])?;
        node.starts.lock().push(hello.start);
        let _open = OpenStart { witness, node: &node, start: hello.start };
        // The first heartbeat begins the list. After a pause, this node also accepts connections that the sender has given up.
        let mut list = None;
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
                Some(Message::Raft(v1::RaftMessages { group, messages })) => {
                    if witness.lets_through(node.id, hello.start) {
                        self.receive_raft(&node, group, &messages);
                    }
                }
                Some(Message::NodeHeartbeat(heartbeat)) => {
                    witness.heard(node.id, hello.start, heartbeat.mark, &heartbeat.reports)?;
                    if node.health.lock().is_cut_off() {
                        // A copy of the sender may have named its own address just before this process was followed.
                        self.learn_address(node.id, &hello.address, AddressSource::Node);
                    }
                    self.receive_heartbeat(&node, &mut list, &heartbeat)?;
                }
                _ => return Err(io::Error::new(io::ErrorKind::InvalidData, "this message needs another connection")),
            }
            if node.forgotten.is_cancelled() {
                // The sender was removed from the cluster. Its next connection is refused with this reason.
                return Ok(());
            }
        }
    }

    fn receive_raft(&self, sender: &RemoteNode, group: u64, messages: &[bytes::Bytes]) {
        // A group that is not open yet gets the messages again.
        let Some(handle) = self.groups.read().get(&group).cloned() else { return };
        // A leader that nobody can reach would put off the election with its heartbeats, until it steps down by itself.
        let is_out_of_reach = sender.has_stalled_within(SILENT_AFTER);
        for message in messages {
            match transport::decode(message) {
                Ok(message) if is_out_of_reach && message.get_msg_type() == MessageType::MsgHeartbeat => {}
                Ok(message) if message.to == self.member().0 => handle.receive(message),
                Ok(message) => tracing::warn!(group, to = message.to, "received a raft message for another node"),
                Err(error) => tracing::warn!(group, %error, "received a damaged raft message"),
            }
        }
    }

    fn receive_heartbeat<'a>(
        &'a self,
        node: &RemoteNode,
        list: &mut Option<EndList<'a>>,
        heartbeat: &v1::NodeHeartbeat,
    ) -> io::Result<()> {
        let v1::NodeHeartbeat { load, free_bytes, checked, stopping, copies, ref zone, ref host, .. } = *heartbeat;
        let max_idle = Duration::from_millis(heartbeat.accepted_idle_ms);
        let accepted = AcceptedPrefixes { free_bytes: heartbeat.accepted_bytes, max_idle };
        // A node of release 0.2 does not say whether it has a disk.
        let no_disk = if copies == 0 { free_bytes == 0 } else { heartbeat.no_disk };
        let location = Location::new(zone, host);
        let (pools, eviction_cost) = (heartbeat.pools, heartbeat.eviction_cost.and_then(EvictionCost::new));
        let status = NodeStatus {
            load,
            free_bytes,
            no_disk,
            location,
            copies,
            checked,
            accepted,
            pools,
            eviction_cost,
            stopping,
            repaired_bytes: heartbeat.repaired_bytes,
            uptime: heartbeat.uptime_ms.map(Duration::from_millis),
        };
        node.health.lock().heartbeat(self.now(), status);
        if let Some(v1::NodeClockReport { wall_ms, stamp_ms, passed_ms }) = heartbeat.clock {
            self.clock.decide(|clock, now, _| clock.hear(node.id, ClockReport { wall_ms, stamp_ms, passed_ms }, now));
        }
        *node.location.lock() = (zone.clone(), host.clone());
        if heartbeat.restart {
            let begun =
                self.index.begin(node.id).ok_or_else(|| io::Error::other("there are too many lists of prefixes"))?;
            *list = Some(EndList { cluster: self, list: begun });
        }
        // If the sender still uses this connection, it makes another one and sends its whole list.
        let list = list.as_ref().filter(|list| self.index.is_current(list.list));
        let list = list.ok_or_else(|| io::Error::other("another connection has replaced the list of prefixes"))?;
        if !heartbeat.restart {
            let mut stored = self.stored_elsewhere.lock();
            let room = MAX_STORED_ELSEWHERE - stored.len();
            stored.extend(heartbeat.added.iter().take(room));
        }
        let prefixes = |numbers: &[u64]| numbers.iter().copied().map(PrefixHash).collect::<Vec<_>>();
        self.index.change(list.list, &prefixes(&heartbeat.added), &prefixes(&heartbeat.removed));
        let news = &mut node.policy.lock().received;
        news.histories.extend(heartbeat.histories.iter().take(super::MAX_HISTORIES - news.histories.len()));
        if !heartbeat.learned.is_empty() {
            news.learned = heartbeat.learned.clone();
        }
        Ok(())
    }

    /// Receives a snapshot. Returns the number of its call when it is stored.
    pub(crate) async fn receive_snapshot(&self, group: u64, frames: &mut FrameReader) -> io::Result<u64> {
        let handle = self.groups.read().get(&group).cloned();
        let handle = handle.ok_or_else(|| io::Error::other("this node does not have the raft group"))?;
        let mut receiver = Box::new(handle.receive_snapshot().map_err(io::Error::other)?);
        frames.timeout = Some(PIECE_TIMEOUT);
        loop {
            let head = frames.head().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            let envelope = frames.envelope(head.envelope as usize).await?;
            let Some(Message::SnapshotPiece(v1::SnapshotPiece { last })) = envelope.message else {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "this is not a piece of a snapshot"));
            };
            if head.payload as usize > MAX_PIECE_BYTES {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "a piece of a snapshot is too large"));
            }
            let mut piece = vec![0; head.payload as usize];
            frames.payload(&mut piece, |_| {}).await?;
            // Writes to the raft log block.
            let written = tokio::task::spawn_blocking(move || {
                if last {
                    return receiver.finish().map(|()| None);
                }
                receiver.write(&piece).map(|()| Some(receiver))
            });
            match written.await?.map_err(io::Error::other)? {
                Some(again) => receiver = again,
                None => {
                    tracing::info!(group, "received the state of a raft group");
                    return Ok(envelope.call);
                }
            }
        }
    }
}

/// Forgets the start of a node when its control connection ends.
struct OpenStart<'a> {
    witness: &'a Witness,
    node: &'a RemoteNode,
    start: u32,
}

impl Drop for OpenStart<'_> {
    fn drop(&mut self) {
        let mut starts = self.node.starts.lock();
        if let Some(at) = starts.iter().position(|start| *start == self.start) {
            starts.swap_remove(at);
        }
        if !starts.contains(&self.start) {
            self.witness.disconnected(self.node.id, self.start);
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
