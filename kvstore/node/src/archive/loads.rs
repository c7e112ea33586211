//! Finds blocks in the archive, and loads them into DRAM.
//!
//! An object is read as one stream, and all its blocks are stored. All callers that need it share this load. A caller continues as soon as
//! its own block has arrived.
//!
//! Lower bound for a part: the copy of the kernel, one copy to make it contiguous, and one pass that decodes it into its slot and
//! computes its checksums. Encryption adds one pass.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use kvkeep_archive::{Archive, ArchivedBlock, ArchivedObject, BlockEntry, ObjectIndex, ObjectName, Scope, Urgency};
use kvkeep_core::{
    Digest, Durability, Error, ErrorKind, GroupId, Handle, Key, Lifetime, MissReason, PartId, PartMeta, PartStatus,
    RankId, Result, RetainedBy, Rule, TenantId, Tier,
};
use kvkeep_store::get::{Fetched, PartRead};
use kvkeep_store::lookup::{Lookup, LookupResult};
use kvkeep_store::transfer::TransferReason;
use kvkeep_store::{BlockStore, Caller, SLICE_KEYS};
use kvkeep_turns::FairQueue;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::part_search::likeliest;
use crate::tasks::cut_short;

/// Maximum number of loads that run or wait for their turn.
const MAX_LOADS: u64 = 1024;
/// After a read has failed or stalled, lookups and gets ignore the archive for this long.
const PAUSE: Duration = Duration::from_secs(5);
/// A larger part is decoded outside of the threads of the runtime.
const MAX_INLINE_BYTES: u32 = 8 << 20;
/// A measurement counts for this long. After a slow one, no engine would read again, so nothing could correct it.
const MEASUREMENT_LIFE: Duration = Duration::from_secs(60);
/// The weight of a new measurement.
const NEW_WEIGHT: f64 = 0.25;
/// Smaller objects show only the latency, so they cannot be the first measurement.
const MIN_MEASURED_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy)]
struct ReadSpeed {
    latency_s: f64,
    /// The read rate counts the bytes of the parts after they are decoded.
    bytes_per_s: f64,
}

/// The progress of a load.
#[derive(Clone, Default)]
pub(super) struct LoadState {
    pub index: Option<Arc<ObjectIndex>>,
    /// The number of blocks that are stored.
    pub blocks: u32,
    /// `None`: the load has not ended.
    pub result: Option<Result<()>>,
}

impl LoadState {
    /// Returns the reason if the load has failed before this block.
    fn outcome_of_block(&self, offset: u32) -> Result<(), MissReason> {
        let Some(Err(error)) = self.result.as_ref().filter(|_| self.blocks <= offset) else { return Ok(()) };
        Err(match error.kind() {
            ErrorKind::Corrupt => MissReason::Quarantined,
            ErrorKind::Expired => MissReason::Removed,
            ErrorKind::Throttled => MissReason::Throttled,
            _ => MissReason::Unreachable,
        })
    }
}

type Load = watch::Receiver<LoadState>;

/// Finds blocks in the archive, and loads them.
pub(crate) struct Loads {
    pub(super) archive: Arc<Archive>,
    blocks: Arc<BlockStore>,
    running: Mutex<HashMap<(ObjectName, Handle), Load>>,
    /// One for each load in `running`.
    places: Arc<FairQueue>,
    turns: Arc<FairQueue>,
    paused_until: Mutex<Option<Instant>>,
    measured: Mutex<Option<(ReadSpeed, Instant)>>,
}

/// The objects that one call has read in search of windows and states. It reads none twice.
pub(crate) struct PartSearch {
    handle: Handle,
    begun: Mutex<HashMap<ObjectName, Load>>,
}

impl PartSearch {
    pub fn new(handle: Handle) -> Self {
        Self { handle, begun: Mutex::default() }
    }

