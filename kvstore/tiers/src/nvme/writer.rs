//! The only thread that changes the index. All changes are queued here. So an entry cannot change between its read and its
//! update, and many changes share one batch and one log sync.

use std::collections::HashSet;
use std::sync::Arc;
use std::thread;

use kvkeep_core::error::{Error, ErrorKind, Result};
use kvkeep_core::ids::{Handle, PartId};
use kvkeep_core::part::Promise;
use kvkeep_core::types::Durability;
use tokio::sync::{mpsc, oneshot};

use super::config::SyncReason;
use super::device_entries::{self, DeviceRecord};
use super::entry::{IndexEntry, IndexKey, PartCopy, index_key};
use super::index::{IndexChange, IndexFamily};
use super::place::{Extent, Sequence};
use super::shared::NvmeShared;

/// Most requests in the queue. Further ones wait in their own futures.
const MAX_QUEUE: usize = 4096;
/// Most requests in one batch.
const MAX_GROUP: usize = 1024;
/// Number of sequences that are reserved at once, so that the mark is synced only once for this many puts.
pub(crate) const MARK_STEP: u64 = 1 << 20;

type IndexReply<T> = oneshot::Sender<Result<T>>;

/// Result of an insert.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndexInsert {
    /// The index has the new copy.
    Yes,
    /// Nothing was changed. The new copy would replace a durable one, so it must be flushed first.
    FlushFirst,
}

/// A change of the index.
pub(crate) enum IndexOp {
    Insert {
        entry: Box<IndexEntry>,
        durable: bool,
        done: IndexReply<IndexInsert>,
    },
    Free {
        copies: Vec<PartCopy>,
        done: IndexReply<u64>,
    },
    Evict {
        copies: Vec<PartCopy>,
        done: IndexReply<u64>,
    },
    Promise {
        copies: Vec<PartCopy>,
        promise: Promise,
        done: IndexReply<u64>,
    },
    Quarantine {
        copy: PartCopy,
        done: IndexReply<bool>,
    },
    Mark {
        need: Sequence,
        done: IndexReply<()>,
    },
    /// Makes everything before it durable. `clean` also records that all data is on the device.
    Sync {
        clean: bool,
        done: IndexReply<()>,
    },
}

/// The thread and its queue. Dropping this waits for the queued requests.
pub(crate) struct IndexWriter {
    queue: Option<mpsc::Sender<IndexOp>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl IndexWriter {
    pub fn start(shared: Arc<NvmeShared>) -> Result<Self> {
        let (queue, requests) = mpsc::channel(MAX_QUEUE);
        let thread = thread::Builder::new()
            .name("kvkeep-nvme-idx".into())
            .spawn(move || run(&shared, requests))
            .map_err(|e| Error::new(ErrorKind::Io, "cannot start the index thread").with("cause", e))?;
        Ok(Self { queue: Some(queue), thread: Some(thread) })
    }

    /// Queues a request and waits for its result. A queued request is executed even if the caller is cancelled.
    pub async fn ask<T>(&self, op: impl FnOnce(IndexReply<T>) -> IndexOp) -> Result<T> {
        let (done, answer) = oneshot::channel();
        let gone = || Error::new(ErrorKind::Unavailable, "the nvme store is closed");
        let queue = self.queue.as_ref().ok_or_else(gone)?;
        queue.send(op(done)).await.map_err(|_| gone())?;
        answer.await.map_err(|_| gone())?
    }
}

impl Drop for IndexWriter {
    fn drop(&mut self) {
        self.queue = None;
        // Wait for the thread, so that the index and the lock file are closed when the last handle of a store is dropped. It
        // can then be opened again.
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the index thread of an nvme store panicked");
        }
    }
}

fn run(shared: &NvmeShared, mut queue: mpsc::Receiver<IndexOp>) {
    // The last process may have crashed before a sync.
    let mut unsynced = UnsyncedChanges { evictions: true, lowered_durability: true };
    while let Some(op) = queue.blocking_recv() {
        let mut group = CommitGroup::new(shared, &mut unsynced);
        group.take(op);
        while group.ops < MAX_GROUP {
            match queue.try_recv() {
                Ok(op) => group.take(op),
                Err(_) => break,
            }
        }
        group.finish();
    }
}

/// What a power cut could undo, as far as later changes depend on it.
#[derive(Default)]
struct UnsyncedChanges {
    evictions: bool,
    lowered_durability: bool,
}

