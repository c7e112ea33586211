//! The wall clock of this node, which is compared with its monotonic clock and with the time at which it last ran.

use super::{DAY_MS, LARGE_JUMP_MS, Times};

/// A smaller difference between the wall clock and the monotonic clock is drift.
const MIN_JUMP_MS: u64 = 1000;
/// A jump counts after this time at the earliest, so that one wrong answer of a time server has no effect.
const SETTLE_MS: u64 = 600_000;
/// A start within this time after the recorded one is an ordinary restart. A node cannot tell a longer stop from a wrong clock.
pub(super) const MAX_RESTART_MS: u64 = 900_000;
/// Maximum number of jumps that wait separately. A further one joins the last.
const MAX_JUMPS: usize = 32;

/// What a node stores about its wall clock for its next start. Times are in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordedClock {
    /// The wall clock without the forward jumps that are still in doubt.
    pub passed_ms: u64,
    /// The size of each jump in doubt, which is negative for one back, and the running time for which it stays so.
    pub jumps: Vec<(i64, u64)>,
}

/// A jump in doubt.
#[derive(Clone, Copy, Debug)]
struct Jump {
    size_ms: u64,
    /// The end of the doubt, on the monotonic clock.
    counts_at: u64,
    /// While stamps ignore it: when it happened, on the monotonic clock.
    ignored_since: Option<u64>,
}

/// The wall clock, and its jumps that do not count yet.
#[derive(Debug)]
pub(super) struct OwnClock {
    /// The last reading of the wall clock, less that of the monotonic clock.
    zero_ms: i64,
    forward: Vec<Jump>,
    /// A large jump back. Since its reversal returns to a time that has counted already, that is not doubted.
    back: Option<Jump>,
}

impl OwnClock {
    pub fn start(wall_ms: u64, recorded: Option<&RecordedClock>) -> Self {
        let mut clock = Self { zero_ms: wall_ms.cast_signed(), forward: Vec::new(), back: None };
        let Some(recorded) = recorded else { return clock };
        for &(size_ms, left_ms) in recorded.jumps.iter().take(MAX_JUMPS + 1) {
            let jump = Jump { size_ms: size_ms.unsigned_abs(), counts_at: left_ms.min(DAY_MS), ignored_since: None };
            if size_ms < 0 { clock.back = Some(jump) } else { clock.forward.push(jump) }
        }
        let last_ms = recorded.passed_ms.saturating_add(clock.doubted_ms());
        if wall_ms < last_ms {
            clock.jump_back(last_ms - wall_ms, 0);
        } else if wall_ms - last_ms > MAX_RESTART_MS {
            // Most likely the node was simply off, so what it creates must get the present time.
            clock.jump_forward(wall_ms - last_ms, 0, None);
        }
        clock
    }

    /// Notices jumps, and ends the doubts that have lasted long enough.
    pub fn look(&mut self, now: u64, wall_ms: u64) {
        let zero_ms = wall_ms.cast_signed().saturating_sub_unsigned(now);
        let size_ms = zero_ms.abs_diff(self.zero_ms);
        if size_ms >= MIN_JUMP_MS && zero_ms > self.zero_ms {
            self.jump_forward(size_ms, now, Some(now));
        } else if size_ms >= MIN_JUMP_MS {
            self.jump_back(size_ms, now);
        }
        self.zero_ms = zero_ms;
        self.forward.retain(|jump| now < jump.counts_at);
        self.back.take_if(|jump| jump.counts_at <= now);
        for jump in &mut self.forward {
            jump.ignored_since.take_if(|since| *since + SETTLE_MS <= now);
        }
    }

