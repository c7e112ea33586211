//! Translates between the members of a raft group and the decisions about them. The simulation uses this file too.

use kvkeep_cluster::membership::GroupMember;
use kvkeep_cluster::membership::voters::GroupChange;
use kvkeep_core::MemberId;
use kvkeep_raft::error::Result;
use kvkeep_raft::{GroupHandle, Member, MemberChange, NodeId};

pub(crate) fn from_raft(members: Vec<Member>) -> Vec<GroupMember> {
    let convert = |Member { node, votes, matched }| GroupMember { node: MemberId(node.number()), votes, matched };
    members.into_iter().map(convert).collect()
}

/// Makes a change, and waits for it. Returns whether the members have changed.
pub(crate) async fn change(group: &GroupHandle, change: GroupChange) -> Result<bool> {
    let id = |member: MemberId| NodeId::new(member.0);
    let changes = match change {
        GroupChange::HandOver(node) => return group.transfer_leader(id(node)?).map(|()| false),
        GroupChange::AddLearner(node) => vec![MemberChange::AddLearner(id(node)?)],
        GroupChange::AddVoter(node) => vec![MemberChange::AddVoter(id(node)?)],
        GroupChange::MoveVote { from, to } => {
            vec![MemberChange::AddVoter(id(to)?), MemberChange::AddLearner(id(from)?)]
        }
        GroupChange::Remove(node) => vec![MemberChange::Remove(id(node)?)],
    };
    let Some(pending) = group.change_members(changes)?.queued() else { return Ok(false) };
    pending.await.map(|_| true)
}
