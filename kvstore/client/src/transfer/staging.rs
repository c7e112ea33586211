//! The server can access neither the heap of an engine nor the memory of its GPU. Such blocks are therefore *staged*: they pass through
//! chunks of registered memory, several at a time, so that the server works on one chunk while the client copies another.
//!
//! ```text
//! server <── registered route ──> chunk <── threads of the SDK, or the GPU ──> engine
//! ```

use std::ops::Range;

use futures_util::StreamExt as _;
use futures_util::stream::{self, Buffered, Collect};
use kvkeep_core::ids::LeaseId;
use tokio::sync::watch;
use tokio::time::Instant;

use super::progress::PutProgress;
use crate::call::Call;
use crate::error::Result;
use crate::get::item::{GetItem, GetResult};
use crate::namespace::Namespace;
use crate::put::{PartOutcome, Put};
use crate::region::MemorySlice;
use crate::region::chunks::StagingChunk;
use crate::region::loan::BorrowedSlots;

type RunningChunks<F> = Buffered<stream::Iter<std::vec::IntoIter<F>>>;

/// Transfers up to `window` chunks at a time, and returns their results in order. An error does not stop the other chunks, so that
/// every copy has ended before the engine gets its memory back.
pub(super) fn transfer_chunks<F: Future>(
    chunks: &[Range<usize>],
    window: usize,
    transfer: impl FnMut(Range<usize>) -> F,
) -> Collect<RunningChunks<F>, Vec<F::Output>> {
    // If the future contained the closure, the compiler could not prove that it is `Send`.
    let transfers: Vec<F> = chunks.iter().cloned().map(transfer).collect();
    stream::iter(transfers).buffered(window).collect()
}

/// Joins the results of a put's chunks. The parts of a failed chunk are refused.
///
/// # Errors
/// All chunks have failed. The error is that of the first.
pub(super) fn outcomes_of_chunks(
    put: &Put<MemorySlice>,
    chunks: Vec<Range<usize>>,
    results: Vec<Result<Vec<PartOutcome>>>,
) -> Result<Vec<PartOutcome>> {
    if let Some(Err(first)) = results.first()
        && results.iter().all(Result::is_err)
    {
        return Err(first.clone());
    }
    let outcomes = results.into_iter().zip(chunks).flat_map(|(result, blocks)| {
        result.unwrap_or_else(|error| {
            let mut failed = PutProgress::of_blocks(put, blocks);
            failed.refuse_rest(error);
            failed.outcomes
        })
    });
    Ok(outcomes.collect())
}

/// A step of a transfer that its chunks take one at a time, in the order of their blocks.
#[derive(Default)]
pub(super) struct OrderedStep {
    next_block: watch::Sender<usize>,
}

impl OrderedStep {
    /// Runs `step` when all earlier blocks have taken it. No chunk may skip the step, or the later ones wait for ever.
    pub(super) async fn run<T>(&self, blocks: &Range<usize>, step: impl Future<Output = T>) -> T {
        // Waiting fails only without a sender.
        let _ = self.next_block.subscribe().wait_for(|next| *next == blocks.start).await;
        let result = step.await;
        self.next_block.send_replace(blocks.end);
        result
    }
}

/// A get or put that makes several calls to the server within one deadline.
pub(super) struct StagedCall<'a> {
    pub(super) namespace: &'a Namespace,
    pub(super) call: &'a Call,
    pub(super) lease: Option<LeaseId>,
    pub(super) until: Instant,
}

impl<'a> StagedCall<'a> {
    pub(super) fn begin(namespace: &'a Namespace, call: &'a Call, lease: Option<LeaseId>) -> Self {
        Self { namespace, call, lease, until: Instant::now() + namespace.client.shared.within(call) }
    }

    /// Returns the options for a call of the server with the remaining time.
    pub(super) fn rest(&self) -> Call {
        self.call.clone().within(self.until.saturating_duration_since(Instant::now()))
    }

    /// Lets the server write parts to their `places` in a chunk, except for those that it lends to `slots`.
    pub(super) async fn fill_chunk(
        &self,
        chunk: &StagingChunk,
        items: &[GetItem],
        places: &[MemorySlice],
        slots: Option<&mut BorrowedSlots>,
    ) -> Result<Vec<GetResult>> {
        let call = self.rest();
        let mut got = chunk.lend(self.namespace.get_into_registered(items, places, self.lease, &call, slots)).await?;
        // A late write of the server can only reach the chunk, never the memory of the engine.
        got.iter_mut().for_each(|got| got.in_doubt = false);
        Ok(got)
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn chunks_take_an_ordered_step_by_their_blocks_even_if_they_arrive_in_reverse() {
        let step = OrderedStep::default();
        let log = Mutex::new(Vec::new());
        let chunks = [5..6, 2..5, 0..2];
        let take_step = |blocks: Range<usize>| {
            let step = &step;
            let log = &log;
            async move {
                let work = async {
                    log.lock().push(blocks.start);
                    tokio::task::yield_now().await;
                    log.lock().push(blocks.end);
                };
                step.run(&blocks, work).await;
            }
        };
        transfer_chunks(&chunks, chunks.len(), take_step).await;
        assert_eq!(log.into_inner(), [0, 2, 2, 5, 5, 6]);
    }
}
