//! [`NvmeStore`]: put, free, change of durability, flush, close, usage and admission. `write.rs` writes, `read.rs` reads,
//! `open.rs` opens, and `scrub.rs` verifies.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvkeep_codec::{Codec, Encoding};
use kvkeep_core::error::{Error, ErrorKind, Result};
use kvkeep_core::ids::{Handle, PartId};
use kvkeep_core::layout::MAX_PART_BYTES;
use kvkeep_core::part::{NvmePlace, PartMeta, Promise};
use kvkeep_core::types::Durability;
use kvkeep_memory::cold_sums::cold_sums;

use super::config::SyncReason;
use super::entry::{IndexEntry, PartCopy, index_key};
use super::place::{Extent, PAGE_BYTES, SegmentNo, UNIT_BYTES, whole_pages};
use super::shared::{CodecUsage, MAX_PUTS, NvmeShared};
use super::writer::{IndexInsert, IndexOp, IndexWriter};
use crate::io::{Disk as _, IoBuf};

/// One NVMe device: parts in segment files, with an index. Clones share the same store.
///
/// # The order of steps
///
/// ```text
/// put        header and payload -> device flush (durable) -> index insert -> log sync (durable) -> acknowledged
/// free       index delete -> log sync -> running reads have ended -> free list
/// evict      index delete -> log sync (if known to be flushed) -> running reads have ended -> free list
/// durability device flush -> index update -> log sync -> acknowledged
/// ```
/// A put that has begun continues to its end even if its caller is cancelled. A put of a part that is stored already
/// replaces it, with the higher one of both durabilities: the index has one copy per part, and the extent of the old copy is
/// freed as above.
///
/// The async calls need a tokio runtime.
#[derive(Clone)]
pub struct NvmeStore {
    // Dropped first, because it ends the thread that uses the shared state.
    pub(crate) writer: Arc<IndexWriter>,
    pub(crate) shared: Arc<NvmeShared>,
}

/// Usage of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NvmeUsage {
    /// Most bytes of all segments together.
    pub capacity_bytes: u64,
    /// Bytes of the existing segments.
    pub segment_bytes: u64,
    /// Number of segments.
    pub segments: usize,
    /// Free bytes in the existing segments, without those on failed drives.
    pub free_bytes: u64,
    /// Bytes of the segments that can still be created, up to the capacity and to the space that the file system has.
    pub growable_bytes: u64,
    /// The longest contiguous free run.
    pub largest_free_bytes: u64,
    /// Bytes of stored parts and running puts.
    pub used_bytes: u64,
    /// Freed bytes that are still being read.
    pub leaving_bytes: u64,
    /// Bytes that are out of use because they were damaged.
    pub quarantined_bytes: u64,
    /// Parts in the index.
    pub entries: u64,
    /// Their bytes after the compression, without headers and padding.
    pub payload_bytes: u64,
    /// Bytes of headers and padding.
    pub overhead_bytes: u64,
    /// The parts of each codec, in the order of [`Codec::ALL`].
    pub codecs: [CodecUsage; Codec::ALL.len()],
    /// Bytes of the buffers for records that are being read or written.
    pub buffer_bytes: u64,
    /// Bytes that the write budget permits now; `None` without a budget.
    pub budget_left_bytes: Option<u64>,
    /// Whether a failed flush or sync has ended all writing.
    pub poisoned: bool,
    /// Drives that get no more writes, if there are several.
    pub failed_drives: usize,
}

/// Whether a part may be written now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It may be written. The file system may still have no space for another segment; the put then returns `Full`.
    Yes,
    /// The daily write budget is used up. Durable parts are still accepted.
    OverBudget,
    /// There is no space for a part of this size. Something must be freed first.
    Full,
    /// The device accepts no more writes.
    Poisoned,
}

impl NvmeStore {
    /// Stores a part. `payload` has the bytes of the part, padded to whole pages of 4096; the padding may be written too.
    /// The bytes are compared with `meta.sums`, and then compressed. With `durable`, the part is flushed and synced before this
    /// returns. The same applies to every part with durability `durable`.
    ///
    /// # Errors
    /// `InvalidArgument` for lengths that do not fit together, `Checksum` if the bytes do not match their checksums, `Full`
    /// if there is no space, `Io` if the device failed or is poisoned (it is then unknown whether the part is stored),
    /// `Unavailable` after the store was closed.
    pub async fn put(&self, meta: &PartMeta, payload: IoBuf, encoding: Encoding, durable: bool) -> Result<NvmePlace> {
        check_payload(meta, &payload)?;
        self.shared.check_writable()?;
        let permit = Arc::clone(&self.shared.puts).acquire_owned().await.map_err(|_| closed())?;
        let (store, meta) = (self.clone(), meta.clone());
        // The put runs in its own task. If its caller is cancelled, the extent must not be reused while the device still
        // writes it.
        let put = tokio::spawn(async move {
            let _permit = permit;
            store.put_to_the_end(meta, payload, encoding, durable).await
        });
        put.await.unwrap_or_else(|_| Err(Error::new(ErrorKind::Unavailable, "the runtime stopped during an nvme put")))
    }

