//! Which nodes vote in a raft group. The others are learners: they get the log without a vote.
//!
//! Three nodes vote, or five while at least five run. The vote of a lost node moves to a learner, so that the group survives one
//! loss after the other. Voters are in different zones and on different hosts where possible.

use kvkeep_cluster::Location;
use kvkeep_raft::{Member, MemberChange, NodeId};

/// Number of voters. Any one of them can be lost.
const FEW_VOTERS: usize = 3;
/// Number of voters in a cluster with at least this many running nodes. Any two of them can be lost at the same time.
const MANY_VOTERS: usize = 5;
/// A learner becomes a voter when it lacks at most this many entries.
const MAX_MISSING_ENTRIES: u64 = 1000;

/// A node of the cluster, as the leader sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) node: NodeId,
    /// It has been silent for too long to keep a vote.
    pub(super) is_lost: bool,
    /// It answers and stays in the cluster, so it can get a vote.
    pub(super) can_begin: bool,
    pub(super) location: Location,
}

/// The next step from the members of a group to the nodes of the cluster. `own` is the leader.
pub(super) fn next_change(members: &[Member], own: NodeId, nodes: &[Candidate]) -> Option<MemberChange> {
    let member = |node: NodeId| members.iter().find(|member| member.node == node);
    if let Some(gone) = members.iter().find(|member| nodes.iter().all(|known| known.node != member.node)) {
        return Some(MemberChange::Remove(gone.node));
    }
    if let Some(new) = nodes.iter().map(|new| new.node).filter(|new| member(*new).is_none()).min() {
        return Some(MemberChange::AddLearner(new));
    }
    let (voters, learners): (Vec<&Candidate>, Vec<_>) =
        nodes.iter().partition(|n| member(n.node).is_some_and(|m| m.votes));
    // The other voters that fail with the zone of a node, and with its host.
    let neighbours = |node: &Candidate, without: NodeId| {
        let others = || voters.iter().filter(|other| other.node != without).map(|other| other.location);
        let (zone, host) =
            (|other: &_| node.location.shares_zone(*other), |other: &_| node.location.shares_host(*other));
        (others().filter(zone).count(), others().filter(host).count())
    };
    let last = member(own).map_or(0, |own| own.matched);
    let is_ready = |node: &&Candidate| {
        node.can_begin && member(node.node).is_some_and(|m| m.matched > 0 && m.matched + MAX_MISSING_ENTRIES >= last)
    };
    let best = |without| learners.iter().copied().filter(is_ready).min_by_key(|n| (neighbours(n, without), n.node));
    let others = voters.iter().filter(|voter| voter.node != own);
    let worst = others.max_by_key(|voter| (voter.is_lost, neighbours(voter, voter.node), voter.node));
    let running = nodes.iter().filter(|node| !node.is_lost).count();
    let wanted = if running >= MANY_VOTERS { MANY_VOTERS } else { FEW_VOTERS };
    if voters.len() < wanted
        && let Some(new) = learners.first().and_then(|none| best(none.node))
    {
        return Some(MemberChange::AddVoter(new.node));
    }
    let old = worst?;
    if voters.len() > wanted {
        return Some(MemberChange::AddLearner(old.node));
    }
    let new = best(old.node).filter(|new| old.is_lost || neighbours(new, old.node) < neighbours(old, old.node));
    // Then there is one voter too many, and the next step takes the vote of the worst one.
    new.map(|new| MemberChange::AddVoter(new.node))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u64) -> NodeId {
        NodeId::new(number).unwrap()
    }

    /// One node for each letter, which is its zone. A node with a capital letter is lost.
    fn nodes(zones: &str) -> Vec<Candidate> {
        let candidate = |(zone, number): (char, u64)| {
            let (is_lost, location) = (zone.is_uppercase(), Location::new(&zone.to_lowercase().to_string(), ""));
            Candidate { node: node(number), is_lost, can_begin: !is_lost, location }
        };
        zones.chars().zip(1..).map(candidate).collect()
    }

    /// Makes all changes as the first node would, and returns the voters.
    fn settle(members: &mut Vec<Member>, zones: &str) -> Vec<u64> {
        for _ in 0..100 {
            let Some(change) = next_change(members, node(1), &nodes(zones)) else {
                let mut voters: Vec<_> = members.iter().filter(|m| m.votes).map(|m| m.node.number()).collect();
                voters.sort_unstable();
                return voters;
            };
            let (MemberChange::AddVoter(node) | MemberChange::AddLearner(node) | MemberChange::Remove(node)) = change;
            members.retain(|member| member.node != node);
            if change != MemberChange::Remove(node) {
                members.push(Member { node, votes: change == MemberChange::AddVoter(node), matched: 5000 });
            }
        }
        panic!("the changes do not end: {members:?}");
    }

    fn first() -> Vec<Member> {
        vec![Member { node: node(1), votes: true, matched: 5000 }]
    }

    #[test]
    fn a_node_is_a_learner_until_it_has_the_state() {
        let mut members = first();
        assert_eq!(next_change(&members, node(1), &nodes("aa")), Some(MemberChange::AddLearner(node(2))));
        members.push(Member { node: node(2), votes: false, matched: 0 });
        assert_eq!(next_change(&members, node(1), &nodes("aa")), None);
        members[1].matched = 4500;
        assert_eq!(next_change(&members, node(1), &nodes("aa")), Some(MemberChange::AddVoter(node(2))));
        assert_eq!(next_change(&members, node(1), &nodes("a")), Some(MemberChange::Remove(node(2))));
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
            let (mut members, mut zones) = (first(), String::new());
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
