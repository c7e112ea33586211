//! The SDK itself copies memory that the server cannot access, such as the heap. All calls of a client on the route `heap` share these
//! threads and staging chunks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::chunks::ChunkPool;
use super::copiers::Copiers;
use crate::error::{Error, ErrorKind};

/// What a client needs for memory that the server cannot access.
#[derive(Default)]
pub(crate) struct HeapRoute {
    pub(crate) copiers: Copiers,
    /// The chunks of each size, which is a power of two. `None`: they could not be allocated.
    pub(crate) pools: tokio::sync::Mutex<BTreeMap<u64, Option<Arc<ChunkPool>>>>,
    /// The speed of the last copies from the arena.
    pub(crate) bytes_per_s: AtomicU64,
    /// The server does not give its files to this process.
    pub(crate) cannot_map: AtomicBool,
    /// Whether the server lets this process write to its files.
    pub(crate) may_write: tokio::sync::OnceCell<bool>,
}

impl HeapRoute {
    /// Learns from a failed call that would have mapped files.
    pub(crate) fn note_failure(&self, error: &Error) {
        self.cannot_map.fetch_or(error.kind() == ErrorKind::Refused(kvkeep_core::ErrorKind::Denied), Ordering::Relaxed);
    }
}
