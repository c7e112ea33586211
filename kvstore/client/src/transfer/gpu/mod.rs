//! Gets and puts of blocks in the memory of a GPU. They run in chunks, several at the same time, see
//! [`crate::region::staging`]. If the GPU has a tier `gpu` ([`crate::region::gpu_tier`]), gets first copy the parts that it has. All other
//! parts are also copied to their slots there.
//!
//! Lower bound: each byte crosses the link to the GPU once, and the server reads it once for the checksums. The processor copies
//! it only if its slot is not lent and the disk does not write it into the chunk.

mod call;
mod save;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvkeep_core::ids::{GroupId, LeaseId, RankId};
use kvkeep_core::{MissReason, Tier};
use kvkeep_proto::v1;

use self::call::GpuCall;
use self::save::save_chunk;
use super::staging::{StagedCall, outcomes_of_chunks, transfer_chunks};
use crate::call::Call;
use crate::error::{Error, Result};
use crate::get::item::{GetItem, GetResult};
use crate::namespace::Namespace;
use crate::put::{PartOutcome, Put, PutBlock};
use crate::region::MemorySlice;
use crate::region::chunks::divide;
use crate::region::device::{CopyEnd, Direction};
use crate::region::gpu_tier::{GpuTierClient, Reservation, Slot};
use crate::region::staging::{FencedAtEnd, StagedDevice, StagedPart, runs};
use crate::transfer::pinning::link;

/// A part that a get reads into the memory of a GPU.
#[derive(Clone, Copy)]
struct GpuItem<'a> {
    /// Its index in the get.
    index: usize,
    item: &'a GetItem,
    buffer: &'a MemorySlice,
    slot: Slot,
}

