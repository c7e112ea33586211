//! Sessions: conversations, documents and agents. This module defines a session and all changes of it.
//!
//! ```text
//! mod.rs       types and limits: SessionId, Declared, Session
//!  ├ manifest.rs  the blocks of a session, in runs that forks share
//!  ├ command.rs   the commands that change sessions, and their results
//!  ├ text.rs      the format of a block of token ids
//!  ├ stored.rs    the format of the stored keys and values
//!  ├ table.rs     SessionTable: the state
//!  ├ apply.rs     applies commands to the state
//!  ├ edit.rs      a fork, a truncation and an append in one command
//!  ├ revision.rs  names a state, so that a later step can depend on it
//!  ├ redating.rs  lets sessions with a wrong stamp expire on time
//!  ├ implicit.rs  sessions that nobody asked to keep, and their eviction
//!  └ departures.rs  idle sessions leave for the archive, and return (with `residence` and `departure_log`)
//! ```
//! All replicas apply the same commands and must get the same state. So this module reads no clock and creates no random
//! numbers: the leader puts both into the commands.
//!
//! **Only the manifest determines which blocks a session needs.** It lists the digest of each block once. There are no
//! reference counts: the garbage collection marks all blocks in manifests, and removes the others (`docs/ARCHITECTURE.md`).

mod apply;
pub mod command;
mod departure_log;
#[cfg(test)]
mod departure_tests;
mod departures;
mod edit;
#[cfg(test)]
mod edit_tests;
pub mod implicit;
#[cfg(test)]
mod implicit_tests;
pub mod manifest;
mod redating;
pub mod release_0_1;
#[cfg(test)]
mod replica_tests;
pub mod replicas;
mod residence;
mod revision;
mod stored;
pub mod table;
#[cfg(test)]
mod tests;
pub mod text;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{Digest, Handle, NamespaceId, TenantId, WeightsVersion};
use crate::types::{Durability, Tier};

pub use apply::is_closed;
pub use command::{LeavingSession, Observation, ReplicaAck, SessionChange, SessionCommand, SessionCut, SessionOutcome};
pub use edit::{EDIT_VERSION, MAX_EDIT_BLOCKS, SessionEdit};
pub use manifest::{CheckedRuns, Manifest, RUN_BLOCKS, SeenRuns};
pub use redating::TtlStart;
pub use replicas::{MAX_REPLICAS, Replica};
pub use residence::{Residence, needs_archived_blocks};
pub use revision::{EXPECTED_REVISION, GrownFrom, SessionRevision, has_other_revision};
pub use table::{SessionTable, Write};

/// The attribute that makes a `cached` session persistent. Its value is `true`.
pub const PERSISTENT_ATTRIBUTE: &str = "kvkeep.persistent";
/// Maximum length of a session id, in bytes.
pub const MAX_SESSION_ID_BYTES: usize = 256;
/// Maximum size of the attributes of one session, in bytes of keys and values together.
pub const MAX_ATTRIBUTES_BYTES: usize = 1024;
/// Maximum number of blocks of one session. These are 16 million tokens if a block has 16.
pub const MAX_BLOCKS: u64 = 1 << 20;
/// Maximum number of token blocks of one session. Each append with token ids adds one.
pub const MAX_TEXTS: usize = 1 << 16;
/// Maximum number of sessions of one store. Each takes about 400 bytes of memory, and its manifest.
pub const MAX_SESSIONS: usize = 1 << 20;
/// Maximum number of blocks in all manifests of a store. Each takes 16 bytes of memory. Blocks that forks share count once for
/// each fork.
pub const MAX_MANIFESTS_BLOCKS: u64 = 1 << 28;
/// Number of slots. The name of a session determines its slot. Each slot belongs to one group.
pub const SLOTS: u16 = 1024;

/// The first character of internal ids. They are ordered before all others.
const INTERNAL: char = '\u{1}';

/// The client's id of a session: 1 to [`MAX_SESSION_ID_BYTES`] bytes of text without control characters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SessionId(Box<str>);

impl SessionId {
    /// Checks an id.
    ///
    /// # Errors
    /// `InvalidArgument` if the id is empty, is too long or has control characters.
    pub fn new(id: &str) -> Result<Self> {
        if id.is_empty() || id.len() > MAX_SESSION_ID_BYTES || id.chars().any(char::is_control) {
            return Err(Error::new(
                ErrorKind::InvalidArgument,
                "a session id must have 1 to 256 bytes and no control characters",
            )
            .with("session_id_bytes", id.len()));
        }
        Ok(Self(id.into()))
    }

    /// Makes an id for the server's own use. Clients cannot name or list such a session, because its id begins with a control character.
    pub fn internal(text: &str) -> Self {
        Self(format!("{INTERNAL}{text}").into())
    }

