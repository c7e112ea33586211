//! Scans the whole archive in the background, a few pages at a time.
//!
//! Nothing announces that a session has lost its objects, or that an older release or a lost cluster has left garbage
//! without scheduling its deletion. Only a pass over all folders finds these, but an archive can be too large to list
//! at once. The leader therefore reads a bounded part in each round, and saves its position in the raft log, from which
//! the next leader continues.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use kvkeep_archive::{Archive, ArchivePage, InventoryTotals, NameHash, ObjectName, PageRequest, Scope, Urgency};
use kvkeep_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::folder_gc::{FolderGc, FolderVisit, MAX_VISITS, background_visits};
use crate::log_records::{SingleRecord, TombstoneCause, update};
use crate::ownership::Ownership;
use crate::ports::{Ports, is_shared};
use crate::receipt_counter::ReceiptCounter;
use crate::rules::FolderStep;

/// Maximum number of pages that one round scans.
const MAX_PAGES: usize = 4;
/// Maximum number of receipts that are read for one page, beyond those of its folders.
const MAX_RECEIPTS: usize = 4096;
/// Longest time of [`Scan::count_lost`].
const SHORT_SEARCH: Duration = Duration::from_secs(10);
/// Number of lost folders that one round looks at again, in case that their objects are back.
const RECHECKED_FOLDERS: usize = 16;

/// Sums over the archive, or over a part of it.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "`InventoryTotals` describes the fields")]
pub struct ArchiveTotals {
    pub sessions: u64,
    pub objects: u64,
    pub bytes: u64,
    pub part_bytes: u64,
    pub prefix_bytes: u64,
    pub unencrypted_objects: u64,
    /// Objects that cannot be read, or at least the sessions that lack one.
    pub unreadable_objects: u64,
}

impl ArchiveTotals {
    /// Adds the objects of some folders, or of the whole inventory. Blocks the calling thread.
    fn add(&mut self, archive: &Archive, page: Option<&ArchivePage>) {
        let (totals, ids): (InventoryTotals, Vec<_>) = {
            let inventory = archive.inventory();
            match page {
                Some(ArchivePage { folders, .. }) => (
                    inventory.totals_of(folders),
                    folders.iter().flat_map(|folder| inventory.copy_ids(Some(*folder))).collect(),
                ),
                None => (inventory.totals(), inventory.copy_ids(None)),
            }
        };
        let broken = ids.iter().filter(|id| archive.inventory().broken_upload(**id).is_some()).count() as u64;
        self.sessions += ids.iter().filter(|id| archive.inventory().copy(**id).is_some()).count() as u64;
        self.objects += totals.objects;
        self.bytes += totals.bytes;
        self.part_bytes += totals.part_bytes;
        self.prefix_bytes += totals.prefix_bytes;
        self.unencrypted_objects += totals.unencrypted_objects;
        self.unreadable_objects +=
            totals.unreadable_objects.max(broken) + page.map_or(0, |page| page.unlisted.len() as u64);
    }
}

/// The state of the scan.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScanProgress {
    /// No node tries to list the archive completely.
    pub(crate) is_large: bool,
    /// The path of the last scanned folder. Empty: the next pass has not begun.
    after: String,
    /// The sums over the pass so far.
    pub running: ArchiveTotals,
    /// The sums over the last whole pass.
    last: ArchiveTotals,
    /// When the last whole pass ended, in milliseconds since 1970, or 0 if there was none.
    pub ended_ms: u64,
}

impl SingleRecord for ScanProgress {
    const ID: &str = "scan";
    const ATTRIBUTE: &str = "progress";
}

impl ScanProgress {
    /// Returns the best known sums over a large archive.
    pub fn totals(&self) -> ArchiveTotals {
        if self.running.objects > self.last.objects { self.running } else { self.last }
    }
}

/// Walks through the archive page by page, to find lost sessions and garbage and to sum up its contents.
pub struct Scan {
    ports: Ports,
    ownership: Arc<Ownership>,
    folder_gc: Arc<FolderGc>,
    receipt_counter: Arc<ReceiptCounter>,
    /// The folders that had only keys in the last listing, and since when.
    only_keys: Mutex<BTreeMap<Scope, Instant>>,
    /// The mark of a deletion after which the search for old ones continues.
    last_mark: Mutex<Option<String>>,
}

impl Scan {
    pub(crate) fn new(
        ports: &Ports,
        ownership: &Arc<Ownership>,
        folder_gc: &Arc<FolderGc>,
        receipt_counter: &Arc<ReceiptCounter>,
    ) -> Arc<Self> {
        let ownership = Arc::clone(ownership);
        let folder_gc = Arc::clone(folder_gc);
        let receipt_counter = Arc::clone(receipt_counter);
        Arc::new(Self {
            ports: ports.clone(),
            ownership,
            folder_gc,
            receipt_counter,
            only_keys: Mutex::default(),
            last_mark: Mutex::default(),
        })
    }

