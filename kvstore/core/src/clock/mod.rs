//! The time by which a node stamps changes and deletes what has expired, chosen so that no single wrong clock destroys data.
//!
//! | situation | stamps | expiry |
//! |---|---|---|
//! | a majority of the voters has reported | the latest time that a majority has reached: the median, or the earlier of two | the same |
//! | the only voter, after a jump forward | the wall clock, once it has lasted ten minutes, or at once after a start | continues from the time before the jump, for a day of running time if the jump was large |
//! | the only voter, after a jump back | the wall clock | the wall clock |
//! | no majority has reported | as for the only voter, unless that contradicts the time last learned from others | the same |
//!
//! A stamp that has turned out to be wrong stays in the log, whose clock never goes back. The sessions that have it get a new start
//! for their time to live instead: see [`SessionTable::misdated`](crate::session::SessionTable::misdated).
//!
//! All times are in milliseconds. `now` is the monotonic clock, which is 0 at the start of the node, and `wall_ms` its wall clock.

mod own;
#[cfg(test)]
mod tests;
mod voters;

use std::ops::Range;

use crate::ids::MemberId;
use own::{MAX_RESTART_MS, OwnClock};
use voters::VoterClocks;

pub use own::RecordedClock;
pub use voters::ClockReport;

/// Clocks that differ by more than this disagree.
pub const TOLERANCE_MS: u64 = 60_000;
/// A jump of this size is large.
const LARGE_JUMP_MS: u64 = 3_600_000;
/// The running time for which a large jump is in doubt.
const DAY_MS: u64 = 86_400_000;

/// The times of a node, since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Times {
    /// The present, for the stamps of the log and of archived objects.
    pub stamp_ms: u64,
    /// A time that has certainly passed. Sessions and archived objects are deleted only by this one.
    pub passed_ms: u64,
    /// The time from which a new block's time to live counts. It is the latest one that may be right.
    pub block_stamp_ms: u64,
    /// The time by which blocks expire.
    pub block_passed_ms: u64,
    /// Stamps that may have been given just before the present jumped forward, so that they look older than they are.
    pub outdated: Range<u64>,
}

/// From where a node has learned the time, apart from its own clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// The newest stamp in its stored state, which can be old.
    State,
    /// A stamp that another node has just given as the leader.
    Leader,
    /// A majority of the voters.
    Voters,
}

/// Decides what time it is.
#[derive(Debug)]
pub struct NodeClock {
    own: OwnClock,
    voters: VoterClocks,
    /// A time from others, less the monotonic clock when it was learned.
    learned: Option<(Source, u64)>,
    /// The last stamp that the voters have backed, less the monotonic clock.
    stamp_zero_ms: Option<u64>,
    outdated: Range<u64>,
    /// The end of `outdated`, on the monotonic clock.
    outdated_until: u64,
    /// Since when the stamps of the only voter have ignored a jump, as of the last reading.
    ignored_since: Option<u64>,
}

impl NodeClock {
    /// Compares the wall clock with what the last run has [recorded](Self::record).
    pub fn start(wall_ms: u64, recorded: Option<&RecordedClock>) -> Self {
        Self {
            own: OwnClock::start(wall_ms, recorded),
            voters: VoterClocks::default(),
            learned: None,
            stamp_zero_ms: None,
            outdated: 0..0,
            outdated_until: 0,
            ignored_since: None,
        }
    }

    /// Sets the voters of the sessions. A server without a cluster is its own only voter.
    pub fn set_voters(&mut self, own: MemberId, voters: Vec<MemberId>, now: u64) {
        self.voters.set_voters(own, voters, now);
    }

    /// Returns what this node says in its heartbeats.
    pub fn report(&mut self, now: u64, wall_ms: u64) -> ClockReport {
        self.own.look(now, wall_ms);
        let Times { stamp_ms, passed_ms, .. } = self.own.times(wall_ms);
        ClockReport { wall_ms, stamp_ms, passed_ms }
    }

    /// Takes the report of another node.
    pub fn hear(&mut self, node: MemberId, report: ClockReport, now: u64) {
        self.voters.hear(node, report, now);
    }

    /// Takes the newest stamp of the sessions, which is the only sign of the time among voters of an older release. `is_fresh`:
    /// another node has just given it.
    pub fn see_stamp(&mut self, stamp_ms: u64, is_fresh: bool, now: u64) {
        if stamp_ms > 0 && self.learned.is_none_or(|(source, _)| is_fresh && source != Source::Voters) {
            let source = if is_fresh { Source::Leader } else { Source::State };
            self.learned = Some((source, stamp_ms.saturating_sub(now)));
        }
    }

    /// Returns the times.
    pub fn read(&mut self, now: u64, wall_ms: u64) -> Times {
        let report = self.report(now, wall_ms);
        let own = self.own.times(wall_ms);
        let times = match self.agreed(&report, &own, now) {
            Some(times) => {
                self.note_agreed(times.stamp_ms, now);
                times
            }
            None => self.without_majority(own, now),
        };
        Times { outdated: if now < self.outdated_until { self.outdated.clone() } else { 0..0 }, ..times }
    }

