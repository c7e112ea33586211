//! Reserves each of the engine's slots for one request at a time.
//!
//! Restoring, generating and saving are separate calls to the engine, between which no other request may change the
//! slot. The table excludes the requests of this gateway, and lock files exclude other gateways. It also keeps what was
//! last seen in each slot.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedMutexGuard};

use super::slot_content::{Content, OccupiedCells};
use super::slot_dir::{Folder, LockFile, Record};

/// Time between two attempts to lock a slot that another gateway uses.
const POLL_EVERY: Duration = Duration::from_millis(10);
/// After this time, a request queues up in the engine without the lock, because the other gateway may hang.
const MAX_LOCK_WAIT: Duration = Duration::from_secs(30);
/// The engine saves the slot of a cancelled request only when it has noticed the cancellation.
const MAX_SAVE_WAIT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Running,
    /// The slot is idle as soon as the engine has written its file, for which requests wait until this time.
    Saving(Instant),
}

/// What the gateway knows of a slot.
#[derive(Clone, Default)]
pub struct SlotInfo {
    pub record: Option<Record>,
    pub content: Content,
    /// The engine has shown the content, and no gateway has changed it since.
    pub is_confirmed: bool,
    /// The engine's number of the slot's last request.
    pub task: Option<u64>,
    pub used_at: Option<Instant>,
}

/// The slots of one process of the engine.
pub struct SlotTable {
    folder: Folder,
    slots: Mutex<Vec<(Phase, SlotInfo)>>,
    /// Requests choose their slots in the order of their arrival.
    line: Arc<tokio::sync::Mutex<()>>,
    released: Notify,
    has_several_owners: AtomicBool,
}

impl SlotTable {
    pub fn new(folder: Folder, slots: usize) -> Arc<Self> {
        let slots = Mutex::new(vec![Default::default(); slots]);
        Arc::new(Self {
            folder,
            slots,
            line: Arc::default(),
            released: Notify::default(),
            has_several_owners: AtomicBool::default(),
        })
    }

    /// Waits for a slot, as the request would otherwise do in the engine, and returns all idle ones. The next request waits for the guard.
    pub async fn reserve(self: &Arc<Self>, owner: u128) -> (OwnedMutexGuard<()>, Vec<Reservation>) {
        let began = Instant::now();
        let first = Arc::clone(&self.line).lock_owned().await;
        loop {
            self.saves_written().await;
            let released = self.released.notified();
            let idle = self.try_reserve(owner, began.elapsed() > MAX_LOCK_WAIT);
            if !idle.is_empty() {
                return (first, idle);
            }
            let _ = tokio::time::timeout(POLL_EVERY, released).await;
        }
    }

    /// Waits until the engine has written the slots of all requests that have ended.
    pub async fn saves_written(&self) {
        loop {
            let released = self.released.notified();
            let deadline = |(phase, _): &(Phase, _)| if let Phase::Saving(at) = phase { Some(*at) } else { None };
            let Some(last) = self.slots.lock().iter().filter_map(deadline).max() else { return };
            if tokio::time::timeout_at(last.into(), released).await.is_err() {
                return;
            }
        }
    }

    /// Returns the slots that are idle at this moment.
    pub fn try_reserve(self: &Arc<Self>, owner: u128, is_overdue: bool) -> Vec<Reservation> {
        let mut slots = self.slots.lock();
        let mut idle = Vec::new();
        let mut taken = None;
        for id in (0..slots.len()).filter(|id| slots[*id].0 == Phase::Idle) {
            match self.folder.lock_file(id).and_then(|file| Ok((file.try_lock()?, file))) {
                Ok((true, file)) => idle.push((id, Access::Locked(file))),
                Ok((false, file)) => taken = Some((id, Access::Overdue(file))),
                Err(error) => idle.push((id, Access::Unusable(error))),
            }
        }
        idle.extend(taken.filter(|_| is_overdue && idle.is_empty()));
        let hand_out = |(id, access): (usize, Access)| {
            let (_, mut known) = std::mem::replace(&mut slots[id], (Phase::Running, SlotInfo::default()));
            let record = match &access {
                Access::Locked(file) => file.read(),
                Access::Overdue(_) => Some(Record::new(None, &Content::default())),
                Access::Unusable(_) => known.record,
            };
            if record != known.record {
                known = SlotInfo { record, ..SlotInfo::default() };
            }
            if record.and_then(|record| record.owner).is_some_and(|other| other != owner) {
                self.note_several_owners();
            }
            Reservation { table: Arc::clone(self), id, owner, access, known, occupied_cells: OccupiedCells::default() }
        };
        idle.into_iter().map(hand_out).collect()
    }

    pub fn note_several_owners(&self) {
        self.has_several_owners.store(true, Ordering::Relaxed);
    }

    /// Gateways without tokens are separate tenants too, if their credentials differ.
    pub fn has_several_owners(&self) -> bool {
        self.has_several_owners.load(Ordering::Relaxed)
    }
}

