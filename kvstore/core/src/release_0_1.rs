//! Reads the layouts, durabilities and sessions of release 0.1.0. The modules of this name in `kvkeep-tiers`, `kvkeep-node` and
//! `kvkeep-ctl` read its files. The names of the fields are part of the stored JSON.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{Digest, KeyDomain, MemberId, TenantId, WeightsVersion};
use crate::layout::{Group, KvLayout, Rule, SizeRule, Topology};
use crate::session::{
    Declared, ReplicaAck, SessionChange, SessionCommand, SessionCut, SessionId, SessionName, TokenBlock,
};
use crate::types::Durability;

/// The acknowledgement of the only node, for appends that are still in the log. [`gc_epochs`] makes it valid.
const ACK: ReplicaAck = ReplicaAck { node: MemberId::FIRST, gc_epoch: 1 };

/// The domain of a tenant's keys. Headers on NVMe and sessions hold digests that depend on it.
pub(crate) fn key_domain(tenant: TenantId) -> KeyDomain {
    KeyDomain(tenant.0.into())
}

/// A durability.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the conversion says what they mean")]
pub enum OldDurability {
    Cache,
    Replicated,
    Durable,
}

impl From<OldDurability> for Durability {
    fn from(old: OldDurability) -> Self {
        match old {
            // The release had no clusters, so a replicated block was a cached one.
            OldDurability::Cache | OldDurability::Replicated => Self::Cached,
            OldDurability::Durable => Self::Durable,
        }
    }
}

/// The durability with this number in a file.
pub fn durability(code: u8) -> Option<Durability> {
    let all = [OldDurability::Cache, OldDurability::Replicated, OldDurability::Durable];
    all.get(usize::from(code).checked_sub(1)?).map(|old| (*old).into())
}

/// The durability in the header of a part, of any release. Only release 0.1.0 has written another byte than 0 after it.
pub fn header_durability(code: u8, next: u8) -> Option<Durability> {
    if next == 0 { Durability::from_code(code) } else { durability(code) }
}

/// A layout. Its conversion has the same fingerprint.
#[derive(Debug, Deserialize)]
pub struct OldLayout {
    model: String,
    dtype: String,
    layout: String,
    hash_algorithm: String,
    hash_seed: String,
    tokens_per_key: u32,
    topology: Topology,
    groups: Vec<OldGroup>,
    #[serde(default)]
    prefill_us_per_token: u32,
    #[serde(default)]
    prefill_doubles_at_tokens: u32,
}

#[derive(Debug, Deserialize)]
struct OldGroup {
    rule: Rule,
    tokens_per_block: u32,
    shards: u16,
    replicated: bool,
    size: SizeRule,
}

impl From<OldLayout> for KvLayout {
    fn from(old: OldLayout) -> Self {
        let group = |OldGroup { rule, tokens_per_block, shards, replicated, size }| Group {
            rule,
            tokens_per_part: tokens_per_block,
            ranks: shards,
            replicated,
            size,
        };
        Self {
            model: old.model,
            dtype: old.dtype,
            memory_layout: old.layout,
            hash_algorithm: old.hash_algorithm,
            hash_seed: old.hash_seed,
            tokens_per_block: old.tokens_per_key,
            topology: old.topology,
            groups: old.groups.into_iter().map(group).collect(),
            prefill_us_per_token: old.prefill_us_per_token,
            prefill_doubles_at_tokens: old.prefill_doubles_at_tokens,
            near_row_values: 0,
        }
    }
}

/// Converts the fields of a session's head of version 1, in which the durability has other numbers.
pub(crate) fn session_head(fields: &[u8]) -> Option<Vec<u8>> {
    type Beginning = (SessionId, TenantId, WeightsVersion, bool);
    let ((beginning, old), rest) = postcard::take_from_bytes::<(Beginning, OldDurability)>(fields).ok()?;
    let mut head = postcard::to_extend(&(beginning, Durability::from(old)), Vec::new()).ok()?;
    head.extend(rest);
    Some(head)
}

#[derive(Deserialize)]
enum OldSessionCommand {
    Open(SessionName, TenantId, WeightsVersion, u64, OldDeclared, Option<(SessionId, SessionCut)>),
    Append(SessionName, u64, WeightsVersion, u64, Vec<Digest>, Option<TokenBlock>),
    Truncate(SessionName, WeightsVersion, SessionCut),
    Set(SessionName, SessionChange),
    Delete(SessionName),
    Expire(u32),
}

#[derive(Deserialize)]
struct OldDeclared(Option<OldDurability>, u64, i32, BTreeMap<String, String>);

/// Converts a command of version 1 that was logged at `clock_ms`.
///
/// # Errors
/// `Corrupt` if the bytes are no such command.
pub fn session_command(bytes: &[u8], clock_ms: u64) -> Result<SessionCommand> {
    let Some(Ok((old, []))) = bytes.strip_prefix(&[1]).map(postcard::take_from_bytes) else {
        return Err(Error::new(ErrorKind::Corrupt, "a session command of release 0.1.0 cannot be read"));
    };
    Ok(match old {
        OldSessionCommand::Open(name, tenant, weights_version, uid, declared, from) => {
            let OldDeclared(durability, ttl_ms, priority, attributes) = declared;
            let declared = Declared { durability: durability.map(Into::into), ttl_ms, priority, attributes };
            SessionCommand::Open { name, tenant, weights_version, uid, declared, from }
        }
        OldSessionCommand::Append(name, uid, weights_version, from_block, digests, text) => {
            SessionCommand::Append { name, uid, weights_version, from_block, digests, text, acks: vec![ACK] }
        }
        OldSessionCommand::Truncate(name, weights_version, cut) => {
            SessionCommand::Truncate { name, weights_version, cut }
        }
        OldSessionCommand::Set(name, change) => SessionCommand::Set { name, change },
        OldSessionCommand::Delete(name) => SessionCommand::Delete { name },
        OldSessionCommand::Expire(most) => SessionCommand::Expire { due_ms: clock_ms, most },
    })
}

/// The key and the value that the stored sessions need for the appends of [`session_command`].
pub fn gc_epochs() -> (Vec<u8>, Vec<u8>) {
    // The value has version 1, and one pair: the node and the epoch of `ACK`.
    (vec![0xFF; 2], vec![1, 1, 1, 1])
}
