//! Writes the bytes of a part to the device, in one of three ways:
//!
//! ```text
//! large, does not compress   header page + slot ───────────────────────────────> whole pages        no copy
//! large, compresses          slot ── encode ──> record ────────────────────────> whole pages        1 pass
//! small                      slot ── encode or copy ──> record ── with others ─> a pack of records  2 passes
//! ```
//! With encryption, every part becomes a record, and a further pass encrypts it in place.

use std::io;

use kvkeep_codec::{Codec, Encoding, FrameError, Frames, Isa};
use kvkeep_core::checksum::{ChunkSums, RunningSums};
use kvkeep_core::error::{Error, ErrorKind, Result};
use kvkeep_core::part::PartMeta;
use tokio::sync::oneshot;

use super::encryption::{SEAL_HEADER_BYTES, encrypt};
use super::entry::IndexEntry;
use super::header::{PartHeader, PartShape};
use super::pack_queue::{NewRecord, PACK_BYTES, Queued, QueuedRecord};
use super::place::{Extent, Form, PAGE_BYTES, PAGE_UNITS, Sequence, UNIT_BYTES, whole_pages};
use super::record::{RecordHeader, largest_record};
use super::store::NvmeStore;
use super::writer::IndexOp;
use crate::io::{Disk as _, IoBuf, IoKind};

/// A larger part that does not compress gets whole pages. Its header page is then about 4 % of it.
pub const MAX_SMALL_PART_BYTES: u32 = 96 * 1024;
/// A larger part is encoded, encrypted and decrypted outside of the threads of the runtime.
const MAX_INLINE_BYTES: u32 = 1 << 20;

impl NvmeStore {
    /// Writes a part, and returns its entry. Its extent is in use, but the index does not have it yet.
    pub(super) async fn write(
        &self,
        meta: PartMeta,
        part: IoBuf,
        encoding: Encoding,
        durable: bool,
    ) -> Result<IndexEntry> {
        let len = meta.len;
        let encoding =
            if kvkeep_codec::shrinks(encoding, &part.as_slice()[..len as usize]) { encoding } else { Encoding::RAW };
        let key = match &self.shared.config.keys {
            Some(keys) => Some(keys.of(&meta).await?),
            None => None,
        };
        let may_have_pages = key.is_none() && len > MAX_SMALL_PART_BYTES;
        if encoding == Encoding::RAW && may_have_pages {
            return self.write_pages(meta, part).await;
        }
        let header = RecordHeader { meta, sequence: Sequence(0), frame_bytes: None };
        let space = SEAL_HEADER_BYTES + header.header_bytes() + kvkeep_codec::max_encoded_len(len as usize);
        let bytes = self.shared.write_buffers.take(space.next_multiple_of(PAGE_BYTES)).await;
        let record = NewRecord { header, codec: Codec::Raw, key, bytes };
        let (record, part) =
            compute(len, move || (encode(record, &part.as_slice()[..len as usize], encoding), part)).await?;
        if record.codec == Codec::Raw && may_have_pages {
            return self.write_pages(record.header.meta, part).await;
        }
        drop(part);
        if record.stored_bytes() >= PACK_BYTES / 2 {
            return self.write_alone(record).await;
        }
        self.write_in_pack(record, durable).await
    }

    async fn write_pages(&self, meta: PartMeta, part: IoBuf) -> Result<IndexEntry> {
        let shape = PartShape::of(meta.len);
        let sequence = self.draw_sequences(1).await?;
        let extent = self.alloc(shape.units).await?;
        let entry = IndexEntry::new(&meta, extent, Form::PAGES, sequence);
        let mut head = self.shared.write_buffers.take_for_copy(shape.header_bytes());
        PartHeader { meta, sequence }.encode(head.as_mut_slice());
        self.write_extent(extent, vec![head, part]).await.map(|()| entry)
    }

    async fn write_alone(&self, mut record: NewRecord) -> Result<IndexEntry> {
        // Records of about the same size get the same number of pages, so that each fits into the space of another.
        let (bytes, largest) = (record.stored_bytes(), largest_record(record.header.meta.len));
        let units = whole_pages(Form::of_record(bytes, largest).max_bytes(largest));
        let sequence = self.draw_sequences(1).await?;
        let extent = self.alloc(units).await?;
        let encrypted_bytes = if record.key.is_some() { record.header.meta.len } else { 0 };
        let placed = compute(encrypted_bytes, move || (place(&mut record, extent, sequence), record)).await;
        let (entry, record) = placed.map_err(|e| self.give_back(extent, e))?;
        let mut pages = record.bytes.slice(0, bytes.next_multiple_of(PAGE_BYTES));
        pages.as_mut_slice()[bytes..].fill(0);
        self.write_extent(extent, vec![pages]).await.map(|()| entry)
    }

