//! The members of the cluster and of its raft groups. [`super::join`] shows how a node becomes one.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::sessions::ReplicaNode;
use kvkeep_core::catalogue::{CatalogueCommand, CatalogueOutcome, MemberRecord};
use kvkeep_core::{Error, ErrorKind, MemberId, Result};
use kvkeep_proto::v1;
use kvkeep_proto::v1::node_hello::Join;
use kvkeep_raft::NodeId;
use tokio_util::sync::CancellationToken;

use super::Cluster;
use super::voters::{Candidate, next_change};
use crate::catalogue::Registry;
use crate::catalogue::consensus::ConsensusGroup;

/// A voter that sends no heartbeats for this time gives its vote to another node.
const LOST_AFTER: Duration = Duration::from_secs(10);

/// Time between two comparisons of the members.
const COMPARE_EVERY: Duration = Duration::from_millis(500);

/// Admits nodes, and keeps the raft groups as in the catalogue.
pub(crate) struct Membership {
    cluster: Arc<Cluster>,
    catalogue: Arc<Registry>,
    groups: [ConsensusGroup; 2],
}

impl Membership {
    pub(super) fn new(cluster: &Arc<Cluster>, catalogue: &Arc<Registry>, sessions: &ConsensusGroup) -> Arc<Self> {
        let groups = [catalogue.group().clone(), sessions.clone()];
        Arc::new(Self { cluster: Arc::clone(cluster), catalogue: Arc::clone(catalogue), groups })
    }

    /// Returns a node of the cluster, also a removed one.
    pub(super) fn record(&self, node: MemberId) -> Option<MemberRecord> {
        self.catalogue.member(node)
    }

    /// Whether this node is about to leave the cluster.
    pub(super) fn is_draining(&self) -> bool {
        let own = self.cluster.member();
        self.catalogue.members().borrow().iter().any(|record| record.id == own && record.draining)
    }

    /// Lets other nodes lead the raft groups, because this node stops.
    pub(crate) async fn hand_over(&self) {
        let ([catalogue, sessions], answers) = (&self.groups, |member| self.cluster.answers(member));
        tokio::join!(catalogue.hand_over(answers), sessions.hand_over(answers));
    }

    /// Adds another node to the catalogue.
    pub(super) async fn admit(&self, join_number: u64, name: &str, address: &str) -> Result<v1::NodeHelloReply> {
        let command = CatalogueCommand::AddMember { join_number, name: name.to_owned(), address: address.to_owned() };
        let CatalogueOutcome::Member(new) = self.catalogue.apply(command).await? else {
            return Err(Error::new(ErrorKind::Conflict, "the catalogue returned an unexpected outcome"));
        };
        tracing::info!(node = %new, name, address, "a node joins the cluster");
        Ok(self.welcome(new))
    }

    /// Admits a node with its number and its blocks. The cluster was recovered without it.
    pub(super) async fn readmit(&self, join: &Join, address: &str) -> Result<v1::NodeHelloReply> {
        let (sender, name) = (MemberId(join.node), &join.name);
        // If the recovered node had not heard of the sender yet, another node can have its number now.
        let known = self.catalogue.member(sender);
        let is_other = known.is_some_and(|known| known.join_number != join.join_number);
        if is_other || join.first_cluster_id != self.catalogue.first_cluster_id() {
            let message =
                "the data folder does not belong to a node of this cluster: start with an empty one and with --join";
            return Err(Error::new(ErrorKind::Denied, message).with("node", sender));
        }
        let update = CatalogueCommand::UpdateMember { member: sender, name: name.clone(), address: address.to_owned() };
        self.catalogue.apply(update).await?;
        tracing::info!(node = %sender, name, address, "a node returns to the recovered cluster");
        Ok(self.welcome(sender))
    }

