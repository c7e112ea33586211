//! How many nodes can fail at once, whichever they are, while every durable session stays available.

use kvkeep_client::proto::{ClusterStatusReply, NodeInfo};

use super::is_present;

/// The fewest voters of which one can fail.
const MIN_VOTERS: usize = 3;

/// The failures that a cluster survives.
pub struct FaultTolerance {
    /// One more failure can cost the majority.
    pub spare_voters: u32,
    /// One more failure can cost the last copy of a session.
    pub spare_copies: u32,
}

impl FaultTolerance {
    /// Servers up to release 0.4 report neither figure, so theirs are derived from the rest of the status.
    pub fn of(status: &ClusterStatusReply) -> Self {
        let voters = || status.nodes.iter().filter(|node| node.votes);
        let spare = voters().filter(|node| is_present(node)).count().saturating_sub(voters().count() / 2 + 1);
        let certain_copies = if status.short_sessions > 0 { 0 } else { status.copies };
        Self {
            spare_voters: if status.has_majority { status.spare_voters.unwrap_or(spare as u32) } else { 0 },
            spare_copies: status.fewest_copies.unwrap_or(certain_copies).saturating_sub(1),
        }
    }

    pub fn nodes_that_can_fail(&self) -> u32 {
        self.spare_voters.min(self.spare_copies)
    }

    /// Says why no node of an otherwise healthy cluster can fail, and what to do.
    pub fn advice(&self, nodes: &[NodeInfo]) -> Option<&'static str> {
        let possible_voters = nodes.iter().filter(|node| node.votes || node.state == "serving").count();
        match (self.spare_voters, self.spare_copies) {
            _ if nodes.iter().filter(|node| is_present(node)).count() < 2 => None,
            (0, _) if possible_voters >= MIN_VOTERS => Some(
                "Sessions stop if one more voting node fails: wait until the new nodes vote, which takes up to a minute",
            ),
            (0, _) => Some("Sessions stop if one more voting node fails: run three nodes or more"),
            (_, 0) => {
                Some("Sessions get only one copy: set cluster.copies to 2 or more, and give as many nodes an NVMe tier")
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(nodes: u64, voters: u64) -> ClusterStatusReply {
        let info = |node| NodeInfo { node, state: "serving".into(), votes: node <= voters, ..Default::default() };
        ClusterStatusReply {
            nodes: (1..=nodes).map(info).collect(),
            has_majority: true,
            copies: 3,
            ..Default::default()
        }
    }

    #[test]
    fn the_scarcer_of_votes_and_copies_decides() {
        let can_fail = |status| FaultTolerance::of(&status).nodes_that_can_fail();
        assert_eq!(can_fail(cluster(5, 5)), 2);
        assert_eq!(can_fail(cluster(5, 3)), 1);
        assert_eq!(can_fail(ClusterStatusReply { copies: 2, ..cluster(5, 5) }), 1);
        assert_eq!(can_fail(ClusterStatusReply { spare_voters: Some(1), ..cluster(5, 5) }), 1);
        assert_eq!(can_fail(ClusterStatusReply { short_sessions: 1, fewest_copies: Some(2), ..cluster(5, 5) }), 1);
        assert_eq!(can_fail(ClusterStatusReply { short_sessions: 1, ..cluster(5, 5) }), 0);
        assert_eq!(can_fail(ClusterStatusReply { has_majority: false, ..cluster(5, 5) }), 0);
    }

    #[test]
    fn three_nodes_that_do_not_all_vote_yet_need_only_time() {
        let advice = |status: ClusterStatusReply| FaultTolerance::of(&status).advice(&status.nodes);
        assert!(advice(cluster(3, 1)).unwrap().contains("wait"));
        assert!(advice(cluster(2, 1)).unwrap().contains("run three nodes"));
        assert!(advice(ClusterStatusReply { copies: 1, ..cluster(3, 3) }).unwrap().contains("cluster.copies"));
        assert_eq!(advice(cluster(3, 3)), None);
        assert_eq!(advice(cluster(1, 1)), None);
    }
}
