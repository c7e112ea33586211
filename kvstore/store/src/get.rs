//! Get: from DRAM, or from NVMe.
//!
//! Lower bound for a part of 1 MiB from DRAM over gRPC, in addition to the gRPC library: one pass for the checksums, no copy
//! (the payload of the message is the slot itself) and no system call. From NVMe: one O_DIRECT read of header and part into
//! the slot.

use std::collections::HashMap;

use kvkeep_core::directory::{Located, warm_for_search};
use kvkeep_core::{
    Error, ErrorKind, Handle, Key, MissReason, PartId, PartMeta, PartStatus, SUM_CHUNK_BYTES, SlotRef, Tier, Version,
};
use kvkeep_memory::cold_sums::cold_sums;
use kvkeep_tiers::dram::Pinned;
use kvkeep_tiers::io::IoBuf;
use kvkeep_tiers::nvme::padded;
use rand::RngExt as _;

use super::read_coalescing::ReadOutcome;
use super::storage::expected;
use super::{BlockStore, Caller, SLICE_KEYS};

/// How often a get searches for a part before it gives up.
const MAX_TURNS: usize = 4;

/// A read of one part, or of a range in it.
#[derive(Clone, Debug)]
pub struct PartRead {
    /// Block, group and rank.
    pub id: PartId,
    /// The engine's key. It is compared with the stored one. `None`: the caller has only the digest, and compares the key itself.
    pub key: Option<Key>,
    /// Start of the range in the part.
    pub offset: u64,
    /// Length of the range. 0: up to the end of the part.
    pub length: u64,
    /// Read only this version.
    pub version: Option<Version>,
}

/// How much of a DRAM copy is verified with its checksums before it is returned. The entry of the slot is always verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compare {
    /// All chunks in the range.
    All,
    /// The chunks of the first bytes, at least this many. [`BlockStore::compare_to`] verifies the rest.
    First(usize),
    /// One chunk.
    One,
    /// No chunk, because the caller or its client verifies the bytes.
    None,
}

/// Result of a read.
#[derive(Debug)]
pub enum Fetched {
    /// Verified bytes.
    Hit {
        /// The whole part. Its slot is pinned as long as this value exists.
        part: Pinned,
        /// Metadata of the part.
        meta: Box<PartMeta>,
        /// The requested range in the part.
        range: std::ops::Range<usize>,
        /// The tier that had it.
        tier: Tier,
        /// [`BlockStore::compare_to`] does not verify the bytes of the range before this offset in the part.
        compared: usize,
    },
    /// The part cannot be read.
    No(PartStatus, MissReason),
    /// The request is invalid.
    Bad(Error),
}

impl Fetched {
    /// Whether the part is stored, but DRAM had no slot for it.
    pub fn has_found_no_room(&self) -> bool {
        matches!(self, Self::No(PartStatus::Throttled, MissReason::Late))
    }
}

/// The parts of a get that were in DRAM when it began. Reading them needs no further lock of the directory.
#[derive(Debug)]
pub struct PartsInDram(HashMap<PartId, Located>);

impl PartsInDram {
    /// Reads a part if its slot still has it, undamaged. `None`: use [`BlockStore::fetch`].
    pub fn fetch(&self, store: &BlockStore, handle: Handle, read: &PartRead, compare: Compare) -> Option<Fetched> {
        let is_wanted = |found: &&Located| found.handle == handle && read.version.is_none_or(|v| v == found.version);
        let found = self.0.get(&read.id).filter(is_wanted)?;
        let part = store.storage.arena.pin(found.slot?)?;
        let (meta, range, compared) = read.check_dram(found, &part, compare).ok()??;
        store.served(Tier::Dram, range.len() as u64);
        Some(Fetched::Hit { part, meta, range, tier: Tier::Dram, compared })
    }
}

/// The verified bytes of a whole part.
#[derive(Debug)]
pub enum PartBytes {
    /// Its slot in DRAM.
    Slot(Pinned),
    /// A buffer with the part from NVMe, and the size of the part.
    Buffer(IoBuf, usize),
}

