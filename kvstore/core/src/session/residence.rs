//! What the cluster records about a session in order to move it to the archive: whether the archive is up to date, and
//! when the session was last used. The commands in `departures` change this [`Residence`].

use serde::{Deserialize, Serialize};

use super::{Session, SessionId};
use crate::error::{Error, ErrorKind, Result};
use crate::types::Durability;

/// What the cluster knows about a session for the sake of the archive. Without an archive, it has its default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Residence {
    /// A node has reported that the archive has the current state.
    pub is_archived: bool,
    /// The session is durable, but only the archive must keep its blocks. [`Session::durability`] is `cached` meanwhile.
    pub blocks_left: bool,
    /// Time of the last reported use that changed nothing, on the leaders' clock.
    pub used_ms: u64,
    /// Number of such reports.
    pub reads: u64,
    /// Time at which the session returned from the archive. 0: it has never left.
    pub returned_ms: u64,
    /// Its branches that had left with it, and may not have returned yet.
    pub idle_branches: Vec<SessionId>,
}

impl Session {
    /// The durability that clients have asked for.
    pub fn declared_durability(&self) -> Durability {
        if self.residence.blocks_left { Durability::Durable } else { self.durability }
    }

    /// Time since the last change or the last reported use, in milliseconds. After a restore, the former can be ahead of the clock.
    pub fn unused_ms(&self, now_ms: u64) -> u64 {
        now_ms.abs_diff(self.changed_ms).min(now_ms.abs_diff(self.residence.used_ms))
    }

    /// Fails if a change needs the blocks, and only the archive has them.
    ///
    /// # Errors
    /// `Unavailable`, for which [`needs_archived_blocks`] is true.
    pub fn check_has_blocks(&self, id: &SessionId) -> Result<()> {
        match self.residence.blocks_left {
            true => Err(Error::new(ErrorKind::Unavailable, BLOCKS_LEFT).with("session", id)),
            false => Ok(()),
        }
    }
}

const BLOCKS_LEFT: &str =
    "only the archive has the blocks of the session: try again, on a node with the settings of that archive";

/// Returns whether a change was refused because only the archive has the blocks of its session.
pub fn needs_archived_blocks(error: &Error) -> bool {
    error.message() == BLOCKS_LEFT
}
