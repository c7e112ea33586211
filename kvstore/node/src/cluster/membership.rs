//! The members of the cluster and of its raft groups. [`super::join`] shows how a node becomes one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvkeep_cluster::membership::voters::next_change;
use kvkeep_cluster::membership::{self, GroupMember, MemberLog, has_left, is_removed};
use kvkeep_cluster::sessions::{NamedSessions, ReplicaNode};
use kvkeep_core::catalogue::{CatalogueCommand, CatalogueOutcome, MemberRecord};
use kvkeep_core::session::SessionTable;
use kvkeep_core::{Error, ErrorKind, MemberId, Result};
use kvkeep_proto::v1;
use kvkeep_proto::v1::node_hello::Join;
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

use super::{Cluster, raft_members};
use crate::catalogue::Registry;
use crate::catalogue::consensus::{ConsensusGroup, raft_error};

/// Time between two comparisons of the members.
const COMPARE_EVERY: Duration = Duration::from_millis(500);

/// Admits nodes, and keeps the raft groups as in the catalogue. [`kvkeep_cluster::membership`] decides.
pub(crate) struct Membership {
    pub(super) cluster: Arc<Cluster>,
    pub(super) catalogue: Arc<Registry>,
    /// The raft groups of the catalogue and of the sessions.
    pub(super) groups: [ConsensusGroup; 2],
    pub(super) sessions: Arc<RwLock<SessionTable>>,
    /// `cluster.replace_after_ms`.
    pub(super) gone_after: Duration,
}

impl Membership {
    /// Whether the connections of a node are refused. `its_index`: the last change of the catalogue that it has applied. If this
    /// node lacks that change, the other one may have been restored, and may even be the leader from which this one would learn so.
    pub(super) async fn refuses(&self, node: MemberId, its_index: u64) -> bool {
        let may_refuse =
            its_index <= self.catalogue.group().applied() && is_removed(node, &self.catalogue.members().borrow());
        may_refuse && self.groups().await.is_ok_and(|groups| has_left(node, &self.records(), &groups))
    }

    /// Whether this node is about to leave the cluster.
    pub(super) fn is_draining(&self) -> bool {
        let own = self.cluster.member();
        self.catalogue.members().borrow().iter().any(|record| record.id == own && record.draining)
    }

    /// Lets other nodes lead the raft groups, because this node stops.
    pub(crate) async fn hand_over(&self) {
        let [catalogue, sessions] = &self.groups;
        let answers = |member| self.cluster.answers(member);
        tokio::join!(catalogue.hand_over(answers), sessions.hand_over(answers));
    }

    /// Adds another node to the catalogue.
    pub(super) async fn admit(&self, join_number: u64, name: &str, address: &str) -> Result<v1::NodeHelloReply> {
        let new = membership::admit(self, join_number, name, address, self.gone_after).await?;
        tracing::info!(node = %new, name, address, "a node joins the cluster");
        Ok(self.welcome(new))
    }

