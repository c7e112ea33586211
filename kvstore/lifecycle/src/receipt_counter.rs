//! Detects idle sessions that have vanished from the archive.
//!
//! The cluster keeps no record of an idle session, so one whose objects were deleted by accident would look as if it
//! had never existed. Every session that leaves therefore gets a *receipt*, an empty object outside its folder. A
//! receipt without the session's objects identifies a lost session.
//!
//! If the receipts vanish too, for example under a bucket's lifecycle rule, only their number reveals the loss. The
//! raft log keeps a lower bound for that number, which grows after a receipt is written and shrinks before one is
//! deleted. This module counts the receipts, and compares the result with the bound.

use std::sync::Arc;

use kvkeep_archive::{Precaution, Receipt, Scope, Urgency};
use kvkeep_core::Result;
use serde::{Deserialize, Serialize};

use crate::log_records::{LostFolder, SingleRecord, update};
use crate::ownership::{OwnerRecord, Ownership};
use crate::ports::Ports;

/// Maximum number of listings in one round. The next one continues the count.
const MAX_PAGES: usize = 64;
/// Maximum number of folders that are recorded as lost. Further ones are found again once these are dealt with.
const MAX_LOST: usize = 65_536;

/// Numbers of folders with a receipt.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct ReceiptCounts {
    /// The term of ownership to which `added`, `removed` and `missing` belong. They do not carry over, because nobody
    /// knows what a former owner has deleted.
    claim: u64,
    added: u64,
    removed: u64,
    /// The number of receipts that were missing in two consecutive counts.
    missing: u64,
    missing_in_former_terms: u64,
}

impl SingleRecord for ReceiptCounts {
    const ID: &str = "receipts";
}

/// A count that has begun.
struct RunningCount {
    before: ReceiptCounts,
    /// The number of folders whose receipts were being deleted when the count began.
    removing: u64,
    /// Whoever has written a receipt before this time has added it to the counts, or never will.
    settled_ms: u64,
    after: Option<Scope>,
    folders: u64,
    settled: u64,
}

/// Counts the receipts in the archive, and records which idle sessions are lost.
pub struct ReceiptCounter {
    ports: Ports,
    ownership: Arc<Ownership>,
    /// The running count, and how many the last one has lacked.
    counting: tokio::sync::Mutex<(Option<RunningCount>, Option<u64>)>,
    updating: tokio::sync::Mutex<()>,
    /// Has a further reference for each folder that counts as removed, but may still have its receipt.
    removing: Arc<()>,
}

impl ReceiptCounter {
    pub(crate) fn new(ports: &Ports, ownership: &Arc<Ownership>) -> Arc<Self> {
        Arc::new(Self {
            ports: ports.clone(),
            ownership: Arc::clone(ownership),
            counting: Default::default(),
            updating: Default::default(),
            removing: Arc::default(),
        })
    }

    async fn update(&self, change: impl Fn(&mut ReceiptCounts) + Send + Sync) -> Result<ReceiptCounts> {
        let _turn = self.updating.lock().await;
        let in_this_term = |counts: &mut ReceiptCounts| {
            let claim = OwnerRecord::read(&self.ports).claim;
            let missing_in_former_terms = counts.missing + counts.missing_in_former_terms;
            if counts.claim != claim {
                *counts = ReceiptCounts { claim, missing_in_former_terms, ..Default::default() };
            }
            change(counts);
        };
        update(&self.ports, in_this_term).await
    }

    /// Counts folders that have got their first receipt since a moment, unless a count may have found them by now.
    pub(crate) async fn add(&self, folders: u64, since: std::time::Instant) -> Result<()> {
        let is_in_time = || self.ports.runtime().since(since) < self.ports.config().grace() / 2;
        self.update(|counts| counts.added += folders * u64::from(is_in_time())).await.map(drop)
    }

    /// Deletes sorted receipts. Their folders count as removed, and the next count adds those that have further ones.
    pub(crate) async fn remove(&self, receipts: &[Receipt]) -> Result<()> {
        let folders = receipts.chunk_by(|a, b| a.copy.scope() == b.copy.scope()).count() as u64;
        let _removing: Vec<_> = (0..folders).map(|_| Arc::clone(&self.removing)).collect();
        if folders > 0 {
            self.update(|counts| counts.removed += folders).await?;
        }
        self.ports.archive.marks.remove(receipts).await
    }

