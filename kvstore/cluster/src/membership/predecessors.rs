//! Recognizes the member whose place a node takes when it returns with an empty data folder, and so with a new number.
//!
//! ```text
//! the node that admits it   drains the silent member of that name, so that its copies are replaced at once
//! the new node              removes that member when it has neither a vote nor a session left
//! ```
//! A name alone proves nothing, since all nodes without `node_name` share one. A mistake costs no data either way: a drained member
//! keeps each copy until others have it, and its removal can be undone.

use std::time::Duration;

use kvkeep_core::catalogue::{CatalogueCommand, MemberRecord};
use kvkeep_core::{Error, ErrorKind, MemberId, Result};

use super::MemberLog;
use super::removal::{IN_FLIGHT, POLL};
use super::voters::LOST_AFTER;
use crate::peer_health::SILENT_AFTER;

/// The other members that have this name.
fn namesakes(log: &impl MemberLog, node: MemberId, name: &str) -> Vec<MemberRecord> {
    let mut records = log.records();
    records.retain(|record| record.id != node && !record.removed && record.name == name);
    records
}

/// Drains the silent member that has the name of a node that has just joined, if it also has its address or is the only one of that name.
pub(super) async fn drain_for(log: &impl MemberLog, new: MemberId, name: &str, address: &str) -> Result<()> {
    let mut namesakes = namesakes(log, new, name);
    namesakes.retain(|record| !record.draining);
    let is_unique = namesakes.len() == 1;
    for old in namesakes.iter().filter(|old| old.id != log.own() && (is_unique || old.address == address)) {
        if has_fallen_silent(log, old).await {
            // Any other kind of error would end the new node, whose next attempt finds the newest members.
            drain(log, old.id, new).await.map_err(|error| {
                Error::new(ErrorKind::Unavailable, "cannot drain the former node of this name yet").with("cause", error)
            })?;
        }
    }
    Ok(())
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

/// Takes the next step towards the removal of the members whose place this node has taken. Returns whether none is left.
///
/// It also drains those that a node of an older release has not drained when it admitted this one.
///
/// # Errors
/// Errors of the raft groups.
pub async fn retire(log: &impl MemberLog) -> Result<bool> {
    let Some(own) = log.records().into_iter().find(|record| record.id == log.own() && !record.removed) else {
        return Ok(true);
    };
    let mut predecessors = namesakes(log, own.id, &own.name);
    let is_unique = predecessors.iter().all(|other| !log.observe(other).answers);
    predecessors.retain(|other| {
        let signs = [other.draining, other.address == own.address, is_unique];
        !log.observe(other).answers && signs.into_iter().filter(|sign| *sign).count() >= 2
    });
    for old in predecessors.iter().filter(|old| log.observe(old).silent_for >= LOST_AFTER) {
        if !old.draining {
            if own.draining && own.id < old.id {
                // This node was taken for lost, and has its data folder back.
                log.change(CatalogueCommand::DrainMember { member: own.id, draining: false }).await?;
            }
            drain(log, old.id, own.id).await?;
        }
        log.catch_up().await?;
        let votes = log.groups().await?.iter().flatten().any(|member| member.node == old.id && member.votes);
        if !votes && log.sessions_on(old.id).is_empty() {
            log.change(CatalogueCommand::RemoveMember { member: old.id }).await?;
            tracing::info!(node = %old.id, "removed the node whose place this one has taken");
        }
    }
    Ok(predecessors.is_empty())
}
