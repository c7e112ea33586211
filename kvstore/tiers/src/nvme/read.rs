//! Reads parts, and decides what to do if the bytes are not the expected ones.

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use kvkeep_codec::{FrameError, Frames, Isa};
use kvkeep_core::checksum::RunningSums;
use kvkeep_core::error::{Error, ErrorKind, Result};
use kvkeep_core::part::{NvmePlace, PartMeta};
use kvkeep_memory::cold_sums::cold_sums;

use super::encryption::{SEAL_HEADER_BYTES, is_encrypted, read_header};
use super::entry::{IndexEntry, PartCopy, index_key};
use super::header::{PartHeader, PartShape};
use super::place::{Form, PAGE_BYTES, PlaceFields, UNIT_BYTES, tag_of};
use super::record::{RecordHeader, largest_record};
use super::shared::NvmeShared;
use super::source::{Corruption, ExpectedPart, ReadResult};
use super::store::{NvmeStore, padded};
use super::write::compute;
use super::writer::IndexOp;
use crate::io::{Disk as _, DiskFileId, IoBuf};

/// If a read returns wrong bytes, it is repeated once before the part is given up for good. The second read can be right if
/// a cable or a controller caused the error.
const MAX_ATTEMPTS: usize = 2;

/// A longer record is read in pieces of this size. Each is decoded while the next ones arrive.
const PIECE_BYTES: usize = 1 << 20;

/// The result of one attempt to read a part.
enum ReadAttempt {
    Right(Box<PartMeta>),
    /// The place has a valid header of another part or another put, or a record whose key was destroyed.
    Other,
    Corrupt(Corruption),
    Failed(Error),
}

impl ReadAttempt {
    /// Compares the length and the checksums of the bytes that were read with those of the part.
    fn verified(meta: PartMeta, len: usize, sums: RunningSums) -> Self {
        let sums = sums.finish();
        if len == meta.len as usize && sums == meta.sums {
            return Self::Right(Box::new(meta));
        }
        let right = sums.as_slice().iter().zip(meta.sums.as_slice()).take_while(|(is, was)| is == was);
        Self::Corrupt(Corruption::Chunk(right.count()))
    }
}

/// The copy of a part at one place in a store.
#[derive(Clone, Copy)]
pub struct NvmeCopy<'a> {
    store: &'a NvmeStore,
    place: NvmePlace,
}

impl NvmeCopy<'_> {
    /// Reads the whole part into `into`, whose size is that of the part, rounded up to whole pages. Every byte is verified.
    pub async fn read(&self, expected: &ExpectedPart, into: IoBuf) -> ReadResult {
        self.store.get(expected, self.place, into).await
    }

    /// Reads the whole part into memory that a client can change at any time. `None`: the memory does not have the right bytes.
    /// This does not prove that the copy is damaged, so nothing happens to it. [`Self::read`] finds the reason.
    pub async fn read_into_client(&self, expected: &ExpectedPart, mut into: IoBuf) -> Option<Box<PartMeta>> {
        let shared = &self.store.shared;
        // The client sees the bytes before they are verified, so the place must not have passed to another tenant.
        let _reading = ExtentReadGuard::begin(shared, PlaceFields::unpack(self.place)?)?;
        let entry = entry_of(self.store, expected).await.ok()?.filter(|entry| entry.place == self.place)?;
        if !shared.may_be_lost(&entry) {
            return Some(self.read_once(expected, into).await?.0);
        }
        let (meta, verified) = self.read_once(expected, shared.read_buffers.take_for_copy(into.len())).await?;
        let len = meta.len as usize;
        into.as_mut_slice()[..len].copy_from_slice(&verified.as_slice()[..len]);
        Some(meta)
    }

    /// Whether a power cut may have left other bytes than those of `entry` at this place.
    pub fn may_be_lost(&self, entry: &IndexEntry) -> bool {
        entry.place == self.place && self.store.shared.may_be_lost(entry)
    }

    async fn read_once(&self, expected: &ExpectedPart, into: IoBuf) -> Option<(Box<PartMeta>, IoBuf)> {
        match self.store.read_place(expected, self.place, into, 1).await {
            Ok((ReadAttempt::Right(meta), payload)) => Some((meta, payload)),
            _ => None,
        }
    }
}

