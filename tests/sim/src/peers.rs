//! What a node knows about the others: the product's [`PeerHealth`], fed by heartbeats and lookups as in a server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvkeep_cluster::sessions::{Members, ReplicaNode};
use kvkeep_cluster::{NodeStatus, PeerHealth};
use kvkeep_core::MemberId;
use parking_lot::Mutex;

use crate::Bug;
use crate::network::Cluster;
use crate::node::Host;

const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);
/// The default of `cluster.lookup_timeout_ms`.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(10);

/// One node's view of the cluster, from its start to its crash.
pub struct Peers {
    own: MemberId,
    pub host: Host,
    cluster: Arc<Cluster>,
    started: Duration,
    health: Mutex<BTreeMap<MemberId, PeerHealth>>,
    /// This node has reported the blocks that it has lost.
    pub is_verified: AtomicBool,
}

impl Peers {
    /// The view of a node that has heard nothing yet.
    pub fn start(cluster: &Arc<Cluster>, host: &Host) -> Arc<Self> {
        let (health, is_verified) = Default::default();
        let started = cluster.world.now();
        let own = host.member;
        let peers =
            Arc::new(Self { own, host: host.clone(), cluster: Arc::clone(cluster), started, health, is_verified });
        // A pod sends them over its connections.
        if host.server.is_none() {
            cluster.world.spawn(Some(own), Arc::clone(&peers).send_heartbeats());
        }
        peers
    }

    /// Time since the start of this node.
    pub fn now(&self) -> Duration {
        self.cluster.world.now() - self.started
    }

    fn others(&self) -> impl Iterator<Item = MemberId> + '_ {
        let joined = self.cluster.roster.as_ref().map_or(usize::MAX, |roster| roster.lock().joined());
        self.cluster.disks.keys().take(joined).copied().filter(|node| *node != self.own)
    }

    /// What this node says in a heartbeat.
    pub fn status(&self) -> NodeStatus {
        let is_full = self.host.disk.is_full.load(Ordering::Relaxed);
        NodeStatus {
            free_bytes: if is_full { 0 } else { 1 + self.cluster.world.random(100) },
            location: self.cluster.sites[&self.host.process].location,
            checked: self.is_verified.load(Ordering::Relaxed),
            uptime: Some(self.now()),
            ..NodeStatus::default()
        }
    }

    async fn send_heartbeats(self: Arc<Self>) {
        loop {
            let from = self.own;
            let status = self.status();
            for to in self.others() {
                let is_cut_off =
                    self.cluster.links.lock().cut.contains(&(from, to)) || !self.cluster.nodes.lock().contains_key(&to);
                self.set_cut_off(to, is_cut_off);
                if self.cluster.roster.as_ref().is_some_and(|roster| roster.lock().is_gone(to)) {
                    continue;
                }
                self.cluster.send(from, to, move |node| async move { node.peers.heard(from, status) });
            }
            self.cluster.world.sleep(HEARTBEAT_EVERY).await;
        }
    }

    /// A heartbeat has arrived.
    pub fn heard(&self, from: MemberId, status: NodeStatus) {
        self.health.lock().entry(from).or_default().heartbeat(self.now(), status);
    }

    /// Notes whether the last attempt to connect to a node has failed.
    pub fn set_cut_off(&self, node: MemberId, is_cut_off: bool) {
        self.health.lock().entry(node).or_default().set_cut_off(is_cut_off);
    }

    /// Looks up prefixes on all other nodes that were not late, as the engines of a busy host would.
    pub fn look_up(self: &Arc<Self>) {
        for other in self.others().filter(|other| self.of(*other).usable(self.now()).is_some()) {
            let peers = Arc::clone(self);
            self.cluster.world.spawn(Some(self.own), async move {
                if peers.cluster.call(peers.own, other, LOOKUP_TIMEOUT, |_| async {}).await.is_none() {
                    peers.health.lock().entry(other).or_default().was_late(peers.now());
                }
            });
        }
    }

    fn of(&self, node: MemberId) -> PeerHealth {
        self.health.lock().get(&node).copied().unwrap_or_default()
    }

    /// Whether a node answers and has reported the blocks that it has lost, as far as this one knows.
    pub fn is_verified(&self, node: MemberId) -> bool {
        ReplicaNode::other(node, false, &self.of(node), self.now()).is_verified()
    }

    /// What this node knows of a member, which can be itself.
    pub fn observe(&self, node: MemberId, leaves: bool) -> ReplicaNode {
        match node == self.own {
            true => ReplicaNode::own(node, leaves, self.status()),
            false => ReplicaNode::other(node, leaves, &self.of(node), self.now()),
        }
    }

    /// All members, in random order.
    pub fn members(&self) -> Members {
        let leaving = self.cluster.leaving.lock().clone();
        let now = self.now();
        let other = |node| {
            let health = self.of(node);
            let leaves = leaving.contains(&node);
            let mut member = ReplicaNode::other(node, leaves, &health, now);
            if self.cluster.bug == Some(Bug::LateLookups) {
                member.answers = health.usable(now).is_some();
            }
            member
        };
        let own = ReplicaNode::own(self.own, leaving.contains(&self.own), self.status());
        let mut members: Vec<_> = self.others().map(other).chain([own]).collect();
        self.cluster.world.shuffle(&mut members);
        if self.cluster.bug == Some(Bug::CountSilent) {
            members.iter_mut().for_each(|member| (member.answers, member.status.checked) = (true, true));
        }
        Members(members)
    }
}
