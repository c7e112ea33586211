//! Saves the blocks of one chunk from a GPU. The server is asked first, so that the GPU need not copy parts that are already stored, or
//! that another call is writing.
//!
//! ```text
//! reserve ─┬─ the slots are lent ──> the GPU copies to the arena ──> commit: the server computes the checksums
//!          └─ otherwise ───────────> the GPU copies to the chunk ──> put of the same request, which replaces the reservations
//! ```

use std::ops::Range;
use std::sync::Arc;

use kvkeep_core::RequestId;
use kvkeep_proto::v1;
use tokio::time::{Instant, timeout_at};

use super::call::GpuCall;
use crate::call::Call;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::Namespace;
use crate::put::{PartOutcome, Put, ReservedPart};
use crate::region::MemorySlice;
use crate::region::chunks::StagingChunk;
use crate::region::device::{CopyEnd, Direction};
use crate::region::loan::BorrowedSlots;
use crate::region::staging::StagedPart;
use crate::rpc::{BlockRequest as _, Tries, bounded};
use crate::transfer::progress::PutProgress;
use crate::transfer::reserve::{ReleasedAtEnd, is_throttled, read_commit, read_reserve};

const METHOD: &str = "put_from_gpu";

/// Saves blocks that fit into one chunk. Returns one result for each of their parts.
pub(super) async fn save_chunk(
    namespace: &Namespace,
    state: &GpuCall<'_>,
    put: &Put<MemorySlice>,
    blocks: Range<usize>,
) -> Result<Vec<PartOutcome>> {
    let shared = &namespace.client.shared;
    let mut call = state.staging.rest();
    if call.request_id.as_bytes().is_empty() {
        // Without an id, the put from the chunk could not replace the reservations.
        call.request_id = RequestId::new(format!("save-{:016x}", rand::random::<u64>()).as_bytes())?;
    }
    let mut save = ChunkSave { namespace, state, put, tries: shared.begin(&call), call };
    let mut progress = PutProgress::of_blocks(put, blocks);
    while !progress.is_done() {
        let asked = progress.next_step(put, &shared.hello());
        let step = save.step_in_turn(asked).await;
        progress.record_step(step, &mut save.tries).await?;
    }
    Ok(progress.outcomes)
}

struct ChunkSave<'a> {
    namespace: &'a Namespace,
    state: &'a GpuCall<'a>,
    put: &'a Put<MemorySlice>,
    call: Call,
    tries: Tries<'a>,
}

