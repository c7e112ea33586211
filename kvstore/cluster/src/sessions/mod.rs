//! Durable sessions: the steps in which several nodes store the blocks of a session, and keep enough copies of them.
//!
//! ```text
//! append   node of the client: get the epoch ──> protect the blocks ──> make them durable ──> other replicas do the same
//!          ──> commit the append with all acknowledgements ──> if too few nodes have the whole session, others copy it
//! gc       begin a new epoch ──> list the blocks of sessions ──> release all others
//! repair   each replica copies what it has missed. The leader replaces lost replicas
//! ```
//! Read in this order: the traits of this module -> [`placement`] -> `copies` -> [`append`] -> [`replica`] -> [`gc`] ->
//! [`losses`] -> [`repair`].
//!
//! `kvkeep_core::session::replicas` has the rules of the replicated state, and `kvkeep_core::directory` those of the blocks of one
//! node. This module has the order of the steps between them. A server implements the traits with raft, disks and
//! connections. The simulation in `tests/sim` implements them in memory, and runs the same steps.

pub mod append;
mod copies;
pub mod gc;
pub mod losses;
pub mod placement;
pub mod repair;
pub mod replica;

use std::future::Future;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::directory::PartDurability;
use kvkeep_core::session::{Session, SessionCommand, SessionName, SessionOutcome};
use kvkeep_core::{Digest, Error, Handle, MemberId, PartId, Result, TenantId};

use crate::peer_health::Patience;

pub use gc::GcState;
pub use placement::{Members, ReplicaNode};

/// Sessions with their names, in the order of the names.
pub type NamedSessions = Vec<(SessionName, Arc<Session>)>;

/// A block, and all parts that its layout allows.
pub type BlockParts = (Digest, Vec<PartId>);

/// Parts of one namespace.
#[derive(Clone, Debug)]
pub struct PartList {
    /// The namespace with its weights version.
    pub handle: Handle,
    /// The parts.
    pub ids: Vec<PartId>,
}

/// The replicated state of the sessions, as one node reads and changes it.
pub trait SessionLog: Send + Sync + 'static {
    /// The number of this node.
    fn member(&self) -> MemberId;

    /// Makes a change. The error is `Late` if it is unknown whether the change was made.
    fn change(&self, command: &SessionCommand) -> impl Future<Output = Result<SessionOutcome>> + Send;

    /// Begins a garbage collection epoch of this node, and returns its number.
    fn next_gc_epoch(&self) -> impl Future<Output = Result<u64>> + Send;

    /// The garbage collection epoch of this node in its own state, which can be old. 0: it has none.
    fn gc_epoch(&self) -> u64;

    /// A session at a moment after the call.
    fn current(&self, name: &SessionName) -> impl Future<Output = Result<Option<Arc<Session>>>> + Send;

    /// All sessions of which this node is a replica. They are of one moment after the call.
    fn own_sessions(&self) -> impl Future<Output = Result<NamedSessions>> + Send;

    /// The next sessions with an incomplete replica, in the state of this node; `from` moves after them. `None`: there are no more.
    fn incomplete(&self, from: &mut Bound<SessionName>) -> Option<NamedSessions>;

    /// The next sessions in the state of this node; `from` moves after them. `None`: there are no more.
    fn stored_page(&self, from: &mut Bound<SessionName>) -> Option<NamedSessions>;

    /// The next sessions if this node leads the group; `from` moves after them. `None`: it does not, or there are no more.
    fn led_page(&self, from: &mut Bound<SessionName>) -> Option<NamedSessions>;
}

