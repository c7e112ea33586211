//! Records changes of blocks: a bounded history for `explain`, and a bounded ring of events for `watch_events`.
//!
//! The record of a change begins under the lock of the directory, so both are in the order of the changes. Watchers also get the
//! keys, which may have to be read from disk. [`PendingEvent::publish`] adds them later.
//!
//! To keep that lock short, a change only joins a backlog there, which the next user of the rings moves into them.

use std::sync::Arc;

use kvkeep_core::events::{Event, EventRing, EventsRead, MAX_EVENT_BYTES};
use kvkeep_core::history::{History, HistoryEntry};
use kvkeep_core::types::{EventKind, HistoryEvent};
use kvkeep_core::{Digest, DigestKey, MemberId, MissReason, PartMeta, Tier};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::clock::Clock;
use super::directory_lock::DirectoryGuard;

/// A recorded change whose event is not published yet. If this value is dropped, watchers get no event.
#[must_use]
pub struct PendingEvent {
    journal: Arc<BlockJournal>,
    number: u64,
    kind: EventKind,
    tier: Tier,
    is_published: bool,
}

impl PendingEvent {
    /// Publishes the event.
    pub fn publish(self, meta: &PartMeta) {
        self.publish_stored(meta, None, Arc::default());
    }

    /// Publishes the event for a part that was committed.
    pub fn publish_stored(mut self, meta: &PartMeta, parent_key: Option<Arc<[u8]>>, token_ids: Arc<[u32]>) {
        self.fill(Some(Event {
            what: self.kind,
            tenant: meta.tenant,
            handle: meta.handle,
            digest: meta.id.digest,
            parent: meta.parent,
            index: meta.index,
            tier: self.tier,
            bytes: u64::from(meta.len),
            groups: 1u64.checked_shl(u32::from(meta.id.group.0)).unwrap_or(0),
            key: meta.key.as_bytes().into(),
            parent_key: parent_key.unwrap_or_default(),
            token_ids,
        }));
    }

    fn fill(&mut self, event: Option<Event>) {
        self.is_published = true;
        let newest = self.journal.rings().events.fill(self.number, event);
        self.journal.latest.send_replace(newest);
    }
}

impl Drop for PendingEvent {
    fn drop(&mut self) {
        if !self.is_published {
            self.fill(None);
        }
    }
}

/// The history and the events. Its lock is taken after that of the directory.
pub struct BlockJournal {
    rings: Mutex<Rings>,
    /// Locked last. Each change in it has a [`PendingEvent`], whose end empties it.
    backlog: Mutex<ChangeBacklog>,
    latest: watch::Sender<u64>,
}

struct ChangeBacklog {
    /// Their times are not set yet.
    changes: Vec<(Digest, HistoryEntry)>,
    /// The number that the ring of events draws for the last change.
    last: u64,
}

/// Records changes. Their events must not be published or dropped while it exists.
pub(super) struct ChangeRecorder<'a> {
    journal: &'a Arc<BlockJournal>,
    backlog: MutexGuard<'a, ChangeBacklog>,
}

impl ChangeRecorder<'_> {
    /// See [`BlockJournal::record`].
    pub(super) fn record(
        &mut self,
        digest: &Digest,
        what: HistoryEvent,
        why: Option<MissReason>,
        tier: Tier,
        index_value: Option<f32>,
    ) -> PendingEvent {
        let kind = match what {
            HistoryEvent::Stored => EventKind::Stored,
            HistoryEvent::Promoted => EventKind::Promoted,
            HistoryEvent::Demoted => EventKind::Demoted,
            _ => EventKind::Removed,
        };
        self.backlog.changes.push((*digest, HistoryEntry { unix_ms: 0, what, tier: Some(tier), why, index_value }));
        self.backlog.last += 1;
        PendingEvent { journal: Arc::clone(self.journal), number: self.backlog.last, kind, tier, is_published: false }
    }
}

