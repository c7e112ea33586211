//! The header of a large part that is not compressed. It describes the contents of the extent, so that a read can detect any other
//! part. The payload has whole pages, so the device transfers it straight from and to a slot. All other parts are
//! [records](super::record). Devices that were written before version 4 also have small parts in this form.

use bytes::BufMut as _;
use kvkeep_core::checksum::{ChunkSums, SUM_CHUNK_BYTES};
use kvkeep_core::ids::{
    Digest, GroupId, Handle, Key, MAX_KEY_BYTES, NamespaceId, PartId, RankId, TenantId, Version, WeightsVersion,
};
use kvkeep_core::layout::MAX_PART_BYTES;
use kvkeep_core::part::PartMeta;
use kvkeep_core::release_0_1::header_durability;
use kvkeep_core::versions::FormatVersions;

use super::place::{PAGE_BYTES, PAGE_UNITS, Sequence, whole_pages};

/// First bytes of every header.
pub const MAGIC: [u8; 8] = *b"KVKBLOCK";
/// The version that this code writes and reads. Increase the version of the device with it.
pub const HEADER_VERSIONS: FormatVersions<u16> = FormatVersions { name: "header of a part", oldest: 1, current: 1 };
/// Codec of a frame with raw bytes.
pub const CODEC_RAW: u8 = 0;

/// A payload in the header page starts at a multiple of this many bytes.
const INLINE_ALIGN: usize = 64;

/// # A part on disk
///
/// ```text
/// extent (whole pages): | header page | header page ... | payload, padded to 4 KiB |
/// small part:           | header, zeros up to a multiple of 64, payload, zeros |
/// ```
/// The bytes of the padding have no meaning, and no checksum covers them.
///
/// # The header, little-endian
///
/// |   at | size | field                                                                     |
/// |------|------|---------------------------------------------------------------------------|
/// |    0 |    8 | magic `KVKBLOCK`                                                          |
/// |    8 |    2 | format version, 1                                                         |
/// |   10 |    1 | header pages                                                              |
/// |   11 |    1 | flags: 1 = has a parent, 2 = the payload is in the header page            |
/// |   12 |    4 | crc32 of bytes 0 .. header bytes, taken with these four as zero           |
/// |   16 |    4 | header bytes: where the checksums end                                     |
/// |   20 |    2 | frames                                                                    |
/// |   22 |    1 | durability at the write                                                   |
/// |   23 |    1 | zero                                                                      |
/// |   24 |    8 | sequence                                                                  |
/// |   32 |    8 | version of the put                                                        |
/// |   40 |   16 | digest                                                                    |
/// |   56 |    2 | group                                                                     |
/// |   58 |    2 | rank                                                                      |
/// |   60 |    4 | tenant                                                                    |
/// |   64 |    4 | namespace                                                                 |
/// |   68 |    4 | weights version                                                           |
/// |   72 |    4 | index of the block in its prefix                                          |
/// |   76 |    4 | bytes of the part                                                         |
/// |   80 |    4 | stored length (all frames), bytes                                         |
/// |   84 |    4 | number of checksums                                                       |
/// |   88 |   16 | digest of the parent, or zeros                                            |
/// |  104 |    1 | key length                                                                |
/// |  105 |   23 | zeros                                                                     |
/// |  128 |  128 | key, padded with zeros                                                    |
/// |  256 | 32 n | frame table                                                               |
/// |  ... |  4 m | checksums: crc32 of each 64 KiB of the part                               |
///
/// # One frame of the table
///
/// | at | size | field                                                       |
/// |----|------|-------------------------------------------------------------|
/// |  0 |    2 | layer                                                       |
/// |  2 |    1 | kind                                                        |
/// |  3 |    1 | codec: 0 = raw                                              |
/// |  4 |    2 | codec parameters                                            |
/// |  6 |    2 | tokens                                                      |
/// |  8 |    8 | offset from the start of the payload, bytes                 |
/// | 16 |    4 | encoded length, bytes                                       |
/// | 20 |    4 | raw length, bytes                                           |
/// | 24 |    4 | crc32 of the encoded bytes                                  |
/// | 28 |    4 | flags                                                       |
///
/// Version 1 has exactly one frame: raw, with the whole payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartHeader {
    /// The metadata of the part.
    pub meta: PartMeta,
    /// The number of its put on this device.
    pub sequence: Sequence,
}

const FIXED_BYTES: usize = 256;
const FRAME_BYTES: usize = 32;
const KEY_AT: usize = 128;
const CRC_AT: usize = 12;
const FLAG_PARENT: u8 = 1;
const FLAG_INLINE: u8 = 2;
const _: () = assert!(KEY_AT + MAX_KEY_BYTES == FIXED_BYTES);
const _: () = assert!(MAX_PAGES <= u8::MAX as usize);