impl NvmeStore {
    /// The copy at a place, for reading.
    pub fn copy_at(&self, place: NvmePlace) -> NvmeCopy<'_> {
        NvmeCopy { store: self, place }
    }

    async fn get(&self, expect: &ExpectedPart, place: NvmePlace, into: IoBuf) -> ReadResult {
        match self.read_place(expect, place, into, MAX_ATTEMPTS).await {
            Ok((ReadAttempt::Right(meta), payload)) => ReadResult::Ok { meta, payload },
            Ok((ReadAttempt::Failed(e), _)) => ReadResult::Io(e),
            Ok((ReadAttempt::Other, _)) => self.conclude(expect, place, None).await,
            Ok((ReadAttempt::Corrupt(corruption), _)) => self.conclude(expect, place, Some(corruption)).await,
            Err(unread) => unread,
        }
    }

    /// Reads the bytes at a place, at most `attempts` times. An error is the result for a place that cannot be read.
    async fn read_place(
        &self,
        expect: &ExpectedPart,
        place: NvmePlace,
        into: IoBuf,
        attempts: usize,
    ) -> Result<(ReadAttempt, IoBuf), ReadResult> {
        if expect.len == 0 || into.len() != padded(expect.len) {
            return Err(ReadResult::Io(
                Error::new(ErrorKind::InvalidArgument, "the buffer of a read does not fit the part")
                    .with("len", expect.len)
                    .with("buffer_bytes", into.len()),
            ));
        }
        let Some(at) = PlaceFields::unpack(place) else { return Err(ReadResult::Stale) };
        let Some(reading) = ExtentReadGuard::begin(&self.shared, at) else {
            return Err(ReadResult::Stale);
        };
        if at.form == Form::PAGES && PartShape::of(expect.len).units > reading.units_left {
            return Err(ReadResult::Stale);
        }
        let file = self.shared.file(at.segment).map_err(ReadResult::Io)?;
        let mut buf = into;
        let mut found = ReadAttempt::Other;
        for _ in 0..attempts {
            if at.form == Form::PAGES {
                (found, buf) = self.read_pages(file, expect, at, buf).await;
            } else {
                found = self.read_record(file, expect, &reading, &mut buf).await;
            }
            if matches!(found, ReadAttempt::Right(_) | ReadAttempt::Failed(_)) {
                break;
            }
        }
        Ok((found, buf))
    }

    /// Reads a part that has whole pages straight into `into`.
    async fn read_pages(
        &self,
        file: DiskFileId,
        expect: &ExpectedPart,
        at: PlaceFields,
        into: IoBuf,
    ) -> (ReadAttempt, IoBuf) {
        let shape = PartShape::of(expect.len);
        let offset = at.extent(shape.units).offset();
        let head = self.shared.read_buffers.take_for_copy(shape.header_bytes());
        let (head, mut into, bytes, result) = match shape.inline_at {
            Some(_) => {
                let (head, result) = self.shared.disk.read(file, offset, head).await;
                (head, into, shape.header_bytes(), result)
            }
            None => {
                let bytes = shape.header_bytes() + into.len();
                let (head, into, result) = self.shared.disk.read2(file, offset, head, into).await;
                (head, into, bytes, result)
            }
        };
        if let Err(e) = whole(result, bytes) {
            return (failed(e, at), into);
        }
        let header = match PartHeader::decode(head.as_slice()) {
            Ok(header) => header,
            Err(e) => return (ReadAttempt::Corrupt(Corruption::Header(e)), into),
        };
        if tag_of(header.sequence) != at.tag || !expect.is(&header.meta) {
            return (ReadAttempt::Other, into);
        }
        let bytes = expect.len as usize;
        if let Some(inline_at) = shape.inline_at {
            into.as_mut_slice()[..bytes].copy_from_slice(&head.as_slice()[inline_at..inline_at + bytes]);
        }
        (ReadAttempt::verified(header.meta, bytes, cold_sums(&into.as_slice()[..bytes])), into)
    }

    /// Reads the pages that have a record into a buffer, and decodes the record from there.
    async fn read_record(
        &self,
        file: DiskFileId,
        expect: &ExpectedPart,
        reading: &ExtentReadGuard,
        into: &mut IoBuf,
    ) -> ReadAttempt {
        let at = reading.at;
        let offset = at.extent(0).offset();
        let mut skipped = offset as usize % PAGE_BYTES;
        let most = at.form.max_bytes(largest_record(expect.len)).min(reading.units_left as usize * UNIT_BYTES as usize);
        let buffer = self.shared.read_buffers.take((skipped + most).next_multiple_of(PAGE_BYTES)).await;
        let (mut arrived, mut rest) = buffer.split_at(0);
        let (mut pieces, mut from) = (FuturesOrdered::new(), offset - skipped as u64);
        while !rest.is_empty() {
            let len = rest.len().min(PIECE_BYTES);
            let (piece, others) = rest.split_at(len);
            pieces.push_back(self.shared.disk.read(file, from, piece));
            (rest, from) = (others, from + len as u64);
        }
        let mut decoder: Option<RecordDecoder> = None;
        while let Some((piece, result)) = pieces.next().await {
            if let Err(e) = whole(result, piece.len()) {
                return failed(e, at);
            }
            arrived = arrived.join(piece);
            if is_encrypted(&arrived.as_slice()[skipped..]) {
                if !pieces.is_empty() {
                    continue;
                }
                match self.decrypt(arrived, skipped, expect.len).await {
                    Ok(decrypted) => (arrived, skipped) = (decrypted, skipped + SEAL_HEADER_BYTES),
                    Err(failure) => return failure,
                }
            }
            let record = &arrived.as_slice()[skipped..];
            let decoder = match &mut decoder {
                Some(decoder) => decoder,
                None => match RecordHeader::decode(record) {
                    Ok(header) if tag_of(header.sequence) != at.tag || !expect.is(&header.meta) => {
                        return ReadAttempt::Other;
                    }
                    Ok(header) => decoder.insert(RecordDecoder::new(header)),
                    Err(e) => return ReadAttempt::Corrupt(Corruption::Header(e)),
                },
            };
            if let Err(e) = decoder.advance(record, &mut into.as_mut_slice()[..expect.len as usize]) {
                return ReadAttempt::Corrupt(Corruption::Frame(e));
            }
        }
        decoder.map_or(ReadAttempt::Other, RecordDecoder::finish)
    }

    /// Decrypts the record at offset `at` in place, which has a part of `len` bytes if it is the expected one.
    async fn decrypt(&self, mut pages: IoBuf, at: usize, len: u32) -> Result<IoBuf, ReadAttempt> {
        let (seal, bytes) =
            read_header(&pages.as_slice()[at..]).map_err(|e| ReadAttempt::Corrupt(Corruption::Header(e)))?;
        let record = at + SEAL_HEADER_BYTES..at + SEAL_HEADER_BYTES + bytes;
        // If the key was destroyed, the part is gone, but the device is not damaged. The expected record would fit.
        let key = self.shared.config.keys.as_ref().and_then(|keys| keys.folder.by_id(seal.key));
        let key = key.filter(|_| record.end <= pages.len()).ok_or(ReadAttempt::Other)?;
        let decrypted = compute(len, move || key.decrypt(&seal, &mut pages.as_mut_slice()[record]).map(|()| pages));
        decrypted.await.map_err(ReadAttempt::Failed)?.map_err(|_| ReadAttempt::Corrupt(Corruption::Seal))
    }

    /// Decides what it means that the part was not at its place. The index is always right about places:
    ///
    /// - It has another place, another put, or no entry: the caller has old data, or is wrong.
    /// - It has this place, and there is another valid header: the index has old data. The entry is dropped.
    /// - It has this place, the bytes are damaged, and they were never flushed before a restart: they were lost in a power
    ///   cut, which is permitted for durability `cached`. The entry is dropped.
    /// - Otherwise the device has lost bytes: the extent is quarantined.
    async fn conclude(&self, expect: &ExpectedPart, place: NvmePlace, corruption: Option<Corruption>) -> ReadResult {
        let entry = match entry_of(self, expect).await {
            Ok(entry) => entry,
            Err(e) => return ReadResult::Io(e),
        };
        let Some(entry) = entry.filter(|e| e.place == place && expect.is(&e.meta)) else {
            return ReadResult::Stale;
        };
        let copy = PartCopy { handle: expect.handle, id: expect.id, place };
        match corruption.filter(|_| !self.shared.may_be_lost(&entry)) {
            None => {
                metrics::counter!("kvkeep_nvme_stale_total").increment(1);
                tracing::debug!(part = ?expect.id, ?place, "stale nvme entry dropped");
                // This fails only on a poisoned device, which reuses nothing. The copy is stale all the same.
                let _: Result<u64> = self.free(&[copy]).await;
                ReadResult::Stale
            }
            Some(corruption) => {
                metrics::counter!("kvkeep_nvme_corrupt_total").increment(1);
                tracing::warn!(part = ?expect.id, ?place, durability = %entry.meta.durability, why = %corruption, "a part on nvme is damaged; its extent was quarantined");
                // On a poisoned device the entry stays, and every read gives the same result.
                let _: Result<bool> = self.writer.ask(|done| IndexOp::Quarantine { copy, done }).await;
                ReadResult::Corrupt(corruption)
            }
        }
    }
}