    fn jump_forward(&mut self, mut size_ms: u64, now: u64, ignored_since: Option<u64>) {
        let back = self.back.take_if(|_| size_ms + MAX_RESTART_MS >= LARGE_JUMP_MS);
        if back.is_some_and(|back| back.size_ms.abs_diff(size_ms) <= MAX_RESTART_MS) {
            return;
        }
        if self.forward.len() >= MAX_JUMPS {
            size_ms = size_ms.saturating_add(self.forward.pop().map_or(0, |last| last.size_ms));
        }
        let wait_ms = if size_ms >= LARGE_JUMP_MS { DAY_MS } else { SETTLE_MS };
        self.forward.push(Jump { size_ms, counts_at: now + wait_ms, ignored_since });
    }

    fn jump_back(&mut self, mut size_ms: u64, now: u64) {
        while let Some(mut last) = self.forward.pop_if(|_| size_ms > 0) {
            let undone_ms = size_ms.min(last.size_ms);
            size_ms -= undone_ms;
            last.size_ms -= undone_ms;
            // What remains of a corrected jump is often the time for which the node was stopped.
            if last.size_ms > undone_ms.min(MAX_RESTART_MS) {
                let limit = if last.size_ms >= LARGE_JUMP_MS { DAY_MS } else { SETTLE_MS };
                self.forward.push(Jump { counts_at: last.counts_at.min(now + limit), ..last });
            }
        }
        if size_ms >= LARGE_JUMP_MS {
            let size_ms = size_ms.saturating_add(self.back_ms());
            self.back = Some(Jump { size_ms, counts_at: now + DAY_MS, ignored_since: None });
        }
    }

    /// Returns the times as of the last look.
    pub fn times(&self, wall_ms: u64) -> Times {
        let ignored = self.forward.iter().filter(|jump| jump.ignored_since.is_some());
        let passed_ms = wall_ms.saturating_sub(self.doubted_ms());
        Times {
            stamp_ms: wall_ms.saturating_sub(total_ms(ignored)),
            passed_ms,
            // The end of a block cannot be corrected later, so blocks go on as if the clock had not gone back.
            block_stamp_ms: wall_ms.saturating_add(self.back_ms()),
            block_passed_ms: passed_ms.saturating_add(self.back_ms()),
            outdated: 0..0,
        }
    }

    /// Returns the size of all forward jumps in doubt.
    pub fn doubted_ms(&self) -> u64 {
        total_ms(self.forward.iter())
    }

    fn back_ms(&self) -> u64 {
        total_ms(self.back.iter())
    }

    /// Returns the running time until the last large forward jump counts. 0: there is none.
    pub fn postponed_ms(&self, now: u64) -> u64 {
        let large = self.forward.iter().filter(|jump| jump.size_ms >= LARGE_JUMP_MS);
        large.map(|jump| jump.counts_at.saturating_sub(now)).max().unwrap_or(0)
    }

    /// Returns since when the stamps have ignored a jump, on the monotonic clock.
    pub fn ignores_since(&self) -> Option<u64> {
        self.forward.iter().find_map(|jump| jump.ignored_since)
    }

    /// Shortens all doubts, because other nodes have the same time. They could share a time server that is briefly wrong.
    pub fn corroborate(&mut self, now: u64) {
        for jump in self.forward.iter_mut().chain(&mut self.back) {
            jump.counts_at = jump.counts_at.min(now + SETTLE_MS);
        }
    }

    /// Ends all doubts.
    pub fn confirm(&mut self) {
        self.forward.clear();
        self.back = None;
    }

    pub fn record(&self, now: u64, wall_ms: u64) -> RecordedClock {
        let entry = |jump: &Jump, sign: i64| (jump.size_ms.cast_signed() * sign, jump.counts_at.saturating_sub(now));
        let jumps = self.forward.iter().map(|jump| entry(jump, 1)).chain(self.back.iter().map(|jump| entry(jump, -1)));
        RecordedClock { passed_ms: wall_ms.saturating_sub(self.doubted_ms()), jumps: jumps.collect() }
    }
}

fn total_ms<'a>(jumps: impl Iterator<Item = &'a Jump>) -> u64 {
    jumps.fold(0, |sum, jump| sum.saturating_add(jump.size_ms))
}
