//! Decides when a node that has started is ready, which tells an orchestrator that the next node may go, even with its disk.
//!
//! The node waits until the cluster has made up for its absence. Once it is ready, it stays so whatever happens to the others: a node that
//! is away holds up the orchestrator by itself, and waits in turn when it is back.
//!
//! Readiness changes nothing within the cluster. An unready node votes, copies and serves like any other, so it cannot block what it
//! waits for.

use std::ops::Bound;
use std::time::Duration;

use kvkeep_core::catalogue::{CatalogueCommand, NO_TENANT};
use kvkeep_core::session::SessionCommand;
use kvkeep_core::{MemberId, NamespaceId, Result};

use super::voters::{FEW_VOTERS, LOST_AFTER};
use super::{GroupMember, MemberLog, members, predecessors};
use crate::sessions::repair::{awaits_copy, yield_now};
use crate::sessions::{Members, ReplicaNode, SessionNode};

/// Longest wait for a member that is connected in only one direction, as it is while a name still resolves to the former address.
const CONNECT_WITHIN: Duration = Duration::from_secs(60);
/// A repair that has copied nothing for this time is stuck, for example on a tenant's quota. It is longer than any pause of a repair, and
/// than the probation of a voter.
pub const STUCK_AFTER: Duration = Duration::from_secs(300);

/// What a node waits for before it is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The newest state of the cluster.
    Majority,
    /// The comparison of its sessions with its disk.
    OwnDisk,
    /// A connection with this member, which may be running.
    Member(MemberId),
    /// The missing copies of this many sessions.
    Copies(u64),
    /// A change of the voters, without which the loss of one would cost the majority.
    Vote,
}

/// The wait of one node, from its start until it is ready.
#[derive(Debug, Default)]
pub struct Comeback {
    is_new: bool,
    /// The uptime at which the node first had the newest state.
    caught_up_at: Option<Duration>,
    progress: Option<Progress>,
}

/// The last time at which the repair has advanced.
#[derive(Clone, Copy, Debug)]
struct Progress {
    at: Duration,
    fewest_sessions: u64,
    repaired_bytes: u64,
}

impl Comeback {
    /// `is_new`: the node's data folder was empty at its start.
    pub fn new(is_new: bool) -> Self {
        Self { is_new, ..Self::default() }
    }

    /// Returns what the node still waits for. `None`: it is ready, and need not ask again.
    pub async fn check(&mut self, log: &impl MemberLog, node: &impl SessionNode) -> Option<Wait> {
        let wait = self.find_wait(log, node).await.unwrap_or(Some(Wait::Majority))?;
        let seen = members(log);
        let now = seen.get(log.own()).and_then(|own| own.status.uptime).unwrap_or_default();
        let repaired_bytes = seen.0.iter().fold(0, |sum, member| member.status.repaired_bytes.wrapping_add(sum));
        if self.is_stuck(now, wait, repaired_bytes) {
            tracing::warn!(?wait, "the repair is stuck, so this node is ready without it: see `kvkeep cluster status`");
            return None;
        }
        Some(wait)
    }

    async fn find_wait(&mut self, log: &impl MemberLog, node: &impl SessionNode) -> Result<Option<Wait>> {
        log.catch_up().await?;
        let seen = members(log);
        let Some(own) = seen.get(log.own()).filter(|own| own.status.checked) else { return Ok(Some(Wait::OwnDisk)) };
        let now = own.status.uptime.unwrap_or_default();
        let is_early = now < *self.caught_up_at.get_or_insert(now) + CONNECT_WITHIN;
        if let Some(member) = seen.0.iter().find(|member| is_early && may_be_running(member)) {
            return Ok(Some(Wait::Member(member.node)));
        }
        predecessors::retire(log, self.is_new).await?;
        let members = node.members();
        let sessions = sessions_awaiting_copies(node, &members).await;
        let lacks_vote = log.groups().await?.iter().any(|group| awaits_vote(group, &members));
        match sessions {
            0 if lacks_vote => Ok(Some(Wait::Vote)),
            0 => secure_voters(log, node).await.map(|()| None),
            _ => Ok(Some(Wait::Copies(sessions))),
        }
    }

    fn is_stuck(&mut self, now: Duration, wait: Wait, repaired_bytes: u64) -> bool {
        let sessions = match wait {
            Wait::Copies(sessions) => sessions,
            Wait::Vote => 0,
            // No repair can advance during an outage, so its time begins again afterwards.
            Wait::Majority | Wait::OwnDisk | Wait::Member(_) => {
                self.progress = None;
                return false;
            }
        };
        let last = self.progress.get_or_insert(Progress { at: now, fewest_sessions: sessions, repaired_bytes });
        if sessions < last.fewest_sessions || repaired_bytes != last.repaired_bytes {
            *last = Progress { at: now, fewest_sessions: sessions.min(last.fewest_sessions), repaired_bytes };
        }
        now >= last.at + STUCK_AFTER
    }
}

