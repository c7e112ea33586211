//! Which nodes belong to the cluster, and which of them vote.
//!
//! The catalogue lists the members. [`admit`], [`drain`], [`removal`] and [`restore`] change that list, and the leader of each
//! raft group follows it in the steps of [`voters`]. Both levels judge by the nodes that answer, because a node can fail between them.
//!
//! A node that returns takes the place of its [`predecessors`], and waits for its [`readiness`].

pub mod predecessors;
pub mod readiness;
pub mod removal;
pub mod voters;

use std::future::Future;
use std::time::Duration;

use kvkeep_core::catalogue::{CatalogueCommand, CatalogueOutcome, MemberRecord};
use kvkeep_core::{Error, ErrorKind, MemberId, Result};

use crate::sessions::{Members, NamedSessions, ReplicaNode};

/// The version of the catalogue's commands with guarded removals, restores and replacements.
const GUARDED_VERSION: u32 = 6;

/// A member of a raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupMember {
    /// The node.
    pub node: MemberId,
    /// False for a learner.
    pub votes: bool,
    /// The last entry that it is known to have. Only the leader knows this.
    pub matched: u64,
}

/// The catalogue, the raft groups and the other nodes, as one node sees them.
pub trait MemberLog: Send + Sync {
    /// The number of this node.
    fn own(&self) -> MemberId;

    /// The nodes in its catalogue by number, including the removed ones.
    fn records(&self) -> Vec<MemberRecord>;

    /// What it has heard from a node, which can be itself.
    fn observe(&self, record: &MemberRecord) -> ReplicaNode;

    /// The members of each raft group, in its state.
    fn groups(&self) -> impl Future<Output = Result<Vec<Vec<GroupMember>>>> + Send;

    /// The sessions of which a node is a replica, in its state.
    fn sessions_on(&self, node: MemberId) -> NamedSessions;

    /// Whether a node has said that it lacks this version of the commands. A node that was never heard has not, because a dead
    /// one must not prevent the commands that deal with dead nodes.
    fn is_older(&self, node: MemberId, version: u32) -> bool;

    /// Waits until its state has all acknowledged changes.
    fn catch_up(&self) -> impl Future<Output = Result<()>> + Send;

    /// Changes the catalogue.
    fn change(&self, command: CatalogueCommand) -> impl Future<Output = Result<CatalogueOutcome>> + Send;

    /// Commits a command of the catalogue even if its outcome is known, and ignores that outcome.
    fn commit(&self, command: &CatalogueCommand) -> impl Future<Output = Result<()>> + Send;

    /// Waits.
    fn pause(&self, time: Duration) -> impl Future<Output = ()> + Send;
}

fn members(log: &impl MemberLog) -> Members {
    Members(log.records().iter().filter(|record| !record.removed).map(|record| log.observe(record)).collect())
}

fn older_member(log: &impl MemberLog) -> Option<MemberId> {
    members(log).0.iter().map(|member| member.node).find(|node| log.is_older(*node, GUARDED_VERSION))
}

/// Whether a node was removed or replaced, and no raft group needs its vote any more. Its connections are refused then.
pub fn has_left(node: MemberId, records: &[MemberRecord], groups: &[Vec<GroupMember>]) -> bool {
    is_removed(node, records) && groups.iter().flatten().all(|member| member.node != node)
}

/// Whether a node was removed or replaced. One that has joined after the last of these records was not.
pub fn is_removed(node: MemberId, records: &[MemberRecord]) -> bool {
    match records.iter().find(|record| record.id == node) {
        Some(record) => record.removed,
        None => node != MemberId::FIRST && records.last().is_some_and(|last| node < last.id),
    }
}

/// Adds a node, and returns its number. In a full cluster, it replaces one that has been silent for `gone_after`, and has neither a
/// vote nor a session.
///
/// # Errors
/// `TooLarge` if there is no such node; errors of the catalogue.
pub async fn admit(
    log: &impl MemberLog,
    join_number: u64,
    name: &str,
    address: &str,
    gone_after: Duration,
) -> Result<MemberId> {
    let add = |old| match old {
        None => CatalogueCommand::AddMember { join_number, name: name.into(), address: address.into() },
        Some(old) => CatalogueCommand::ReplaceMember { old, join_number, name: name.into(), address: address.into() },
    };
    let surplus = predecessors::surplus(&log.records(), name).filter(|_| older_member(log).is_none());
    let outcome = match log.change(add(surplus)).await {
        Err(full) if full.kind() == ErrorKind::TooLarge && older_member(log).is_none() => {
            let old = longest_gone(log, gone_after).await?.ok_or(full)?;
            tracing::info!(node = %old, "a new node takes the place of one that is gone");
            log.change(add(Some(old))).await.map_err(|error| match error.kind() {
                ErrorKind::TooLarge => {
                    Error::new(ErrorKind::Unavailable, "another node has taken the free place; try again")
                }
                _ => error,
            })?
        }
        outcome => outcome?,
    };
    match outcome {
        CatalogueOutcome::Member(new) => predecessors::drain_for(log, new, name, address).await.map(|()| new),
        _ => Err(Error::new(ErrorKind::Conflict, "the catalogue returned an unexpected outcome")),
    }
}

async fn longest_gone(log: &impl MemberLog, gone_after: Duration) -> Result<Option<MemberId>> {
    log.catch_up().await?;
    let groups = log.groups().await?;
    let votes = |node| groups.iter().flatten().any(|member| member.node == node && member.votes);
    let mut gone = members(log).0;
    gone.retain(|member| !member.answers && member.silent_for >= gone_after && !votes(member.node));
    gone.sort_by_key(|member| std::cmp::Reverse(member.silent_for));
    Ok(gone.iter().map(|member| member.node).find(|node| log.sessions_on(*node).is_empty()))
}

/// Begins or ends the drain of a node, and returns the number of its sessions that other nodes must still take over.
///
/// # Errors
/// Errors of the catalogue.
pub async fn drain(log: &impl MemberLog, member: MemberId, draining: bool) -> Result<u64> {
    log.catch_up().await?;
    log.change(CatalogueCommand::DrainMember { member, draining }).await?;
    Ok(log.sessions_on(member).len() as u64)
}

/// Undoes the removal of a node. Its replicas count again unless they were replaced, and it begins without a vote.
///
/// # Errors
/// `Conflict` if a node has an older release; errors of the catalogue.
pub async fn restore(log: &impl MemberLog, member: MemberId) -> Result<()> {
    log.catch_up().await?;
    if let Some(older) = older_member(log) {
        let message = "a node has an older version of kvkeepd that cannot apply this change: upgrade it first";
        return Err(Error::new(ErrorKind::Conflict, message).with("node", older));
    }
    log.change(CatalogueCommand::RestoreMember { member }).await.map(drop)
}
