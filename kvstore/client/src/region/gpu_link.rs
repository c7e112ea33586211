//! What the transfers of one GPU with one client share with the task that keeps their server informed and its memory pinned.

use std::any::Any;
use std::sync::Weak;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio::sync::Notify;

/// The bytes that a GPU has copied on each path.
#[derive(Debug, Default)]
pub(crate) struct CopiedBytes {
    /// Straight from and to the server's memory.
    pub(crate) direct: AtomicU64,
    /// Through a chunk.
    pub(crate) staged: AtomicU64,
}

impl CopiedBytes {
    pub(crate) fn add(&self, direct: u64, staged: u64) {
        self.direct.fetch_add(direct, Relaxed);
        self.staged.fetch_add(staged, Relaxed);
    }
}

/// It lives as long as the task.
#[derive(Debug)]
pub(crate) struct GpuLink {
    /// Identifies the client.
    pub(crate) client: Weak<dyn Any + Send + Sync>,
    pub(crate) unreported: CopiedBytes,
    /// Wakes the task, because the server may have a file that is not pinned.
    pub(crate) lacks_file: Notify,
}
