//! The state of the whole cluster, for operators and metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvkeep_cluster::SILENT_AFTER;
use kvkeep_core::{MemberId, Result};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;

use super::{Cluster, RemoteNode};
use crate::node::Node;
use crate::sessions::health::{SessionCopies, SessionHealth, problem};

/// Time between two counts by the leader.
const COUNT_EVERY: Duration = Duration::from_secs(10);
/// Longest time for another node to send its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that this one has refused tries again within this time.
const REFUSED_RETRY: Duration = Duration::from_secs(15);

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

impl Node {
    /// Counts the sessions with too few copies for the metrics, while this node leads their group, until it stops.
    pub(crate) async fn watch_copies(self: Arc<Self>, cluster: Arc<Cluster>) {
        while self.blocks.stopping().run_until_cancelled(tokio::time::sleep(COUNT_EVERY)).await.is_some() {
            let leads = self.sessions.group.consensus().leads();
            let short = if leads { SessionCopies::count(&self).await.short } else { 0 };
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

    /// The nodes that run, but with which this one has no connection in both directions.
    pub(crate) fn refusals(&self) -> Vec<v1::NodeRefusal> {
        let now = self.now();
        let one_way = |node: &RemoteNode| {
            let health = *node.health.lock();
            match health.silent_for(now) {
                // A node that has just stopped has closed its connection, and one whose host has failed is silent.
                Some(silent) if health.is_cut_off() && silent < SILENT_AFTER && !node.starts.lock().is_empty() => {
                    Some(format!("its heartbeats arrive, but this node cannot connect to {}", node.address.read()))
                }
                None if !health.is_cut_off() && now > REFUSED_RETRY + SILENT_AFTER => {
                    Some("it runs, but does not connect to this node".to_owned())
                }
                _ => None,
            }
        };
        let refusal = |node: &Arc<RemoteNode>| {
            let refusal = node.refusal.lock().clone();
            Some(v1::NodeRefusal { node: node.id.0, reason: refusal.or_else(|| one_way(node))? })
        };
        self.nodes.read().values().filter_map(refusal).collect()
    }

    /// The address of a node of another cluster that takes this node for a member of its own.
    pub(crate) fn former_peer(&self) -> Option<String> {
        let last = self.former_peer.lock().clone();
        last.filter(|(time, _)| time.elapsed() < REFUSED_RETRY).map(|(_, address)| address)
    }
}

/// The nodes, and whether the promises of the cluster are kept.
pub(crate) async fn cluster_status(node: &Arc<Node>, mut nodes: Vec<v1::NodeInfo>) -> Result<v1::ClusterStatusReply> {
    let is_removed = nodes.iter().any(|n| n.is_this && n.state == "removed");
    // A removed node cannot read the state of the sessions.
    let Some(cluster) = node.cluster.as_ref().filter(|_| !is_removed) else {
        return Ok(v1::ClusterStatusReply { nodes, ..Default::default() });
    };
    // The order matters: each node reports its lost blocks before it answers, and the barrier waits for these reports.
    let others = nodes.iter().filter(|n| !n.is_this && n.state != "removed" && n.state != "unreachable");
    let asking = others.map(async |other| (other.node, cluster.status_of(MemberId(other.node)).await));
    let others = futures_util::future::join_all(asking).await;
    let has_majority =
        node.catalogue.group().barrier().await.is_ok() && node.sessions.group.consensus().barrier().await.is_ok();
    let SessionHealth { copies, shared: mut problems, own, .. } = SessionHealth::check(node, false).await;
    problems.extend(own);
    let mut repair_bytes_per_s = cluster.repair_bytes_per_s.load(Ordering::Relaxed);
    for (number, status) in others {
        let Some(status) = status else {
            nodes.iter_mut().filter(|info| info.node == number).for_each(|info| info.state = "unreachable".into());
            continue;
        };
        let rate = status.stats.and_then(|stats| stats.counters.get("kvkeep_repair_bytes_per_s").copied());
        repair_bytes_per_s += rate.unwrap_or_default();
        let of_node = |found: v1::Problem| problem(format!("node {number}: {}", found.problem), found.next_step);
        problems.extend(status.session_problems.into_iter().map(of_node));
    }
    Ok(v1::ClusterStatusReply {
        has_majority,
        copies: node.copies() as u32,
        sessions: copies.sessions,
        short_sessions: copies.short,
        unreadable_sessions: copies.unreadable,
        missing_bytes: copies.missing_bytes,
        repair_bytes_per_s,
        refusals: cluster.refusals(),
        nodes,
        problems,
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
}
