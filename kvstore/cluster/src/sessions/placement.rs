//! Decides which nodes store a session: enough of them, with free space, and in different zones and on different hosts wherever
//! the members allow it.

use std::time::Duration;

use kvkeep_core::MemberId;
use kvkeep_core::session::Replica;

use crate::peer_health::{NodeStatus, PeerHealth};

/// A new replica goes to the node with the most free space among this many equally suitable ones. If it always went to the emptiest
/// of all, that node would get every new session.
const MAX_CANDIDATES: usize = 3;
const MAX_PROBATION: Duration = Duration::from_secs(60);

/// The time for which a node must have run before others rely on it, because it may be a pod in a crash loop. It is at most a quarter of
/// their own uptime, so that nodes that start together need not wait.
pub(crate) fn probation<'a>(others: impl Iterator<Item = &'a ReplicaNode>) -> Duration {
    (others.filter_map(|other| other.status.uptime).max().unwrap_or_default() / 4).min(MAX_PROBATION)
}

/// A member of the cluster, as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaNode {
    /// Its number.
    pub node: MemberId,
    /// The node is to be removed, so other nodes take over its replicas.
    pub leaves: bool,
    /// The node runs and can be reached.
    pub answers: bool,
    /// See [`PeerHealth::stall`].
    pub stalls: bool,
    /// See [`PeerHealth::is_cut_off`].
    pub is_cut_off: bool,
    /// Time since its last heartbeat.
    pub silent_for: Duration,
    /// What it has last said about itself.
    pub status: NodeStatus,
}

impl ReplicaNode {
    /// This node.
    pub fn own(node: MemberId, leaves: bool, status: NodeStatus) -> Self {
        Self { node, leaves, answers: true, stalls: false, is_cut_off: false, silent_for: Duration::ZERO, status }
    }

    /// Another node. `now` is the time since the start of this one, for which a node that was never heard counts as silent.
    pub fn other(node: MemberId, leaves: bool, health: &PeerHealth, now: Duration) -> Self {
        let silent_for = health.silent_for(now).unwrap_or(now);
        Self {
            node,
            leaves,
            answers: health.answers(now),
            stalls: health.stalls(),
            is_cut_off: health.is_cut_off(),
            silent_for,
            status: health.status(),
        }
    }

    /// Whether it answers and has reported all durable blocks that it has lost.
    pub fn is_verified(&self) -> bool {
        self.answers && self.status.checked
    }

    /// Whether it has run for this time, or does not report its uptime.
    pub(crate) fn has_run_for(&self, time: Duration) -> bool {
        self.status.uptime.is_none_or(|uptime| uptime >= time)
    }

    /// Whether it has a disk and stays in the cluster.
    pub fn takes_replicas(&self) -> bool {
        !self.leaves && !self.status.no_disk
    }

    /// Whether it has free space for further sessions.
    pub fn has_room(&self) -> bool {
        self.status.free_bytes > 0
    }
}

/// The members of the cluster at one moment, including this node. Their order is random, and breaks ties.
#[derive(Clone, Debug)]
pub struct Members(pub Vec<ReplicaNode>);

impl Members {
    /// A member. `None`: the node was removed.
    pub fn get(&self, node: MemberId) -> Option<&ReplicaNode> {
        self.0.iter().find(|member| member.node == node)
    }

    /// Whether a node answers and has reported all durable blocks that it has lost.
    pub fn is_verified(&self, node: MemberId) -> bool {
        self.get(node).is_some_and(ReplicaNode::is_verified)
    }

    /// The members that have a disk and stay in the cluster.
    pub fn with_disks(&self) -> impl Iterator<Item = &ReplicaNode> {
        self.0.iter().filter(|member| member.takes_replicas())
    }

    /// The lowest `cluster.copies` of all members. `own` is that of this node.
    pub fn lowest_copies(&self, own: usize) -> usize {
        let settings = self.0.iter().map(|member| member.status.copies as usize);
        settings.filter(|copies| *copies != 0).fold(own, usize::min)
    }

    /// The fewest copies with which an append is acknowledged: `wanted` if that many nodes answer, and never just one if a second
    /// member has a disk. `silent` are nodes that have not answered a call, whatever their heartbeats say.
    pub fn required_copies(&self, wanted: usize, silent: &[MemberId]) -> usize {
        let answering = self.with_disks().filter(|member| member.answers && !silent.contains(&member.node)).count();
        let disks = self.0.iter().filter(|member| !member.status.no_disk).count();
        wanted.min(answering.max(disks.min(2))).max(1)
    }

    /// Whether `node` is in another zone, and on another host, than all of `others`. Greater is safer.
    pub fn distance(&self, node: MemberId, others: &[MemberId]) -> (bool, bool) {
        let location = |node| self.get(node).map(|member| member.status.location).unwrap_or_default();
        let own = location(node);
        let others = || others.iter().map(|other| location(*other));
        (!others().any(|other| own.shares_zone(other)), !others().any(|other| own.shares_host(other)))
    }

