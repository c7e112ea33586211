//! Keeps enough replicas of the durable blocks of each session.
//!
//! ```text
//! each node   every second:    reports lost blocks, copies those that its replicas have missed, and reports the complete ones
//! the leader  every 5 seconds: replaces replicas on lost nodes, moves them apart, and removes those that are not needed any more
//! ```
//! None of this keeps a state of its own. After any failure, the next node continues from the replicated sessions.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::ops::Bound;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use kvkeep_core::session::{MAX_REPLICAS, Replica, SessionCommand};
use kvkeep_core::{MemberId, Result};

use super::losses::{MAX_REPORT, report_losses};
use super::replica::{copy_session, report_complete};
use super::{Members, ReplicaNode, SessionNode};
use crate::peer_health::SILENT_AFTER;

/// Time between two searches for incomplete replicas on this node.
const COMPLETE_EVERY: Duration = Duration::from_secs(1);
/// Sessions whose blocks cannot be copied wait for at most this many searches.
const MAX_WAIT: u32 = 60;
/// Time between two searches for replicas to add or to remove.
const PLACE_EVERY: Duration = Duration::from_secs(5);

/// What is to be done about the replicas of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ReplicaChange {
    /// It needs a replica on this node.
    Add(MemberId),
    /// It does not need this replica, because these others are complete.
    Remove(Replica, Vec<MemberId>),
}

/// Returns the next change for a session. A replica is removed only if all that are kept are complete. `is_lost`: the node does
/// not count as a replica.
fn next_change(
    replicas: &[Replica],
    copies: usize,
    members: &Members,
    is_lost: impl Fn(MemberId) -> bool,
) -> Option<ReplicaChange> {
    let nodes = |replicas: &[Replica]| replicas.iter().map(|replica| replica.node).collect::<Vec<_>>();
    let mut kept = members.kept(replicas, copies, is_lost);
    let mut holders = kept.clone();
    holders.retain(|replica| members.can_complete(replica));
    match members.improvement(&nodes(&holders), copies, &nodes(replicas)) {
        Some(node) if (1..MAX_REPLICAS).contains(&replicas.len()) => return Some(ReplicaChange::Add(node)),
        // A lost replica may still return, so it makes place only for a node that can take it.
        None if kept.len() < copies => return None,
        _ => {}
    }
    add_stand_ins(&mut kept, replicas, copies, members);
    let others = replicas.iter().filter(|replica| !kept.contains(replica));
    // The last replicas are the least useful ones.
    let other = others.rev().min_by_key(|replica| {
        (members.get(replica.node).is_some(), replica.is_complete(), members.is_verified(replica.node))
    })?;
    let is_safe = !kept.is_empty() && kept.iter().all(|kept| kept.is_complete() && members.is_verified(kept.node));
    is_safe.then(|| ReplicaChange::Remove(*other, nodes(&kept)))
}

/// Whether a session has too few copies, and the repair can make another one on a node that answers. The copies on a node that is merely
/// away count, since it may bring them back.
pub(crate) fn awaits_copy(replicas: &[Replica], copies: usize, members: &Members, replace_after: Duration) -> bool {
    let is_present = |node| members.get(node).is_some_and(|member| is_present(member, replace_after));
    let answers = |node| members.get(node).is_some_and(|member| member.answers);
    let counts = |replica: &&Replica| replica.is_complete() && (is_present(replica.node) || answers(replica.node));
    if !(1..copies).contains(&replicas.iter().filter(counts).count()) {
        return false;
    }
    let mut holders = members.kept(replicas, copies, |node| !is_present(node));
    holders.retain(|replica| members.can_complete(replica));
    let nodes = |replicas: &[Replica]| replicas.iter().map(|replica| replica.node).collect::<Vec<_>>();
    holders.iter().any(|replica| !replica.is_complete() && answers(replica.node))
        || holders.len() < copies && members.improvement(&nodes(&holders), copies, &nodes(replicas)).is_some()
}

/// A session with the most replicas must give one up before it gets a new one. So that this costs no block a copy, replicas on
/// draining nodes are kept in place of the missing ones.
fn add_stand_ins(kept: &mut Vec<Replica>, replicas: &[Replica], copies: usize, members: &Members) {
    if replicas.len() < MAX_REPLICAS {
        return;
    }
    let is_draining = |member: &ReplicaNode| member.leaves && member.answers && !member.status.no_disk;
    let mut draining = replicas.to_vec();
    draining.retain(|replica| !kept.contains(replica) && members.get(replica.node).is_some_and(is_draining));
    draining.sort_by_key(|replica| !replica.is_complete());
    draining.truncate(copies.min(MAX_REPLICAS - 1).saturating_sub(kept.len()));
    kept.extend(draining);
}

