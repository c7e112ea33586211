//! A run: consecutive cold blocks of a prefix, in about 14 bytes each instead of the 112 of an entry. Tables come on top of both.
//!
//! The blocks of a run were stored and used together, so each resembles the one before it. A run has only the differences. Nothing is
//! lost: decoding returns the entries as they were.
//!
//! ```text
//! run   = blocks 1 | bytes of a digest 1 | digests | block | block | ...
//! block = changes 1 | the fields that have changed | for its first part: the fields of a part | further parts
//! part  = changes 1, unless it is the first one | the fields that have changed | difference of its place
//! ```
//! The number after a field is its size in bytes. The other numbers are variable-length integers. A part is compared with the one at the same position in the block before.
//!
//! Runs are also [saved](super::saving), so a change of this encoding needs a new [`SavedPrefix::FORMAT`](super::SavedPrefix::FORMAT).

use crate::ids::{Digest, GroupId, Instant, RankId, Version};
use crate::part::NvmePlace;
use crate::types::{Durability, RetainedBy};

use super::entry::{DirectoryEntry, Level};
use super::parts::{Placed, TrackedPart, TrackedParts};

/// Most blocks of a run. A change of one of them unfolds all.
pub(super) const MAX_RUN_BLOCKS: usize = 128;

/// The bits of `changes`. A set bit means that the field is stored.
const LAST_ACCESS: u8 = 1;
/// The index in the prefix is not the next one.
const INDEX: u8 = 2;
const STATE: u8 = 4;
const VERSION: u8 = 8;
/// Length, group, rank and durability of a part.
const SHAPE: u8 = 16;
/// The low bits of the place, which count the puts of the device, have not grown by one.
const LOW_BITS: u8 = 32;

const LOW_MASK: u64 = (1 << NvmePlace::LOW_BITS) - 1;

/// The fields of a block that change together, when a request uses it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct BlockState {
    accesses: u32,
    flags: u16,
    /// Class, uses and session.
    policy: [u8; 3],
    /// The number of parts. 0: one part without a list.
    listed_parts: usize,
}

/// The values of a part that a run has.
#[derive(Clone, Copy, Debug, Default)]
struct PartState {
    version: u64,
    /// From the highest bits on: group, rank (10 bits), length (32 bits), is durable, is kept for sessions.
    shape: u64,
    place: u64,
}

/// The values of the last block that was encoded or decoded.
#[derive(Default)]
struct LastBlock {
    last_access: u64,
    index: u64,
    state: BlockState,
    parts: Vec<PartState>,
}

/// The encoded blocks, from the first one in the prefix on.
#[derive(Debug, Default)]
pub(super) struct RunBytes(Box<[u8]>);

