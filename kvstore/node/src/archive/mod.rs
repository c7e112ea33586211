//! The tier `archive` of a node. `kvkeep_archive` has the format and the requests. This module decides what is uploaded, loaded and deleted.
//!
//! ```text
//! uploads    sessions that have changed, and valuable prefixes before their eviction ──> archive
//! loads      lookup ──> block index;  get ──> objects ──> DRAM ──> client
//! restores   a session that only the archive has ──> loads ──> appends to an internal session ──> rename
//! repairs    a session that is damaged or behind its copy ──> the same ──> replace
//! departures an idle session that the archive has whole ──> its blocks leave ──> its record leaves
//! returns    a call names it ──> list its folder ──> restore, or repair
//! deletions  delete ──> tombstone in the raft log ──> the leader deletes the objects
//! ```
//! [`ArchiveTier`] has these parts, and `background` runs their tasks. Each uses only those before it:
//!
//! | part | files |
//! |---|---|
//! | `ArchiveView` | `view`, `tombstones`, `lineage` (may an upload replace the copy?), `better_copies`, `locator` (where is a session?) |
//! | `Loads` | `loads` |
//! | `Deletions` | `deletions`, `expiry` |
//! | [`Removals`] | `removals`, `branch_search`: deletes in the cluster and in the archive, in the right order |
//! | `Uploads` | `uploads`, `branches` |
//! | `Departures` | `departures`, `last_copy` |
//! | `Restores` | `restores`, `repairs`, `comparison` |
//! | `Returns` | `returns` |
//! | `Scan` | `scan`, `old_blocks` |
//!
//! Puts never wait for the archive, and lookups make no request to it.

mod background;
mod better_copies;
mod branch_search;
mod branches;
mod comparison;
mod deletions;
mod departures;
mod expiry;
mod failures;
mod last_copy;
mod lineage;
mod loads;
mod locator;
mod old_blocks;
mod part_search;
mod removals;
mod repairs;
mod restores;
mod returns;
mod scan;
mod tombstones;
mod uploads;
mod view;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kvkeep_archive::{Archive, ArchiveBucket, ArchivePage, ArchiveSection, NameHash, PageRequest, Scope, Urgency};
use kvkeep_core::{Handle, Result};
use kvkeep_crypto::MasterKeys;
use kvkeep_store::{BlockStore, Caller};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::catalogue::Registry;
use crate::catalogue::namespaces::Namespaces;
use crate::cluster::RemoteBlocks;
use crate::config::Config;
use crate::sessions::Sessions;
use crate::telemetry::counters::NodeCounters;
use deletions::Deletions;
use departures::Departures;
use restores::Restores;
use returns::Returns;
use scan::Scan;
use uploads::Uploads;
use view::ArchiveView;

pub(crate) use better_copies::BetterCopy;
pub(crate) use departures::WantedSpace;
pub(crate) use loads::{ArchiveReads, Loads, PartSearch};
pub use removals::Removals;
pub(crate) use restores::{Needed, OnDamage, RunningRestore, id_in_use};
pub(crate) use view::is_shared;

/// A listing that is younger than this is never reported as old, however short `archive.list_interval_ms` is.
const MIN_STALE_AGE: Duration = Duration::from_secs(10);
/// Maximum number of calls that read a page of the archive at the same time.
const MAX_PAGE_READS: usize = 2;

/// The archive, and the work of this node with it.
pub(crate) struct ArchiveTier {
    pub archive: Arc<Archive>,
    pub view: Arc<ArchiveView>,
    pub loads: Arc<Loads>,
    pub uploads: Arc<Uploads>,
    pub restores: Arc<Restores>,
    pub departures: Arc<Departures>,
    pub returns: Returns,
    pub scan: Arc<Scan>,
    /// Calls that read pages of the archive take turns, because they share the budget of the uploads.
    page_turns: Semaphore,
    pub deletions: Arc<Deletions>,
    pub removals: Arc<Removals>,
    blocks: Arc<BlockStore>,
    pub counters: Arc<NodeCounters>,
    started: Instant,
    /// The last error of each background task, until it succeeds again.
    failures: Mutex<BTreeMap<&'static str, String>>,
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

