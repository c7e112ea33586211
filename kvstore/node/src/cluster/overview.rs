//! The state of the other nodes, for operators.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::{Patience, SILENT_AFTER};
use kvkeep_core::MemberId;
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;

use super::{Cluster, RemoteNode};

/// Longest time for another node to send its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that this one has refused tries again within this time.
const REFUSED_RETRY: Duration = Duration::from_secs(15);
/// Part of the reason with which nodes of all releases refuse a removed one.
const REMOVED: &str = "was removed from the cluster";

impl Cluster {
    /// Whether other nodes refuse this one because it was removed. Nothing else tells a node that was away at that time. `leader` is
    /// that of the catalogue.
    pub(crate) fn is_refused_as_removed(&self, leader: Option<MemberId>) -> bool {
        let is_accepted = leader.is_some_and(|leader| leader == self.member() || self.answers(leader));
        self.nodes.read().values().any(|node| {
            let mut refusal = node.refusal.lock();
            // The leader knows better than a node that has missed the restoration, or has stopped before it. Such a refusal is
            // dropped, because it would count again during each election.
            refusal.take_if(|reason| is_accepted && reason.contains(REMOVED));
            refusal.as_ref().is_some_and(|reason| reason.contains(REMOVED))
        })
    }

    /// Asks another node for its status. `None`: it does not answer.
    pub(crate) async fn status_of(&self, member: MemberId) -> Option<v1::StatusReply> {
        self.ask_status(member, v1::StatusRequest::default(), STATUS_TIMEOUT).await
    }

    /// Asks another node for its brief status, and waits for at most `limit`.
    pub(crate) async fn brief_status_of(&self, member: MemberId, limit: Duration) -> Option<v1::StatusReply> {
        self.ask_status(member, v1::StatusRequest { brief: true }, limit.min(STATUS_TIMEOUT)).await
    }

    async fn ask_status(
        &self,
        member: MemberId,
        request: v1::StatusRequest,
        limit: Duration,
    ) -> Option<v1::StatusReply> {
        let node = self.node(member)?;
        let asking = node.call(self, kvkeep_core::TenantId(0), Message::Status(request), Patience::Full);
        match tokio::time::timeout(limit, asking).await {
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
                Some(_) if health.is_cut_off() && self.identity.witness.follows(node.id).is_some() => {
                    Some(format!("its heartbeats arrive, but this node cannot connect to {}", node.address()))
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