impl AsRef<[u8]> for PartBytes {
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Slot(part) => part,
            Self::Buffer(buffer, len) => &buffer.as_slice()[..*len],
        }
    }
}

/// A DRAM copy that is the requested part: its metadata, the requested range, and the end of the verified bytes.
type CheckedCopy = (Box<PartMeta>, std::ops::Range<usize>, usize);

/// Whether the checksums of these chunks of 64 KiB are right.
fn chunks_match(part: &Pinned, meta: &PartMeta, chunks: std::ops::Range<usize>) -> bool {
    let bytes = chunks.start * SUM_CHUNK_BYTES..(chunks.end * SUM_CHUNK_BYTES).min(part.len());
    chunks.is_empty() || meta.sums.as_slice().get(chunks) == Some(cold_sums(&part[bytes]).finish().as_slice())
}

impl PartRead {
    /// Whether this reads the whole of a part that is only on NVMe, and is used too rarely to be loaded into DRAM.
    pub(super) fn bypasses_dram(&self, handle: Handle, found: &Located, promote_at_use: u32) -> bool {
        found.handle == handle
            && self.version.is_none_or(|version| version == found.version)
            && found.slot.is_none()
            && found.place.is_some()
            && self.offset == 0
            && (self.length == 0 || self.length == u64::from(found.len))
            && (promote_at_use == 0 || found.accesses < promote_at_use)
    }

    fn range_of(&self, len: usize) -> Result<std::ops::Range<usize>, Fetched> {
        let len = len as u64;
        let end = if self.length == 0 { Some(len) } else { self.offset.checked_add(self.length) };
        match end {
            Some(end) if self.offset < len && end <= len => Ok(self.offset as usize..end as usize),
            _ => Err(Fetched::Bad(
                Error::new(ErrorKind::InvalidArgument, "the range is outside of the part")
                    .with("offset", self.offset)
                    .with("length", self.length)
                    .with("part_bytes", len),
            )),
        }
    }

    /// Compares the entry of the slot with the request, and verifies the checksums of every 64 KiB in the range. `None`: the
    /// copy is damaged.
    fn check_dram(&self, found: &Located, part: &Pinned, compare: Compare) -> Result<Option<CheckedCopy>, Fetched> {
        let range = self.range_of(part.len())?;
        let Ok(meta) = part.meta() else { return Ok(None) };
        let is_other_key = self.key.as_ref().is_some_and(|key| *key != meta.key);
        if meta.id != self.id || is_other_key || meta.version != found.version {
            return Ok(None);
        }
        let (first, last) = (range.start / SUM_CHUNK_BYTES, range.end.div_ceil(SUM_CHUNK_BYTES));
        let (chunks, compared) = match compare {
            Compare::All => (first..last, range.end),
            Compare::First(bytes) => {
                let end = range.start.saturating_add(bytes).min(range.end);
                (first..end.div_ceil(SUM_CHUNK_BYTES), end)
            }
            Compare::One => {
                let one = rand::rng().random_range(first..last);
                (one..one + 1, range.start)
            }
            Compare::None => (first..first, range.end),
        };
        Ok(chunks_match(part, &meta, chunks).then_some((Box::new(meta), range, compared)))
    }

    /// The result for a part that was just read into a slot. The read has verified its checksums.
    pub(super) fn hit(&self, part: Pinned, meta: Box<PartMeta>, tier: Tier) -> Result<Fetched, Fetched> {
        let range = self.range_of(part.len())?;
        if self.key.as_ref().is_some_and(|key| *key != meta.key) || self.version.is_some_and(|v| v != meta.version) {
            return Err(Fetched::No(PartStatus::Miss, MissReason::Quarantined));
        }
        let compared = part.len();
        Ok(Fetched::Hit { part, meta, range, tier, compared })
    }
}

