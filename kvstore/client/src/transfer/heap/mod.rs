//! Gets and puts with memory that the server cannot access, such as the heap. On the server's host, threads of the SDK copy the bytes,
//! which is several times faster than the socket:
//!
//! ```text
//! get from DRAM   server: where are the parts? ──> arena ── copy and verify ──> engine
//! other gets      server or disk ──> chunk of shared memory ── copy ──> engine
//! put on loan     engine ── copy, with checksums ──> arena
//! other puts      engine ── copy ──> chunk of shared memory ── server ──> arena
//! ```
//! Whatever these paths cannot do goes through the socket.

mod lent_put;
mod staged_put;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::BoxFuture;
use kvkeep_core::checksum::RunningSums;
use kvkeep_core::ids::LeaseId;
use kvkeep_core::{ChunkSums, Durability, MissReason, SUM_CHUNK_BYTES, Tier};
use kvkeep_proto::v1;
use tokio::time::Instant;

use self::lent_put::put_on_loan;
use self::staged_put::StagedPut;
use super::progress::PutProgress;
use super::staging::{StagedCall, transfer_chunks};
use crate::call::Call;
use crate::convert;
use crate::error::{Error, Result};
use crate::get::item::{GetItem, GetResult};
use crate::namespace::Namespace;
use crate::process::processors;
use crate::put::{PartOutcome, Put, PutBlock};
use crate::region::MemorySlice;
use crate::region::chunks::{ChunkPool, StagingChunk, divide};
use crate::region::device::Direction;
use crate::region::heap::HeapRoute;
use crate::region::mapped::{MappedBytes, PageTable};
use crate::rpc::{BlockRequest as _, bounded};
use crate::transfer::socket::striped::get_through_stripes;

/// A smaller get is as fast through the socket.
const MIN_LOCATED_BYTES: u64 = 128 << 10;
/// A smaller call is not worth allocating chunks.
const MIN_STAGED_BYTES: u64 = 2 << 20;
/// Most bytes that are located at a time. The longer their copies take, the more slots can be reused meanwhile.
const MAX_LOCATED_BYTES: u64 = 256 << 20;
/// Size of a chunk, unless a block is larger.
const MIN_CHUNK_BYTES: u64 = 8 << 20;
/// Most bytes of the chunks of one size, of which there are at least two.
const MAX_POOL_BYTES: u64 = 128 << 20;
/// Most chunks of one size. Each can occupy a connection.
const MAX_CHUNKS: usize = 8;

/// A part in the arena, and the memory for it.
struct LocatedPart {
    from: MappedBytes,
    to: MemorySlice,
    sums: Vec<u32>,
    is_wrong: AtomicBool,
}

impl LocatedPart {
    /// Copies and verifies a range that begins at a chunk of the checksums.
    fn copy(&self, range: Range<u64>) {
        let (file, offset) = self.from.start();
        let mut sums = RunningSums::default();
        self.to.fill(range.start, range.end - range.start, (file, offset + range.start as usize), Some(&mut sums));
        if !self.sums[range.start as usize / SUM_CHUNK_BYTES..].starts_with(sums.finish().as_slice()) {
            self.is_wrong.store(true, Ordering::Relaxed);
        }
    }

    fn fits(&self) -> bool {
        self.from.len() as u64 <= self.to.len()
    }

    /// The result after all copies. `None`: the slot was reused meanwhile, or is damaged.
    fn result(&self) -> Option<GetResult> {
        if !self.fits() {
            return Some(GetResult::miss(MissReason::Layout));
        }
        let hit = GetResult { sums_ok: true, ..GetResult::hit(Tier::Dram, self.from.len() as u64, self.from.version) };
        (!self.is_wrong.load(Ordering::Relaxed) && self.from.is_still_there()).then_some(hit)
    }
}

/// One get or put.
struct HeapCall<'a> {
    staging: StagedCall<'a>,
    route: &'a HeapRoute,
}

impl Namespace {
    /// [`Self::get_into_region`] for memory that cannot be shared.
    pub(crate) fn get_into_heap<'a>(
        &'a self,
        items: &'a [GetItem],
        buffers: &'a [MemorySlice],
        lease: Option<LeaseId>,
        call: &'a Call,
    ) -> BoxFuture<'a, Result<Vec<GetResult>>> {
        Box::pin(async move { HeapCall::begin(self, call, lease).get(items, buffers).await })
    }

    /// [`Self::put_from`] for memory that cannot be shared.
    pub(crate) fn put_from_heap<'a>(
        &'a self,
        put: &'a Put<MemorySlice>,
        call: &'a Call,
    ) -> BoxFuture<'a, Result<Vec<PartOutcome>>> {
        Box::pin(async move { HeapCall::begin(self, call, None).put(put).await })
    }
}

impl<'a> HeapCall<'a> {
    fn begin(namespace: &'a Namespace, call: &'a Call, lease: Option<LeaseId>) -> Self {
        Self { staging: StagedCall::begin(namespace, call, lease), route: &namespace.client.shared.heap }
    }