    /// Loads objects with the block of a part, except `tried`, until this node has the part.
    pub async fn load(&self, loads: &Arc<Loads>, tenant: TenantId, id: PartId, tried: Option<ObjectName>) {
        let mut candidates: Vec<_> = loads.archive.block_index().find(self.handle, &id.digest).collect();
        candidates.retain(|block| Some(block.object.name) != tried);
        for ArchivedBlock { object, offset } in likeliest(candidates) {
            if loads.blocks.inventory.has_part(&id) || loads.is_paused() {
                return;
            }
            let begin = || loads.begin_load(&object, tenant, self.handle, TransferReason::Get);
            let load = self.begun.lock().entry(object.name).or_insert_with(begin).clone();
            // After a failure, the caller finds that the part is missing.
            let _ = loads.wait_for_offset(load, offset).await;
        }
    }
}

impl Loads {
    pub(super) fn new(archive: &Arc<Archive>, blocks: &Arc<BlockStore>) -> Arc<Self> {
        Arc::new(Self {
            archive: Arc::clone(archive),
            blocks: Arc::clone(blocks),
            running: Mutex::default(),
            places: FairQueue::keeping_room(MAX_LOADS),
            turns: FairQueue::without_room(archive.config.max_reads.into()),
            paused_until: Mutex::default(),
            measured: Mutex::default(),
        })
    }

    pub fn count(&self) -> u64 {
        self.running.lock().len() as u64
    }

    pub fn pause(&self) {
        *self.paused_until.lock() = Some(Instant::now() + PAUSE);
    }

    pub fn is_paused(&self) -> bool {
        self.paused_until.lock().is_some_and(|until| Instant::now() < until)
    }

    /// Returns `None` without a recent measurement.
    fn speed(&self) -> Option<ReadSpeed> {
        self.measured.lock().filter(|(_, at)| at.elapsed() < MEASUREMENT_LIFE).map(|(speed, _)| speed)
    }

    fn measure(&self, latency: Duration, bytes: u64, took: Duration) {
        let (latency_s, mix) = (latency.as_secs_f64(), |old: f64, new: f64| old + (new - old) * NEW_WEIGHT);
        if bytes < MIN_MEASURED_BYTES {
            if let Some((speed, _)) = &mut *self.measured.lock() {
                speed.latency_s = mix(speed.latency_s, latency_s);
            }
            return;
        }
        let new = ReadSpeed { latency_s, bytes_per_s: bytes as f64 / took.as_secs_f64() };
        let speed = self.speed().map_or(new, |old| ReadSpeed {
            latency_s: mix(old.latency_s, new.latency_s),
            bytes_per_s: 1.0 / mix(1.0 / old.bytes_per_s, 1.0 / new.bytes_per_s),
        });
        *self.measured.lock() = Some((speed, Instant::now()));
    }
}

/// The objects with the blocks that one call needs.
pub(crate) struct ArchiveReads {
    handle: Handle,
    /// In the order of the blocks. Each is loaded at most once.
    objects: Vec<(Arc<ArchivedObject>, OnceLock<Load>)>,
    /// The number of the object of each block, and its offset there.
    blocks: HashMap<Digest, (usize, u32)>,
    /// The number of objects whose load has begun.
    begun: AtomicUsize,
    search: PartSearch,
}

impl ArchiveReads {
    pub fn has(&self, digest: &Digest) -> bool {
        self.blocks.contains_key(digest)
    }
}

impl Loads {
    /// Chooses an object for each of these blocks. `None`: the archive has none of them.
    pub fn plan_reads(&self, handle: Handle, digests: impl Iterator<Item = Digest>) -> Option<ArchiveReads> {
        let (mut objects, mut blocks, mut numbers) = (Vec::new(), HashMap::new(), HashMap::new());
        for digest in digests {
            let index = self.archive.block_index();
            let chosen = index.find(handle, &digest).find(|block| numbers.contains_key(&block.object.name));
            let Some(ArchivedBlock { object, offset }) = chosen.or_else(|| index.find(handle, &digest).next()) else {
                continue;
            };
            let number = *numbers.entry(object.name).or_insert_with(|| {
                objects.push((object, OnceLock::new()));
                objects.len() - 1
            });
            blocks.insert(digest, (number, offset));
        }
        (!objects.is_empty()).then(|| ArchiveReads {
            handle,
            objects,
            blocks,
            begun: AtomicUsize::new(0),
            search: PartSearch::new(handle),
        })
    }

