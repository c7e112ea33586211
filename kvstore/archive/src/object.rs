//! The format of an object: consecutive blocks of one prefix. Numbers are little-endian.
//!
//! ```text
//! head      "KVKARCH" | version 1 | encrypted 1 | seal 40 | crc32 of the other bytes of the head 4 | description | \n | index
//! sections  one for each part, in the order of the index; in the last objects of an upload, then token ids
//! ```
//! The description is JSON, the index is postcard. Description and index together, and each section, are one encrypted message. A
//! section has frames of `kvkeep_codec` if it is shorter than its part.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use kvkeep_codec::Encoding;
use kvkeep_core::checksum::RunningSums;
use kvkeep_core::layout::MAX_PART_BYTES;
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::session::{Session, SessionId};
use kvkeep_core::versions::FormatVersions;
use kvkeep_core::{ChunkSums, Durability, Error, ErrorKind, Key, KvLayout, PartMeta, Result};
use kvkeep_crypto::{DataKey, KeyId, Seal};
use serde::{Deserialize, Serialize};

use crate::names::NameHash;

const MAGIC: &[u8; 7] = b"KVKARCH";
const VERSIONS: FormatVersions<u8> = FormatVersions { name: "object in the archive", oldest: 1, current: 2 };
const SEAL_AT: usize = MAGIC.len() + 2;
const CRC_AT: usize = SEAL_AT + Seal::BYTES;
const FIXED_BYTES: usize = CRC_AT + 4;
/// A larger head is refused before it is read.
pub(crate) const MAX_HEAD_BYTES: u32 = 16 << 20;

/// The identity of a namespace in every cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedNamespace {
    /// Name of its tenant.
    pub tenant: String,
    /// Its name.
    pub name: String,
    /// The layout of its blocks.
    pub layout: KvLayout,
}

impl ArchivedNamespace {
    /// Returns the name of its folder.
    pub fn hash(&self) -> NameHash {
        NameHash::of_namespace(&self.tenant, &self.name, self.layout.fingerprint())
    }
}

/// The properties of a session at the time of an upload. They have the meanings of those in [`Session`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "`Session` describes the fields")]
pub struct ArchivedSession {
    pub id: SessionId,
    pub open: bool,
    pub finished: bool,
    pub durability: Durability,
    pub ttl_ms: u64,
    pub priority: i32,
    pub attributes: BTreeMap<String, String>,
    pub parent: Option<(SessionId, u64)>,
    pub created_ms: u64,
    pub changed_ms: u64,
    pub appends: u64,
    /// The archive has fewer blocks if some were evicted before the upload.
    pub blocks: u64,
    pub tokens: u64,
    /// The ids of its branches, whose folders cannot be derived from its own id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub branches: Vec<SessionId>,
    /// The upload has left out blocks on purpose, so a later one can add them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub omits_blocks: bool,
}

/// Grows with the changes of a session. Between two appends, it can only become shorter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateOrder(u64, u64, Reverse<(u64, u64)>);

impl StateOrder {
    /// Returns that of the current state.
    pub fn of(session: &Session) -> Self {
        Self(session.changed_ms, session.appends, Reverse((session.tokens, session.blocks())))
    }
}

impl ArchivedSession {
    /// Returns the current properties of a session, without its branches.
    pub fn of(id: &SessionId, session: &Session) -> Self {
        let Session { open, finished, ttl_ms, priority, created_ms, changed_ms, appends, tokens, .. } = *session;
        let (id, attributes, parent, blocks) =
            (id.clone(), session.attributes.clone(), session.parent.clone(), session.blocks());
        Self {
            id,
            open,
            finished,
            durability: session.declared_durability(),
            ttl_ms,
            priority,
            attributes,
            parent,
            created_ms,
            changed_ms,
            appends,
            blocks,
            tokens,
            branches: Vec::new(),
            omits_blocks: false,
        }
    }

    /// Returns the end of its time to live. `None`: it has none.
    pub fn expires_ms(&self) -> Option<u64> {
        (self.ttl_ms != 0).then(|| self.changed_ms.saturating_add(self.ttl_ms))
    }

    /// Returns a value that grows with the changes of a session. Two changes of properties within a millisecond can have the same.
    pub fn order(&self) -> StateOrder {
        StateOrder(self.changed_ms, self.appends, Reverse((self.tokens, self.blocks)))
    }