    async fn get(&self, items: &[GetItem], buffers: &[MemorySlice]) -> Result<Vec<GetResult>> {
        let mut got = Vec::with_capacity(items.len());
        while self.may_locate(&buffers[got.len()..]) {
            let items = &items[got.len()..];
            let buffers = &buffers[got.len()..];
            let mut bytes = 0;
            let fits = buffers.iter().take(self.staging.namespace.batch()).take_while(|buffer| {
                bytes += buffer.len();
                bytes - buffer.len() < MAX_LOCATED_BYTES
            });
            let asked = fits.count();
            // After any failure, the other paths repeat the get, and report why it fails.
            let parts = self.locate(&items[..asked], buffers).await.unwrap_or_default();
            let is_complete = parts.len() == asked;
            for (n, result) in self.copy_located(parts).await.into_iter().enumerate() {
                match result {
                    Some(result) => got.push(result),
                    None => got.extend(self.through_socket(&items[n..=n], &buffers[n..=n]).await?),
                }
            }
            if !is_complete {
                break;
            }
        }
        let items = &items[got.len()..];
        let buffers = &buffers[got.len()..];
        let Some((pool, chunks)) = self.chunks_for(buffers.iter().map(MemorySlice::len).collect()).await else {
            if !items.is_empty() {
                got.extend(self.through_socket(items, buffers).await?);
            }
            return Ok(got);
        };
        let load = |chunk: Range<usize>| self.load_chunk(&pool, &items[chunk.clone()], &buffers[chunk]);
        for loaded in transfer_chunks(&chunks, MAX_CHUNKS, load).await {
            got.extend(loaded?);
        }
        Ok(got)
    }

    async fn through_socket(&self, items: &[GetItem], buffers: &[MemorySlice]) -> Result<Vec<GetResult>> {
        get_through_stripes(self.staging.namespace, items, buffers, self.staging.lease, &self.staging.rest()).await
    }

    fn may_locate(&self, buffers: &[MemorySlice]) -> bool {
        buffers.iter().map(MemorySlice::len).sum::<u64>() >= MIN_LOCATED_BYTES
            && self.may_map()
            && self.staging.namespace.client.shared.hello().has("locate")
    }

    fn may_map(&self) -> bool {
        self.staging.namespace.client.shared.route.read().as_ref().is_some_and(|route| route.mapped)
            && !self.route.cannot_map.load(Ordering::Relaxed)
    }

    /// Asks where the first items are in the arena, and maps their files.
    async fn locate(&self, items: &[GetItem], buffers: &[MemorySlice]) -> Result<Vec<LocatedPart>> {
        const METHOD: &str = v1::LocateRequest::METHOD;
        let shared = &self.staging.namespace.client.shared;
        let tries = shared.begin(&self.staging.rest());
        let mut borrowed = tries.connection(METHOD).await?;
        let left = tries.left(METHOD)?;
        let get = v1::GetRequest {
            ctx: Some(self.staging.call.to_proto(left)),
            handle: self.staging.namespace.wire_handle(),
            items: items.iter().map(GetItem::to_proto).collect(),
            lease_id: convert::lease_to_proto(self.staging.lease),
            ..Default::default()
        };
        let copy_bytes_per_s = self.route.bytes_per_s.load(Ordering::Relaxed);
        let asking = async {
            let request = v1::LocateRequest { get: Some(get), copy_bytes_per_s }.pack();
            let table =
                v1::LocateRequest::unpack(borrowed.conn().call(METHOD, request).await?)?.parts.unwrap_or_default();
            let parts = shared.files.read(borrowed.conn(), &table, PageTable::OnDemand).await;
            Ok((parts?, table.crc32))
        };
        let answer = bounded(METHOD, left, asking).await;
        let (parts, sums) =
            shared.block_answered(borrowed, answer).inspect_err(|error| self.route.note_failure(error))?;
        let mut sums = &sums[..];
        let located = parts.into_iter().zip(&buffers[..items.len()]).enumerate().map(|(n, (part, to))| {
            let from = part.block.filter(|_| part.item == n)?;
            let sums = sums.split_off(..ChunkSums::count_for(from.len()))?.to_vec();
            Some(LocatedPart { from, to: to.clone(), sums, is_wrong: AtomicBool::new(false) })
        });
        located.collect::<Option<_>>().ok_or_else(|| Error::protocol("the answer to locate does not match its request"))
    }

    async fn copy_located(&self, parts: Vec<LocatedPart>) -> Vec<Option<GetResult>> {
        let sizes = Vec::from_iter(parts.iter().map(|part| if part.fits() { part.from.len() as u64 } else { 0 }));
        let bytes = sizes.iter().sum::<u64>();
        let began = Instant::now();
        let parts = Arc::new(parts);
        let copied = Arc::clone(&parts);
        self.route.copiers.run(sizes, move |part, range| copied[part].copy(range)).await;
        if bytes > 0 {
            self.route.bytes_per_s.store((bytes as f64 / began.elapsed().as_secs_f64()) as u64, Ordering::Relaxed);
        }
        parts.iter().map(LocatedPart::result).collect()
    }

