//! The blocks of one node, in DRAM and on NVMe.
//!
//! ```text
//! put     reserve -> upload -> commit: the DRAM slot is published -> directory -> (write-behind) NVMe -> directory
//! get     DRAM slot, or NVMe -> slot (promoted) -> caller
//! evict   ahead of demand: drop DRAM copies that NVMe has, then the coldest blocks
//! ```
//! Read in this order: [`put`] -> [`upload`] -> [`get`] -> [`lookup`] -> `eviction` -> `write_behind` -> `compression` -> `promises` ->
//! `quotas` -> [`recovery`] (opening and closing) -> `maintenance` and `scrub` (background work) -> [`transfer`] (parts of
//! other nodes).
//!
//! `kvkeep_core::directory` makes the decisions. Its lock is never held across an await, nor for more than [`SLICE_KEYS`]
//! keys. `kvkeep_tiers` moves the bytes, outside of that lock.
//!
//! This crate does not depend on protocols, raft or sessions. Callers pass their identity and the known namespaces.

pub mod clock;
mod compression;
pub mod config;
pub mod counters;
pub mod dram_hold;
mod eviction;
pub mod failpoint;
pub mod files;
pub mod get;
pub mod index_check;
pub mod index_loader;
mod index_sort;
pub mod journal;
pub mod lookup;
mod maintenance;
pub mod mapped;
pub mod namespaces;
mod policy_state;
mod promises;
pub mod put;
mod quotas;
mod rates;
pub mod read_coalescing;
pub mod recovery;
mod removal;
pub mod reservations;
pub mod scrub;
pub mod stored_data;
pub mod transfer;
mod types;
pub mod upload;
mod usage;
mod warm_set;
mod write_behind;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvkeep_core::directory::{BlockView, Directory, Located};
use kvkeep_core::{Digest, DigestKey, Handle, InstanceId, PartId};
use kvkeep_tiers::dram::Arena;
use kvkeep_tiers::nvme::{IndexEntry, NvmeStore, PartCopy};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use clock::Clock;
use config::StoreConfig;
use counters::StoreCounters;
use get::PartRead;
use journal::BlockJournal;
use rates::Rates;
use reservations::{ReservationId, Reservations};

pub use quotas::QuotaUsage;
pub use types::{Caller, NO_ROOM_RETRY, SLICE_KEYS};
pub use usage::{StoreUsage, TierUsage};

/// Most prefetch reads that run at the same time.
const MAX_PREFETCH_READS: usize = 16;

/// The blocks of one node.
pub struct BlockStore {
    /// The configuration.
    pub config: StoreConfig,
    /// The clocks of the node.
    pub clock: Arc<Clock>,
    /// Counters since the start.
    pub counters: StoreCounters,
    /// The namespaces that blocks may belong to.
    pub views: Arc<namespaces::Views>,
    /// History and events.
    pub journal: BlockJournal,
    /// Recent throughput of each tier.
    pub rates: Rates,
    /// Results of opening the store.
    pub report: recovery::Report,
    secret: DigestKey,
    directory: Mutex<Directory>,
    reservations: Mutex<Reservations>,
    arena: Arena,
    nvme: Option<NvmeStore>,
    reads: read_coalescing::CoalescedReads,
    mapped: mapped::Mapped,
    write_behind: write_behind::WriteBehind,
    unsaved: promises::Unsaved,
    /// Wakes puts and reads that wait for a slot: memory was freed, or may have been.
    slot_freed: Notify,
    nvme_room: eviction::NvmeRoom,
    quotas: quotas::QuotaState,
    dram_refused: usage::RefusedBytes,
    nvme_refused: usage::RefusedBytes,
    /// Wakes the evictor: a slot was taken, or a blocked victim became evictable.
    evictor_wake: Notify,
    /// Free DRAM is below the watermark, and the next victims are blocked.
    below_watermark: AtomicBool,
    /// Wakes the task that drains large leases after their release.
    lease_released: Notify,
    scrubber: scrub::Scrubber,
    requested_scrubs: scrub::RequestedScrubs,
    prefetch_queue: Arc<Semaphore>,
    prefetch_turns: Semaphore,
    /// Admits one [`dram_hold::DramHold`] at a time.
    hold_turn: Semaphore,
    first_hit_ms: AtomicU64,
    stopping: CancellationToken,
    tasks: TaskTracker,
}

