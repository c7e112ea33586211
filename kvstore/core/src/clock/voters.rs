//! The clocks that other nodes have reported in their heartbeats, and the time on which a majority of the voters agrees.

use std::collections::BTreeMap;

use crate::ids::MemberId;

/// A heartbeat can be this late, so a clock that differs less from that of this node counts as equal.
const MAX_DELAY_MS: u64 = 5000;
/// The clock of a silent node is assumed to run on for this long.
const MAX_SILENCE_MS: u64 = 600_000;
/// The fewest clocks among which a wrong one is a minority.
const OUTVOTING_CLOCKS: usize = 3;

/// What a node says about its own clock, in milliseconds since 1970. It never repeats what it has heard from others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockReport {
    /// Its wall clock.
    pub wall_ms: u64,
    /// The time with which it would stamp if it were alone.
    pub stamp_ms: u64,
    /// The time by which it would expire if it were alone.
    pub passed_ms: u64,
}

/// The times between which the right one lies, unless a majority is wrong. If an odd number of voters is heard in full, both are the
/// median.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// A majority has reached this time.
    pub earliest_ms: u64,
    /// A majority has not gone beyond this time.
    pub latest_ms: u64,
}

/// The voters, and the last report of each node.
#[derive(Debug, Default)]
pub(super) struct VoterClocks {
    /// This node. `None`: the voters are not known yet.
    own: Option<MemberId>,
    voters: Vec<MemberId>,
    /// Each with its arrival on the monotonic clock.
    reports: BTreeMap<MemberId, (ClockReport, u64)>,
}

impl VoterClocks {
    pub fn set_voters(&mut self, own: MemberId, voters: Vec<MemberId>, now: u64) {
        self.own = Some(own);
        self.voters = voters;
        self.reports.retain(|_, (_, at)| now <= *at + MAX_SILENCE_MS);
    }

    pub fn hear(&mut self, node: MemberId, report: ClockReport, now: u64) {
        self.reports.insert(node, (report, now));
    }

    /// Whether this node is the only voter, and no others can outvote its clock.
    pub fn is_alone(&self) -> bool {
        self.own.is_some_and(|own| self.voters == [own]) && !self.counts_learners()
    }

    /// Whether the clocks of all nodes count, because this one is among too few voters to outvote a wrong clock. That is the case
    /// in a new cluster, whose first node would otherwise stamp by its own clock until it has noticed the further voters.
    fn counts_learners(&self) -> bool {
        let votes = self.own.is_some_and(|own| self.voters.contains(&own));
        votes && self.voters.len() < OUTVOTING_CLOCKS && self.nodes().count() >= OUTVOTING_CLOCKS
    }

    /// Returns this node and those that have reported.
    pub fn nodes(&self) -> impl Iterator<Item = MemberId> {
        self.own.into_iter().chain(self.reports.keys().copied())
    }

    /// Returns what one of a node's clocks shows at present. `own_ms` is the same clock of this node.
    pub fn reading(&self, node: MemberId, clock: fn(&ClockReport) -> u64, own_ms: u64, now: u64) -> Option<u64> {
        if self.own == Some(node) {
            return Some(own_ms);
        }
        let (report, at) = self.reports.get(&node).filter(|(_, at)| now <= at + MAX_SILENCE_MS)?;
        let its_ms = clock(report).saturating_add(now.saturating_sub(*at));
        Some(if its_ms.abs_diff(own_ms) <= MAX_DELAY_MS { own_ms } else { its_ms })
    }

    /// `None`: no majority has reported. A voter that is away or has an older release could have any time.
    pub fn bounds(&self, clock: fn(&ClockReport) -> u64, own: &ClockReport, now: u64) -> Option<Bounds> {
        let counted = if self.counts_learners() { self.nodes().collect() } else { self.voters.clone() };
        let mut readings: Vec<_> =
            counted.iter().filter_map(|node| self.reading(*node, clock, clock(own), now)).collect();
        readings.sort_unstable();
        let majority = counted.len() / 2 + 1;
        let spare = readings.len().checked_sub(majority)?;
        Some(Bounds { earliest_ms: readings[spare], latest_ms: readings[majority - 1] })
    }
}
