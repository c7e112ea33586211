//! Chunks of shared memory, through which blocks pass if the server cannot access the memory of the engine.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::cancel_flags::CancelFlags;
use super::device::Direction;
use super::{MemorySlice, Region};
use crate::error::{Error, Result};

/// Time between two checks of chunks that a server may still write to, while a call waits for a chunk.
const SETTLE_PERIOD: Duration = Duration::from_millis(5);

/// A region that consists of chunks of one size.
#[derive(Debug)]
pub(crate) struct ChunkPool {
    pub(crate) region: Region,
    pub(crate) chunk_bytes: usize,
    /// One permit per chunk.
    chunks: Arc<Semaphore>,
    /// Saves use at most half of the chunks, so that loads never wait for them.
    chunks_for_saves: Arc<Semaphore>,
    state: Mutex<ChunkState>,
}

#[derive(Debug, Default)]
struct ChunkState {
    /// Offsets of the free chunks.
    free: Vec<usize>,
    in_doubt: Vec<ChunkInDoubt>,
}

/// A chunk that a server may still write to.
struct ChunkInDoubt {
    offset: usize,
    flags: Arc<CancelFlags>,
    _permits: Permits,
}

impl std::fmt::Debug for ChunkInDoubt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChunkInDoubt").field("offset", &self.offset).finish_non_exhaustive()
    }
}

type Permits = (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>);

/// A chunk of host memory that belongs to one call. It is free again when the call and its copies have ended.
pub(crate) struct StagingChunk {
    pool: Arc<ChunkPool>,
    offset: usize,
    flags: Arc<CancelFlags>,
    /// Whether a server may write to the chunk.
    is_in_use: AtomicBool,
    permits: Option<Permits>,
}

impl ChunkPool {
    /// Allocates at least two chunks.
    pub(crate) fn new(count: usize, chunk_bytes: usize) -> Result<Arc<Self>> {
        let free = (0..count).map(|chunk| chunk * chunk_bytes).collect();
        Ok(Arc::new(Self {
            region: Region::new(count * chunk_bytes)?,
            chunk_bytes,
            chunks: Arc::new(Semaphore::new(count)),
            chunks_for_saves: Arc::new(Semaphore::new(count / 2)),
            state: Mutex::new(ChunkState { free, in_doubt: Vec::new() }),
        }))
    }

    /// Waits for a free chunk.
    pub(crate) async fn take(self: &Arc<Self>, direction: Direction, flags: &Arc<CancelFlags>) -> Result<StagingChunk> {
        let for_saves = match direction {
            Direction::Load => None,
            Direction::Save => Some(self.acquire(&self.chunks_for_saves).await?),
        };
        let permit = self.acquire(&self.chunks).await?;
        let offset = self.state.lock().free.pop().ok_or_else(|| Error::config("a free chunk is missing"))?;
        Ok(StagingChunk {
            pool: Arc::clone(self),
            offset,
            flags: Arc::clone(flags),
            is_in_use: AtomicBool::new(false),
            permits: Some((permit, for_saves)),
        })
    }

    /// Waits for a permit, and meanwhile frees the chunks of abandoned calls, which may hold all of them.
    async fn acquire(&self, permits: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit> {
        let mut acquiring = pin!(Arc::clone(permits).acquire_owned());
        loop {
            self.settle();
            if let Ok(permit) = tokio::time::timeout(SETTLE_PERIOD, acquiring.as_mut()).await {
                return permit.map_err(|_| Error::config("the chunks of shared memory were freed"));
            }
        }
    }

    /// Waits until there is a chunk that a server may still write to.
    pub(crate) async fn any_in_doubt(&self) {
        while self.settle() {
            tokio::time::sleep(SETTLE_PERIOD).await;
        }
    }

    /// Frees the chunks that no server can write to any more. Returns whether none is left.
    pub(crate) fn settle(&self) -> bool {
        let mut state = self.state.lock();
        let (settled, in_doubt): (Vec<_>, Vec<_>) =
            std::mem::take(&mut state.in_doubt).into_iter().partition(|chunk| chunk.flags.settle() == 0);
        state.in_doubt = in_doubt;
        state.free.extend(settled.iter().map(|chunk| chunk.offset));
        let is_settled = state.in_doubt.is_empty();
        // The permits return after their chunks.
        drop(state);
        is_settled
    }
}

impl StagingChunk {
    /// Returns one slice after the other, with these sizes.
    pub(crate) fn slices(&self, sizes: impl Iterator<Item = u64>) -> Vec<MemorySlice> {
        let mut offset = self.offset;
        let slice = |bytes: u64| {
            let bytes = bytes as usize;
            assert!(offset + bytes <= self.offset + self.pool.chunk_bytes, "the parts do not fit into a chunk");
            // SAFETY: the chunk belongs to one call, whose steps use the slices one after the other.
            let slice = unsafe { self.pool.region.slice(offset, bytes) };
            offset += bytes;
            slice
        };
        sizes.map(slice).collect()
    }

    /// Runs a call in which a server accesses the chunk.
    pub(crate) async fn lend<T>(&self, call: impl Future<Output = T>) -> T {
        // If the call is dropped, this remains set.
        self.is_in_use.store(true, Ordering::SeqCst);
        let result = call.await;
        // A stopped server may still access the memory of a call that has ended.
        self.is_in_use.store(self.flags.settle() > 0, Ordering::SeqCst);
        result
    }
}

impl Drop for StagingChunk {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        match self.permits.take() {
            Some(permits) if self.is_in_use.load(Ordering::SeqCst) => {
                let flags = Arc::clone(&self.flags);
                state.in_doubt.push(ChunkInDoubt { offset: self.offset, flags, _permits: permits });
            }
            permits => {
                state.free.push(self.offset);
                drop(state);
                drop(permits);
            }
        }
    }
}

/// Divides consecutive sizes into as few chunks as possible. The error is a size that no chunk can hold.
pub(crate) fn divide(sizes: impl Iterator<Item = u64>, chunk_bytes: u64) -> Result<Vec<Range<usize>>, u64> {
    let mut chunks = Vec::<Range<usize>>::new();
    let mut used = 0;
    for (n, bytes) in sizes.enumerate() {
        match chunks.last_mut() {
            _ if bytes > chunk_bytes => return Err(bytes),
            Some(last) if used + bytes <= chunk_bytes => {
                last.end = n + 1;
                used += bytes;
            }
            _ => {
                chunks.push(n..n + 1);
                used = bytes;
            }
        }
    }
    Ok(chunks)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_save_gets_the_chunk_of_an_abandoned_save_without_a_load_in_between() {
        let pool = ChunkPool::new(2, 4096).unwrap();
        let flags = Arc::default();
        let abandoned = pool.take(Direction::Save, &flags).await.unwrap();
        assert!(abandoned.lend(std::future::pending::<()>()).now_or_never().is_none());
        drop(abandoned);
        kvkeep_waiting::in_time("the chunk is free again", pool.take(Direction::Save, &flags)).await.unwrap();
    }
}
