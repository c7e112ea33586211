//! The regular listing of the archive, after which the leader deletes what nobody needs.
//!
//! Every node lists a small archive completely. Of a large one, it lists only the prefixes, and the leader *scans* a part in each
//! round. The progress of the scan is an internal session, so every node can show it, and the next leader continues from there.

use std::sync::Arc;
use std::time::Instant;

use kvkeep_archive::{Archive, ArchivePage, InventoryTotals, NameHash, PageRequest, Scope, Urgency};
use kvkeep_core::session::{Declared, SessionId, SessionName, SessionTable};
use kvkeep_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::deletions::Deletions;
use super::old_blocks::drop_old_blocks;
use super::tombstones::{RECORDS, open_record};
use super::view::{ArchiveView, is_shared};
use crate::tasks::spawn_walk;
use crate::telemetry::counters::NodeCounters;

/// The attribute with the progress.
const PROGRESS: &str = "progress";
/// Maximum number of pages that one round scans.
const MAX_PAGES: usize = 4;
/// Maximum number of folders of active sessions whose orphans one round deletes in a large archive.
const MAX_ACTIVE_FOLDERS: usize = 256;

/// Sums over the archive, or over a part of it.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ArchiveTotals {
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
    /// Adds the objects of some folders, or of the whole inventory. Blocks.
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

/// The state of the scan of a large archive.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ScanProgress {
    /// No node tries to list the archive completely.
    is_large: bool,
    /// The path of the last scanned folder. Empty: the next pass has not begun.
    after: String,
    /// The sums over the pass so far.
    pub running: ArchiveTotals,
    /// The sums over the last whole pass.
    last: ArchiveTotals,
    /// The end of that pass, in milliseconds since 1970. 0: there was none.
    pub ended_ms: u64,
}

impl ScanProgress {
    fn name() -> SessionName {
        SessionName { namespace: RECORDS, id: SessionId::internal("scan") }
    }

    pub fn of(table: &SessionTable) -> Self {
        let stored = table.get(&Self::name()).and_then(|record| record.attributes.get(PROGRESS));
        stored.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// Returns the best known sums over a large archive.
    pub fn totals(&self) -> ArchiveTotals {
        if self.running.objects > self.last.objects { self.running } else { self.last }
    }
}

/// Lists the archive in the background.
pub(crate) struct Scan {
    view: Arc<ArchiveView>,
    deletions: Arc<Deletions>,
    counters: Arc<NodeCounters>,
}

impl Scan {
    pub(super) fn new(view: &Arc<ArchiveView>, deletions: &Arc<Deletions>, counters: &Arc<NodeCounters>) -> Arc<Self> {
        Arc::new(Self { view: Arc::clone(view), deletions: Arc::clone(deletions), counters: Arc::clone(counters) })
    }

    /// Returns the sums over the archive. Blocks.
    pub fn totals(&self) -> ArchiveTotals {
        let mut known = ArchiveTotals::default();
        known.add(&self.view.archive, None);
        let scanned =
            self.progress().map(|progress| progress.totals()).filter(|scanned| scanned.objects >= known.objects);
        let unreadable_objects = known.unreadable_objects.max(scanned.map_or(0, |scanned| scanned.unreadable_objects));
        ArchiveTotals { unreadable_objects, ..scanned.unwrap_or(known) }
    }

    /// Returns the progress of the scan. `None`: this node lists the archive completely.
    pub fn progress(&self) -> Option<ScanProgress> {
        let is_large = self.view.archive.complete().is_none();
        is_large.then(|| ScanProgress::of(&self.view.group.stored())).filter(|progress| progress.is_large)
    }

    /// Lists what every node must know. Returns the listing if it has the whole archive, and the last departure before it.
    pub(super) async fn list(&self) -> Result<(Option<ArchivePage>, u64)> {
        let (view, began) = (&self.view, Instant::now());
        let (since, is_large) = {
            let table = view.group.stored();
            (table.last_departure(), ScanProgress::of(&table).is_large)
        };
        // A tombstone that has ended must not hide its folder from this listing.
        spawn_walk(view, ArchiveView::follow_cluster).await;
        let all = if is_large { None } else { view.archive.refresh_all().await? };
        if all.is_none() {
            view.archive.give_up_completeness();
            for folder in self.prefix_folders() {
                view.archive.refresh(folder, Urgency::Background).await?;
            }
        }
        view.set_surveyed(began, all.as_ref().map(|_| since));
        Ok((all, since))
    }

    fn prefix_folders(&self) -> Vec<Scope> {
        let mut folders: Vec<_> = (self.view.blocks.views.all().into_iter())
            .filter(|namespace| is_shared(namespace))
            .map(|namespace| Scope {
                namespace: self.view.namespace_hash(&namespace),
                session: Some(NameHash::PREFIXES),
            })
            .collect();
        folders.sort_unstable();
        folders
    }

