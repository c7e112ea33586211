//! Sends the whole state of a group to a member that has just joined, or that needs entries which the log does not have any
//! more.
//!
//! ```text
//! leader                                              the other member
//! raft requests a snapshot: a message without state
//! separate thread: reads the state --pieces-->         SnapshotReceiver: into the unused area of the group, synced
//! reports to raft, which continues with the log       raft takes the message; one batch makes that area the state
//!                                                     separate thread: the state machine reads it; reports to raft
//! ```
//! Neither side delays other groups. After an interruption at any point, a member has either the old state or the new one.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use raft::eraftpb::{Message, Snapshot};

use crate::error::{Error, ErrorKind, Result};
use crate::format::records::Applied;
use crate::format::snapshot::{PieceReader, PieceWriter, read_first, read_pairs};
use crate::format::{StateArea, applied_key};
use crate::group::state::{IncomingSnapshot, ReceivedState, clear, load, metadata, missing, read_state};
use crate::group::{GroupEvent, GroupStatus};
use crate::ids::{NodeId, RaftGroupId};
use crate::inbox::{RaftInbox, SnapshotDone, SnapshotOutcome};
use crate::journal::Journal;
use crate::machine::{self, StateMachine};
use crate::settings::{SNAPSHOT_PIECE_BYTES, SNAPSHOT_SYNC_BYTES};
use crate::store::Keyspace;
use crate::transport::{RaftTransport, SnapshotSink};

/// Slow work on a snapshot, for a thread that may block. Pass the result to [`crate::MultiRaft::snapshot_done`].
pub struct SnapshotTask {
    pub(crate) group: RaftGroupId,
    pub(crate) journal: Arc<Journal>,
    pub(crate) inbox: Arc<RaftInbox>,
    pub(crate) work: SnapshotWork,
}

pub(crate) enum SnapshotWork {
    Send { message: Box<Message>, transport: Arc<dyn RaftTransport> },
    Load { machine: Box<dyn StateMachine> },
}

impl SnapshotTask {
    /// Does the work.
    pub fn run(self) -> SnapshotDone {
        let Self { group, journal, inbox, work } = self;
        let outcome = match work {
            SnapshotWork::Send { message, transport } => {
                let to = message.to;
                let sent = send(group, &journal, &inbox, *message, &*transport);
                if let Err(error) = &sent {
                    tracing::warn!(%group, to, %error, "a snapshot did not arrive; raft sends another one");
                }
                SnapshotOutcome::Sent { to, arrived: sent.is_ok() }
            }
            SnapshotWork::Load { mut machine } => {
                let loaded = catch_unwind(AssertUnwindSafe(|| load(group, &journal, &mut *machine)));
                let panicked =
                    |_| Err(Error::new(ErrorKind::Machine, "the state machine panicked while it read a snapshot"));
                SnapshotOutcome::Loaded(loaded.unwrap_or_else(panicked).map(|()| machine))
            }
        };
        SnapshotDone { group, outcome }
    }
}

fn send(
    group: RaftGroupId,
    journal: &Journal,
    inbox: &RaftInbox,
    mut message: Message,
    transport: &dyn RaftTransport,
) -> Result<()> {
    let mut sink = transport.open_snapshot(group, NodeId::new(message.to)?)?;
    let mut pieces = PieceWriter::default();
    read_state(&**journal.store(), group, &mut |applied, pair| {
        let Some((key, value)) = pair else {
            // The snapshot has the current state, which is later than raft's request.
            message.snapshot = Some(Snapshot { data: Vec::new(), metadata: Some(metadata(applied)) });
            return sink.write(&pieces.first(applied.clock_ms, &message));
        };
        pieces.add(key, value)?;
        if pieces.bytes() < SNAPSHOT_PIECE_BYTES {
            return Ok(());
        }
        inbox.check_open()?;
        sink.write(&pieces.end())
    })?;
    if pieces.bytes() > 0 {
        sink.write(&pieces.end())?;
    }
    sink.write(&pieces.end())?;
    sink.finish()
}

