//! Format of the keys and values in the store.
//!
//! A key has these fields, with their sizes in bytes. Numbers are big-endian, so the keys of a slot are one range, and so are
//! those of a session. The head of a session comes first.
//!
//! | slot 2 | namespace 4 | uid 8 | tag 1: 0 head, 1 run, 2 text | number 4: of the run or text, 0 for a head |
//!
//! The value depends on the tag:
//!
//! - Head: version 2, then in [postcard](https://postcard.jamesmunns.com/wire-format) the id, the fields of [`Session`] that
//!   are not skipped, the numbers of its blocks, token blocks and tokens, and its replicas. Version 1 has no replicas.
//!   Version 3 adds the [`Residence`], and is used only if that differs from its default. Version 4 adds the
//!   [`TtlStart`], and is used only for a session that has one.
//! - Run: 1 to 32 digests of 16 bytes.
//! - Text: version 1, then a [`TokenBlock`](super::TokenBlock) in postcard.
//!
//! The garbage collection epochs of all nodes are one value in postcard, under the key `FF FF`. The log index of the last
//! departure in a bucket of names is under `FF FE` and the bucket's number, and `FF FD` records that a session has left.
//! `FF FB`, followed by zeros, records that an edit or a redating has been applied. Its value is the version of the commands, 8.
//!
//! The uid is random, and the slot is bits 32 and up of the FNV-1a hash of namespace (little-endian) and id, modulo 1,024. The
//! state is damaged if runs or texts have a gap or disagree with their head, or if two sessions share a name. Only nodes with
//! an archive write heads of version 3, and propose the commands that rename, replace or move sessions.
//!
//! Ids that begin with the byte 1 belong to internal sessions. These are unfinished restores; the archive's tombstones,
//! `lost FOLDER`, `owner`, `receipts` and `scan` in namespace 0; `erased UID UID`, with a deleted session's blocks and in
//! `signed` the members that have removed them; `outdated UID TIME`, which keeps older copies of an expired session from
//! returning; `note NAMESPACE WEIGHTS_VERSION INDEX RANDOM`; `removed blocks`, with the blocks of durable sessions that
//! clients have removed; and `dropped blocks`, whose attributes `until_ms` and
//! `before_weights_version` select the archived blocks that are not reused.

use serde::{Deserialize, Serialize};

use super::{RUN_BLOCKS, Replica, Residence, Session, SessionId, SessionName, TtlStart, release_0_1};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{Digest, MemberId, NamespaceId};
use crate::types::Durability;
use crate::versions::FormatVersions;

const VALUES: FormatVersions<u8> = FormatVersions { name: "value of the sessions", oldest: 1, current: 1 };
const HEADS: FormatVersions<u8> = FormatVersions { name: "head of a session", oldest: 1, current: 4 };
pub(super) const KEY_BYTES: usize = 19;

/// The key of the garbage collection epochs. No session is in this slot.
pub(super) const GC_KEY: [u8; 2] = [0xFF; 2];
/// The start of the keys of departures.
pub(super) const DEPARTURES_KEY: [u8; 2] = [0xFF, 0xFE];
/// This key exists once a session has left for the archive.
pub(super) const HAS_LEFT_KEY: [u8; 2] = [0xFF, 0xFD];
/// This key exists once the blocks of a session have left without its record.
pub(super) const BLOCKS_LEFT_KEY: [u8; 2] = [0xFF, 0xFC];
/// This key exists once an edit has been applied. It has the form of a head's key, and its value begins with a version above that of
/// any head, so that releases without edits refuse the state as that of a newer one.
pub(super) const HAS_EDITS_KEY: [u8; KEY_BYTES] = *b"\xFF\xFB\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

/// The kind of a stored value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Piece {
    Head,
    Run(u32),
    TokenBlock(u32),
}

/// Returns the key of a value.
pub(super) fn key(name: &SessionName, uid: u64, piece: Piece) -> Vec<u8> {
    let (tag, number) = match piece {
        Piece::Head => (0, 0),
        Piece::Run(n) => (1, n),
        Piece::TokenBlock(n) => (2, n),
    };
    let mut key = Vec::with_capacity(KEY_BYTES);
    key.extend(name.slot().to_be_bytes());
    key.extend(name.namespace.0.to_be_bytes());
    key.extend(uid.to_be_bytes());
    key.push(tag);
    key.extend(u32::to_be_bytes(number));
    key
}

