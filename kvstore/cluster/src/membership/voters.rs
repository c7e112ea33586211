//! Which nodes vote in a raft group. The others are learners: they get the log without a vote.
//!
//! Three nodes vote, or five while at least five run. The vote of a lost node moves to a learner, so that the group survives one
//! loss after the other. Voters are in different zones and on different hosts where possible.
//!
//! Three rules keep these changes from costing the majority:
//!
//! ```text
//! a node gets a vote only after its probation, which a pod in a crash loop never completes
//! a vote moves in one step, so the majority never grows while a voter is silent
//! a node that answers loses its vote only if the others that answer are a majority, even if it was removed
//! ```

use std::time::Duration;

use kvkeep_core::MemberId;

use super::{GroupMember, MemberLog, is_removed};
use crate::sessions::placement::{ReplicaNode, probation};

/// A voter that sends no heartbeats for this time gives its vote to another node.
pub const LOST_AFTER: Duration = Duration::from_secs(10);
/// Number of voters. Any one of them can be lost.
pub(super) const FEW_VOTERS: usize = 3;
/// Number of voters in a cluster with at least this many running nodes. Any two of them can be lost at the same time.
const MANY_VOTERS: usize = 5;
/// A learner becomes a voter when it lacks at most this many entries.
const MAX_MISSING_ENTRIES: u64 = 1000;
/// After a restart, the uptimes say nothing about the age of the cluster.
const MIN_PROBATION_AFTER_RESTART: Duration = Duration::from_secs(5);

/// One step of a raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupChange {
    /// Adds a learner, or takes the vote of a voter.
    AddLearner(MemberId),
    /// Gives a vote to a learner.
    AddVoter(MemberId),
    /// Does both in a joint configuration.
    MoveVote {
        /// The voter.
        from: MemberId,
        /// The learner.
        to: MemberId,
    },
    /// Removes a member.
    Remove(MemberId),
    /// Lets another voter lead, because a leader cannot remove itself.
    HandOver(MemberId),
}

/// A node in the catalogue, as the leader sees it.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    seen: ReplicaNode,
    is_removed: bool,
    /// It must keep receiving the log, even if it is removed.
    needs_log: bool,
}

impl Candidate {
    fn is_lost(&self) -> bool {
        self.is_removed || self.seen.silent_for >= LOST_AFTER
    }
}

/// The next step from the members of a group that this node leads to those in its catalogue. `has_restarted`: this node had a
/// raft log at its start.
///
/// For the catalogue's group, `readers` are the members of the sessions' group. They leave that one first, because a node that
/// never learned of its removal could lead it for ever.
pub fn next_change(
    log: &impl MemberLog,
    group: &[GroupMember],
    readers: &[GroupMember],
    has_restarted: bool,
) -> Option<GroupChange> {
    let records = log.records();
    if let Some(unknown) = group.iter().find(|member| records.iter().all(|record| record.id != member.node)) {
        // Otherwise, the catalogue of this node is behind the group.
        return is_removed(unknown.node, &records).then_some(GroupChange::Remove(unknown.node));
    }
    let nodes = Vec::from_iter(records.iter().map(|record| Candidate {
        seen: log.observe(record),
        is_removed: record.removed,
        needs_log: readers.iter().any(|reader| reader.node == record.id),
    }));
    next_step(group, log.own(), &nodes, has_restarted)
}