    /// Returns the sums over the archive. Blocks the calling thread.
    pub fn totals(&self) -> ArchiveTotals {
        let mut known = ArchiveTotals::default();
        known.add(&self.ports.archive, None);
        let scanned =
            self.progress().map(|progress| progress.totals()).filter(|scanned| scanned.objects >= known.objects);
        let unreadable_objects = known.unreadable_objects.max(scanned.map_or(0, |scanned| scanned.unreadable_objects));
        ArchiveTotals { unreadable_objects, ..scanned.unwrap_or(known) }
    }

    /// Returns the progress of the scan. `None`: the regular listing has the whole archive, so its sums are newer.
    pub fn progress(&self) -> Option<ScanProgress> {
        self.ports
            .archive
            .complete()
            .is_none()
            .then(|| ScanProgress::read(&self.ports))
            .filter(|progress| progress.is_large)
    }

    pub(crate) async fn round(&self) -> Result<()> {
        let ports = &self.ports;
        let archive = &self.ports.archive;
        if !ports.log.leads() || !self.ownership.is_owner() {
            return Ok(());
        }
        ports.check_idle_mark().await?;
        let mut progress = ScanProgress::read(ports);
        let budget = archive.config.scan_objects as usize;
        let mut objects = budget;
        let mut tidied = self.delete_prefixes(&prefix_folders(ports)).await.map(drop);
        // The objects of active sessions cost no request, so further pages use the rest of the budget.
        for _ in 0..MAX_PAGES {
            let after = Scope::parse(&progress.after);
            let page = archive
                .read_page(PageRequest { namespace: None, after, objects, urgency: Urgency::Background })
                .await?;
            progress.running.add(archive, Some(&page));
            // One bad folder must not stop the scan for good.
            tidied = tidied
                .and(self.delete_unused_keys(self.old_unused_keys(&page)).await)
                .and(self.tidy(&page, after, Urgency::Background).await.map(drop));
            progress.after = page.next.map(|next| next.to_string()).unwrap_or_default();
            progress.is_large |= archive.complete().is_none();
            objects = objects.saturating_sub(page.new_objects);
            if page.next.is_none() {
                progress.last = std::mem::take(&mut progress.running);
                progress.ended_ms = ports.host.steady_ms();
                progress.is_large &= progress.last.objects >= u64::from(archive.config.listed_objects) * 9 / 10;
            }
            if page.next.is_none() || objects <= budget / 20 {
                break;
            }
        }
        // Nobody needs the result of a whole pass over a small archive, so an idle server does not write it.
        let progress =
            Some(progress).filter(|progress| progress.is_large || !progress.after.is_empty()).unwrap_or_default();
        update(ports, |stored: &mut ScanProgress| stored.clone_from(&progress)).await?;
        let lost = self.receipt_counter.lost_folders();
        let some = lost.iter().cycle().skip(ports.new_uid() as usize % lost.len().max(1)).take(RECHECKED_FOLDERS);
        some.for_each(|folder| self.folder_gc.visit_soon(*folder, None));
        if archive.config.keep_deletions_ms > 0 && self.ownership.may_delete_by_age() {
            let before_ms = self.ownership.passed_ms().saturating_sub(archive.config.keep_deletions_ms);
            let after = self.last_mark.lock().clone();
            *self.last_mark.lock() = archive.marks.forget_deletions(before_ms, after).await?;
        }
        self.receipt_counter.count().await.and(tidied)
    }

    /// Visits those folders of the page after a folder for whose likely step `is_wanted` is true.
    async fn visit_page(
        &self,
        page: &ArchivePage,
        after: Option<Scope>,
        urgency: Urgency,
        is_wanted: fn(FolderStep, bool) -> bool,
    ) -> Result<Vec<(Scope, FolderVisit)>> {
        let archive = &self.ports.archive;
        let (receipts, _) = archive.marks.receipts_between(after, page.next, page.folders.len() + MAX_RECEIPTS).await?;
        let lost: BTreeSet<_> = self.receipt_counter.lost_folders().into_iter().collect();
        let mut folders: BTreeSet<_> =
            page.folders.iter().copied().chain(receipts.iter().map(|receipt| receipt.copy.scope())).collect();
        folders.retain(|folder| {
            let step = || self.folder_gc.likely_step(&archive.glance(*folder, &receipts));
            folder.session != Some(NameHash::PREFIXES)
                && !archive.is_deleted(*folder)
                && is_wanted(step(), lost.contains(folder))
        });
        let visit = |folder| async move { Ok((folder, self.folder_gc.visit(folder, None, urgency).await?)) };
        stream::iter(folders)
            .map(visit)
            .buffered(if urgency == Urgency::Client { 4 * MAX_VISITS } else { background_visits(&self.ports) })
            .boxed()
            .collect::<Vec<_>>()
            .await
            .into_iter()
            .collect()
    }