/// The blocks of this node.
pub trait LocalBlocks: Send + Sync + 'static {
    /// The state of its garbage collection.
    fn gc_state(&self) -> &GcState;

    /// A number that grows whenever durable blocks may have been lost: by damage, or because a client has removed them.
    fn losses(&self) -> u64;

    /// Begins to protect blocks.
    fn begin_gc(&self);

    /// Ends the protection of all blocks.
    fn end_gc(&self);

    /// Protects blocks from the running garbage collection.
    fn protect(&self, digests: &[Digest]);

    /// Finds the blocks that are kept for sessions, but are neither protected nor needed by these sessions.
    fn unnamed(self: &Arc<Self>, sessions: NamedSessions) -> impl Future<Output = Vec<Digest>> + Send;

    /// Ends the promise to sessions for a block, unless it is protected now. Returns whether it has ended.
    fn release(self: &Arc<Self>, digest: &Digest) -> impl Future<Output = bool> + Send;

    /// Adds the parts of these blocks to `parts`. The error is the index of the first block that is not complete.
    fn durability(&self, digests: &[Digest], parts: &mut Vec<PartDurability>) -> Result<(), usize>;

    /// Whether a block is complete on this node, and durable as long as a session refers to it.
    fn keeps(&self, digest: &Digest) -> bool;

    /// Makes a stored part durable for sessions.
    fn make_durable(self: &Arc<Self>, handle: Handle, id: PartId) -> impl Future<Output = Result<()>> + Send;

    /// The same. If this node does not have the part, it is read from the node `source`. Returns the bytes that were read.
    fn copy_durable(
        self: &Arc<Self>,
        tenant: TenantId,
        handle: Handle,
        id: PartId,
        source: MemberId,
    ) -> impl Future<Output = Result<u64>> + Send;

    /// Whether replicas of a session need its blocks, and not only its token ids.
    fn needs_blocks(&self, name: &SessionName, session: &Session) -> bool;

    /// The blocks that a replica of a session needs, by namespace.
    fn needed_parts(
        self: &Arc<Self>,
        name: &SessionName,
        session: &Session,
    ) -> impl Future<Output = Result<Vec<(Handle, Vec<BlockParts>)>>> + Send;

    /// The windows and states in the blocks of a durable session that it needs if it ends after `blocks`. They may not exist.
    fn parts_at_end(&self, name: &SessionName, session: &Session, blocks: u64) -> Vec<PartId>;

    /// Runs a long search, so that no call waits for it.
    fn search<T: Default + Send + 'static>(
        self: &Arc<Self>,
        search: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> impl Future<Output = T> + Send;
}

/// Why a node has no copy.
#[derive(Clone, Debug)]
pub enum NotStored {
    /// It does not answer.
    Silent,
    /// It answers with an error, for example because it is full.
    Refused(Error),
}

impl From<Error> for NotStored {
    fn from(error: Error) -> Self {
        Self::Refused(error)
    }
}

/// The other nodes, as this one sees them, and the time.
pub trait OtherNodes: Send + Sync + 'static {
    /// Number of nodes that must have the durable blocks of a session.
    fn wanted_copies(&self) -> usize;

    /// Whether an append is acknowledged with a single copy if no further node stores one.
    fn accepts_fewer_copies(&self) -> bool;

    /// Whether all nodes are known to apply the commands of [`EDIT_VERSION`](kvkeep_core::session::EDIT_VERSION).
    fn has_conditions(&self) -> bool;

    /// Time without a heartbeat after which the replicas of a node are replaced.
    fn replace_after(&self) -> Duration;

    /// The members of the cluster, without the removed ones.
    fn members(&self) -> Members;

    /// This node has reported all durable blocks that it has lost.
    fn set_verified(&self);

    /// Lets another node run [`replica::store_replica`]. Returns the epoch for its acknowledgement.
    fn replicate(
        &self,
        node: MemberId,
        tenant: TenantId,
        parts: &[PartList],
        patience: Patience,
    ) -> impl Future<Output = Result<u64, NotStored>> + Send;

    /// Lets another node run [`replica::complete_replica`].
    fn complete(
        self: &Arc<Self>,
        node: MemberId,
        name: &SessionName,
        session: &Session,
        patience: Patience,
    ) -> impl Future<Output = Result<(), NotStored>> + Send;

    /// Number of blocks of a namespace that a repair copies at the same time.
    fn repair_width(&self, _handle: Handle) -> usize {
        1
    }

    /// Copies blocks, and then waits as long as the speed of repairs requires. `copy` returns the bytes that it has read from other
    /// nodes, also if it fails.
    fn repair(&self, copy: impl Future<Output = (u64, Result<()>)> + Send) -> impl Future<Output = Result<()>> + Send;

    /// Waits. `false`: this node is stopping.
    fn pause(&self, time: Duration) -> impl Future<Output = bool> + Send;
}

/// A node with sessions.
pub trait SessionNode: SessionLog + LocalBlocks + OtherNodes {}

impl<N: SessionLog + LocalBlocks + OtherNodes> SessionNode for N {}