/// Requests that share a batch and a sync.
struct CommitGroup<'a> {
    shared: &'a NvmeShared,
    unsynced: &'a mut UnsyncedChanges,
    ops: usize,
    batch: Vec<IndexChange>,
    /// Keys that `batch` changes. Before one of them is read, the batch must be written.
    touched: HashSet<IndexKey>,
    /// Changes of the free list and the counts, to be made when the batch is written.
    written: Vec<Effect>,
    /// The same, to be made when the batch is synced.
    synced: Vec<Effect>,
    needs_sync: bool,
    /// Replies that wait for the write, and those that wait for the sync.
    on_write: Vec<GroupReply>,
    on_sync: Vec<GroupReply>,
}

type GroupReply = Box<dyn FnOnce(Result<()>)>;

enum Effect {
    Added(IndexEntry),
    Gone(IndexEntry),
    Release(Extent),
    Quarantine(Extent),
    Mark(Sequence),
}

impl<'a> CommitGroup<'a> {
    fn new(shared: &'a NvmeShared, unsynced: &'a mut UnsyncedChanges) -> Self {
        Self {
            shared,
            unsynced,
            ops: 0,
            batch: Vec::new(),
            touched: HashSet::new(),
            written: Vec::new(),
            synced: Vec::new(),
            needs_sync: false,
            on_write: Vec::new(),
            on_sync: Vec::new(),
        }
    }

    fn take(&mut self, op: IndexOp) {
        self.ops += 1;
        match op {
            IndexOp::Insert { entry, durable, done } => {
                let result = self.insert(*entry, durable);
                self.answer(result, done, durable);
            }
            IndexOp::Free { copies, done } => {
                if self.unsynced.evictions {
                    self.sync_for(SyncReason::EvictionSync);
                }
                let result = self.each(&copies, Self::free);
                self.answer(result, done, true);
            }
            IndexOp::Evict { copies, done } => {
                let result = self.each(&copies, Self::evict);
                self.answer(result, done, true);
            }
            IndexOp::Promise { copies, promise, done } => {
                let durable = promise.durability == Durability::Durable;
                if durable {
                    self.sync_for(SyncReason::PromiseSync);
                }
                let result = self.each(&copies, |group, entry| {
                    group.unsynced.lowered_durability |= !durable && entry.meta.durability == Durability::Durable;
                    group.put(&entry.promised(promise));
                });
                self.answer(result, done, durable);
            }
            IndexOp::Quarantine { copy, done } => {
                let result = self.each(&[copy], Self::quarantine).map(|n| n == 1);
                self.answer(result, done, false);
            }
            IndexOp::Mark { need, done } => {
                if need > self.shared.mark() {
                    let mark = Sequence(need.0 + MARK_STEP);
                    self.batch.push(DeviceRecord { mark, ..self.shared.opened }.to_change());
                    self.synced.push(Effect::Mark(mark));
                    self.sync_for(SyncReason::MarkSync);
                }
                self.answer(Ok(()), done, true);
            }
            IndexOp::Sync { clean, done } => {
                if clean {
                    // There are no more puts, so the mark need not be higher than the last used sequence.
                    let last = self.shared.last_sequence();
                    self.batch.push(DeviceRecord { mark: last, flushed: last, ..self.shared.opened }.to_change());
                }
                self.sync_for(SyncReason::AllSync);
                self.answer(Ok(()), done, true);
            }
        }
    }

    fn sync_for(&mut self, point: SyncReason) {
        self.needs_sync |= self.shared.config.skipped_sync != Some(point);
    }

