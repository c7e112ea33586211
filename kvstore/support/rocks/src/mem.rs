//! [`MemStore`]: a store in memory that simulates power cuts, for tests and simulations.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use crate::error::{Error, Result};
use crate::store::{Store, StoreChange, Visit};

/// The next call that fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreFault {
    /// The next sync fails. Its data may be durable or not.
    Sync,
    /// The next write fails and changes nothing.
    Write,
    /// The next get or scan fails.
    Read,
}

type Tables<F> = BTreeMap<(F, Vec<u8>), Vec<u8>>;

/// A store that survives its user, as a disk survives a process.
#[derive(Debug)]
pub struct MemStore<F> {
    contents: Mutex<Contents<F>>,
    /// Wakes syncs that were held.
    free: Condvar,
}

#[derive(Debug)]
struct Contents<F> {
    durable: Tables<F>,
    /// Shared with scans, which continue to read the state at their start.
    current: Arc<Tables<F>>,
    /// Batches since the last sync, oldest first. There is no limit, because only tests use this store, and they sync.
    volatile: Vec<Vec<StoreChange<F>>>,
    syncs: u64,
    held: bool,
    fault: Option<StoreFault>,
}

impl<F: Copy + Ord> Default for MemStore<F> {
    fn default() -> Self {
        let (durable, current, volatile) = (Tables::new(), Arc::default(), Vec::new());
        let contents = Contents { durable, current, volatile, syncs: 0, held: false, fault: None };
        Self { contents: Mutex::new(contents), free: Condvar::new() }
    }
}

impl<F: Copy + Ord> MemStore<F> {
    /// An empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power cut: of the batches since the last sync, only the first `kept` remain.
    pub fn cut(&self, kept: usize) {
        let mut s = self.contents.lock();
        for batch in std::mem::take(&mut s.volatile).iter().take(kept) {
            apply(&mut s.durable, batch);
        }
        s.current = Arc::new(s.durable.clone());
    }

    /// Number of batches since the last sync.
    pub fn unsynced(&self) -> usize {
        self.contents.lock().volatile.len()
    }

    /// Makes the next call of this kind fail.
    pub fn fail_next(&self, fault: StoreFault) {
        self.contents.lock().fault = Some(fault);
    }

    /// Sets whether syncs wait from now on, as on a slow device.
    pub fn hold_syncs(&self, hold: bool) {
        self.contents.lock().held = hold;
        self.free.notify_all();
    }

    /// Number of syncs.
    pub fn syncs(&self) -> u64 {
        self.contents.lock().syncs
    }

    /// Changes the store without its user, as a flipped bit or a bug would.
    pub fn tamper(&self, change: StoreChange<F>) {
        let mut s = self.contents.lock();
        apply(&mut s.durable, std::slice::from_ref(&change));
        apply(Arc::make_mut(&mut s.current), &[change]);
    }
}

impl<F> Contents<F> {
    fn take_fault(&mut self, fault: StoreFault) -> Result<()> {
        match self.fault.take_if(|f| *f == fault) {
            Some(_) => Err(Error::io("work", &io::Error::other("a fault injected by a test"))),
            None => Ok(()),
        }
    }
}

fn apply<F: Copy + Ord>(map: &mut Tables<F>, batch: &[StoreChange<F>]) {
    for change in batch {
        match change {
            StoreChange::Put(family, key, value) => drop(map.insert((*family, key.clone()), value.clone())),
            StoreChange::Delete(family, key) => drop(map.remove(&(*family, key.clone()))),
            StoreChange::DeleteRange(family, from, to) => {
                map.retain(|(f, key), _| f != family || key < from || key >= to)
            }
        }
    }
}

impl<F: Copy + Ord + Send + Sync> Store<F> for MemStore<F> {
    fn get(&self, family: F, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let mut s = self.contents.lock();
        s.take_fault(StoreFault::Read)?;
        Ok(s.current.get(&(family, key.to_vec())).cloned())
    }

    fn write(&self, changes: &[StoreChange<F>]) -> Result<()> {
        let mut s = self.contents.lock();
        s.take_fault(StoreFault::Write)?;
        apply(Arc::make_mut(&mut s.current), changes);
        s.volatile.push(changes.to_vec());
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let mut s = self.contents.lock();
        self.free.wait_while(&mut s, |s| s.held);
        s.take_fault(StoreFault::Sync)?;
        s.syncs += 1;
        for batch in std::mem::take(&mut s.volatile) {
            apply(&mut s.durable, &batch);
        }
        Ok(())
    }

    fn scan(&self, family: F, from: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        let mut s = self.contents.lock();
        s.take_fault(StoreFault::Read)?;
        let current = Arc::clone(&s.current);
        drop(s);
        for ((_, key), value) in current.range((family, from.to_vec())..).take_while(|((f, _), _)| *f == family) {
            if visit(key, value) == ControlFlow::Break(()) {
                break;
            }
        }
        Ok(())
    }
}