/// Completes the replicas of this node until it stops.
pub async fn complete_replicas<N: SessionNode>(node: Arc<N>) {
    let mut failed = FailedSessions::default();
    loop {
        match report_losses(&node).await {
            Ok(()) => {
                failed.begin_search();
                if let Err(error) = complete_once(&node, &mut failed).await {
                    tracing::info!(%error, "cannot complete all replicas yet; trying again");
                }
            }
            Err(error) => tracing::debug!(%error, "cannot compare the sessions with the blocks of this node yet"),
        }
        if !node.pause(COMPLETE_EVERY).await {
            return;
        }
    }
}

/// Sessions whose blocks could not be copied. They wait longer after each attempt, and the other sessions do not.
#[derive(Default)]
struct FailedSessions {
    /// Number of the session, and the change that its replica has missed.
    sessions: BTreeSet<(u64, u64)>,
    /// Number of searches between two attempts.
    wait: u32,
    /// Number of searches since the last attempt.
    searches: u32,
}

impl FailedSessions {
    fn begin_search(&mut self) {
        self.searches += 1;
        if self.searches >= self.wait {
            self.wait = if self.sessions.is_empty() { 1 } else { (self.wait * 2).min(MAX_WAIT) };
            self.searches = 0;
            self.sessions.clear();
        }
    }
}

/// Copies what the replicas of this node have missed. Returns the last error, after all sessions were tried.
async fn complete_once<N: SessionNode>(node: &Arc<N>, failed: &mut FailedSessions) -> Result<()> {
    let (own, members) = (node.member(), node.members());
    let present = present_nodes(&**node, &members);
    let (mut from, mut complete, mut result) = (Bound::Unbounded, Vec::new(), Ok(()));
    while let Some(page) = node.incomplete(&mut from) {
        for (name, session) in page {
            // Further replicas are temporary, and keep only what they have acknowledged.
            let mut kept = members.kept(&session.replicas, node.wanted_copies(), |member| !present.contains(&member));
            add_stand_ins(&mut kept, &session.replicas, node.wanted_copies(), &members);
            let Some(replica) = kept.iter().find(|kept| kept.node == own && !kept.is_complete()) else { continue };
            let missed = (session.uid, replica.incomplete_since);
            if failed.sessions.contains(&missed) {
                continue;
            }
            match copy_session(node, &name, &session).await {
                Ok(()) => complete.push((name, missed.0, missed.1)),
                Err(error) => {
                    failed.sessions.insert(missed);
                    result = Err(error.with("session", &name.id));
                }
            }
            if complete.len() == MAX_REPORT {
                report_complete(&**node, std::mem::take(&mut complete)).await?;
            }
        }
        yield_now().await;
    }
    report_complete(&**node, complete).await?;
    result
}

/// The nodes whose replicas need not be replaced.
fn present_nodes<N: SessionNode>(node: &N, members: &Members) -> Vec<MemberId> {
    let present = members.0.iter().filter(|member| is_present(member, node.replace_after()));
    present.map(|member| member.node).collect()
}

fn is_present(member: &ReplicaNode, replace_after: Duration) -> bool {
    member.takes_replicas() && member.silent_for < replace_after
}

/// Adds and removes replicas while this node leads the group of the sessions, until it stops.
pub async fn place_replicas<N: SessionNode>(node: Arc<N>) {
    while node.pause(PLACE_EVERY).await {
        let mut present = present_nodes(&*node, &node.members());
        // If this node was suspended, it has missed the heartbeats of all others. They arrive before the second look.
        if !node.pause(SILENT_AFTER).await {
            return;
        }
        present.extend(present_nodes(&*node, &node.members()));
        if let Err(error) = place_once(&*node, &present).await {
            tracing::warn!(%error, "cannot change the replicas of sessions yet; trying again");
        }
    }
}

async fn place_once<N: SessionNode>(node: &N, present: &[MemberId]) -> Result<()> {
    let mut from = Bound::Unbounded;
    while let Some(page) = node.led_page(&mut from) {
        let mut members = node.members();
        for (name, session) in page {
            // Even a node that leaves keeps its replica until another one can take it, because the admin may have erred.
            let copies = node.wanted_copies();
            let command = match next_change(&session.replicas, copies, &members, |member| !present.contains(&member)) {
                None => continue,
                Some(ReplicaChange::Add(node)) => SessionCommand::AddReplica { name, uid: session.uid, node },
                Some(ReplicaChange::Remove(Replica { node, incomplete_since }, complete)) => {
                    SessionCommand::RemoveReplica { name, uid: session.uid, node, incomplete_since, complete }
                }
            };
            node.change(&command).await?;
            members = node.members();
        }
        yield_now().await;
    }
    Ok(())
}

