//! A record: a small or compressed part with a short header. Records follow each other without regard to pages.
//!
//! The header, little-endian:
//!
//! |  at |    size | field                                                                  |
//! |-----|---------|------------------------------------------------------------------------|
//! |   0 |       4 | crc32 of the rest of the header                                        |
//! |   4 |       1 | format version, 2                                                      |
//! |   5 |       1 | flags: 1 = has a parent, 2 = the payload consists of frames            |
//! |   6 |       1 | durability at the write                                                |
//! |   7 |       1 | key length                                                             |
//! |   8 |       8 | sequence                                                               |
//! |  16 |       8 | version of the put                                                     |
//! |  24 |      16 | digest                                                                 |
//! |  40 |       4 | group, rank                                                            |
//! |  44 |      12 | tenant, namespace, weights version                                     |
//! |  56 |       4 | index of the block in its prefix                                       |
//! |  60 |       4 | bytes of the part                                                      |
//! |  64 |       4 | bytes of the payload                                                   |
//! |  68 | 0 or 16 | digest of the parent                                                   |
//! | ... |     1.. | key                                                                    |
//! | ... |     4 n | checksums: crc32 of each 64 KiB of the part, as a read returns it      |
//!
//! Only parts of more than 96 KiB that do not compress are stored otherwise. Records begin at a multiple of 64 bytes. A page is
//! rewritten only after all its records are gone, so a torn write damages no other.

use bytes::{Buf as _, BufMut as _};
use kvkeep_core::checksum::ChunkSums;
use kvkeep_core::ids::{
    Digest, GroupId, Handle, Key, MAX_KEY_BYTES, NamespaceId, PartId, RankId, TenantId, Version, WeightsVersion,
};
use kvkeep_core::layout::MAX_PART_BYTES;
use kvkeep_core::part::{Lifetime, PartMeta};
use kvkeep_core::types::{Durability, RetainedBy};

use super::encryption::SEAL_HEADER_BYTES;
use super::header::HeaderError;
use super::place::Sequence;

/// The version of the header. It distinguishes the forms of a record (3 is an encrypted one), so a new form takes the next number, and
/// this one remains.
const RECORD_VERSION: u8 = 2;
const FIXED_BYTES: usize = 68;
const PARENT_BYTES: usize = 16;
const FLAG_PARENT: u8 = 1;
const FLAG_FRAMES: u8 = 2;

/// The header of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordHeader {
    /// The metadata of the part.
    pub meta: PartMeta,
    /// The number of its put on this device.
    pub sequence: Sequence,
    /// Bytes of the frames, fewer than those of the part. `None`: the payload is the part itself.
    pub frame_bytes: Option<u32>,
}

/// Bytes of the largest record of a part with `len` bytes, also if it is encrypted.
pub const fn largest_record(len: u32) -> usize {
    SEAL_HEADER_BYTES + header_len(true, MAX_KEY_BYTES, len) + len as usize
}

const fn header_len(has_parent: bool, key_len: usize, len: u32) -> usize {
    FIXED_BYTES + has_parent as usize * PARENT_BYTES + key_len + ChunkSums::bytes_for(len as usize)
}

impl RecordHeader {
    /// Bytes of the header. The payload follows directly.
    pub fn header_bytes(&self) -> usize {
        header_len(self.meta.parent.is_some(), self.meta.key.as_bytes().len(), self.meta.len)
    }

    /// Bytes of the payload.
    pub fn payload_bytes(&self) -> u32 {
        self.frame_bytes.unwrap_or(self.meta.len)
    }

    /// Bytes of header and payload.
    pub fn record_bytes(&self) -> usize {
        self.header_bytes() + self.payload_bytes() as usize
    }

    /// Writes the header to the start of `record`.
    pub fn encode(&self, record: &mut [u8]) {
        let (meta, key) = (&self.meta, self.meta.key.as_bytes());
        let (crc, rest) = record[..self.header_bytes()].split_at_mut(4);
        let flags = u8::from(meta.parent.is_some()) * FLAG_PARENT + u8::from(self.frame_bytes.is_some()) * FLAG_FRAMES;
        let mut out = &mut *rest;
        out.put_slice(&[RECORD_VERSION, flags, meta.durability.code(), key.len() as u8]);
        out.put_u64_le(self.sequence.0);
        out.put_u64_le(meta.version.0);
        out.put_slice(meta.id.digest.as_bytes());
        out.put_u16_le(meta.id.group.0);
        out.put_u16_le(meta.id.rank.0);
        let Handle { namespace, weights_version } = meta.handle;
        for number in [meta.tenant.0, namespace.0, weights_version.0, meta.index, meta.len, self.payload_bytes()] {
            out.put_u32_le(number);
        }
        meta.parent.iter().for_each(|parent| out.put_slice(parent.as_bytes()));
        out.put_slice(key);
        meta.sums.as_slice().iter().for_each(|sum| out.put_u32_le(*sum));
        crc.copy_from_slice(&crc32fast::hash(rest).to_le_bytes());
    }