    /// Adds a record to the next pack. The put that fills the pack writes it. Otherwise its first put writes it after
    /// `pack_delay`. A durable put does not wait for that time, but only for the write of the durable put before it.
    async fn write_in_pack(&self, record: NewRecord, durable: bool) -> Result<IndexEntry> {
        let (queue, delay) = (&self.shared.pack_queues[usize::from(durable)], self.shared.config.pack_delay);
        let (done, mut written) = oneshot::channel();
        match queue.add((record, done)) {
            Queued::Full(records) => self.write_packs(records).await,
            Queued::Open { number, .. } if durable || delay.is_zero() => {
                // The other parts of a commit arrive meanwhile.
                tokio::task::yield_now().await;
                let _turn = tokio::select! {
                    biased;
                    entry = &mut written => return entry.map_err(|_| stopped())?,
                    turn = queue.turn.lock() => turn,
                };
                self.write_packs(queue.take(number)).await;
            }
            Queued::Open { number, is_first: true } => match tokio::time::timeout(delay, &mut written).await {
                Ok(entry) => return entry.map_err(|_| stopped())?,
                Err(_) => self.write_packs(queue.take(number)).await,
            },
            Queued::Open { is_first: false, .. } => {}
        }
        written.await.map_err(|_| stopped())?
    }

    /// Writes records as one pack, or as several ones if the free space is in pieces.
    async fn write_packs(&self, mut records: Vec<QueuedRecord>) {
        // The blocks of a prefix are evicted together. Side by side, they free whole pages.
        records.sort_by_key(|(record, _)| (record.header.meta.version, record.header.meta.index));
        while !records.is_empty() {
            let (count, extent) = self.alloc_pack(records.iter().map(|(record, _)| record.units()).collect()).await;
            let (pack, waiting): (Vec<_>, Vec<_>) = records.drain(..count).unzip();
            let entries = match extent {
                Ok(extent) => self.write_pack(pack, extent).await,
                Err(e) => Err(e),
            };
            for (n, done) in waiting.into_iter().enumerate() {
                // A put waits for its record until the runtime stops.
                let _ = done.send(entries.as_ref().map(|entries| entries[n].clone()).map_err(Error::clone));
            }
        }
    }

    /// Allocates pages for as many of the first records with these units as possible, and returns their number.
    async fn alloc_pack(&self, records: Vec<u32>) -> (usize, Result<Extent>) {
        let ends = records.iter().scan(0, |sum, units| {
            *sum += units;
            Some(sum.next_multiple_of(PAGE_UNITS))
        });
        let ends: Vec<u32> = ends.collect();
        let refused = match self.alloc(ends[ends.len() - 1]).await {
            Err(e) if matches!(e.kind(), ErrorKind::Full | ErrorKind::TooLarge) => e,
            other => return (records.len(), other),
        };
        let largest = self.shared.largest_free(&self.shared.space.lock());
        // If there is no space for all, the pack gets the records that fit into the largest free run.
        match ends.partition_point(|end| *end <= largest) {
            0 if refused.kind() == ErrorKind::Full => (records.len(), Err(refused)),
            // A record that is too large fails alone.
            count => (count.max(1), self.alloc(ends[count.max(1) - 1]).await),
        }
    }

    async fn write_pack(&self, records: Vec<NewRecord>, extent: Extent) -> Result<Vec<IndexEntry>> {
        let count = records.len() as u64;
        let first = self.draw_sequences(count).await.map_err(|e| self.give_back(extent, e))?;
        let mut pages = self.shared.write_buffers.take_for_copy(extent.bytes() as usize);
        let (mut entries, mut at) = (Vec::with_capacity(records.len()), 0);
        for (n, mut record) in (0..).zip(records) {
            // The last record also has the rest of the last page.
            let units = if n + 1 == count { extent.units - at } else { record.units() };
            entries.push(place(&mut record, Extent { unit: extent.unit + at, units, ..extent }, Sequence(first.0 + n)));
            let to =
                &mut pages.as_mut_slice()[at as usize * UNIT_BYTES as usize..][..units as usize * UNIT_BYTES as usize];
            let (to, padding) = to.split_at_mut(record.stored_bytes());
            to.copy_from_slice(&record.bytes.as_slice()[..to.len()]);
            padding.fill(0);
            at += units;
        }
        self.write_extent(extent, vec![pages]).await.map(|()| entries)
    }