    /// Connects the bucket to the keys and the digests of this node. It makes no request.
    pub fn open_archive(
        config: &ArchiveSection,
        bucket: ArchiveBucket,
        masters: Option<Arc<MasterKeys>>,
        blocks: &Arc<BlockStore>,
    ) -> Arc<Archive> {
        let blocks = Arc::clone(blocks);
        let digests = move |handle: Handle, keys: &[&[u8]]| {
            let tenant = blocks.views.any(handle.namespace).map(|namespace| namespace.tenant);
            tenant.map_or_else(Vec::new, |tenant| blocks.digests(Caller::node(tenant), handle, keys.iter().copied()))
        };
        Arc::new(Archive::new(config, bucket, masters, Box::new(digests)))
    }

    /// `remote`: `None` without a cluster.
    pub fn new(
        archive: Arc<Archive>,
        blocks: &Arc<BlockStore>,
        catalogue: &Arc<Registry>,
        namespaces: &Arc<Namespaces>,
        sessions: &Arc<Sessions>,
        remote: Option<&Arc<RemoteBlocks>>,
        counters: &Arc<NodeCounters>,
    ) -> Arc<Self> {
        let view = ArchiveView::new(&archive, blocks, catalogue, sessions, remote.map(|remote| &remote.cluster));
        let loads = Loads::new(&archive, blocks, counters);
        let deletions = Deletions::new(&view, &loads, blocks, catalogue, &sessions.group);
        let removals = Removals::new(blocks, namespaces, sessions, Some(&deletions));
        let uploads = Uploads::new(&view, blocks, sessions, &removals, counters, remote);
        let departures = Departures::new(&view, &loads, &uploads, counters);
        let restores = Restores::new(&view, &loads, namespaces, &uploads.failed_uploads, &departures, counters);
        Arc::new(Self {
            returns: Returns::new(&view, &restores),
            scan: Scan::new(&view, &deletions, counters),
            page_turns: Semaphore::new(MAX_PAGE_READS),
            departures,
            archive,
            view,
            loads,
            uploads,
            restores,
            deletions,
            removals,
            blocks: Arc::clone(blocks),
            counters: Arc::clone(counters),
            started: Instant::now(),
            failures: Mutex::default(),
        })
    }

    /// Reads a page with at most about this many objects for a call, and fewer if the budget would not allow them in time.
    pub async fn read_page(
        &self,
        namespace: Option<NameHash>,
        after: Option<Scope>,
        objects: usize,
        until: tokio::time::Instant,
    ) -> Result<ArchivePage> {
        self.view.check_idle_mark().await?;
        let _turn = self.page_turns.acquire().await;
        let time = until.duration_since(tokio::time::Instant::now()) / (2 * MAX_PAGE_READS as u32);
        let objects = objects.min((time.as_secs_f64() * f64::from(self.archive.config.requests_per_s)) as usize).max(1);
        self.archive.read_page(PageRequest { namespace, after, objects, urgency: Urgency::Operator }).await
    }

    /// Returns a sentence if listings take too long.
    fn stale_listing(&self) -> Option<String> {
        let listed = self.view.surveyed();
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
        let scanned = self.scan.progress().map_or(0, |progress| progress.totals().unreadable_objects);
        let unreadable = self.archive.inventory().totals().unreadable_objects.max(scanned);
        if unreadable > 0 {
            problems.push(format!("{unreadable} objects cannot be read: `kvkeepctl archive fsck` shows why"));
        }
        problems.extend(self.stale_listing());
        problems
    }

    pub fn gauges(&self) -> ArchiveGauges {
        let (known, scanned) = (self.archive.inventory().totals(), self.scan.progress().unwrap_or_default().totals());
        let problems = self.problems().len() as u64;
        let (blocks, pending_sessions) =
            (self.archive.block_index().blocks() as u64, self.uploads.pending_sessions.load(Ordering::Relaxed));
        let (loads, restores) = (self.loads.count(), self.restores.count());
        ArchiveGauges {
            loads,
            restores,
            bytes: known.bytes.max(scanned.bytes),
            objects: known.objects.max(scanned.objects),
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