/// Most pages of a header in this version: with one frame and the checksums of the largest part.
pub const MAX_PAGES: usize =
    (FIXED_BYTES + FRAME_BYTES + 4 * ChunkSums::count_for(MAX_PART_BYTES as usize)).div_ceil(PAGE_BYTES);

/// The position of header and payload in an extent. It depends only on the length of the part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartShape {
    /// Pages of the header.
    pub header_pages: usize,
    /// Offset of the payload in the header page, if it is there.
    pub inline_at: Option<usize>,
    /// Units of the whole extent.
    pub units: u32,
}

impl PartShape {
    /// The shape for a part of `len` bytes, 1 to [`MAX_PART_BYTES`].
    pub const fn of(len: u32) -> Self {
        let header_bytes = FIXED_BYTES + FRAME_BYTES + 4 * ChunkSums::count_for(len as usize);
        let inline_at = header_bytes.next_multiple_of(INLINE_ALIGN);
        if inline_at + len as usize <= PAGE_BYTES {
            return Self { header_pages: 1, inline_at: Some(inline_at), units: PAGE_UNITS };
        }
        let header_pages = header_bytes.div_ceil(PAGE_BYTES);
        Self { header_pages, inline_at: None, units: header_pages as u32 * PAGE_UNITS + whole_pages(len as usize) }
    }

    /// Bytes of the header pages.
    pub const fn header_bytes(self) -> usize {
        self.header_pages * PAGE_BYTES
    }
}

/// Why bytes are not a valid header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// There is no header.
    #[error("no block header")]
    NoMagic,
    /// All headers of a device have the same version, which is checked when the device is opened. This header has another
    /// one.
    #[error("header has format version {0}")]
    Version(u16),
    /// The checksum of the header is wrong.
    #[error("header checksum")]
    Checksum,
    /// A field contradicts another one.
    #[error("header field {0}")]
    Field(&'static str),
}