    /// Returns how many blocks the archive has after the prefix that was found, their bytes, and the time to load them in microseconds
    /// if it is known.
    pub fn lookup(&self, lookup: &Lookup, found: &LookupResult) -> Option<(u32, u64, Option<u64>)> {
        let (own, layout) = (found.outcome.prefix_blocks, &found.namespace.layout);
        if own as usize >= lookup.digests.len() || found.namespace.handle() != lookup.handle || self.is_paused() {
            return None;
        }
        let (is_plain, unit) = (layout.groups.iter().all(|group| group.rule == Rule::All), layout.boundary_blocks());
        let (mut bytes, mut objects, mut last, mut longest) = (0, 0u32, None, None);
        let index = self.archive.block_index();
        for (end, digest) in (own + 1..).zip(&lookup.digests[own as usize..]) {
            let Some(ArchivedBlock { object, .. }) = index.find(lookup.handle, digest).next() else { break };
            bytes += object.part_bytes / u64::from(object.blocks);
            objects += u32::from(last.replace(object.name) != Some(object.name));
            let has_all_parts = is_plain
                || index.find(lookup.handle, digest).any(|block| block.object.description.usable_blocks == end);
            if has_all_parts && u64::from(end).is_multiple_of(unit) {
                longest = Some((end, bytes, objects));
            }
        }
        drop(index);
        let ((end, bytes, objects), speed) = (longest?, self.speed());
        let parallel = f64::from(objects.min(self.archive.config.max_reads));
        let load_us = speed.map(|speed| {
            ((f64::from(objects) * speed.latency_s + bytes as f64 / speed.bytes_per_s) / parallel * 1e6) as u64
        });
        // The verdict is for the whole prefix. Slow blocks must not make an engine compute the fast ones, too.
        let recompute_us = layout.prefill_us(u64::from(end) * u64::from(layout.tokens_per_block));
        let is_slower = recompute_us > 0 && load_us > Some(recompute_us.saturating_sub(found.recompute_us));
        (own == 0 || !is_slower).then_some((end - own, bytes, load_us))
    }

    /// Adds the blocks of a folder to the index, unless the archive is slow to answer. Its objects can be known since before their namespace was registered.
    pub(super) async fn index_early(&self, folder: Scope, needs_listing: bool) {
        let indexing = async {
            if needs_listing {
                self.archive.refresh(folder, Urgency::Client).await?;
            }
            self.archive.index_blocks(Some(folder)).await
        };
        if !self.is_paused()
            && !matches!(tokio::time::timeout(self.archive.config.get_timeout(), indexing).await, Ok(Ok(())))
        {
            self.pause();
        }
    }

    /// Reads a part whose block is in `reads`. The next objects are loaded meanwhile.
    pub(crate) async fn fetch(self: &Arc<Self>, reads: &ArchiveReads, caller: Caller, read: PartRead) -> Fetched {
        if let Some(&(number, offset)) = reads.blocks.get(&read.id.digest) {
            match self.wait_for_block(reads, caller.tenant, number, offset).await {
                _ if self.blocks.inventory.has_part(&read.id) => {}
                Ok(()) => reads.search.load(self, caller.tenant, read.id, Some(reads.objects[number].0.name)).await,
                Err(reason) => {
                    self.blocks.counters.missed(reason);
                    return Fetched::No(PartStatus::Miss, reason);
                }
            }
        }
        self.blocks.fetch_received(caller, reads.handle, read, Tier::Archive).await
    }

