//! The changes of sessions, and their results.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::implicit::UnusedSession;
use super::{Declared, Residence, Session, SessionEdit, SessionId, SessionName, SessionRevision, TokenBlock};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{Digest, MemberId, TenantId, WeightsVersion};
use crate::types::Tier;
use crate::versions::FormatVersions;

/// Version of the encoding: the first byte. The rest is [postcard](https://postcard.jamesmunns.com/wire-format). The migration of
/// a log of release 0.1.0 converts its commands, which have version 1.
const VERSIONS: FormatVersions<u8> = FormatVersions { name: "session command", oldest: 3, current: 3 };

/// A change of a session. The proposer has checked the rights of the caller. The state checks the rest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionCommand {
    /// Creates a session. If it exists, opens it again.
    Open {
        /// The session.
        name: SessionName,
        /// The tenant that owns it.
        tenant: TenantId,
        /// The weights version of a new session.
        weights_version: WeightsVersion,
        /// The unique number of a new session, never 0.
        uid: u64,
        /// The properties from the client.
        declared: Declared,
        /// A new session begins with the first blocks of this one, and has its properties unless others are declared.
        from: Option<(SessionId, SessionCut)>,
    },
    /// Appends blocks and token ids.
    Append {
        /// The session.
        name: SessionName,
        /// The unique number of the session that the proposer has read. A newer session can have the same name.
        uid: u64,
        /// The weights version of the client.
        weights_version: WeightsVersion,
        /// The number of blocks that the session must have.
        from_block: u64,
        /// The new blocks.
        digests: Vec<Digest>,
        /// The new token ids, if there are any.
        text: Option<TokenBlock>,
        /// Acknowledgements of nodes that have all blocks of this append durably, if the append needs them.
        acks: Vec<ReplicaAck>,
    },
    /// Removes the end of a session.
    Truncate {
        /// The session.
        name: SessionName,
        /// The weights version of the client. It can differ from that of the session only if no block is kept.
        weights_version: WeightsVersion,
        /// The beginning that is kept.
        cut: SessionCut,
    },
    /// Changes a property of a session.
    Set {
        /// The session.
        name: SessionName,
        /// The new value.
        change: SessionChange,
    },
    /// Deletes a session.
    Delete {
        /// The session.
        name: SessionName,
    },
    /// Deletes sessions whose time to live has ended.
    Expire {
        /// The time of the proposal. The clock of the group cannot be used: it never goes back, even after a wrong jump.
        due_ms: u64,
        /// Maximum number of sessions.
        most: u32,
    },
    /// Begins a garbage collection on a node. Acknowledgements that the node gave before are void.
    BeginGc {
        /// The node that collects.
        node: MemberId,
    },
    /// A replica reports which sessions it has completely, and for which it has lost blocks.
    Report {
        /// The replica.
        node: MemberId,
        /// Complete sessions: name, unique number, and the replica's `incomplete_since` when it began to check them.
        complete: Vec<(SessionName, u64, u64)>,
        /// Sessions with lost blocks: name and unique number.
        missing: Vec<(SessionName, u64)>,
    },
    /// Adds a replica to a session. It has no blocks yet.
    AddReplica {
        /// The session.
        name: SessionName,
        /// Its unique number.
        uid: u64,
        /// The new replica.
        node: MemberId,
    },
    /// Removes a replica from a session.
    RemoveReplica {
        /// The session.
        name: SessionName,
        /// Its unique number.
        uid: u64,
        /// The replica.
        node: MemberId,
        /// Its `incomplete_since`. Nothing is changed if it has another one now, for example because it has become complete.
        incomplete_since: u64,
        /// Nothing is changed unless these other replicas are complete.
        complete: Vec<MemberId>,
    },
    /// Gives a session another name and other properties. A session from the archive is built under an internal name, and appears
    /// with this command. So clients never see only a part of it.
    Rename {
        /// The session.
        name: SessionName,
        /// Its new id in the same namespace. No session may have it.
        id: SessionId,
        /// Its new unique number, never 0.
        uid: u64,
        /// Its new properties. Tenant, weights version, durability and pin stay.
        properties: Box<Session>,
    },
    /// As [`Self::Rename`], but the session takes the place of another one, and keeps its pin. A session that replaces itself only
    /// gets a new number and new properties. All nodes must have version 3 of the commands (`CatalogueCommand::VERSION`).
    Replace {
        /// The session that takes the place.
        name: SessionName,
        /// The id of the replaced session, in the same namespace.
        id: SessionId,
        /// Nothing is changed unless the replaced session has this revision.
        expected: SessionRevision,
        /// The unique number of the result, never 0. It can be that of the replaced session.
        uid: u64,
        /// The properties of the result.
        properties: Box<Session>,
    },
    /// Applies an [`Self::Open`] or a [`Self::Rename`], unless it would create a session whose name has
    /// [departed](super::SessionTable::has_departed) since it was looked up. Without this wrapper, both count as looked up at index 0.
    /// This command and those after it need version 4.
    Enter {
        /// The last departure before the name was looked up.
        since: u64,
        /// The command.
        command: Box<Self>,
        /// `Some`: the session returns from the archive.
        residence: Option<Residence>,
    },
    /// Gives up sessions, or their blocks, that the archive has whole. Those that have changed or are pinned stay.
    Leave(Vec<LeavingSession>),
    /// Deletes a session in the cluster and in the archive at one moment.
    Erase {
        /// The session. The table need not have it.
        name: SessionName,
        /// If the table lacks the session, nothing is changed if its name has departed after this index.
        since: u64,
        /// Nothing is changed if the table has the session.
        only_if_idle: bool,
        /// Opens the internal session that records the deletion in the archive.
        tombstone: Box<Self>,
    },
    /// Records facts about sessions that are no changes of them.
    Observe(Vec<(SessionName, Observation)>),
    /// As [`Self::Open`] without properties, but a new session is [implicit](super::implicit), and an implicit one stays so. This
    /// command and the next one need version 7.
    OpenImplicit {
        /// The session.
        name: SessionName,
        /// The tenant that owns it.
        tenant: TenantId,
        /// The weights version of a new session.
        weights_version: WeightsVersion,
        /// The unique number of a new session, never 0.
        uid: u64,
    },
    /// Deletes those of these sessions that are still implicit, and have not been used since they were chosen.
    Evict(Vec<UnusedSession>),
    /// Applies a command only if a session has this revision. This command and the next one need version 8.
    If {
        /// The session.
        name: SessionName,
        /// The state on which the proposer has decided.
        revision: SessionRevision,
        /// The command.
        command: Box<Self>,
    },
    /// Forks a session, removes its end and appends to it, all or nothing.
    Edit(Box<SessionEdit>),
    /// Lets the times to live of [misdated](super::SessionTable::misdated) sessions count from the present. It needs version 8.
    Redate {
        /// The time of the proposal.
        now_ms: u64,
        /// The sessions.
        names: Vec<SessionName>,
    },
    /// Applies an append or an edit only if enough of its acknowledgements are still valid. Otherwise a single disk would hold the new
    /// end, and its loss would damage the session. It needs version 8.
    IfCopies {
        /// The fewest valid acknowledgements.
        copies: u8,
        /// The command.
        command: Box<Self>,
    },
}

