//! Limits the average speed of background work, and lets it give way to gets.

mod gets;

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

pub use gets::{RunningGet, RunningGets};

/// Unused time that can be made up for. Timers are less exact than the time between two small parts.
const MAX_CREDIT: Duration = Duration::from_millis(100);

/// A number of bytes or requests per second that all callers share.
#[derive(Debug)]
pub struct RateBudget {
    per_s: f64,
    /// The time at which everything so far is within the budget.
    spent_until: Mutex<Instant>,
}

impl RateBudget {
    /// A budget of `per_s` units per second, which must not be 0.
    pub fn new(per_s: u64) -> Self {
        Self { per_s: per_s as f64, spent_until: Mutex::new(Instant::now()) }
    }

    /// Waits until this amount is within the budget.
    pub async fn spend(&self, amount: u64) {
        self.spend_since(Instant::now(), amount).await;
    }

    /// As [`Self::spend`], for work that has taken the time since `began`.
    pub async fn spend_since(&self, began: Instant, amount: u64) {
        let until = Instant::from_std(self.book(began.into_std(), amount));
        if until > Instant::now() {
            tokio::time::sleep_until(until).await;
        }
    }

    /// Takes an amount without waiting, and returns the time from which it is within the budget.
    pub fn book(&self, began: std::time::Instant, amount: u64) -> std::time::Instant {
        let mut until = self.spent_until.lock();
        *until = Instant::from_std(began.checked_sub(MAX_CREDIT).unwrap_or(began)).max(*until)
            + Duration::from_secs_f64(amount as f64 / self.per_s);
        until.into_std()
    }
}
