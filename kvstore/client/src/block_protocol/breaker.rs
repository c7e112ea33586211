//! The circuit breaker: after a server was silent, calls fail at once for a short time instead of waiting for it.
//!
//! ```text
//! Closed ── a call fails ──> Open (5 ms, doubling to 500 ms) ── pause ends ──> HalfOpen (one call tests the server)
//!    ^                        ^                                                   │
//!    └───── server answers ───┼───────────────────────────────────────────────────┤
//!                             └───────────────── call fails ──────────────────────┘
//! ```

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Serialize;

/// First pause after a failure.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
/// Longest pause. A server that works again is found within this time.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// State of the circuit breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum BreakerState {
    /// All calls are sent.
    Closed,
    /// All calls fail at once.
    Open,
    /// One call tests the server. The others fail at once.
    HalfOpen,
}

/// The circuit breaker of one client.
#[derive(Debug, Default)]
pub(crate) struct Breaker(Mutex<CircuitState>);

#[derive(Debug, Default)]
struct CircuitState {
    /// End and length of the current pause. `None` if the breaker is closed.
    pause: Option<(Instant, Duration)>,
    /// Start of the call that tests the server.
    test_started: Option<Instant>,
    opened_at: Option<Instant>,
    opened: u64,
    refused: u64,
}

impl Breaker {
    /// Whether a call can be sent at `now`. A call that tests the server blocks the others until it reports, at most
    /// for the longest pause.
    pub(crate) fn allows(&self, now: Instant) -> bool {
        let mut state = self.0.lock();
        let is_allowed = match state.pause {
            None => true,
            Some((until, _)) => {
                now >= until && state.test_started.is_none_or(|since| now.duration_since(since) >= MAX_PAUSE)
            }
        };
        if !is_allowed {
            state.refused += 1;
        } else if state.pause.is_some() {
            state.test_started = Some(now);
        }
        is_allowed
    }

    /// The call that was to test the server has not used its connection. The next call tests the server.
    pub(crate) fn not_tested(&self) {
        self.0.lock().test_started = None;
    }

    /// Closes the breaker after an answer.
    pub(crate) fn answered(&self) {
        let mut state = self.0.lock();
        if state.pause.is_some() {
            (state.pause, state.test_started) = (None, None);
        }
    }

    /// Opens the breaker after a failure at `now`.
    pub(crate) fn lost(&self, now: Instant) {
        let mut state = self.0.lock();
        let pause = match state.pause {
            None => {
                state.opened += 1;
                state.opened_at = Some(now);
                FIRST_PAUSE
            }
            // Calls that were sent before the breaker opened do not extend the pause.
            Some((until, pause)) if now < until => pause,
            Some((_, pause)) => (pause * 2).min(MAX_PAUSE),
        };
        state.pause = Some((now + pause, pause));
        state.test_started = None;
    }

    /// Returns the time since the breaker opened, or zero if it is closed.
    pub(crate) fn open_for(&self, now: Instant) -> Duration {
        let state = self.0.lock();
        state.pause.and(state.opened_at).map_or(Duration::ZERO, |opened_at| now.duration_since(opened_at))
    }

    pub(crate) fn state(&self) -> BreakerState {
        let state = self.0.lock();
        match (state.pause, state.test_started) {
            (None, _) => BreakerState::Closed,
            (Some(_), None) => BreakerState::Open,
            (Some(_), Some(_)) => BreakerState::HalfOpen,
        }
    }

    /// Returns how often the breaker opened, and how many calls it rejected.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let state = self.0.lock();
        (state.opened, state.refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_server_is_asked_by_one_call_per_pause_and_found_within_the_longest() {
        let (breaker, start) = (Breaker::default(), Instant::now());
        let at = |ms: u64| start + Duration::from_millis(ms);
        assert!(breaker.allows(start));
        breaker.lost(start);
        assert_eq!(breaker.state(), BreakerState::Open);
        assert!(!breaker.allows(at(4)));
        assert!(breaker.allows(at(5)) && !breaker.allows(at(6)));
        breaker.lost(at(7));
        assert!(!breaker.allows(at(16)) && breaker.allows(at(17)));
        let mut now = 17;
        for _ in 0..20 {
            breaker.lost(at(now));
            let next = (now..=now + 500).find(|ms| breaker.allows(at(*ms)));
            now = next.expect("it is asked again within the longest pause");
        }
        breaker.answered();
        assert_eq!(breaker.state(), BreakerState::Closed);
        assert!(breaker.allows(at(now)) && breaker.allows(at(now)));
        assert_eq!(breaker.counts().0, 1);
    }

    #[test]
    fn a_connection_that_was_not_used_leaves_the_test_of_the_server_to_the_next_call() {
        let (breaker, start) = (Breaker::default(), Instant::now());
        breaker.lost(start);
        assert!(breaker.allows(start + FIRST_PAUSE) && !breaker.allows(start + FIRST_PAUSE));
        breaker.not_tested();
        assert!(breaker.allows(start + FIRST_PAUSE) && !breaker.allows(start + FIRST_PAUSE));
    }

    /// The call that tests the server was dropped. Another call takes its place.
    #[test]
    fn a_try_that_never_reports_does_not_keep_it_open_for_ever() {
        let (breaker, start) = (Breaker::default(), Instant::now());
        breaker.lost(start);
        assert!(breaker.allows(start + FIRST_PAUSE));
        assert!(!breaker.allows(start + FIRST_PAUSE + MAX_PAUSE / 2));
        assert!(breaker.allows(start + FIRST_PAUSE + MAX_PAUSE));
    }
}