    /// Admits a node with its number and its blocks. The cluster was recovered without it.
    pub(super) async fn readmit(&self, join: &Join, address: &str) -> Result<v1::NodeHelloReply> {
        let sender = MemberId(join.node);
        let name = &join.name;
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
            ..Default::default()
        }
    }

    /// Keeps the connections to other nodes and the members of the raft groups as in the catalogue, until this node stops.
    pub(crate) async fn maintain_members(self: Arc<Self>, stopping: CancellationToken) {
        let mut members = self.catalogue.members();
        while !stopping.is_cancelled() {
            let records = members.borrow_and_update().clone();
            self.update_connections(&records).await;
            if let Err(error) = self.update_own_record(&records).await {
                tracing::debug!(%error, "cannot store the address of this node yet");
            }
            let mut has_changed = false;
            for group in self.groups.iter().filter(|group| group.leads()) {
                match self.adjust(group).await {
                    Ok(changed) => has_changed |= changed,
                    Err(error) => tracing::debug!(%error, "cannot change the members of a raft group yet"),
                }
            }
            if !has_changed {
                stopping.run_until_cancelled(tokio::time::timeout(COMPARE_EVERY, members.changed())).await;
            }
        }
    }

    async fn update_connections(&self, records: &[MemberRecord]) {
        let cluster = &self.cluster;
        cluster.identity.catalogue_index.store(self.catalogue.group().applied(), Ordering::Relaxed);
        // A removed node can still vote.
        let has_removed = records.iter().any(|record| record.removed);
        let groups = if has_removed { self.groups().await.unwrap_or_default() } else { Vec::new() };
        for record in records.iter().filter(|record| !record.removed || !has_left(record.id, records, &groups)) {
            cluster.set_address(record.id, &record.address);
        }
        let removed: Vec<_> =
            cluster.nodes.read().values().filter(|node| is_removed(node.id, records)).cloned().collect();
        for node in removed {
            if self.refuses(node.id, node.catalogue_index.load(Ordering::Relaxed)).await {
                cluster.forget(node.id);
            }
        }
        let connected: Vec<_> = cluster.nodes.read().keys().copied().collect();
        cluster.identity.witness.retain(|node| connected.contains(&node) || !is_removed(node, records));
    }

    /// Makes the next change of a group that this node leads. Returns whether its members have changed.
    async fn adjust(&self, group: &ConsensusGroup) -> Result<bool> {
        let members = raft_members::from_raft(group.members().await?);
        let [catalogue, sessions] = &self.groups;
        let readers = match group.handle().id() == catalogue.handle().id() {
            true => raft_members::from_raft(sessions.members().await?),
            false => Vec::new(),
        };
        let Some(change) = next_change(self, &members, &readers, self.cluster.identity.has_restarted) else {
            return Ok(false);
        };
        tracing::info!(?change, "changing the members of a raft group");
        raft_members::change(group.handle(), change).await.map_err(|error| raft_error(&error))
    }

    /// Stores name and address of this node in the catalogue, if they have changed.
    async fn update_own_record(&self, records: &[MemberRecord]) -> Result<()> {
        let member = self.cluster.member();
        let identity = &self.cluster.identity;
        let known = records.iter().find(|record| record.id == member);
        if known.is_some_and(|r| r.removed || r.name == identity.name && r.address == identity.address) {
            return Ok(());
        }
        let name = identity.name.clone();
        let address = identity.address.clone();
        self.catalogue.apply(CatalogueCommand::UpdateMember { member, name, address }).await.map(|_| ())
    }

    /// Whether this node had no raft log at its start.
    pub(crate) fn is_new(&self) -> bool {
        !self.cluster.identity.has_restarted
    }
}

impl MemberLog for Membership {
    fn own(&self) -> MemberId {
        self.cluster.member()
    }

    fn records(&self) -> Vec<MemberRecord> {
        self.catalogue.members().borrow().clone()
    }

    fn observe(&self, record: &MemberRecord) -> ReplicaNode {
        let now = self.cluster.now();
        if record.id == self.own() {
            let mut status = *self.cluster.status.lock();
            status.uptime = Some(now);
            return ReplicaNode::own(record.id, record.draining, status);
        }
        let node = self.cluster.node(record.id);
        let health = node.as_ref().map(|node| *node.health.lock()).unwrap_or_default();
        let mut seen = ReplicaNode::other(record.id, record.draining, &health, now);
        // A node that has just joined has not been silent since the start of this one.
        seen.silent_for = seen.silent_for.min(node.map_or(Duration::ZERO, |node| node.known_since.elapsed()));
        seen
    }

    async fn groups(&self) -> Result<Vec<Vec<GroupMember>>> {
        let members = futures_util::future::try_join_all(self.groups.each_ref().map(ConsensusGroup::members)).await?;
        Ok(members.into_iter().map(raft_members::from_raft).collect())
    }

    fn sessions_on(&self, node: MemberId) -> NamedSessions {
        self.sessions.read().of_replica(node)
    }

    fn is_older(&self, node: MemberId, version: u32) -> bool {
        let heard = self.cluster.node(node).filter(|_| self.cluster.silent_for(node).is_some());
        heard.is_some_and(|node| node.catalogue_version.load(Ordering::Relaxed) < version)
    }

    async fn catch_up(&self) -> Result<()> {
        let [catalogue, sessions] = &self.groups;
        catalogue.barrier().await?;
        sessions.barrier().await
    }

    async fn change(&self, command: CatalogueCommand) -> Result<CatalogueOutcome> {
        self.catalogue.apply(command).await
    }

    async fn commit(&self, command: &CatalogueCommand) -> Result<()> {
        self.catalogue.propose(command).await.map(drop)
    }

    async fn pause(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }
}
