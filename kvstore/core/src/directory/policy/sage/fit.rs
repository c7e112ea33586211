//! When to learn, and how to learn without the lock of the directory.
//!
//! A fit takes milliseconds. In a simulation or a test, the policy fits in the call that finds a fit due. A node declares once
//! that it makes the fits itself. Then such a call only records that a fit is due. The node copies the observations under the
//! lock ([`Fits::begin`]), learns without it ([`Fit::run`]), and takes the lock again to install the new order.

use std::sync::Arc;
use std::time::Duration;

use crate::ids::Instant;

use super::ages::Ages;
use super::cells::Ranks;
use super::hazards::Observations;

/// Time between two fits.
const FIT_EVERY: Duration = Duration::from_secs(60);
/// Time between two fits while there are few observations.
const FIT_EVERY_AT_FIRST: Duration = Duration::from_secs(20);
/// Time after the start during which there are few observations.
const AT_FIRST: Duration = Duration::from_secs(600);

/// A copy of all observations.
pub struct Fit {
    pub(super) ages: Arc<Ages>,
    pub(super) seen: Observations,
}

/// The order that was learned from the observations.
#[derive(Clone)]
pub struct Fitted(pub(super) Ranks);

impl Fit {
    /// Learns from the observations. This takes milliseconds.
    #[must_use]
    pub fn run(self) -> Fitted {
        Fitted(Ranks::new(&self.seen.learn(&self.ages)))
    }
}

/// The state of a fit that is made elsewhere.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Elsewhere {
    /// Fits are made in the policy.
    #[default]
    No,
    /// No fit is due.
    Idle,
    /// A fit is due and has not begun.
    Due,
    /// A fit is running.
    Begun,
}

/// The schedule of fits.
#[derive(Default)]
pub(super) struct Fits {
    /// The first time that was passed, and the time of the next fit.
    times: Option<(Instant, Instant)>,
    elsewhere: Elsewhere,
    /// No fit becomes due, however much time passes.
    pub(super) is_postponed: bool,
}

impl Fits {
    /// Updates the time. `true`: the caller must fit now.
    pub(super) fn tick(&mut self, now: Instant) -> bool {
        let (began, next) = *self.times.get_or_insert((now, now.after(FIT_EVERY_AT_FIRST)));
        if now < next || self.is_postponed {
            return false;
        }
        let every = if now.since(began) < AT_FIRST { FIT_EVERY_AT_FIRST } else { FIT_EVERY };
        self.times = Some((began, now.after(every)));
        match self.elsewhere {
            // `Due`: the node has not begun the last fit, so make this one here.
            Elsewhere::No | Elsewhere::Due => true,
            Elsewhere::Idle => {
                self.elsewhere = Elsewhere::Due;
                false
            }
            Elsewhere::Begun => false,
        }
    }

    /// Declares that fits are made elsewhere from now on.
    pub(super) fn elsewhere(&mut self) {
        if self.elsewhere == Elsewhere::No {
            self.elsewhere = Elsewhere::Idle;
        }
    }

    /// Whether a fit is due. It then counts as begun.
    pub(super) fn begin(&mut self) -> bool {
        let due = self.elsewhere == Elsewhere::Due;
        if due {
            self.elsewhere = Elsewhere::Begun;
        }
        due
    }

    /// Records that a fit was made, here or elsewhere. Returns whether one had begun elsewhere.
    pub(super) fn done(&mut self) -> bool {
        let begun = self.elsewhere == Elsewhere::Begun;
        if self.elsewhere != Elsewhere::No {
            self.elsewhere = Elsewhere::Idle;
        }
        begun
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant(seconds * 1000)
    }

    #[test]
    fn fits_are_made_here_unless_somebody_asks_for_them() {
        let mut fits = Fits::default();
        assert!(
            !fits.tick(at(0)) && !fits.tick(at(19)) && fits.tick(at(20)) && !fits.tick(at(39)) && fits.tick(at(40))
        );
        assert!(!fits.begin());
        fits.elsewhere();
        assert!(!fits.tick(at(60)) && fits.begin() && !fits.begin() && fits.done() && !fits.done());
        // If the node does not begin a fit, the policy makes it when the next one is due. If the node has begun it, the policy
        // waits.
        assert!(!fits.tick(at(80)) && fits.tick(at(100)));
        fits.done();
        assert!(!fits.tick(at(120)) && fits.begin() && !fits.tick(at(140)) && fits.done());
        assert!(!fits.tick(at(700)) && !fits.tick(at(759)) && fits.tick(at(760)), "once a minute, later");
    }
}
