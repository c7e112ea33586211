//! [`PeerHealth`]: whether another node can be asked. All times are on the monotonic clock of this node.
//!
//! There are two answers. An engine can compute what it does not get, so lookups and gets skip a node that has failed or
//! [stalls](PeerHealth::stalls). Sessions prefer other nodes then, but still ask it if they need it, because a slow node stores a
//! copy as safely as a fast one.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::time::Duration;

use crate::pool::EvictionCost;
use crate::spill::AcceptedPrefixes;

/// A node whose last sign of life is older than this is not asked.
pub const SILENT_AFTER: Duration = Duration::from_secs(2);

/// Number of round trips that are remembered. Their median counts.
const ROUND_TRIPS: usize = 5;

/// How long a call waits for a sign of life of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// `cluster.silence_timeout_ms`: the caller can do without the node.
    Brief,
    /// At least as long as the node's heartbeats count.
    Full,
}

/// The zone and the host of a node, which can fail together with all their nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Location {
    zone: Option<u64>,
    /// `None`: it is unknown, and counts as a host of its own.
    host: Option<u64>,
}

impl Location {
    /// The location with these names. An empty name is unknown.
    pub fn new(zone: &str, host: &str) -> Self {
        let hash = |name: &str| {
            let mut hasher = DefaultHasher::new();
            name.hash(&mut hasher);
            (!name.is_empty()).then(|| hasher.finish())
        };
        Self { zone: hash(zone), host: hash(host) }
    }

    /// Whether both are in one zone. All nodes without a zone are.
    pub fn shares_zone(self, other: Self) -> bool {
        self.zone == other.zone
    }

    /// Whether both are on one host.
    pub fn shares_host(self, other: Self) -> bool {
        self.host.is_some() && self == other
    }
}

/// What a node reports about itself in each heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// MiB that it has served since its last heartbeat.
    pub load: u32,
    /// Free bytes on NVMe. 0 if it takes no further sessions.
    pub free_bytes: u64,
    /// It has no NVMe tier.
    pub no_disk: bool,
    /// Its zone and host.
    pub location: Location,
    /// Its setting `cluster.copies`. 0: unknown.
    pub copies: u32,
    /// Since its start it has compared the blocks of its sessions with those on its disk, and reported the missing ones.
    pub checked: bool,
    /// The prefixes that it accepts before other nodes evict them.
    pub accepted: AcceptedPrefixes,
    /// It sends new blocks to the coldest node.
    pub pools: bool,
    /// `None`: it accepts no new blocks of others.
    pub eviction_cost: Option<EvictionCost>,
    /// The bytes that its repair has copied since its start.
    pub repaired_bytes: u64,
    /// It is about to stop.
    pub stopping: bool,
    /// Time since its start. `None`: its release does not report that.
    pub uptime: Option<Duration>,
}

/// The signs of life of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerHealth {
    heard: Option<Duration>,
    late: Option<Duration>,
    is_cut_off: bool,
    stalls: bool,
    /// The newest one first.
    round_trips: [Option<Duration>; ROUND_TRIPS],
    status: NodeStatus,
}

impl PeerHealth {
    /// A heartbeat has arrived.
    pub fn heartbeat(&mut self, now: Duration, status: NodeStatus) {
        (self.heard, self.status) = (Some(now), status);
    }

    /// A reply has brought a newer cost than the last heartbeat.
    pub fn set_eviction_cost(&mut self, cost: Option<EvictionCost>) {
        self.status.eviction_cost = cost;
    }

    /// A lookup or a get on the node has failed. Those skip it until its next heartbeat.
    pub fn was_late(&mut self, now: Duration) {
        self.late = Some(now);
    }

    /// A call has had no sign of life for too long. The node stalls until it answers a ping, whatever its heartbeats say.
    pub fn stall(&mut self) {
        self.stalls = true;
    }

    /// See [`Self::stall`].
    pub fn stalls(&self) -> bool {
        self.stalls
    }

    /// The node has answered a ping after this time.
    pub fn pong(&mut self, round_trip: Duration) {
        self.stalls = false;
        self.round_trips.rotate_right(1);
        self.round_trips[0] = Some(round_trip);
    }

    /// The usual time until the node answers a ping. Zero until it has answered one.
    pub fn round_trip(&self) -> Duration {
        let mut times = self.round_trips;
        times.sort_unstable();
        let unknown = times.iter().filter(|time| time.is_none()).count();
        times[(unknown + ROUND_TRIPS - 1) / 2].unwrap_or_default()
    }

    /// Records whether the last attempt to connect to the node has failed. Its heartbeats can arrive all the same.
    pub fn set_cut_off(&mut self, is_cut_off: bool) {
        self.is_cut_off = is_cut_off;
    }

    /// Whether the last attempt to connect to the node has failed.
    pub fn is_cut_off(&self) -> bool {
        self.is_cut_off
    }

    /// Time since the last heartbeat. `None`: there was none since the start of this node.
    pub fn silent_for(&self, now: Duration) -> Option<Duration> {
        self.heard.map(|heard| now.saturating_sub(heard))
    }

    /// The status in its last heartbeat, however old that is.
    pub fn status(&self) -> NodeStatus {
        self.status
    }

    /// Whether the node runs and can be reached, however slowly.
    pub fn answers(&self, now: Duration) -> bool {
        self.silent_for(now).is_some_and(|silent| silent < SILENT_AFTER) && !self.status.stopping && !self.is_cut_off
    }

    /// The last status of the node, if it can be asked for cached blocks.
    pub fn usable(&self, now: Duration) -> Option<NodeStatus> {
        (self.answers(now) && !self.stalls && self.late < self.heard).then_some(self.status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_asked_while_it_sends_heartbeats_and_answers() {
        let at = Duration::from_millis;
        let serving = NodeStatus { load: 7, ..NodeStatus::default() };
        let mut peer = PeerHealth::default();
        assert_eq!(peer.usable(at(0)), None);
        peer.heartbeat(at(100), serving);
        assert_eq!(peer.usable(at(2099)), Some(serving));
        assert_eq!(peer.usable(at(2100)), None);
        peer.heartbeat(at(3000), serving);
        peer.was_late(at(3100));
        assert_eq!(peer.usable(at(3200)), None, "a stopped node costs one timeout, not one per lookup");
        assert!(peer.answers(at(3200)), "a late lookup affects only lookups");
        peer.heartbeat(at(3500), serving);
        assert_eq!(peer.usable(at(3600)), Some(serving));
        peer.set_cut_off(true);
        assert!(!peer.answers(at(3600)), "its heartbeats arrive, but it cannot be called");
        peer.set_cut_off(false);
        peer.heartbeat(at(3700), NodeStatus { stopping: true, ..serving });
        assert_eq!(peer.usable(at(3700)), None);
    }

    #[test]
    fn heartbeats_do_not_end_a_stall_and_one_slow_ping_does_not_change_the_round_trip() {
        let (at, mut peer) = (Duration::from_millis, PeerHealth::default());
        assert_eq!(peer.round_trip(), at(0));
        peer.stall();
        peer.heartbeat(at(100), NodeStatus::default());
        assert!(peer.answers(at(100)) && peer.usable(at(100)).is_none());
        let medians = [40, 900, 42, 1, 1, 1].map(|ms| {
            peer.pong(at(ms));
            peer.round_trip().as_millis()
        });
        assert_eq!(medians, [40, 40, 42, 40, 40, 1]);
        assert!(peer.usable(at(100)).is_some());
    }
}