enum Access {
    Locked(LockFile),
    Overdue(LockFile),
    Unusable(std::io::Error),
}

/// The use of a slot by one request.
pub struct Reservation {
    table: Arc<SlotTable>,
    pub id: usize,
    pub owner: u128,
    access: Access,
    pub known: SlotInfo,
    pub occupied_cells: OccupiedCells,
}

impl Reservation {
    /// Whether the tenant may reuse what the slot contains.
    pub fn is_own(&self) -> bool {
        self.known.record.is_some_and(|record| record.owner == Some(self.owner))
    }

    /// Fails unless this request has had the slot to itself so far.
    pub fn check_exclusive(&self) -> Result<()> {
        match &self.access {
            Access::Unusable(error) => Err(anyhow::anyhow!("{error}")).context("cannot lock a file in --slot-dir"),
            Access::Overdue(_) => anyhow::bail!("other gateways have held all slots for more than {MAX_LOCK_WAIT:?}"),
            Access::Locked(file) => {
                let is_unchanged = file.read() == self.known.record;
                ensure!(is_unchanged, "another gateway has used slot {}, or --slot-dir is full", self.id);
                Ok(())
            }
        }
    }

    /// Records that the slot has this content of the tenant.
    pub fn claim(&mut self, content: Content) {
        self.assign(Some(self.owner), content);
    }

    /// Records that nobody may reuse what the slot contains.
    pub fn disown(&mut self) {
        self.assign(None, Content::default());
    }

    pub fn assign(&mut self, owner: Option<u128>, content: Content) {
        let is_exclusive = matches!(self.access, Access::Unusable(_)) || self.check_exclusive().is_ok();
        let record = Record::new(owner.filter(|_| is_exclusive), &content);
        if let Access::Locked(file) | Access::Overdue(file) = &self.access {
            // `check_exclusive` reports a failure.
            let _ = file.write(record);
        }
        self.known.record = Some(record);
        self.known.content = content;
        self.known.is_confirmed = false;
    }

    /// Tells the next request whether the slot is worth waiting for.
    pub fn set_saving(&self, is_saving: bool) {
        self.table.slots.lock()[self.id].0 =
            if is_saving { Phase::Saving(Instant::now() + MAX_SAVE_WAIT) } else { Phase::Running };
        self.table.released.notify_waiters();
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        // The lock ends first, or the next request would take it for another gateway's.
        self.access = Access::Unusable(std::io::ErrorKind::Other.into());
        self.table.slots.lock()[self.id] = (Phase::Idle, std::mem::take(&mut self.known));
        self.table.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn table(root: &tempfile::TempDir, slots: usize) -> Arc<SlotTable> {
        SlotTable::new(Folder::new(Some(root.path().to_owned())), slots)
    }

    fn fill(table: &Arc<SlotTable>, owner: u128, prompt: &[u32]) -> Reservation {
        let mut slot = table.try_reserve(owner, false).remove(0);
        slot.claim(Content { tokens: prompt.into(), ..Content::default() });
        slot
    }

    #[tokio::test]
    async fn a_request_waits_for_a_slot_that_is_being_saved() {
        let root = tempfile::tempdir().unwrap();
        let table = table(&root, 3);
        let first = fill(&table, 1, &[7, 8, 9]);
        assert_eq!(table.reserve(1).now_or_never().unwrap().1.len(), 2);
        first.set_saving(true);
        assert!(table.reserve(1).now_or_never().is_none());
        drop(first);
        assert_eq!(*table.reserve(1).now_or_never().unwrap().1[0].known.content.tokens, [7, 8, 9]);
    }

    #[test]
    fn a_gateway_notices_what_another_one_did_to_a_slot() {
        let root = tempfile::tempdir().unwrap();
        let [one, other] = [(); 2].map(|()| table(&root, 1));
        for (owner, is_own) in [(1, true), (2, false)] {
            drop(fill(&one, 1, &[1, 2, 3]));
            drop(fill(&other, owner, &[4]));
            let slot = one.try_reserve(1, false).remove(0);
            assert_eq!((slot.is_own(), slot.known.content.length(), one.has_several_owners()), (is_own, 0, !is_own));
        }
    }

    #[test]
    fn neither_gateway_trusts_a_slot_that_was_taken_without_its_lock() {
        let root = tempfile::tempdir().unwrap();
        let [one, other] = [(); 2].map(|()| table(&root, 1));
        let mut held = fill(&one, 1, &[1]);
        assert!(held.check_exclusive().is_ok() && other.try_reserve(1, false).is_empty());
        let mut taken = other.try_reserve(1, true).remove(0);
        for slot in [&mut taken, &mut held] {
            slot.claim(Content::default());
            assert!(!slot.is_own());
        }
        assert!(taken.check_exclusive().is_err());
    }
}
