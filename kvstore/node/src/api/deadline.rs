//! Ends a request at its deadline, whatever it is waiting for.
//!
//! This drops the handler, as the cancellation by a client does. A change that must not stop half-way runs in a task of its own.

use std::time::Duration;

use futures_util::FutureExt as _;
use kvkeep_core::{Error, ErrorKind, Result};
use tokio::time::Instant;

/// Time after the deadline in which a handler that has stopped by itself can reply with a partial result or a better error.
pub(crate) const LAST_STEPS: Duration = Duration::from_millis(100);

/// Runs a handler, and fails with `Late` if it has not ended by `end`.
pub(crate) fn ending_by<T>(end: Instant, handler: impl Future<Output = Result<T>>) -> impl Future<Output = Result<T>> {
    let late = |_| Err(Error::new(ErrorKind::Late, "the deadline has passed; a change may still be made"));
    tokio::time::timeout_at(end, handler).map(move |result| result.unwrap_or_else(late))
}
