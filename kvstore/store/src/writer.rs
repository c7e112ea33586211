//! The put behind some reservations. Its parts arrive one after the other, so progress on any of them counts for all.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvkeep_core::{InstanceId, Instant, RequestId};

use super::{BlockStore, Caller, SLICE_KEYS};

/// Names the reservations of one reserve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriterId(pub(super) u64);

/// When a put gets the answer `in_progress` for a part that another put is writing. Otherwise the first commit wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GivesWay {
    /// While the other put makes progress.
    #[default]
    Always,
    /// The same, but only if this put cannot reserve any more.
    WithoutRoom,
    /// It must keep the part.
    Never,
}

/// How a put treats other puts of the same parts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rivalry {
    /// Whether it leaves a part to a put that is writing it.
    pub gives_way: GivesWay,
    /// Its client may miss the answer and reserve again, with the same instance and request id.
    pub is_replaceable: bool,
}

/// What the reservations of one reserve share.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) id: WriterId,
    pub(super) caller: Caller,
    /// The inference request; empty: unknown.
    pub(super) request: RequestId,
    pub(super) rivalry: Rivalry,
    /// The tenant's quota of DRAM, if it has one.
    pub(super) quota: Option<u64>,
    /// The time of the last progress, or the maximum while the client waits for the server.
    progress: AtomicU64,
}

impl Writer {
    /// A new writer waits for the answer to its reserve.
    pub(super) fn new(caller: Caller, request: RequestId, rivalry: Rivalry, quota: Option<u64>) -> Self {
        Self { id: WriterId(rand::random()), caller, request, rivalry, quota, progress: AtomicU64::new(u64::MAX) }
    }

    /// Notes that the client has sent bytes or received an answer.
    pub(super) fn note_progress(&self, now: Instant) {
        self.progress.store(now.0, Ordering::Relaxed);
    }

    /// Notes that the client waits for the server, which is no stall however long it takes.
    pub(super) fn note_waiting(&self) {
        self.progress.store(u64::MAX, Ordering::Relaxed);
    }

    pub(super) fn last_progress(&self, now: Instant) -> Instant {
        now.min(Instant(self.progress.load(Ordering::Relaxed)))
    }
}

/// Abandons the reservations of an instance, or only those of one of its writers. Returns how many there were.
pub fn abandon_all(store: &BlockStore, instance: InstanceId, only: Option<WriterId>) -> usize {
    let mut count = 0;
    while let ended @ 1.. = store.reservations.lock().end_instance(instance, only, SLICE_KEYS) {
        count += ended;
    }
    if count > 0 {
        store.counters.reservations_abandoned.add(count as u64);
        store.storage.slot_freed.notify_waiters();
    }
    count
}

/// Abandons the reservations of a writer that has made no progress for this long.
pub fn abandon_if_stalled(store: &BlockStore, instance: InstanceId, id: WriterId, silence: Duration) {
    let now = store.clock.monotonic();
    let writer = store.reservations.lock().writer(instance, id);
    if writer.is_some_and(|writer| now.since(writer.last_progress(now)) >= silence) {
        abandon_all(store, instance, Some(id));
    }
}
