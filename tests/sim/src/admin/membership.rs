//! Runs the product's decisions about members on a simulated node, as `kvstore/node/src/cluster/membership.rs` does on a server.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::membership::voters::{GroupChange, LOST_AFTER, next_change};
use kvkeep_cluster::membership::{GroupMember, MemberLog, has_left, is_removed};
use kvkeep_cluster::sessions::{Members, NamedSessions, ReplicaNode};
use kvkeep_core::catalogue::{Catalogue, CatalogueCommand, CatalogueOutcome, MemberRecord};
use kvkeep_core::session::SessionTable;
use kvkeep_core::{MemberId, Result};
use kvkeep_raft::MultiRaft;
use parking_lot::{Mutex, RwLock};

use super::catalogue::{self, MemberMachine};
use crate::consensus::SimGroup;
use crate::network::Cluster;
use crate::peers::Peers;
use crate::{Bug, raft_members};

const COMPARE_EVERY: Duration = Duration::from_millis(500);

pub struct SimMembership {
    /// The raft groups of the catalogue and of the sessions.
    pub groups: [SimGroup; 2],
    cluster: Arc<Cluster>,
    catalogue: Arc<RwLock<Catalogue>>,
    sessions: Arc<RwLock<SessionTable>>,
    peers: Arc<Peers>,
    /// The nodes that had left at the last comparison.
    left: Mutex<Vec<MemberId>>,
    /// When this node has last found itself the only member.
    alone_at: Mutex<Option<Duration>>,
}

impl SimMembership {
    pub fn start(
        cluster: &Arc<Cluster>,
        engine: &mut MultiRaft,
        session_group: &SimGroup,
        sessions: &Arc<RwLock<SessionTable>>,
        peers: &Arc<Peers>,
    ) -> Arc<Self> {
        let catalogue = Arc::new(RwLock::new(catalogue::with_members(Vec::new())));
        let machine = MemberMachine { cluster: Arc::clone(cluster), catalogue: Arc::clone(&catalogue) };
        let handle = engine.open(catalogue::group_id(), Box::new(machine)).expect("the group can be opened");
        let membership = Arc::new(Self {
            groups: [SimGroup { handle, ..session_group.clone() }, session_group.clone()],
            cluster: Arc::clone(cluster),
            catalogue,
            sessions: Arc::clone(sessions),
            peers: Arc::clone(peers),
            left: Mutex::default(),
            alone_at: Mutex::default(),
        });
        cluster.world.spawn(Some(peers.host.process), Arc::clone(&membership).maintain());
        membership
    }

    /// Whether this node has its first state.
    pub fn is_open(&self) -> bool {
        self.groups.iter().all(|group| group.handle.applied() > 0)
    }

    /// Clients leave a removed node, though not at once.
    pub fn takes_clients(&self) -> bool {
        self.is_open() && (!is_removed(self.own(), &self.records()) || self.cluster.world.chance(20))
    }

    /// Whether a node had left at the last comparison.
    pub fn has_left(&self, node: MemberId) -> bool {
        self.left.lock().contains(&node)
    }

    pub fn refuses(&self, other: &Self) -> bool {
        self.has_left(other.own()) && other.groups[0].handle.applied() <= self.groups[0].handle.applied()
    }

    /// The members for the placement of sessions, in random order.
    pub fn members(&self) -> Members {
        let catalogue = self.catalogue.read();
        let others = catalogue.members().filter(|record| !record.removed && record.id != self.own());
        let mut members: Vec<_> = others.map(|record| self.peers.observe(record.id, record.draining)).collect();
        members.push(
            self.peers.observe(self.own(), catalogue.member(self.own()).is_some_and(|own| own.draining || own.removed)),
        );
        if members.len() == 1 {
            *self.alone_at.lock() = Some(self.cluster.world.now());
        }
        self.cluster.world.shuffle(&mut members);
        Members(members)
    }

    /// Whether this node has found itself the only member at this time or later.
    pub fn was_alone_since(&self, time: Duration) -> bool {
        self.members().0.len() == 1 || *self.alone_at.lock() >= Some(time)
    }

    async fn maintain(self: Arc<Self>) {
        let has_restarted = super::roster(&self.cluster).has_stopped_since(self.own(), Duration::ZERO);
        while let Ok(groups) = self.groups().await {
            let records = self.records();
            *self.left.lock() =
                records.iter().map(|record| record.id).filter(|node| has_left(*node, &records, &groups)).collect();
            let mut has_changed = false;
            for group in self.groups.iter().filter(|group| group.handle.leads() && self.is_open()) {
                let Ok(members) = group.members().await.map(raft_members::from_raft) else { continue };
                let is_catalogue = group.handle.id() == self.groups[0].handle.id();
                let readers = if is_catalogue { &groups[1][..] } else { &[] };
                let change = match self.cluster.bug {
                    Some(Bug::HastyVotes) => self.hasty_change(&members, has_restarted),
                    _ => next_change(&*self, &members, readers, has_restarted),
                };
                let Some(change) = change else { continue };
                self.cluster.world.log(|| format!("node {} proposes {change:?} in {:?}", self.own(), group.handle));
                group.events.set();
                has_changed |= raft_members::change(&group.handle, change).await.unwrap_or(false);
            }
            if !has_changed {
                self.pause(COMPARE_EVERY).await;
            }
        }
    }

