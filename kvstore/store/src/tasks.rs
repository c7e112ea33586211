//! The background tasks of a store, and the signal that ends them.

use std::time::Duration;

use kvkeep_rate::RateBudget;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A set of tasks that stop together. Clones refer to the same set.
#[derive(Clone, Default)]
pub(super) struct Tasks {
    stopping: CancellationToken,
    tracker: TaskTracker,
}

impl Tasks {
    /// Cancelled when the node stops.
    pub(super) fn stopping(&self) -> &CancellationToken {
        &self.stopping
    }

    /// Runs a task, which must end when [`Self::stopping`] is cancelled.
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        // One type for all tasks, because tokio compiles its machinery again for each type of future.
        let work: std::pin::Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(work);
        self.tracker.spawn(work);
    }

    /// Waits this long. `false`: the node is stopping.
    pub(super) async fn pause(&self, time: Duration) -> bool {
        self.stopping.run_until_cancelled(tokio::time::sleep(time)).await.is_some()
    }

    /// Waits until this amount is within the budget. `false`: the node is stopping.
    pub(super) async fn pace(&self, budget: &RateBudget, amount: u64) -> bool {
        self.stopping.run_until_cancelled(budget.spend(amount)).await.is_some()
    }

    /// Tells all tasks to end, and waits for them.
    pub(super) async fn stop(&self) {
        self.stopping.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}
