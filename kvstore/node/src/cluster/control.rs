//! The control connection to another node: raft messages and heartbeats with advertisements. Only this node sends on it; the other
//! node has a connection of its own for its messages.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::pool::EvictionCost;
use kvkeep_cluster::{Changes, NodeStatus, PrefixHash};
use kvkeep_core::clock::{ClockReport, NodeClock};
use kvkeep_core::{Error, ErrorKind, MemberId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::node_hello::{Control, Purpose};
use kvkeep_raft::{GroupHandle, Message as RaftMessage, NodeId, RaftGroupId, RaftTransport, SnapshotSink, transport};
use kvkeep_wire::calls::{CallConnection, CallError};
use tokio::sync::mpsc;

use super::identity::DIAL_TIMEOUT;
use super::snapshot::NetworkSnapshot;
use super::{Cluster, RemoteNode};
use crate::catalogue::consensus::Peers;

/// Time between two heartbeats if nothing has changed.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);
/// Longest time until a change of the advertisements is sent, for every [`PEERS_PER_DELAY`] other nodes. Several changes share a
/// heartbeat, so a busy node sends about as many of them in a large cluster as in a small one.
const ADVERTISE_AFTER: Duration = Duration::from_millis(50);
const PEERS_PER_DELAY: usize = 4;
/// Maximum number of advertisements in one heartbeat: half a MiB.
const MAX_HEARTBEAT_PREFIXES: usize = 65_536;
/// Maximum number of raft messages that wait for one node. Raft repeats those that are dropped.
pub(super) const MAX_QUEUED_MESSAGES: usize = 4096;
/// Maximum number of raft messages in one frame.
const MAX_FRAME_MESSAGES: usize = 256;
/// First pause before the next attempt to connect. It doubles up to the longest one.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// Longest pause before the next attempt to connect.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Pause after another node has refused this one. It ends early if that node connects.
const REFUSED_PAUSE: Duration = Duration::from_secs(5);

/// A raft message, encoded, and the number of its group.
pub(super) type QueuedMessage = (u64, Vec<u8>);

/// The network of the raft groups.
pub(crate) struct ClusterTransport(pub(crate) Arc<Cluster>, pub(crate) tokio::runtime::Handle);

impl Peers for ClusterTransport {
    fn member(&self) -> MemberId {
        self.0.member()
    }

    fn tick(&self) -> Duration {
        (self.0.silence_timeout / 4).clamp(Duration::from_millis(50), Duration::from_millis(100))
    }

    fn check_running(&self) -> kvkeep_core::Result<()> {
        if self.0.stop.is_cancelled() {
            return Err(Error::new(
                ErrorKind::Unavailable,
                "this node was stopped before it had the state of its cluster",
            ));
        }
        Ok(())
    }

    fn add_group(&self, id: RaftGroupId, group: GroupHandle) {
        self.0.groups.write().insert(id.number(), group);
        self.0.identity.witness.wake();
    }

    fn check_commands(&self, version: u32) -> kvkeep_core::Result<()> {
        self.0.check_commands(version)
    }
}

impl RaftTransport for ClusterTransport {
    fn send(&self, group: RaftGroupId, messages: Vec<RaftMessage>) {
        if !self.0.identity.witness.is_member() {
            return;
        }
        for message in messages {
            let Some(node) = self.0.node(MemberId(message.to)) else { continue };
            // If the queue is full, the node is slow or unreachable.
            let _ = node.raft.try_send((group.number(), transport::encode(&message)));
        }
    }

    fn open_snapshot(&self, group: RaftGroupId, to: NodeId) -> kvkeep_raft::error::Result<Box<dyn SnapshotSink>> {
        Ok(Box::new(NetworkSnapshot::open(&self.0, &self.1, group, to)?))
    }
}

impl Cluster {
    /// Keeps a control connection to a node until this node has stopped or the other one is removed.
    pub(super) async fn control(self: Arc<Self>, node: Arc<RemoteNode>, mut queue: mpsc::Receiver<QueuedMessage>) {
        let mut pause = FIRST_PAUSE;
        while !self.closed.is_cancelled() && !node.forgotten.is_cancelled() {
            let address = node.address();
            let dialing = self.identity.dial(&address, node.id, Purpose::Control(Control {}), DIAL_TIMEOUT);
            let dialed = tokio::select! {
                dialed = dialing => dialed,
                () = has_moved(&self, &node, &address, None) => continue,
            };
            node.health.lock().set_cut_off(dialed.is_err());
            self.identity.witness.dialed(node.id, dialed.is_ok());
            let has_other_address = node.address.lock().dialed(&address, dialed.is_ok());
            match dialed {
                Ok((mut connection, reply)) => {
                    let start = reply.mark.map(|_| reply.start);
                    tracing::info!(node = %node.id, address, "connected to another node");
                    pause = FIRST_PAUSE;
                    *node.refusal.lock() = None;
                    let sent = tokio::select! {
                        sent = self.send_control(&node, &mut connection, &mut queue) => sent,
                        () = has_moved(&self, &node, &address, start) => Err(io::Error::other("the node has moved").into()),
                    };
                    let Err(error) = sent else { return };
                    tracing::info!(node = %node.id, address, ?error, "lost the connection to another node");
                    node.calls.clear();
                }
                Err(error) if matches!(error.kind(), ErrorKind::Denied | ErrorKind::Conflict) => {
                    let reason =
                        error.context().iter().find(|(name, _)| *name == "cause").map(|(_, cause)| cause.clone());
                    let reason = reason.unwrap_or_else(|| error.to_string());
                    if node.refusal.lock().replace(reason.clone()).as_ref() != Some(&reason) {
                        tracing::warn!(node = %node.id, reason, "no connection to another node");
                    }
                    if error.kind() == ErrorKind::Denied && !has_other_address {
                        pause = REFUSED_PAUSE;
                    }
                }
                Err(error) => tracing::debug!(node = %node.id, %error, "cannot connect to another node"),
            }
            self.report_unreachable(node.id);
            // Old messages are useless when the connection is back.
            while queue.try_recv().is_ok() {}
            tokio::select! {
                () = self.closed.cancelled() => return,
                () = self.addresses.notified() => {}
                () = tokio::time::sleep(pause) => {}
            }
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    fn report_unreachable(&self, member: MemberId) {
        let Ok(member) = NodeId::new(member.0) else { return };
        self.groups.read().values().for_each(|group| group.report_unreachable(member));
    }

    /// Sends messages and heartbeats. Returns `Ok` when this node has stopped.
    async fn send_control(
        &self,
        node: &RemoteNode,
        connection: &mut CallConnection,
        queue: &mut mpsc::Receiver<QueuedMessage>,
    ) -> Result<(), CallError> {
        let mut advertised = self.advertised.subscribe();
        // Number of the last change that the other node has. `None`: it needs the whole list.
        let mut seen = None;
        let mut reported = None;
        let mut has_sent_raft = false;
        let mut next = tokio::time::Instant::now();
        let mut is_stopping = false;
        let mut has_news = false;
        loop {
            tokio::select! {
                // Raft messages come first. A long list of advertisements is sent in pieces between them.
                biased;
                () = self.closed.cancelled() => return Ok(()),
                // The next heartbeat says so. Raft messages continue until another node leads the groups.
                () = self.stop.cancelled(), if !is_stopping => (is_stopping, next) = (true, tokio::time::Instant::now()),
                Some(first) = queue.recv() => {
                    // Before the other node counts a vote, it must know this one's clock, and that its start was admitted.
                    if !std::mem::replace(&mut has_sent_raft, true) {
                        self.send_heartbeat(node, connection, &mut seen, &mut reported).await?;
                    }
                    send_messages(connection, first, queue).await?;
                }
                () = tokio::time::sleep_until(next) => {
                    next = tokio::time::Instant::now() + HEARTBEAT_EVERY;
                    if self.send_heartbeat(node, connection, &mut seen, &mut reported).await? {
                        next = tokio::time::Instant::now();
                    }
                    advertised.mark_unchanged();
                    has_news = false;
                }
                Ok(()) = advertised.changed(), if !has_news => {
                    has_news = true;
                    let delay = ADVERTISE_AFTER * (self.nodes.read().len() / PEERS_PER_DELAY).max(1) as u32;
                    next = next.min(tokio::time::Instant::now() + delay);
                }
            }
            if node.forgotten.is_cancelled() {
                return Err(io::Error::other("the node was removed").into());
            }
            self.identity.witness.check_own().map_err(io::Error::other)?;
        }
    }

    /// Sends one heartbeat with the next changes. Returns whether there are more.
    async fn send_heartbeat(
        &self,
        node: &RemoteNode,
        connection: &mut CallConnection,
        seen: &mut Option<u64>,
        reported: &mut Option<u64>,
    ) -> Result<bool, CallError> {
        let NodeStatus {
            load,
            free_bytes,
            no_disk,
            copies,
            checked,
            accepted,
            pools,
            eviction_cost,
            repaired_bytes,
            ..
        } = *self.status.lock();
        let ClockReport { wall_ms, stamp_ms, passed_ms } = self.clock.decide(NodeClock::report);
        let heartbeat = v1::NodeHeartbeat {
            clock: Some(v1::NodeClockReport { wall_ms, stamp_ms, passed_ms }),
            load,
            free_bytes,
            checked,
            no_disk,
            copies,
            pools,
            eviction_cost: eviction_cost.map(EvictionCost::uses_per_s),
            mark: self.identity.witness.mark(),
            reports: self.identity.witness.reports(reported),
            zone: self.identity.zone.clone(),
            host: self.identity.host.clone(),
            stopping: self.stop.is_cancelled(),
            uptime_ms: Some(self.now().as_millis() as u64),
            repaired_bytes,
            accepted_bytes: accepted.free_bytes,
            accepted_idle_ms: accepted.max_idle.as_millis() as u64,
            ..Default::default()
        };
        let changes =
            seen.map_or(Changes::TooOld, |seen| self.advertisements.lock().after(seen, MAX_HEARTBEAT_PREFIXES));
        let (added, removed, next) = match changes {
            Changes::Some { added, removed, next } => (added, removed, next),
            Changes::TooOld => {
                let (all, next) = self.advertisements.lock().all();
                let mut pages = all.chunks(MAX_HEARTBEAT_PREFIXES);
                let first = pages.next().unwrap_or_default();
                let first = v1::NodeHeartbeat { restart: true, added: numbers(first), ..heartbeat.clone() };
                send(connection, Message::NodeHeartbeat(first)).await?;
                for page in pages {
                    let next = v1::NodeHeartbeat { added: numbers(page), ..heartbeat.clone() };
                    send(connection, Message::NodeHeartbeat(next)).await?;
                }
                *seen = Some(next);
                return Ok(false);
            }
        };
        *seen = Some(next);
        let is_full = added.len() + removed.len() >= MAX_HEARTBEAT_PREFIXES / 2;
        let super::PolicyNews { learned, histories } = std::mem::take(&mut node.policy.lock().unsent);
        let heartbeat =
            v1::NodeHeartbeat { added: numbers(&added), removed: numbers(&removed), learned, histories, ..heartbeat };
        send(connection, Message::NodeHeartbeat(heartbeat)).await?;
        Ok(is_full)
    }
}

/// Waits until the node is no longer to be called at this address, or is another process than the one with this `start`. The second
/// happens when a name leads to a new host.
async fn has_moved(cluster: &Cluster, node: &RemoteNode, address: &str, start: Option<u32>) {
    loop {
        let changed = cluster.addresses.notified();
        let is_replaced = start.zip(cluster.identity.witness.follows(node.id)).is_some_and(|(old, new)| old != new);
        if is_replaced || node.address() != address {
            return;
        }
        changed.await;
    }
}

fn numbers(prefixes: &[PrefixHash]) -> Vec<u64> {
    prefixes.iter().map(|prefix| prefix.0).collect()
}

/// Sends a message and those that wait, grouped by their raft group.
async fn send_messages(
    connection: &mut CallConnection,
    first: QueuedMessage,
    queue: &mut mpsc::Receiver<QueuedMessage>,
) -> Result<(), CallError> {
    let mut next = Some(first);
    while let Some((group, message)) = next.take() {
        let mut messages = vec![message.into()];
        while messages.len() < MAX_FRAME_MESSAGES
            && let Ok((other, message)) = queue.try_recv()
        {
            if other != group {
                next = Some((other, message));
                break;
            }
            messages.push(message.into());
        }
        send(connection, Message::Raft(v1::RaftMessages { group, messages })).await?;
    }
    Ok(())
}

async fn send(connection: &mut CallConnection, message: Message) -> Result<(), CallError> {
    connection.send(&v1::Envelope { message: Some(message), ..Default::default() }, &[], None).await
}