/// A session in [`SessionCommand::Leave`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeavingSession {
    /// Its name.
    pub name: SessionName,
    /// The state that the archive has.
    pub revision: SessionRevision,
    /// The properties of that state.
    pub properties: Session,
    /// Its record and its token ids stay.
    pub only_blocks: bool,
    /// The session of which it is a branch. It stays as long as that one does.
    pub parent: Option<SessionId>,
}

/// What a node reports about a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Observation {
    /// The archive has this state.
    Archived(SessionRevision),
    /// A client has read it.
    Used,
    /// All its idle branches have returned, or do not exist.
    BranchesReturned {
        /// That of the session at the time when the branches were looked up.
        returned_ms: u64,
    },
}

/// The acknowledgement of a node that it has blocks durably. It is valid until the node begins its next garbage collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaAck {
    /// The node that has the blocks.
    pub node: MemberId,
    /// The garbage collection epoch that the node was in before it protected the blocks.
    pub gc_epoch: u64,
}

/// The beginning of a session, up to these lengths. A shorter session is kept completely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionCut {
    /// Number of blocks; `None`: all.
    pub blocks: Option<u64>,
    /// Maximum number of token ids.
    pub tokens: u64,
}

impl SessionCut {
    /// Keeps everything.
    pub const NONE: Self = Self { blocks: None, tokens: u64::MAX };
}

