//! The nodes of the cluster: the questions of operators, and the offers of other nodes.

mod votes;

use std::sync::Arc;

use kvkeep_core::catalogue::MemberRecord;
use kvkeep_core::{Error, ErrorKind, MemberId, Result, TenantId};
use kvkeep_proto::v1;
use kvkeep_wire::convert;
use tokio::time::Instant;

use super::ApiCall;
use super::inspect::{InspectApi, usage};
use super::members::MembersApi;
use crate::catalogue::Registry;
use crate::cluster::ClusterMember;
use crate::sessions::Sessions;
use crate::sessions::health::{SessionHealth, is_filled_by_tenants, problem};
use votes::is_present;

/// Serves the requests about the nodes of the cluster.
pub(crate) struct NodesApi {
    pub catalogue: Arc<Registry>,
    pub cluster: Option<Arc<ClusterMember>>,
    pub sessions: Arc<Sessions>,
    pub inspect_api: Arc<InspectApi>,
    pub members_api: Arc<MembersApi>,
}

/// What single nodes report, each with the number of its node.
#[derive(Default)]
struct Findings {
    problems: Vec<(u64, v1::Problem)>,
    warnings: Vec<(u64, v1::Problem)>,
}

impl NodesApi {
    /// Returns the nodes of the cluster, and asks them for their figures only on request.
    pub async fn list_nodes(&self, call: &ApiCall, request: v1::ListNodesRequest) -> Result<v1::ListNodesReply> {
        let mut nodes = self.known_nodes().await?;
        if request.with_usage {
            self.ask_nodes(call, &mut nodes).await;
        }
        Ok(v1::ListNodesReply { nodes })
    }

    /// Returns the nodes of the cluster, as this one sees them.
    async fn known_nodes(&self) -> Result<Vec<v1::NodeInfo>> {
        let Some(cluster) = &self.cluster else { return Ok(Vec::new()) };
        let is_removed = self.inspect_api.readiness.is_removed();
        let group = self.sessions.group.consensus();
        let (members, leader) = (group.members().await?, group.leader());
        let info = |record: &MemberRecord| {
            let is_this = record.id == cluster.connections.member();
            let state = match record {
                _ if record.removed || is_this && is_removed => "removed",
                _ if !is_this && !cluster.connections.answers(record.id) => "unreachable",
                _ if record.draining => "draining",
                _ => "serving",
            };
            let (zone, host) = cluster.connections.location(record.id);
            v1::NodeInfo {
                node: record.id.0,
                name: record.name.clone(),
                address: record.address.clone(),
                state: state.into(),
                silent_ms: cluster.connections.silent_for(record.id).map_or(0, convert::long_millis_to_proto),
                is_this,
                votes: votes::votes(&members, record.id.0),
                leads: leader == Some(record.id),
                zone,
                host,
                usage: None,
            }
        };
        Ok(self.catalogue.members().borrow().iter().map(info).collect())
    }

    /// Asks all present nodes at once, and fills in their usage or marks them as unreachable. Returns what only one of the
    /// other nodes knows of.
    async fn ask_nodes(&self, call: &ApiCall, nodes: &mut [v1::NodeInfo]) -> Findings {
        let mut findings = Findings::default();
        let Some(cluster) = &self.cluster else { return findings };
        // A node that hangs must not use up the time for the reply.
        let limit = call.deadline.saturating_duration_since(Instant::now()) / 3;
        let asking = nodes.iter().map(async |node| match node {
            _ if !is_present(node) => None,
            _ if node.is_this => self.inspect_api.figures(call).await.ok(),
            _ => cluster.connections.brief_status_of(MemberId(node.node), limit).await,
        });
        let statuses = futures_util::future::join_all(asking).await;
        for (node, status) in nodes.iter_mut().zip(statuses).filter(|(node, _)| is_present(node)) {
            // A node that was restored does not serve until it has heard of that.
            let Some(status) = status.filter(|status| status.state != "removed") else {
                node.state = "unreachable".into();
                continue;
            };
            node.usage = Some(usage::usage_of(&status));
            findings.problems.extend(status.session_problems.into_iter().map(|found| (node.node, found)));
            findings.warnings.extend(status.node_warnings.into_iter().map(|found| (node.node, found)));
        }
        findings
    }

