//! Opens a store, connects its components, starts their tasks, and stops them.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use kvkeep_core::{MemberId, Result};
use kvkeep_tiers::nvme::NvmeStore;
use kvkeep_turns::FairQueue;
use parking_lot::Mutex;

use super::claims::Claims;
use super::client_shares::ClientShares;
use super::clock::Clock;
use super::compression::Compression;
use super::config::StoreConfig;
use super::dram_eviction::DramEvictor;
use super::hidden_slots::HiddenSlots;
use super::inventory::Inventory;
use super::journal::{BlockJournal, first_sequence};
use super::leases::Leases;
use super::maintenance::Maintenance;
use super::nvme_eviction::NvmeEvictor;
use super::nvme_writer::NvmeWriter;
use super::policy_state::PolicyLearner;
use super::prefetch::Prefetcher;
use super::promises::Promises;
use super::promotion::Promoter;
use super::quota_enforcement::QuotaEnforcer;
use super::quotas::QuotaAccounts;
use super::recovery::{Background, KnownNamespaces, Recovered, Recovery};
use super::removal::Remover;
use super::reservations::Reservations;
use super::retention::BlockRetention;
use super::scrub::Scrubber;
use super::shared_eviction::SharedEviction;
use super::storage::Storage;
use super::tasks::Tasks;
use super::usage::RefusedBytes;
use super::warm_set::WarmSet;
use super::write_behind::WriteBehind;
use super::write_queue::WriteQueue;
use super::{BlockStore, snapshot};

impl BlockStore {
    /// Opens a store. [`BlockStore::start`] starts its background work. The caller must have locked the data folder. This
    /// function blocks.
    ///
    /// # Errors
    /// `Config`, `Io`, and `Corrupt` if blocks would be lost; the error says what to restore.
    pub fn open(
        config: StoreConfig,
        node: MemberId,
        clock: Arc<Clock>,
        catalogue: KnownNamespaces<'_>,
    ) -> Result<(Arc<Self>, Background)> {
        let Recovered { directory, arena, nvme, refused, report } = Recovery::new(&config, &catalogue).run()?;
        let limits = &config.limits;
        let nvme_bytes = config.nvme.bytes;
        let views = catalogue.views;
        let begin = first_sequence(catalogue.secret, node);
        let journal = BlockJournal::new(begin, limits.max_history as usize, limits.max_events as usize);
        let storage = Storage::new(directory, arena, nvme, journal);
        let tasks = Tasks::default();
        let rates = Arc::default();
        let mapped = Arc::default();
        let unsaved = Arc::default();
        let reservations = Reservations::new(
            limits.max_reserved_bytes.0,
            (2 * limits.max_reserved_bytes.0).min(config.dram.bytes.0 / 2),
            std::time::Duration::from_millis(limits.stall_ms.into()),
        );
        let reservations = Arc::new(Mutex::new(reservations));
        let lent = ClientShares::new((2 * limits.max_mapped_bytes.0).min(config.dram.bytes.0 / 4 * 3));
        let (write_queue, jobs) = WriteQueue::new(config.dram.max_dirty_bytes.0);

        let claims = Claims::new(&storage);
        let quotas = QuotaAccounts::new(&storage, &reservations, &catalogue.quotas, nvme_bytes.0);
        let remover = Remover::new(&storage, &clock, &views, &unsaved);
        let compression = Compression::new(&views, &rates, config.nvme.codec);
        let hidden = HiddenSlots::new(&config, &views);
        let dram_evictor = DramEvictor::new(&storage, &clock, &quotas, &write_queue, hidden, &config.dram);
        let nvme_evictor = NvmeEvictor::new(&storage, &clock, &quotas, &remover, nvme_bytes.0);
        let quota_enforcer = QuotaEnforcer::new(&quotas, &dram_evictor, &nvme_evictor);
        let nvme_writer = NvmeWriter::new(&storage, &views, &claims, &quotas, &nvme_evictor, &compression, nvme_bytes);
        let depth = config.nvme.write_behind_depth.saturating_mul(config.nvme.drives());
        let write_behind = WriteBehind::new(&storage, &write_queue, &claims, &nvme_writer, &dram_evictor, depth);
        let held = super::held_parts::HeldParts::new(
            &storage,
            &write_queue,
            &write_behind,
            &dram_evictor,
            &remover,
            &config.dram,
        );
        let promises = Promises::new(&storage, &clock, &unsaved, &claims, &remover, &nvme_writer.refused);
        let promoter = Promoter::new(&storage, &dram_evictor, &config);
        let prefetcher = Prefetcher::new(&storage, &promoter, limits.max_prefetch_queue);
        let warm_set = WarmSet::new(&storage, &views, &promoter, &config);
        let leases = Leases::new(&storage, &clock, &mapped, &dram_evictor);
        let scrubber = Scrubber::new(&storage, &tasks, &config);
        let learner = PolicyLearner::new(&storage, config.data_dir.clone());

        let store = Arc::new(Self {
            inventory: Inventory { storage: Arc::clone(&storage) },
            retention: BlockRetention { storage: Arc::clone(&storage) },
            sharing: SharedEviction { storage: Arc::clone(&storage), clock: Arc::clone(&clock) },
            config,
            clock,
            counters: Arc::clone(&storage.counters),
            views,
            journal: Arc::clone(&storage.journal),
            rates,
            gets: kvkeep_rate::RunningGets::default(),
            report,
            secret: catalogue.secret,
            reservations,
            mapped,
            unsaved,
            dram_refused: RefusedBytes::default(),
            hold_turn: FairQueue::without_room(1),
            lent: Mutex::new(lent),
            first_hit_ms: AtomicU64::new(0),
            storage,
            write_queue,
            claims,
            quotas,
            remover,
            compression,
            dram_evictor,
            nvme_evictor,
            quota_enforcer,
            nvme_writer,
            write_behind,
            held,
            promises,
            promoter,
            prefetcher,
            warm_set,
            leases,
            scrubber,
            learner,
            tasks,
        });
        Ok((store, Background { jobs, refused }))
    }