fn next_step(group: &[GroupMember], own: MemberId, nodes: &[Candidate], has_restarted: bool) -> Option<GroupChange> {
    let member = |node: MemberId| group.iter().find(|member| member.node == node);
    let with_vote = |votes: bool| nodes.iter().filter(move |n| member(n.seen.node).is_some_and(|m| m.votes == votes));
    let staying =
        || with_vote(true).filter(|voter| !voter.is_removed && voter.seen.answers).map(|voter| voter.seen.node);
    if staying().all(|voter| voter != own)
        && let Some(successor) = staying().max_by_key(|voter| member(*voter).map(|m| m.matched))
    {
        return Some(GroupChange::HandOver(successor));
    }
    if let Some(gone) = with_vote(false).find(|learner| learner.is_removed && !learner.needs_log) {
        return Some(GroupChange::Remove(gone.seen.node));
    }
    let shortest = if has_restarted { MIN_PROBATION_AFTER_RESTART } else { Duration::ZERO };
    let probation = probation(with_vote(true).map(|voter| &voter.seen)).max(shortest);
    let last = member(own).map_or(0, |own| own.matched);
    let is_ready = |seen: &ReplicaNode| {
        let has_log = member(seen.node).is_some_and(|m| m.matched > 0 && m.matched + MAX_MISSING_ENTRIES >= last);
        has_log && seen.answers && !seen.leaves && seen.has_run_for(probation)
    };
    let votes = Votes {
        own,
        voters: with_vote(true).copied().collect(),
        ready: with_vote(false)
            .filter(|learner| !learner.is_removed)
            .map(|learner| learner.seen)
            .filter(is_ready)
            .collect(),
    };
    let new = nodes.iter().find(|new| !new.is_removed && member(new.seen.node).is_none());
    votes.next_change().or(new.map(|new| GroupChange::AddLearner(new.seen.node)))
}

/// The voters of a group, and the learners that can become one.
struct Votes {
    own: MemberId,
    voters: Vec<Candidate>,
    ready: Vec<ReplicaNode>,
}

impl Votes {
    fn next_change(&self) -> Option<GroupChange> {
        let count = self.voters.len();
        let running = self.voters.iter().filter(|voter| !voter.is_lost()).count() + self.ready.len();
        let wanted = if running >= MANY_VOTERS { MANY_VOTERS } else { FEW_VOTERS };
        let answering = self.voters.iter().filter(|voter| voter.seen.answers).count();
        // A change would be committed with the help of a voter that is stopping or returns, and could take just that one's vote.
        if answering <= count / 2 {
            return None;
        }
        // A further voter raises the majority only of an odd number.
        if count < wanted
            && (answering == count || count.is_multiple_of(2))
            && let Some(new) = self.best_learner(None)
        {
            return Some(GroupChange::AddVoter(new.node));
        }
        let mut others: Vec<_> = self.voters.iter().filter(|voter| voter.seen.node != self.own).collect();
        others.sort_by_key(|old| (old.is_lost(), !old.seen.answers, self.neighbours(&old.seen, None), old.seen.node));
        others.into_iter().rev().find_map(|old| {
            let from = old.seen.node;
            let is_spare = !old.seen.answers || answering - 1 > (count - 1) / 2;
            if count > wanted {
                return is_spare.then_some(GroupChange::AddLearner(from));
            }
            let is_apart = |new: &ReplicaNode| self.neighbours(new, Some(from)) < self.neighbours(&old.seen, None);
            match self.best_learner(Some(from)) {
                Some(new) if old.is_lost() || answering == count && is_apart(new) => {
                    Some(GroupChange::MoveVote { from, to: new.node })
                }
                _ if !old.is_removed || !is_spare => None,
                _ if old.needs_log => Some(GroupChange::AddLearner(from)),
                _ => Some(GroupChange::Remove(from)),
            }
        })
    }

    fn best_learner(&self, without: Option<MemberId>) -> Option<&ReplicaNode> {
        self.ready.iter().min_by_key(|learner| (self.neighbours(learner, without), learner.node))
    }

