//! Reads the sessions of release 0.1.0 and their commands.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::{Declared, ReplicaAck, SessionChange, SessionCommand, SessionCut, SessionId, SessionName, TokenBlock};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{Digest, MemberId, TenantId, WeightsVersion};
use crate::release_0_1::OldDurability;
use crate::types::Durability;

/// The acknowledgement of the only node, for appends that are still in the log. [`gc_epochs`] makes it valid.
const ACK: ReplicaAck = ReplicaAck { node: MemberId::FIRST, gc_epoch: 1 };

/// Converts the fields of a session's head of version 1, in which the durability has other numbers.
pub(crate) fn session_head(fields: &[u8]) -> Option<Vec<u8>> {
    type Beginning = (SessionId, TenantId, WeightsVersion, bool);
    let ((beginning, old), rest) = postcard::take_from_bytes::<(Beginning, OldDurability)>(fields).ok()?;
    let mut head = postcard::to_vec(&(beginning, Durability::from(old))).ok()?;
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
