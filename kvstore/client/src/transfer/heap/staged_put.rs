//! A put from the heap if the server does not lend its slots: threads of the SDK copy the blocks into chunks, and the server copies them
//! from there. A block is of no use without those before it, so the chunks are stored in the order of the prefix, and the first failure
//! ends the put.
//!
//! ```text
//! chunk 0   fill ── store
//! chunk 1           fill ── store
//! chunk 2                   fill ── store
//! ```

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use super::HeapCall;
use crate::error::{Error, Result};
use crate::put::{PartOutcome, Put};
use crate::region::MemorySlice;
use crate::region::chunks::{ChunkPool, StagingChunk};
use crate::region::device::Direction;
use crate::transfer::staging::{OrderedStep, outcomes_of_chunks, transfer_chunks};

/// One chunk is stored while the next one is filled.
const WINDOW: usize = 2;

pub(super) struct StagedPut<'a> {
    heap: &'a HeapCall<'a>,
    pool: Arc<ChunkPool>,
    put: &'a Put<MemorySlice>,
    /// Without this order, later blocks could take the last chunk of the pool, and then wait for blocks that need it.
    filling: OrderedStep,
    storing: OrderedStep,
    failure: OnceLock<Error>,
}

/// Some blocks of the put that are ready to be stored.
struct FilledChunk {
    put: Put<MemorySlice>,
    /// `None`: no chunk was free, so `put` names the memory of the engine.
    chunk: Option<StagingChunk>,
}

impl<'a> StagedPut<'a> {
    pub(super) fn new(heap: &'a HeapCall<'a>, pool: Arc<ChunkPool>, put: &'a Put<MemorySlice>) -> Self {
        Self {
            heap,
            pool,
            put,
            filling: OrderedStep::default(),
            storing: OrderedStep::default(),
            failure: OnceLock::new(),
        }
    }

    pub(super) async fn store(&self, chunks: Vec<Range<usize>>) -> Result<Vec<PartOutcome>> {
        let results = transfer_chunks(&chunks, WINDOW, |blocks| self.save_chunk(blocks)).await;
        outcomes_of_chunks(self.put, chunks, results)
    }

    async fn save_chunk(&self, blocks: Range<usize>) -> Result<Vec<PartOutcome>> {
        let filled = self.filling.run(&blocks, self.fill(blocks.clone())).await;
        self.storing.run(&blocks, async { self.store_chunk(filled?).await }).await
    }

    fn check_failure(&self) -> Result<()> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    async fn fill(&self, blocks: Range<usize>) -> Result<FilledChunk> {
        self.check_failure()?;
        let parts = self.put.blocks[blocks.clone()].iter().flat_map(|block| &block.parts);
        let from = Vec::from_iter(parts.map(|part| part.data.clone()));
        let Some(chunk) = self.heap.take(&self.pool, Direction::Save).await else {
            return Ok(FilledChunk { put: self.put.blocks_from(blocks, from), chunk: None });
        };
        let sizes = Vec::from_iter(from.iter().map(MemorySlice::len));
        let places = chunk.slices(sizes.iter().copied());
        let put = self.put.blocks_from(blocks, places.clone());
        let copy = move |part: usize, range: Range<u64>| {
            let (memory, offset) = places[part].start();
            from[part].drain(range.start, range.end - range.start, (memory, offset + range.start as usize), None);
        };
        self.heap.route.copiers.run(sizes, copy).await;
        Ok(FilledChunk { put, chunk: Some(chunk) })
    }

    async fn store_chunk(&self, filled: FilledChunk) -> Result<Vec<PartOutcome>> {
        self.check_failure()?;
        let call = self.heap.staging.rest();
        let storing = self.heap.staging.namespace.put_in_steps(&filled.put, &call);
        let stored = match &filled.chunk {
            Some(chunk) => chunk.lend(storing).await,
            None => storing.await,
        };
        stored.map_err(|error| self.failure.get_or_init(|| error).clone())
    }
}