    /// Decodes the header at the start of `record`. Every length is checked before it is used.
    pub fn decode(record: &[u8]) -> Result<Self, HeaderError> {
        use HeaderError::Field;
        let mut fixed = record.get(..FIXED_BYTES).ok_or(HeaderError::NoMagic)?;
        let crc = fixed.get_u32_le();
        let [version, flags, durability, key_len] = fixed.get_u32_le().to_le_bytes();
        if version != RECORD_VERSION {
            return Err(HeaderError::NoMagic);
        }
        let (sequence, version) = (Sequence(fixed.get_u64_le()), Version(fixed.get_u64_le()));
        let digest = Digest::from_slice(&fixed.get_u128_le().to_le_bytes()).expect("sixteen bytes make a digest");
        let id = PartId { digest, group: GroupId(fixed.get_u16_le()), rank: RankId(fixed.get_u16_le()) };
        let [tenant, namespace, weights_version, index, len, payload_bytes] = [(); 6].map(|()| fixed.get_u32_le());
        let has_parent = flags & FLAG_PARENT != 0;
        let header = record.get(..header_len(has_parent, usize::from(key_len), len)).ok_or(Field("header bytes"))?;
        if crc32fast::hash(&header[4..]) != crc {
            return Err(HeaderError::Checksum);
        }
        let frame_bytes = (flags & FLAG_FRAMES != 0).then_some(payload_bytes);
        if len == 0
            || u64::from(len) > MAX_PART_BYTES
            || payload_bytes > len
            || frame_bytes.is_none() != (payload_bytes == len)
        {
            return Err(Field("length"));
        }
        let (parent, rest) = header[FIXED_BYTES..].split_at(usize::from(has_parent) * PARENT_BYTES);
        let (key, sums) = rest.split_at(usize::from(key_len));
        let sums: Vec<u32> = sums.as_chunks().0.iter().map(|sum| u32::from_le_bytes(*sum)).collect();
        let meta = PartMeta {
            id,
            tenant: TenantId(tenant),
            handle: Handle { namespace: NamespaceId(namespace), weights_version: WeightsVersion(weights_version) },
            key: Key::new(key).map_err(|_| Field("key length"))?,
            version,
            durability: Durability::from_code(durability).ok_or(Field("durability"))?,
            retained_by: RetainedBy::Caller,
            lifetime: Lifetime::FOREVER,
            index,
            parent: has_parent.then(|| Digest::from_slice(parent).expect("sixteen bytes make a digest")),
            len,
            sums: ChunkSums::from_slice(&sums),
        };
        Ok(Self { meta, sequence, frame_bytes })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::nvme::testing::any_meta;

    fn any_header() -> impl Strategy<Value = (RecordHeader, Vec<u8>)> {
        (any_meta(), any::<u64>(), any::<Option<u32>>()).prop_map(|(meta, sequence, frames)| {
            let header = RecordHeader { frame_bytes: frames.map(|n| n % meta.len), meta, sequence: Sequence(sequence) };
            let mut bytes = vec![0xff; header.header_bytes()];
            header.encode(&mut bytes);
            (header, bytes)
        })
    }

    proptest! {
        #[test]
        fn a_header_reads_back_as_it_was_written((header, bytes) in any_header()) {
            prop_assert!(header.record_bytes() <= largest_record(header.meta.len));
            prop_assert_eq!(RecordHeader::decode(&bytes), Ok(header));
        }

        #[test]
        fn a_flipped_bit_is_refused((_, mut bytes) in any_header(), at in any::<prop::sample::Index>(), bit in 0u32..8) {
            let at = at.index(bytes.len());
            bytes[at] ^= 1u8 << bit;
            prop_assert!(RecordHeader::decode(&bytes).is_err());
        }

        #[test]
        fn arbitrary_fields_with_a_right_checksum_never_panic(
            (_, mut bytes) in any_header(), changes in prop::collection::vec((5..FIXED_BYTES, any::<u8>()), 1..5),
        ) {
            changes.into_iter().for_each(|(at, byte)| bytes[at] = byte);
            let crc = crc32fast::hash(&bytes[4..]);
            bytes[..4].copy_from_slice(&crc.to_le_bytes());
            let _ = RecordHeader::decode(&bytes);
        }
    }
}
