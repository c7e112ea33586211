//! Counts the copies of durable sessions, for operators and metrics.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvkeep_core::session::{Session, SessionName};
use kvkeep_core::{Durability, MemberId, Result};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;

use super::Cluster;
use crate::node::Node;

/// Time between two counts by the leader.
const COUNT_EVERY: Duration = Duration::from_secs(10);
/// Longest time for another node to send its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Weight of one measurement in the average speed of the repair.
const RATE_WEIGHT: f64 = 0.1;
/// Number of measurements without a copied byte after which the speed is 0. A large part needs several.
const MAX_IDLE: u32 = 10;

/// The speed at which a node copies blocks that it has missed.
#[derive(Debug, Default)]
pub(super) struct RepairRate {
    copied: u64,
    bytes_per_s: f64,
    idle: u32,
}

impl RepairRate {
    /// Takes the number of bytes since the start of the node, this time after the last one. Returns the average of the last
    /// seconds.
    pub(super) fn update(&mut self, copied: u64, time: Duration) -> u64 {
        let rate = (copied - std::mem::replace(&mut self.copied, copied)) as f64 / time.as_secs_f64();
        self.idle = if rate > 0.0 { 0 } else { self.idle + 1 };
        self.bytes_per_s = match self.bytes_per_s {
            _ if self.idle >= MAX_IDLE => 0.0,
            0.0 => rate,
            average => average + (rate - average) * RATE_WEIGHT,
        };
        self.bytes_per_s as u64
    }
}

/// How many durable sessions have enough copies on nodes that answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SessionCopies {
    /// Sessions with durable blocks.
    pub(crate) sessions: u64,
    /// Sessions with fewer complete copies than wanted.
    pub(crate) short: u64,
    /// Sessions without any complete copy.
    pub(crate) unreadable: u64,
    /// Bytes of the missing copies, at most. Sessions can share blocks, and a node can have some of them already.
    pub(crate) missing_bytes: u64,
}

impl SessionCopies {
    fn add(&mut self, complete: usize, wanted: usize, bytes: impl FnOnce() -> u64) {
        self.sessions += 1;
        self.unreadable += u64::from(complete == 0);
        if complete < wanted {
            self.short += 1;
            self.missing_bytes += (wanted - complete) as u64 * bytes();
        }
    }
}

impl Node {
    /// Counts the copies of all sessions, in the state of this node.
    pub(crate) async fn count_copies(&self, cluster: &Cluster) -> SessionCopies {
        let (mut copies, mut from, wanted) = (SessionCopies::default(), Bound::Unbounded, self.copies());
        while let Some(page) = self.sessions.group.stored_page(&mut from) {
            for (name, session) in page.iter().filter(|(_, session)| !session.replicas.is_empty()) {
                let complete = session.complete_replicas().filter(|member| cluster.is_verified(*member)).count();
                copies.add(complete, wanted, || self.durable_bytes(name, session));
            }
            tokio::task::yield_now().await;
        }
        copies
    }

    fn durable_bytes(&self, name: &SessionName, session: &Session) -> u64 {
        let namespace = self.blocks.views.any(name.namespace).filter(|_| session.durability == Durability::Durable);
        namespace.map_or(0, |namespace| {
            let tokens = session.blocks() * u64::from(namespace.layout.tokens_per_block);
            (tokens as f64 * namespace.layout.bytes_per_token()) as u64
        })
    }

    /// Counts the sessions with too few copies for the metrics, while this node leads their group, until it stops.
    pub(crate) async fn watch_copies(self: Arc<Self>, cluster: Arc<Cluster>) {
        while self.blocks.stopping().run_until_cancelled(tokio::time::sleep(COUNT_EVERY)).await.is_some() {
            let leads = self.sessions.group.consensus().leads();
            let short = if leads { self.count_copies(&cluster).await.short } else { 0 };
            cluster.short_sessions.store(short, Ordering::Relaxed);
        }
    }
}

impl Cluster {
    /// Asks another node for its status. `None`: it does not answer.
    pub(crate) async fn status_of(&self, member: MemberId) -> Option<v1::StatusReply> {
        let node = self.node(member)?;
        let asking = node.call(self, kvkeep_core::TenantId(0), Message::Status(v1::StatusRequest {}));
        match tokio::time::timeout(STATUS_TIMEOUT, asking).await {
            Ok(Ok(Message::StatusReply(status))) => Some(status),
            _ => None,
        }
    }

    /// The nodes that refuse this one, or have no valid certificate.
    pub(crate) fn refusals(&self) -> Vec<v1::NodeRefusal> {
        let nodes = self.nodes.read();
        let refusal = |node: &Arc<super::RemoteNode>| {
            Some(v1::NodeRefusal { node: node.id.0, reason: node.refusal.lock().clone()? })
        };
        nodes.values().filter_map(refusal).collect()
    }
}

/// The nodes, and whether the promises of the cluster are kept.
pub(crate) async fn cluster_status(node: &Node, nodes: Vec<v1::NodeInfo>) -> Result<v1::ClusterStatusReply> {
    let is_removed = nodes.iter().any(|n| n.is_this && n.state == "removed");
    // A removed node cannot read the state of the sessions.
    let Some(cluster) = node.cluster.as_ref().filter(|_| !is_removed) else {
        return Ok(v1::ClusterStatusReply { nodes, ..Default::default() });
    };
    let copies = node.count_copies(cluster).await;
    let others = nodes.iter().filter(|n| !n.is_this && n.state != "removed" && n.state != "unreachable");
    let asking = others.map(|other| cluster.status_of(MemberId(other.node)));
    let others = futures_util::future::join_all(asking).await;
    let rate = |status: &v1::StatusReply| status.stats.as_ref()?.counters.get("kvkeep_repair_bytes_per_s").copied();
    let own = cluster.repair_bytes_per_s.load(Ordering::Relaxed);
    Ok(v1::ClusterStatusReply {
        // This also shows that the majority is not only known from the past.
        has_majority: node.catalogue.group().barrier().await.is_ok()
            && node.sessions.group.consensus().barrier().await.is_ok(),
        copies: node.copies() as u32,
        sessions: copies.sessions,
        short_sessions: copies.short,
        unreadable_sessions: copies.unreadable,
        missing_bytes: copies.missing_bytes,
        repair_bytes_per_s: own + others.iter().flatten().filter_map(rate).sum::<u64>(),
        refusals: cluster.refusals(),
        nodes,
        problems: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_speed_of_a_repair_is_right_at_once_and_ends_with_it() {
        let (mut rate, second) = (RepairRate::default(), Duration::from_secs(1));
        assert_eq!(rate.update(0, second), 0);
        assert_eq!(rate.update(1000, second), 1000);
        assert_eq!(rate.update(3000, second), 1100);
        assert!((0..MAX_IDLE - 1).all(|_| rate.update(3000, second) > 0));
        assert_eq!(rate.update(3000, second), 0);
    }

    #[test]
    fn missing_copies_are_counted_with_their_bytes() {
        let mut copies = SessionCopies::default();
        copies.add(2, 2, || unreachable!("nothing is missing"));
        copies.add(1, 2, || 100);
        copies.add(0, 2, || 10);
        assert_eq!(copies, SessionCopies { sessions: 3, short: 2, unreadable: 1, missing_bytes: 120 });
    }
}