    /// Returns a session with these properties, and with everything else from `built`.
    pub fn applied_to(&self, built: &Session) -> Session {
        let Self { open, finished, ttl_ms, priority, created_ms, changed_ms, appends, .. } = *self;
        let (attributes, parent) = (self.attributes.clone(), self.parent.clone());
        Session {
            open,
            finished,
            ttl_ms,
            priority,
            attributes,
            parent,
            created_ms,
            changed_ms,
            appends,
            ..built.clone()
        }
    }

    /// Returns whether a session has lost changes that the archive has, because its cluster has continued from an older state.
    pub fn is_ahead_of(&self, session: &Session) -> bool {
        self.order() > StateOrder::of(session)
    }

    /// Returns whether a session has not changed since the upload. A restore can give it fewer blocks, which is no change.
    pub fn is_state_of(&self, session: &Session) -> bool {
        *self
            == Self {
                blocks: self.blocks,
                branches: self.branches.clone(),
                omits_blocks: self.omits_blocks,
                ..Self::of(&self.id, session)
            }
    }
}

/// Says what an object has, and which one comes before it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectDescription {
    /// The namespace of the blocks.
    pub namespace: ArchivedNamespace,
    /// The weights that computed them.
    pub weights_id: String,
    /// The number of blocks before the first one.
    pub first_block: u32,
    /// Path of the object of the same session that has the block before the first one.
    pub previous: Option<String>,
    /// For layouts with a window or a state: a length of the prefix for which all needed parts were archived. 0: none is known.
    pub usable_blocks: u32,
    /// Only the last object of an upload has the session.
    pub session: Option<ArchivedSession>,
    /// Its token ids. Without this, the last object of an upload has all of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<TextSpan>,
}

/// The token ids in one object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TextSpan {
    /// The number of token ids before them.
    pub first: u64,
    /// The number of token ids up to their end.
    pub end: u64,
    /// Path of the object of the same session whose token ids end at `first`.
    pub previous: Option<String>,
    /// How often they were joined with those of other objects.
    pub level: u8,
    /// A hash of them and their content.
    pub hash: String,
    /// A hash of the session's appends up to `end`, by which the same cluster recognizes them without reading them.
    pub appends: String,
    /// The same hash up to the last few appends among them that a truncation has shortened, and that others follow.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub truncated_appends: Vec<String>,
}

/// The contents of the sections of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectIndex {
    /// The key of the block before the first one, if it was known.
    pub parent_key: Option<Vec<u8>>,
    /// The blocks, in order.
    pub blocks: Vec<BlockEntry>,
    /// The token ids of the session, in the format of `kvkeep_core::session::text`.
    pub tokens: Vec<Section>,
}

/// A block of an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockEntry {
    /// The engine's key.
    pub key: Vec<u8>,
    /// Its index in its prefix.
    pub index: u32,
    /// It was put as the successor of the block before it.
    pub has_parent: bool,
    /// Its parts.
    pub parts: Vec<PartEntry>,
}

/// A part of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartEntry {
    /// Its group.
    pub group: u16,
    /// Its rank.
    pub rank: u16,
    /// Its bytes.
    pub section: Section,
}

/// Describes the stored bytes of a part, or of some token ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Section {
    /// Size after decoding.
    pub len: u32,
    pub(crate) stored_len: u32,
    /// crc32 of the checksums that the part got when it was put.
    checksum: u32,
    seal: Option<Seal>,
}

pub(crate) fn damaged(why: &'static str) -> Error {
    Error::new(ErrorKind::Corrupt, "an object in the archive is damaged").with("why", why)
}

impl Section {
    /// Decrypts `stored`, decodes it into `out`, and returns the checksums of the result after verifying them.
    pub(crate) fn decode(&self, key: Option<&DataKey>, stored: &mut [u8], out: &mut [u8]) -> Result<ChunkSums> {
        if let Some(seal) = &self.seal {
            key.and_then(|key| key.decrypt(seal, stored).ok()).ok_or_else(|| damaged("a part cannot be decrypted"))?;
        }
        let mut sums = RunningSums::default();
        if stored.len() == out.len() {
            out.copy_from_slice(stored);
            sums.add(stored);
        } else {
            kvkeep_codec::decode(stored, out, |bytes| sums.add(bytes))
                .map_err(|_| damaged("a part cannot be decoded"))?;
        }
        let sums = sums.finish();
        (crc32fast::hash(&sums.to_le_bytes()) == self.checksum)
            .then_some(sums)
            .ok_or_else(|| damaged("a part has a wrong checksum"))
    }
}

