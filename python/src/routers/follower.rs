//! The thread that follows the server's events.
//!
//! A block is announced once the server reports it as stored and its token ids are known: from a finished request, or
//! from a stored segment. It is withdrawn when the server reports its removal or is lost, or the engine cannot load it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::sleep;
use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::engine::NextEvents;
use kvkeep_client::{Call, Engine};

use super::backlog::Backlog;
use super::interruption::Interruption;
use super::ledger::Ledger;
use super::segment_store::SegmentStore;
use crate::locks::lock;

const SEGMENTS_PER_READ: usize = 64;
const POLL: Duration = Duration::from_millis(50);
const RETRY: Duration = Duration::from_millis(500);

/// What Python passes to the thread.
#[derive(Default)]
pub(super) struct Inbox {
    pub(super) arrived: Mutex<Backlog>,
    pub(super) can_load: AtomicBool,
    pub(super) must_repeat: AtomicBool,
    pub(super) is_closed: AtomicBool,
}

pub(super) struct Follower {
    blocks: Weak<Engine>,
    store: SegmentStore,
    ledger: Ledger,
    inbox: Arc<Inbox>,
    waiting: Backlog,
}

impl Follower {
    pub(super) fn new(blocks: Weak<Engine>, store: SegmentStore, ledger: Ledger, inbox: Arc<Inbox>) -> Self {
        Self { blocks, store, ledger, inbox, waiting: Backlog::default() }
    }

    pub(super) fn run(mut self) {
        while !self.inbox.is_closed.load(Ordering::Relaxed) {
            let mut outcome = Ok(());
            while outcome.is_ok() && self.can_load() {
                outcome = self.follow();
                self.ledger.forget();
            }
            if let Err(Interruption::Refused(error)) = &outcome
                && self.can_load()
            {
                self.ledger.outbox.warn(format!("routers learn of no stored blocks: {}", error.message()));
            }
            self.ledger.withdraw_former();
            sleep(if outcome.is_ok() { POLL } else { RETRY });
        }
    }

    fn can_load(&self) -> bool {
        self.inbox.can_load.load(Ordering::Relaxed) && !self.inbox.is_closed.load(Ordering::Relaxed)
    }

    /// Announces all stored blocks and then the changes, until that has to begin again or the engine cannot load.
    fn follow(&mut self) -> Result<(), Interruption> {
        self.inbox.must_repeat.store(false, Ordering::Relaxed);
        // In this order, the snapshot contains the blocks of every listed segment, unless they were removed.
        let mut unread = self.store.keys()?.into_iter();
        let events = self.blocks.upgrade().ok_or(Interruption::Lost)?.watch_events(false, true, 0, &Call::default())?;
        let mut has_snapshot = false;
        while self.can_load() {
            let has_unread = !unread.as_slice().is_empty();
            match events.next_batch(if has_snapshot && has_unread { Duration::ZERO } else { POLL })? {
                NextEvents::Batch(batch) if batch.gap => break,
                NextEvents::Batch(batch) => {
                    has_snapshot |= batch.snapshot_end;
                    self.store.remove(self.ledger.apply(batch.events))?;
                }
                NextEvents::Nothing => {}
                NextEvents::End => return Err(Interruption::Lost),
            }
            if has_snapshot && has_unread {
                self.repeat(unread.by_ref().take(SEGMENTS_PER_READ))?;
            } else if has_snapshot {
                self.ledger.withdraw_former();
                let arrived = std::mem::take(&mut *lock(&self.inbox.arrived));
                self.waiting.append(arrived);
                self.waiting.describe(&mut self.ledger, &self.store)?;
                if self.inbox.must_repeat.load(Ordering::Relaxed) {
                    break;
                }
            }
            self.ledger.outbox.flush();
        }
        Ok(())
    }

    /// Announces stored segments, and removes those that have outlived their blocks.
    fn repeat(&mut self, keys: impl Iterator<Item = Bytes>) -> Result<(), Interruption> {
        let (current, orphaned) = keys.partition(|key| self.ledger.is_stored(key));
        if !self.ledger.is_full() {
            self.store.remove(orphaned)?;
        }
        self.store.read(current)?.iter().for_each(|segment| self.ledger.announce(segment));
        Ok(())
    }
}
