//! Time, threads and random numbers. The archive and its lifecycle get them only from here, so that a simulation can replace them.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Either, select};
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_rate::RateBudget;

/// A precaution that a simulation can turn off, to show that it would notice its absence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precaution {
    /// The newest state is the copy, even if a slow node writes an older one after it.
    NewestState,
    /// No single answer of the storage proves that an object is missing.
    SecondObservation,
    /// The storage's clock must agree that a time has passed.
    SecondClock,
    /// Only one cluster writes.
    OneOwner,
    /// A call waits until its session has been compared with the archive.
    WaitForComparison,
    /// Only an operator gives up lost data.
    AcceptedLosses,
    /// The archive, not the cluster, says whether there are idle sessions.
    IdleMark,
    /// The sessions that have left are compared with those that the archive has.
    Receipts,
}

/// The source of a [`Runtime`].
pub trait Environment: Send + Sync {
    /// Reads the monotonic clock.
    fn now(&self) -> Instant;
    /// Waits.
    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()>;
    /// Runs work on a thread that can block.
    fn unblock(&self, work: Box<dyn FnOnce() + Send>);
    /// Returns a random number.
    fn random(&self) -> u64;
    /// Only a simulation returns `true`.
    fn omits(&self, _: Precaution) -> bool {
        false
    }
}

struct TokioEnvironment;

#[expect(clippy::disallowed_methods, reason = "this is the one place that uses them")]
impl Environment for TokioEnvironment {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        tokio::time::sleep(time).boxed()
    }

    fn unblock(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }

    fn random(&self) -> u64 {
        rand::random()
    }
}

/// A shared source of time, threads and random numbers. The default is that of a real server.
#[derive(Clone)]
pub struct Runtime(pub Arc<dyn Environment>);

impl Default for Runtime {
    fn default() -> Self {
        Self(Arc::new(TokioEnvironment))
    }
}

impl std::ops::Deref for Runtime {
    type Target = dyn Environment;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl Runtime {
    /// Returns the time since a moment.
    pub fn since(&self, moment: Instant) -> Duration {
        self.now().saturating_duration_since(moment)
    }

    /// Returns the time until a moment.
    pub fn until(&self, moment: Instant) -> Duration {
        moment.saturating_duration_since(self.now())
    }

    /// Waits for a result. `None`: it has not come in time.
    pub async fn timeout<T>(&self, time: Duration, result: impl Future<Output = T>) -> Option<T> {
        match select(pin!(result), self.sleep(time)).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }

    /// Runs long work on a thread that can block.
    ///
    /// # Errors
    /// `Unavailable` if the node stops, or the work panics.
    pub async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let (done, result) = tokio::sync::oneshot::channel();
        self.unblock(Box::new(move || drop(done.send(work()))));
        result.await.map_err(|_| stopping())
    }

    /// Waits until an amount is within a budget.
    pub(crate) async fn spend(&self, budget: &RateBudget, amount: u64) {
        let wait = self.until(budget.book(self.now(), amount));
        if !wait.is_zero() {
            self.sleep(wait).await;
        }
    }
}

/// The error for work that has ended without a result.
pub fn stopping() -> Error {
    Error::new(ErrorKind::Unavailable, "the server stopped its work on this call; try again")
}
