//! Options and results of the calls on sessions.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kvkeep_core::Durability;
use kvkeep_proto::v1;
use kvkeep_wire::session_kind::SessionKind;
use kvkeep_wire::sessions::{ForkOrigin, ManifestBlock, SessionInfo, session_from_proto};

use crate::convert::SessionState;
use crate::error::{Error, Result};

/// Options of a new session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenSession {
    /// Durability of the session. Appends are acknowledged when the blocks have it. `None` is `cached`, or the current
    /// value of an existing session.
    pub durability: Option<Durability>,
    /// Time after the last change when the session is deleted. `None` is never, or the current value of an existing
    /// session.
    pub ttl: Option<Duration>,
    /// Priority of the session's blocks for the eviction policy. 0 is the current value of an existing session.
    pub priority: i32,
    /// Attributes for searches, at most 1 KiB with names and values.
    pub attributes: BTreeMap<String, String>,
    /// Starts the session with the first blocks of another one.
    pub parent: Option<ForkOrigin>,
}

impl OpenSession {
    /// Asks for a kind of session. Call it after setting the attributes. `Persistent` upgrades a `cached` session, and leaves a durable
    /// one as it is.
    #[must_use]
    pub fn with_kind(mut self, kind: impl Into<Option<SessionKind>>) -> Self {
        self.durability = kind.into().map_or(self.durability, |kind| kind.request(&mut self.attributes));
        self
    }
}

/// Reads the session in an answer.
pub(super) fn session_of(info: Option<v1::SessionInfo>) -> Result<SessionInfo> {
    session_from_proto(info)?.ok_or_else(|| Error::protocol("the answer has no session"))
}

/// Some blocks of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ManifestPage {
    /// The blocks in order.
    pub blocks: Vec<ManifestBlock>,
    /// Number of blocks in the session.
    pub total: u64,
}

/// Token ids of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tokens {
    /// The token ids in order.
    pub ids: Vec<u32>,
    /// Content that starts within these tokens.
    pub content: Vec<v1::ContentPart>,
    /// Whether stored token ids are lost. The result then ends before them.
    pub damaged: bool,
    /// Number of tokens in the session.
    pub total: u64,
}

/// Filter for sessions. All conditions must be met.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListSessions {
    /// Includes all namespaces of the tenant.
    pub all_namespaces: bool,
    /// Prefix of the id.
    pub id_prefix: String,
    /// Durability of the session.
    pub durability: Option<Durability>,
    /// State of the session.
    pub state: Option<SessionState>,
    /// Attributes that the session must have.
    pub attributes: BTreeMap<String, String>,
}

impl ListSessions {
    /// Selects a kind of session. Call it after setting the attributes. `Cached` includes persistent sessions.
    #[must_use]
    pub fn with_kind(mut self, kind: impl Into<Option<SessionKind>>) -> Self {
        self.durability = kind.into().map_or(self.durability, |kind| kind.request(&mut self.attributes));
        self
    }
}

/// A page of sessions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionPage {
    /// The sessions, sorted by id.
    pub sessions: Vec<SessionInfo>,
    /// Token of the next page. Empty after the last one.
    pub next_page_token: Bytes,
}