    /// Returns the text of an id that [`Self::internal`] has made.
    pub fn as_internal(&self) -> Option<&str> {
        self.0.strip_prefix(INTERNAL)
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The full name of a session.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionName {
    /// The namespace of the session's blocks.
    pub namespace: NamespaceId,
    /// The id, unique in the namespace.
    pub id: SessionId,
}

impl SessionName {
    /// The slot of the session: FNV-1a of the namespace's number and the id, modulo [`SLOTS`].
    pub fn slot(&self) -> u16 {
        // Use the upper bits, because they depend on all bytes.
        (self.fnv() >> 32) as u16 % SLOTS
    }

    fn fnv(&self) -> u64 {
        let bytes = self.namespace.0.to_le_bytes();
        bytes
            .iter()
            .chain(self.id.0.as_bytes())
            .fold(0xCBF2_9CE4_8422_2325u64, |h, b| (h ^ u64::from(*b)).wrapping_mul(0x0100_0000_01B3))
    }
}

/// Properties that a client sets for a session. An omitted property keeps its value. In a new session, it has its default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declared {
    /// Durability of the blocks. The default is `cached`.
    pub durability: Option<Durability>,
    /// The session is deleted after this many milliseconds without a change. 0: omitted.
    pub ttl_ms: u64,
    /// Priority of the blocks for the eviction policy. 0: omitted.
    pub priority: i32,
    /// Attributes of the client, which replace all earlier ones. Empty: omitted.
    pub attributes: BTreeMap<String, String>,
}

impl Declared {
    /// Checks the size of the attributes.
    ///
    /// # Errors
    /// `TooLarge` if they have more than [`MAX_ATTRIBUTES_BYTES`].
    pub fn check(&self) -> Result<()> {
        let bytes: usize = self.attributes.iter().map(|(k, v)| k.len() + v.len()).sum();
        if bytes > MAX_ATTRIBUTES_BYTES {
            return Err(Error::new(
                ErrorKind::TooLarge,
                "the attributes of the session are too large; store large data in blocks",
            )
            .with("bytes", bytes)
            .with("max_attributes_bytes", MAX_ATTRIBUTES_BYTES));
        }
        Ok(())
    }
}

/// A block of token ids: `count` of them, from index `first` on. Its bytes are stored as a durable block of a system namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenBlock {
    /// Digest of the block. Its key is computed from its content.
    pub digest: Digest,
    /// Index of the first token in the session.
    pub first: u64,
    /// Number of tokens in the block.
    pub in_block: u32,
    /// Number of tokens that belong to the session. It is lower than `in_block` if the session was cut within the block.
    pub count: u32,
}

/// One session. The stored head has its fields in this order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Random number of the session, never 0. A later session with the same name has another one.
    #[serde(skip)]
    pub uid: u64,
    /// The tenant that owns the session.
    pub tenant: TenantId,
    /// Version of the weights that computed the blocks.
    pub weights_version: WeightsVersion,
    /// Whether the session accepts appends.
    pub open: bool,
    /// Durability of the blocks.
    pub durability: Durability,
    /// The session is deleted after this many milliseconds without a change. 0: never.
    pub ttl_ms: u64,
    /// Priority of the blocks for the eviction policy, as declared or as hinted by the engine.
    pub priority: i32,
    /// Attributes of the client.
    pub attributes: BTreeMap<String, String>,
    /// The session that this one was forked from, and the number of blocks taken from it.
    pub parent: Option<(SessionId, u64)>,
    /// The tier from which the blocks are not evicted.
    pub pinned: Option<Tier>,
    /// Whether the engine expects no further request.
    pub finished: bool,
    /// Time of creation on the leaders' clock, in milliseconds since 1970.
    pub created_ms: u64,
    /// Time of the last change on the same clock.
    pub changed_ms: u64,
    /// Number of appends that changed the session. Repeated ones do not count.
    pub appends: u64,
    /// Number of stored token ids.
    #[serde(skip)]
    pub tokens: u64,
    /// The blocks with the token ids, in order and without gaps.
    #[serde(skip)]
    pub token_blocks: Vec<TokenBlock>,
    /// The blocks of the session.
    #[serde(skip)]
    pub manifest: Manifest,
    /// The nodes that store its durable blocks, at most [`MAX_REPLICAS`].
    #[serde(skip)]
    pub replicas: Vec<Replica>,
    /// Its relation to the archive.
    #[serde(skip)]
    pub residence: Residence,
    /// The state since which it has only grown.
    #[serde(skip)]
    pub grown_from: GrownFrom,
    /// Replaces `changed_ms` for the time to live, if that stamp is wrong.
    #[serde(skip)]
    pub ttl_start: TtlStart,
}

impl Session {
    /// Number of blocks.
    pub fn blocks(&self) -> u64 {
        self.manifest.len()
    }

    /// Whether the session needs durable blocks: its own blocks, or those with its token ids.
    pub fn needs_durable_blocks(&self) -> bool {
        self.durability == Durability::Durable || !self.token_blocks.is_empty()
    }

    /// Time at which the session is deleted if it does not change before. `None`: never.
    pub fn expires_ms(&self) -> Option<u64> {
        (self.ttl_ms != 0).then(|| self.ttl_start_ms().saturating_add(self.ttl_ms))
    }

    /// Namespace and weights version of the session's blocks.
    pub fn handle(&self, namespace: NamespaceId) -> Handle {
        Handle { namespace, weights_version: self.weights_version }
    }
}
