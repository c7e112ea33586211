//! One get or put of an engine, as pieces for the scheduler. The results of the pieces that have ended are kept, whatever happens to the
//! others.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use kvkeep_core::MissReason;
use kvkeep_core::ids::LeaseId;

use super::MAX_WAIT;
use super::fallback::Miss;
use super::io::{GRACE, Io};
use super::piece_scheduler::{MovePiece, TimeLimit};
use super::queue::PendingCall;
use super::schedule::Pieces;
use crate::call::Call;
use crate::error::{Error, Result};
use crate::get::item::{GetItem, GetResult};
use crate::namespace::Namespace;
use crate::process::{lock, processors};
use crate::put::{PartOutcome, Put, PutBlock};
use crate::region::MemorySlice;
use crate::region::device::Direction;
use crate::region::staging::{FencedAtEnd, MAX_CHUNKS};

/// Size of a piece in host memory. On a GPU, a piece is a chunk.
const HOST_PIECE_BYTES: u64 = 64 << 20;
/// After a call was dropped, a running copy gets this time to end. After that, its memory is in doubt.
const COPY_END_WAIT: Duration = Duration::from_millis(10);

/// What is known of an item of a get.
#[derive(Clone)]
enum ItemState {
    Waiting,
    /// The server may know its memory.
    Named,
    Answered(GetResult),
}

pub(super) struct CallInPieces<'a> {
    io: &'a Io,
    pending: &'a PendingCall,
    /// The options of each piece.
    call: Call,
    order: FencedAtEnd,
    limit: TimeLimit,
    /// The error of the first invalid piece.
    invalid: OnceLock<Error>,
}

impl<'a> CallInPieces<'a> {
    pub(super) fn new(io: &'a Io, call: &Call, until: Instant, is_sliding: bool, pending: &'a PendingCall) -> Self {
        let order = FencedAtEnd(call.order.clone().unwrap_or_default());
        let stall = is_sliding.then(|| io.config.deadline_of(call));
        let limit = TimeLimit { until: if is_sliding { until + MAX_WAIT } else { until }, stall };
        let call = Call { order: Some(order.piece()), ..call.clone() };
        Self { io, pending, call, order, limit, invalid: OnceLock::new() }
    }

    pub(super) async fn get(
        &self,
        items: &[GetItem],
        buffers: &[MemorySlice],
        lease: Option<LeaseId>,
    ) -> Result<Vec<GetResult>> {
        let states = &Mutex::new(vec![ItemState::Waiting; items.len()]);
        let load = move |range: Range<usize>, until| {
            async move {
                let get = async |ns: Namespace, call: Call| {
                    self.pending.named_memory.store(true, Ordering::Release);
                    lock(states)[range.clone()].fill(ItemState::Named);
                    ns.get_into_region(&items[range.clone()], &buffers[range.clone()], lease, &call).await
                };
                let got = self.valid(self.io.run(&self.call, until, get).await)?;
                let lost = got.last().and_then(|last| last.reason).map(Miss::of).filter(is_loss);
                lock(states).splice(range, got.into_iter().map(ItemState::Answered));
                lost.map_or(Ok(()), Err)
            }
            .boxed()
        };
        let pieces = cut(buffers.iter().map(MemorySlice::len), buffers.first());
        let miss = self.run(Direction::Load, pieces, &load).await;
        if let Some(error) = self.invalid.get() {
            return Err(error.clone());
        }
        let states = std::mem::take(&mut *lock(states));
        // The client cannot distinguish calls here, so another call can be the reason. No server writes to a GPU.
        let in_doubt =
            states.iter().zip(buffers).any(|(state, to)| matches!(state, ItemState::Named) && !to.is_on_device())
                && !self.io.client.settle(COPY_END_WAIT).await;
        let result = |state| match state {
            ItemState::Waiting => miss.get_result(false),
            ItemState::Named => miss.get_result(in_doubt),
            ItemState::Answered(result) => result,
        };
        let got = Vec::from_iter(states.into_iter().map(result));
        lock(&self.io.counts).in_doubt += got.iter().filter(|result| result.in_doubt).count() as u64;
        Ok(got)
    }