/// Makes sure that a majority of the voters would remember after a power cut who votes. A voter follows a change of the members only once
/// it has stored that the change is committed, which it does at the latest with the next entry. Both commands change nothing.
async fn secure_voters(log: &impl MemberLog, node: &impl SessionNode) -> Result<()> {
    log.commit(&CatalogueCommand::RemoveNamespace { tenant: NO_TENANT, namespace: NamespaceId(0) }).await?;
    node.change(&SessionCommand::Report { node: log.own(), complete: Vec::new(), missing: Vec::new() }).await.map(drop)
}

/// Whether a member that does not answer this node could be ready nevertheless, so that an orchestrator would rely on it.
fn may_be_running(member: &ReplicaNode) -> bool {
    !member.answers && !member.leaves && (!member.is_cut_off || member.silent_for < LOST_AFTER)
}

/// Whether a group has no voter to spare, although its leader can mend that: by giving a vote to a learner, or by taking those of the
/// absent voters. While a vote moves, both of its holders count as voters.
fn awaits_vote(group: &[GroupMember], members: &Members) -> bool {
    let votes = |node| group.iter().any(|member| member.node == node && member.votes);
    let majority = group.iter().filter(|member| member.votes).count() / 2 + 1;
    let answering = || members.0.iter().filter(|member| member.answers);
    let voters = answering().filter(|member| votes(member.node)).count();
    let has_learner = answering().any(|member| !votes(member.node) && !member.leaves);
    voters <= majority && (has_learner || voters >= FEW_VOTERS)
}

async fn sessions_awaiting_copies(node: &impl SessionNode, members: &Members) -> u64 {
    let copies = members.lowest_copies(node.wanted_copies());
    let mut from = Bound::Unbounded;
    let mut count = 0;
    while let Some(page) = node.stored_page(&mut from) {
        for (name, session) in page {
            let is_durable =
                !session.token_blocks.is_empty() || session.blocks() > 0 && node.needs_blocks(&name, &session);
            count += u64::from(is_durable && awaits_copy(&session.replicas, copies, members, node.replace_after()));
        }
        yield_now().await;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sessions::placement::tests::members;

    fn group(voters: &[u64]) -> Vec<GroupMember> {
        voters.iter().map(|node| GroupMember { node: MemberId(*node), votes: true, matched: 0 }).collect()
    }

    #[test]
    fn a_node_waits_for_a_vote_only_if_the_majority_needs_one_that_can_be_given() {
        let mut all = members(&["/a", "/b", "/c", "/d"]);
        assert!(awaits_vote(&group(&[1]), &all));
        assert!(!awaits_vote(&group(&[1, 2, 3]), &all));
        all.0[2].answers = false;
        assert!(awaits_vote(&group(&[1, 2, 3]), &all), "a lost node still has its vote");
        assert!(awaits_vote(&group(&[1, 2, 3, 4]), &all), "its vote is still moving");
        assert!(!awaits_vote(&group(&[1, 2, 4]), &all));
        all.0[3].leaves = true;
        assert!(!awaits_vote(&group(&[1, 2, 3]), &all), "no node can take the vote");
        assert!(!awaits_vote(&group(&[1, 2]), &members(&["/a", "/b"])));
    }

    #[test]
    fn a_repair_is_stuck_only_if_it_neither_copies_bytes_nor_completes_sessions() {
        let mut comeback = Comeback::default();
        assert!(!comeback.is_stuck(Duration::ZERO, Wait::Copies(9), 0));
        assert!(!comeback.is_stuck(STUCK_AFTER, Wait::Copies(9), 100));
        assert!(!comeback.is_stuck(STUCK_AFTER * 2, Wait::Copies(8), 100));
        assert!(!comeback.is_stuck(STUCK_AFTER * 5 / 2, Wait::Copies(9), 100));
        assert!(comeback.is_stuck(STUCK_AFTER * 3, Wait::Copies(8), 100));
    }

    #[test]
    fn an_outage_does_not_count_as_a_stuck_repair() {
        let mut comeback = Comeback::default();
        assert!(!comeback.is_stuck(Duration::ZERO, Wait::Copies(9), 0));
        assert!(!comeback.is_stuck(STUCK_AFTER, Wait::Majority, 0));
        assert!(!comeback.is_stuck(STUCK_AFTER * 2, Wait::Copies(9), 0));
        assert!(comeback.is_stuck(STUCK_AFTER * 3, Wait::Copies(9), 0));
    }
}