impl ChunkSave<'_> {
    fn parts_in(&self, blocks: Range<usize>) -> usize {
        self.put.blocks[blocks].iter().map(|block| block.parts.len()).sum()
    }

    /// The saves of a GPU together can need more reservations than the server allows. A throttled one is repeated while no other runs.
    async fn step_in_turn(&self, asked: Range<usize>) -> Result<(usize, Vec<PartOutcome>)> {
        let GpuCall { staged, staging, .. } = self.state;
        let late = |_| Error::late(METHOD);
        let taking = staged.take(Direction::Save, &self.namespace.client.shared.cancel_flags);
        let chunk = Arc::new(timeout_at(staging.until, taking).await.map_err(late)??);
        let together = timeout_at(staging.until, staged.reserving.read()).await.map_err(late)?;
        let (granted, outcomes) = self.step(&chunk, asked.clone()).await?;
        drop(together);
        if outcomes.iter().any(is_throttled)
            && let Ok(_alone) = timeout_at(staging.until, staged.reserving.write()).await
        {
            return self.step(&chunk, asked).await;
        }
        Ok((granted, outcomes))
    }

    /// Saves as many of the blocks as the server grants. Returns their number and results.
    async fn step(&self, chunk: &Arc<StagingChunk>, asked: Range<usize>) -> Result<(usize, Vec<PartOutcome>)> {
        let client = &self.namespace.client;
        let blocks = &self.put.blocks[asked.clone()];
        let sizes = Vec::from_iter(blocks.iter().flat_map(|block| &block.parts).map(|part| part.data.len()));
        let (reply, borrowed) = self.reserve(&asked, &sizes).await?;
        let lease_ids = Vec::from_iter((reply.lease_id != 0).then_some(reply.lease_id));
        let (granted, mut outcomes, reserved) = read_reserve(blocks, reply)?;
        let reservation_ids = reserved.iter().map(|part| part.reservation_id).collect();
        let mut held = ReleasedAtEnd(client, v1::ReleaseRequest { lease_ids, reservation_ids, ..Default::default() });

        let places = chunk.slices(sizes.iter().copied());
        let first_part = self.parts_in(0..asked.start);
        let needed = Vec::from_iter(reserved.iter().filter_map(|part| Some((part.outcome, part.data?))));
        let copies = needed.iter().map(|&(n, on_device)| StagedPart {
            on_device,
            here: places[n].address(),
            lent: borrowed.address(n),
            bytes: sizes[n],
            slot: self.state.slot(first_part + n).reserved(),
        });
        let copies = Vec::from_iter(copies);
        self.copy((chunk, &borrowed), &copies).await?;

        let (in_chunk, in_arena): (Vec<_>, Vec<_>) =
            reserved.into_iter().partition(|part| part.data.is_some() && borrowed.address(part.outcome).is_none());
        if !in_arena.is_empty() {
            self.commit(&in_arena, &mut outcomes).await?;
        }
        if !in_chunk.is_empty() {
            self.state.link.lacks_file.notify_one();
            let put = self.put.blocks_from(asked.start..asked.start + granted, places);
            chunk.lend(self.store(put, &in_chunk, &mut outcomes)).await?;
        }
        if !outcomes.iter().any(|outcome| matches!(outcome, PartOutcome::Refused(_))) {
            held.1.reservation_ids.clear();
        }
        for (n, _) in needed {
            // If the server had the part already, its bytes can differ in their last bits.
            if let PartOutcome::Stored { version, .. } = outcomes[n] {
                self.state.stored(first_part + n, sizes[n], version);
            }
        }
        Ok((granted, outcomes))
    }

    async fn reserve(&self, asked: &Range<usize>, sizes: &[u64]) -> Result<(v1::ReserveReply, Arc<BorrowedSlots>)> {
        let shared = &self.namespace.client.shared;
        let mut slots = self.state.staged.borrower(Direction::Save);
        let mut connection = self.tries.connection(METHOD).await?;
        let left = self.tries.left(METHOD)?;
        let reserve = self.namespace.reserve_request(self.put, asked, self.call.to_proto(left));
        let reserve = v1::ReserveRequest { irreplaceable: false, ..reserve };
        let asking = async {
            if !connection.may_borrow() {
                return v1::ReserveRequest::unpack(connection.conn().call(METHOD, reserve.pack()).await?);
            }
            let request =
                v1::ReserveOnLoanRequest { reserve: Some(reserve), loan_files: slots.files(), any_file: false };
            let reply = v1::ReserveOnLoanRequest::unpack(connection.conn().call(METHOD, request.pack()).await?)?;
            if let Some(loan) = &reply.loan {
                slots.add(loan, connection.conn().frames().take_descriptor(), 0, |n| sizes.get(n).copied())?;
            }
            if slots.begin_writing() { Ok(reply.reserve.unwrap_or_default()) } else { Err(Error::broken()) }
        };
        let answer = bounded(METHOD, left, asking).await;
        Ok((shared.block_answered(connection, answer)?, Arc::new(slots)))
    }

    async fn copy(&self, memory: (&Arc<StagingChunk>, &Arc<BorrowedSlots>), parts: &[StagedPart<'_>]) -> Result<()> {
        let GpuCall { staged, link, order, tier, staging } = self.state;
        let error = match staged
            .copy_chunk(memory, (Direction::Save, link), parts, order, tier.as_ref(), staging.until)
            .await
        {
            Ok(CopyEnd::Copied) => return Ok(()),
            Ok(CopyEnd::Refused) => {
                Error::new(ErrorKind::Cancelled, "the put was cancelled before the GPU had copied its blocks")
            }
            Err(error) => {
                Error::new(ErrorKind::Refused(error.kind()), "the GPU could not copy the blocks").caused_by(error)
            }
        };
        Err(error.not_retryable())
    }

    async fn commit(&self, parts: &[ReservedPart<'_, MemorySlice>], outcomes: &mut [PartOutcome]) -> Result<()> {
        let request = |ctx| {
            let parts =
                parts.iter().map(|part| v1::CommitPart { reservation_id: part.reservation_id, crc32: Vec::new() });
            v1::CommitRequest { ctx: Some(ctx), parts: parts.collect() }
        };
        read_commit(parts, self.namespace.client.shared.call_once(&self.tries, &self.call, request).await?, outcomes)
    }

    /// Stores only these parts of a put. Blocks without any remain in it, because they are the parents of the others.
    async fn store(
        &self,
        mut put: Put<MemorySlice>,
        parts: &[ReservedPart<'_, MemorySlice>],
        outcomes: &mut [PartOutcome],
    ) -> Result<()> {
        let mut is_needed = (0..outcomes.len()).map(|n| parts.binary_search_by_key(&n, |part| part.outcome).is_ok());
        put.blocks.iter_mut().for_each(|block| block.parts.retain(|_| is_needed.next() == Some(true)));
        let call = self.call.clone().within(self.state.staging.until.saturating_duration_since(Instant::now()));
        // The put has made its own attempts.
        let stored = self.namespace.put_in_steps(&put, &call).await.map_err(Error::not_retryable)?;
        parts.iter().zip(stored).for_each(|(part, outcome)| outcomes[part.outcome] = outcome);
        Ok(())
    }
}