    fn answer<T: 'static>(&mut self, result: Result<T>, done: IndexReply<T>, after_sync: bool) {
        match result {
            // Sending fails only if the caller was cancelled. Its request is executed all the same.
            Err(e) => drop(done.send(Err(e))),
            Ok(value) => {
                let answer: GroupReply = Box::new(move |result| drop(done.send(result.map(|()| value))));
                if after_sync { self.on_sync.push(answer) } else { self.on_write.push(answer) }
            }
        }
    }

    fn put(&mut self, entry: &IndexEntry) {
        let key = entry.index_key();
        self.touched.insert(key);
        self.batch.push(IndexChange::Put(IndexFamily, key.to_vec(), entry.encode()));
    }

    fn delete(&mut self, entry: &IndexEntry) {
        let key = entry.index_key();
        self.touched.insert(key);
        self.batch.push(IndexChange::Delete(IndexFamily, key.to_vec()));
    }

    /// The entry, including the changes so far. An entry that cannot be read counts as missing, because its extent was not
    /// claimed at the open.
    fn entry(&mut self, handle: Handle, id: PartId) -> Result<Option<IndexEntry>> {
        self.shared.check_writable()?;
        let key = index_key(handle, id);
        if self.touched.contains(&key) {
            self.write()?;
        }
        let value = self.shared.index.get(&key)?;
        Ok(value.and_then(|v| IndexEntry::decode(&key, &v).ok()))
    }

    /// Applies `change` to the copies that are at their expected place. Returns how many it has changed.
    fn each(&mut self, copies: &[PartCopy], mut change: impl FnMut(&mut Self, IndexEntry)) -> Result<u64> {
        let mut changed = 0;
        for copy in copies {
            if let Some(entry) = self.entry(copy.handle, copy.id)?.filter(|e| e.place == copy.place) {
                change(self, entry);
                changed += 1;
            }
        }
        Ok(changed)
    }

    fn insert(&mut self, mut entry: IndexEntry, durable: bool) -> Result<IndexInsert> {
        if let Some(old) = self.entry(entry.meta.handle, entry.meta.id)?
            && old.place != entry.place
        {
            if old.meta.durability == Durability::Durable && !durable {
                return Ok(IndexInsert::FlushFirst);
            }
            let promise = entry.meta.promise().join(old.meta.promise());
            entry = entry.promised(promise);
            // The removal of the old copy must be durable before its extent is reused.
            self.synced.push(Effect::Release(old.extent()));
            self.written.push(Effect::Gone(old));
            self.sync_for(SyncReason::SupersedeSync);
        }
        if durable {
            self.sync_for(SyncReason::PutSync);
        }
        self.put(&entry);
        self.written.push(Effect::Added(entry));
        Ok(IndexInsert::Yes)
    }

    fn free(&mut self, entry: IndexEntry) {
        self.release(entry);
        self.sync_for(SyncReason::FreeSync);
    }

    /// A power cut can bring the entry back after its extent was overwritten. That needs no sync as long as a read would take
    /// it for a write that the power cut has lost, rather than for damage.
    fn evict(&mut self, entry: IndexEntry) {
        if self.shared.is_known_flushed(&entry) || self.unsynced.lowered_durability {
            self.sync_for(SyncReason::FreeSync);
        }
        self.unsynced.evictions = true;
        self.release(entry);
    }

    fn release(&mut self, entry: IndexEntry) {
        self.delete(&entry);
        self.synced.push(Effect::Release(entry.extent()));
        self.written.push(Effect::Gone(entry));
    }

    fn quarantine(&mut self, entry: IndexEntry) {
        let extent = entry.extent();
        self.delete(&entry);
        self.batch.push(device_entries::quarantine(extent));
        self.written.push(Effect::Gone(entry));
        self.written.push(Effect::Quarantine(extent));
    }

    fn write(&mut self) -> Result<()> {
        self.shared.check_writable()?;
        self.touched.clear();
        if !self.batch.is_empty() {
            self.shared
                .index
                .write(&std::mem::take(&mut self.batch))
                .inspect_err(|e| self.shared.poison("index write", e))?;
        }
        self.apply(|group| &mut group.written);
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        if self.needs_sync {
            self.shared.index.sync().inspect_err(|e| self.shared.poison("index log sync", e))?;
            *self.unsynced = UnsyncedChanges::default();
        }
        self.apply(|group| &mut group.synced);
        Ok(())
    }

    fn apply(&mut self, effects: impl Fn(&mut Self) -> &mut Vec<Effect>) {
        let effects = std::mem::take(effects(self));
        let mut space = self.shared.space.lock();
        for effect in effects {
            match effect {
                Effect::Added(entry) => space.parts.add(&entry),
                Effect::Gone(entry) => space.parts.remove(&entry),
                Effect::Release(extent) => space.extents.release(extent),
                Effect::Quarantine(extent) => space.extents.quarantine(extent),
                Effect::Mark(mark) => self.shared.set_mark(mark),
            }
        }
    }

    fn finish(mut self) {
        let result = self.write();
        let answers = std::mem::take(&mut self.on_write);
        answers.into_iter().for_each(|answer| answer(result.clone()));
        let result = result.and_then(|()| self.sync());
        let answers = std::mem::take(&mut self.on_sync);
        answers.into_iter().for_each(|answer| answer(result.clone()));
    }
}
