//! Properties of sessions and their blocks.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kvkeep_core::session::SessionRevision;
use kvkeep_core::{Digest, Durability, Handle, MissReason, PartStatus, Result, Tier};
use kvkeep_proto::v1;

use crate::convert::{self, SessionState};
use crate::session_kind::SessionKind;

/// Properties of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    /// Id of the session in its namespace.
    pub id: String,
    /// Namespace and weights version of the blocks.
    pub handle: Handle,
    /// Whether the session accepts appends.
    pub state: SessionState,
    /// Durability of the blocks.
    pub durability: Durability,
    /// Number of blocks.
    pub blocks: u64,
    /// Number of token ids.
    pub tokens: u64,
    /// Time after the last change when the session is deleted.
    pub ttl: Option<Duration>,
    /// Remaining time until then.
    pub expires_in: Option<Duration>,
    /// Priority of the session.
    pub priority: i32,
    /// Attributes from the call that opened the session.
    pub attributes: BTreeMap<String, String>,
    /// The session from which this one was forked.
    pub parent: Option<ForkOrigin>,
    /// Tier in which the session is pinned.
    pub pinned: Option<Tier>,
    /// Whether a hint said that the session will not continue.
    pub finished: bool,
    /// Time of creation by the clock of the leader, in Unix milliseconds.
    pub created_unix_ms: u64,
    /// Time of the last change by the clock of the leader, in Unix milliseconds.
    pub changed_unix_ms: u64,
    /// Number of appends.
    pub appends: u64,
    /// Whether the blocks were computed with the current weights. If not, only the token ids are useful.
    pub weights_current: bool,
    /// Random id. A session that is deleted and created again gets a new one.
    pub uid: u64,
    /// Numbers of the nodes that have all durable blocks and token ids of the session.
    pub replicas: Vec<u64>,
}

/// Origin of a fork.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForkOrigin {
    /// Id of the original session.
    pub id: String,
    /// Number of blocks that both sessions share.
    pub blocks: u64,
}

impl SessionInfo {
    /// What the session guarantees for its blocks.
    pub fn kind(&self) -> SessionKind {
        SessionKind::of(self.durability, &self.attributes)
    }

    /// Names this state of the session.
    pub fn revision(&self) -> SessionRevision {
        let Self { uid, changed_unix_ms: changed_ms, appends, blocks, tokens, .. } = *self;
        SessionRevision { uid, changed_ms, appends, blocks, tokens }
    }

    /// Whether the session has durable blocks or token ids, and no node has all of them.
    pub fn is_damaged(&self) -> bool {
        self.replicas.is_empty() && (self.tokens > 0 || self.durability == Durability::Durable && self.blocks > 0)
    }
}

/// Reads a revision in a message. `None`: the field is empty.
pub fn revision_from_proto(text: &str) -> Result<Option<SessionRevision>> {
    (!text.is_empty()).then(|| text.parse()).transpose()
}

/// Returns the text for a revision in a message.
pub fn revision_to_proto(revision: Option<SessionRevision>) -> String {
    revision.map(|revision| revision.to_string()).unwrap_or_default()
}

/// Reads the session in a reply. `None`: it has none.
pub fn session_from_proto(info: Option<v1::SessionInfo>) -> Result<Option<SessionInfo>> {
    let info = info.unwrap_or_default();
    let Some((name, state)) = info.name.zip(convert::session_state_opt_from_proto(info.state)?) else {
        return Ok(None);
    };
    let parent = ForkOrigin { id: info.parent_id, blocks: info.parent_blocks };
    Ok(Some(SessionInfo {
        parent: (!parent.id.is_empty()).then_some(parent),
        id: name.session_id,
        handle: convert::handle_from_proto(name.handle)?,
        state,
        durability: convert::durability_from_proto(info.durability)?,
        blocks: info.blocks,
        tokens: info.tokens,
        ttl: convert::long_millis_from_proto(info.ttl_ms),
        expires_in: convert::long_millis_from_proto(info.expires_in_ms),
        priority: info.priority,
        attributes: info.attributes.into_iter().collect(),
        pinned: convert::tier_opt_from_proto(info.pinned),
        finished: info.finished,
        created_unix_ms: info.created_unix_ms,
        changed_unix_ms: info.changed_unix_ms,
        appends: info.appends,
        weights_current: info.weights_current,
        uid: info.uid,
        replicas: info.replicas,
    }))
}

/// Returns the message from which [`session_from_proto`] has read a session.
pub fn session_to_proto(info: &SessionInfo) -> v1::SessionInfo {
    let SessionInfo {
        blocks,
        tokens,
        priority,
        finished,
        created_unix_ms,
        changed_unix_ms,
        appends,
        weights_current,
        uid,
        ..
    } = *info;
    let parent = info.parent.clone();
    v1::SessionInfo {
        name: Some(v1::SessionName {
            handle: Some(convert::handle_to_proto(info.handle)),
            session_id: info.id.clone(),
        }),
        state: convert::session_state_to_proto(info.state),
        durability: convert::durability_to_proto(info.durability),
        blocks,
        tokens,
        ttl_ms: info.ttl.map_or(0, convert::long_millis_to_proto),
        expires_in_ms: info.expires_in.map_or(0, convert::long_millis_to_proto),
        priority,
        attributes: info.attributes.clone().into_iter().collect(),
        parent_blocks: parent.as_ref().map_or(0, |parent| parent.blocks),
        parent_id: parent.map(|parent| parent.id).unwrap_or_default(),
        pinned: convert::tier_opt_to_proto(info.pinned),
        finished,
        created_unix_ms,
        changed_unix_ms,
        appends,
        weights_current,
        uid,
        replicas: info.replicas.clone(),
        revision: info.revision().to_string(),
    }
}

/// A block of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestBlock {
    /// Digest of the key.
    pub digest: Digest,
    /// The key. `None` if no copy of the block exists.
    pub key: Option<Bytes>,
    /// Worst status of all parts.
    pub status: PartStatus,
    /// Slowest tier from which a part must be read. It is `Remote` for a miss if other nodes store the block.
    pub tier: Option<Tier>,
    /// The tiers that have a complete copy of the block, fastest first.
    pub tiers: Vec<Tier>,
    /// Reason why the block is missing.
    pub reason: Option<MissReason>,
    /// Durability of the block.
    pub durability: Durability,
    /// Size of all parts, in bytes.
    pub bytes: u64,
    /// Explanation in one sentence if the block is missing.
    pub why: String,
}

impl ManifestBlock {
    /// Whether the block can be read from some tier.
    pub fn is_here(&self) -> bool {
        matches!(self.status, PartStatus::Hit | PartStatus::Loading)
    }
}

/// Reads a block of a manifest.
pub fn block_from_proto(block: v1::ManifestBlock) -> Result<ManifestBlock> {
    Ok(ManifestBlock {
        digest: Digest::from_slice(&block.digest)?,
        key: (!block.key.is_empty()).then_some(block.key),
        // An unknown status of a newer server is a miss.
        status: convert::status_from_proto(block.status).unwrap_or(PartStatus::Miss),
        tier: convert::tier_opt_from_proto(block.tier),
        tiers: block.tiers.iter().filter_map(|tier| convert::tier_opt_from_proto(*tier)).collect(),
        reason: convert::reason_opt_from_proto(block.reason),
        durability: convert::durability_from_proto(block.durability)?,
        bytes: block.bytes,
        why: block.why,
    })
}
