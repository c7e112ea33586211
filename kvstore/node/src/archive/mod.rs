//! The tier `archive` of a node. `kvkeep_archive` has the format and the requests. This module decides what is uploaded, loaded and deleted.
//!
//! ```text
//! uploads    sessions that have changed, and valuable prefixes before their eviction ──> archive
//! loads      lookup ──> block index;  get ──> objects ──> DRAM ──> client
//! restores   a session that only the archive has ──> loads ──> appends to an internal session ──> rename
//! deletions  delete ──> tombstone in the raft log ──> the leader deletes the objects
//! ```
//! Read in this order: `background` (the tasks) -> `uploads` -> `loads` -> `restores` -> `deletions`. Puts never wait for the
//! archive, and lookups make no request to it.

mod background;
mod deletions;
mod loads;
mod restores;
mod uploads;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kvkeep_archive::{Archive, ArchiveBucket, ArchiveSection};
use kvkeep_core::{Digest, Handle, Result};
use kvkeep_crypto::MasterKeys;
use kvkeep_store::{BlockStore, Caller};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use loads::ArchiveReads;
pub(crate) use restores::OnDamage;

/// The archive, and the work of this node with it.
pub(crate) struct ArchiveTier {
    pub archive: Archive,
    loads: loads::Loads,
    restores: restores::Restores,
    uploads: uploads::UploadState,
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
    pub fn open_bucket(config: &ArchiveSection) -> Result<Option<ArchiveBucket>> {
        config.url.as_ref().map(|url| ArchiveBucket::open(url, config.requests_per_s)).transpose()
    }

    pub fn new(
        config: &ArchiveSection,
        bucket: ArchiveBucket,
        masters: Option<Arc<MasterKeys>>,
        blocks: &Arc<BlockStore>,
    ) -> Arc<Self> {
        let blocks = Arc::clone(blocks);
        let digests = move |handle: Handle, keys: &[&[u8]]| {
            let tenant = blocks.views.any(handle.namespace).map(|namespace| namespace.tenant);
            tenant.map_or_else(Vec::new, |tenant| blocks.digests(Caller::node(tenant), handle, keys.iter().copied()))
        };
        Arc::new(Self {
            archive: Archive::new(config, bucket, masters, Box::new(digests)),
            loads: loads::Loads::new(config.max_reads),
            restores: restores::Restores::default(),
            uploads: uploads::UploadState::default(),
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

    /// Returns a sentence for each thing that an operator must look at.
    pub fn problems(&self) -> Vec<String> {
        let mut problems: Vec<_> =
            self.failures.lock().iter().map(|(work, error)| format!("cannot {work}: {error}")).collect();
        let unreadable = self.archive.inventory().totals().unreadable_objects;
        if unreadable > 0 {
            problems.push(format!("{unreadable} objects cannot be read: `kvkeepctl archive fsck` shows why"));
        }
        problems
    }

    pub fn gauges(&self) -> ArchiveGauges {
        let totals = self.archive.inventory().totals();
        let problems = self.failures.lock().len() as u64 + u64::from(totals.unreadable_objects > 0);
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