impl ObjectIndex {
    /// Returns the sections of all parts.
    pub(crate) fn part_sections(&self) -> impl Iterator<Item = &Section> {
        self.blocks.iter().flat_map(|block| &block.parts).map(|part| &part.section)
    }

    /// Returns the keys of the blocks.
    pub fn keys(&self) -> Vec<&[u8]> {
        self.blocks.iter().map(|block| &block.key[..]).collect()
    }
}

/// Collects the sections of a new object.
pub(crate) struct ObjectBuilder {
    encoding: Encoding,
    key: Option<Arc<DataKey>>,
    pub index: ObjectIndex,
    pub sections: Vec<u8>,
}

impl ObjectBuilder {
    pub fn new(encoding: Encoding, key: Option<Arc<DataKey>>, parent_key: Option<Vec<u8>>) -> Self {
        Self { encoding, key, index: ObjectIndex { parent_key, ..Default::default() }, sections: Vec::new() }
    }

    /// Returns the contents so far, and begins the next object of the same prefix.
    pub fn take(&mut self) -> Self {
        let parent_key = self.index.blocks.last().map(|block| block.key.clone());
        std::mem::replace(self, Self::new(self.encoding, self.key.clone(), parent_key))
    }

    /// Adds the parts of one block. There is at least one.
    pub fn add_block(&mut self, parts: &[(PartMeta, impl AsRef<[u8]>)], has_parent: bool) {
        let (key, index) = (parts[0].0.key.as_bytes().to_vec(), parts[0].0.index);
        let entry = |(meta, bytes): &(PartMeta, _)| PartEntry {
            group: meta.id.group.0,
            rank: meta.id.rank.0,
            section: self.add_section(self.encoding, AsRef::as_ref(bytes), &meta.sums),
        };
        let parts = parts.iter().map(entry).collect();
        self.index.blocks.push(BlockEntry { key, index, has_parent, parts });
    }

    /// Adds token ids, after all blocks.
    pub fn add_tokens(&mut self, tokens: &AppendedTokens) {
        let bytes = tokens.encode();
        let section = self.add_section(Encoding::Exact(kvkeep_codec::Lossless::Lz4), &bytes, &ChunkSums::of(&bytes));
        self.index.tokens.push(section);
    }

    fn add_section(&mut self, encoding: Encoding, bytes: &[u8], sums: &ChunkSums) -> Section {
        let start = self.sections.len();
        reserve_huge_pages(&mut self.sections, kvkeep_codec::max_encoded_len(bytes.len()));
        if kvkeep_codec::shrinks(encoding, bytes) {
            self.sections.resize(start + kvkeep_codec::max_encoded_len(bytes.len()), 0);
            let len = kvkeep_codec::encode(encoding, bytes, &mut self.sections[start..]);
            self.sections.truncate(if len < bytes.len() { start + len } else { start });
        }
        if self.sections.len() == start {
            self.sections.extend_from_slice(bytes);
        }
        let stored = &mut self.sections[start..];
        let (seal, checksum) = (self.key.as_ref().map(|key| key.encrypt(stored)), crc32fast::hash(&sums.to_le_bytes()));
        Section { len: bytes.len() as u32, stored_len: stored.len() as u32, checksum, seal }
    }

    /// Returns the head for the sections.
    pub fn head(&self, description: &ObjectDescription) -> Vec<u8> {
        // A program that knows only version 1 would take these token ids for all.
        let continues_text = description.text.as_ref().is_some_and(|text| text.first > 0);
        let version = if continues_text { VERSIONS.current } else { VERSIONS.oldest };
        let mut head = [&MAGIC[..], &[version, u8::from(self.key.is_some())], &[0; Seal::BYTES + 4]].concat();
        serde_json::to_writer(&mut head, description).expect("JSON can represent all fields");
        head.push(b'\n');
        postcard::to_extend(&self.index, &mut head).expect("postcard can represent all fields");
        if let Some(key) = &self.key {
            let seal = key.encrypt(&mut head[FIXED_BYTES..]);
            head[SEAL_AT..CRC_AT].copy_from_slice(&seal.to_bytes());
        }
        let crc = head_checksum(&head);
        head[CRC_AT..FIXED_BYTES].copy_from_slice(&crc);
        head
    }
}

