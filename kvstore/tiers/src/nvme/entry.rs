//! The index entry of one part: the format of its key and value.

use kvkeep_codec::Codec;
use kvkeep_core::checksum::ChunkSums;
use kvkeep_core::ids::{Digest, GroupId, Handle, Key, NamespaceId, PartId, RankId, TenantId, Version, WeightsVersion};
use kvkeep_core::layout::MAX_PART_BYTES;
use kvkeep_core::part::{Lifetime, NvmePlace, PartMeta, Promise};
use kvkeep_core::types::{Durability, RetainedBy};
use kvkeep_core::versions::FormatVersions;

use super::header::PartShape;
use super::place::{Extent, Form, PAGE_UNITS, PlaceFields, SegmentNo, Sequence, tag_of};
use super::release_0_1;

/// Versions of the values.
pub const VALUE_VERSIONS: FormatVersions<u8> = FormatVersions { name: "nvme index value", oldest: 1, current: 3 };
/// Size of the key of a part in the index, in bytes.
pub const INDEX_KEY_BYTES: usize = 28;

/// The key of a part in the index. It is big-endian, so that a namespace, a weights version and a block are each one range:
///
/// | at | size | field           |
/// |----|------|-----------------|
/// |  0 |    4 | namespace       |
/// |  4 |    4 | weights version |
/// |  8 |   16 | digest          |
/// | 24 |    2 | group           |
/// | 26 |    2 | rank            |
///
/// Records that are not parts have keys of other lengths: see `device_entries.rs`.
pub type IndexKey = [u8; INDEX_KEY_BYTES];

/// The key of a part.
pub fn index_key(handle: Handle, id: PartId) -> IndexKey {
    let mut key = [0; INDEX_KEY_BYTES];
    key[..4].copy_from_slice(&handle.namespace.0.to_be_bytes());
    key[4..8].copy_from_slice(&handle.weights_version.0.to_be_bytes());
    key[8..24].copy_from_slice(id.digest.as_bytes());
    key[24..26].copy_from_slice(&id.group.0.to_be_bytes());
    key[26..].copy_from_slice(&id.rank.0.to_be_bytes());
    key
}

fn from_index_key(key: &IndexKey) -> (Handle, PartId) {
    let u32_at = |at: usize| u32::from_be_bytes(*key[at..].first_chunk().expect("inside 28 bytes"));
    let u16_at = |at: usize| u16::from_be_bytes(*key[at..].first_chunk().expect("inside 28 bytes"));
    let handle = Handle { namespace: NamespaceId(u32_at(0)), weights_version: WeightsVersion(u32_at(4)) };
    let digest = Digest::from_slice(&key[8..24]).expect("sixteen bytes make a digest");
    (handle, PartId { digest, group: GroupId(u16_at(24)), rank: RankId(u16_at(26)) })
}

/// One stored copy: a part, and the place where the caller expects it. Changes apply only to exactly this copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartCopy {
    /// Namespace and weights version.
    pub handle: Handle,
    /// Block, group and rank.
    pub id: PartId,
    /// Its location.
    pub place: NvmePlace,
}

/// The index entry of one part: its metadata and its place.
///
/// # The value, little-endian
///
/// |   at | size | field                                                     |
/// |------|------|-----------------------------------------------------------|
/// |    0 |    1 | value version, 3                                          |
/// |    1 |    1 | current durability                                        |
/// |    2 |    1 | codec                                                     |
/// |    3 |    1 | key length                                                |
/// |    4 |    4 | crc32 of the index key and this value, these four as zero |
/// |    8 |    8 | place (`NvmePlace`)                                       |
/// |   16 |    8 | sequence                                                  |
/// |   24 |    8 | version of the put                                        |
/// |   32 |    4 | bytes of the part                                         |
/// |   36 |    4 | units of the extent                                       |
/// |   40 |    4 | tenant                                                    |
/// |   44 |    4 | index of the block in its prefix                          |
/// |   48 |   16 | digest of the parent; zeros if there is none              |
/// |   64 |    4 | bytes of the payload                                      |
/// |   68 |    4 | zeros                                                     |
/// |   72 |    1 | flags: 1 = has a parent, 2 = kept only for sessions       |
/// |   73 |    7 | zeros                                                     |
/// |   80 |    8 | end of the promises to clients, ms since 1970             |
/// |   88 |    8 | the same for promises of durability `durable`             |
/// |   96 |  1.. | key                                                       |
///
/// An end of 0 means that there is no promise. All bits set mean that the promise does not end.
///
/// Version 2 has only parts with whole pages. Its place has the first page in the bits 47 to 26, its extent counts pages, and codec
/// and bytes of the payload are 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexEntry {
    /// The metadata with the current promise, without checksums: only the header of the part has them.
    pub meta: PartMeta,
    /// The number of its put on this device.
    pub sequence: Sequence,
    /// Its location.
    pub place: NvmePlace,
    /// Units of its extent.
    pub units: u32,
    /// The codec of its frames. If they differ, the one with the highest number.
    pub codec: Codec,
    /// Its bytes after the compression.
    pub payload_bytes: u32,
}

