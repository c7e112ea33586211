//! The nodes of the cluster, for operators.

use std::time::Duration;

use kvkeep_core::catalogue::{CatalogueCommand, MemberRecord};
use kvkeep_core::{Error, ErrorKind, MemberId, Result};
use kvkeep_proto::v1;
use kvkeep_wire::convert;
use tokio::time::Instant;

use super::{Api, ApiCall};
use crate::cluster::overview;
use crate::sessions::health::only_copies;

/// Time between two checks whether a removed node still votes.
const REMOVAL_POLL: Duration = Duration::from_millis(50);

impl Api {
    /// Returns the nodes of the cluster, as this one sees them.
    pub async fn list_nodes(&self, _: &ApiCall, _: v1::ListNodesRequest) -> Result<v1::ListNodesReply> {
        let Some(cluster) = &self.node.cluster else { return Ok(v1::ListNodesReply::default()) };
        let (own, peers) = (cluster.member(), cluster.peers());
        let group = self.node.sessions.group.consensus();
        let (members, leader) = (group.members().await?, group.leader());
        let info = |record: &MemberRecord| {
            let peer = peers.iter().find(|peer| peer.id == record.id);
            let is_this = record.id == own;
            let state = match peer {
                _ if record.removed => "removed",
                _ if !is_this && peer.is_none_or(|peer| !peer.answers) => "unreachable",
                _ if record.draining => "draining",
                _ => "serving",
            };
            let (zone, host) = cluster.location(record.id);
            v1::NodeInfo {
                node: record.id.0,
                name: record.name.clone(),
                address: record.address.clone(),
                state: state.into(),
                silent_ms: peer.and_then(|peer| peer.silent_for).map_or(0, convert::long_millis_to_proto),
                is_this,
                votes: members.iter().any(|member| member.votes && member.node.number() == record.id.0),
                leads: leader == Some(record.id),
                zone,
                host,
            }
        };
        Ok(v1::ListNodesReply { nodes: self.node.catalogue.members().borrow().iter().map(info).collect() })
    }

    /// Returns the state of one node, which is asked for it.
    pub async fn show_node(&self, call: &ApiCall, request: v1::ShowNodeRequest) -> Result<v1::ShowNodeReply> {
        let (member, group) = (MemberId(request.node), &self.node.sessions.group);
        let mut nodes = self.list_nodes(call, v1::ListNodesRequest {}).await?.nodes;
        nodes.retain(|node| node.node == member.0);
        let (Some(info), Some(cluster)) = (nodes.pop(), &self.node.cluster) else {
            let message = "the cluster has no node with this number: `kvkeepctl node list` shows all of them";
            return Err(Error::new(ErrorKind::InvalidArgument, message).with("node", member));
        };
        let status = match info.is_this {
            true => Some(self.status(call, v1::StatusRequest {}).await?),
            false => cluster.status_of(member).await,
        };
        let (sessions, incomplete_sessions) = group.replica_counts(member);
        let only_copies = only_copies(&self.node, member);
        Ok(v1::ShowNodeReply { info: Some(info), status, sessions, incomplete_sessions, only_copies })
    }

    /// Returns whether the cluster keeps its promises.
    pub async fn cluster_status(&self, call: &ApiCall, _: v1::ClusterStatusRequest) -> Result<v1::ClusterStatusReply> {
        let nodes = self.list_nodes(call, v1::ListNodesRequest {}).await?.nodes;
        overview::cluster_status(&self.node, nodes).await
    }

    /// Removes a node from the cluster. Returns when the cluster does not need the vote of the node any more, so that it can stop.
    pub async fn remove_node(&self, call: &ApiCall, request: v1::RemoveNodeRequest) -> Result<v1::RemoveNodeReply> {
        let member = MemberId(request.node);
        if self.node.cluster.as_ref().is_none_or(|cluster| cluster.member() == member) {
            let message = "a server cannot remove itself: stop it, and call another node of the cluster";
            return Err(Error::new(ErrorKind::InvalidArgument, message).with("node", member));
        }
        self.node.catalogue.apply(CatalogueCommand::RemoveMember { member }).await?;
        tracing::info!(node = %member, "removed a node from the cluster");
        while !self.node.is_in_no_group(member).await {
            if Instant::now() >= call.deadline {
                let message = "the node is removed, but still votes: do not stop it yet, and repeat the command";
                return Err(Error::new(ErrorKind::Late, message).with("node", member));
            }
            tokio::time::sleep(REMOVAL_POLL).await;
        }
        Ok(v1::RemoveNodeReply {})
    }

    /// Lets other nodes take over the durable sessions of a node.
    pub async fn drain_node(&self, _: &ApiCall, request: v1::DrainNodeRequest) -> Result<v1::DrainNodeReply> {
        let member = MemberId(request.node);
        let drain = CatalogueCommand::DrainMember { member, draining: !request.cancel };
        self.node.catalogue.apply(drain).await?;
        let sessions = self.node.sessions.group.of_replica(member).await?.len() as u64;
        Ok(v1::DrainNodeReply { sessions })
    }
}
