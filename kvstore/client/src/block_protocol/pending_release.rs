//! A release that is repeated in the background unless the server answers it.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use kvkeep_proto::v1;

use crate::error::Result;

/// Repeats releases until a server has answered them.
pub(crate) trait ReleaseQueue: Send + Sync {
    fn add(self: Arc<Self>, release: v1::ReleaseRequest);

    /// Sends the waiting releases of leases, if there are any. A call that can extend a lease must wait for that, or such a release could
    /// end the lease while its blocks are being read.
    fn flush(self: Arc<Self>) -> Option<BoxFuture<'static, Result<()>>>;
}

/// If this value is dropped before it is settled, the release goes to the queue.
pub(crate) struct PendingRelease {
    pub(super) queue: Option<Arc<dyn ReleaseQueue>>,
    pub(super) request: v1::ReleaseRequest,
}

impl PendingRelease {
    /// Notes that the release is not needed any more.
    pub(crate) fn settle(mut self) {
        self.queue = None;
    }
}

impl Drop for PendingRelease {
    fn drop(&mut self) {
        if let Some(queue) = self.queue.take() {
            queue.add(std::mem::take(&mut self.request));
        }
    }
}