struct Rings {
    history: History,
    events: EventRing,
    /// Empty. It is swapped with the backlog, so that neither is allocated again.
    spare: Vec<(Digest, HistoryEntry)>,
}

/// Returns the number after which the events of this start begin. A watcher that brings the number of another start or node must find
/// a gap, and not continue with unrelated events.
///
/// A server never has a million events per second on average, so the time in microseconds keeps the numbers growing across restarts.
/// Each node adds a random offset of its own, which leaves the sum below 2^53, where readers of JSON would round it.
pub(super) fn first_sequence(secret: DigestKey, node: MemberId) -> u64 {
    let offset = secret.domain([&b"first event"[..], &node.0.to_le_bytes()]).0 % (1 << 52);
    offset + Clock::unix_ms() * 1000
}

impl BlockJournal {
    /// The first event gets the number `begin + 1`. `max_history` and `max_events` limit the number of entries.
    pub fn new(begin: u64, max_history: usize, max_events: usize) -> Self {
        Self {
            rings: Mutex::new(Rings {
                history: History::new(max_history),
                events: EventRing::new(begin, max_events, MAX_EVENT_BYTES),
                spare: Vec::new(),
            }),
            backlog: Mutex::new(ChangeBacklog { changes: Vec::new(), last: begin }),
            latest: watch::channel(begin).0,
        }
    }

    /// Locks the rings, with all changes that were recorded.
    fn rings(&self) -> MutexGuard<'_, Rings> {
        let mut rings = self.rings.lock();
        let Rings { history, events, spare } = &mut *rings;
        std::mem::swap(spare, &mut self.backlog.lock().changes);
        let mut now = None;
        for (digest, entry) in spare.drain(..) {
            history.record(digest, HistoryEntry { unix_ms: *now.get_or_insert_with(Clock::unix_ms), ..entry });
            events.draw();
        }
        rings
    }

    /// Records that a copy was stored, moved or dropped. `index_value`: its value, if the policy chose it. The caller holds the
    /// lock of the directory.
    pub fn record(
        self: &Arc<Self>,
        digest: &Digest,
        what: HistoryEvent,
        why: Option<MissReason>,
        tier: Tier,
        index_value: Option<f32>,
    ) -> PendingEvent {
        ChangeRecorder { journal: self, backlog: self.backlog.lock() }.record(digest, what, why, tier, index_value)
    }

    /// Releases the directory after a batch of changes. Nobody else records or reads any until the result is dropped.
    pub(super) fn take_over(self: &Arc<Self>, directory: DirectoryGuard<'_>) -> ChangeRecorder<'_> {
        let backlog = self.backlog.lock();
        drop(directory);
        ChangeRecorder { journal: self, backlog }
    }

    /// Records that a damaged copy was quarantined. Watchers get no event.
    pub fn quarantined(&self, digest: &Digest, tier: Tier) {
        let (what, why) = (HistoryEvent::Quarantined, Some(MissReason::Quarantined));
        let entry = HistoryEntry { unix_ms: Clock::unix_ms(), what, tier: Some(tier), why, index_value: None };
        self.rings().history.record(*digest, entry);
    }

    /// Why a block is missing, if the history has an entry for it.
    pub fn why_absent(&self, digest: &Digest) -> Option<MissReason> {
        self.rings().history.why_absent(digest)
    }

    /// The recorded changes of a block, newest last.
    pub fn history(&self, digest: &Digest, max: usize) -> Vec<HistoryEntry> {
        self.rings().history.of(digest, max)
    }

    /// Events after a sequence number.
    pub fn events_after(&self, sequence: u64, max: usize) -> EventsRead {
        self.rings().events.after(sequence, max)
    }

    /// The number of the last change, whose event may not be published yet.
    pub fn last_change(&self) -> u64 {
        self.rings().events.last_drawn()
    }

    /// The number of the newest event that can be read. Every change wakes the receiver.
    pub fn latest(&self) -> watch::Receiver<u64> {
        self.latest.subscribe()
    }
}
