//! Gives each request a slot of the engine, and remembers what the slots contain.
//!
//! The remembered tokens choose a slot and avoid restores. Whose content a slot has is decided by the record in its lock file.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::folder::{Folder, LockFile, Record};

/// Time between two attempts to lock a slot that another gateway uses.
const POLL_EVERY: Duration = Duration::from_millis(10);
/// After this time, a request queues up in the engine without the lock, because the other gateway may hang.
const MAX_LOCK_WAIT: Duration = Duration::from_secs(30);
/// As in the engine, a slot is preferred if it has more than this fraction of the prompt.
const SIMILAR_FRACTION: usize = 10;

pub fn common_length(a: &[u32], b: &[u32]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// What a slot probably contains.
#[derive(Clone, Default)]
pub struct Content {
    pub tokens: Arc<[u32]>,
    /// How many of them were the prompt.
    pub prompt_tokens: usize,
    /// The engine has reported these tokens, and has been asked nothing since.
    pub is_exact: bool,
}

impl Content {
    /// The content of a slot to which a running request may add.
    pub fn at_least(tokens: Arc<[u32]>, prompt_tokens: usize) -> Self {
        Self { tokens, prompt_tokens, is_exact: false }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Running,
    /// It is idle as soon as the engine has written its file.
    Saving,
}

#[derive(Clone, Default)]
struct Slot {
    phase: Phase,
    record: Option<Record>,
    content: Content,
    used_at: Option<Instant>,
}

/// The slots of one process of the engine.
pub struct Table {
    folder: Folder,
    slots: Mutex<Vec<Slot>>,
    /// Requests get their slots in the order of their arrival.
    line: tokio::sync::Mutex<()>,
    released: Notify,
}

/// What a request needs of a slot.
pub struct Wish<'a> {
    pub owner: u128,
    pub prompt: &'a [u32],
    /// The slots share their cells, so the engine empties idle ones when it starts a request or needs room.
    pub is_unified: bool,
}

impl Table {
    pub fn new(folder: Folder, slots: usize) -> Arc<Self> {
        let slots = Mutex::new(vec![Slot::default(); slots]);
        Arc::new(Self { folder, slots, line: tokio::sync::Mutex::new(()), released: Notify::new() })
    }

    /// Waits for a slot, as the request would otherwise do in the engine.
    pub async fn reserve(self: &Arc<Self>, wish: &Wish<'_>) -> Reservation {
        let began = Instant::now();
        let _first = self.line.lock().await;
        loop {
            let released = self.released.notified();
            if let Some(reservation) = self.try_reserve(wish, began.elapsed() > MAX_LOCK_WAIT) {
                return reservation;
            }
            let _ = tokio::time::timeout(POLL_EVERY, released).await;
        }
    }

    fn try_reserve(self: &Arc<Self>, wish: &Wish<'_>, is_overdue: bool) -> Option<Reservation> {
        let mut slots = self.slots.lock();
        let shared = |slot: &Slot| {
            let is_own = slot.record.is_some_and(|record| record.owner == Some(wish.owner));
            let common = if is_own { common_length(&slot.content.tokens, wish.prompt) } else { 0 };
            if common * SIMILAR_FRACTION > wish.prompt.len() { common } else { 0 }
        };
        let free = slots.iter().enumerate().filter(|(_, slot)| slot.phase != Phase::Running);
        let mut ranked: Vec<_> = free.map(|(id, slot)| (Reverse(shared(slot)), slot.used_at, id)).collect();
        match wish.is_unified {
            // The slot that was used last is the one whose cells would be in the way.
            true => ranked.sort_by_key(|(shared, used_at, _)| (*shared, Reverse(*used_at))),
            false => ranked.sort(),
        }
        if wish.is_unified && slots.iter().any(|slot| slot.phase == Phase::Saving) {
            return None;
        }
        let mut taken = None;
        for (Reverse(shared), _, id) in ranked {
            match slots[id].phase {
                Phase::Saving if shared > 0 => return None,
                Phase::Saving => continue,
                _ => {}
            }
            match self.folder.lock_file(id).and_then(|file| Ok((file.try_lock()?, file))) {
                Ok((true, file)) => return Some(self.hand_out(&mut slots, id, wish, Access::Locked(file))),
                Ok((false, file)) => drop(taken.get_or_insert((id, file))),
                Err(error) => return Some(self.hand_out(&mut slots, id, wish, Access::Unusable(error))),
            }
        }
        let (id, file) = taken.filter(|_| is_overdue)?;
        Some(self.hand_out(&mut slots, id, wish, Access::Overdue(file)))
    }

    fn hand_out(self: &Arc<Self>, slots: &mut [Slot], id: usize, wish: &Wish<'_>, access: Access) -> Reservation {
        let slot = &mut slots[id];
        let record = match &access {
            Access::Locked(file) => file.read(),
            Access::Overdue(_) => Some(Record::new(None)),
            Access::Unusable(_) => slot.record,
        };
        let is_own = record.is_some_and(|record| record.owner == Some(wish.owner));
        if record != slot.record {
            slot.content = Content::default();
        }
        (slot.phase, slot.record, slot.used_at) = (Phase::Running, record, Some(Instant::now()));
        let content = if is_own { slot.content.clone() } else { Content::default() };
        if wish.is_unified {
            slots
                .iter_mut()
                .filter(|slot| slot.phase == Phase::Idle)
                .for_each(|slot| slot.content = Content::default());
        }
        Reservation { table: Arc::clone(self), id, owner: wish.owner, access, record, content }
    }

    /// For a request whose slot the engine chooses.
    pub fn forget(&self) {
        self.slots.lock().iter_mut().for_each(|slot| slot.content = Content::default());
    }
}

enum Access {
    Locked(LockFile),
    Overdue(LockFile),
    Unusable(std::io::Error),
}

/// The use of a slot by one request.
pub struct Reservation {
    table: Arc<Table>,
    pub id: usize,
    owner: u128,
    access: Access,
    record: Option<Record>,
    /// Empty unless the content is the tenant's own.
    pub content: Content,
}

impl Reservation {
    /// Whether the slot contains nothing but the tenant's own, unaltered KV cache.
    pub fn is_own(&self) -> bool {
        self.record.is_some_and(|record| record.owner == Some(self.owner))
    }

    /// Whether no gateway has used the slot yet.
    pub fn is_new(&self) -> bool {
        self.record.is_none()
    }

    /// Fails unless this request has had the slot to itself so far.
    pub fn check_exclusive(&self) -> Result<()> {
        let folder = self.table.folder.0.display();
        match &self.access {
            Access::Unusable(error) => {
                Err(anyhow::anyhow!("{error}")).context(format!("cannot lock a file in {folder}"))
            }
            Access::Overdue(_) => anyhow::bail!("other gateways have held all slots for more than {MAX_LOCK_WAIT:?}"),
            Access::Locked(file) => {
                ensure!(file.read() == self.record, "another gateway has used slot {}, or {folder} is full", self.id);
                Ok(())
            }
        }
    }

    /// Records that the slot has this content of the tenant.
    pub fn claim(&mut self, content: Content) {
        match &self.access {
            Access::Locked(file) if file.read() != self.record => self.disown(),
            Access::Overdue(_) => self.disown(),
            _ => self.write(Some(self.owner), content),
        }
    }

    /// Records that nobody may reuse what the slot contains.
    pub fn disown(&mut self) {
        self.write(None, Content::default());
    }

    fn write(&mut self, owner: Option<u128>, content: Content) {
        let record = Record::new(owner);
        if let Access::Locked(file) | Access::Overdue(file) = &self.access {
            // `check_exclusive` reports a failure.
            let _ = file.write(record);
        }
        (self.record, self.content) = (Some(record), content);
        let slot = &mut self.table.slots.lock()[self.id];
        (slot.record, slot.content) = (self.record, self.content.clone());
    }

    /// Tells the next request of this conversation that the slot is worth waiting for.
    pub fn begin_saving(&self) {
        self.table.slots.lock()[self.id].phase = Phase::Saving;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        // The lock ends first, or the next request would take it for another gateway's.
        self.access = Access::Unusable(std::io::ErrorKind::Other.into());
        self.table.slots.lock()[self.id].phase = Phase::Idle;
        self.table.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wish(owner: u128, prompt: &[u32]) -> Wish<'_> {
        Wish { owner, prompt, is_unified: false }
    }

    fn fill(table: &Arc<Table>, owner: u128, prompt: &[u32]) -> Reservation {
        let mut slot = table.try_reserve(&wish(owner, prompt), false).unwrap();
        slot.claim(Content::at_least(prompt.into(), prompt.len()));
        slot
    }

    #[test]
    fn a_conversation_returns_to_its_slot_and_waits_for_its_save() {
        let root = tempfile::tempdir().unwrap();
        let table = Table::new(Folder(root.path().to_owned()), 3);
        drop(fill(&table, 1, &[1, 2, 3]));
        let second = fill(&table, 1, &[7, 8, 9]);
        second.begin_saving();
        assert!(table.try_reserve(&wish(1, &[7, 8, 9, 10]), false).is_none());
        assert_eq!(table.try_reserve(&wish(2, &[7, 8, 9, 10]), false).unwrap().id, 2);
        drop(second);
        let slot = table.try_reserve(&wish(1, &[7, 8, 9, 10]), false).unwrap();
        assert_eq!((slot.id, &*slot.content.tokens), (1, &[7, 8, 9][..]));
    }

    #[test]
    fn a_gateway_notices_what_another_one_did_to_a_slot() {
        let root = tempfile::tempdir().unwrap();
        let [one, other] = [(); 2].map(|()| Table::new(Folder(root.path().to_owned()), 1));
        for (owner, is_own) in [(1, true), (2, false)] {
            drop(fill(&one, 1, &[1, 2, 3]));
            drop(fill(&other, owner, &[4]));
            let slot = one.try_reserve(&wish(1, &[1, 2, 3]), false).unwrap();
            assert_eq!((slot.is_own(), slot.content.tokens.len()), (is_own, 0));
        }
    }

    #[test]
    fn neither_gateway_trusts_a_slot_that_was_taken_without_its_lock() {
        let root = tempfile::tempdir().unwrap();
        let [one, other] = [(); 2].map(|()| Table::new(Folder(root.path().to_owned()), 1));
        let mut held = fill(&one, 1, &[1]);
        assert!(held.check_exclusive().is_ok() && other.try_reserve(&wish(1, &[1]), false).is_none());
        let mut taken = other.try_reserve(&wish(1, &[1]), true).unwrap();
        for slot in [&mut taken, &mut held] {
            slot.claim(Content::default());
            assert!(!slot.is_own());
        }
        assert!(taken.check_exclusive().is_err());
    }
}