    /// Returns chunks that can hold each of these sizes, and which of the sizes share a chunk. `None`: the call must use the socket.
    async fn chunks_for(&self, sizes: Vec<u64>) -> Option<(Arc<ChunkPool>, Vec<Range<usize>>)> {
        let has_regions = self.staging.namespace.client.shared.route.read().as_ref().is_some_and(|route| route.regions);
        let chunk_bytes = sizes.iter().max()?.next_power_of_two().max(MIN_CHUNK_BYTES);
        if !has_regions || sizes.iter().sum::<u64>() < MIN_STAGED_BYTES || 2 * chunk_bytes > MAX_POOL_BYTES {
            return None;
        }
        let mut pools = self.route.pools.lock().await;
        let pool = match pools.range(chunk_bytes..).next() {
            Some((_, pool)) => pool.clone(),
            None => {
                let count = (2 * processors()).min(MAX_CHUNKS).min((MAX_POOL_BYTES / chunk_bytes) as usize);
                let (sender, allocated) = tokio::sync::oneshot::channel();
                // Other calls continue while the kernel clears the memory.
                let allocate = move || drop(sender.send(ChunkPool::new(count, chunk_bytes as usize)));
                std::thread::Builder::new().name("kvkeep-copy".into()).spawn(allocate).ok()?;
                pools.entry(chunk_bytes).or_insert(allocated.await.ok()?.ok()).clone()
            }
        };
        // A stopped server can keep chunks for ever.
        let pool = pool.filter(|pool| pool.settle())?;
        let chunks = divide(sizes.into_iter(), pool.chunk_bytes as u64).ok()?;
        Some((pool, chunks))
    }

    /// Waits for a chunk. `None`: the deadline has passed, or a server that does not answer has the chunks.
    async fn take(&self, pool: &Arc<ChunkPool>, direction: Direction) -> Option<StagingChunk> {
        let taking = pool.take(direction, &self.staging.namespace.client.shared.cancel_flags);
        tokio::select! {
            biased;
            chunk = taking => chunk.ok(),
            () = pool.any_in_doubt() => None,
            () = tokio::time::sleep_until(self.staging.until) => None,
        }
    }

    async fn load_chunk(&self, pool: &Arc<ChunkPool>, items: &[GetItem], to: &[MemorySlice]) -> Result<Vec<GetResult>> {
        let Some(chunk) = self.take(pool, Direction::Load).await else { return self.through_socket(items, to).await };
        let places = chunk.slices(to.iter().map(MemorySlice::len));
        let to = to.to_vec();
        let got = self.staging.fill_chunk(&chunk, items, &places, None).await?;
        let copy = move |part: usize, range: Range<u64>| {
            let (memory, offset) = places[part].start();
            to[part].fill(range.start, range.end - range.start, (memory, offset + range.start as usize), None);
        };
        self.route.copiers.run(got.iter().map(|got| got.len as u64).collect(), copy).await;
        Ok(got)
    }

    async fn put(&self, put: &Put<MemorySlice>) -> Result<Vec<PartOutcome>> {
        // A durable put would wait for the disk after each step.
        if put.durability == Some(Durability::Durable)
            || put.blocks.iter().map(PutBlock::byte_count).sum::<u64>() < MIN_STAGED_BYTES
        {
            return self.staging.namespace.put_in_steps(put, self.staging.call).await;
        }
        let mut progress = PutProgress::of(put);
        if self.may_map() {
            put_on_loan(self.staging.namespace, put, self.staging.call, &mut progress).await;
        }
        if progress.left.start == 0 {
            return self.put_through_chunks(put).await;
        }
        if !progress.is_done() {
            let memory = put.parts().skip(progress.outcomes.len()).map(|part| part.data.clone()).collect();
            let rest = put.blocks_from(progress.left.clone(), memory);
            match self.put_through_chunks(&rest).await {
                Ok(some) => progress.advance(rest.blocks.len(), some),
                Err(error) => progress.refuse_rest(error),
            }
        }
        Ok(progress.outcomes)
    }

    async fn put_through_chunks(&self, put: &Put<MemorySlice>) -> Result<Vec<PartOutcome>> {
        // Parts that the server has already need no copy at all.
        let is_staged = !self.staging.namespace.client.shared.reserve_first.load(Ordering::Relaxed);
        let sizes = put.blocks.iter().filter(|_| is_staged).map(PutBlock::byte_count);
        let Some((pool, chunks)) = self.chunks_for(sizes.collect()).await else {
            return self.staging.namespace.put_in_steps(put, &self.staging.rest()).await;
        };
        StagedPut::new(self, pool, put).store(chunks).await
    }
}