impl Namespace {
    /// [`Self::get_into_region`] for the memory of a GPU. If a copy fails, its part is a miss with the reason `io`.
    ///
    /// # Errors
    /// `invalid_argument` if the slices are not all on one GPU, or a part is larger than its chunks.
    pub(crate) fn get_into_gpu<'a>(
        &'a self,
        items: &'a [GetItem],
        buffers: &'a [MemorySlice],
        lease: Option<LeaseId>,
        call: &'a Call,
    ) -> BoxFuture<'a, Result<Vec<GetResult>>> {
        Box::pin(async move {
            let Some(staged) = gpu_of(buffers.iter())? else { return Ok(Vec::new()) };
            staged.note_step();
            let staging = StagedCall::begin(self, call, lease);
            let fenced = FencedAtEnd(call.order.clone().unwrap_or_default());
            let parts =
                items.iter().zip(buffers).map(|(item, buffer)| tier_part(&item.key, item.group, item.rank, buffer));
            // The tier has whole parts.
            let is_whole = |item: &GetItem| (item.offset, item.length, item.version) == (0, 0, None);
            let request = if items.iter().all(is_whole) { self.tier_request(staged, parts, call) } else { None };
            let tier = match request {
                Some((tier, request)) if !tier.is_paused() => self.reserve_current(&tier, request, call).await,
                _ => None,
            };
            let state = GpuCall { staged, link: link(&self.client, staged), order: &fenced.0, tier, staging };

            let item = |(index, (item, buffer))| GpuItem { index, item, buffer, slot: state.slot(index) };
            let in_tier =
                |item: &GpuItem<'_>| matches!(item.slot, Slot::Stored { bytes, .. } if bytes <= item.buffer.len());
            let (stored, others): (Vec<_>, Vec<_>) = items.iter().zip(buffers).enumerate().map(item).partition(in_tier);
            let chunks = chunks(others.iter().map(|item| item.buffer.len()), staged)?;
            let loads = transfer_chunks(&chunks, staged.window(), |chunk| self.load_chunk(&state, &others[chunk]));
            let (from_tier, loaded) = tokio::join!(load_from_tier(&state, &stored), loads);
            let loaded = loaded.into_iter().collect::<Result<Vec<_>>>()?.into_iter().flatten();
            let mut got = vec![GetResult::miss(MissReason::Io); items.len()];
            for (item, result) in stored.iter().zip(from_tier).chain(others.iter().zip(loaded)) {
                got[item.index] = result;
            }
            Ok(got)
        })
    }

    /// Returns the request for slots in the tier `gpu`. `None`: there is no such tier.
    fn tier_request(
        &self,
        staged: &StagedDevice,
        parts: impl Iterator<Item = v1::GpuPart>,
        call: &Call,
    ) -> Option<(Arc<GpuTierClient>, v1::GpuReserveRequest)> {
        let shared = &self.client.shared;
        let tier = staged.tier(&shared.socket()?, &shared.hello().tenant)?;
        let (ctx, handle) = (Some(call.to_proto(Duration::ZERO)), self.wire_handle());
        Some((tier, v1::GpuReserveRequest { ctx, handle, parts: parts.collect(), after_sequence: 0 }))
    }

    /// Finds parts in the tier that the server also has now.
    async fn reserve_current(
        &self,
        tier: &GpuTierClient,
        request: v1::GpuReserveRequest,
        call: &Call,
    ) -> Option<Arc<Reservation>> {
        let latest_event = |ctx| v1::LatestEventRequest { ctx: Some(ctx), handle: self.wire_handle() };
        let latest = self.client.shared.call(call, latest_event).await.ok().filter(|reply| reply.weights_current)?;
        tier.reserve(v1::GpuReserveRequest { after_sequence: latest.sequence, ..request }).await
    }

    async fn load_chunk(&self, state: &GpuCall<'_>, parts: &[GpuItem<'_>]) -> Result<Vec<GetResult>> {
        let taking = state.staged.take(Direction::Load, &self.client.shared.cancel_flags);
        let misses = |reason| Ok(vec![GetResult::miss(reason); parts.len()]);
        let chunk = match tokio::time::timeout_at(state.staging.until, taking).await {
            Ok(Ok(chunk)) => Arc::new(chunk),
            Ok(Err(_)) => return misses(MissReason::Io),
            Err(_) => return misses(MissReason::Late),
        };
        let places = chunk.slices(parts.iter().map(|part| part.buffer.len()));
        let items: Vec<_> = parts.iter().map(|part| part.item.clone()).collect();
        let Ok(filling) = tokio::time::timeout_at(state.staging.until, state.staged.fills.acquire()).await else {
            return misses(MissReason::Late);
        };
        let mut borrowed = state.staged.borrower(Direction::Load);
        let mut got = state.staging.fill_chunk(&chunk, &items, &places, Some(&mut borrowed)).await?;
        drop(filling);
        let borrowed = Arc::new(borrowed);
        let hits = got.iter().enumerate().zip(parts.iter().zip(&places)).filter(|((_, got), _)| got.is_hit());
        let hits: Vec<_> = hits
            .map(|((n, got), (part, place))| StagedPart {
                on_device: part.buffer,
                here: place.address(),
                lent: borrowed.address(n),
                // A part can be smaller than its slice. The rest of the slice is not changed.
                bytes: got.len as u64,
                slot: part.slot.reserved(),
            })
            .collect();
        if hits.iter().any(|hit| hit.lent.is_none()) {
            state.link.lacks_file.notify_one();
        }
        let ended = state
            .staged
            .copy_chunk(
                (&chunk, &borrowed),
                (Direction::Load, &state.link),
                &hits,
                state.order,
                state.tier.as_ref(),
                state.staging.until,
            )
            .await;
        let missed = miss_reason(&ended).or_else(|| (!borrowed.is_valid()).then_some(MissReason::Unreachable));
        for (got, part) in got.iter_mut().zip(parts) {
            if !got.is_hit() {
                continue;
            }
            match missed {
                Some(reason) => *got = GetResult::miss(reason),
                None => got.version.iter().for_each(|version| state.stored(part.index, got.len as u64, *version)),
            }
        }
        Ok(got)
    }

    /// [`Self::put_from`] for the memory of a GPU.
    ///
    /// # Errors
    /// `invalid_argument` if the slices are not all on one GPU, or a block is larger than its chunks.
    pub(crate) fn put_from_gpu<'a>(
        &'a self,
        put: &'a Put<MemorySlice>,
        call: &'a Call,
    ) -> BoxFuture<'a, Result<Vec<PartOutcome>>> {
        Box::pin(async move {
            let Some(staged) = gpu_of(put.parts().map(|part| &part.data))? else { return Ok(Vec::new()) };
            staged.note_step();
            let staging = StagedCall::begin(self, call, None);
            let fenced = FencedAtEnd(call.order.clone().unwrap_or_default());
            let chunks = chunks(put.blocks.iter().map(PutBlock::byte_count), staged)?;
            // Until then, its copies would hold memory and delay those of older saves.
            tokio::time::timeout_at(staging.until, fenced.0.due_or_fenced())
                .await
                .map_err(|_| Error::late("put_from_gpu"))?;
            let of_block = |block| {
                let PutBlock { key, parts, .. }: &PutBlock<MemorySlice> = block;
                parts.iter().map(|part| tier_part(key, part.group, part.rank, &part.data))
            };
            let tier = match self.tier_request(staged, put.blocks.iter().flat_map(of_block), call) {
                Some((tier, request)) => tier.reserve(request).await,
                None => None,
            };
            let state = GpuCall { staged, link: link(&self.client, staged), order: &fenced.0, tier, staging };
            let saves = transfer_chunks(&chunks, staged.window(), |chunk| save_chunk(self, &state, put, chunk));
            let saved = saves.await;
            outcomes_of_chunks(put, chunks, saved)
        })
    }
}