    async fn wait_for_block(
        self: &Arc<Self>,
        reads: &ArchiveReads,
        tenant: TenantId,
        number: usize,
        offset: u32,
    ) -> Result<(), MissReason> {
        if self.is_paused() {
            return Err(MissReason::Unreachable);
        }
        let begin = |number: usize| {
            let (object, load) = &reads.objects[number];
            load.get_or_init(|| self.begin_load(object, tenant, reads.handle, TransferReason::Get)).clone()
        };
        let load = begin(number);
        let end = reads.objects.len().min(number + self.archive.config.max_reads as usize);
        (reads.begun.fetch_max(end, Ordering::Relaxed)..end).for_each(|ahead| drop(begin(ahead)));
        self.wait_for_offset(load, offset).await
    }

    async fn wait_for_offset(&self, mut load: Load, offset: u32) -> Result<(), MissReason> {
        let (timeout, arrived) = (self.archive.config.get_timeout(), &self.archive.bucket.traffic.read_bytes);
        loop {
            let before = arrived.load(Ordering::Relaxed);
            let waiting =
                tokio::time::timeout(timeout, load.wait_for(|state| state.blocks > offset || state.result.is_some()));
            match waiting.await {
                Ok(state) => return state.map_or(Err(MissReason::Late), |state| state.outcome_of_block(offset)),
                Err(_) if arrived.load(Ordering::Relaxed) != before => {}
                Err(_) => {
                    self.pause();
                    return Err(MissReason::Unreachable);
                }
            }
        }
    }

    /// Loads those of these blocks that only the archive has. Blocks that cannot be loaded stay missing.
    pub(crate) async fn load_missing(self: &Arc<Self>, tenant: TenantId, handle: Handle, digests: &[Digest]) {
        let mut missing = Vec::new();
        for slice in digests.chunks(SLICE_KEYS) {
            missing.extend(slice.iter().filter(|digest| !self.blocks.inventory.is_whole(digest)));
            tokio::task::consume_budget().await;
        }
        let Some(reads) = self.plan_reads(handle, missing.into_iter()) else { return };
        let objects: Vec<_> = reads.objects.into_iter().map(|(object, _)| object).collect();
        let loads = stream::iter(objects).map(|object| self.load_object(object, tenant, handle));
        loads.buffered(self.archive.config.max_reads as usize).for_each(|_| async {}).await;
    }

    /// Loads an object for a restore, and returns the state at the end.
    pub(super) async fn load_object(
        self: &Arc<Self>,
        object: Arc<ArchivedObject>,
        tenant: TenantId,
        handle: Handle,
    ) -> LoadState {
        let mut load = self.begin_load(&object, tenant, handle, TransferReason::Restore);
        let ended = load.wait_for(|state| state.result.is_some()).await;
        ended.map_or_else(|_| failed(cut_short()), |state| state.clone())
    }

    /// Joins the running load of an object, or starts it. It continues if its callers go away.
    fn begin_load(
        self: &Arc<Self>,
        object: &Arc<ArchivedObject>,
        tenant: TenantId,
        handle: Handle,
        why: TransferReason,
    ) -> Load {
        let (mut running, key) = (self.running.lock(), (object.name, handle));
        if let Some(load) = running.get(&key) {
            return load.clone();
        }
        let Some(place) = self.places.try_take(tenant, 1) else {
            let message = "too many objects are being loaded from the archive; try again";
            return watch::channel(failed(Error::new(ErrorKind::Throttled, message).with("max_loads", MAX_LOADS))).1;
        };
        let (state, load) = watch::channel(LoadState::default());
        running.insert(key, load.clone());
        let (loads, object) = (Arc::clone(self), Arc::clone(object));
        self.blocks.spawn(async move {
            let loading = async {
                let _turn = loads.turns.take(tenant, 1).await;
                let read = || loads.store_object(&object, tenant, handle, why, &state);
                match read().await {
                    // The damage may have happened on the way.
                    Err(error) if error.kind() == ErrorKind::Corrupt => read().await,
                    result => result,
                }
            };
            let result = loads.blocks.stopping().run_until_cancelled(loading).await.unwrap_or_else(|| Err(cut_short()));
            match &result {
                Err(error) if error.kind() == ErrorKind::Corrupt => loads.archive.set_damaged(&object, error),
                Err(error) if error.kind() == ErrorKind::Io => loads.pause(),
                _ => {}
            }
            loads.running.lock().remove(&key);
            drop(place);
            state.send_modify(|state| state.result = Some(result));
        });
        load
    }

