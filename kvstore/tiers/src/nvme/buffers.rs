//! Memory for records on their way to and from the device. It is reused, because new memory costs a page fault for each 4 KiB.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::place::PAGE_BYTES;
use crate::io::IoBuf;
use crate::io::huge_pages::HugePages;

/// Most bytes of the buffers of one pool that are in use, for each drive. A larger buffer counts as this many.
pub const MAX_BUFFER_BYTES: usize = 128 << 20;
/// Most bytes that a pool keeps for reuse, for each drive. Further buffers come from the heap. Two parts of 32 MiB fit,
/// which is what LMCache stores for 256 tokens of a model with 8 billion parameters.
const MAX_REUSED_BYTES: usize = 72 << 20;

/// A pool of page-aligned buffers. Their bytes are those of earlier records.
pub(crate) struct BufferPool {
    /// One permit for each page in use.
    pages: Arc<Semaphore>,
    max_bytes: usize,
    reused: Option<Arc<HugePages>>,
}

impl BufferPool {
    pub fn new(drives: usize) -> Self {
        let max_bytes = drives * MAX_BUFFER_BYTES;
        Self {
            max_bytes,
            pages: Arc::new(Semaphore::new(max_bytes / PAGE_BYTES)),
            reused: HugePages::new(drives * MAX_REUSED_BYTES),
        }
    }

    /// A buffer of `len` bytes. Waits while too many bytes are in use.
    pub async fn take(&self, len: usize) -> IoBuf {
        let pages = len.min(MAX_BUFFER_BYTES).div_ceil(PAGE_BYTES) as u32;
        self.buffer(len, Arc::clone(&self.pages).acquire_many_owned(pages).await.ok())
    }

    /// A buffer for a copy of other buffers of this pool. It does not wait, because they are released only after it.
    pub fn take_for_copy(&self, len: usize) -> IoBuf {
        self.buffer(len, None)
    }

    /// Bytes of the buffers that [`Self::take`] has returned and that are in use.
    pub fn used_bytes(&self) -> u64 {
        (self.max_bytes - self.pages.available_permits() * PAGE_BYTES) as u64
    }

    fn buffer(&self, len: usize, permit: Option<OwnedSemaphorePermit>) -> IoBuf {
        let reused = match &self.reused {
            Some(pages) => pages.take(len, permit),
            None => Err(permit),
        };
        reused.unwrap_or_else(|permit| IoBuf::alloc_with(len, permit))
    }
}