    /// The choice of voters with [`Bug::HastyVotes`]. Nodes join and leave as in the product.
    fn hasty_change(&self, group: &[GroupMember], has_restarted: bool) -> Option<GroupChange> {
        let votes = |node| group.iter().any(|member| member.node == node && member.votes);
        let members = self.members();
        match next_change(self, group, &[], has_restarted) {
            Some(GroupChange::AddLearner(node) | GroupChange::MoveVote { from: node, .. })
                if votes(node) && members.get(node).is_some() => {}
            Some(GroupChange::AddVoter(_)) | None => {}
            change => return change,
        }
        let is_lost = |member: &ReplicaNode| member.silent_for >= LOST_AFTER;
        let wanted = if members.0.iter().filter(|member| !is_lost(member)).count() >= 5 { 5 } else { 3 };
        let voters: Vec<_> = members.0.iter().filter(|member| votes(member.node)).collect();
        let worst =
            voters.iter().filter(|voter| voter.node != self.own()).max_by_key(|voter| (is_lost(voter), voter.node));
        if voters.len() > wanted {
            return Some(GroupChange::AddLearner(worst?.node));
        }
        let new = group
            .iter()
            .find(|new| !new.votes && new.matched > 0 && members.get(new.node).is_some_and(|new| new.answers))?;
        (voters.len() < wanted || is_lost(worst?)).then_some(GroupChange::AddVoter(new.node))
    }
}

impl MemberLog for SimMembership {
    fn own(&self) -> MemberId {
        MemberId(self.groups[0].handle.node().number())
    }

    fn records(&self) -> Vec<MemberRecord> {
        self.catalogue.read().members().cloned().collect()
    }

    fn observe(&self, record: &MemberRecord) -> ReplicaNode {
        let mut seen = self.peers.observe(record.id, record.draining);
        // A node that has just joined has not been silent since the start of this one.
        if let Some(server) = &self.peers.host.server {
            let known_for = server.connections.known_since(record.id).map(|since| server.now() - since);
            seen.silent_for = seen.silent_for.min(known_for.unwrap_or_default());
        }
        // A node that has hardly run stays dead, so that this bug does not also give it a vote.
        if self.cluster.bug == Some(Bug::CountDead) && seen.status.uptime > Some(super::POD_LIFE) {
            seen.answers = true;
        }
        seen
    }

    async fn groups(&self) -> Result<Vec<Vec<GroupMember>>> {
        let [catalogue, sessions] = &self.groups;
        Ok([catalogue.members().await?, sessions.members().await?].map(raft_members::from_raft).into())
    }

    fn sessions_on(&self, node: MemberId) -> NamedSessions {
        self.sessions.read().of_replica(node)
    }

    fn is_older(&self, _: MemberId, _: u32) -> bool {
        false
    }

    async fn catch_up(&self) -> Result<()> {
        self.groups[0].barrier().await?;
        self.groups[1].barrier().await
    }

    async fn change(&self, mut command: CatalogueCommand) -> Result<CatalogueOutcome> {
        if let CatalogueCommand::RemoveSpareMember { member, needed } = &mut command {
            // The heartbeats on which the decision rests are at most this old.
            let judged = self.cluster.world.now().saturating_sub(kvkeep_cluster::SILENT_AFTER);
            super::roster(&self.cluster).removals.entry(*member).or_insert(judged);
            if self.cluster.bug == Some(Bug::RacingRemovals) {
                needed.clear();
            }
        }
        let known = self.catalogue.read().answer(&command)?;
        match known {
            Some(outcome) => Ok(outcome),
            None => self.groups[0].change(serde_json::to_vec(&command).expect("a command becomes JSON")).await,
        }
    }

    async fn commit(&self, command: &CatalogueCommand) -> Result<()> {
        let command = serde_json::to_vec(command).expect("a command becomes JSON");
        match self.groups[0].change::<CatalogueOutcome>(command).await {
            Err(error) if error.kind() == kvkeep_core::ErrorKind::UnknownNamespace => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    async fn pause(&self, time: Duration) {
        self.cluster.world.sleep(time).await;
    }
}