/// Writes a snapshot from the leader of a group into the store. Only the newest receiver of a group may write.
pub struct SnapshotReceiver {
    group: RaftGroupId,
    status: Arc<GroupStatus>,
    inbox: Arc<RaftInbox>,
    /// Its number among the receivers of this group.
    number: u64,
    area: StateArea,
    pieces: PieceReader,
    first: Option<(u64, Message)>,
    complete: bool,
    unsynced_bytes: usize,
}

impl SnapshotReceiver {
    pub(crate) fn new(group: RaftGroupId, status: Arc<GroupStatus>, inbox: Arc<RaftInbox>) -> Result<Self> {
        let journal = inbox.journal()?;
        let mut incoming = status.incoming.lock();
        if incoming.installing {
            return Err(
                Error::new(ErrorKind::Conflict, "the previous snapshot is still being read").with("group", group)
            );
        }
        let key = applied_key(group);
        let applied = journal.store().get(Keyspace::State, &key)?.ok_or_else(|| missing("applied", group))?;
        let area = Applied::decode(&key, &applied)?.area.other();
        incoming.number += 1;
        let number = incoming.number;
        // An earlier receiver may have left a part of a snapshot.
        journal.write(&[clear(group, area)], false)?;
        drop(incoming);
        Ok(Self {
            group,
            status,
            inbox,
            number,
            area,
            pieces: PieceReader::default(),
            first: None,
            complete: false,
            unsynced_bytes: 0,
        })
    }

    fn begin(&mut self, content: &[u8]) -> Result<()> {
        let (clock_ms, message) = read_first(content)?;
        if message.to != self.inbox.node.number() {
            return Err(Error::new(ErrorKind::InvalidArgument, "this snapshot is for another node")
                .with("node", self.inbox.node)
                .with("to", message.to));
        }
        self.first = Some((clock_ms, message));
        Ok(())
    }

    /// Makes the snapshot durable, and passes its area to raft.
    pub(crate) fn hand_over(&mut self) -> Result<()> {
        let first = self.first.take().filter(|_| self.complete);
        let Some((clock_ms, mut message)) = first else {
            return Err(Error::new(ErrorKind::Corrupt, "a snapshot has ended before its last piece"));
        };
        message.mut_snapshot().data = ReceivedState { area: self.area, clock_ms }.encode();
        self.inbox.journal()?.sync()?;
        self.as_newest(|incoming| {
            self.inbox.send(self.group, GroupEvent::Snapshot(Box::new(message)))?;
            incoming.installing = true;
            // The area can be the current state by the time this receiver is dropped, so it loses its right to clear it.
            incoming.number += 1;
            Ok(())
        })
    }

    /// Runs a function that only the newest receiver may run.
    fn as_newest<T>(&self, run: impl FnOnce(&mut IncomingSnapshot) -> Result<T>) -> Result<T> {
        let mut incoming = self.status.incoming.lock();
        if incoming.number != self.number || incoming.installing {
            return Err(
                Error::new(ErrorKind::Conflict, "a newer snapshot has replaced this one").with("group", self.group)
            );
        }
        run(&mut incoming)
    }
}

impl SnapshotSink for SnapshotReceiver {
    fn write(&mut self, piece: &[u8]) -> Result<()> {
        let content = self.pieces.open(piece)?;
        if self.first.is_none() {
            return self.begin(content);
        }
        self.complete = content.is_empty();
        let mut changes = Vec::new();
        read_pairs(content, |key, value| changes.push(machine::put(self.group, self.area, key, value)))?;
        self.unsynced_bytes += piece.len();
        // Sync small amounts, because the log of all groups waits for the same disk.
        let sync = self.unsynced_bytes >= SNAPSHOT_SYNC_BYTES;
        if sync {
            self.unsynced_bytes = 0;
        }
        let journal = self.inbox.journal()?;
        self.as_newest(|_| journal.write(&changes, sync))
    }

    /// `Ok` if the whole snapshot is durable and was passed to raft.
    fn finish(mut self: Box<Self>) -> Result<()> {
        self.hand_over()
    }
}

impl Drop for SnapshotReceiver {
    fn drop(&mut self) {
        // Clear an incomplete snapshot. If the store fails, the next receiver clears the area or gets the same error.
        let _ = self.as_newest(|_| self.inbox.journal()?.write(&[clear(self.group, self.area)], false));
    }
}
