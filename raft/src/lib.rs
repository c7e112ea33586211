//! Consensus for the metadata of a node: many raft groups in one process, with one shared log. The crate is independent of
//! KV caches.
//!
//! Read in this order: [`ids`], [`error`], [`settings`] (all limits) -> [`machine`] (the application of a group) ->
//! [`mod@format`] (the format on disk) -> [`store`] (the interface to the disk) -> [`journal`] (many groups, one batch, one
//! sync) -> [`group`] (one group, and the order of its steps) -> [`engine`] (all groups in turns, without threads) ->
//! [`handle`] (access to a group) -> [`host`] (the threads) -> [`transport`] (the interface to other nodes) -> [`snapshot`]
//! (how a member gets the whole state) -> [`recovery`] (after the loss of a majority).
//!
//! If a proposal returns `Ok`, a majority of the voters has the command in its synced log, and the state machine of this
//! node has applied it. No crash and no power cut of this node can revert it.
//!
//! A node without a cluster uses the same code, with one voter per group and [`NoTransport`].
//!
//! ```
//! use std::sync::Arc;
//! use kvkeep_raft::*;
//!
//! /// Remembers the last command.
//! #[derive(Default)]
//! struct Last(Vec<u8>);
//!
//! impl StateMachine for Last {
//!     fn clear(&mut self) {
//!         self.0.clear();
//!     }
//!     fn load(&mut self, _: &[u8], value: &[u8]) -> Result<(), StateMachineError> {
//!         self.0 = value.to_vec();
//!         Ok(())
//!     }
//!     fn loaded(&mut self) -> Result<(), StateMachineError> {
//!         Ok(())
//!     }
//!     fn apply(&mut self, committed: CommittedEntry<'_>, writes: &mut StateWrites<'_>) -> Result<ApplyOutput, StateMachineError> {
//!         writes.put(b"last", committed.command);
//!         Ok(Box::new(std::mem::replace(&mut self.0, committed.command.to_vec())))
//!     }
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let journal = Arc::new(Journal::open(Arc::new(MemLog::new()), NodeId::ALONE)?);
//! journal.create(RaftGroupId::ZERO, &[NodeId::ALONE], &vec![(b"last".to_vec(), b"first".to_vec())])?;
//! let host = RaftHost::start(journal, RaftSettings::new(NodeId::ALONE, Arc::new(|| 0)), Arc::new(NoTransport))?;
//! let group = host.open(RaftGroupId::ZERO, Box::new(Last::default()))?;
//! match group.propose(b"second".to_vec())? {
//!     Proposed::Queued(pending) => assert_eq!(pending.wait()?.take::<Vec<u8>>()?, b"first"),
//!     Proposed::Overloaded { retry_after } => println!("again in {retry_after:?}"),
//! }
//! host.stop()?;
//! # Ok(())
//! # }
//! ```

pub mod engine;
pub mod error;
pub mod format;
pub mod group;
pub mod handle;
pub mod host;
pub mod ids;
mod inbox;
pub mod journal;
mod local_network;
mod logger;
pub mod machine;
pub mod members;
pub mod recovery;
pub mod settings;
pub mod snapshot;
pub mod store;
pub mod transport;

pub use engine::MultiRaft;
pub use error::{Error, ErrorKind};
pub use group::waiting::ProposalResult;
pub use handle::{GroupHandle, Pending, Proposed};
pub use host::RaftHost;
pub use ids::{NodeId, RaftGroupId};
pub use inbox::SnapshotDone;
pub use journal::{Journal, Pairs, WriteTask};
pub use local_network::LocalNetwork;
pub use machine::{ApplyOutput, CommittedEntry, StateMachine, StateMachineError, StateWrites};
pub use members::{Member, MemberChange};
pub use raft::eraftpb::{Message, MessageType};
pub use recovery::{GroupChanges, StoredGroup, UnappliedCommand};
pub use settings::{RaftSettings, StampClock};
pub use snapshot::{SnapshotReceiver, SnapshotTask};
#[cfg(feature = "rocksdb")]
pub use store::RocksLog;
pub use store::{Keyspace, LogStore, MemLog, StoreFault, WriteOp};
pub use transport::{NoTransport, RaftTransport, SnapshotSink};
