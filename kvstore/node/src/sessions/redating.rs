//! Gives sessions with a wrong stamp a new start for their time to live, before the leader lets any expire.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_core::Result;
use kvkeep_core::clock::Times;
use kvkeep_core::session::{SessionCommand, SessionName};
use kvkeep_store::clock::Clock;

use super::edits::SessionEdits;
use super::group::SessionGroup;

/// Maximum number of sessions in one command.
const REDATE_MOST: usize = 1024;
/// Pause between two searches for each session in the table, so that they take a small share of the time.
const PAUSE_PER_SESSION: Duration = Duration::from_micros(20);

/// Finds and corrects the sessions whose time to live counts from a wrong time.
pub(super) struct Redating<'a> {
    group: &'a SessionGroup,
    edits: &'a SessionEdits,
    clock: &'a Arc<Clock>,
    next_search: Instant,
}

impl<'a> Redating<'a> {
    pub fn new(group: &'a SessionGroup, edits: &'a SessionEdits, clock: &'a Arc<Clock>) -> Self {
        Self { group, edits, clock, next_search: Instant::now() }
    }

    /// Returns whether the sessions that are due at this time may be deleted. They must wait if one of them is misdated, and a node of an
    /// older release could not apply the correction.
    pub async fn prepare_expiry(&mut self, due_ms: u64) -> Result<bool> {
        let times = self.clock.times();
        let is_urgent = self.group.stored().due(due_ms).any(|(_, session)| session.is_misdated(&times));
        if !self.edits.are_enabled() {
            return Ok(!is_urgent);
        }
        if is_urgent || Instant::now() >= self.next_search {
            for names in self.search(&times).chunks(REDATE_MOST) {
                // If the clock has just gone back, the new start must still be later than the expiry that follows.
                let now_ms = self.clock.steady_unix_ms().max(times.stamp_ms).max(due_ms);
                self.group.change(&SessionCommand::Redate { now_ms, names: names.to_vec() }).await?;
            }
        }
        Ok(true)
    }

    fn search(&mut self, times: &Times) -> Vec<SessionName> {
        let table = self.group.stored();
        self.next_search = Instant::now() + PAUSE_PER_SESSION * table.len() as u32;
        table.misdated(times)
    }
}
