//! Removes the objects of deleted sessions and namespaces from the archive.
//!
//! The absence of a session is no reason to delete its copy, because a new cluster has no sessions at all. A deletion
//! is therefore recorded explicitly, as a [`Tombstone`] in the raft log and as empty marker objects in the archive.
//!
//! An upload that began before the deletion can still arrive after it. The leader therefore deletes the folder at once,
//! and again after a grace time in which all such uploads have ended. Only then does it drop the tombstone. A cluster
//! that takes over trusts only the marks in the archive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{try_join, try_join_all};
use futures_util::{StreamExt as _, stream};
use kvkeep_archive::{CopyId, DeletionMark, NameHash, ObjectName, Reminder, RemovalMark, Scope, Urgency};
use kvkeep_core::session::{SessionCommand, SessionName};
use kvkeep_core::{Digest, Handle, Result};
use parking_lot::Mutex;

use crate::folder_gc::{MAX_VISITS, all_of, background_visits};
use crate::log_records::{SingleRecord as _, Tombstone, TombstoneCause};
use crate::ownership::{OwnerRecord, Ownership};
use crate::ports::Ports;
use crate::receipt_counter::ReceiptCounter;

/// Maximum number of objects with prefixes that wait for their deletion.
const MAX_REMOVED: usize = 65_536;

#[derive(Clone, Copy, Default)]
struct SweepProgress {
    is_marked: bool,
    /// When this node first found the folder empty.
    emptied: Option<Instant>,
}

/// Deletes the folders that have a tombstone, and finally the tombstones themselves.
pub struct TombstoneGc {
    ports: Ports,
    ownership: Arc<Ownership>,
    receipt_counter: Arc<ReceiptCounter>,
    started_ms: u64,
    progress: Mutex<BTreeMap<SessionName, SweepProgress>>,
    /// Objects with prefixes of which a client has removed a block.
    removed: Mutex<Vec<ObjectName>>,
    /// Held while the tombstones are passed to the archive, so that an older list never replaces a newer one.
    following: Mutex<()>,
}

impl TombstoneGc {
    pub(crate) fn new(ports: &Ports, ownership: &Arc<Ownership>, receipt_counter: &Arc<ReceiptCounter>) -> Arc<Self> {
        let (progress, removed, following) = Default::default();
        let ownership = Arc::clone(ownership);
        let receipt_counter = Arc::clone(receipt_counter);
        let started_ms = ports.host.steady_ms();
        Arc::new(Self { ports: ports.clone(), ownership, receipt_counter, started_ms, progress, removed, following })
    }

    /// Passes the namespaces and the tombstones of the cluster to the archive, and returns the latter.
    pub(crate) async fn follow_cluster(self: &Arc<Self>) -> Result<Vec<Tombstone>> {
        let tombstone_gc = Arc::clone(self);
        let follow = move || {
            let ports = &tombstone_gc.ports;
            let _turn = tombstone_gc.following.lock();
            let tombstones = Tombstone::all(ports, None);
            ports.archive.set_deleted(tombstones.iter().map(|tombstone| tombstone.folder).collect());
            ports.follow_namespaces();
            tombstone_gc
                .progress
                .lock()
                .retain(|name, _| tombstones.binary_search_by_key(&name, |tombstone| &tombstone.name).is_ok());
            tombstones
        };
        self.ports.runtime().blocking(follow).await
    }

    fn progress(&self, tombstone: &Tombstone) -> SweepProgress {
        self.progress.lock().get(&tombstone.name).copied().unwrap_or_default()
    }

    /// Returns the number of tombstones whose folder the leader may not have deleted yet. Other nodes count all. Blocks
    /// the calling thread.
    pub(crate) fn pending(&self) -> u64 {
        Tombstone::all(&self.ports, None).iter().filter(|tombstone| self.progress(tombstone).emptied.is_none()).count()
            as u64
    }

