//! Lets write-behind wait for the end of a burst of puts and gets. It compresses and checksums every byte, which would otherwise take
//! processors and the disk from the calls that an engine waits for.

use std::time::{Duration, Instant};

/// A burst has ended after this time without a put or get.
const PAUSE: Duration = Duration::from_millis(100);
/// Longest time for which a part waits for a pause.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// Decides when a queued part is written.
#[derive(Debug, Default)]
pub(super) struct WritePacing {
    last_transfer: Option<Instant>,
    /// Somebody waits for the parts that were queued until this time.
    needed_until: Option<Instant>,
}

impl WritePacing {
    pub(super) fn note_transfer(&mut self, now: Instant) {
        self.last_transfer = Some(now);
    }

    /// Ends the wait of all parts that are queued.
    pub(super) fn hurry(&mut self, now: Instant) {
        self.needed_until = Some(now);
    }

    pub(super) fn is_due(&self, queued: Instant, now: Instant) -> bool {
        self.last_transfer.is_none_or(|last| now >= last + PAUSE)
            || self.needed_until.is_some_and(|until| queued <= until)
            || now >= queued + MAX_DELAY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_waits_for_a_pause_but_not_for_long_and_not_if_it_is_needed() {
        let (mut pacing, start) = (WritePacing::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        pacing.note_transfer(at(50));
        assert_eq!([149, 150].map(|now| pacing.is_due(at(0), at(now))), [false, true]);
        pacing.note_transfer(at(990));
        assert_eq!([999, 1000].map(|now| pacing.is_due(at(0), at(now))), [false, true]);
        pacing.hurry(at(991));
        assert_eq!([991, 992].map(|queued| pacing.is_due(at(queued), at(993))), [true, false]);
    }
}
