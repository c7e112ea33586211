//! Tells an operator how many more voters the raft groups can lose, and which removed nodes still vote.

use kvkeep_proto::v1;
use kvkeep_raft::Member;

use crate::sessions::health::problem;

/// Whether a node is a member and answers.
pub(super) fn is_present(node: &v1::NodeInfo) -> bool {
    node.state != "removed" && node.state != "unreachable"
}

/// Whether a node votes in a group with these members.
pub(super) fn votes(members: &[Member], node: u64) -> bool {
    members.iter().any(|member| member.votes && member.node.number() == node)
}

/// Returns how many more voters a group can lose. A removed one counts as lost, because it is about to be stopped.
pub(super) fn spare_voters(members: &[Member], nodes: &[v1::NodeInfo]) -> u32 {
    let voters = members.iter().filter(|member| member.votes).count();
    let present = nodes.iter().filter(|node| is_present(node) && votes(members, node.node)).count();
    present.saturating_sub(voters / 2 + 1) as u32
}

/// Returns a problem for each removed node that still votes in one of these groups.
pub(super) fn removed_voters(groups: &[Vec<Member>], nodes: &[v1::NodeInfo]) -> Vec<v1::Problem> {
    let describe = |v1::NodeInfo { node, name, .. }: &v1::NodeInfo| {
        problem(
            format!("node {node} ({name}) was removed, but keeps its vote while the majority needs it"),
            format!(
                "keep it running, and start or remove the voters that do not answer. `kvkeep node restore {node}` undoes the \
                 removal"
            ),
        )
    };
    let removed = nodes.iter().filter(|node| node.state == "removed");
    removed.filter(|node| groups.iter().any(|members| votes(members, node.node))).map(describe).collect()
}