    /// Reads an object, and stores the parts that this node does not have.
    async fn store_object(
        &self,
        object: &ArchivedObject,
        tenant: TenantId,
        handle: Handle,
        why: TransferReason,
        state: &watch::Sender<LoadState>,
    ) -> Result<()> {
        let began = Instant::now();
        let mut reader = self.archive.read(object).await?;
        let (latency, index) = (began.elapsed(), Arc::clone(&reader.index));
        state.send_modify(|state| state.index = Some(Arc::clone(&index)));
        let digests = self.blocks.digests(Caller::node(tenant), handle, index.keys());
        let has_block = |(block, digest): (&BlockEntry, &Digest)| {
            let id = |group, rank| PartId { digest: *digest, group: GroupId(group), rank: RankId(rank) };
            block.parts.iter().all(|part| self.blocks.inventory.has_part(&id(part.group, part.rank)))
        };
        // An engine loads the blocks of an idle session before its next append brings the session back.
        if index.blocks.iter().zip(&digests).all(has_block) {
            state.send_modify(|state| state.blocks = index.blocks.len() as u32);
            return Ok(());
        }
        let mut before = self.blocks.digests(Caller::node(tenant), handle, index.parent_key.as_deref()).pop();
        for (blocks, (block, digest)) in (1..).zip(index.blocks.iter().zip(digests)) {
            let (key, parent) = (Key::new(&block.key)?, before.replace(digest).filter(|_| block.has_parent));
            for part in &block.parts {
                let (id, len) =
                    (PartId { digest, group: GroupId(part.group), rank: RankId(part.rank) }, part.section.len);
                reader.receive(&part.section).await?;
                if self.blocks.inventory.has_part(&id) {
                    continue;
                }
                let full = || {
                    Error::new(ErrorKind::Throttled, "there is no free memory for a part from the archive")
                        .with("bytes", len)
                };
                let mut slot = self.blocks.slot_for_transfer(tenant, handle.namespace, len).await.ok_or_else(full)?;
                let memory = &mut slot.bytes_mut()?[..len as usize];
                let mut decode = || reader.decode(&part.section, memory);
                let sums = if len <= MAX_INLINE_BYTES { decode() } else { tokio::task::block_in_place(decode) }?;
                let meta = PartMeta {
                    id,
                    tenant,
                    handle,
                    key: key.clone(),
                    version: self.blocks.new_version(),
                    durability: Durability::Cached,
                    retained_by: RetainedBy::Caller,
                    lifetime: Lifetime::FOREVER,
                    index: block.index,
                    parent,
                    len,
                    sums,
                };
                // If this fails, the caller finds that the part is missing.
                self.blocks.receive(slot, meta, Tier::Archive, why).await;
            }
            state.send_modify(|state| state.blocks = state.blocks.max(blocks));
            // The bytes of several parts can have arrived. Gets of other clients run between them.
            tokio::task::yield_now().await;
        }
        self.measure(latency, object.part_bytes, began.elapsed() - latency);
        Ok(())
    }
}

fn failed(error: Error) -> LoadState {
    LoadState { result: Some(Err(error)), ..LoadState::default() }
}