    pub(super) async fn put(&self, put: &Put<MemorySlice>) -> Result<Vec<PartOutcome>> {
        let of_blocks = &Mutex::new(Vec::from_iter(put.blocks.iter().map(|block| vec![None; block.parts.len()])));
        let save = move |range: Range<usize>, until| {
            async move {
                let parts = put.blocks[range.clone()].iter().flat_map(|block| &block.parts);
                let piece = put.blocks_from(range.clone(), parts.map(|part| part.data.clone()).collect());
                let store = async |ns: Namespace, call: Call| {
                    self.pending.named_memory.store(true, Ordering::Release);
                    ns.put_from(&piece, &call).await
                };
                let outcomes = self.valid(self.io.run_across_restart(&self.call, until, store).await)?;
                let lost = outcomes.iter().rev().find_map(|outcome| match outcome {
                    PartOutcome::Refused(error) => Miss::from_error(error.clone()).ok().filter(is_loss),
                    _ => None,
                });
                for (known, outcome) in lock(of_blocks)[range].iter_mut().flatten().zip(outcomes) {
                    *known = Some(outcome);
                }
                lost.map_or(Ok(()), Err)
            }
            .boxed()
        };
        let first = put.parts().next().map(|part| &part.data);
        let mut pieces = cut(put.blocks.iter().map(PutBlock::byte_count), first);
        // If the server has no room for all blocks, it should get the beginning. Only a GPU's copies need the overlap.
        pieces.is_serial = !first.is_some_and(MemorySlice::is_on_device);
        let miss = self.run(Direction::Save, pieces, &save).await;
        let outcomes = Vec::from_iter(std::mem::take(&mut *lock(of_blocks)).into_iter().flatten());
        if outcomes.iter().any(Option::is_none) && self.pending.named_memory.load(Ordering::Acquire) {
            // The server only reads this memory, so it is never in doubt.
            self.io.client.settle(COPY_END_WAIT).await;
        }
        match self.invalid.get() {
            Some(error) if outcomes.iter().all(Option::is_none) => Err(error.clone()),
            invalid => {
                let refused = || PartOutcome::Refused(invalid.cloned().unwrap_or_else(|| miss.error()));
                Ok(outcomes.into_iter().map(|outcome| outcome.unwrap_or_else(refused)).collect())
            }
        }
    }

    /// Moves pieces until all have ended, or the call is cancelled or late. The cancel flag of a dropped piece revokes its memory. Returns
    /// the miss for the parts that have no result.
    async fn run(&self, direction: Direction, pieces: Pieces, move_piece: &MovePiece<'_>) -> Miss {
        let moving = async {
            self.io.scheduler.wait_until_due(direction, &self.order.0).await;
            self.io.scheduler.run(direction, pieces, self.limit, move_piece).await
        };
        let miss = tokio::select! {
            biased;
            moved = moving => moved.err().unwrap_or(Miss::of(MissReason::Incomplete)),
            () = self.pending.cancel.notified() => Miss::of(MissReason::Cancelled),
            () = tokio::time::sleep_until((self.limit.until + GRACE * 2).into()) => {
                lock(&self.io.counts).lost += 1;
                Miss::of(MissReason::Late)
            }
        };
        self.io.check_after(miss.reason);
        miss
    }

    /// Keeps the error of an invalid piece for the end of the call.
    fn valid<T>(&self, answer: Result<Result<T, Miss>>) -> Result<T, Miss> {
        answer.unwrap_or_else(|error| {
            self.invalid.get_or_init(|| error);
            Err(Miss::of(MissReason::Refused))
        })
    }
}

/// Cuts a transfer as suits the memory of its first part.
fn cut(sizes: impl Iterator<Item = u64>, first: Option<&MemorySlice>) -> Pieces {
    match first.and_then(|slice| slice.regions().next()?.device()) {
        Some(staged) => Pieces::cut(sizes, staged.max_part_bytes() as u64, staged.window()),
        None => Pieces::cut(sizes, HOST_PIECE_BYTES, processors().clamp(2, MAX_CHUNKS)),
    }
}

fn is_loss(miss: &Miss) -> bool {
    matches!(miss.reason, Some(MissReason::Late | MissReason::Unreachable | MissReason::Cancelled))
}
