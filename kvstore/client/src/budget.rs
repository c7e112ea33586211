//! Limits of retries: a token bucket that calls fill, and the pauses between attempts. A server with problems therefore
//! gets only a few more calls than a healthy one.

use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt as _;

/// Limits of retries. Only calls that can be repeated without harm are retried.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RetryBudget {
    /// Retries per call in the long run. With 0.1, one retry is possible for ten calls.
    pub ratio: f64,
    /// Maximum number of saved retries. A new client starts with this number.
    pub burst: u32,
    /// Maximum number of attempts of one call, including the first.
    pub max_attempts: u32,
    /// Pause before the first retry. It doubles with each further one.
    pub backoff_first: Duration,
    /// Longest pause between two attempts, unless the server asks for a longer one.
    pub max_backoff: Duration,
}

impl Default for RetryBudget {
    fn default() -> Self {
        Self {
            ratio: 0.1,
            burst: 10,
            max_attempts: 4,
            backoff_first: Duration::from_millis(20),
            max_backoff: Duration::from_secs(1),
        }
    }
}

impl RetryBudget {
    /// Returns the pause after `attempt` attempts. It grows exponentially. A random factor between 0.5 and 1 avoids
    /// that many clients come back at the same time.
    pub(crate) fn pause(&self, attempt: u32) -> Duration {
        let doubled = self.backoff_first.saturating_mul(1 << attempt.saturating_sub(1).min(20));
        doubled.min(self.max_backoff).mul_f64(rand::rng().random_range(0.5..=1.0))
    }
}

/// The token bucket that all calls of a client share.
#[derive(Debug)]
pub(crate) struct Bucket {
    budget: RetryBudget,
    tokens: Mutex<f64>,
}

impl Bucket {
    pub(crate) fn new(budget: RetryBudget) -> Self {
        Self { budget, tokens: Mutex::new(f64::from(budget.burst)) }
    }

    pub(crate) fn budget(&self) -> &RetryBudget {
        &self.budget
    }

    /// Adds the share of one call.
    pub(crate) fn earn(&self) {
        let mut tokens = self.tokens.lock();
        *tokens = (*tokens + self.budget.ratio).min(f64::from(self.budget.burst));
    }

    /// Takes one retry. Returns `false` if none is left.
    pub(crate) fn spend(&self) -> bool {
        let mut tokens = self.tokens.lock();
        let enough = *tokens >= 1.0;
        if enough {
            *tokens -= 1.0;
        }
        enough
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn retries_stay_a_tenth_of_the_calls_once_the_burst_is_spent() {
        let bucket = Bucket::new(RetryBudget::default());
        let burst = (0..100).filter(|_| bucket.spend()).count();
        assert_eq!(burst, 10);
        let retries = (0..1000)
            .map(|_| {
                bucket.earn();
                usize::from(bucket.spend())
            })
            .sum::<usize>();
        assert!((99..=100).contains(&retries), "{retries}");
    }

    #[test]
    fn an_idle_client_saves_no_more_than_the_burst() {
        let bucket = Bucket::new(RetryBudget { burst: 3, ..RetryBudget::default() });
        (0..10_000).for_each(|_| bucket.earn());
        assert_eq!((0..100).filter(|_| bucket.spend()).count(), 3);
    }

    proptest! {
        #[test]
        fn a_pause_lies_between_half_its_step_and_the_bound(attempt in 1u32..1000) {
            let budget = RetryBudget::default();
            let step = budget.backoff_first.saturating_mul(1 << (attempt - 1).min(20)).min(budget.max_backoff);
            let pause = budget.pause(attempt);
            prop_assert!(pause <= step && pause >= step / 2, "{pause:?} of {step:?}");
        }
    }
}