    /// Starts the background work.
    pub fn start(&self, Background { jobs, refused }: Background) {
        let tasks = &self.tasks;
        let storage = Arc::clone(&self.storage);
        self.write_behind.start(tasks, jobs, self.report.adopted_slots > 0);
        tasks.spawn(async move { storage.free_places(&refused).await });
        self.dram_evictor.start(tasks);
        self.quota_enforcer.start(tasks);
        Maintenance::new(&self.storage, &self.clock, &self.leases, &self.reservations, &self.mapped).start(tasks);
        self.leases.start(tasks);
        self.remover.start(tasks);
        self.warm_set.start(tasks);
        self.learner.start(tasks);
        self.scrubber.start();
        tasks.spawn(super::drives::watch(Arc::clone(&self.storage), tasks.clone()));
    }

    /// Stops cleanly: writes the queue until `write_until` at the latest, then the warm set and the snapshot, and closes the files. Call this after
    /// the last client has disconnected.
    pub async fn close(&self, write_until: std::time::Instant) {
        self.held.drain(write_until).await;
        self.write_queue.drain(write_until).await;
        self.quota_enforcer.enforce().await;
        let warm_set = Arc::clone(&self.warm_set);
        let learner = Arc::clone(&self.learner);
        let saved = tokio::task::spawn_blocking(move || {
            warm_set.save();
            learner.save_learned();
        });
        if let Err(error) = saved.await {
            tracing::error!(%error, "the warm set and the state of the policy were not written");
        }
        self.tasks.stop().await;
        if let Some(nvme) = &self.storage.nvme {
            match nvme.close().await {
                Ok(()) => self.save_snapshot(nvme.clone(), write_until).await,
                Err(error) => tracing::error!(%error, "the NVMe store did not close cleanly"),
            }
        }
        // With an NVMe tier, the warm set is loaded after the next start. Without one, these files are the only copies.
        self.storage.arena.close(self.storage.nvme.is_some());
    }

    async fn save_snapshot(&self, nvme: NvmeStore, until: std::time::Instant) {
        let storage = Arc::clone(&self.storage);
        let unsaved = Arc::clone(&self.unsaved);
        let folder = self.config.data_dir.join("nvme");
        let save = move || {
            // No client is left, so the lock delays nobody.
            let directory = storage.directory.lock();
            if !unsaved.is_empty() {
                return Err(std::io::Error::other("the index lacks some promises"));
            }
            snapshot::save(&folder, &nvme, &directory, until)
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(save).await {
            tracing::info!(%error, "no snapshot was written, so the next start reads the whole NVMe index");
        }
    }
}
