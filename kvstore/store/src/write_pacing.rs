//! Lets write-behind wait for the end of a burst of puts and gets. It compresses and checksums every byte, which would otherwise take
//! processors and the disk from the calls that an engine waits for.

use std::time::{Duration, Instant};

/// A burst has ended after this time without a put or get.
const PAUSE: Duration = Duration::from_millis(100);
/// Longest time for which a part waits for a pause.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// Longest time for which a burst of gets holds up all parts. An engine that refills its cache reads for several seconds.
const MAX_HOLD: Duration = Duration::from_secs(5);

/// Decides when a queued part is written.
#[derive(Debug, Default)]
pub(super) struct WritePacing {
    last_put: Option<Instant>,
    /// The first and the last get since there was none for [`MAX_DELAY`], so writes get at least that much time between two holds.
    gets: Option<(Instant, Instant)>,
    /// Somebody waits for the parts that were queued until this time.
    needed_until: Option<Instant>,
}

impl WritePacing {
    pub(super) fn note_put(&mut self, now: Instant) {
        self.last_put = Some(now);
    }

    /// Returns the time until which background work gives way.
    pub(super) fn note_get(&mut self, now: Instant) -> Option<Instant> {
        let first = self.gets.filter(|(_, last)| now < *last + MAX_DELAY).map_or(now, |(first, _)| first);
        self.gets = Some((first, now));
        self.held_until(now)
    }

    /// A first token waits for gets, so they come before any backlog, unless puts add to it meanwhile. The gaps within a burst
    /// count too, since a write that has begun in one would delay the next get.
    fn held_until(&self, now: Instant) -> Option<Instant> {
        let (first, last) = self.gets.filter(|(first, _)| self.last_put.is_none_or(|put| put < *first))?;
        Some((last + PAUSE).min(first + MAX_HOLD)).filter(|until| now < *until)
    }

    /// Ends the wait of all parts that are queued.
    pub(super) fn hurry(&mut self, now: Instant) {
        self.needed_until = Some(now);
    }

    /// `is_half_full`: the queue needs room for the rest of a long burst.
    pub(super) fn is_due(&self, queued: Instant, is_half_full: bool, now: Instant) -> bool {
        let is_quiet = self.last_put.max(self.gets.map(|(_, last)| last)).is_none_or(|last| now >= last + PAUSE);
        self.needed_until.is_some_and(|until| queued <= until)
            || self.held_until(now).is_none() && (is_quiet || is_half_full || now >= queued + MAX_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_waits_for_a_pause_but_not_for_long_and_not_if_it_is_needed() {
        let mut pacing = WritePacing::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        pacing.note_get(at(50));
        assert_eq!([149, 150].map(|now| pacing.is_due(at(0), false, at(now))), [false, true]);
        pacing.note_put(at(990));
        assert_eq!([999, 1000].map(|now| pacing.is_due(at(0), false, at(now))), [false, true]);
        assert!(pacing.is_due(at(0), true, at(990)));
        pacing.hurry(at(991));
        assert_eq!([991, 992].map(|queued| pacing.is_due(at(queued), false, at(993))), [true, false]);
    }

    #[test]
    fn gets_hold_up_a_backlog_for_some_seconds_unless_a_put_or_an_eviction_comes() {
        let mut pacing = WritePacing::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        pacing.note_put(at(999));
        for now in (1000..9000).step_by(100) {
            assert_eq!(pacing.note_get(at(now)).is_some(), now < 6000);
            assert_eq!(pacing.is_due(at(0), true, at(now + 99)), now >= 6000);
        }
        pacing.note_get(at(10_000));
        assert_eq!([10_099, 10_100].map(|now| pacing.is_due(at(0), true, at(now))), [false, true]);
        pacing.note_put(at(10_150));
        assert_eq!(pacing.note_get(at(10_160)), None);
        assert_eq!(pacing.note_get(at(12_000)), Some(at(12_100)));
        pacing.hurry(at(12_001));
        assert!(pacing.is_due(at(0), false, at(12_001)));
    }
}
