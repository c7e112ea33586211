//! Keeps a recent listing of the archive on every node.
//!
//! A request to object storage is too slow for every lookup. With a cached listing, lookups find archived blocks, new
//! sessions open without a request, and deletions find the branches that release 0.2.0 has archived.
//!
//! The listing covers the whole archive only up to `archive.listed_objects`, so no step for a session depends on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_archive::{Archive, ArchivePage, NameHash, PageRequest, Scope, Urgency};
use kvkeep_core::Result;
use kvkeep_core::reserved_names::is_private;
use kvkeep_core::session::{SessionId, SessionName};
use parking_lot::Mutex;

use crate::folder_gc::MAX_VISITS;
use crate::incremental_scan::{ScanProgress, prefix_folders};
use crate::locator::{Locator, UsedNames};
use crate::log_records::SingleRecord as _;
use crate::ownership::Ownership;
use crate::ports::{LifecycleEvent, Ports};
use crate::tombstone_gc::TombstoneGc;

/// Time between two checks whether the archive was read.
const LISTING_POLL: Duration = Duration::from_millis(20);
/// A listing that is younger than this is never reported as old, however short `archive.list_interval_ms` is.
const MIN_STALE_AGE: Duration = Duration::from_secs(10);
/// Number of objects that are read to find the tenant of a namespace.
const SAMPLED_OBJECTS: usize = 32;

/// The ids of archived branches, by their namespace and their prefix.
type ByPrefix = BTreeMap<(NameHash, String), BTreeSet<SessionId>>;
/// Namespaces with their tenants.
type ByTenant = BTreeSet<(String, NameHash)>;

/// Lists the archive at regular intervals, and answers questions from the last listing.
pub struct ListingCache {
    ports: Ports,
    ownership: Arc<Ownership>,
    locator: Arc<Locator>,
    tombstone_gc: Arc<TombstoneGc>,
    started: Instant,
    /// The start of the last listing, and its branches.
    last: Mutex<Option<(Instant, ByPrefix)>>,
    /// The shared namespaces that the cluster lacks, for a value of [`Ownership::alone_since_ms`].
    former: tokio::sync::Mutex<(Option<u64>, ByTenant)>,
}

impl ListingCache {
    pub(crate) fn new(
        ports: &Ports,
        ownership: &Arc<Ownership>,
        locator: &Arc<Locator>,
        tombstone_gc: &Arc<TombstoneGc>,
    ) -> Arc<Self> {
        let ownership = Arc::clone(ownership);
        let locator = Arc::clone(locator);
        let tombstone_gc = Arc::clone(tombstone_gc);
        Arc::new(Self {
            ports: ports.clone(),
            ownership,
            locator,
            tombstone_gc,
            started: ports.runtime().now(),
            last: Mutex::default(),
            former: Default::default(),
        })
    }

    /// Returns whether the archive was listed since the start of this node.
    pub fn has_listed(&self) -> bool {
        self.last.lock().is_some()
    }

    pub(crate) async fn round(&self) -> Result<()> {
        let runtime = self.ports.runtime();
        let began = self.ports.runtime().now();
        let branches = self.list().await.inspect_err(|_| self.ports.host.notice(LifecycleEvent::ListingFailed))?;
        // This also covers objects that were being read while a namespace changed.
        self.ports.archive.needs_indexing.notify_one();
        if self.last.lock().replace((began, branches)).is_some() {
            // A slow storage is listed at most half of the time.
            runtime.sleep(runtime.since(began).saturating_sub(self.ports.config().list_interval())).await;
        }
        Ok(())
    }

    async fn list(&self) -> Result<ByPrefix> {
        let ports = &self.ports;
        let archive = Arc::clone(&self.ports.archive);
        let is_known = self.ownership.known().await.is_ok();
        let alone_since_ms = self.ownership.alone_since_ms().filter(|_| is_known);
        let since = ports.log.table().last_departure();
        // A tombstone that has ended must not hide its folder from this listing.
        let tombstones = self.tombstone_gc.follow_cluster().await?;
        let Some(page) = (if ScanProgress::read(ports).is_large { None } else { archive.refresh_all().await? }) else {
            archive.give_up_completeness();
            *self.locator.used_names.lock() = None;
            for folder in prefix_folders(ports) {
                archive.refresh(folder, Urgency::Background).await?;
            }
            return Ok(ByPrefix::new());
        };
        // A receipt can be the only trace of a lost session, so one listing is not enough.
        let list = || archive.marks.receipts_between(None, None, archive.config.listed_objects as usize);
        let (first, second) = futures_util::future::try_join(list(), list()).await?;
        let receipts = [first.0, second.0].concat();
        let has_more = first.1 || second.1;
        let others = receipts
            .iter()
            .map(|receipt| receipt.copy.scope())
            .chain(tombstones.iter().map(|tombstone| tombstone.folder));
        let folders = page.folders.iter().chain(&page.unlisted).copied().chain(others).collect();
        *self.locator.used_names.lock() =
            alone_since_ms.filter(|_| !has_more).map(|alone_since_ms| UsedNames { folders, since, alone_since_ms });
        ports.runtime().blocking(move || branches_in(&archive)).await
    }

