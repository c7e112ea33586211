//! Consecutive blocks of a prefix, with everything that an event says about them.
//!
//! The stored form, `segments-1`, is a MessagePack array: the index of the first block, the parent's hash or nil, the
//! hashes, the token ids, the tail, and the adapter's id and name or nil.

use std::ops::Range;
use std::slice::ChunksExact;

use bytes::Bytes;
use rmp::{Marker, decode};

use super::packer::Packer;

const STORED_FIELDS: usize = 7;
const TOKEN_BYTES: usize = size_of::<i32>();

/// The sizes of blocks and segments. None is zero.
#[derive(Clone, Copy)]
pub(super) struct Spacing {
    /// Tokens in a block of vLLM, which has one hash.
    pub(super) event_tokens: usize,
    /// Blocks of vLLM in a stored block.
    pub(super) hashes_per_block: usize,
    /// A stored segment begins at a multiple of this many blocks, and is no longer.
    pub(super) segment_blocks: usize,
}

impl Spacing {
    pub(super) fn block_tokens(self) -> usize {
        self.event_tokens * self.hashes_per_block
    }
}

/// Methods count blocks from the segment's start, and rely on [`Self::has_whole_blocks`].
pub(super) struct Segment {
    pub(super) spacing: Spacing,
    pub(super) first_block: usize,
    pub(super) parent_hash: Option<Vec<u8>>,
    /// Joined, and all of the same length.
    pub(super) hashes: Vec<u8>,
    /// Native `i32`, as vLLM holds them.
    pub(super) token_ids: Vec<u8>,
    /// What follows the hash in a key.
    pub(super) tail: Vec<u8>,
    pub(super) adapter_id: Option<i64>,
    pub(super) adapter_name: Option<String>,
}

impl Segment {
    pub(super) fn has_whole_blocks(&self) -> bool {
        self.token_ids.len().is_multiple_of(self.spacing.block_tokens() * TOKEN_BYTES)
            && !self.hashes.is_empty()
            && self.hashes.len().is_multiple_of(self.blocks() * self.spacing.hashes_per_block)
    }

    pub(super) fn blocks(&self) -> usize {
        self.token_ids.len() / (self.spacing.block_tokens() * TOKEN_BYTES)
    }

    pub(super) fn byte_count(&self) -> usize {
        self.hashes.len() + self.token_ids.len()
    }

    pub(super) fn hashes_of(&self, blocks: Range<usize>) -> ChunksExact<'_, u8> {
        self.cut(&self.hashes, blocks).chunks_exact(self.hash_bytes())
    }

    pub(super) fn token_ids_of(&self, blocks: Range<usize>) -> impl ExactSizeIterator<Item = i64> {
        self.cut(&self.token_ids, blocks).as_chunks().0.iter().map(|id| i32::from_ne_bytes(*id).into())
    }

    pub(super) fn hash_before(&self, block: usize) -> Option<&[u8]> {
        block.checked_sub(1).map(|before| self.last_hash(before)).or(self.parent_hash.as_deref())
    }

    pub(super) fn key(&self, block: usize) -> Bytes {
        [self.last_hash(block), &self.tail].concat().into()
    }

    pub(super) fn parent_key(&self) -> Option<Bytes> {
        self.parent_hash.as_deref().map(|hash| [hash, &self.tail].concat().into())
    }

    /// Copies at least one of the blocks.
    pub(super) fn slice(&self, blocks: Range<usize>) -> Self {
        Self {
            first_block: self.first_block + blocks.start,
            parent_hash: self.hash_before(blocks.start).map(Vec::from),
            hashes: self.cut(&self.hashes, blocks.clone()).to_vec(),
            token_ids: self.cut(&self.token_ids, blocks).to_vec(),
            tail: self.tail.clone(),
            adapter_name: self.adapter_name.clone(),
            ..*self
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        Packer::default()
            .array(STORED_FIELDS)
            .unsigned(self.first_block as u64)
            .optional(self.parent_hash.as_deref(), Packer::binary)
            .list(self.hashes_of(0..self.blocks()), Packer::binary)
            .list(self.token_ids_of(0..self.blocks()), Packer::signed)
            .binary(&self.tail)
            .optional(self.adapter_id, Packer::signed)
            .optional(self.adapter_name.as_deref(), Packer::text)
            .take()
    }

    /// Returns `None` for anything but a segment with this spacing. Ignores further fields.
    pub(super) fn decode(mut bytes: &[u8], spacing: Spacing) -> Option<Self> {
        let rest = &mut bytes;
        decode::read_array_len(rest).ok().filter(|fields| *fields as usize >= STORED_FIELDS)?;
        let first_block = decode::read_int(rest).ok()?;
        let parent_hash = optional(rest, binary)?.map(Vec::from);
        let hashes = list(rest, binary)?;
        let token_ids = list(rest, |rest| decode::read_int(rest).ok().map(i32::to_ne_bytes))?;
        let segment = Self {
            spacing,
            first_block,
            parent_hash,
            hashes: hashes.concat(),
            token_ids: token_ids.into_flattened(),
            tail: binary(rest)?.to_vec(),
            adapter_id: optional(rest, |rest| decode::read_int(rest).ok())?,
            adapter_name: optional(rest, text)?,
        };
        (segment.has_whole_blocks() && hashes.iter().all(|hash| hash.len() == segment.hash_bytes())).then_some(segment)
    }

    fn hash_bytes(&self) -> usize {
        self.hashes.len() / (self.blocks() * self.spacing.hashes_per_block)
    }

    fn last_hash(&self, block: usize) -> &[u8] {
        let hashes = self.cut(&self.hashes, block..block + 1);
        &hashes[hashes.len() - self.hash_bytes()..]
    }

    fn cut<'a>(&self, all: &'a [u8], blocks: Range<usize>) -> &'a [u8] {
        let each = all.len() / self.blocks();
        &all[blocks.start * each..blocks.end * each]
    }
}

fn binary<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = decode::read_bin_len(rest).ok()?;
    rest.split_off(..len as usize)
}

fn text(rest: &mut &[u8]) -> Option<String> {
    let len = decode::read_str_len(rest).ok()?;
    String::from_utf8(rest.split_off(..len as usize)?.to_vec()).ok()
}

fn list<'a, T>(rest: &mut &'a [u8], read: impl Fn(&mut &'a [u8]) -> Option<T>) -> Option<Vec<T>> {
    (0..decode::read_array_len(rest).ok()?).map(|_| read(rest)).collect()
}

fn optional<'a, T>(rest: &mut &'a [u8], read: impl Fn(&mut &'a [u8]) -> Option<T>) -> Option<Option<T>> {
    let Some(after) = rest.strip_prefix(&[Marker::Null.to_u8()]) else { return read(rest).map(Some) };
    *rest = after;
    Some(None)
}