impl RunBytes {
    /// Encodes 1 to [`MAX_RUN_BLOCKS`] blocks that are only on the lower level.
    pub(super) fn encode<'a>(blocks: impl ExactSizeIterator<Item = &'a DirectoryEntry> + Clone) -> Self {
        let is_short = blocks.clone().all(|e| e.digest == e.digest.shortened());
        let width = if is_short { Digest::SHORT_BYTES } else { size_of::<Digest>() };
        let mut out = Vec::with_capacity(blocks.len() * 32);
        out.extend([blocks.len() as u8, width as u8]);
        blocks.clone().for_each(|e| out.extend(&e.digest.as_bytes()[..width]));
        let mut last = LastBlock::default();
        blocks.for_each(|e| last.encode(e, &mut out));
        // The copy leaves no unused rest of `out` in the heap.
        Self(out.as_slice().into())
    }

    /// The number of blocks. 0: this is not a run.
    pub(super) fn len(&self) -> usize {
        self.0.first().map_or(0, |len| usize::from(*len))
    }

    /// The encoding.
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Takes an encoding back. Any other bytes make [`Self::decode`] panic.
    pub(super) fn from_bytes(bytes: &[u8]) -> Self {
        Self(bytes.into())
    }

    /// The size of the encoding.
    pub(super) fn bytes(&self) -> usize {
        self.0.len()
    }

    pub(super) fn digests(&self) -> impl DoubleEndedIterator<Item = Digest> + ExactSizeIterator + '_ {
        let width = usize::from(self.0[1]);
        self.0[2..][..self.len() * width].chunks_exact(width).map(|stored| {
            let mut bytes = [0; size_of::<Digest>()];
            match stored.first_chunk() {
                Some(whole) => bytes = *whole,
                None => bytes[..Digest::SHORT_BYTES].copy_from_slice(&stored[..Digest::SHORT_BYTES]),
            }
            Digest::from_bytes(bytes)
        })
    }

    /// The entries of the blocks, without parents. `next` is the entry of the block after them. It has their namespace and quota.
    pub(super) fn decode<'a>(&'a self, next: &DirectoryEntry) -> impl Iterator<Item = DirectoryEntry> + use<'a> {
        let (layout, quota, is_linked, count) = (next.layout, next.quota(), next.parts.is_linked(), self.len());
        let next_is_on = Level::BOTH.map(|level| u32::from(next.resident(level)));
        let mut rest = &self.0[2 + count * usize::from(self.0[1])..];
        let mut last = LastBlock::default();
        self.digests().enumerate().map(move |(n, digest)| {
            last.decode(&mut rest);
            let mut e = DirectoryEntry::new(digest, layout, last.index as u32, Instant(last.last_access));
            (e.accesses, e.flags, e.children) = (last.state.accesses, last.state.flags, 1);
            [e.eviction_class, e.uses, e.session] = last.state.policy;
            e.resident_children = if n + 1 == count { next_is_on } else { [0, 1] };
            e.set_quota(quota);
            e.parts = match last.state.listed_parts {
                0 => TrackedParts::One(last.parts[0].tracked()),
                _ => TrackedParts::list(last.parts.iter().map(PartState::tracked).collect(), is_linked),
            };
            e
        })
    }
}

impl PartState {
    fn of(part: &TrackedPart) -> Self {
        let (is_durable, for_sessions) =
            (part.durability == Durability::Durable, part.retained_by == RetainedBy::Sessions);
        let at = u64::from(part.group().0) << 10 | u64::from(part.rank().0);
        let shape = at << 34 | u64::from(part.len()) << 2 | u64::from(is_durable) << 1 | u64::from(for_sessions);
        Self { version: part.version().0, shape, place: part.place().map_or(0, NvmePlace::raw) }
    }

    fn tracked(&self) -> TrackedPart {
        let (group, rank) = (GroupId((self.shape >> 44) as u16), RankId((self.shape >> 34) as u16 & 0x3ff));
        let durability = if self.shape & 2 != 0 { Durability::Durable } else { Durability::Cached };
        let retained_by = if self.shape & 1 != 0 { RetainedBy::Sessions } else { RetainedBy::Caller };
        let mut part =
            TrackedPart::new(group, rank, Version(self.version), (self.shape >> 2) as u32, durability, retained_by);
        part.retained_by = retained_by;
        NvmePlace::from_raw(self.place).map(Placed::Lower).into_iter().fold(part, TrackedPart::placed)
    }
}

