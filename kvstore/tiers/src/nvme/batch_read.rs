//! Reads many small records at once. Neighbours on the device share a read, and the blocks of a prompt are mostly neighbours.
//!
//! A batch draws no conclusion from wrong bytes, so it need not keep its extents from being reused. The caller reads a part that it
//! lacks with [`NvmeCopy::read`](super::NvmeCopy::read), which finds the reason.

use std::ops::Range;

use futures_util::future::join_all;
use kvkeep_core::part::{NvmePlace, PartMeta};

use super::encryption::{SEAL_HEADER_BYTES, is_encrypted, read_header};
use super::place::{Form, PAGE_BYTES, PlaceFields, SegmentNo};
use super::read::decode_record;
use super::record::largest_record;
use super::source::ExpectedPart;
use super::store::NvmeStore;
use crate::io::{Disk as _, IoBuf};

/// The pages of some records.
pub struct RecordBatch<'a> {
    store: &'a NvmeStore,
    records: Vec<BatchedRecord>,
    /// The buffer of each read, and the number of bytes that have arrived.
    reads: Vec<(IoBuf, usize)>,
}

struct BatchedRecord {
    /// Its index in the caller's list.
    index: usize,
    at: PlaceFields,
    read: usize,
    /// Its offset in that read.
    start: usize,
}

impl<'a> RecordBatch<'a> {
    /// Reads the records of parts with these places and sizes, which together should have no more than a few MiB.
    pub async fn read(store: &'a NvmeStore, parts: &[(NvmePlace, u32)]) -> Self {
        let record = |(index, (place, _)): (usize, &(NvmePlace, u32))| {
            let at = PlaceFields::unpack(*place).filter(|at| at.form != Form::PAGES)?;
            Some(BatchedRecord { index, at, read: 0, start: 0 })
        };
        let mut records = Vec::from_iter(parts.iter().enumerate().filter_map(record));
        records.sort_unstable_by_key(|record| (record.at.segment, record.at.unit));
        let mut spans: Vec<(SegmentNo, Range<usize>)> = Vec::new();
        for BatchedRecord { index, at, read, start } in &mut records {
            let offset = at.extent(0).offset() as usize;
            let end = offset + at.form.max_bytes(largest_record(parts[*index].1));
            let pages = offset / PAGE_BYTES * PAGE_BYTES..end.next_multiple_of(PAGE_BYTES);
            match spans.last_mut().filter(|(segment, span)| *segment == at.segment && pages.start <= span.end) {
                Some((_, span)) => span.end = span.end.max(pages.end),
                None => spans.push((at.segment, pages)),
            }
            *read = spans.len() - 1;
            *start = offset - spans[*read].1.start;
        }
        let shared = &store.shared;
        let mut rest = shared.read_buffers.take(spans.iter().map(|(_, span)| span.len()).sum()).await;
        let mut reads = Vec::with_capacity(spans.len());
        for (segment, span) in spans {
            let buffer;
            (buffer, rest) = rest.split_at(span.len());
            reads.push(async move {
                let Ok(file) = shared.file(segment) else { return (buffer, 0) };
                // The read is short if the last record of a segment is smaller than its form allows.
                let (buffer, result) = shared.disk.read(file, span.start as u64, buffer).await;
                (buffer, result.unwrap_or(0))
            });
        }
        Self { store, records, reads: join_all(reads).await }
    }

    /// Calls `deliver` with the index and the verified bytes of each part that has arrived and is the `expected` one.
    pub fn decode(self, expected: impl Fn(usize) -> ExpectedPart, mut deliver: impl FnMut(usize, &PartMeta, &[u8])) {
        let mut decoded = Vec::new();
        let mut decrypted = Vec::new();
        let bytes_from = |record: &BatchedRecord| {
            let (buffer, arrived) = &self.reads[record.read];
            buffer.as_slice().get(record.start..*arrived)
        };
        for (n, record) in self.records.iter().enumerate() {
            if let Some(bytes) = bytes_from(record)
                && let Some(bytes) = self.plain(bytes, &mut decrypted)
                && let Some((meta, part)) = decode_record(bytes, &expected(record.index), record.at, &mut decoded)
            {
                prefetch_page(self.records.get(n + 1).and_then(bytes_from).unwrap_or_default());
                deliver(record.index, &meta, part);
            }
        }
    }

    /// Returns the record at the start of these bytes, decrypted into `buffer` if necessary.
    fn plain<'b>(&self, bytes: &'b [u8], buffer: &'b mut Vec<u8>) -> Option<&'b [u8]> {
        if !is_encrypted(bytes) {
            return Some(bytes);
        }
        let (seal, len) = read_header(bytes).ok()?;
        bytes.get(SEAL_HEADER_BYTES..SEAL_HEADER_BYTES + len)?.clone_into(buffer);
        self.store.shared.config.keys.as_ref()?.folder.by_id(seal.key)?.decrypt(&seal, buffer).ok()?;
        Some(buffer)
    }
}

/// Begins to load a page of bytes that the device has written, which no cache of the processor has.
fn prefetch_page(bytes: &[u8]) {
    for _line in bytes.iter().take(PAGE_BYTES).step_by(64) {
        // SAFETY: every x86-64 processor has SSE.
        #[cfg(target_arch = "x86_64")]
        unsafe {
            std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T1 }>(std::ptr::from_ref(_line).cast());
        }
    }
}