    /// Continues the count, and repeats it at once if its result is new.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn count(&self) -> Result<()> {
        let ports = &self.ports;
        let mut counting = self.counting.lock().await;
        let (running, lacked) = &mut *counting;
        for _ in (0..MAX_PAGES).filter(|_| self.ownership.is_owner() && !ports.runtime().omits(Precaution::Receipts)) {
            let settled_ms = self.ownership.storage_ms().unwrap_or(0).saturating_sub(ports.config().grace_ms());
            let count = match running {
                Some(count) => count,
                None => running.insert(RunningCount {
                    before: self.update(|_| ()).await?,
                    removing: Arc::strong_count(&self.removing) as u64 - 1,
                    settled_ms,
                    after: None,
                    folders: 0,
                    settled: 0,
                }),
            };
            let (receipts, has_more) =
                ports.archive.marks.certain_receipts(None, count.after, Urgency::Background).await?;
            for of_folder in receipts.chunk_by(|a, b| a.copy.scope() == b.copy.scope()) {
                let folder = of_folder[0].copy.scope();
                count.after = Some(folder);
                count.folders += 1;
                count.settled += u64::from(of_folder[0].stored_ms < count.settled_ms && !ports.has_tombstone(folder));
            }
            let Some(RunningCount { before, removing, folders, settled, .. }) = running.take_if(|_| !has_more) else {
                continue;
            };
            let lacks = |now: &ReceiptCounts| before.added.saturating_sub(now.removed + folders);
            let lacked_before = *lacked;
            let conclude = |now: &mut ReceiptCounts| {
                if now.claim == before.claim {
                    now.missing = lacks(now).min(lacked_before.unwrap_or(0).max(now.missing));
                    now.added = now.added.max(settled.saturating_sub(removing) + before.removed);
                }
            };
            let now = self.update(conclude).await?;
            *lacked = (now.claim == before.claim).then_some(lacks(&now));
            if *lacked == Some(now.missing) {
                break;
            }
        }
        Ok(())
    }

    /// Records whether the idle session of a folder cannot return.
    pub(crate) async fn set_lost(&self, folder: Scope, is_lost: bool) -> Result<()> {
        let has_room = !is_lost || LostFolder::all(&self.ports.log.table()).nth(MAX_LOST - 1).is_none();
        if has_room { LostFolder::set(&self.ports, folder, is_lost).await } else { Ok(()) }
    }

    /// Deletes the records of losses in the folder of a session or a namespace.
    pub(crate) async fn forget_lost(&self, within: Scope) -> Result<()> {
        let folders = match within.session {
            Some(_) => vec![within],
            None => LostFolder::all(&self.ports.log.table()).filter(|folder| folder.of_namespace() == within).collect(),
        };
        for folder in folders {
            LostFolder::set(&self.ports, folder, false).await?;
        }
        Ok(())
    }

    /// Returns the folders that are recorded as lost, and are not being deleted.
    pub fn lost_folders(&self) -> Vec<Scope> {
        let mut all: Vec<_> = LostFolder::all(&self.ports.log.table()).collect();
        all.retain(|folder| !self.ports.has_tombstone(*folder));
        all
    }

    /// Returns the number of sessions that have vanished with their receipts.
    pub fn vanished(&self) -> u64 {
        let counts = ReceiptCounts::read(&self.ports);
        counts.missing + counts.missing_in_former_terms
    }

    /// Returns the number of idle sessions that are known to be lost.
    pub fn lost(&self) -> u64 {
        self.lost_folders().len() as u64 + self.vanished()
    }

    /// Gives up the sessions that have vanished with their receipts.
    pub(crate) async fn accept(&self) -> Result<()> {
        let accept = |counts: &mut ReceiptCounts| {
            counts.removed += counts.missing;
            counts.missing = 0;
            counts.missing_in_former_terms = 0;
        };
        self.update(accept).await.map(drop)
    }
}