/// Gives an object that outgrows one huge page room for its full size, in huge pages. Growing step by step in small pages costs more CPU
/// time than compressing, signing and sending it. Pages that are never written take no memory.
fn reserve_huge_pages(sections: &mut Vec<u8>, more: usize) {
    const HUGE_PAGE_BYTES: usize = 2 << 20;
    /// More than a full object with its last block.
    const RESERVED_BYTES: usize = 48 << 20;
    if sections.len() + more <= sections.capacity().max(HUGE_PAGE_BYTES) {
        return;
    }
    sections.reserve(more.max(RESERVED_BYTES));
    let spare = sections.spare_capacity_mut();
    let unaligned = spare.as_ptr().addr().wrapping_neg() % HUGE_PAGE_BYTES;
    let pages = spare[unaligned..].as_chunks_mut::<HUGE_PAGE_BYTES>().0.as_flattened_mut();
    // SAFETY: the vector owns these pages, and the advice changes none of their bytes. If it is refused, they stay small.
    let _ = unsafe { rustix::mm::madvise(pages.as_mut_ptr().cast(), pages.len(), rustix::mm::Advice::LinuxHugepage) };
}

fn head_checksum(head: &[u8]) -> [u8; 4] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&head[..CRC_AT]);
    crc.update(&head[FIXED_BYTES..]);
    crc.finalize().to_le_bytes()
}

/// A head with a right checksum.
pub(crate) struct StoredHead {
    seal: Option<Seal>,
    bytes: Vec<u8>,
}

impl StoredHead {
    pub fn check(bytes: Vec<u8>) -> Result<Self> {
        if bytes.len() < FIXED_BYTES || !bytes.starts_with(MAGIC) || bytes[CRC_AT..FIXED_BYTES] != head_checksum(&bytes)
        {
            return Err(damaged("its head has a wrong checksum"));
        }
        // With the kind `Corrupt`, the object could be deleted.
        VERSIONS.check(bytes[MAGIC.len()]).map_err(|cause| {
            Error::new(ErrorKind::Unavailable, "this node cannot read an object in the archive").with("cause", cause)
        })?;
        let seal = bytes[SEAL_AT..].first_chunk().filter(|_| bytes[SEAL_AT - 1] != 0).map(Seal::from_bytes);
        Ok(Self { seal, bytes })
    }

    /// Returns the id of the key that [`Self::decode`] needs.
    pub fn key(&self) -> Option<KeyId> {
        self.seal.map(|seal| seal.key)
    }

