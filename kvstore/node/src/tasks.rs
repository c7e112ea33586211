//! Helpers that spawn asynchronous and blocking tasks, and the error for a task that ended early.

use std::sync::Arc;

use futures_util::FutureExt as _;
use kvkeep_core::{Error, ErrorKind};
use tokio::task::JoinHandle;

/// Like `tokio::spawn`, which compiles its machinery again for each type of future. This costs an allocation instead.
pub(crate) fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(work.boxed())
}

/// The reply if a task of the server ended before its work was done.
pub(crate) fn cut_short() -> Error {
    Error::new(ErrorKind::Unavailable, "the server stopped its work on this call; try again")
}

/// Runs a long walk over the state of `owner` on a thread that can block.
pub(crate) async fn spawn_walk<O: Send + Sync + 'static, T: Default + Send + 'static>(
    owner: &Arc<O>,
    walk: impl FnOnce(&O) -> T + Send + 'static,
) -> T {
    let owner = Arc::clone(owner);
    let walked = tokio::task::spawn_blocking(move || walk(&owner)).await;
    walked.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        // The runtime stops, so the result is not needed.
        Err(_) => T::default(),
    })
}
