//! Reads the session files of release 0.1.0 (`KVKSESS`). Each piece ends with its crc32, and numbers are little-endian.
//!
//! ```text
//! head     magic 8, version 4, length 4, JSON
//! record   kind 4, length 4, body
//!   1 token ids   index of the first 8, ids
//!   2 content     first token 8, tokens 4, id
//!   3 block       index 4, parts 4, reason why parts are missing 4, digest 16, key
//!   4 part        group 2, rank 2, payload
//!   5 end         counts 56, crc32 of everything before this record 4
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read as _};
use std::os::unix::fs::FileExt as _;

use bytes::{Buf as _, Bytes};
use kvkeep_core::layout::MAX_PART_BYTES;
use kvkeep_core::release_0_1::{OldDurability, OldLayout};
use kvkeep_core::{Error, ErrorKind, MissReason, Result};
use serde::Deserialize;

use super::tar_file::{Block, Content, Manifest, Part, Reader, Session, unreadable, within_limits};
use crate::key::KeyArg;

/// The magic and the only version.
const MAGIC: &[u8; 12] = b"KVKSESS\n\x01\0\0\0";
/// The kind of the last record.
const END: u32 = 5;

#[derive(Deserialize)]
struct OldHeader {
    written_by: String,
    namespace: String,
    format: OldLayout,
    revision_digest: String,
    session: OldSession,
}

#[derive(Deserialize)]
struct OldSession {
    id: String,
    class: OldDurability,
    closed: bool,
    ttl_ms: u64,
    priority: i32,
    attributes: BTreeMap<String, String>,
    positions: u64,
    tokens: u64,
    created_unix_ms: u64,
    changed_unix_ms: u64,
}

/// Whether release 0.1.0 has written this file.
pub fn has_written(file: &File) -> bool {
    let mut magic = [0; MAGIC.len()];
    file.read_exact_at(&mut magic, 0).is_ok() && magic == *MAGIC
}

/// Verifies the whole file, and finds its parts. Only one record is in memory at a time.
pub fn open(file: File) -> Result<Reader> {
    let mut pieces = Pieces { from: BufReader::new(&file), at: 0, sum: crc32fast::Hasher::new() };
    let (_, json) = pieces.next::<16>()?;
    let header: OldHeader = serde_json::from_slice(&json).map_err(|e| damaged(0).with("why", e))?;
    let blocks = header.session.positions;
    let tokens = header.session.tokens;
    within_limits(blocks, tokens)?;
    let mut contents = Contents { manifest: manifest(header), token_ids: Vec::new(), offsets: Vec::new() };
    loop {
        let at = pieces.at;
        let sum_before = pieces.sum.clone().finalize();
        let (kind, body) = pieces.next::<8>()?;
        let is_right = match kind {
            END => body.ends_with(&sum_before.to_le_bytes()) && contents.manifest.blocks.len() as u64 == blocks,
            _ => contents.add(kind, body, at + 8).is_some(),
        };
        if !is_right || contents.manifest.blocks.len() as u64 > blocks || contents.token_ids.len() as u64 > tokens {
            return Err(damaged(at));
        }
        if kind == END {
            break;
        }
    }
    let Contents { mut manifest, token_ids, offsets } = contents;
    manifest.tokens = token_ids.len() as u64;
    // The last tokens of an image are missing if the session had lost token ids.
    manifest.content.retain(|content| content.first_token.saturating_add(content.tokens.into()) <= manifest.tokens);
    Reader::from_offsets(file, manifest, token_ids, offsets)
}

fn manifest(header: OldHeader) -> Manifest {
    let OldHeader { written_by, namespace, format, revision_digest, session: old } = header;
    let session = Session {
        id: old.id,
        durability: old.class.into(),
        closed: old.closed,
        ttl_ms: old.ttl_ms,
        priority: old.priority,
        pinned: None,
        finished: false,
        attributes: old.attributes,
        tokens: old.tokens,
        created_unix_ms: old.created_unix_ms,
        changed_unix_ms: old.changed_unix_ms,
    };
    Manifest { written_by, ..Manifest::new(namespace, format.into(), revision_digest, session) }
}

/// The records so far, without payloads.
struct Contents {
    manifest: Manifest,
    token_ids: Vec<u32>,
    /// The offset of each payload in the file.
    offsets: Vec<u64>,
}

impl Contents {
    /// Adds a record whose body begins at the byte `at`. `None`: it is invalid. The checksum at the end confirms the order.
    fn add(&mut self, kind: u32, mut body: Bytes, at: u64) -> Option<()> {
        match kind {
            1 => self.token_ids.extend(body.get(8..)?.as_chunks().0.iter().map(|id| u32::from_le_bytes(*id))),
            2 => {
                let first_token = body.try_get_u64_le().ok()?;
                let tokens = body.try_get_u32_le().ok()?;
                self.manifest.content.push(Content { first_token, tokens, id: KeyArg(body) });
            }
            3 => {
                let key = body.get(28..)?;
                let key = (!key.is_empty()).then(|| KeyArg(body.slice_ref(key)));
                let missing = MissReason::from_code(body[8]).map(|reason| reason.word().to_owned());
                self.manifest.blocks.push(Block { key, missing, parts: Vec::new() });
            }
            4 => {
                let group = body.try_get_u16_le().ok()?;
                let rank = body.try_get_u16_le().ok()?;
                let part = Part { group, rank, bytes: body.len() as u64, crc32: crc32fast::hash(&body) };
                self.manifest.blocks.last_mut()?.parts.push(part);
                self.offsets.push(at + 4);
            }
            _ => return None,
        }
        Some(())
    }
}

/// Reads the head and the records.
struct Pieces<'a> {
    from: BufReader<&'a File>,
    at: u64,
    /// The checksum of the bytes before `at`.
    sum: crc32fast::Hasher,
}

impl Pieces<'_> {
    /// Reads a piece whose prefix has `N` bytes and ends with two numbers: any, and the length of the body. Returns the first of them and
    /// the body.
    fn next<const N: usize>(&mut self) -> Result<(u32, Bytes)> {
        let at = self.at;
        let mut piece = vec![0; N];
        self.from.read_exact(&mut piece).map_err(|e| unreadable(e).with("at_byte", at))?;
        let mut numbers = &piece[N - 8..];
        let kind = numbers.get_u32_le();
        let length = numbers.get_u32_le() as usize;
        if length as u64 > MAX_PART_BYTES + 4 {
            return Err(damaged(at));
        }
        piece.resize(N + length + 4, 0);
        self.from.read_exact(&mut piece[N..]).map_err(|e| unreadable(e).with("at_byte", at))?;
        if piece[N + length..] != crc32fast::hash(&piece[..N + length]).to_le_bytes() {
            return Err(damaged(at));
        }
        self.sum.update(&piece);
        self.at += piece.len() as u64;
        Ok((kind, Bytes::from(piece).slice(N..N + length)))
    }
}

fn damaged(at: u64) -> Error {
    Error::new(ErrorKind::Corrupt, "the session backup is damaged: export or copy it again").with("at_byte", at)
}