    /// Returns the state of one node, which is asked for it.
    pub async fn show_node(&self, call: &ApiCall, request: v1::ShowNodeRequest) -> Result<v1::ShowNodeReply> {
        let (member, group) = (MemberId(request.node), &self.sessions.group);
        let mut nodes = self.known_nodes().await?;
        nodes.retain(|node| node.node == member.0);
        let (Some(info), Some(cluster)) = (nodes.pop(), &self.cluster) else {
            let message = "the cluster has no node with this number: `kvkeep node list` shows all of them";
            return Err(Error::new(ErrorKind::InvalidArgument, message).with("node", member));
        };
        let status = match info.is_this {
            true => Some(self.inspect_api.status(call, v1::StatusRequest::default()).await?),
            false => cluster.connections.status_of(member).await,
        };
        let (sessions, incomplete_sessions) = group.replica_counts(member);
        let only_copies = self.sessions.checks.only_copies(member);
        let removal = self.members_api.removal_cost(member).await?;
        Ok(v1::ShowNodeReply { info: Some(info), status, sessions, incomplete_sessions, only_copies, removal })
    }

    /// Returns whether the cluster keeps its promises.
    pub async fn cluster_status(&self, call: &ApiCall, _: v1::ClusterStatusRequest) -> Result<v1::ClusterStatusReply> {
        let mut nodes = self.known_nodes().await?;
        let is_removed = nodes.iter().any(|n| n.is_this && n.state == "removed");
        // A removed node cannot read the state of the sessions.
        let Some(cluster) = self.cluster.as_ref().filter(|_| !is_removed) else {
            return Ok(v1::ClusterStatusReply { nodes, ..Default::default() });
        };
        // The others refuse an outdated copy, to which that would look like a lost majority.
        cluster.check_folder()?;
        // The order matters: each node reports its lost blocks before it answers, and the barrier waits for these reports.
        let of_others = self.ask_nodes(call, &mut nodes).await;
        let has_majority =
            self.catalogue.group().barrier().await.is_ok() && self.sessions.group.consensus().barrier().await.is_ok();
        let SessionHealth { copies, shared, own, of_tenants, mut warnings, .. } =
            self.inspect_api.session_health(false).await;
        let groups = [self.catalogue.group().members().await?, self.sessions.group.consensus().members().await?];
        let mut problems = [shared, votes::removed_voters(&groups, &nodes)].concat();
        // What a tenant does to itself breaks no promise of the cluster, and must not hold up its maintenance.
        warnings.extend(of_tenants);
        for found in own {
            let list = if is_filled_by_tenants(&found) { &mut warnings } else { &mut problems };
            list.push(found);
        }
        let split_blocks = cluster.split_blocks.warning().map(|found| (cluster.connections.member().0, found));
        for (node, found) in split_blocks.into_iter().chain(of_others.warnings) {
            warnings.push(problem(format!("node {node}: {}", found.problem), found.next_step));
        }
        for (node, found) in of_others.problems {
            let list = if is_filled_by_tenants(&found) { &mut warnings } else { &mut problems };
            list.push(problem(format!("node {node}: {}", found.problem), found.next_step));
        }
        warnings.extend(self.inspect_api.clock_watch.warnings());
        // The count relies on heartbeats, so it includes the copies on a node that has only just failed.
        let has_just_failed =
            |node: &&v1::NodeInfo| node.state == "unreachable" && cluster.connections.answers(MemberId(node.node));
        let doubtful_copies = nodes.iter().filter(has_just_failed).count();
        let repair_bytes_per_s = nodes.iter().flat_map(|node| &node.usage).map(|usage| usage.repair_bytes_per_s).sum();
        Ok(v1::ClusterStatusReply {
            has_majority,
            spare_voters: groups.iter().map(|members| votes::spare_voters(members, &nodes)).min(),
            fewest_copies: copies.fewest.map(|fewest| fewest.saturating_sub(doubtful_copies) as u32),
            copies: copies.wanted as u32,
            sessions: copies.sessions,
            short_sessions: copies.short,
            unreadable_sessions: copies.unreadable,
            missing_bytes: copies.missing_bytes,
            repair_bytes_per_s,
            refusals: cluster.connections.refusals(),
            nodes,
            problems,
            warnings,
        })
    }

    /// Tests each pair of cards between this node and another one.
    pub async fn check_rdma(&self, _: &ApiCall, request: v1::CheckRdmaRequest) -> Result<v1::CheckRdmaReply> {
        let is_meant = |node: &v1::NodeInfo| node.node == request.node && !node.is_this && node.state != "removed";
        let exists = self.known_nodes().await?.iter().any(is_meant);
        let Some(cluster) = self.cluster.as_ref().filter(|_| exists) else {
            let message = "the cluster has no other node with this number: `kvkeep node list` shows all of them";
            return Err(Error::new(ErrorKind::InvalidArgument, message).with("node", request.node));
        };
        Ok(cluster.remote.links.check(MemberId(request.node)).await)
    }

    /// Copies a prefix that another node will evict, if this node accepts it.
    pub async fn copy_offered(&self, tenant: TenantId, request: v1::OfferRequest) -> Result<v1::OfferReply> {
        let Some(cluster) = &self.cluster else { return Ok(v1::OfferReply::default()) };
        cluster.spiller.copy_offered(tenant, request).await
    }
}
