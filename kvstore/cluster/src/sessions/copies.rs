//! Counts the copies of a durable append, which may be acknowledged only when enough nodes have stored it.
//!
//! [`Copies`] tracks which nodes were asked, and what they have answered.

use kvkeep_core::session::Replica;
use kvkeep_core::{Error, ErrorKind, MemberId, Result};

use super::placement::{Members, ReplicaNode};
use super::{NotStored, SessionNode};
use crate::peer_health::Patience;

/// Maximum number of nodes that are asked in one step of an append. Each can take seconds.
const MAX_ASKED: usize = 12;

/// The search of one append for its copies. It waits only briefly for a silent node, and returns to it if the others are not enough.
pub(super) struct Copies {
    members: Members,
    wanted: usize,
    accepts_fewer: bool,
    /// The nodes that have a copy.
    holders: Vec<MemberId>,
    asked: Vec<MemberId>,
    calls: usize,
    silent: Vec<MemberId>,
    refusals: Vec<(MemberId, Error)>,
}

impl Copies {
    pub(super) fn new<N: SessionNode>(node: &N) -> Self {
        let mut members = node.members();
        let wanted = node.wanted_copies();
        let accepts_fewer = node.accepts_fewer_copies();
        members.0.iter_mut().for_each(|member| member.answers &= !member.stalls);
        // The only copy must not be on a node that is about to be removed.
        let leaves = members.get(node.member()).is_none_or(|own| own.leaves && !own.status.no_disk);
        let wanted = if leaves && members.with_disks().next().is_some() { wanted.max(2) } else { wanted };
        let (holders, asked, calls, silent, refusals) = Default::default();
        Self { members, wanted, accepts_fewer, holders, asked, calls, silent, refusals }
    }

    pub(super) fn count(&self) -> usize {
        self.holders.len()
    }

    /// The fewest copies with which the append may be acknowledged.
    pub(super) fn required(&self) -> usize {
        if self.accepts_fewer { 1 } else { self.members.required_copies(self.wanted, &self.silent) }
    }

    /// Whether no other node could store a copy.
    pub(super) fn is_alone(&self) -> bool {
        self.members.0.len() == 1
    }

    /// Whether an append needs whole copies. Otherwise it is enough that one node has its new blocks.
    pub(super) fn is_strict(&self) -> bool {
        !self.is_alone() && !self.accepts_fewer
    }

    /// Whether another node is a member and answers.
    pub(super) fn answers(&self, node: MemberId) -> bool {
        self.members.get(node).is_some_and(|member| member.answers)
    }

    /// How long to wait for a node. One that does not seem to answer is asked only as a last resort.
    pub(super) fn patience(&self, node: MemberId) -> Patience {
        if self.answers(node) { Patience::Brief } else { Patience::Full }
    }

    /// Records the answer of a node, and returns it if the node has a copy.
    pub(super) fn record<T>(&mut self, node: MemberId, answer: Result<T, NotStored>) -> Option<T> {
        self.calls += 1;
        let member = self.members.0.iter_mut().find(|member| member.node == node && member.answers);
        if let (Some(member), Err(NotStored::Silent)) = (member, &answer) {
            member.answers = false;
            return None;
        }
        self.asked.push(node);
        match answer {
            Ok(answer) => {
                self.holders.push(node);
                return Some(answer);
            }
            Err(NotStored::Silent) => self.silent.push(node),
            Err(NotStored::Refused(error)) => self.refusals.push((node, error)),
        }
        None
    }

    /// The next node to ask while copies are missing. `replicas` are those of the session, which have to copy least.
    pub(super) fn next(&self, replicas: &[Replica]) -> Option<MemberId> {
        if self.count() >= self.wanted || self.calls >= MAX_ASKED {
            return None;
        }
        let replica = |node| replicas.iter().find(|replica| replica.node == node);
        let left = self.members.0.iter().filter(|member| !self.asked.contains(&member.node) && !member.status.no_disk);
        let answering =
            left.clone().filter(|member| member.answers && (!member.leaves || replica(member.node).is_some()));
        let is_complete = |member: &&ReplicaNode| replica(member.node).is_some_and(Replica::is_complete);
        let is_replica = |member: &&ReplicaNode| replica(member.node).is_some() && member.has_room();
        // Heartbeats can be late, so a node that seems to be away is asked before the append fails. So is one that is drained.
        let last_resort = || left.clone().min_by_key(|member| member.silent_for).filter(|_| !self.is_enough());
        (self.members.best(&self.holders, answering.clone().filter(is_complete)))
            .or_else(|| self.members.best(&self.holders, answering.clone().filter(is_replica)))
            .or_else(|| self.members.best(&self.holders, answering.clone()))
            .or_else(|| Some(last_resort()?.node))
    }

    /// A node whose copy would be in a further zone, or on a further host.
    pub(super) fn further_away(&self) -> Option<MemberId> {
        self.members.improvement(&self.holders, self.wanted, &self.asked).filter(|_| self.calls < MAX_ASKED)
    }

    fn is_enough(&self) -> bool {
        self.count() >= self.required()
    }

    /// Fails with `message` if there are too few copies.
    pub(super) fn check(self, message: &'static str) -> Result<()> {
        if self.is_enough() { Ok(()) } else { Err(self.error(message)) }
    }

    /// An error with the reasons of all nodes that have no copy.
    pub(super) fn error(self, message: &'static str) -> Error {
        let is_full = self.silent.is_empty()
            && !self.refusals.is_empty()
            && self.refusals.iter().all(|(_, error)| error.kind() == ErrorKind::Full);
        let silent = self.silent.iter().map(|node| format!("node {node} does not answer"));
        let causes: Vec<_> = silent.chain(self.refusals.iter().map(|(node, e)| format!("node {node}: {e}"))).collect();
        Error::new(if is_full { ErrorKind::Full } else { ErrorKind::Unavailable }, message)
            .with("copies", self.count())
            .with("required", self.required())
            .with("cause", causes.join("; "))
    }
}
