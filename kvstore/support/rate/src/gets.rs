//! [`RunningGets`]: lets background work give way to gets, because an engine's first token waits for those.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Gets hold up background work for at most this long, after which it runs for as long. Otherwise a node that always serves gets
/// would never finish a repair.
const TURN: Duration = Duration::from_millis(100);
/// Time between two checks whether the gets have ended.
const POLL: Duration = Duration::from_millis(1);

/// The gets that a node is serving.
#[derive(Debug, Default)]
pub struct RunningGets {
    /// Each get owns a clone.
    running: Arc<()>,
    /// When the last turn of the gets began. All work shares it, so that the network and the drives are really free meanwhile.
    turn_began: Mutex<Option<Instant>>,
}

/// A get counts as running until this value is dropped.
#[derive(Debug)]
pub struct RunningGet {
    _running: Arc<()>,
}

impl RunningGets {
    /// Counts a get.
    pub fn begin(&self) -> RunningGet {
        RunningGet { _running: Arc::clone(&self.running) }
    }

    /// Waits until no get is running, or their turn is over.
    pub async fn give_way(&self) {
        let Some(until) = self.held_until(Instant::now()) else { return };
        while self.any() && Instant::now() < until {
            tokio::time::sleep(POLL).await;
        }
    }

    fn any(&self) -> bool {
        Arc::strong_count(&self.running) > 1
    }

    fn held_until(&self, now: Instant) -> Option<Instant> {
        if !self.any() {
            return None;
        }
        let mut began = self.turn_began.lock();
        began.take_if(|began| now >= *began + 2 * TURN);
        Some(*began.get_or_insert(now) + TURN).filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_waits_only_while_gets_run_and_for_half_of_the_time() {
        let gets = RunningGets::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(gets.held_until(at(0)), None);
        let first = gets.begin();
        let second = gets.begin();
        assert_eq!([50, 149, 150].map(|ms| gets.held_until(at(ms))), [Some(at(150)), Some(at(150)), None]);
        drop(first);
        assert_eq!((1000..3000).filter_map(|ms| gets.held_until(at(ms))).count(), 1000);
        drop(second);
        assert_eq!(gets.held_until(at(3000)), None);
    }

    #[tokio::test]
    async fn a_get_that_never_ends_delays_work_but_does_not_stop_it() {
        let gets = RunningGets::default();
        let _get = gets.begin();
        let began = Instant::now();
        gets.give_way().await;
        assert!(began.elapsed() >= TURN);
    }
}