impl LastBlock {
    fn encode(&mut self, e: &DirectoryEntry, out: &mut Vec<u8>) {
        let (parts, count) = (&e.parts, e.parts.iter().count());
        let listed_parts = if matches!(parts, TrackedParts::One(_)) { 0 } else { count };
        let state = BlockState {
            accesses: e.accesses,
            flags: e.flags,
            policy: [e.eviction_class, e.uses, e.session],
            listed_parts,
        };
        let mut changes = ChangesByte::begin(out);
        if changes.note(LAST_ACCESS, e.last_access.0 != self.last_access, out) {
            put_difference(self.last_access, e.last_access.0, out);
        }
        if changes.note(INDEX, u64::from(e.index) != self.index + 1, out) {
            put_difference(self.index, e.index.into(), out);
        }
        if changes.note(STATE, state != self.state, out) {
            [state.accesses.into(), state.flags.into(), listed_parts as u64]
                .into_iter()
                .for_each(|n| put_number(n, out));
            out.extend(state.policy);
        }
        (self.last_access, self.index, self.state) = (e.last_access.0, e.index.into(), state);
        self.parts.resize(count, PartState::default());
        for (n, (part, last)) in parts.iter().map(PartState::of).zip(&mut self.parts).enumerate() {
            if n > 0 {
                changes = ChangesByte::begin(out);
            }
            if changes.note(VERSION, part.version != last.version, out) {
                out.extend(part.version.to_le_bytes());
            }
            if changes.note(SHAPE, part.shape != last.shape, out) {
                put_number(part.shape, out);
            }
            if changes.note(LOW_BITS, part.place & LOW_MASK != last.place.wrapping_add(1) & LOW_MASK, out) {
                put_difference(last.place & LOW_MASK, part.place & LOW_MASK, out);
            }
            put_difference(last.place >> NvmePlace::LOW_BITS, part.place >> NvmePlace::LOW_BITS, out);
            *last = part;
        }
    }

    fn decode(&mut self, rest: &mut &[u8]) {
        let [mut changes] = take(rest);
        if changes & LAST_ACCESS != 0 {
            self.last_access = take_difference(self.last_access, rest);
        }
        self.index = if changes & INDEX != 0 { take_difference(self.index, rest) } else { self.index + 1 };
        if changes & STATE != 0 {
            let [accesses, flags, listed_parts] = [(); 3].map(|()| take_number(rest));
            let (accesses, flags, listed_parts) = (accesses as u32, flags as u16, listed_parts as usize);
            self.state = BlockState { accesses, flags, policy: take(rest), listed_parts };
        }
        self.parts.resize(self.state.listed_parts.max(1), PartState::default());
        for (n, part) in self.parts.iter_mut().enumerate() {
            if n > 0 {
                [changes] = take(rest);
            }
            if changes & VERSION != 0 {
                part.version = u64::from_le_bytes(take(rest));
            }
            if changes & SHAPE != 0 {
                part.shape = take_number(rest);
            }
            let low = part.place & LOW_MASK;
            let low = if changes & LOW_BITS != 0 { take_difference(low, rest) } else { (low + 1) & LOW_MASK };
            part.place = take_difference(part.place >> NvmePlace::LOW_BITS, rest) << NvmePlace::LOW_BITS | low;
        }
    }
}

/// The offset of the byte `changes` that is being written.
struct ChangesByte(usize);

impl ChangesByte {
    fn begin(out: &mut Vec<u8>) -> Self {
        out.push(0);
        Self(out.len() - 1)
    }

    /// Sets the bit of a field if it has changed. Returns whether it has.
    fn note(&self, field: u8, has_changed: bool, out: &mut [u8]) -> bool {
        out[self.0] |= if has_changed { field } else { 0 };
        has_changed
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> [u8; N] {
    let (bytes, others) = rest.split_first_chunk().expect("a run has all bytes that its encoder wrote");
    *rest = others;
    *bytes
}

/// Writes 7 bits in each byte, the lowest ones first. The highest bit of a byte says that more bytes follow.
fn put_number(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take_number(rest: &mut &[u8]) -> u64 {
    let (mut number, mut shift) = (0, 0);
    loop {
        let [byte] = take(rest);
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return number;
        }
        shift += 7;
    }
}

/// Writes a difference with its sign in the lowest bit, so that small ones of both signs are short.
fn put_difference(from: u64, to: u64, out: &mut Vec<u8>) {
    let difference = to.wrapping_sub(from).cast_signed();
    put_number((difference << 1 ^ difference >> 63).cast_unsigned(), out);
}

fn take_difference(from: u64, rest: &mut &[u8]) -> u64 {
    let number = take_number(rest);
    from.wrapping_add(number >> 1 ^ (number & 1).wrapping_neg())
}
