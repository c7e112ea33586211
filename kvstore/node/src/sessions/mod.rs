//! Sessions of a node: raft group 1, and the work that keeps the promises of sessions.
//!
//! ```text
//! append              look up the blocks -> protect them -> make them durable if needed -> put token ids -> other replicas ->
//!                     raft -> reply
//! restore             look up the blocks -> load them from NVMe, many at a time -> report missing blocks
//! garbage collection  mark the blocks of all sessions -> release blocks without a mark that only sessions needed
//! ```
//! Read in this order: `machine` (the state machine) -> `group` (requests to it) -> `lifecycle` (open, change, delete) ->
//! `append` -> `token_blocks` -> `replicate` -> `manifest` -> `api/restore.rs` -> `pins` -> `priority` -> `due` ->
//! `gc` -> `health` -> `fsck` -> `orphans` (sessions of removed namespaces) -> `private` -> `branches` ->
//! `maintenance` (the background work).
//! `notes` and `dropped_blocks` keep facts about namespaces in the same group.
//!
//! `kvkeep_cluster::sessions` has the steps of an append, a garbage collection and a repair, which involve several nodes.
//!
//! Put, get and lookup never use this module.

mod append;
pub(crate) mod branches;
pub(crate) mod dropped_blocks;
mod due;
mod fsck;
mod gc;
pub(crate) mod group;
pub(crate) mod health;
mod lifecycle;
mod machine;
mod maintenance;
pub(crate) mod manifest;
pub(crate) mod notes;
mod orphans;
mod pins;
mod priority;
mod private;
mod replicate;
mod token_blocks;

use std::sync::atomic::AtomicU64;

use kvkeep_cluster::sessions::GcState;
use kvkeep_core::{Error, ErrorKind, Result};

use crate::consensus::Consensus;

pub use append::AppendRequest;
pub(crate) use private::is_private;

/// The sessions of a node.
pub(crate) struct SessionStore {
    pub(crate) group: group::SessionGroup,
    pins: pins::Pins,
    due: due::Due,
    gc: GcState,
    archived_branches: branches::ArchivedBranches,
    slow_count: health::SlowCount,
    /// Number of calls that have removed durable blocks.
    removals: AtomicU64,
}

impl SessionStore {
    /// Opens the raft group. Blocks.
    pub(crate) fn open(consensus: &Consensus) -> Result<Self> {
        let group = group::SessionGroup::open(consensus)?;
        let (pins, due, gc, archived_branches, slow_count, removals) = Default::default();
        Ok(Self { group, pins, due, gc, archived_branches, slow_count, removals })
    }
}

fn unexpected_outcome() -> Error {
    Error::new(ErrorKind::Conflict, "the state machine of the sessions returned an unexpected outcome")
}