    async fn put_to_the_end(
        &self,
        meta: PartMeta,
        payload: IoBuf,
        encoding: Encoding,
        durable: bool,
    ) -> Result<NvmePlace> {
        let shared = &self.shared;
        if cold_sums(&payload.as_slice()[..meta.len as usize]).finish() != meta.sums {
            return Err(Error::new(
                ErrorKind::Checksum,
                "the bytes of the part do not match their checksums; nothing was written",
            ));
        }
        let durable = durable || meta.durability == Durability::Durable;
        let entry = self.write(meta, payload, encoding, durable).await?;
        let extent = entry.extent();
        match self.insert(extent, &entry, durable).await {
            Ok(()) => Ok(entry.place),
            // On a poisoned device it is unknown whether the entry was written, so the extent stays in use.
            Err(e) if shared.is_poisoned() => Err(e),
            Err(e) => Err(self.give_back(extent, e)),
        }
    }

    async fn insert(&self, extent: Extent, entry: &IndexEntry, mut durable: bool) -> Result<()> {
        loop {
            if durable && self.shared.config.skipped_sync != Some(SyncReason::PutFlush) {
                self.flush_segment(extent.segment).await?;
            }
            let entry = Box::new(entry.clone());
            match self.writer.ask(|done| IndexOp::Insert { entry, durable, done }).await? {
                IndexInsert::Yes => return Ok(()),
                // The promises for the replaced copy also apply to this one.
                IndexInsert::FlushFirst => durable = true,
            }
        }
    }

    pub(super) fn give_back(&self, extent: Extent, why: Error) -> Error {
        self.shared.space.lock().extents.release(extent);
        why
    }

    pub(crate) async fn flush_segment(&self, segment: SegmentNo) -> Result<()> {
        let file = self.shared.file(segment)?;
        self.shared.disk.flush(file).await.map_err(|e| {
            match self.shared.disk.count() {
                1 => self.shared.poison("device flush", &e),
                _ => self.shared.disk.fail(file.drive.into(), &e),
            }
            Error::new(ErrorKind::Io, "the device could not flush").with("segment", segment).with("cause", e)
        })
    }

    /// Frees copies. A copy that is not at its expected place is not touched. Returns how many were freed, after this and
    /// all earlier evictions are durable. If an extent is still being read, it is reused after the last read.
    ///
    /// # Errors
    /// `Io` if the index failed or the device is poisoned; it is then unknown which copies still exist.
    pub async fn free(&self, copies: &[PartCopy]) -> Result<u64> {
        self.writer.ask(|done| IndexOp::Free { copies: copies.to_vec(), done }).await
    }

    /// As [`Self::free`], but a power cut can undo it. That saves a sync, which stalls some disks for reads as well.
    ///
    /// # Errors
    /// As [`Self::free`].
    pub async fn evict(&self, copies: &[PartCopy]) -> Result<u64> {
        self.writer.ask(|done| IndexOp::Evict { copies: copies.to_vec(), done }).await
    }

    /// Stores the promise for copies. It replaces the previous one. If it is `durable`, parts and index are durable before
    /// this returns. Returns how many of the copies exist.
    ///
    /// # Errors
    /// `Io` if the device or the index failed.
    pub async fn set_promise(&self, copies: &[PartCopy], promise: Promise) -> Result<u64> {
        if promise.durability == Durability::Durable
            && self.shared.config.skipped_sync != Some(SyncReason::DurableFlush)
        {
            self.flush_segments_of(copies).await?;
        }
        self.writer.ask(|done| IndexOp::Promise { copies: copies.to_vec(), promise, done }).await
    }

    /// Lets these copies survive a power cut, whatever their durability.
    ///
    /// # Errors
    /// `Io` if the device or the index failed.
    pub async fn flush(&self, copies: &[PartCopy]) -> Result<()> {
        self.flush_segments_of(copies).await?;
        self.writer.ask(|done| IndexOp::Sync { clean: false, done }).await
    }

    async fn flush_segments_of(&self, copies: &[PartCopy]) -> Result<()> {
        let segments: BTreeSet<SegmentNo> =
            copies.iter().filter_map(|c| super::place::PlaceFields::unpack(c.place)).map(|p| p.segment).collect();
        for segment in segments {
            self.flush_segment(segment).await?;
        }
        Ok(())
    }

    /// Makes all acknowledged changes durable, whatever the durability of the parts.
    ///
    /// # Errors
    /// `Io`; the device is then poisoned.
    pub async fn flush_all(&self) -> Result<()> {
        self.sync_all(false).await
    }

    /// Waits for running puts, makes everything durable and ends writing. Reads continue until the last clone is dropped.
    ///
    /// # Errors
    /// As [`Self::flush_all`]; the store is closed all the same.
    pub async fn close(&self) -> Result<()> {
        let all = Arc::clone(&self.shared.puts).acquire_many_owned(MAX_PUTS).await.map_err(|_| closed())?;
        self.shared.puts.close();
        drop(all);
        self.sync_all(true).await
    }