const FIXED_BYTES: usize = 96;
const FLAG_PARENT: u8 = 1;
const FLAG_SESSIONS: u8 = 2;

/// Why a value is not a valid entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// It was written by another version of KVKeep.
    #[error("index value has version {0}")]
    Version(u8),
    /// The checksum is wrong, or the value belongs to another key.
    #[error("index value checksum")]
    Checksum,
    /// A field contradicts another one.
    #[error("index value field {0}")]
    Field(&'static str),
}

impl IndexEntry {
    /// The entry of a part that the put `sequence` has written to `extent`, without compression.
    pub fn new(meta: &PartMeta, extent: Extent, form: Form, sequence: Sequence) -> Self {
        let meta = PartMeta { key: meta.key.clone(), sums: ChunkSums::default(), ..*meta };
        let (promise, payload_bytes) = (meta.promise(), meta.len);
        let place = PlaceFields::new(extent, form, sequence).pack();
        Self { meta: meta.promised(promise), sequence, place, units: extent.units, codec: Codec::Raw, payload_bytes }
    }

    /// The copy that it describes.
    pub fn copy(&self) -> PartCopy {
        PartCopy { handle: self.meta.handle, id: self.meta.id, place: self.place }
    }

    /// The same copy with another promise.
    #[must_use]
    pub fn promised(self, promise: Promise) -> Self {
        Self { meta: self.meta.promised(promise), ..self }
    }

    /// Its key in the index.
    pub fn index_key(&self) -> IndexKey {
        index_key(self.meta.handle, self.meta.id)
    }

    /// The location of the header and the payload.
    pub fn extent(&self) -> Extent {
        let place = PlaceFields::unpack(self.place).expect("decode refuses any other, and a store makes no other");
        place.extent(self.units)
    }

    /// The value for the key [`Self::index_key`].
    pub fn encode(&self) -> Vec<u8> {
        let key = self.meta.key.as_bytes();
        let mut v = Vec::with_capacity(FIXED_BYTES + key.len());
        v.extend([VALUE_VERSIONS.current, self.meta.durability.code(), self.codec as u8, key.len() as u8]);
        v.extend([0; 4]);
        v.extend(self.place.raw().to_le_bytes());
        v.extend(self.sequence.0.to_le_bytes());
        v.extend(self.meta.version.0.to_le_bytes());
        v.extend(self.meta.len.to_le_bytes());
        v.extend(self.units.to_le_bytes());
        v.extend(self.meta.tenant.0.to_le_bytes());
        v.extend(self.meta.index.to_le_bytes());
        v.extend(self.meta.parent.map_or([0; 16], |p| *p.as_bytes()));
        v.extend(self.payload_bytes.to_le_bytes());
        v.extend([0; 4]);
        let parent = if self.meta.parent.is_some() { FLAG_PARENT } else { 0 };
        let sessions = if self.meta.retained_by == RetainedBy::Sessions { FLAG_SESSIONS } else { 0 };
        v.extend([parent | sessions]);
        v.extend([0; 7]);
        v.extend(self.meta.lifetime.ends_ms.to_le_bytes());
        v.extend(self.meta.lifetime.durable_ends_ms.to_le_bytes());
        debug_assert_eq!(v.len(), FIXED_BYTES);
        v.extend(key);
        let crc = checksum(&self.index_key(), &v);
        v[4..8].copy_from_slice(&crc.to_le_bytes());
        v
    }

    /// Decodes the value of `index_key`.
    pub fn decode(index_key: &IndexKey, value: &[u8]) -> Result<Self, EntryError> {
        let &[version, _, _, _, a, b, c, d] = value.first_chunk().ok_or(EntryError::Field("length"))?;
        if checksum(index_key, value) != u32::from_le_bytes([a, b, c, d]) {
            return Err(EntryError::Checksum);
        }
        if !VALUE_VERSIONS.includes(version) {
            return Err(EntryError::Version(version));
        }
        if version == release_0_1::VALUE_VERSION {
            return Self::read(index_key, &release_0_1::index_value(value).ok_or(EntryError::Field("durability"))?);
        }
        Self::read(index_key, value)
    }