    /// Decodes the head of an object whose sections have this many bytes. All sizes are checked before anybody uses them.
    pub fn decode(mut self, key: Option<&DataKey>, section_bytes: u64) -> Result<(ObjectDescription, ObjectIndex)> {
        let text = &mut self.bytes[FIXED_BYTES..];
        if let Some(seal) = &self.seal {
            key.and_then(|key| key.decrypt(seal, text).ok()).ok_or_else(|| damaged("its head cannot be decrypted"))?;
        }
        let parse = || {
            let (json, index) = text.split_at(text.iter().position(|byte| *byte == b'\n')?);
            let description: ObjectDescription = serde_json::from_slice(json).ok()?;
            let index: ObjectIndex = postcard::from_bytes(&index[1..]).ok()?;
            let sections = || index.part_sections().chain(&index.tokens);
            let is_valid = sections()
                .all(|s| 0 < s.stored_len && s.stored_len <= s.len && u64::from(s.len) <= MAX_PART_BYTES)
                && sections().map(|s| u64::from(s.stored_len)).sum::<u64>() == section_bytes
                && index.blocks.iter().all(|block| Key::new(&block.key).is_ok())
                && description.first_block.checked_add(index.blocks.len() as u32).is_some()
                && description.session.as_ref().is_none_or(|session| SessionId::new(session.id.as_str()).is_ok())
                && description.namespace.layout.validate().is_ok();
            is_valid.then_some((description, index))
        };
        parse().ok_or_else(|| damaged("its head is invalid"))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use kvkeep_codec::Lossless;
    use kvkeep_core::{
        Digest, Group, GroupId, Handle, Lifetime, NamespaceId, PartId, RankId, RetainedBy, Rule, SizeRule, TenantId,
        Topology, Version, WeightsVersion,
    };
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn description() -> ObjectDescription {
        let group =
            Group { rule: Rule::All, tokens_per_part: 16, ranks: 1, replicated: false, size: SizeRule::UpTo(1 << 20) };
        let layout = KvLayout {
            model: "model".into(),
            dtype: "bf16".into(),
            memory_layout: "test".into(),
            hash_algorithm: "test".into(),
            hash_seed: String::new(),
            tokens_per_block: 16,
            topology: Topology { canonical: true, tp: 1, pp: 1, cp: 1 },
            groups: vec![group],
            prefill_us_per_token: 0,
            prefill_doubles_at_tokens: 0,
            near_row_values: 0,
        };
        let namespace = ArchivedNamespace { tenant: "tenant".into(), name: "name".into(), layout };
        ObjectDescription {
            namespace,
            weights_id: "1".into(),
            first_block: 0,
            previous: None,
            usable_blocks: 0,
            session: None,
            text: None,
        }
    }

    fn part(index: u32, bytes: &[u8]) -> (PartMeta, &[u8]) {
        let meta = PartMeta {
            id: PartId { digest: Digest::from_bytes([1; 16]), group: GroupId(0), rank: RankId(0) },
            tenant: TenantId(0),
            handle: Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) },
            key: Key::new(&index.to_le_bytes()).unwrap(),
            version: Version(1),
            durability: Durability::Cached,
            retained_by: RetainedBy::Caller,
            lifetime: Lifetime::FOREVER,
            index,
            parent: None,
            len: bytes.len() as u32,
            sums: ChunkSums::of(bytes),
        };
        (meta, bytes)
    }

    fn encode(parts: &[Vec<u8>], key: Option<Arc<DataKey>>) -> (usize, Vec<u8>) {
        let mut builder = ObjectBuilder::new(Encoding::Exact(Lossless::Auto), key, None);
        (0..).zip(parts).for_each(|(index, bytes)| builder.add_block(&[part(index, bytes)], true));
        let head = builder.head(&description());
        (head.len(), [head, builder.sections].concat())
    }

    fn decode(mut object: Vec<u8>, head_bytes: usize, key: Option<&DataKey>) -> Result<Vec<Vec<u8>>> {
        let mut sections = object.split_off(head_bytes);
        let (read, index) = StoredHead::check(object)?.decode(key, sections.len() as u64)?;
        assert_eq!(read, description());
        let decode = |section: &Section| {
            let (mut stored, mut out): (Vec<u8>, _) =
                (sections.drain(..section.stored_len as usize).collect(), vec![0; section.len as usize]);
            section.decode(key, &mut stored, &mut out).map(|_| out)
        };
        index.part_sections().map(decode).collect()
    }

    proptest! {
        #[test]
        fn an_object_returns_its_parts_or_an_error_whichever_bit_is_flipped(
            noise in prop::collection::vec(any::<u8>(), 1..500), is_encrypted: bool, at in any::<prop::sample::Index>(), bit in 0u32..8,
        ) {
            let (parts, key) = (vec![noise, kvkeep_codec::synthetic::kv_cache(16 << 10, 1)], is_encrypted.then(|| Arc::new(DataKey::generate())));
            let (head_bytes, mut object) = encode(&parts, key.clone());
            prop_assert!(object.len() - head_bytes < parts.concat().len());
            prop_assert_eq!(object.windows(6).any(|bytes| bytes == b"tenant"), !is_encrypted);
            prop_assert_eq!(decode(object.clone(), head_bytes, key.as_deref()), Ok(parts.clone()));
            let at = at.index(object.len());
            object[at] ^= 1u8 << bit;
            // A frame can have unused bits.
            prop_assert!(decode(object, head_bytes, key.as_deref()).map_or(true, |read| read == parts && !is_encrypted));
        }
    }

    #[test]
    fn parts_survive_the_move_of_their_object_to_huge_pages() {
        let parts: Vec<_> = (0..4).map(|seed| kvkeep_codec::synthetic::kv_cache(1 << 20, seed)).collect();
        let (head_bytes, object) = encode(&parts, None);
        assert!(decode(object, head_bytes, None).is_ok_and(|read| read == parts));
    }

    /// Archives outlive releases, so these bytes must stay readable.
    #[test]
    fn an_object_of_version_1_is_read() {
        let object = hex::decode(include_str!("object-v1.hex").replace('\n', "")).unwrap();
        let parts = vec![b"first part".to_vec(), b"second".to_vec()];
        assert_eq!(decode(object.clone(), object.len() - 16, None), Ok(parts));
    }
}
