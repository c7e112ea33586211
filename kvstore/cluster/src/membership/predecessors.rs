//! Recognizes the member whose place a node takes when it returns with an empty data folder, and so with a new number.
//!
//! ```text
//! the node that admits it   drains the silent member of that name, so that its copies are replaced at once
//! the new node              removes that member when it has neither a vote nor a session left
//! ```
//! A name alone proves nothing, since nodes can share one, as all without `node_name` do. A mistake costs no data either way: a drained
//! member keeps each copy until others have it, and its removal can be undone.

use std::time::Duration;

use kvkeep_core::catalogue::{CatalogueCommand, DEFAULT_NODE_NAME, MemberRecord};
use kvkeep_core::{Error, ErrorKind, MemberId, Result};

use super::MemberLog;
use super::removal::{IN_FLIGHT, POLL};
use super::voters::LOST_AFTER;
use crate::peer_health::SILENT_AFTER;

/// Number of removed members of one name that the catalogue keeps. A pod without a lasting volume adds one with each start.
const MAX_REMOVED: usize = 16;

/// The other members that have this name.
fn namesakes(log: &impl MemberLog, node: MemberId, name: &str) -> Vec<MemberRecord> {
    let mut records = log.records();
    records.retain(|record| record.id != node && !record.removed && record.name == name);
    records
}

/// Drains the silent members that have the name of a node that has just joined: all of them if the admin has chosen that name and no
/// running member has it, and otherwise those that also have its address.
pub(super) async fn drain_for(log: &impl MemberLog, new: MemberId, name: &str, address: &str) -> Result<()> {
    let mut namesakes = namesakes(log, new, name);
    namesakes.retain(|record| !record.draining);
    let mut is_unique = name != DEFAULT_NODE_NAME && namesakes.iter().all(|other| other.id != log.own());
    for other in &namesakes {
        is_unique = is_unique && has_fallen_silent(log, other).await;
    }
    // A later member is silent while it waits for its own admission, and this node may be the one that has died meanwhile.
    for old in namesakes.iter().filter(|other| other.id < new) {
        if is_unique || old.address == address && has_fallen_silent(log, old).await {
            // Any other kind of error would end the new node, whose next attempt finds the newest members.
            drain(log, old.id, new).await.map_err(|error| {
                Error::new(ErrorKind::Unavailable, "cannot drain the former node of this name yet").with("cause", error)
            })?;
        }
    }
    Ok(())
}

/// The oldest removed member with this name, if the catalogue should forget it to make room for another one.
pub(super) fn surplus(records: &[MemberRecord], name: &str) -> Option<MemberId> {
    // The record of the first node is never forgotten.
    let removed = || records.iter().filter(|old| old.removed && old.name == name && old.id != MemberId::FIRST);
    removed().next().map(|oldest| oldest.id).filter(|_| removed().count() >= MAX_REMOVED)
}

/// Waits until a member has either sent another heartbeat or counts as silent, because it may have failed only a moment ago.
async fn has_fallen_silent(log: &impl MemberLog, member: &MemberRecord) -> bool {
    let mut waited = Duration::ZERO;
    loop {
        let silent_for = log.observe(member).silent_for;
        if silent_for >= SILENT_AFTER || silent_for + IN_FLIGHT < waited {
            return silent_for >= SILENT_AFTER;
        }
        log.pause(POLL).await;
        waited += POLL;
    }
}

async fn drain(log: &impl MemberLog, old: MemberId, new: MemberId) -> Result<()> {
    log.change(CatalogueCommand::DrainMember { member: old, draining: true }).await?;
    tracing::info!(%old, %new, "a node has returned with another data folder, so the copies of the former one are replaced");
    Ok(())
}

/// Whether a node has taken the place of a silent namesake. `is_expected`: the node has just joined, or the namesake is leaving.
fn replaces(own: &MemberRecord, other: &MemberRecord, is_only_one_running: bool, is_expected: bool) -> bool {
    let is_unique = is_only_one_running && own.name != DEFAULT_NODE_NAME;
    let signs = [is_unique, other.address == own.address, is_expected];
    signs.into_iter().filter(|sign| *sign).count() >= 2
}

/// Takes the next step towards the removal of the members whose place this node has taken. Returns whether none is left. `is_new`: its
/// data folder was empty at its start.
///
/// It also drains those that were not drained when this one was admitted, because a node of an older release did that, or because their
/// own join was still under way.
///
/// # Errors
/// Errors of the raft groups.
pub async fn retire(log: &impl MemberLog, is_new: bool) -> Result<bool> {
    let Some(own) = log.records().into_iter().find(|record| record.id == log.own() && !record.removed) else {
        return Ok(true);
    };
    let mut predecessors = namesakes(log, own.id, &own.name);
    let is_only_one_running = predecessors.iter().all(|other| !log.observe(other).answers);
    // A later member can have drained this one: its join was faster, or this node has its former data folder back.
    let was_mistaken = |other: &MemberRecord| own.draining && own.id < other.id;
    predecessors.retain(|other| {
        let is_expected = is_new || other.draining || was_mistaken(other);
        !log.observe(other).answers && replaces(&own, other, is_only_one_running, is_expected)
    });
    let is_lost = |old: &&MemberRecord| log.observe(old).silent_for >= LOST_AFTER;
    for old in predecessors.iter().filter(is_lost).filter(|old| !old.draining) {
        drain(log, old.id, own.id).await?;
    }
    if predecessors.iter().any(|other| was_mistaken(other) && (other.draining || is_lost(&other))) {
        log.change(CatalogueCommand::DrainMember { member: own.id, draining: false }).await?;
    }
    for old in predecessors.iter().filter(is_lost) {
        log.catch_up().await?;
        let votes = log.groups().await?.iter().flatten().any(|member| member.node == old.id && member.votes);
        if !votes && log.sessions_on(old.id).is_empty() {
            log.change(CatalogueCommand::RemoveMember { member: old.id }).await?;
            tracing::info!(node = %old.id, "removed the node whose place this one has taken");
        }
    }
    Ok(predecessors.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: u64, name: &str, address: &str) -> MemberRecord {
        MemberRecord {
            id: MemberId(id),
            join_number: id,
            name: name.into(),
            address: address.into(),
            removed: false,
            draining: false,
        }
    }

    #[test]
    fn neither_a_shared_name_nor_the_default_one_identifies_a_node() {
        // The name, the address of the silent member, whether no other namesake runs, whether it is expected to go, and the result.
        for (name, address, is_only_one_running, is_expected, is_replaced) in [
            ("pod", "other", true, true, true),
            ("pod", "own", true, false, true),
            ("pod", "own", false, true, true),
            ("pod", "other", true, false, false),
            ("pod", "other", false, true, false),
            (DEFAULT_NODE_NAME, "other", true, true, false),
            (DEFAULT_NODE_NAME, "own", true, true, true),
        ] {
            let other = record(1, name, address);
            assert_eq!(
                replaces(&record(2, name, "own"), &other, is_only_one_running, is_expected),
                is_replaced,
                "{other:?}"
            );
        }
    }

    #[test]
    fn only_the_oldest_of_many_removed_members_of_one_name_is_forgotten() {
        let record = |id| MemberRecord { removed: id != 2, ..record(id, "pod", "") };
        let records: Vec<_> = (1..=MAX_REMOVED as u64 + 2).map(record).collect();
        assert_eq!(surplus(&records, "pod"), Some(MemberId(3)));
        assert_eq!(surplus(&records[..records.len() - 1], "pod"), None);
        assert_eq!(surplus(&records, "other"), None);
    }
}