/// Lets other tasks run.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    let once = poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    });
    once.await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sessions::placement::tests::members;

    fn replica(node: u64, incomplete_since: u64) -> Replica {
        Replica { node: MemberId(node), incomplete_since }
    }

    #[test]
    fn a_lost_replica_is_replaced_first_and_removed_when_the_others_are_complete() {
        let mut all = members(&["/a", "/b", "/c"]);
        let next = |replicas: &[Replica], lost: u64| next_change(replicas, 2, &all, |node| node.0 == lost);
        assert_eq!(next(&[], 0), None, "it has no durable blocks");
        assert!(matches!(next(&[replica(1, 0)], 0), Some(ReplicaChange::Add(_))));
        assert_eq!(next(&[replica(1, 0), replica(2, 5)], 0), None, "the second one completes itself");
        assert_eq!(next(&[replica(1, 0), replica(2, 0)], 1), Some(ReplicaChange::Add(MemberId(3))));
        let replaced = [replica(1, 0), replica(2, 0), replica(3, 7)];
        assert_eq!(next(&replaced, 1), None, "the new one is not complete yet");
        let complete = [replica(1, 0), replica(2, 0), replica(3, 0)];
        assert_eq!(next(&complete, 1), Some(ReplicaChange::Remove(replica(1, 0), vec![MemberId(2), MemberId(3)])));
        all.0[1].status.checked = false;
        assert_eq!(next_change(&complete, 2, &all, |_| false), None, "one of the kept nodes may have lost its disk");
    }

    #[test]
    fn a_session_awaits_a_copy_only_if_the_repair_can_make_one() {
        let mut all = members(&["/a", "/b", "/c"]);
        let awaits = |all: &Members, replicas: &[Replica]| awaits_copy(replicas, 2, all, Duration::from_secs(600));
        let both = [replica(1, 0), replica(2, 0)];
        assert!(!awaits(&all, &both));
        assert!(awaits(&all, &[replica(1, 0)]));
        assert!(awaits(&all, &[replica(1, 0), replica(2, 5)]));
        assert!(!awaits(&all, &[replica(1, 5), replica(2, 5)]), "no node has all blocks");
        all.0[1].answers = false;
        assert!(!awaits(&all, &both), "the second node may return");
        assert!(!awaits(&all, &[replica(1, 0), replica(2, 5)]), "the second node waits when it returns");
        assert!(awaits(&all, &[replica(1, 5), replica(2, 0)]));
        all.0[1].leaves = true;
        assert!(awaits(&all, &both), "another node has taken the place of the second");
        assert!(!awaits(&all, &[replica(2, 0)]), "the only copy is lost");
        all.0[2].status.free_bytes = 0;
        assert!(!awaits(&all, &both), "no node has space");
    }

    #[test]
    fn lost_replicas_make_place_for_new_ones() {
        let all = members(&["/a", "/b", "/c", "/d", "/e"]);
        let next = |replicas: &[Replica]| next_change(replicas, 3, &all, |node| node.0 <= 2);
        let full = [replica(1, 0), replica(2, 3), replica(3, 0), replica(4, 7)];
        assert_eq!(next(&full), None, "the last one is not complete yet");
        let complete = [replica(1, 0), replica(2, 3), replica(3, 0), replica(4, 0)];
        assert_eq!(next(&complete), Some(ReplicaChange::Remove(replica(2, 3), vec![MemberId(3), MemberId(4)])));
    }

    #[test]
    fn a_draining_node_completes_its_replica_before_another_one_makes_place() {
        let mut all = members(&["/a", "/b", "/c", "/d", "/e"]);
        all.0[..3].iter_mut().for_each(|member| member.leaves = true);
        let next = |replicas: &[Replica]| next_change(replicas, 2, &all, |node| node.0 <= 3);
        assert_eq!(next(&[replica(1, 9), replica(2, 8), replica(3, 7), replica(4, 0)]), None);
        let completed = [replica(1, 0), replica(2, 8), replica(3, 7), replica(4, 0)];
        assert_eq!(next(&completed), Some(ReplicaChange::Remove(replica(3, 7), vec![MemberId(4), MemberId(1)])));
    }

    #[test]
    fn a_replica_moves_away_from_a_shared_host_and_from_a_full_node_that_lacks_blocks() {
        let mut all = members(&["/a", "/a", "/b"]);
        let next = |all: &Members, replicas: &[Replica]| next_change(replicas, 2, all, |_| false);
        assert_eq!(next(&all, &[replica(1, 0), replica(2, 0)]), Some(ReplicaChange::Add(MemberId(3))));
        let moved = next(&all, &[replica(1, 0), replica(2, 0), replica(3, 0)]);
        assert_eq!(moved, Some(ReplicaChange::Remove(replica(2, 0), vec![MemberId(1), MemberId(3)])));
        all.0[2].status.free_bytes = 0;
        assert_eq!(next(&all, &[replica(1, 0), replica(3, 0)]), None);
        assert_eq!(next(&all, &[replica(1, 0), replica(3, 9)]), Some(ReplicaChange::Add(MemberId(2))));
    }
}