    /// Deletes what nobody needs after [`Self::list`], if this node is the leader.
    pub(super) async fn tidy(self: &Arc<Self>, (all, since): (Option<ArchivePage>, u64), began: Instant) -> Result<()> {
        let Some(page) = all else { return self.tidy_large(since, began).await };
        let only_keys = self.deletions.old_unused_keys(&page, true);
        if self.view.group.led().is_none() {
            return Ok(());
        }
        self.deletions.delete_unused_keys(only_keys).await?;
        self.tidy_folders(page.folders.clone(), since, began).await
    }

    async fn tidy_folders(&self, folders: Vec<Scope>, since: u64, listed: Instant) -> Result<()> {
        self.deletions.delete_unneeded(folders.clone(), since, listed).await?;
        self.drop_old_blocks(&folders, since).await
    }

    /// Reduces the old copies in some folders to their token ids. `since`: the last departure before their listing.
    pub async fn drop_old_blocks(&self, folders: &[Scope], since: u64) -> Result<()> {
        self.counters.archive_token_only_copies.add(drop_old_blocks(&self.view, folders, since).await?);
        Ok(())
    }

    async fn tidy_large(self: &Arc<Self>, since: u64, began: Instant) -> Result<()> {
        let (view, archive) = (&self.view, &self.view.archive);
        // Each node knows the folders of the sessions in its charge, which the scan would reach only after a long time.
        let (mut folders, mut holds) = (spawn_walk(self, Self::folders_with_orphans).await, Vec::new());
        for folder in &folders {
            holds.push(archive.refresh(*folder, Urgency::Background).await?);
        }
        let leads = view.group.led().is_some();
        folders.extend(self.prefix_folders().into_iter().filter(|_| leads));
        folders.sort_unstable();
        self.deletions.delete_unneeded(folders, since, began).await?;
        if !leads {
            return Ok(());
        }
        view.group.consensus().barrier().await?;
        let mut progress = ScanProgress::of(&view.group.stored());
        let (budget, mut tidied) = (archive.config.scan_objects as usize, Ok(()));
        let mut objects = budget;
        // The objects of active sessions cost no request, so further pages use the rest of the budget.
        for _ in 0..MAX_PAGES {
            let request = PageRequest {
                namespace: None,
                after: Scope::parse(&progress.after),
                objects,
                urgency: Urgency::Background,
            };
            let page = archive.read_page(request).await?;
            progress.running.add(archive, Some(&page));
            // One bad folder must not stop the scan for good.
            let keys = self.deletions.delete_unused_keys(self.deletions.old_unused_keys(&page, false)).await;
            tidied = tidied.and(keys).and(self.tidy_folders(page.folders.clone(), since, began).await);
            (progress.is_large, progress.after) = (true, page.next.map(|next| next.to_string()).unwrap_or_default());
            objects = objects.saturating_sub(page.new_objects);
            if page.next.is_none() {
                progress.last = std::mem::take(&mut progress.running);
                progress.ended_ms = view.blocks.clock.steady_unix_ms();
                progress.is_large = progress.last.objects >= u64::from(archive.config.listed_objects) * 9 / 10;
            }
            if page.next.is_none() || objects <= budget / 20 {
                break;
            }
        }
        let text = serde_json::to_string(&progress)
            .map_err(|_| Error::new(ErrorKind::Io, "the progress cannot be encoded"))?;
        let declared = Declared { attributes: [(PROGRESS.to_owned(), text)].into(), ..Declared::default() };
        view.group.change(&open_record(ScanProgress::name(), declared)).await?;
        tidied
    }

    /// Blocks.
    fn folders_with_orphans(&self) -> Vec<Scope> {
        let archive = &self.view.archive;
        let young_ms = self.view.blocks.clock.trusted_unix_ms().saturating_sub(archive.config.grace_ms());
        let ids = archive.inventory().copy_ids(None);
        let ids = ids.into_iter().filter(|id| self.view.group.stored().has_uid(id.uid));
        let ids = ids.filter(|id| !archive.inventory().orphans(*id, young_ms, true).is_empty());
        ids.map(|id| id.scope()).take(MAX_ACTIVE_FOLDERS).collect()
    }

    /// Removes the folders of idle sessions from the inventory of a large archive. Blocks.
    pub(super) fn forget_idle(&self) {
        let (archive, group) = (&self.view.archive, &self.view.group);
        archive.forget_unused(|copy, id| {
            let name = archive
                .namespace_id(copy.namespace)
                .zip(id.cloned())
                .map(|(namespace, id)| SessionName { namespace, id });
            let table = group.stored();
            table.has_uid(copy.uid) || name.is_some_and(|name| table.get(&name).is_some())
        });
    }
}
