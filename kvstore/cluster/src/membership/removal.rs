//! Removes a node, unless that would cost the majority or the last copy of a session.

use std::collections::BTreeSet;
use std::time::Duration;

use kvkeep_core::catalogue::CatalogueCommand;
use kvkeep_core::session::{Session, SessionName};
use kvkeep_core::{Error, ErrorKind, MemberId, Result};

use super::{GroupMember, MemberLog, has_left, is_removed, members, older_member};
use crate::peer_health::SILENT_AFTER;
use crate::sessions::{Members, ReplicaNode};

/// Time between two looks at the heartbeats, or at the raft groups.
const POLL: Duration = Duration::from_millis(50);
/// Longest wait for nodes that are starting. It includes an election.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// A removal is judged again if another one was faster, up to this many times.
const MAX_ATTEMPTS: usize = 8;

/// What the cluster would lose with a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemovalCost {
    /// The remaining voters that answer are no majority.
    pub majority: bool,
    /// Its sessions of which no other node that answers has a complete copy.
    pub last_copies: u64,
    /// Its other sessions that would have too few copies.
    pub short_sessions: u64,
    /// The nodes that could make up for it if they answered.
    pub absent_nodes: BTreeSet<MemberId>,
}

impl RemovalCost {
    fn add_group(&mut self, node: MemberId, group: &[GroupMember], members: &Members) {
        let voters = || group.iter().filter(|member| member.votes).filter_map(|member| members.get(member.node));
        let (answering, absent): (Vec<&ReplicaNode>, Vec<_>) =
            voters().filter(|voter| voter.node != node).partition(|voter| voter.answers);
        if voters().any(|voter| voter.node == node) && answering.len() <= absent.len() {
            self.majority = true;
            self.absent_nodes.extend(absent.iter().map(|voter| voter.node));
        }
    }

    /// An incomplete replica counts too, because it can hold the last copy of the blocks that it did not miss.
    fn add_session(&mut self, node: MemberId, session: &Session, members: &Members, copies: usize) {
        let holders: Vec<_> = session.complete_replicas().filter_map(|holder| members.get(holder)).collect();
        let others = || holders.iter().filter(|holder| holder.node != node);
        match others().filter(|holder| holder.is_verified()).count() {
            0 => {
                self.last_copies += 1;
                self.absent_nodes.extend(others().map(|holder| holder.node));
            }
            left => self.short_sessions += u64::from(left < copies),
        }
    }

    fn check(&self, node: MemberId) -> Result<()> {
        if !self.majority && self.last_copies == 0 {
            return Ok(());
        }
        let message = "the node was not removed, because the others that answer lack a majority or a copy of its sessions: start \
                       the absent nodes, or drain this one. --force accepts the loss";
        let absent: Vec<_> = self.absent_nodes.iter().map(MemberId::to_string).collect();
        Err(Error::new(ErrorKind::Conflict, message)
            .with("node", node)
            .with("loses_majority", self.majority)
            .with("last_copies", self.last_copies)
            .with("absent_nodes", absent.join(",")))
    }
}

/// The removal of one node, as another one judges it.
pub struct Removal<'a, L, P> {
    /// The judging node.
    pub log: &'a L,
    /// The node to remove.
    pub node: MemberId,
    /// `cluster.copies`.
    pub copies: usize,
    /// Whether a session has blocks or token ids that must be on disks.
    pub has_promise: P,
}

impl<L: MemberLog, P: Fn(&SessionName, &Session) -> bool + Sync> Removal<'_, L, P> {
    /// The cost by the last heartbeats and the state of this node. It needs no majority.
    ///
    /// # Errors
    /// Errors of the raft groups.
    pub async fn cost(&self) -> Result<RemovalCost> {
        self.cost_among(&members(self.log)).await
    }

    async fn cost_among(&self, members: &Members) -> Result<RemovalCost> {
        let mut cost = RemovalCost::default();
        for group in self.log.groups().await? {
            cost.add_group(self.node, &group, members);
        }
        for (name, session) in self.log.sessions_on(self.node) {
            if (self.has_promise)(&name, &session) {
                cost.add_session(self.node, &session, members, self.copies);
            }
        }
        Ok(cost)
    }

    /// Removes the node from the catalogue, and returns what that has cost.
    ///
    /// # Errors
    /// `Conflict` if it needs `force`; errors of the catalogue.
    pub async fn commit(&self, force: bool) -> Result<RemovalCost> {
        let Self { log, node, .. } = *self;
        if node == log.own() {
            let message = "a server cannot remove itself: stop it, and call another node of the cluster";
            return Err(Error::new(ErrorKind::InvalidArgument, message).with("node", node));
        }
        self.wait_for_heartbeats().await;
        let mut attempts = 1;
        loop {
            log.catch_up().await?;
            if is_removed(node, &log.records()) {
                return Ok(RemovalCost::default());
            }
            let members = members(log);
            let cost = self.cost_among(&members).await?;
            if !force {
                cost.check(node)?;
            }
            let needed = members.0.iter().filter(|member| member.answers).map(|member| member.node).collect();
            let command = match force || older_member(log).is_some() {
                true => CatalogueCommand::RemoveMember { member: node },
                false => CatalogueCommand::RemoveSpareMember { member: node, needed },
            };
            match log.change(command).await {
                Err(error) if error.kind() == ErrorKind::Conflict && attempts < MAX_ATTEMPTS => attempts += 1,
                outcome => return outcome.map(|_| cost),
            }
        }
    }

    /// Waits until each remaining node has sent another heartbeat or counts as silent. One may have failed a moment ago, or may
    /// have just started and not have checked its copies yet.
    async fn wait_for_heartbeats(&self) {
        let mut waited = Duration::ZERO;
        while waited < MAX_WAIT {
            let is_clear = |other: &ReplicaNode| {
                other.silent_for >= SILENT_AFTER || other.silent_for < waited && other.is_verified()
            };
            if members(self.log).0.iter().all(|other| other.node == self.node || is_clear(other)) {
                return;
            }
            self.log.pause(POLL).await;
            waited += POLL;
        }
    }

    /// Waits until the cluster does not need the vote of the node any more, so that it can stop. The caller sets a deadline.
    ///
    /// # Errors
    /// `Conflict` if it was restored meanwhile; errors of the raft groups.
    pub async fn wait_until_left(&self) -> Result<()> {
        loop {
            let groups = self.log.groups().await?;
            let records = self.log.records();
            if has_left(self.node, &records, &groups) {
                return Ok(());
            }
            if !is_removed(self.node, &records) {
                return Err(
                    Error::new(ErrorKind::Conflict, "the node was restored during its removal").with("node", self.node)
                );
            }
            self.log.pause(POLL).await;
        }
    }
}
