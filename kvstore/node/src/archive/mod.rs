//! The tier `archive` of a node. `kvkeep_archive` has the format and the requests. This module decides what is uploaded, loaded and deleted.
//!
//! ```text
//! uploads    sessions that have changed, and valuable prefixes before their eviction ──> archive
//! loads      lookup ──> block index;  get ──> objects ──> DRAM ──> client
//! restores   a session that only the archive has ──> loads ──> appends to an internal session ──> rename
//! repairs    a session that is damaged or behind its copy ──> the same ──> replace
//! deletions  delete ──> tombstone in the raft log ──> the leader deletes the objects
//! ```
//! Read in this order: `background` (the tasks) -> `uploads` (with `branches`) -> `loads` -> `restores` -> `lineage` (may an upload replace the copy?)
//! -> `better_copies` -> `repairs` (with `comparison`) -> `deletions` -> `expiry`. Puts never wait for the archive, and lookups make no
//! request to it.

mod background;
mod better_copies;
mod branches;
mod comparison;
mod deletions;
mod expiry;
mod failures;
mod lineage;
mod loads;
mod repairs;
mod restores;
mod uploads;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvkeep_archive::{Archive, ArchiveBucket, ArchiveSection, Scope};
use kvkeep_core::{Digest, Handle, Result};
use kvkeep_crypto::MasterKeys;
use kvkeep_store::{BlockStore, Caller};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::config::Config;

pub(crate) use better_copies::BetterCopy;
pub(crate) use loads::ArchiveReads;
pub(crate) use restores::{OnDamage, id_in_use};

/// A listing that is younger than this is never reported as old, however short `archive.list_interval_ms` is.
const MIN_STALE_AGE: Duration = Duration::from_secs(10);

/// The archive, and the work of this node with it.
pub(crate) struct ArchiveTier {
    pub archive: Archive,
    loads: loads::Loads,
    restores: restores::Restores,
    lineage: lineage::Lineage,
    failed_uploads: failures::SessionFailures,
    failed_repairs: failures::SessionFailures,
    expiries: expiry::Expiries,
    started: Instant,
    deletions: deletions::DeletionState,
    /// Wakes the task that updates the block index.
    namespaces_changed: Notify,
    /// The last error of each background task, until it succeeds again.
    failures: Mutex<BTreeMap<&'static str, String>>,
    /// The result of the last search for sessions to upload.
    pending_sessions: AtomicU64,
}

/// The values of the metrics of the archive.
#[derive(Default)]
pub(crate) struct ArchiveGauges {
    pub bytes: u64,
    pub objects: u64,
    pub blocks: u64,
    pub pending_sessions: u64,
    pub problems: u64,
    pub loads: u64,
    pub restores: u64,
}

impl ArchiveTier {
    /// Checks the URL, before the long part of a start. `None`: the settings have no archive.
    pub fn open_bucket(config: &Config) -> Result<Option<ArchiveBucket>> {
        let (archive, record) = (&config.archive, config.data_dir.join("archive-folder"));
        archive.url.as_ref().map(|url| ArchiveBucket::open(url, archive.requests_per_s, &record)).transpose()
    }

    pub fn new(
        config: &ArchiveSection,
        bucket: ArchiveBucket,
        masters: Option<Arc<MasterKeys>>,
        blocks: &Arc<BlockStore>,
    ) -> Arc<Self> {
        let (lineage, blocks) = (lineage::Lineage::new(blocks.clock.steady_unix_ms()), Arc::clone(blocks));
        let digests = move |handle: Handle, keys: &[&[u8]]| {
            let tenant = blocks.views.any(handle.namespace).map(|namespace| namespace.tenant);
            tenant.map_or_else(Vec::new, |tenant| blocks.digests(Caller::node(tenant), handle, keys.iter().copied()))
        };
        Arc::new(Self {
            archive: Archive::new(config, bucket, masters, Box::new(digests)),
            loads: loads::Loads::new(config.max_reads),
            restores: restores::Restores::default(),
            lineage,
            failed_uploads: Default::default(),
            failed_repairs: Default::default(),
            expiries: Default::default(),
            started: Instant::now(),
            deletions: deletions::DeletionState::default(),
            namespaces_changed: Notify::new(),
            failures: Mutex::default(),
            pending_sessions: AtomicU64::new(0),
        })
    }

    /// Returns whether lookups can find a block in the archive.
    pub fn has_block(&self, handle: Handle, digest: &Digest) -> bool {
        self.archive.block_index().find(handle, digest).next().is_some()
    }

    /// Lists one folder before the first listing has ended, unless the archive is slow to answer. Returns whether it did.
    async fn list_early(&self, folder: Scope) -> bool {
        if self.loads.is_paused() {
            return false;
        }
        let timeout = Duration::from_millis(self.archive.config.get_timeout_ms.into());
        let is_listed = matches!(tokio::time::timeout(timeout, self.archive.refresh(Some(folder))).await, Ok(Ok(_)));
        if !is_listed {
            self.loads.pause();
        }
        is_listed
    }

    /// Returns a sentence if listings take too long.
    fn stale_listing(&self) -> Option<String> {
        let listed = self.archive.listed();
        let age = listed.unwrap_or(self.started).elapsed();
        let is_stale = age >= Duration::from_millis(self.archive.config.grace_ms() / 2).max(MIN_STALE_AGE);
        is_stale.then(|| match listed {
            None => format!(
                "the first listing has not ended after {} s, and uploads wait for it: check the storage, or raise archive.requests_per_s",
                age.as_secs()
            ),
            Some(_) => format!(
                "the last complete listing began {} s ago, so each upload lists its own folder: check the storage, or raise \
                 archive.list_interval_ms",
                age.as_secs()
            ),
        })
    }

    /// Returns a sentence for each thing that an operator must look at.
    pub fn problems(&self) -> Vec<String> {
        let mut problems: Vec<_> =
            self.failures.lock().iter().map(|(work, error)| format!("cannot {work}: {error}")).collect();
        let unreadable = self.archive.inventory().totals().unreadable_objects;
        if unreadable > 0 {
            problems.push(format!("{unreadable} objects cannot be read: `kvkeepctl archive fsck` shows why"));
        }
        problems.extend(self.stale_listing());
        problems
    }

    pub fn gauges(&self) -> ArchiveGauges {
        let totals = self.archive.inventory().totals();
        let problems = self.problems().len() as u64;
        let (blocks, pending_sessions) =
            (self.archive.block_index().blocks() as u64, self.pending_sessions.load(Ordering::Relaxed));
        let (loads, restores) = (self.loads.count(), self.restores.count());
        ArchiveGauges {
            loads,
            restores,
            bytes: totals.bytes,
            objects: totals.objects,
            blocks,
            pending_sessions,
            problems,
        }
    }

    /// Records the result of a round. Only the first failure and the recovery are logged.
    fn report(&self, work: &'static str, result: &Result<()>) {
        let mut failures = self.failures.lock();
        match result {
            Ok(()) if failures.remove(work).is_some() => tracing::info!("the archive can {work} again"),
            Err(error) if failures.insert(work, error.to_string()).is_none() => {
                tracing::warn!(%error, "the archive cannot {work}")
            }
            _ => {}
        }
    }
}