/// Returns the index entry of a part. One that is not in memory is read on a thread that can block: a thread of the runtime that waited
/// for a busy disk would delay the calls of all tenants.
async fn entry_of(store: &NvmeStore, part: &ExpectedPart) -> Result<Option<IndexEntry>> {
    let ExpectedPart { handle, id, .. } = *part;
    let key = index_key(handle, id);
    if let Some(entry) = store.shared.index.get_cached(&key).and_then(|value| IndexEntry::decode(&key, &value).ok()) {
        return Ok(Some(entry));
    }
    let store = store.clone();
    let reading = tokio::task::spawn_blocking(move || store.entry(handle, id));
    reading.await.map_err(|_| Error::new(ErrorKind::Unavailable, "the server is stopping"))?
}

/// Verifies a record that is not encrypted, and returns its part, decoded into `buffer` if necessary. `None`: it is damaged, or
/// not the expected one.
pub(super) fn decode_record<'a>(
    record: &'a [u8],
    expect: &ExpectedPart,
    at: PlaceFields,
    buffer: &'a mut Vec<u8>,
) -> Option<(PartMeta, &'a [u8])> {
    let header = RecordHeader::decode(record)
        .ok()
        .filter(|header| tag_of(header.sequence) == at.tag && expect.is(&header.meta))?;
    if header.frame_bytes.is_none() {
        let part = record.get(header.header_bytes()..header.record_bytes())?;
        return header.meta.sums.first_mismatch(0, part).is_none().then_some((header.meta, part));
    }
    buffer.resize(expect.len as usize, 0);
    let mut decoder = RecordDecoder::new(header);
    decoder.advance(record, buffer).ok()?;
    if let ReadAttempt::Right(meta) = decoder.finish() { Some((*meta, buffer)) } else { None }
}