impl BlockStore {
    /// The size of each part of a get in bytes (0 for a part that is not stored), whether all stored parts are in DRAM, and
    /// those that are.
    pub fn sizes(&self, reads: &[PartRead]) -> (Vec<u32>, bool, PartsInDram) {
        self.write_queue.note_get(&self.storage.arena);
        let mut found = Vec::with_capacity(reads.len());
        for slice in reads.chunks(SLICE_KEYS) {
            let directory = self.storage.directory.read();
            warm_for_search(&directory, slice.iter().map(|read| &read.id.digest));
            found.extend(slice.iter().map(|read| directory.locate(&read.id.digest, read.id.group, read.id.rank)));
        }
        let sizes = found.iter().map(|found| found.map_or(0, |found| found.len)).collect();
        let in_dram = found.iter().flatten().filter(|found| found.slot.is_some()).map(|found| (found.id, *found));
        (sizes, found.iter().flatten().all(|found| found.slot.is_some()), PartsInDram(in_dram.collect()))
    }

    /// Reads one part. If a copy may be damaged, the read is a miss, which is counted and recorded.
    pub async fn fetch(&self, caller: Caller, handle: Handle, read: PartRead, compare: Compare) -> Fetched {
        let fetched = self.obtain(caller, handle, read, compare).await.unwrap_or_else(|no| no);
        self.count(&fetched);
        fetched
    }

    /// Reads a part that [`Self::receive`] has just stored, and reports it as a hit in the tier `from`. Its bytes were verified on
    /// their way into DRAM.
    pub async fn fetch_received(&self, caller: Caller, handle: Handle, read: PartRead, from: Tier) -> Fetched {
        let mut fetched = self.obtain(caller, handle, read, Compare::None).await.unwrap_or_else(|no| no);
        if let Fetched::Hit { tier, .. } = &mut fetched {
            *tier = from;
        }
        self.count(&fetched);
        fetched
    }

    /// Reads a part for background work: it is not promoted, and no get is counted. `None`: it is not stored.
    ///
    /// # Errors
    /// `Io` if it is stored, but cannot be read now.
    pub async fn read_unnoticed(&self, id: PartId) -> Result<Option<(PartMeta, PartBytes)>, Error> {
        for _ in 0..MAX_TURNS {
            let Some(found) = self.storage.locate(&id) else { return Ok(None) };
            if let Some(part) = found.slot.and_then(|slot| self.storage.arena.pin(slot)) {
                let whole = PartRead { id, key: None, offset: 0, length: 0, version: None };
                if let Ok(Some((meta, ..))) = whole.check_dram(&found, &part, Compare::All) {
                    return Ok(Some((*meta, PartBytes::Slot(part))));
                }
                self.drop_bad_copy(&id, part.slot());
            } else if let Ok((meta, buffer)) =
                self.storage.read_nvme(&found, None, IoBuf::alloc(padded(found.len))).await
            {
                return Ok(Some((*meta, PartBytes::Buffer(buffer, found.len as usize))));
            }
        }
        Err(Error::new(ErrorKind::Io, "a part cannot be read from NVMe"))
    }

    /// Finds a part that the device can read straight into memory of a client, without a slot in DRAM. It is only on NVMe, rarely
    /// used, read completely, and consists of whole pages.
    pub fn find_direct(&self, handle: Handle, read: &PartRead) -> Option<Located> {
        let found = self.storage.locate(&read.id).filter(|found| padded(found.len) == found.len as usize);
        found.filter(|found| read.bypasses_dram(handle, found, self.config.nvme.promote_at_use))
    }

    /// Reads a part that [`Self::find_direct`] has found into memory of a client, and verifies it. `None`: the memory does not have
    /// the part. [`Self::fetch`] can still find it.
    pub async fn read_direct(&self, found: &Located, key: Option<Key>, into: IoBuf) -> Option<Box<PartMeta>> {
        let (nvme, place) = (self.storage.nvme.as_ref()?, found.place?);
        let meta = nvme.copy_at(place).read_into_client(&expected(found, key), into).await?;
        self.counters.nvme_read_bytes.add(u64::from(meta.len));
        self.counters.nvme_direct_reads.one();
        self.served(Tier::Nvme, u64::from(meta.len));
        Some(meta)
    }