fn tier_part(key: &Bytes, group: GroupId, rank: RankId, memory: &MemorySlice) -> v1::GpuPart {
    v1::GpuPart { key: key.clone(), group: group.0.into(), rank: rank.0.into(), length: memory.len() }
}

/// Copies parts from the tier `gpu` to the memory of the engine, which is on the same GPU.
async fn load_from_tier(state: &GpuCall<'_>, parts: &[GpuItem<'_>]) -> Vec<GetResult> {
    let Some(tier) = &state.tier else { return Vec::new() };
    let copies = parts.iter().map(|part| match part.slot {
        Slot::Stored { address, bytes, .. } => runs(Direction::Load, part.buffer, address, bytes),
        Slot::None | Slot::Reserved { .. } => Vec::new(),
    });
    let (copies, owner) = (copies.flatten().collect(), Box::new(Arc::clone(tier)));
    // SAFETY: the creator of a slice promises that nobody else uses its memory during a call. `owner` keeps the slots.
    let ended = unsafe {
        state.staged.copy(Direction::Load, Vec::new(), copies, state.order, owner, state.staging.until).await
    };
    let result = |part: &GpuItem<'_>| match (part.slot, miss_reason(&ended)) {
        (Slot::Stored { bytes, version, .. }, None) => GetResult::hit(Tier::Gpu, bytes, version),
        (_, reason) => GetResult::miss(reason.unwrap_or(MissReason::Io)),
    };
    parts.iter().map(result).collect()
}

/// Returns why parts are misses after their copies have ended. `None`: they are hits.
fn miss_reason(ended: &kvkeep_core::Result<CopyEnd>) -> Option<MissReason> {
    match ended {
        Ok(CopyEnd::Copied) => None,
        Ok(CopyEnd::Refused) => Some(MissReason::Cancelled),
        Err(_) => Some(MissReason::Io),
    }
}

/// Returns the GPU of these slices. `None`: there are no slices.
///
/// # Errors
/// `invalid_argument` if they are not all on the same GPU.
fn gpu_of<'a>(slices: impl Iterator<Item = &'a MemorySlice>) -> Result<Option<&'a Arc<StagedDevice>>> {
    let mut devices = slices.flat_map(MemorySlice::regions).map(|region| region.device());
    let Some(first) = devices.next() else { return Ok(None) };
    let mixed = || Error::invalid("all memory of a call must be on the same GPU");
    let staged = first.ok_or_else(mixed)?;
    match devices.all(|other| other.is_some_and(|other| Arc::ptr_eq(other, staged))) {
        true => Ok(Some(staged)),
        false => Err(mixed()),
    }
}

/// Divides consecutive sizes into as few chunks as possible.
///
/// # Errors
/// `invalid_argument` if one of them is larger than a chunk.
fn chunks(sizes: impl Iterator<Item = u64>, staged: &StagedDevice) -> Result<Vec<Range<usize>>> {
    let chunk_bytes = staged.max_part_bytes() as u64;
    divide(sizes, chunk_bytes).map_err(|bytes| {
        Error::invalid("a block is larger than the chunks of host memory for the GPU: use larger chunks")
            .with("bytes", bytes)
            .with("chunk_bytes", chunk_bytes)
    })
}
