//! Sends the state of a raft group to another node, on a connection of its own.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::MemberId;
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::node_hello::{Purpose, Snapshot};
use kvkeep_raft::error::{Error, ErrorKind, Result};
use kvkeep_raft::{NodeId, RaftGroupId, SnapshotSink};
use kvkeep_wire::calls::{CallConnection, CallError};
use tokio::runtime::Handle;

use super::Cluster;
use super::identity::DIAL_TIMEOUT;

/// Longest time for one piece, and for the last sync of the receiver.
pub(super) const PIECE_TIMEOUT: Duration = Duration::from_secs(60);
/// Largest piece: 1 MiB and one value of a state machine.
pub(super) const MAX_PIECE_BYTES: usize = 16 << 20;

/// A snapshot on its way to another node. Its functions block a thread of raft.
pub(super) struct NetworkSnapshot {
    runtime: Handle,
    connection: CallConnection,
    call: u64,
}

fn lost(cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Io, "the connection for a snapshot has failed").with("cause", cause)
}

impl NetworkSnapshot {
    pub(super) fn open(cluster: &Arc<Cluster>, runtime: &Handle, group: RaftGroupId, to: NodeId) -> Result<Self> {
        let to = MemberId(to.number());
        let node = cluster.node(to).ok_or_else(|| lost("the address of the node is unknown"))?;
        let address = node.address();
        let purpose = Purpose::Snapshot(Snapshot { group: group.number() });
        let dialing = cluster.identity.dial(&address, to, purpose, DIAL_TIMEOUT);
        let (mut connection, _) = runtime.block_on(dialing).map_err(lost)?;
        connection.timeout = PIECE_TIMEOUT;
        let call = connection.next_call();
        tracing::info!(%group, node = %to, "sending the state of a raft group to another node");
        Ok(Self { runtime: runtime.clone(), connection, call })
    }

    fn send(&mut self, piece: &[u8], last: bool) -> Result<()> {
        let message = Some(Message::SnapshotPiece(v1::SnapshotPiece { last }));
        let envelope = v1::Envelope { call: self.call, end: last, message, ..Default::default() };
        self.runtime.block_on(self.connection.send(&envelope, piece, None)).map_err(|e| lost(text(e)))
    }
}

impl SnapshotSink for NetworkSnapshot {
    fn write(&mut self, piece: &[u8]) -> Result<()> {
        self.send(piece, false)
    }

    fn finish(mut self: Box<Self>) -> Result<()> {
        self.send(&[], true)?;
        let answer = self.connection.answer(self.call);
        match self.runtime.block_on(answer).map_err(|e| lost(text(e)))? {
            Message::SnapshotDone(_) => Ok(()),
            _ => Err(lost("the answer has the wrong type")),
        }
    }
}

fn text(error: CallError) -> String {
    match error {
        CallError::Lost(error) => error.to_string(),
        CallError::Refused(detail) => detail.message,
    }
}