/// Returns the slot, namespace, uid and kind of a key.
pub(super) fn parse(key: &[u8]) -> Result<(u16, NamespaceId, u64, Piece)> {
    let bad = || corrupt("a key is not valid");
    let key: &[u8; KEY_BYTES] = key.try_into().map_err(|_| bad())?;
    let [s0, s1, n0, n1, n2, n3, u0, u1, u2, u3, u4, u5, u6, u7, tag, m0, m1, m2, m3] = *key;
    let number = u32::from_be_bytes([m0, m1, m2, m3]);
    let piece = match (tag, number) {
        (0, 0) => Piece::Head,
        (1, n) => Piece::Run(n),
        (2, n) => Piece::TokenBlock(n),
        _ => return Err(bad()),
    };
    let namespace = NamespaceId(u32::from_be_bytes([n0, n1, n2, n3]));
    Ok((u16::from_be_bytes([s0, s1]), namespace, u64::from_be_bytes([u0, u1, u2, u3, u4, u5, u6, u7]), piece))
}

/// Returns the value of a head. It includes the lengths of the session's lists, so that a session with missing values is
/// detected.
pub(super) fn head(id: &SessionId, s: &Session) -> Vec<u8> {
    let head = (id, s, s.manifest.len(), s.token_blocks.len() as u32, s.tokens, &s.replicas);
    // As in `encode`.
    if s.is_redated() {
        return postcard::to_vec(&(HEADS.current, head, &s.residence, s.ttl_start)).unwrap_or_default();
    }
    match s.residence == Residence::default() {
        true => postcard::to_vec(&(2u8, head)).unwrap_or_default(),
        false => postcard::to_vec(&(3u8, head, &s.residence)).unwrap_or_default(),
    }
}

/// Reads a head. Returns the session without its lists, and their expected lengths.
pub(super) fn read_head(uid: u64, value: &[u8]) -> Result<(SessionId, Session, Lengths)> {
    let mut ttl_start = TtlStart::default();
    let (rest, replicas, residence): (HeadFields, Option<Vec<Replica>>, Residence) = match versioned(value, HEADS)? {
        (1, fields) => (whole(&release_0_1::session_head(fields).unwrap_or_default())?, None, Residence::default()),
        (2, fields) => whole(fields).map(|(rest, replicas)| (rest, Some(replicas), Residence::default()))?,
        (3, fields) => whole(fields).map(|(rest, replicas, residence)| (rest, Some(replicas), residence))?,
        (_, fields) => {
            let (rest, replicas, residence, start) = whole(fields)?;
            ttl_start = start;
            (rest, Some(replicas), residence)
        }
    };
    let (id, session, blocks, token_blocks, tokens) = rest;
    SessionId::new(id.as_internal().unwrap_or(id.as_str())).map_err(|_| corrupt("the id of a session is not valid"))?;
    // Before there were clusters, the only node had all durable blocks.
    let has_durable_blocks = token_blocks > 0 || session.durability == Durability::Durable && blocks > 0;
    let only = || has_durable_blocks.then_some(Replica { node: MemberId::FIRST, incomplete_since: 0 });
    let replicas = replicas.unwrap_or_else(|| only().into_iter().collect());
    Ok((id, Session { uid, tokens, replicas, residence, ttl_start, ..session }, (blocks, token_blocks)))
}

/// A head without replicas, as in version 1.
type HeadFields = (SessionId, Session, u64, u32, u64);

/// Numbers of blocks and of token blocks.
pub(super) type Lengths = (u64, u32);

/// Returns the value of a run.
pub(super) fn run(digests: &[Digest]) -> Vec<u8> {
    digests.iter().flat_map(|d| d.as_bytes().iter().copied()).collect()
}

/// Reads the digests of a run.
pub(super) fn read_run(value: &[u8]) -> Result<Vec<Digest>> {
    let (digests, rest) = value.as_chunks::<16>();
    if !rest.is_empty() || digests.is_empty() || digests.len() > RUN_BLOCKS {
        return Err(corrupt("a run of a manifest does not have 1 to 32 complete digests"));
    }
    digests.iter().map(|d| Digest::from_slice(d)).collect()
}

pub(super) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    // This fails only for types that postcard does not support, and none of these is one.
    postcard::to_vec(&(VALUES.current, value)).unwrap_or_default()
}

pub(super) fn decode<'a, T: Deserialize<'a>>(value: &'a [u8]) -> Result<T> {
    whole(versioned(value, VALUES)?.1)
}

/// Returns the version of a value and its fields.
fn versioned(value: &[u8], versions: FormatVersions<u8>) -> Result<(u8, &[u8])> {
    let (&version, fields) = value.split_first().ok_or_else(|| corrupt("a value is empty"))?;
    versions.check(version).map(|()| (version, fields))
}

fn whole<'a, T: Deserialize<'a>>(fields: &'a [u8]) -> Result<T> {
    match postcard::take_from_bytes(fields) {
        Ok((value, [])) => Ok(value),
        _ => Err(corrupt("a value cannot be read")),
    }
}

pub(super) fn corrupt(why: &'static str) -> Error {
    Error::new(ErrorKind::Corrupt, "the stored sessions are damaged").with("why", why)
}