    /// Deletes the archived prefixes with these blocks, because a client removes them. Archived sessions keep their blocks.
    pub fn remove_prefixes(&self, handle: Handle, digests: &[Digest]) {
        for digest in digests {
            let objects: Vec<_> =
                self.ports.archive.block_index().find(handle, digest).map(|block| block.object.name).collect();
            for name in objects.into_iter().filter(|name| name.copy.is_prefixes()) {
                self.ports.archive.forget(&name);
                let mut removed = self.removed.lock();
                if removed.len() < MAX_REMOVED {
                    removed.push(name);
                }
            }
        }
    }

    /// Writes the marks for the tombstones of a folder before a deletion is acknowledged, unless the archive is slow to answer.
    pub(crate) async fn mark_at_once(&self, folder: Scope) {
        let tombstones = Tombstone::all(&self.ports, Some(folder));
        let marking = async {
            self.ownership.check().await?;
            try_join_all(tombstones.iter().map(|tombstone| self.mark(tombstone, Urgency::Client))).await
        };
        self.ports.runtime().timeout(self.ports.config().get_timeout(), Box::pin(marking)).await;
    }

    /// Returns the reminder by which another cluster would finish a deletion. Those for namespaces come before all others.
    fn reminder(&self, &Tombstone { folder, created_ms, .. }: &Tombstone) -> Reminder {
        Reminder { due_ms: folder.session.map_or(0, |_| created_ms + 2 * self.ports.config().grace_ms()), folder }
    }

    async fn mark(&self, tombstone: &Tombstone, urgency: Urgency) -> Result<()> {
        let marks = &self.ports.archive.marks;
        let Scope { namespace, session } = tombstone.folder;
        let Some(TombstoneCause::Deleted(uids)) =
            tombstone.cause.as_ref().filter(|_| !self.progress(tombstone).is_marked)
        else {
            return Ok(());
        };
        let deletions =
            try_join_all(uids.iter().map(|uid| marks.add_for(urgency, DeletionMark(tombstone.folder.copy(*uid)))));
        try_join(marks.add_for(urgency, self.reminder(tombstone)), deletions).await?;
        if session.is_none() {
            // Only a takeover finds this mark, so every backup without the tombstone must lead to one.
            self.ownership.note_tombstone(tombstone.folder);
            self.ownership.check_upload(tombstone.folder).await?;
            let OwnerRecord { cluster, term, .. } = OwnerRecord::read(&self.ports);
            marks
                .add_for(
                    urgency,
                    RemovalMark { namespace, cluster, term, removed_ms: tombstone.created_ms, is_done: false },
                )
                .await?;
        }
        self.progress.lock().entry(tombstone.name.clone()).or_default().is_marked = true;
        Ok(())
    }

    pub(crate) async fn round(self: &Arc<Self>) -> Result<()> {
        let ports = &self.ports;
        let removed = self.removed.lock().clone();
        if ports.log.leads() && self.ownership.can_finish_takeover() {
            ports.log.barrier().await?;
            return self.take_over(self.follow_cluster().await?).await;
        }
        if !self.ownership.role().is_some_and(|role| role.writes()) {
            return Ok(());
        }
        let prefixes = ports.archive.delete(&removed).await.map(|()| drop(self.removed.lock().drain(..removed.len())));
        let tombstones = if ports.log.leads() { self.follow_cluster().await? } else { Vec::new() };
        all_of(
            stream::iter(tombstones)
                .map(|tombstone| self.sweep(tombstone))
                .buffer_unordered(background_visits(ports))
                .boxed(),
        )
        .await
        .and(prefixes)
    }