    /// Counts the result of a read for a get.
    pub fn count(&self, fetched: &Fetched) {
        match fetched {
            Fetched::Hit { range, tier, .. } => self.served(*tier, range.len() as u64),
            // The get repeats such a read, and counts the miss once.
            _ if fetched.has_found_no_room() => {}
            Fetched::No(_, reason) => self.counters.missed(*reason),
            Fetched::Bad(_) => {}
        }
    }

    /// Counts a part that a get has returned.
    pub fn served(&self, tier: Tier, bytes: u64) {
        match tier {
            Tier::Gpu | Tier::Dram => self.counters.get_dram_parts.one(),
            Tier::Nvme => self.counters.get_nvme_parts.one(),
            Tier::Remote => self.counters.get_remote_parts.one(),
            // The node counts the tokens that come from the archive.
            Tier::Archive => {}
        }
        self.counters.get_bytes.add(bytes);
        self.first_hit();
    }

    async fn obtain(
        &self,
        caller: Caller,
        handle: Handle,
        read: PartRead,
        compare: Compare,
    ) -> Result<Fetched, Fetched> {
        let miss = |reason| Err(Fetched::No(PartStatus::Miss, reason));
        // A copy can move between search and read, because it is evicted or promoted. Each attempt searches again.
        for _ in 0..MAX_TURNS {
            let found = self.storage.locate(&read.id);
            let found = found.ok_or_else(|| self.absent(&read))?;
            if found.handle != handle {
                return miss(MissReason::Weights);
            }
            if read.version.is_some_and(|v| v != found.version) {
                return miss(MissReason::Removed);
            }
            if let Some(slot) = found.slot
                && let Some(part) = self.storage.arena.pin(slot)
            {
                if let Some((meta, range, compared)) = read.check_dram(&found, &part, compare)? {
                    return Ok(Fetched::Hit { part, meta, range, tier: Tier::Dram, compared });
                }
                drop(part);
                self.drop_bad_copy(&read.id, slot);
                continue;
            }
            let (part, meta) = match self.promoter.read_up(caller, &found, read.key.as_ref()).await {
                ReadOutcome::Ready(part, meta) => (part, meta),
                ReadOutcome::Again => continue,
                ReadOutcome::No(status, reason) => return Err(Fetched::No(status, reason)),
            };
            return PartRead { version: Some(found.version), ..read }.hit(part, meta, Tier::Nvme);
        }
        Err(Fetched::No(PartStatus::Throttled, MissReason::Pending))
    }

    fn absent(&self, read: &PartRead) -> Fetched {
        if self.reservations.lock().in_progress(&read.id).is_some() {
            return Fetched::No(PartStatus::Pending, MissReason::Pending);
        }
        Fetched::No(PartStatus::Miss, self.journal.why_absent(&read.id.digest).unwrap_or(MissReason::NeverStored))
    }

    /// Verifies a part that was read with [`Compare::First`], from offset `compared` up to `end`. `false`: the copy is
    /// damaged.
    pub fn compare_to(&self, part: &Pinned, meta: &PartMeta, compared: &mut usize, end: usize) -> bool {
        if end <= *compared {
            return true;
        }
        // If a frame ends within a chunk, the whole chunk was verified with that frame.
        let chunks = compared.div_ceil(SUM_CHUNK_BYTES)..end.div_ceil(SUM_CHUNK_BYTES);
        *compared = end;
        chunks_match(part, meta, chunks)
    }

    /// Removes a damaged DRAM copy, which is not used again. Only the first caller that finds it counts it.
    pub fn drop_bad_copy(&self, id: &PartId, slot: SlotRef) {
        self.storage.drop_bad_copy(id, slot);
    }
}
