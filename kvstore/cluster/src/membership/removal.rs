//! Removes a node, unless that would cost the majority or the last copy of a session.

use std::collections::BTreeSet;
use std::time::Duration;

use kvkeep_core::catalogue::CatalogueCommand;
use kvkeep_core::session::{Session, SessionName};
use kvkeep_core::{Error, ErrorKind, MemberId, Result};

use super::{GroupMember, MemberLog, drain, has_left, is_removed, members, older_member};
use crate::peer_health::SILENT_AFTER;
use crate::sessions::{Members, ReplicaNode};

/// Time between two looks at the heartbeats, or at the raft groups.
pub(super) const POLL: Duration = Duration::from_millis(50);
/// Longest wait for nodes that are starting. It includes an election.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// A heartbeat that arrives within this time proves nothing, because it may have been on its way when its sender failed.
pub(super) const IN_FLIGHT: Duration = Duration::from_millis(500);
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
    pub needs_durability: P,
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
            if (self.needs_durability)(&name, &session) {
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
        let must_drain = !force && self.could_get_last_copy().await?;
        if must_drain {
            drain(log, node, true).await?;
        }
        let outcome = self.judge_and_commit(force).await;
        if must_drain && outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::Conflict) {
            drain(log, node, false).await?;
        }
        outcome
    }

    /// With one copy, a node could get a session just after its removal was judged harmless. A draining node cannot.
    async fn could_get_last_copy(&self) -> Result<bool> {
        if self.copies > 1 {
            return Ok(false);
        }
        self.log.catch_up().await?;
        Ok(members(self.log).get(self.node).is_some_and(|member| member.answers && member.takes_replicas()))
    }

    async fn judge_and_commit(&self, force: bool) -> Result<RemovalCost> {
        let Self { log, node, .. } = *self;
        self.wait_for_heartbeats().await;
        let mut attempts = 1;
        loop {
            log.catch_up().await?;
            if is_removed(node, &log.records()) {
                return Ok(RemovalCost::default());
            }
            let members = members(log);
            if !force && members.get(node).is_some_and(|member| member.answers) {
                self.wait_for_earlier_removals().await?;
            }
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
                other.silent_for >= SILENT_AFTER || other.silent_for + IN_FLIGHT < waited && other.is_verified()
            };
            if members(self.log).0.iter().all(|other| other.node == self.node || is_clear(other)) {
                return;
            }
            self.log.pause(POLL).await;
            waited += POLL;
        }
    }

    /// A removed node can acknowledge appends until it has left the raft groups, and their only other copy may be on the next node to go.
    async fn wait_for_earlier_removals(&self) -> Result<()> {
        let mut waited = Duration::ZERO;
        loop {
            let groups = self.log.groups().await?;
            let records = self.log.records();
            let is_leaving = |other: &MemberId| *other != self.node && is_removed(*other, &records);
            let Some(leaving) = groups.iter().flatten().map(|member| member.node).find(is_leaving) else {
                return Ok(());
            };
            if waited >= MAX_WAIT {
                let message =
                    "the node was not removed, because another removal has not ended: see `kvkeep cluster status`";
                return Err(Error::new(ErrorKind::Conflict, message).with("node", self.node).with("leaving", leaving));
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use kvkeep_core::catalogue::{CatalogueOutcome, MemberRecord};
    use kvkeep_core::session::{Declared, Replica, SessionCommand, SessionId, SessionTable};
    use kvkeep_core::{NamespaceId, TenantId, WeightsVersion};

    use super::*;
    use crate::NodeStatus;
    use crate::sessions::NamedSessions;

    /// The view of the first of three running nodes, of which the third is removed. The simulation rarely reaches these states.
    struct FrozenView {
        in_group: Vec<u64>,
        sessions: NamedSessions,
    }

    impl MemberLog for FrozenView {
        fn own(&self) -> MemberId {
            MemberId(1)
        }

        fn records(&self) -> Vec<MemberRecord> {
            Vec::from_iter((1..=3).map(|number| MemberRecord {
                id: MemberId(number),
                join_number: number,
                name: String::new(),
                address: String::new(),
                removed: number == 3,
                draining: false,
            }))
        }

        fn observe(&self, record: &MemberRecord) -> ReplicaNode {
            ReplicaNode::own(record.id, false, NodeStatus { checked: true, ..NodeStatus::default() })
        }

        async fn groups(&self) -> Result<Vec<Vec<GroupMember>>> {
            let voter = |number: &u64| GroupMember { node: MemberId(*number), votes: true, matched: 0 };
            Ok(vec![self.in_group.iter().map(voter).collect()])
        }

        fn sessions_on(&self, _: MemberId) -> NamedSessions {
            self.sessions.clone()
        }

        fn is_older(&self, _: MemberId, _: u32) -> bool {
            false
        }

        async fn catch_up(&self) -> Result<()> {
            Ok(())
        }

        async fn change(&self, _: CatalogueCommand) -> Result<CatalogueOutcome> {
            Err(Error::new(ErrorKind::Unavailable, "proposed"))
        }

        async fn commit(&self, command: &CatalogueCommand) -> Result<()> {
            self.change(command.clone()).await.map(drop)
        }

        async fn pause(&self, _: Duration) {}
    }

    fn remove_second(in_group: &[u64], sessions: NamedSessions) -> String {
        let log = &FrozenView { in_group: in_group.to_vec(), sessions };
        let removal =
            Removal { log, node: MemberId(2), copies: 2, needs_durability: |_: &SessionName, _: &Session| true };
        removal.commit(false).now_or_never().unwrap().unwrap_err().to_string()
    }

    #[test]
    fn a_running_node_is_removed_only_after_the_one_before_it_has_left() {
        assert!(remove_second(&[1, 2, 3], Vec::new()).contains("leaving=3"));
        assert!(remove_second(&[1, 2], Vec::new()).contains("proposed"));
    }

    #[test]
    fn an_incomplete_replica_is_the_last_copy_if_the_complete_one_was_removed() {
        let name = SessionName { namespace: NamespaceId(1), id: SessionId::new("chat").unwrap() };
        let open = SessionCommand::Open {
            name: name.clone(),
            tenant: TenantId(0),
            weights_version: WeightsVersion(1),
            uid: 1,
            declared: Declared::default(),
            from: None,
        };
        let mut table = SessionTable::default();
        table.apply(open, 1, 0, &mut Vec::new()).unwrap();
        let mut session = Session::clone(table.get(&name).unwrap());
        session.replicas = vec![
            Replica { node: MemberId(2), incomplete_since: 5 },
            Replica { node: MemberId(3), incomplete_since: 0 },
        ];
        assert!(remove_second(&[1, 2], vec![(name, session.into())]).contains("last_copies=1"));
    }
}
