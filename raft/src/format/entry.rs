//! An entry of the log, and the command in it.
//!
//! Entry, after the seal. The kind in the seal is 0 for a command, and 1 or 2 for a change of the members, with raft's own
//! numbers:
//!
//! | at | size | field |
//! |---|---|---|
//! | 0 | 8 | term |
//! | 8 | 4 | m, bytes of the context |
//! | 12 | m | context: empty, or the `ForwardedId` of a command that another member forwarded to the leader |
//! | 12 + m | n | data: a command, or raft's own change of members; empty in the first entry of a leader |
//!
//! Command. It is also part of messages, which have no seal:
//!
//! | at | size | field |
//! |---|---|---|
//! | 0 | 1 | version, 1 |
//! | 1 | 8 | stamp of the leader that proposed it, ms |
//! | 9 | n | bytes of the state machine |

use raft::eraftpb::{Entry, EntryType};

use super::{FieldReader, seal};
use crate::error::{Error, ErrorKind, Result};

/// Version of the format of commands.
pub const COMMAND_VERSION: u8 = 1;
/// The version of the first release. Every version since then is read.
const OLDEST_COMMAND_VERSION: u8 = 1;

/// Encodes an entry for this `key`.
pub fn encode(key: &[u8], entry: &Entry) -> Vec<u8> {
    let mut value = seal::unsealed(entry.entry_type as u8, 12 + entry.context.len() + entry.data.len());
    value.extend_from_slice(&entry.term.to_le_bytes());
    // The context is always a few bytes that raft has written.
    value.extend_from_slice(&(entry.context.len() as u32).to_le_bytes());
    value.extend_from_slice(&entry.context);
    value.extend_from_slice(&entry.data);
    seal::seal(key, value)
}

/// Decodes an entry.
///
/// # Errors
/// `Corrupt`, `NewerVersion`.
pub fn decode(key: &[u8], index: u64, value: &[u8]) -> Result<Entry> {
    let (kind, body) = seal::open(key, value)?;
    let entry_type = EntryType::from_i32(i32::from(kind))
        .ok_or_else(|| Error::new(ErrorKind::Corrupt, "an entry of an unknown kind").with("kind", kind))?;
    let mut r = FieldReader(body);
    let term = r.u64()?;
    let context = r.u32()? as usize;
    let context = r.take(context)?.to_vec();
    let mut entry = Entry { term, index, context, data: r.0.to_vec(), ..Entry::default() };
    entry.set_entry_type(entry_type);
    Ok(entry)
}

/// A command with the stamp of the leader.
pub(crate) fn stamped(stamp_ms: u64, command: &[u8]) -> Vec<u8> {
    [&[COMMAND_VERSION][..], &stamp_ms.to_le_bytes(), command].concat()
}

/// Replaces the stamp of a command that another member has forwarded.
pub(crate) fn stamp_again(data: &mut [u8], stamp_ms: u64) {
    if let Some(stamp) = data.get_mut(1..9) {
        stamp.copy_from_slice(&stamp_ms.to_le_bytes());
    }
}

/// Identifies a command that a member has forwarded to the leader. It is the context of its entry, so the member finds the
/// result when it applies the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ForwardedId {
    /// The member.
    pub node: u64,
    /// The number that the member gave the command. It is not used again, also not after a restart.
    pub number: u64,
    /// The term in which it was forwarded. Only the leader of this term may accept it.
    pub term: u64,
}

impl ForwardedId {
    pub fn encode(self) -> Vec<u8> {
        [self.node, self.number, self.term].iter().flat_map(|n| n.to_le_bytes()).collect()
    }

    /// `None`: the command was not forwarded.
    pub fn decode(context: &[u8]) -> Option<Self> {
        let (numbers, []) = context.as_chunks::<8>() else { return None };
        let [node, number, term] = numbers else { return None };
        let [node, number, term] = [node, number, term].map(|bytes| u64::from_le_bytes(*bytes));
        Some(Self { node, number, term })
    }
}

/// The stamp and the command.
///
/// # Errors
/// `NewerVersion`, `Corrupt`.
pub(crate) fn unstamped(data: &[u8]) -> Result<(u64, &[u8])> {
    let mut r = FieldReader(data);
    let version = r.take(1)?[0];
    if version < OLDEST_COMMAND_VERSION {
        return Err(Error::new(ErrorKind::Corrupt, "a command in the raft log has no valid version"));
    }
    if version > COMMAND_VERSION {
        return Err(Error::new(ErrorKind::NewerVersion, "a command in the raft log has a newer version")
            .with("version", version));
    }
    Ok((r.u64()?, r.0))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn entries_come_back(term: u64, index: u64, kind in 0..3i32, data: Vec<u8>, context: Vec<u8>) {
            let entry = Entry { entry_type: kind, term, index, data, context, sync_log: false };
            prop_assert_eq!(decode(b"k", index, &encode(b"k", &entry)).unwrap(), entry);
        }

        #[test]
        fn commands_come_back(stamp: u64, command: Vec<u8>) {
            let data = stamped(stamp, &command);
            prop_assert_eq!(unstamped(&data).unwrap(), (stamp, &command[..]));
        }

        #[test]
        fn arbitrary_bytes_never_panic(body: Vec<u8>) {
            let _ = unstamped(&body);
            let _ = decode(b"k", 1, &seal::sealed(b"k", &body));
        }
    }

    #[test]
    fn a_forwarded_command_keeps_its_id_and_gets_the_stamp_of_the_leader() {
        let id = ForwardedId { node: 3, number: u64::MAX, term: 7 };
        assert_eq!(ForwardedId::decode(&id.encode()), Some(id));
        assert_eq!(ForwardedId::decode(&[]), None);
        let mut data = stamped(1, b"x");
        stamp_again(&mut data, 5);
        assert_eq!(data, stamped(5, b"x"));
    }

    #[test]
    fn a_command_of_a_newer_version_is_named() {
        let mut data = stamped(1, b"x");
        data[0] += 1;
        assert_eq!(unstamped(&data).unwrap_err().kind(), ErrorKind::NewerVersion);
    }

    /// The format is final: every version must read these bytes.
    #[test]
    fn golden_entry() {
        let entry = Entry { term: 2, index: 7, data: stamped(5, b"hi"), ..Entry::default() };
        let value = encode(&crate::format::entry_key(crate::RaftGroupId::ZERO, 7), &entry);
        let hex: String = value.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, GOLDEN);
    }

    const GOLDEN: &str = "010000000faed0000200000000000000000000000105000000000000006869";
}