    /// Writes to the start of an extent. After an error, the extent is not in use any more.
    async fn write_extent(&self, extent: Extent, pages: Vec<IoBuf>) -> Result<()> {
        let shared = &self.shared;
        let file = shared.file(extent.segment).map_err(|e| self.give_back(extent, e))?;
        if let Some(budget) = &shared.budget {
            budget.lock().charge(pages.iter().map(|buf| buf.len() as u64).sum());
        }
        match shared.disk.submit(IoKind::Write, file, extent.offset(), pages).await.1 {
            Ok(_) => Ok(()),
            Err(e) if e.kind() == io::ErrorKind::StorageFull => {
                Err(self.give_back(extent, Error::new(ErrorKind::Full, "the device has no room for a segment's bytes")))
            }
            Err(e) => {
                // These units may be bad. This is not stored, so the next run may use them again.
                shared.space.lock().extents.quarantine(extent);
                metrics::counter!("kvkeep_nvme_write_errors_total").increment(1);
                Err(Error::new(ErrorKind::Io, "cannot write a part")
                    .with("segment", extent.segment)
                    .with("offset", extent.offset())
                    .with("cause", e))
            }
        }
    }

    /// Draws consecutive sequences, and returns the first one.
    async fn draw_sequences(&self, count: u64) -> Result<Sequence> {
        let first = self.shared.draw_sequences(count);
        let last = Sequence(first.0 + count - 1);
        if last > self.shared.mark() {
            self.writer.ask(|done| IndexOp::Mark { need: last, done }).await?;
        }
        Ok(first)
    }
}

fn stopped() -> Error {
    Error::new(ErrorKind::Unavailable, "the runtime stopped during an nvme operation")
}

/// Does work whose time depends on the size of a part.
pub(super) async fn compute<T: Send + 'static>(len: u32, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    if len <= MAX_INLINE_BYTES { Ok(work()) } else { tokio::task::spawn_blocking(work).await.map_err(|_| stopped()) }
}

/// Makes the payload of a record.
fn encode(mut record: NewRecord, part: &[u8], encoding: Encoding) -> NewRecord {
    let start = record.start() + record.header.header_bytes();
    let (header, payload) = (&mut record.header, &mut record.bytes.as_mut_slice()[start..]);
    let len = if encoding == Encoding::RAW { 0 } else { kvkeep_codec::encode(encoding, part, payload) };
    let codecs = Frames(&payload[..len]).flatten().map(|frame| frame.codec);
    let codec = codecs.max_by_key(|&codec| (codec.is_lossy(), codec)).unwrap_or(Codec::Raw);
    let sums = match codec {
        _ if len == 0 || len >= part.len() => None,
        // A read returns the rounded values, so the checksums must be theirs.
        _ if codec.is_lossy() => sums_after_decoding(&payload[..len]).ok(),
        _ => Some(header.meta.sums.clone()),
    };
    let Some(sums) = sums else {
        payload[..part.len()].copy_from_slice(part);
        return record;
    };
    (header.meta.sums, header.frame_bytes) = (sums, Some(len as u32));
    NewRecord { codec, ..record }
}

fn sums_after_decoding(frames: &[u8]) -> Result<ChunkSums, FrameError> {
    let (mut sums, mut decoded) = (RunningSums::default(), Vec::new());
    for frame in Frames(frames) {
        let frame = frame?;
        decoded.resize(frame.raw_len, 0);
        sums.add(frame.decode(Isa::best(), &mut decoded)?);
    }
    Ok(sums.finish())
}

/// Completes the header of a record that gets this extent, encrypts the record, and returns its entry.
fn place(record: &mut NewRecord, extent: Extent, sequence: Sequence) -> IndexEntry {
    let (start, end, header) = (record.start(), record.stored_bytes(), &mut record.header);
    header.sequence = sequence;
    header.encode(&mut record.bytes.as_mut_slice()[start..]);
    if let Some(key) = &record.key {
        encrypt(key, &mut record.bytes.as_mut_slice()[..end]);
    }
    let form = Form::of_record(end, largest_record(header.meta.len));
    let entry = IndexEntry::new(&header.meta, extent, form, sequence);
    IndexEntry { codec: record.codec, payload_bytes: header.payload_bytes(), ..entry }
}
