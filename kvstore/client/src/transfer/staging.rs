//! The server can access neither the heap of an engine nor the memory of its GPU. Such blocks are therefore *staged*: they pass through
//! chunks of registered memory, several at a time, so that the server works on one chunk while the client copies another.
//!
//! ```text
//! server <── registered route ──> chunk <── threads of the SDK, or the GPU ──> engine
//! ```
//!
//! A put from the heap does not use [`transfer_chunks`], because it must store its chunks in the order of the prefix.

use std::ops::Range;

use futures_util::StreamExt as _;
use futures_util::stream::{self, Buffered, Collect};
use kvkeep_core::ids::LeaseId;
use tokio::time::Instant;

use crate::call::Call;
use crate::error::Result;
use crate::get::item::{GetItem, GetResult};
use crate::namespace::Namespace;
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
        let mut got = chunk.lend(self.namespace.get_into_shared(items, places, self.lease, &call, slots)).await?;
        // A late write of the server can only reach the chunk, never the memory of the engine.
        got.iter_mut().for_each(|got| got.in_doubt = false);
        Ok(got)
    }
}