    /// The best one of `candidates` for a copy beside those on `holders`.
    pub fn best<'a>(
        &self,
        holders: &[MemberId],
        candidates: impl Iterator<Item = &'a ReplicaNode> + Clone,
    ) -> Option<MemberId> {
        let probation = probation(self.0.iter());
        let rank = |member: &ReplicaNode| {
            (member.has_room(), self.distance(member.node, holders), member.has_run_for(probation))
        };
        let highest = candidates.clone().map(rank).max()?;
        let best = candidates.filter(|member| rank(member) == highest).take(MAX_CANDIDATES);
        best.max_by_key(|member| member.status.free_bytes).map(|member| member.node)
    }

    /// A node with which `copies` copies would be more, or further apart, than those on `holders`. It is none of `excluded`.
    pub fn improvement(&self, holders: &[MemberId], copies: usize, excluded: &[MemberId]) -> Option<MemberId> {
        let firsts = (0..holders.len()).map(|at| self.distance(holders[at], &holders[..at]));
        let (zones, hosts) = firsts.fold((0, 0), |(z, h), (zone, host)| (z + usize::from(zone), h + usize::from(host)));
        let improves = |member: &&ReplicaNode| {
            let (zone, host) = self.distance(member.node, holders);
            holders.len() < copies || zone && zones < copies || host && hosts < copies
        };
        let available = |member: &&ReplicaNode| {
            member.takes_replicas() && member.answers && member.has_room() && !excluded.contains(&member.node)
        };
        self.best(holders, self.0.iter().filter(available).filter(improves))
    }

    /// Whether a replica is complete, or has the space to become so.
    pub fn can_complete(&self, replica: &Replica) -> bool {
        replica.is_complete() || self.get(replica.node).is_none_or(|member| member.has_room() || !member.answers)
    }

    /// The replicas of a session that it keeps for good, at most `copies`. Further ones are temporary. Of equally suitable
    /// replicas the first ones are kept, so that all nodes choose the same.
    pub fn kept(&self, replicas: &[Replica], copies: usize, is_lost: impl Fn(MemberId) -> bool) -> Vec<Replica> {
        let mut left: Vec<Replica> = replicas.iter().copied().filter(|replica| !is_lost(replica.node)).collect();
        let mut kept = Vec::new();
        let mut nodes = Vec::new();
        while kept.len() < copies {
            let rank = |replica: &Replica| (self.can_complete(replica), self.distance(replica.node, &nodes));
            let Some(at) = (0..left.len()).rev().max_by_key(|at| rank(&left[*at])) else { break };
            nodes.push(left[at].node);
            kept.push(left.remove(at));
        }
        kept
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::peer_health::Location;

    /// Healthy members with the numbers 1, 2, ..., each given as `zone/host`.
    pub(crate) fn members(locations: &[&str]) -> Members {
        let member = |(node, location): (u64, &&str)| {
            let (zone, host) = location.split_once('/').unwrap();
            let location = Location::new(zone, host);
            let status = NodeStatus { free_bytes: 100, checked: true, location, ..NodeStatus::default() };
            ReplicaNode::own(MemberId(node), false, status)
        };
        Members((1..).zip(locations).map(member).collect())
    }

    fn nodes(numbers: &[u64]) -> Vec<MemberId> {
        numbers.iter().copied().map(MemberId).collect()
    }

    #[test]
    fn a_node_that_has_just_started_gets_a_copy_only_if_no_other_is_as_suitable() {
        let mut all = members(&["/a", "/b", "/c"]);
        all.0[1].status.uptime = Some(Duration::from_secs(3600));
        all.0[2].status.free_bytes = u64::MAX;
        for (seconds, best) in [(59, 2), (60, 3)] {
            all.0[2].status.uptime = Some(Duration::from_secs(seconds));
            assert_eq!(all.best(&[MemberId(1)], all.0[1..].iter()), Some(MemberId(best)));
            assert_eq!(all.best(&[MemberId(1)], all.0[2..].iter()), Some(MemberId(3)));
        }
    }

    #[test]
    fn one_copy_is_enough_only_if_no_second_member_has_a_disk() {
        let mut three = members(&["/a", "/b", "/c"]);
        assert_eq!([1, 2, 3].map(|wanted| three.required_copies(wanted, &[])), [1, 2, 3]);
        assert_eq!(three.required_copies(3, &nodes(&[3])), 2);
        (three.0[1].answers, three.0[2].answers) = (false, false);
        assert_eq!([1, 2, 3].map(|wanted| three.required_copies(wanted, &[])), [1, 2, 2]);
        (three.0[1].status.no_disk, three.0[2].leaves) = (true, true);
        assert_eq!(three.required_copies(2, &[]), 2, "a drained node has a disk, too");
        three.0[2].status.no_disk = true;
        assert_eq!(three.required_copies(2, &[]), 1);
    }

    #[test]
    fn another_zone_is_better_than_another_host_and_both_than_free_space() {
        let mut all = members(&["x/a", "x/a", "x/b", "y/c"]);
        (all.0[1].status.free_bytes, all.0[2].status.free_bytes) = (1000, 500);
        let next =
            |holders: &[u64], excluded: &[u64]| all.improvement(&nodes(holders), 2, &nodes(excluded)).map(|n| n.0);
        assert_eq!(next(&[1], &[1]), Some(4));
        assert_eq!(next(&[1], &[1, 4]), Some(3));
        assert_eq!(next(&[1], &[1, 3, 4]), Some(2));
        assert_eq!(next(&[1, 2], &[1, 2, 4]), Some(3), "two copies on one host are not enough");
        assert_eq!(next(&[1, 3], &[1, 3, 4]), None);
        assert_eq!(next(&[1, 4], &[1, 4]), None);
    }

    #[test]
    fn the_kept_replicas_are_far_apart_and_can_become_complete() {
        let mut all = members(&["x/a", "x/a", "y/b"]);
        let replicas = [1, 2, 3].map(|node| Replica { node: MemberId(node), incomplete_since: node - 1 });
        let kept = |all: &Members| all.kept(&replicas, 2, |_| false).iter().map(|r| r.node.0).collect::<Vec<_>>();
        assert_eq!(kept(&all), [1, 3]);
        (all.0[0].status.free_bytes, all.0[2].status.free_bytes) = (0, 0);
        assert_eq!(kept(&all), [1, 2]);
    }
}