    /// The other voters that fail with the zone of a node, and with its host.
    fn neighbours(&self, node: &ReplicaNode, without: Option<MemberId>) -> (usize, usize) {
        let voters = self.voters.iter().map(|voter| &voter.seen);
        let others = voters.filter(|other| other.node != node.node && Some(other.node) != without);
        let locations = others.map(|other| other.status.location);
        let in_zone = locations.clone().filter(|other| node.status.location.shares_zone(*other)).count();
        (in_zone, locations.filter(|other| node.status.location.shares_host(*other)).count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Location, NodeStatus};

    /// One node for each letter, which is its zone. A node with a capital letter is lost.
    fn nodes(zones: &str) -> Vec<Candidate> {
        let candidate = |(zone, number): (char, u64)| {
            let location = Location::new(&zone.to_lowercase().to_string(), "");
            let status = NodeStatus { location, uptime: Some(Duration::from_secs(3600)), ..NodeStatus::default() };
            let mut seen = ReplicaNode::own(MemberId(number), false, status);
            if zone.is_uppercase() {
                seen.answers = false;
                seen.silent_for = LOST_AFTER;
            }
            Candidate { seen, is_removed: false, needs_log: false }
        };
        zones.chars().zip(1..).map(candidate).collect()
    }

    fn next(members: &[GroupMember], nodes: &[Candidate]) -> Option<GroupChange> {
        next_step(members, MemberId(1), nodes, false)
    }

    /// Makes all changes as the first node would, and returns the voters.
    fn settle_among(members: &mut Vec<GroupMember>, nodes: &[Candidate]) -> Vec<u64> {
        for _ in 0..100 {
            let votes = match next(members, nodes) {
                None => {
                    members.sort_by_key(|member| member.node);
                    return members.iter().filter(|m| m.votes).map(|m| m.node.0).collect();
                }
                Some(GroupChange::AddLearner(node)) => vec![(node, Some(false))],
                Some(GroupChange::AddVoter(node)) => vec![(node, Some(true))],
                Some(GroupChange::MoveVote { from, to }) => vec![(from, Some(false)), (to, Some(true))],
                Some(GroupChange::Remove(node)) => vec![(node, None)],
                Some(GroupChange::HandOver(_)) => panic!("the first node stays"),
            };
            for (node, votes) in votes {
                members.retain(|member| member.node != node);
                members.extend(votes.map(|votes| GroupMember { node, votes, matched: 5000 }));
            }
        }
        panic!("the changes do not end: {members:?}");
    }

    fn settle(members: &mut Vec<GroupMember>, zones: &str) -> Vec<u64> {
        settle_among(members, &nodes(zones))
    }

    fn first() -> Vec<GroupMember> {
        vec![GroupMember { node: MemberId(1), votes: true, matched: 5000 }]
    }

    #[test]
    fn a_node_is_a_learner_until_it_has_the_state() {
        let mut members = first();
        let mut two = nodes("aa");
        assert_eq!(next(&members, &two), Some(GroupChange::AddLearner(MemberId(2))));
        members.push(GroupMember { node: MemberId(2), votes: false, matched: 0 });
        assert_eq!(next(&members, &two), None);
        members[1].matched = 4500;
        assert_eq!(next(&members, &two), Some(GroupChange::AddVoter(MemberId(2))));
        two[1].is_removed = true;
        assert_eq!(next(&members, &two), Some(GroupChange::Remove(MemberId(2))));
    }

    #[test]
    fn a_removed_node_loses_its_vote_but_gets_the_log_while_it_needs_it() {
        let mut members = first();
        let mut all = nodes("aaa");
        settle_among(&mut members, &all);
        all[2].is_removed = true;
        for (needs_log, size) in [(true, 3), (false, 2)] {
            all[2].needs_log = needs_log;
            assert_eq!(settle_among(&mut members, &all), [1, 2]);
            assert_eq!(members.len(), size);
        }
    }

    #[test]
    fn a_node_gets_no_vote_in_an_old_cluster_before_it_has_run_for_a_minute() {
        let mut members = first();
        let mut all = nodes("aaabc");
        for (seconds, voters) in [(59, &[1, 2, 3][..]), (60, &[1, 2, 3, 4, 5])] {
            all[3..].iter_mut().for_each(|new| new.seen.status.uptime = Some(Duration::from_secs(seconds)));
            assert_eq!(settle_among(&mut members, &all), voters);
        }
    }

    #[test]
    fn the_vote_of_a_lost_node_moves_before_the_majority_grows() {
        let mut members = first();
        settle(&mut members, "aaa");
        members.extend((4..=6).map(|node| GroupMember { node: MemberId(node), votes: false, matched: 5000 }));
        let mut all = nodes("aaAaaa");
        assert_eq!(next(&members, &all), Some(GroupChange::MoveVote { from: MemberId(3), to: MemberId(4) }));
        all[2].seen.silent_for = LOST_AFTER / 2;
        assert_eq!(next(&members, &all), None);
    }

    #[test]
    fn a_removed_node_votes_for_as_long_as_the_majority_needs_it() {
        let mut members = first();
        settle(&mut members, "aaa");
        let mut all = nodes("aaA");
        all[1].is_removed = true;
        assert_eq!(settle_among(&mut members, &all), [1, 2, 3]);
        all[1].seen.answers = false;
        assert_eq!(settle_among(&mut members, &all), [1, 2, 3], "it is stopped, and may be started again");
        all[1].seen.answers = true;
        all[2].is_removed = true;
        assert_eq!(settle_among(&mut members, &all), [1]);
    }

    #[test]
    fn seven_nodes_keep_a_majority_while_they_are_lost_one_after_the_other() {
        let mut members = first();
        assert_eq!(settle(&mut members, "aaaa"), [1, 2, 3]);
        assert_eq!(settle(&mut members, "aaaaaaa"), [1, 2, 3, 4, 5]);
        assert_eq!(settle(&mut members, "aAAaaaa"), [1, 4, 5, 6, 7]);
        assert_eq!(settle(&mut members, "aAAAaaa"), [1, 5, 6]);
        assert_eq!(settle(&mut members, "aAAAAaa"), [1, 6, 7]);
        assert_eq!(settle(&mut members, "aAAAAAa"), [1, 6, 7], "no node can take the vote");
        assert_eq!(settle(&mut members, "aaaaaaa"), [1, 2, 3, 6, 7]);
    }

    #[test]
    fn voters_move_apart_when_a_zone_joins_or_returns() {
        let mut members = first();
        assert_eq!(settle(&mut members, "aab"), [1, 2, 3]);
        assert_eq!(settle(&mut members, "aabc"), [1, 3, 4]);
        assert_eq!(settle(&mut members, "aabC"), [1, 2, 3]);
        assert_eq!(settle(&mut members.clone(), "aabcaaaab"), [1, 2, 3, 4, 9]);
        // Two, two and one is the best spread over three zones, so node 11 has no reason to take the vote of node 2.
        assert_eq!(settle(&mut members, "aabcaaaabbc"), [1, 2, 3, 4, 9]);
    }

    #[test]
    fn voters_spread_evenly_over_three_zones_in_whatever_order_seven_nodes_join() {
        for order in 0..3usize.pow(7) {
            let mut members = first();
            let mut zones = String::new();
            for place in 0..7 {
                zones.push(['a', 'b', 'c'][order / 3usize.pow(place) % 3]);
                let voters = settle(&mut members, &zones);
                assert_eq!(voters.len(), [1, 2, 3, 3, 5, 5, 5][place as usize], "{zones}");
                let zone = |node: u64| zones.as_bytes()[node as usize - 1];
                let votes_near = |node: u64| voters.iter().filter(|voter| zone(**voter) == zone(node)).count();
                let most = voters.iter().copied().map(votes_near).max().unwrap();
                let mut learners = (1..=zones.len() as u64).filter(|node| !voters.contains(node));
                assert!(learners.all(|learner| votes_near(learner) + 1 >= most), "{zones}: {voters:?}");
            }
        }
    }
}
