//! Idle sessions: how a session leaves the table for the archive, and how it returns.
//!
//! ```text
//!             Leave, only the blocks              Leave
//! in the cluster ──────────────> only its record ──────> only in the archive
//!             <──────────────                     <──────
//!                 Replace                          Enter
//! ```
//! The table keeps nothing of a session that has left. A node that looks for it reads the archive, and what it has read is outdated if
//! the session returns and leaves again, or is deleted, in the meantime. The node therefore notes [`SessionTable::last_departure`]
//! first, and its command takes effect only if no session with that name has departed since. Names share 65,536 buckets, so
//! a command can also be refused because of another session, and is then repeated.

use super::command::{LeavingSession, Observation, SessionCommand, SessionOutcome};
use super::table::{SessionTable, Write};
use super::{Residence, Session, SessionName, stored};
use crate::types::Durability;

impl SessionTable {
    /// The log index of the last departure of any session. If it is not 0, all nodes can apply the commands of this module.
    pub fn last_departure(&self) -> u64 {
        self.departures.last
    }

    /// Whether a session with this name may have left, returned or been erased after this log index.
    pub fn has_departed(&self, name: &SessionName, since: u64) -> bool {
        name.id.as_internal().is_none() && self.departures.of(name) > since
    }

    /// Whether any session has ever left for the archive with its record.
    pub fn has_idle_sessions(&self) -> bool {
        self.departures.has_left
    }

    /// Whether the archive has ever had the only copy of a session, or of its blocks.
    pub fn depends_on_archive(&self) -> bool {
        self.departures.has_left || self.departures.have_blocks_left
    }

    /// Whether a command would create a session from outdated knowledge of the archive.
    pub(super) fn is_outdated(&self, command: &SessionCommand, since: u64) -> bool {
        command.created_name().is_some_and(|name| !self.all.contains_key(&name) && self.has_departed(&name, since))
    }

    fn depart(&mut self, name: &SessionName, index: u64, writes: &mut Vec<Write>) {
        writes.push(Write::Put(self.departures.record(name, index), stored::encode(&index)));
    }

    /// Gives a session that has just returned its residence.
    pub(super) fn settle_in(
        &mut self,
        name: &SessionName,
        residence: Residence,
        index: u64,
        now_ms: u64,
        writes: &mut Vec<Write>,
    ) {
        self.depart(name, index, writes);
        self.store_head(name, writes, |session| {
            session.residence = Residence { used_ms: now_ms, returned_ms: now_ms, ..residence };
        });
    }

    pub(super) fn leave(
        &mut self,
        leaving: Vec<LeavingSession>,
        index: u64,
        writes: &mut Vec<Write>,
    ) -> SessionOutcome {
        let mut left = Vec::new();
        for LeavingSession { name, revision, properties, only_blocks, parent } in leaving {
            let Some(session) = self.all.get(&name) else { continue };
            // Two changes of properties within a millisecond have the same revision.
            let archived = Session {
                uid: session.uid,
                residence: session.residence.clone(),
                ttl_start: session.ttl_start,
                ..session.with_properties(properties)
            };
            let has_parent =
                parent.is_some_and(|id| self.all.contains_key(&SessionName { namespace: name.namespace, id }));
            if session.revision() != revision || archived != **session || session.pinned.is_some() || has_parent {
                continue;
            }
            if !only_blocks && !session.is_redated() {
                self.delete(&name, writes);
            } else if only_blocks && session.durability == Durability::Durable {
                self.store_head(&name, writes, |session| {
                    session.durability = Durability::Cached;
                    session.residence.blocks_left = true;
                });
            } else {
                continue;
            }
            let (flag, key) = match only_blocks {
                true => (&mut self.departures.have_blocks_left, stored::BLOCKS_LEFT_KEY),
                false => (&mut self.departures.has_left, stored::HAS_LEFT_KEY),
            };
            if !std::mem::replace(flag, true) {
                writes.push(Write::Put(key.to_vec(), stored::encode(&true)));
            }
            self.depart(&name, index, writes);
            left.push(name);
        }
        SessionOutcome::Left(left)
    }

    /// Deletes a session whose tombstone has just been created.
    pub(super) fn erase(&mut self, name: &SessionName, index: u64, writes: &mut Vec<Write>) -> SessionOutcome {
        self.depart(name, index, writes);
        SessionOutcome::Deleted(self.delete(name, writes))
    }

    pub(super) fn observe(&mut self, seen: Vec<(SessionName, Observation)>, now_ms: u64, writes: &mut Vec<Write>) {
        for (name, observation) in seen {
            self.store_head(&name, writes, |session| match observation {
                Observation::Archived(revision) => session.residence.is_archived |= session.revision() == revision,
                Observation::Used => {
                    session.residence.used_ms = now_ms;
                    session.residence.reads += 1;
                }
                Observation::BranchesReturned { returned_ms } if returned_ms == session.residence.returned_ms => {
                    session.residence.idle_branches.clear();
                }
                Observation::BranchesReturned { .. } => {}
            });
        }
    }
}