    /// Waits for the first listing as long as a get would.
    pub(crate) async fn wait_for_listing(&self) {
        let runtime = self.ports.runtime();
        let until = runtime.now() + self.ports.config().get_timeout();
        while !self.has_listed() && self.ports.archive.bucket.failure().is_none() && runtime.now() < until {
            runtime.sleep(LISTING_POLL).await;
        }
    }

    pub(crate) fn branches_of(&self, namespace: NameHash, id: &SessionId) -> BTreeSet<SessionId> {
        let key = (namespace, kvkeep_branch_ids::prefix(id.as_str()));
        self.last.lock().as_ref().and_then(|(_, branches)| branches.get(&key).cloned()).unwrap_or_default()
    }

    /// Reads the first objects of each namespace that only the archive has, because they name its tenant.
    pub async fn sample_namespaces(&self) -> Result<Vec<ArchivePage>> {
        let archive = &self.ports.archive;
        self.ports.follow_namespaces();
        let mut namespaces = archive.bucket.namespaces().await?;
        namespaces.retain(|hash| {
            archive.namespace_id(*hash).is_none() && !archive.is_deleted(Scope { namespace: *hash, session: None })
        });
        let sample = |hash| {
            archive.read_page(PageRequest {
                namespace: Some(hash),
                after: None,
                objects: SAMPLED_OBJECTS,
                urgency: Urgency::Client,
            })
        };
        stream::iter(namespaces).map(sample).buffer_unordered(MAX_VISITS).boxed().try_collect().await
    }

    /// Returns the shared namespaces of a tenant that only the archive has. Only a former owner can have left them.
    pub(crate) async fn former_namespaces(&self, tenant: &str) -> Result<Vec<NameHash>> {
        self.ownership.known().await?;
        let archive = &self.ports.archive;
        let alone_since_ms = self.ownership.alone_since_ms();
        let mut former = self.former.lock().await;
        if former.0.is_none() || former.0 != alone_since_ms {
            let pages = self.sample_namespaces().await?;
            let inventory = archive.inventory();
            let objects =
                pages.iter().flat_map(|page| &page.folders).flat_map(|folder| inventory.within(Some(*folder)));
            let namespaces = objects
                .filter_map(|(name, head)| Some((&head.as_ref().ok()?.description.namespace, name.copy.namespace)));
            *former = (
                alone_since_ms,
                namespaces
                    .filter(|(one, _)| !is_private(&one.name))
                    .map(|(one, hash)| (one.tenant.clone(), hash))
                    .collect(),
            );
        }
        if !former.1.is_empty() {
            self.ports.follow_namespaces();
        }
        Ok(former
            .1
            .iter()
            .filter(|(owner, hash)| owner == tenant && archive.namespace_id(*hash).is_none())
            .map(|(_, hash)| *hash)
            .collect())
    }

    /// Removes the folders of idle sessions from the inventory, unless it has the whole archive. Blocks the calling
    /// thread.
    pub(crate) fn forget_idle(&self) {
        let Ports { archive, log, .. } = &self.ports;
        archive.forget_unused(|copy, id| {
            let name = archive
                .namespace_id(copy.namespace)
                .zip(id.cloned())
                .map(|(namespace, id)| SessionName { namespace, id });
            let table = log.table();
            table.has_uid(copy.uid) || name.is_some_and(|name| table.get(&name).is_some())
        });
    }

    /// Returns a sentence if listings take too long.
    pub(crate) fn problem(&self) -> Option<String> {
        let listed = self.last.lock().as_ref().map(|(began, _)| *began);
        let age = self.ports.runtime().since(listed.unwrap_or(self.started));
        (age >= (self.ports.config().grace() / 2).max(MIN_STALE_AGE)).then_some(age.as_secs()).map(|seconds| match listed {
            None => format!("the first listing has not ended after {seconds} s, and uploads wait for it: check the storage, or raise archive.requests_per_s"),
            Some(_) => format!("the last complete listing began {seconds} s ago, so each upload lists its own folder: check the storage, or raise \
                 archive.list_interval_ms"),
        })
    }
}

fn branches_in(archive: &Archive) -> ByPrefix {
    let mut found = ByPrefix::new();
    for (name, head) in archive.inventory().within(None) {
        if let Some(session) = head.as_ref().ok().and_then(|object| object.description.session.as_ref())
            && let Some(prefix) = kvkeep_branch_ids::prefix_in(session.id.as_str())
        {
            found.entry((name.copy.namespace, prefix.to_owned())).or_default().insert(session.id.clone());
        }
    }
    found
}