    fn welcome(&self, node: MemberId) -> v1::NodeHelloReply {
        let members = self.catalogue.members().borrow().clone();
        let address = |member: &MemberRecord| v1::NodeAddress { node: member.id.0, address: member.address.clone() };
        v1::NodeHelloReply {
            node: node.0,
            cluster_id: self.cluster.identity.cluster_id(),
            nodes: members.iter().filter(|member| !member.removed).map(address).collect(),
        }
    }

    /// Keeps the connections to other nodes and the members of the raft groups as in the catalogue, until this node stops.
    pub(crate) async fn maintain_members(self: Arc<Self>, stopping: CancellationToken) {
        let mut members = self.catalogue.members();
        let (cluster, own) = (&self.cluster, self.cluster.member());
        loop {
            let records = members.borrow_and_update().clone();
            for record in records.iter().filter(|record| !record.removed) {
                cluster.set_address(record.id, &record.address);
            }
            if let Err(error) = self.update_own_record(&records).await {
                tracing::debug!(%error, "cannot store the address of this node yet");
            }
            let is_current =
                |node: &ReplicaNode| records.iter().any(|record| record.id == node.node && !record.removed);
            let current: Vec<_> =
                cluster.members(&records).0.into_iter().filter(is_current).filter_map(candidate).collect();
            for group in &self.groups {
                if let Err(error) = adjust(group, own, &current).await {
                    tracing::debug!(%error, "cannot change the members of a raft group yet");
                }
            }
            for record in records.iter().filter(|record| record.removed) {
                // A raft group may need the vote of a node for its own removal.
                if self.is_in_no_group(record.id).await {
                    cluster.forget(record.id);
                }
            }
            tokio::select! {
                () = stopping.cancelled() => return,
                _ = members.changed() => {}
                () = tokio::time::sleep(COMPARE_EVERY) => {}
            }
        }
    }

    /// Whether a node is not a member of any raft group, in the state of this node.
    pub(crate) async fn is_in_no_group(&self, node: MemberId) -> bool {
        for group in &self.groups {
            let members = group.members().await;
            if members.map_or(true, |members| members.iter().any(|member| member.node.number() == node.0)) {
                return false;
            }
        }
        true
    }

    /// Stores name and address of this node in the catalogue, if they have changed.
    async fn update_own_record(&self, records: &[MemberRecord]) -> Result<()> {
        let (member, identity) = (self.cluster.member(), &self.cluster.identity);
        let known = records.iter().find(|record| record.id == member);
        if known.is_some_and(|r| r.removed || r.name == identity.name && r.address == identity.address) {
            return Ok(());
        }
        let (name, address) = (identity.name.clone(), identity.address.clone());
        self.catalogue.apply(CatalogueCommand::UpdateMember { member, name, address }).await.map(|_| ())
    }
}

fn candidate(node: ReplicaNode) -> Option<Candidate> {
    let (is_lost, can_begin) = (node.silent_for >= LOST_AFTER, node.answers && !node.leaves);
    Some(Candidate { node: node_id(node.node)?, is_lost, can_begin, location: node.status.location })
}

fn node_id(member: MemberId) -> Option<NodeId> {
    NodeId::new(member.0).ok()
}

/// Makes the next change of the members of a group, if this node leads it.
async fn adjust(group: &ConsensusGroup, own: MemberId, nodes: &[Candidate]) -> Result<()> {
    let Some(own) = node_id(own).filter(|_| group.leads() && !nodes.is_empty()) else { return Ok(()) };
    let members = group.members().await?;
    if nodes.iter().all(|candidate| candidate.node != own) {
        // The leader was removed. It cannot remove itself.
        let successor = members.iter().find(|member| member.votes && member.node != own);
        return successor.map_or(Ok(()), |successor| group.transfer_leader(successor.node));
    }
    let Some(change) = next_change(&members, own, nodes) else { return Ok(()) };
    tracing::info!(?change, "changing the members of a raft group");
    group.change_members(change).await
}
