//! Shows how long a series of simulations will still take.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::progress::Progress;

/// Time between two looks at the finished steps.
const PERIOD: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Default)]
struct FinishedSteps {
    count: u64,
    cost: f64,
    /// When the last one ended.
    after: Duration,
}

impl FinishedSteps {
    fn remaining(self, total_cost: f64, elapsed: Duration) -> String {
        if self.count == 0 {
            return "estimating the remaining time".to_owned();
        }
        // A step that takes longer than the average so far raises the estimate.
        let usual = self.after / self.count as u32;
        let spent = self.after.max(elapsed.saturating_sub(usual));
        match (spent.as_secs_f64() * (total_cost / self.cost - 1.0)).ceil().max(1.0) {
            seconds @ ..120.0 => format!("about {seconds} s left"),
            seconds => format!("about {:.0} min left", seconds / 60.0),
        }
    }
}

/// Counts the steps that any thread finishes.
pub struct Countdown {
    began: Instant,
    finished: Mutex<FinishedSteps>,
}

impl Countdown {
    /// Shows the progress while `work` runs, also during a long step. `costs`: the relative durations that its steps are expected to have.
    pub fn during<R>(what: &'static str, costs: &[f64], work: impl FnOnce(&Self) -> R) -> R {
        let countdown = &Self { began: Instant::now(), finished: Mutex::default() };
        std::thread::scope(|scope| {
            let (_running, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                let mut progress = Progress::new(what, Some(costs.len() as u64));
                while ended.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
                    let finished = *countdown.finished.lock();
                    progress.show(finished.count, || finished.remaining(costs.iter().sum(), countdown.began.elapsed()));
                }
            });
            work(countdown)
        })
    }

    /// Runs a step with this cost.
    pub fn step<R>(&self, cost: f64, step: impl FnOnce() -> R) -> R {
        let result = step();
        let mut finished = self.finished.lock();
        *finished =
            FinishedSteps { count: finished.count + 1, cost: finished.cost + cost, after: self.began.elapsed() };
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_time_follows_the_remaining_cost_and_grows_during_a_slow_step() {
        let seconds = Duration::from_secs;
        assert_eq!(FinishedSteps::default().remaining(8.0, seconds(9)), "estimating the remaining time");
        let quarter = FinishedSteps { count: 2, cost: 2.0, after: seconds(10) };
        assert_eq!(quarter.remaining(8.0, seconds(12)), "about 30 s left");
        assert_eq!(quarter.remaining(8.0, seconds(65)), "about 3 min left");
    }
}