/// The new value of one property.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionChange {
    /// Whether appends are accepted.
    Open(bool),
    /// The tier in which the blocks are kept.
    Pinned {
        /// `None`: the session is not pinned any more.
        tier: Option<Tier>,
        /// Maximum number of pinned blocks of the tenant.
        max_blocks: u64,
    },
    /// Whether the engine expects no further request.
    Finished(bool),
    /// Priority of the blocks for the eviction policy.
    Priority(i32),
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionOutcome {
    /// The reply to [`SessionCommand::Open`]: whether the session is new.
    Opened {
        /// Whether the session is new.
        created: bool,
    },
    /// The reply to [`SessionCommand::Append`].
    Appended {
        /// Number of blocks after the append.
        blocks: u64,
        /// Number of token ids after the append.
        tokens: u64,
        /// Whether the same append was made before.
        repeated: bool,
        /// Number of nodes that have all durable blocks of the session.
        copies: u8,
    },
    /// The reply to [`SessionCommand::Edit`].
    Edited {
        /// The session afterwards.
        session: Arc<Session>,
        /// Whether the same append was made before.
        repeated: bool,
        /// Number of nodes that have all durable blocks of the session.
        copies: u8,
    },
    /// The other reply to both: nothing was changed, because every node that acknowledged the blocks has
    /// begun another garbage collection since. The proposer asks for new acknowledgements and proposes it again.
    StaleAcks,
    /// The reply to [`SessionCommand::Truncate`], [`SessionCommand::Set`], [`SessionCommand::Rename`],
    /// [`SessionCommand::Replace`] and the changes of replicas.
    Changed,
    /// The reply to [`SessionCommand::Delete`]: whether the session existed.
    Deleted(bool),
    /// The reply to [`SessionCommand::Expire`].
    Expired(Vec<SessionName>),
    /// The reply to [`SessionCommand::BeginGc`]: the epoch of the garbage collection.
    GcEpoch(u64),
    /// The reply to [`SessionCommand::Leave`]: the sessions that have left, or whose blocks have.
    Left(Vec<SessionName>),
    /// The reply to [`SessionCommand::Evict`]: the number of deleted sessions.
    Evicted(u64),
    /// Nothing was changed, because the session may have moved between cluster and archive. The proposer looks it up again.
    Moved,
}

impl SessionCommand {
    /// Makes an [`Self::Open`] or a [`Self::Rename`] depend on the value of [`last_departure`](super::SessionTable::last_departure) at which its name was
    /// looked up. For 0 it stays as it is, because some nodes may not know [`Self::Enter`] yet.
    #[must_use]
    pub fn entering_since(self, since: u64) -> Self {
        if since == 0 { self } else { Self::Enter { since, command: Box::new(self), residence: None } }
    }

    /// Makes the command depend on the revision of a session, if there is one.
    #[must_use]
    pub fn if_revision(self, name: &SessionName, revision: Option<SessionRevision>) -> Self {
        match revision {
            Some(revision) => Self::If { name: name.clone(), revision, command: Box::new(self) },
            None => self,
        }
    }

    /// Makes an append or an edit depend on this many of its acknowledgements, or on all if it has fewer.
    #[must_use]
    pub fn if_copies(self, copies: usize) -> Self {
        match u8::try_from(copies.min(self.acks().len())) {
            Ok(copies @ 2..) => Self::IfCopies { copies, command: Box::new(self) },
            _ => self,
        }
    }

    /// Returns the command without its conditions.
    pub fn without_condition(&self) -> &Self {
        match self {
            Self::If { command, .. } | Self::IfCopies { command, .. } => command.without_condition(),
            _ => self,
        }
    }

    /// Returns the acknowledgements of an append or an edit.
    pub fn acks(&self) -> &[ReplicaAck] {
        match self.without_condition() {
            Self::Append { acks, .. } => acks,
            Self::Edit(edit) => &edit.acks,
            _ => &[],
        }
    }

    /// Returns the name of the session that an [`Self::Open`] or a [`Self::Rename`] can create.
    pub(super) fn created_name(&self) -> Option<SessionName> {
        match self {
            Self::Open { name, .. } | Self::OpenImplicit { name, .. } => Some(name.clone()),
            Self::Rename { name, id, .. } => Some(SessionName { namespace: name.namespace, id: id.clone() }),
            _ => None,
        }
    }

    /// Encodes a command for the log.
    pub fn encode(&self) -> Vec<u8> {
        // This fails only for types that postcard does not support, and none of these is one.
        postcard::to_vec(&(VERSIONS.current, self)).unwrap_or_default()
    }

    /// Decodes a command from the log.
    ///
    /// # Errors
    /// `Corrupt` if the bytes are not a command; `Config` if a newer release has written them.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let bad = |why: &'static str| Error::new(ErrorKind::Corrupt, "invalid session command").with("why", why);
        let (&version, rest) = bytes.split_first().ok_or_else(|| bad("it is empty"))?;
        VERSIONS.check(version)?;
        match postcard::take_from_bytes(rest) {
            Ok((command, [])) => Ok(command),
            Ok(_) => Err(bad("bytes are left over")),
            Err(_) => Err(bad("it cannot be read")),
        }
    }
}