    /// Reads the fields of a verified value.
    fn read(index_key: &IndexKey, value: &[u8]) -> Result<Self, EntryError> {
        use EntryError::Field;
        let (fixed, key) = value.split_first_chunk::<FIXED_BYTES>().ok_or(Field("length"))?;
        let u32_at = |at: usize| u32::from_le_bytes(*fixed[at..].first_chunk().expect("inside the fixed part"));
        let u64_at = |at: usize| u64::from_le_bytes(*fixed[at..].first_chunk().expect("inside the fixed part"));
        if key.len() != fixed[3] as usize {
            return Err(Field("key length"));
        }
        let (handle, id) = from_index_key(index_key);
        let len = u32_at(32);
        if len == 0 || u64::from(len) > MAX_PART_BYTES {
            return Err(Field("raw length"));
        }
        let (raw, sequence) = (u64_at(8), Sequence(u64_at(16)));
        let (place, units, payload_bytes) = if fixed[0] >= 3 {
            (NvmePlace::from_raw(raw), u32_at(36), u32_at(64))
        } else {
            let (segment, unit) = (SegmentNo((raw >> 48) as u16), (raw >> 26 & 0x3f_ffff) as u32 * PAGE_UNITS);
            let place = PlaceFields { segment, unit, form: Form::PAGES, tag: tag_of(sequence) };
            ((segment.0 != 0).then(|| place.pack()), u32_at(36).saturating_mul(PAGE_UNITS), len)
        };
        let place = place.ok_or(Field("place"))?;
        let form = PlaceFields::unpack(place).filter(|p| p.tag == tag_of(sequence)).ok_or(Field("place"))?.form;
        let extent_bytes = u64::from(units) * super::place::UNIT_BYTES;
        if extent_bytes <= u64::from(payload_bytes) || (form == Form::PAGES && units != PartShape::of(len).units) {
            return Err(Field("units"));
        }
        let codec = *Codec::ALL.get(usize::from(fixed[2])).ok_or(Field("codec"))?;
        let parent = Digest::from_slice(&fixed[48..64]).expect("sixteen bytes make a digest");
        let meta = PartMeta {
            id,
            tenant: TenantId(u32_at(40)),
            handle,
            key: Key::new(key).map_err(|_| Field("key length"))?,
            version: Version(u64_at(24)),
            durability: Durability::from_code(fixed[1]).ok_or(Field("durability"))?,
            retained_by: if fixed[72] & FLAG_SESSIONS == 0 { RetainedBy::Caller } else { RetainedBy::Sessions },
            lifetime: Lifetime { ends_ms: u64_at(80), durable_ends_ms: u64_at(88) },
            index: u32_at(44),
            parent: (fixed[72] & FLAG_PARENT != 0).then_some(parent),
            len,
            sums: ChunkSums::default(),
        };
        Ok(Self { meta, sequence, place, units, codec, payload_bytes })
    }
}

/// The checksum includes the index key, so a value is invalid under the key of another part.
fn checksum(index_key: &IndexKey, value: &[u8]) -> u32 {
    let mut h = crc32fast::Hasher::new();
    h.update(index_key);
    h.update(&value[..4]);
    h.update(&[0; 4]);
    h.update(&value[8..]);
    h.finalize()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::nvme::testing::any_meta;

    fn any_entry() -> impl Strategy<Value = IndexEntry> {
        (any_meta(), any::<u64>(), 1u16.., 0u32..1 << 28, any::<(u64, u64)>()).prop_map(
            |(meta, sequence, seg, unit, h)| {
                let extent = Extent { segment: SegmentNo(seg), unit, units: meta.len };
                let mut entry = IndexEntry::new(&meta, extent, Form::of_record(2, 3), Sequence(sequence));
                (entry.codec, entry.payload_bytes) = (Codec::Bf16x3, meta.len / 2);
                entry.meta.lifetime = Lifetime { ends_ms: h.0, durable_ends_ms: h.1 };
                entry
            },
        )
    }

    proptest! {
        #[test]
        fn an_entry_reads_back_as_it_was_written(entry in any_entry()) {
            prop_assert_eq!(IndexEntry::decode(&entry.index_key(), &entry.encode()), Ok(entry));
        }

        #[test]
        fn a_flipped_bit_is_refused(entry in any_entry(), at in any::<prop::sample::Index>(), bit in 0u32..8) {
            let mut value = entry.encode();
            let at = at.index(value.len());
            value[at] ^= 1u8 << bit;
            prop_assert!(IndexEntry::decode(&entry.index_key(), &value).is_err());
        }

        #[test]
        fn a_value_under_another_blocks_key_is_refused(entry in any_entry(), at in 0..INDEX_KEY_BYTES) {
            let mut key = entry.index_key();
            key[at] ^= 1;
            prop_assert_eq!(IndexEntry::decode(&key, &entry.encode()), Err(EntryError::Checksum));
        }

        #[test]
        fn arbitrary_bytes_never_panic(key: [u8; INDEX_KEY_BYTES], value in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = IndexEntry::decode(&key, &value);
        }
    }

    #[test]
    fn blocks_of_one_block_stand_together() {
        let handle = Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(2) };
        let id =
            |d: u8, g, s| PartId { digest: Digest::from_slice(&[d; 16]).unwrap(), group: GroupId(g), rank: RankId(s) };
        let keys = [
            index_key(handle, id(1, 0, 0)),
            index_key(handle, id(1, 0, 1)),
            index_key(handle, id(1, 1, 0)),
            index_key(handle, id(2, 0, 0)),
            index_key(Handle { weights_version: WeightsVersion(3), ..handle }, id(0, 0, 0)),
            index_key(Handle { namespace: NamespaceId(256), ..handle }, id(0, 0, 0)),
        ];
        assert!(keys.is_sorted());
    }
}
