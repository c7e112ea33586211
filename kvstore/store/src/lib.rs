//! The blocks of one node, in DRAM and on NVMe.
//!
//! ```text
//! put     reserve -> upload -> commit: the DRAM slot is published -> directory -> (write-behind) NVMe -> directory
//! get     DRAM slot, or NVMe -> slot (promoted) -> caller
//! evict   ahead of demand: drop DRAM copies that NVMe has, then the coldest blocks
//! ```
//! [`BlockStore`] serves requests ([`put`], [`upload`], [`commit`], [`get`], [`mapped`], [`loans`], [`lookup`], [`transfer`], `control`). It leaves all
//! other work to components, which own their state and their tasks and never call back into it. Each component uses only those
//! below it:
//!
//! | component | job |
//! |---|---|
//! | `WriteBehind` | writes the parts of the `WriteQueue` to NVMe |
//! | `Prefetcher`, `WarmSet` | load parts into DRAM before a get asks for them |
//! | `Scrubber`, `IndexChecker` | verify the copies in both tiers, and the NVMe index; `drives` notices a lost drive |
//! | `Maintenance` | ends expired leases and reservations, notices stalled writers, and folds cold blocks |
//! | `QuotaEnforcer` | brings tenants back within their quotas |
//! | `PolicyLearner` | fits the eviction policy, and saves what it has learned |
//! | `NvmeWriter`, `Promoter` | copy one part from DRAM to NVMe, and back |
//! | `Promises`, `Leases` | keep blocks from being evicted |
//! | `DramEvictor`, `NvmeEvictor` | free space in their tier, and enforce quotas there |
//! | `DramReclaimer`, `DramVictims` | pass memory on to another tenant or slot size, and drop single copies from DRAM |
//! | `Remover` | removes blocks that were deleted, have expired or have old weights |
//! | `QuotaAccounts`, `DurableSpace`, `WriteQueue`, `Claims`, `Compression` | state and decisions that several of the above share |
//! | `Inventory`, `BlockRetention`, `SharedEviction` | use the directory for the rest of the node, which cannot lock it |
//! | `Storage` | holds the directory, the arena and the device, which `Recovery` opens and fills at the start |
//!
//! Read in this order: `storage` -> [`put`] -> [`upload`] -> [`commit`] -> [`get`] -> [`lookup`] -> `dram_eviction` -> `write_behind` ->
//! `nvme_writer` -> [`recovery`] -> [`snapshot`] -> `start_stop`, which connects the components.
//!
//! `kvkeep_core::directory` makes the decisions. Its lock is never held across an await, nor for more than [`SLICE_KEYS`]
//! keys. `kvkeep_tiers` moves the bytes, outside of that lock.
//!
//! This crate does not depend on protocols, raft or sessions. Callers pass their identity and the known namespaces.

mod claims;
mod client_shares;
pub mod clock;
pub mod clock_record;
pub mod commit;
mod compression;
pub mod config;
mod control;
pub mod counters;
mod directory_lock;
mod dram_eviction;
pub mod dram_hold;
mod dram_reclaim;
mod dram_victims;
mod drives;
mod durable_space;
pub mod failpoint;
pub mod files;
pub mod get;
pub mod held_parts;
mod hidden_slots;
pub mod index_check;
pub mod index_loader;
mod index_sort;
pub mod inventory;
pub mod journal;
mod leases;
pub mod loans;
pub mod lookup;
mod maintenance;
pub mod mapped;
mod mapped_slots;
pub mod namespaces;
mod nvme_eviction;
pub mod nvme_writer;
mod policy_state;
mod prefetch;
mod promises;
mod promotion;
pub mod put;
mod put_search;
mod quota_enforcement;
mod quotas;
mod rates;
pub mod read_backlog;
pub mod read_coalescing;
mod read_turns;
pub mod recovery;
pub mod removal;
pub mod reservations;
pub mod retention;
pub mod scrub;
#[cfg(test)]
#[path = "../../../tests/server/src/seeds.rs"]
mod seeds;
pub mod settings_check;
pub mod shared_eviction;
pub mod small_reads;
pub mod snapshot;
mod start_stop;
mod storage;
mod tasks;
pub mod transfer;
mod types;
mod unsaved_promises;
pub mod upload;
mod usage;
mod warm_set;
mod write_behind;
mod write_pacing;
mod write_queue;
pub mod writer;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kvkeep_core::{DigestKey, InstanceId};
use kvkeep_turns::FairQueue;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use clock::Clock;
use config::StoreConfig;
use counters::StoreCounters;
use journal::BlockJournal;
use rates::Rates;
use reservations::Reservations;