    /// Takes the steps that are due in the page after a folder, and returns the deleted objects.
    pub async fn tidy(&self, page: &ArchivePage, after: Option<Scope>, urgency: Urgency) -> Result<Vec<ObjectName>> {
        let is_due = |step, is_reported: bool| match step {
            FolderStep::Rest => is_reported,
            FolderStep::Lost(_) => !is_reported,
            _ => true,
        };
        let prefixes = self.delete_prefixes(&page.folders).await?;
        Ok(self
            .visit_page(page, after, urgency, is_due)
            .await?
            .into_iter()
            .flat_map(|(_, visit)| visit.deleted)
            .chain(prefixes)
            .collect())
    }

    /// Returns the folders in the page after a folder whose idle session cannot return, and why.
    pub async fn find_lost(&self, page: &ArchivePage, after: Option<Scope>) -> Result<Vec<(Scope, Error)>> {
        let visits = self
            .visit_page(page, after, Urgency::Client, |step, is_reported| {
                is_reported || matches!(step, FolderStep::Lost(_))
            })
            .await?;
        let is_in_page = |folder: &Scope| Some(*folder) > after && page.next.is_none_or(|last| *folder <= last);
        let why = Error::new(
            ErrorKind::Corrupt,
            "the newest state of its session is lost, or the cluster's session has diverged from it",
        );
        let mut all: BTreeMap<_, _> = self
            .receipt_counter
            .lost_folders()
            .into_iter()
            .filter(is_in_page)
            .map(|folder| (folder, why.clone()))
            .collect();
        all.extend(visits.into_iter().filter_map(|(folder, visit)| Some((folder, visit.lost?))));
        Ok(all.into_iter().collect())
    }

    /// Returns the number of lost sessions after a short search, which covers all of a small archive if it answers.
    pub async fn count_lost(&self) -> u64 {
        let archive = &self.ports.archive;
        let objects = self.ports.config().scan_objects as usize;
        let search = async {
            let page = archive
                .read_page(PageRequest { namespace: None, after: None, objects, urgency: Urgency::Operator })
                .await?;
            self.find_lost(&page, None).await?;
            self.receipt_counter.count().await
        };
        self.ports.runtime().timeout(SHORT_SEARCH, Box::pin(search)).await;
        self.receipt_counter.lost()
    }

    async fn delete_prefixes(&self, folders: &[Scope]) -> Result<Vec<ObjectName>> {
        let folder_gc = Arc::clone(&self.folder_gc);
        let grace_ms = self.ports.config().grace_ms();
        let folders: Vec<_> =
            folders.iter().copied().filter(|folder| folder.session == Some(NameHash::PREFIXES)).collect();
        let search =
            move || folders.into_iter().flat_map(|folder| folder_gc.unneeded(folder, grace_ms)).collect::<Vec<_>>();
        let names = self.ports.runtime().blocking(search).await?;
        self.ports.archive.delete(&names).await.map(|()| names)
    }

    /// Returns the folders of a page that have had only keys for the whole grace time. The objects of the others may still be copied
    /// into the archive.
    fn old_unused_keys(&self, page: &ArchivePage) -> BTreeSet<Scope> {
        let mut since = self.only_keys.lock();
        let runtime = self.ports.runtime();
        let used: BTreeSet<_> = page.folders.iter().map(|folder| folder.of_namespace()).collect();
        since.retain(|folder, _| !used.contains(folder) && !self.ports.archive.is_deleted(*folder));
        let is_old = |folder: &Scope| {
            runtime.since(*since.entry(*folder).or_insert(runtime.now())) >= self.ports.config().grace()
        };
        page.only_keys.iter().copied().filter(is_old).collect()
    }

    /// Deletes the keys of namespaces that have neither objects nor receipts, unless the cluster has them. Otherwise an old version of
    /// an object could still be decrypted.
    pub async fn delete_unused_keys(&self, only_keys: BTreeSet<Scope>) -> Result<()> {
        let ports = &self.ports;
        let archive = &self.ports.archive;
        let is_unused =
            |folder: Scope| archive.namespace_id(folder.namespace).is_none() && !ports.has_tombstone(folder);
        for folder in only_keys {
            if is_unused(folder)
                && archive.oldest_ms(folder).await?.is_none()
                && archive.marks.receipts(Some(folder), None, Urgency::Background).await?.0.is_empty()
            {
                self.ownership.check().await?;
                ports.log.namespace_barrier().await?;
                ports.follow_namespaces();
                if is_unused(folder) {
                    ports.add_tombstone(folder, &TombstoneCause::Ended).await?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the folders for the prefixes of the cluster's namespaces.
pub(crate) fn prefix_folders(ports: &Ports) -> Vec<Scope> {
    let shared = ports.log.namespaces().into_iter().filter(|namespace| is_shared(namespace));
    shared.map(|namespace| Scope { session: Some(NameHash::PREFIXES), ..ports.folder_of(&namespace) }).collect()
}