    async fn sync_all(&self, clean: bool) -> Result<()> {
        if self.shared.config.skipped_sync != Some(SyncReason::AllFlush) {
            let segments: Vec<SegmentNo> = self.shared.space.lock().files.keys().copied().collect();
            let mut flushed = Ok(());
            for segment in segments {
                // A failed drive must not keep the others from being flushed.
                flushed = flushed.and(self.flush_segment(segment).await);
            }
            if flushed.is_err() {
                return flushed.and(self.writer.ask(|done| IndexOp::Sync { clean: false, done }).await);
            }
        }
        self.writer.ask(|done| IndexOp::Sync { clean, done }).await
    }

    /// The index entry of a part.
    ///
    /// # Errors
    /// `Io` or `Corrupt` if it cannot be read.
    pub fn entry(&self, handle: Handle, id: PartId) -> Result<Option<IndexEntry>> {
        let key = index_key(handle, id);
        let Some(value) = self.shared.index.get(&key)? else { return Ok(None) };
        IndexEntry::decode(&key, &value)
            .map(Some)
            .map_err(|e| Error::new(ErrorKind::Corrupt, "the index entry of a part is damaged").with("cause", e))
    }

    /// Current usage of the device.
    pub fn usage(&self) -> NvmeUsage {
        let now = (self.shared.config.clock)();
        let budget_left_bytes = self.shared.budget.as_ref().map(|b| b.lock().left(now));
        let (usable, disk) = (self.shared.usable_bytes(), &self.shared.disk);
        let failed = Vec::from_iter((0..disk.count()).filter(|drive| disk.has_failed(*drive)));
        let space = self.shared.space.lock();
        let (counts, parts) = (space.extents.counts(), space.parts.total());
        NvmeUsage {
            capacity_bytes: self.shared.config.capacity_bytes,
            segment_bytes: space.segment_bytes(),
            segments: space.extents.segment_count(),
            free_bytes: (counts.free - failed.iter().map(|drive| space.extents.free_units(*drive)).sum::<u64>())
                * UNIT_BYTES,
            growable_bytes: self.shared.growable_bytes(&space, &usable),
            largest_free_bytes: u64::from(self.shared.largest_free(&space)) * UNIT_BYTES,
            used_bytes: counts.used * UNIT_BYTES,
            leaving_bytes: counts.leaving * UNIT_BYTES,
            quarantined_bytes: counts.quarantined * UNIT_BYTES,
            entries: parts.parts,
            payload_bytes: parts.payload_bytes,
            overhead_bytes: parts.extent_bytes - parts.payload_bytes,
            codecs: space.parts.0,
            buffer_bytes: self.shared.read_buffers.used_bytes() + self.shared.write_buffers.used_bytes(),
            budget_left_bytes,
            poisoned: self.shared.is_poisoned(),
            failed_drives: failed.len(),
        }
    }

    /// Checks that the free lists and the counts agree. For fsck and tests, because it checks every free run of the device.
    ///
    /// # Errors
    /// `Corrupt` with the first difference. This is a bug.
    pub fn check_space(&self) -> Result<()> {
        self.shared.space.lock().extents.check().map_err(|what| {
            Error::new(ErrorKind::Corrupt, "the free space of the nvme device does not add up").with("what", what)
        })
    }

    /// Whether a part may be written now that has at least `len` bytes after its compression. Only callers that can skip a write ask
    /// this. A put does not.
    pub fn admit(&self, len: u32, durability: Durability) -> Admission {
        if self.shared.is_poisoned() {
            return Admission::Poisoned;
        }
        let now = (self.shared.config.clock)();
        if durability != Durability::Durable && self.shared.budget.as_ref().is_some_and(|b| !b.lock().admits(now)) {
            return Admission::OverBudget;
        }
        let units = whole_pages(len as usize + 1);
        let space = self.shared.space.lock();
        let can_grow = |drive| self.shared.next_segment_units(&space, drive).is_some_and(|n| n >= units);
        if self.shared.largest_free(&space) >= units || self.shared.disk.writable().any(can_grow) {
            return Admission::Yes;
        }
        Admission::Full
    }
}

fn closed() -> Error {
    Error::new(ErrorKind::Unavailable, "the nvme store is closed")
}

/// Size of the payload buffer for a part of `len` bytes.
pub fn padded(len: u32) -> usize {
    (len as usize).next_multiple_of(PAGE_BYTES)
}

fn check_payload(meta: &PartMeta, payload: &IoBuf) -> Result<()> {
    let refuse = |why| {
        Err(Error::new(ErrorKind::InvalidArgument, why)
            .with("len", meta.len)
            .with("payload_bytes", payload.len())
            .with("sums", meta.sums.as_slice().len()))
    };
    if meta.len == 0 || u64::from(meta.len) > MAX_PART_BYTES {
        return refuse("a part must have 1 byte to 128 MiB");
    }
    if payload.len() != padded(meta.len) {
        return refuse("a payload must be padded to whole pages of 4096 bytes");
    }
    if meta.sums.as_slice().len() != kvkeep_core::checksum::ChunkSums::count_for(meta.len as usize) {
        return refuse("a part must have one checksum per 64 KiB");
    }
    Ok(())
}