impl PartHeader {
    /// Writes the header pages of a part. `pages` must have [`PartShape::header_bytes`] bytes. The rest after the header is
    /// filled with zeros. If the payload belongs into the header page, the caller adds it.
    pub fn encode(&self, pages: &mut [u8]) {
        let meta = &self.meta;
        let shape = PartShape::of(meta.len);
        assert_eq!(pages.len(), shape.header_bytes(), "header pages for a block of {} bytes", meta.len);
        let sums = meta.sums.as_slice();
        assert_eq!(sums.len(), ChunkSums::count_for(meta.len as usize), "sums of a block of {} bytes", meta.len);
        let flags = if meta.parent.is_some() { FLAG_PARENT } else { 0 }
            | if shape.inline_at.is_some() { FLAG_INLINE } else { 0 };
        let header_bytes = FIXED_BYTES + FRAME_BYTES + 4 * sums.len();
        let key = meta.key.as_bytes();
        let mut out = &mut *pages;
        out.put_slice(&MAGIC);
        out.put_u16_le(HEADER_VERSIONS.current);
        out.put_slice(&[shape.header_pages as u8, flags]);
        out.put_u32_le(0); // The checksum, below.
        out.put_u32_le(header_bytes as u32);
        out.put_u16_le(1);
        out.put_slice(&[meta.durability.code(), 0]);
        out.put_u64_le(self.sequence.0);
        out.put_u64_le(meta.version.0);
        out.put_slice(meta.id.digest.as_bytes());
        out.put_u16_le(meta.id.group.0);
        out.put_u16_le(meta.id.rank.0);
        out.put_u32_le(meta.tenant.0);
        out.put_u32_le(meta.handle.namespace.0);
        out.put_u32_le(meta.handle.weights_version.0);
        out.put_u32_le(meta.index);
        out.put_u32_le(meta.len);
        out.put_u32_le(meta.len);
        out.put_u32_le(sums.len() as u32);
        out.put_slice(&meta.parent.map_or([0; 16], |p| *p.as_bytes()));
        out.put_u8(key.len() as u8);
        out.put_bytes(0, KEY_AT - 105);
        out.put_slice(key);
        out.put_bytes(0, MAX_KEY_BYTES - key.len());
        out.put_slice(&raw_frame(meta));
        sums.iter().for_each(|sum| out.put_u32_le(*sum));
        out.fill(0);
        let crc = crc32fast::hash(&pages[..header_bytes]);
        pages[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
    }

    /// Decodes a header from the first pages of an extent. Every length is checked before it is used.
    pub fn decode(pages: &[u8]) -> Result<Self, HeaderError> {
        use HeaderError::Field;
        let fixed: &[u8; FIXED_BYTES] = pages.first_chunk().ok_or(HeaderError::NoMagic)?;
        let u16_at = |at: usize| u16::from_le_bytes(*fixed[at..].first_chunk().expect("inside the fixed part"));
        let u32_at = |at: usize| u32::from_le_bytes(*fixed[at..].first_chunk().expect("inside the fixed part"));
        let u64_at = |at: usize| u64::from_le_bytes(*fixed[at..].first_chunk().expect("inside the fixed part"));
        let digest_at = |at: usize| Digest::from_slice(&fixed[at..at + 16]).expect("sixteen bytes make a digest");
        if fixed[..8] != MAGIC {
            return Err(HeaderError::NoMagic);
        }
        // Check the version before the checksum, because another version may compute the checksum in another way.
        let version = u16_at(8);
        if !HEADER_VERSIONS.includes(version) {
            return Err(HeaderError::Version(version));
        }
        let header_bytes = u32_at(16) as usize;
        if header_bytes < FIXED_BYTES || header_bytes > pages.len() {
            return Err(Field("header bytes"));
        }
        let mut h = crc32fast::Hasher::new();
        h.update(&pages[..CRC_AT]);
        h.update(&[0; 4]);
        h.update(&pages[CRC_AT + 4..header_bytes]);
        if h.finalize() != u32_at(CRC_AT) {
            return Err(HeaderError::Checksum);
        }

        let (frames, len, sums) = (u16_at(20) as usize, u32_at(76), u32_at(84) as usize);
        if len == 0 || u64::from(len) > MAX_PART_BYTES {
            return Err(Field("raw length"));
        }
        if u32_at(80) != len {
            return Err(Field("stored length"));
        }
        if frames != 1 {
            return Err(Field("frames"));
        }
        if sums != ChunkSums::count_for(len as usize) || header_bytes != FIXED_BYTES + frames * FRAME_BYTES + 4 * sums {
            return Err(Field("number of sums"));
        }
        let shape = PartShape::of(len);
        if fixed[10] as usize != shape.header_pages || (fixed[11] & FLAG_INLINE != 0) != shape.inline_at.is_some() {
            return Err(Field("header pages"));
        }
        let key_len = fixed[104] as usize;
        let key = fixed[KEY_AT..].get(..key_len).and_then(|k| Key::new(k).ok()).ok_or(Field("key length"))?;
        let sums: Vec<u32> = pages[header_bytes - 4 * sums..header_bytes]
            .as_chunks::<4>()
            .0
            .iter()
            .map(|c| u32::from_le_bytes(*c))
            .collect();
        let meta = PartMeta {
            id: PartId { digest: digest_at(40), group: GroupId(u16_at(56)), rank: RankId(u16_at(58)) },
            tenant: TenantId(u32_at(60)),
            handle: Handle { namespace: NamespaceId(u32_at(64)), weights_version: WeightsVersion(u32_at(68)) },
            key,
            version: Version(u64_at(32)),
            durability: header_durability(fixed[22], fixed[23]).ok_or(Field("durability"))?,
            retained_by: kvkeep_core::types::RetainedBy::Caller,
            lifetime: kvkeep_core::Lifetime::FOREVER,
            index: u32_at(72),
            parent: (fixed[11] & FLAG_PARENT != 0).then(|| digest_at(88)),
            len,
            sums: ChunkSums::from_slice(&sums),
        };
        if pages[FIXED_BYTES..FIXED_BYTES + FRAME_BYTES] != raw_frame(&meta) {
            return Err(Field("frame table"));
        }
        Ok(Self { meta, sequence: Sequence(u64_at(24)) })
    }
}

/// The only entry in the frame table of version 1. Its checksum is combined from the checksums of the chunks, without
/// reading the bytes again.
fn raw_frame(meta: &PartMeta) -> [u8; FRAME_BYTES] {
    let mut crc = crc32fast::Hasher::new();
    let mut left = meta.len as usize;
    for sum in meta.sums.as_slice() {
        let chunk = left.min(SUM_CHUNK_BYTES);
        crc.combine(&crc32fast::Hasher::new_with_initial_len(*sum, chunk as u64));
        left -= chunk;
    }
    let mut out = [0; FRAME_BYTES];
    out[3] = CODEC_RAW;
    out[16..20].copy_from_slice(&meta.len.to_le_bytes());
    out[20..24].copy_from_slice(&meta.len.to_le_bytes());
    out[24..28].copy_from_slice(&crc.finalize().to_le_bytes());
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::nvme::testing::any_meta;

    fn any_header() -> impl Strategy<Value = PartHeader> {
        (any_meta(), any::<u64>()).prop_map(|(meta, sequence)| PartHeader { meta, sequence: Sequence(sequence) })
    }

    fn encoded(header: &PartHeader) -> Vec<u8> {
        let mut pages = vec![0xee; PartShape::of(header.meta.len).header_bytes()];
        header.encode(&mut pages);
        pages
    }

    proptest! {
        #[test]
        fn a_header_reads_back_as_it_was_written(header in any_header()) {
            prop_assert_eq!(PartHeader::decode(&encoded(&header)), Ok(header));
        }

        /// Flip a bit in the part that the checksum covers. The bytes after it are never read.
        #[test]
        fn a_flipped_bit_is_refused(header in any_header(), at in any::<prop::sample::Index>(), bit in 0u32..8) {
            let mut pages = encoded(&header);
            let covered = FIXED_BYTES + FRAME_BYTES + 4 * header.meta.sums.as_slice().len();
            pages[at.index(covered)] ^= 1u8 << bit;
            prop_assert!(PartHeader::decode(&pages).is_err());
        }

        /// Headers of large parts have several sectors. After a power cut, some of them can be from an older header.
        #[test]
        fn a_torn_header_is_refused(
            new in any_header(), old in any_header(), sums in prop::collection::vec(any::<u32>(), 1500), sector in 1usize..12,
        ) {
            let large = |mut header: PartHeader, sums: &[u32]| {
                header.meta.len = (sums.len() * SUM_CHUNK_BYTES) as u32;
                header.meta.sums = ChunkSums::from_slice(sums);
                encoded(&header)
            };
            let reversed: Vec<u32> = sums.iter().rev().copied().collect();
            let (mut pages, old) = (large(new, &sums), large(old, &reversed));
            prop_assert!(PartHeader::decode(&pages).is_ok());
            pages[512 * sector..].copy_from_slice(&old[512 * sector..]);
            prop_assert_eq!(PartHeader::decode(&pages), Err(HeaderError::Checksum));
        }

        #[test]
        fn arbitrary_bytes_never_panic(mut pages in prop::collection::vec(any::<u8>(), 0..9000), ours: bool, crc: bool) {
            if ours && pages.len() >= FIXED_BYTES {
                // Make the first checks succeed, so that the fields after them are tested too.
                pages[..8].copy_from_slice(&MAGIC);
                pages[8..10].copy_from_slice(&HEADER_VERSIONS.current.to_le_bytes());
                let header_bytes = (u32::from_le_bytes([pages[16], pages[17], 0, 0]) as usize).clamp(256, pages.len());
                pages[16..20].copy_from_slice(&(header_bytes as u32).to_le_bytes());
                if crc {
                    pages[CRC_AT..CRC_AT + 4].fill(0);
                    let sum = crc32fast::hash(&pages[..header_bytes]);
                    pages[CRC_AT..CRC_AT + 4].copy_from_slice(&sum.to_le_bytes());
                }
            }
            let _ = PartHeader::decode(&pages);
        }
    }

    #[test]
    fn a_payload_that_fits_shares_the_header_page() {
        let shape = |len| PartShape::of(len);
        assert_eq!(shape(1), PartShape { header_pages: 1, inline_at: Some(320), units: PAGE_UNITS });
        assert_eq!(shape(3776), PartShape { header_pages: 1, inline_at: Some(320), units: PAGE_UNITS });
        assert_eq!(shape(3777), PartShape { header_pages: 1, inline_at: None, units: 2 * PAGE_UNITS });
        assert_eq!(shape(128 * 1024), PartShape { header_pages: 1, inline_at: None, units: 33 * PAGE_UNITS });
        assert_eq!(
            shape(MAX_PART_BYTES as u32),
            PartShape { header_pages: MAX_PAGES, inline_at: None, units: (32768 + 3) * PAGE_UNITS }
        );
    }

    #[test]
    fn the_checksum_of_the_raw_frame_is_that_of_the_payload() {
        use crate::nvme::testing::meta_of;
        for len in [1, SUM_CHUNK_BYTES, SUM_CHUNK_BYTES + 1, 3 * SUM_CHUNK_BYTES - 7] {
            let bytes: Vec<u8> = (0..len).map(|i| (i * 31 + i / 255) as u8).collect();
            let frame = raw_frame(&meta_of(&bytes));
            assert_eq!(frame[24..28], crc32fast::hash(&bytes).to_le_bytes(), "{len}");
        }
    }
}