/// Decodes a record while its bytes arrive.
struct RecordDecoder {
    header: RecordHeader,
    /// Bytes of the record that were used, and bytes of the part that they gave.
    used: usize,
    decoded: usize,
    sums: RunningSums,
}

impl RecordDecoder {
    fn new(header: RecordHeader) -> Self {
        Self { used: header.header_bytes(), header, decoded: 0, sums: RunningSums::default() }
    }

    /// Decodes the frames that are complete now. `record` has all bytes that have arrived.
    fn advance(&mut self, record: &[u8], part: &mut [u8]) -> Result<(), FrameError> {
        let end = record.len().min(self.header.record_bytes());
        let new = &record[self.used..end];
        if self.header.frame_bytes.is_none() {
            let to = &mut part[self.decoded..][..new.len()];
            to.copy_from_slice(new);
            self.sums.add(to);
            (self.used, self.decoded) = (end, self.decoded + new.len());
            return Ok(());
        }
        let mut frames = Frames(new);
        while let Some(frame) = frames.next() {
            if frame.is_err() && end < self.header.record_bytes() {
                break;
            }
            let bytes = frame?.decode(Isa::best(), &mut part[self.decoded..])?;
            self.sums.add(bytes);
            (self.used, self.decoded) = (end - frames.0.len(), self.decoded + bytes.len());
        }
        Ok(())
    }

    /// Compares the decoded bytes with the checksums of the part. So a bug in a lossless codec is a miss.
    fn finish(self) -> ReadAttempt {
        ReadAttempt::verified(self.header.meta, self.decoded, self.sums)
    }
}

fn failed(error: Error, at: PlaceFields) -> ReadAttempt {
    metrics::counter!("kvkeep_nvme_read_errors_total").increment(1);
    ReadAttempt::Failed(error.with("segment", at.segment).with("offset", at.extent(0).offset()))
}

/// Returns an error if the read returned fewer bytes than requested, because the file is too short.
fn whole(result: std::io::Result<usize>, bytes: usize) -> Result<()> {
    match result {
        Ok(n) if n == bytes => Ok(()),
        Ok(n) => {
            Err(Error::new(ErrorKind::Io, "a segment file is shorter than it was").with("missing_bytes", bytes - n))
        }
        Err(e) => Err(Error::new(ErrorKind::Io, "cannot read a part").with("cause", e)),
    }
}

/// Prevents that an extent is reused during a read. If this is dropped early, a cancelled read may see the bytes of another
/// part, but its buffer is never used.
struct ExtentReadGuard {
    shared: Arc<NvmeShared>,
    at: PlaceFields,
    /// Units from the start of the extent to the end of its segment.
    units_left: u32,
}

impl ExtentReadGuard {
    fn begin(shared: &Arc<NvmeShared>, at: PlaceFields) -> Option<Self> {
        let units_left = shared.space.lock().extents.begin_read(at.segment, at.unit)?;
        Some(Self { shared: Arc::clone(shared), at, units_left })
    }
}

impl Drop for ExtentReadGuard {
    fn drop(&mut self) {
        self.shared.space.lock().extents.end_read(self.at.segment, self.at.unit);
    }
}
