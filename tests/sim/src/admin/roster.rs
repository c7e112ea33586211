//! The true state of the cluster's members. A node's own view can be outdated, so the simulation's checks use this one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kvkeep_core::MemberId;
use kvkeep_core::catalogue::MemberRecord;

/// The newest catalogue, and the fate of each node.
#[derive(Default)]
pub struct Roster {
    /// The last entry of the catalogue's log that a node has applied.
    pub(super) index: u64,
    /// The last entry that has removed a node.
    pub(super) last_removal: u64,
    pub records: Vec<MemberRecord>,
    /// Nodes that will never run again.
    pub(super) gone: BTreeSet<MemberId>,
    /// When each node has stopped last.
    stops: BTreeMap<MemberId, Duration>,
    /// When each proposed removal of a node has begun, at the earliest, since the last one that was applied.
    pub(super) removals: BTreeMap<MemberId, Duration>,
}

impl Roster {
    /// Number of nodes that have ever joined.
    pub fn joined(&self) -> usize {
        self.records.len()
    }

    pub fn is_gone(&self, node: MemberId) -> bool {
        self.gone.contains(&node)
    }

    pub fn stopped(&mut self, node: MemberId, now: Duration) {
        self.stops.insert(node, now);
    }

    /// Whether a node has stopped at this time or later.
    pub(super) fn has_stopped_since(&self, node: MemberId, time: Duration) -> bool {
        self.stops.get(&node).is_some_and(|stop| *stop >= time)
    }

    pub(super) fn members(&self) -> Vec<MemberId> {
        self.records.iter().filter(|record| !record.removed).map(|record| record.id).collect()
    }
}