    /// Replaces the tombstones by the deletions that the archive has recorded. Their folders may have been used again.
    async fn take_over(&self, tombstones: Vec<Tombstone>) -> Result<()> {
        let ports = &self.ports;
        let marks = &self.ports.archive.marks;
        let end = |tombstone: Tombstone| async move {
            match tombstone.folder.session {
                Some(_) => self.mark(&tombstone, Urgency::Background).await?,
                None => {
                    tracing::warn!(folder = %tombstone.folder, "the removal of a namespace continues only if the archive has recorded it")
                }
            }
            self.receipt_counter.forget_lost(tombstone.folder).await?;
            ports.log.change(SessionCommand::Delete { name: tombstone.name }).await.map(drop)
        };
        all_of(stream::iter(tombstones).map(end).buffer_unordered(MAX_VISITS).boxed()).await?;
        let mut after = None;
        loop {
            let (first, second) = try_join(marks.reminders(after), marks.reminders(after)).await?;
            let folders: BTreeSet<_> = first
                .iter()
                .chain(&second)
                .map(|one| one.folder)
                .filter(|folder| folder.session == Some(NameHash::PREFIXES))
                .collect();
            let Some(last) = folders.last() else { return self.ownership.finish_takeover().await };
            after = Some(Reminder { due_ms: 0, folder: *last });
            for folder in folders {
                if marks.removals(folder.namespace, Urgency::Background).await?.iter().any(|mark| !mark.is_done) {
                    ports.add_tombstone(folder.of_namespace(), &TombstoneCause::Ended).await?;
                }
            }
        }
    }

    async fn sweep(&self, tombstone: Tombstone) -> Result<()> {
        let ports = &self.ports;
        let Ports { archive, log, .. } = &self.ports;
        let folder = tombstone.folder;
        let emptied = self.progress(&tombstone).emptied;
        // A former leader or owner must not delete a folder that is in use again.
        let is_wanted = || async {
            self.ownership.check().await?;
            Ok(ports.current(&tombstone.name).await?.is_some())
        };
        if emptied.is_some_and(|at| ports.runtime().since(at) < ports.config().grace()) || !is_wanted().await? {
            return Ok(());
        }
        let end = || log.change(SessionCommand::Delete { name: tombstone.name.clone() });
        if self.is_outdated(&tombstone).await? {
            return end().await.map(drop);
        }
        self.mark(&tombstone, Urgency::Background).await?;
        let mark_others = |copies: BTreeSet<CopyId>| async {
            let is_wanted: Result<bool> = is_wanted().await;
            if let (Some(TombstoneCause::Deleted(uids)), Some(_), Ok(true)) =
                (&tombstone.cause, folder.session, &is_wanted)
            {
                let others =
                    copies.into_iter().filter(|copy| !uids.contains(&copy.uid) && !log.table().has_uid(copy.uid));
                try_join_all(others.map(|copy| archive.marks.add(DeletionMark(copy)))).await?;
            }
            is_wanted
        };
        // The receipts go first, or an interruption would look like a loss.
        let (receipts, has_more) = archive.marks.certain_receipts(Some(folder), None, Urgency::Background).await?;
        if !receipts.is_empty() && mark_others(receipts.iter().map(|receipt| receipt.copy).collect()).await? {
            self.receipt_counter.remove(&receipts).await?;
        }
        if !archive.delete_folder(folder, mark_others).await? || has_more {
            return Ok(());
        }
        if emptied.is_none() {
            self.progress.lock().entry(tombstone.name.clone()).or_default().emptied = Some(ports.runtime().now());
            return Ok(());
        }
        let removals = if folder.session.is_none() {
            archive.marks.removals(folder.namespace, Urgency::Background).await?
        } else {
            Vec::new()
        };
        try_join_all(
            removals
                .into_iter()
                .filter(|mark| !mark.is_done)
                .map(|mark| archive.marks.add(RemovalMark { is_done: true, ..mark })),
        )
        .await?;
        archive.marks.remove(&[self.reminder(&tombstone)]).await?;
        self.receipt_counter.forget_lost(folder).await?;
        end().await.map(|_| self.ownership.note_tombstone(folder))
    }

    /// Returns whether a tombstone comes from a backup of an older release, and its deletion had ended in the time that the cluster has
    /// lost. No node writes to a folder during the grace time, so objects from after it belong to a later session with the same name.
    async fn is_outdated(&self, tombstone: &Tombstone) -> Result<bool> {
        let later = tombstone.created_ms + self.ports.config().grace_ms() / 2..self.started_ms;
        Ok(tombstone.cause.is_none()
            && !later.is_empty()
            && self.ports.archive.oldest_ms(tombstone.folder).await?.is_some_and(|ms| later.contains(&ms)))
    }
}