impl BlockStore {
    /// Locks the directory. The lock is never held across an await, nor for more than [`SLICE_KEYS`] keys.
    pub fn directory(&self) -> MutexGuard<'_, Directory> {
        self.directory.lock()
    }

    /// Whether this node has an NVMe tier. Without one, nothing can be durable.
    pub fn has_nvme(&self) -> bool {
        self.nvme.is_some()
    }

    /// Cancelled when the node stops.
    pub fn stopping(&self) -> &CancellationToken {
        &self.stopping
    }

    /// Runs background work that uses this store. It must end when [`Self::stopping`] is cancelled: closing waits for it.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(work);
    }

    /// Time from the start to the first hit, in ms. 0: there was no hit yet.
    pub fn first_hit_ms(&self) -> u64 {
        self.first_hit_ms.load(Ordering::Relaxed)
    }

    fn first_hit(&self) {
        if self.first_hit_ms.load(Ordering::Relaxed) == 0 {
            let ms = u64::try_from(self.clock.uptime().as_millis()).unwrap_or(u64::MAX).max(1);
            let _ = self.first_hit_ms.compare_exchange(0, ms, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    fn reservation_term(&self) -> Duration {
        Duration::from_millis(u64::from(self.config.limits.reservation_ms))
    }

    /// Abandons reservations and returns how many there were.
    pub fn abandon(&self, caller: Caller, ids: impl Iterator<Item = ReservationId>) -> u32 {
        let mut reservations = self.reservations.lock();
        let n = ids.filter(|id| reservations.abandon(*id, caller.tenant)).count();
        drop(reservations);
        self.counters.reservations_abandoned.add(n as u64);
        self.slot_freed.notify_waiters();
        n as u32
    }

    /// Ends the leases, mapped reads and reservations of an engine instance.
    pub fn end_instance(&self, instance: InstanceId) {
        while self.directory.lock().end_instance(instance, SLICE_KEYS) {}
        self.mapped.end_instance(instance);
        let mut reservations = 0;
        while let ended @ 1.. = self.reservations.lock().end_instance(instance, SLICE_KEYS) {
            reservations += ended;
        }
        self.counters.reservations_abandoned.add(reservations as u64);
        tracing::debug!(%instance, reservations, "instance ended");
        self.slot_freed.notify_waiters();
    }

    /// The size of each part of a get in bytes (0 for a part that is not stored), and whether all stored parts are in DRAM.
    pub fn sizes(&self, reads: &[PartRead]) -> (Vec<u32>, bool) {
        let (mut sizes, mut in_dram) = (Vec::with_capacity(reads.len()), true);
        for slice in reads.chunks(SLICE_KEYS) {
            let directory = self.directory.lock();
            sizes.extend(slice.iter().map(|read| {
                let found = directory.locate(&read.id.digest, read.id.group, read.id.rank);
                in_dram &= found.is_none_or(|found| found.slot.is_some());
                found.map_or(0, |found| found.len)
            }));
        }
        (sizes, in_dram)
    }

    /// The readable blocks among the next `count` (at most [`SLICE_KEYS`]) of all namespaces, and where the next slice begins.
    pub fn scan(&self, cursor: u64, count: usize) -> (Vec<BlockView>, Option<u64>) {
        self.directory.lock().scan(cursor, count.min(SLICE_KEYS) as u32)
    }

    /// The parts of a block, with their locations.
    pub fn located(&self, digest: &Digest) -> Vec<Located> {
        self.directory.lock().parts(digest).collect()
    }

    /// Waits this long. `false`: the node is stopping.
    async fn pause(&self, time: Duration) -> bool {
        self.stopping.run_until_cancelled(tokio::time::sleep(time)).await.is_some()
    }

    /// Frees copies on NVMe that the directory no longer refers to. After a failure, the device takes no more writes and
    /// reports this. The copies then stay until the device is opened again.
    async fn free_places(&self, copies: &[PartCopy]) {
        if let (Some(nvme), false) = (&self.nvme, copies.is_empty())
            && let Err(error) = nvme.free(copies).await
        {
            tracing::warn!(copies = copies.len(), %error, "copies could not be freed");
        }
    }

    /// The entries of these parts in the NVMe index, in the same order. RocksDB may read from disk, so this does not run on
    /// a runtime thread.
    async fn index_entries(&self, parts: Vec<(Handle, PartId)>) -> Vec<Option<IndexEntry>> {
        let (Some(nvme), false) = (self.nvme.clone(), parts.is_empty()) else { return Vec::new() };
        let read = move || parts.into_iter().map(|(handle, id)| nvme.entry(handle, id).ok().flatten()).collect();
        tokio::task::spawn_blocking(read).await.unwrap_or_default()
    }
}