    fn agreed(&mut self, report: &ClockReport, own: &Times, now: u64) -> Option<Times> {
        if self.voters.is_alone() {
            return Some(own.clone());
        }
        let stamps = self.voters.bounds(|report| report.stamp_ms, report, now)?;
        let walls = self.voters.bounds(|report| report.wall_ms, report, now)?;
        let passed_ms = self.voters.bounds(|report| report.passed_ms, report, now)?.earliest_ms.min(stamps.earliest_ms);
        if [walls.earliest_ms, walls.latest_ms].iter().all(|ms| ms.abs_diff(report.wall_ms) <= TOLERANCE_MS) {
            self.own.corroborate(now);
        }
        Some(Times {
            stamp_ms: stamps.earliest_ms,
            passed_ms,
            block_stamp_ms: own.block_stamp_ms.min(stamps.latest_ms).max(stamps.earliest_ms),
            block_passed_ms: passed_ms,
            outdated: 0..0,
        })
    }

    /// Remembers the agreed time, and notices if it has jumped forward.
    fn note_agreed(&mut self, stamp_ms: u64, now: u64) {
        let zero_ms = stamp_ms.saturating_sub(now);
        if let Some(before_ms) =
            self.stamp_zero_ms.filter(|before_ms| zero_ms.saturating_sub(*before_ms) >= LARGE_JUMP_MS)
        {
            // What the only voter has stamped before its clock jumped may really be that old, as after a suspension.
            let start_ms = self.ignored_since.map_or(0, |since| before_ms + since);
            // The stamps can be later than the former time, because the log's clock stands still while the agreed one is behind it.
            self.outdated = start_ms..stamp_ms;
            self.outdated_until = now + DAY_MS;
        }
        // The jump can be taken back.
        self.outdated.end = self.outdated.end.min(stamp_ms);
        self.stamp_zero_ms = Some(zero_ms);
        self.learned = Some((Source::Voters, zero_ms));
        self.ignored_since = self.own.ignores_since().filter(|_| self.voters.is_alone());
    }

    fn without_majority(&self, own: Times, now: u64) -> Times {
        let Some((source, zero_ms)) = self.learned else { return own };
        let learned_ms = zero_ms.saturating_add(now);
        let is_plausible = match source {
            Source::Voters => own.stamp_ms.abs_diff(learned_ms) <= TOLERANCE_MS,
            Source::Leader => own.stamp_ms <= learned_ms.saturating_add(TOLERANCE_MS),
            Source::State => own.stamp_ms <= learned_ms.saturating_add(MAX_RESTART_MS) || now >= DAY_MS,
        };
        let passed_ms = own.passed_ms.min(learned_ms);
        if is_plausible {
            Times { block_stamp_ms: own.stamp_ms, block_passed_ms: own.passed_ms, ..own }
        } else if source == Source::State {
            Times { passed_ms, block_passed_ms: passed_ms, ..own }
        } else {
            Times { stamp_ms: learned_ms, passed_ms, block_stamp_ms: learned_ms, block_passed_ms: passed_ms, ..own }
        }
    }

    /// Returns the nodes whose wall clocks disagree with the voters, each with how far it is ahead. If two voters disagree, nobody can
    /// tell which one is right, so it returns both.
    pub fn wrong_clocks(&mut self, now: u64, wall_ms: u64) -> Vec<(MemberId, i64)> {
        let report = self.report(now, wall_ms);
        let Some(walls) = self.voters.bounds(|report| report.wall_ms, &report, now) else { return Vec::new() };
        let error = |node| {
            let its_ms = self.voters.reading(node, |report| report.wall_ms, wall_ms, now)?.cast_signed();
            let errors = [walls.earliest_ms, walls.latest_ms].map(|ms| its_ms.saturating_sub_unsigned(ms));
            let error_ms = errors.into_iter().max_by_key(|ms| ms.unsigned_abs())?;
            (error_ms.unsigned_abs() > TOLERANCE_MS).then_some((node, error_ms))
        };
        self.voters.nodes().filter_map(error).collect()
    }

    /// Returns the size of the jump for which the only voter postpones expiry, and the running time for which it still does.
    pub fn postponement(&mut self, now: u64, wall_ms: u64) -> Option<(u64, u64)> {
        self.own.look(now, wall_ms);
        let left_ms = self.own.postponed_ms(now);
        (left_ms > 0 && self.voters.is_alone()).then(|| (self.own.doubted_ms(), left_ms))
    }

    /// Accepts the wall clock of this node, for which an admin vouches. It still has only one vote.
    pub fn confirm(&mut self, now: u64, wall_ms: u64) {
        self.read(now, wall_ms);
        self.own.confirm();
        self.learned.take_if(|(source, _)| *source != Source::Voters);
    }

    /// Returns what the next start needs. A wrong clock does not vouch for itself, because the doubts are part of it.
    pub fn record(&mut self, now: u64, wall_ms: u64) -> RecordedClock {
        self.own.look(now, wall_ms);
        self.own.record(now, wall_ms)
    }
}