pub use quotas::QuotaUsage;
pub use types::{Caller, NO_ROOM_RETRY, SLICE_KEYS};
pub use usage::{StoreUsage, TierUsage};

/// The blocks of one node.
pub struct BlockStore {
    /// The configuration.
    pub config: StoreConfig,
    /// The clocks of the node.
    pub clock: Arc<Clock>,
    /// Counters since the start.
    pub counters: Arc<StoreCounters>,
    /// The namespaces that blocks may belong to.
    pub views: Arc<namespaces::Views>,
    /// History and events.
    pub journal: Arc<BlockJournal>,
    /// Recent throughput of each tier.
    pub rates: Arc<Rates>,
    /// The gets to which copies from other nodes give way.
    pub gets: kvkeep_rate::RunningGets,
    /// Results of opening the store.
    pub report: recovery::Report,
    secret: DigestKey,
    reservations: Arc<Mutex<Reservations>>,
    mapped: Arc<mapped_slots::Mapped>,
    lent: Mutex<client_shares::ClientShares>,
    unsaved: Arc<unsaved_promises::Unsaved>,
    dram_refused: usage::RefusedBytes,
    /// Admits one [`dram_hold::DramHold`] at a time.
    hold_turn: Arc<FairQueue>,
    first_hit_ms: AtomicU64,

    storage: Arc<storage::Storage>,
    write_queue: Arc<write_queue::WriteQueue>,
    claims: Arc<claims::Claims>,
    /// Compares what tenants use with their quotas.
    pub quotas: Arc<quotas::QuotaAccounts>,
    /// Removes blocks.
    pub remover: Arc<removal::Remover>,
    /// Chooses the codecs.
    pub compression: Arc<compression::Compression>,
    /// Keeps DRAM free.
    pub dram_evictor: Arc<dram_eviction::DramEvictor>,
    nvme_evictor: Arc<nvme_eviction::NvmeEvictor>,
    quota_enforcer: Arc<quota_enforcement::QuotaEnforcer>,
    /// Writes and flushes blocks.
    pub nvme_writer: Arc<nvme_writer::NvmeWriter>,
    write_behind: Arc<write_behind::WriteBehind>,
    /// New parts that may go to another node.
    pub held: held_parts::HeldParts,
    /// Renews and ends promises.
    pub promises: Arc<promises::Promises>,
    /// Loads parts into DRAM.
    pub promoter: Arc<promotion::Promoter>,
    /// Does so in the background.
    pub prefetcher: Arc<prefetch::Prefetcher>,
    warm_set: Arc<warm_set::WarmSet>,
    /// Renews and ends leases.
    pub leases: Arc<leases::Leases>,
    /// Verifies the copies.
    pub scrubber: Arc<scrub::Scrubber>,
    /// Answers what is stored.
    pub inventory: inventory::Inventory,
    /// Keeps blocks for sessions.
    pub retention: retention::BlockRetention,
    /// Evicts together with other nodes.
    pub sharing: shared_eviction::SharedEviction,
    learner: Arc<policy_state::PolicyLearner>,
    tasks: tasks::Tasks,
}

impl BlockStore {
    /// Whether this node has an NVMe tier. Without one, nothing can be durable.
    pub fn has_nvme(&self) -> bool {
        self.storage.nvme.is_some()
    }

    /// Cancelled when the node stops.
    pub fn stopping(&self) -> &CancellationToken {
        self.tasks.stopping()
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

    /// Ends the leases, mapped reads and reservations of an engine instance.
    pub fn end_instance(&self, instance: InstanceId) {
        while self.storage.directory.lock().leases_mut().end_instance(instance, SLICE_KEYS) {}
        self.mapped.end_instance(instance);
        let reservations = writer::abandon_all(self, instance, None);
        tracing::debug!(%instance, reservations, "instance ended");
        self.storage.slot_freed.notify_waiters();
    }
}
