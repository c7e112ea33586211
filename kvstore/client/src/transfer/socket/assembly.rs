//! Assembly of the parts of a get from its chunks. It does not trust the server. A part is a hit only if all requested
//! bytes arrived once, in order and from one version, and if all checksums within the range are correct. Otherwise it
//! is a miss.
//!
//! This module does no I/O, so tests can feed it many invalid answers.

use bytes::{Bytes, BytesMut};
use kvkeep_core::checksum::{ChunkSums, SUM_CHUNK_BYTES};
use kvkeep_core::{MissReason, PartStatus};
use kvkeep_proto::v1;

use crate::convert;
use crate::error::{Error, Result};
use crate::get::item::{GetItem, GetResult};
use crate::region::MemorySlice;

/// The destination of the bytes of a get.
pub(crate) trait PartSink: Send {
    /// Whether `total` bytes fit into the destination of `item`. `Assembly` has already checked the server's limit.
    fn fits(&mut self, _item: usize, _total: u64) -> bool {
        true
    }
    /// Returns the memory for `len` bytes, at offset `at` of the `total` bytes of `item`. `None` if it is not
    /// contiguous. The caller then uses [`Self::write`].
    fn buffer(&mut self, item: usize, at: u64, total: u64, len: usize) -> Option<ReadBuffer<'_>>;
    /// Writes `chunk` at offset `at` of `item`. Called in order, if [`Self::buffer`] returned `None`.
    fn write(&mut self, _item: usize, _at: u64, _chunk: Bytes) {}
    /// Discards the bytes of an item, because it is a miss or will be requested again. Memory of the caller can keep
    /// them, because the result says that it holds nothing.
    fn discard(&mut self, _item: usize) {}
    /// Returns the destination of each item, if another thread can fill it.
    fn slices(&self) -> Option<&[MemorySlice]> {
        None
    }
}

/// Memory to read into.
pub(crate) enum ReadBuffer<'a> {
    /// Memory of the exact length.
    Slice(&'a mut [u8]),
    /// A buffer to append to. It has enough capacity.
    Tail(&'a mut BytesMut),
}

/// Stores each part in a buffer of its own.
impl PartSink for Vec<BytesMut> {
    fn buffer(&mut self, item: usize, at: u64, total: u64, _len: usize) -> Option<ReadBuffer<'_>> {
        let part = &mut self[item];
        if at == 0 {
            part.clear();
            part.reserve(total as usize);
        }
        Some(ReadBuffer::Tail(part))
    }

    fn discard(&mut self, item: usize) {
        self[item] = BytesMut::new();
    }
}

/// Stores each part in a buffer of the caller.
impl PartSink for &mut [&mut [u8]] {
    fn fits(&mut self, item: usize, total: u64) -> bool {
        self[item].len() as u64 >= total
    }

    fn buffer(&mut self, item: usize, at: u64, _total: u64, len: usize) -> Option<ReadBuffer<'_>> {
        let at = usize::try_from(at).ok()?;
        self[item].get_mut(at..at.checked_add(len)?).map(ReadBuffer::Slice)
    }
}

/// The destination of one item of a get, for a get of only this item.
pub(crate) struct OneItem<'a> {
    pub(crate) sink: &'a mut dyn PartSink,
    pub(crate) item: usize,
}

impl PartSink for OneItem<'_> {
    fn fits(&mut self, _item: usize, total: u64) -> bool {
        self.sink.fits(self.item, total)
    }

    fn buffer(&mut self, _item: usize, at: u64, total: u64, len: usize) -> Option<ReadBuffer<'_>> {
        self.sink.buffer(self.item, at, total, len)
    }

    fn write(&mut self, _item: usize, at: u64, chunk: Bytes) {
        self.sink.write(self.item, at, chunk);
    }

    fn discard(&mut self, _item: usize) {
        self.sink.discard(self.item);
    }
}

/// Upper limits for one answer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// Data of one reply, in bytes.
    pub(crate) chunk_bytes: usize,
    /// Size of a part, in bytes.
    pub(crate) part_bytes: u64,
}

/// A part of which only some chunks have arrived.
struct PartialPart {
    part: GetResult,
    /// Offset of the next byte in the part.
    at: u64,
    /// End of the range in the part.
    end: u64,
    sums: RangeSums,
    /// Reason why the part is a miss. Its other chunks are read and discarded.
    failure: Option<MissReason>,
    /// Whether the current chunk is the last one.
    last: bool,
}

/// The destination of the data of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admitted {
    /// The reply has no data. Its item is complete.
    Settled,
    /// Read the data and discard it.
    Unwanted,
    /// Store the data in the destination of an item.
    Wanted {
        /// Index of the item.
        item: usize,
        /// Offset in the range, in bytes.
        at: u64,
        /// Size of the range, in bytes.
        total: u64,
    },
}

/// The items of one get, in their order.
pub(crate) struct Assembly<'a> {
    items: &'a [GetItem],
    pub(crate) bounds: Bounds,
    done: Vec<GetResult>,
    open: Option<PartialPart>,
    /// Items with a wrong checksum.
    pub(crate) damaged: Vec<usize>,
}

impl<'a> Assembly<'a> {
    pub(crate) fn new(items: &'a [GetItem], bounds: Bounds) -> Self {
        Self { items, bounds, done: Vec::with_capacity(items.len()), open: None, damaged: Vec::new() }
    }

    /// Returns the number of complete items. They are the first ones.
    pub(crate) fn settled(&self) -> usize {
        self.done.len()
    }

    /// Returns the items that are not complete.
    pub(crate) fn rest(&self) -> &'a [GetItem] {
        &self.items[self.done.len()..]
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.done.len() == self.items.len()
    }

    /// Returns the complete items, and which of them are damaged.
    pub(crate) fn into_settled(self) -> (Vec<GetResult>, Vec<usize>) {
        (self.done, self.damaged)
    }

    /// Adds the next items, which another assembly has completed.
    pub(crate) fn extend(&mut self, (done, damaged): (Vec<GetResult>, Vec<usize>)) {
        self.damaged.extend(damaged.into_iter().map(|item| self.done.len() + item));
        self.done.extend(done);
    }

    /// Discards the incomplete item after the stream broke. Items from [`Self::settled`] on can be requested again.
    pub(crate) fn interrupt(&mut self, sink: &mut dyn PartSink) {
        if self.open.take().is_some() {
            sink.discard(self.done.len());
        }
    }

    /// Returns one result per item. Incomplete items are misses with this reason.
    pub(crate) fn finish(mut self, reason: MissReason, sink: &mut dyn PartSink) -> Vec<GetResult> {
        self.interrupt(sink);
        self.done.resize(self.items.len(), GetResult::miss(reason));
        self.done
    }

    /// Discards the item in which a protocol violation happened.
    pub(crate) fn quarantine(&mut self, sink: &mut dyn PartSink) {
        self.interrupt(sink);
        if !self.is_complete() {
            self.done.push(GetResult::miss(MissReason::Quarantined));
        }
    }

    /// Checks a reply with `len` bytes of data and returns their destination. After the data of a reply is processed,
    /// the caller calls [`Self::pass`], except for [`Admitted::Settled`].
    pub(crate) fn admit(
        &mut self,
        first: usize,
        reply: &v1::GetReply,
        len: usize,
        sink: &mut dyn PartSink,
    ) -> Result<Admitted> {
        let index = self.done.len();
        if first.checked_add(reply.item as usize) != Some(index) || index >= self.items.len() {
            return Err(Error::protocol("the chunks of the items are out of order"));
        }
        if len > self.bounds.chunk_bytes {
            return Err(Error::protocol("a chunk is larger than requested"));
        }
        // An unknown status of a newer server is a miss.
        if !matches!(convert::status_from_proto(reply.status), Ok(PartStatus::Hit)) {
            if len > 0 {
                return Err(Error::protocol("a miss has data"));
            }
            self.interrupt(sink);
            self.done.push(GetResult::from_proto(reply, &self.items[index])?);
            return Ok(Admitted::Settled);
        }
        let mut open = match self.open.take() {
            Some(open) => open,
            None => self.begin(index, reply, sink)?,
        };
        let offset = self.items[index].offset;
        let admitted = Self::continues(&open, reply, len);
        open.last = reply.last;
        let (at, total) = (open.at.saturating_sub(offset), open.end.saturating_sub(offset));
        // Keep the part even after an error, so that `interrupt` discards its bytes.
        self.open = Some(open);
        Ok(if admitted? { Admitted::Wanted { item: index, at, total } } else { Admitted::Unwanted })
    }

    /// Verifies the checksums that the next piece of data completes. Returns `false` if one is wrong. The caller must
    /// then discard the part.
    pub(crate) fn compare(&mut self, piece: &[u8]) -> bool {
        let Some(open) = &mut self.open else { return false };
        let right = open.sums.feed(open.at, piece);
        if !right {
            open.failure = Some(MissReason::Quarantined);
        }
        open.at += piece.len() as u64;
        right
    }

    /// Ends the processing of a reply. `unread` bytes of its data were skipped.
    pub(crate) fn pass(&mut self, unread: usize, sink: &mut dyn PartSink) {
        let index = self.done.len();
        let Some(open) = &mut self.open else { return };
        open.at += unread as u64;
        if open.last
            && let Some(open) = self.open.take()
        {
            let offset = self.items[index].offset;
            self.settle(index, offset, open, sink);
        }
    }

    /// Reads the properties of a part from its first chunk.
    fn begin(&self, index: usize, reply: &v1::GetReply, sink: &mut dyn PartSink) -> Result<PartialPart> {
        let item = &self.items[index];
        let part_bytes = reply.part_bytes;
        if part_bytes == 0 || part_bytes > self.bounds.part_bytes {
            return Err(Error::protocol("the size of a part is 0 or above the server's limit"));
        }
        if reply.crc32.len() != ChunkSums::count_for(part_bytes as usize) {
            return Err(Error::protocol("a part does not have one checksum per 64 KiB"));
        }
        let version =
            convert::version_from_proto(reply.version).ok_or_else(|| Error::protocol("a part has no version"))?;
        let end = if item.length == 0 { Some(part_bytes) } else { item.offset.checked_add(item.length) };
        let end = end.filter(|end| *end <= part_bytes && *end > item.offset);
        let failure = match end {
            None => Some(MissReason::Layout), // the range is outside of the part
            Some(_) if item.version.is_some_and(|v| v != version) => Some(MissReason::Quarantined),
            Some(end) if !sink.fits(index, end - item.offset) => Some(MissReason::Layout),
            Some(_) => None,
        };
        let end = end.unwrap_or(part_bytes);
        Ok(PartialPart {
            part: GetResult {
                status: PartStatus::Hit,
                reason: None,
                len: end.saturating_sub(item.offset) as usize,
                part_bytes,
                version: Some(version),
                tier: convert::tier_opt_from_proto(reply.tier),
                ..GetResult::miss(MissReason::Incomplete)
            },
            at: item.offset.min(end),
            end,
            sums: RangeSums::new(&reply.crc32, part_bytes, item.offset, end),
            failure,
            last: false,
        })
    }

    /// Checks that a chunk continues the part. Returns whether its data is needed.
    fn continues(open: &PartialPart, reply: &v1::GetReply, len: usize) -> Result<bool> {
        if open.failure.is_some() {
            // The part is already a miss, so only its end matters.
            return if len == 0 && !reply.last { Err(Error::protocol("a chunk is empty")) } else { Ok(false) };
        }
        let len = len as u64;
        if reply.offset != open.at {
            return Err(Error::protocol("a chunk does not start at the end of the previous one"));
        }
        if len == 0 {
            return Err(Error::protocol("a chunk is empty"));
        }
        if len > open.end - open.at {
            return Err(Error::protocol("a part has more data than requested"));
        }
        if reply.last != (open.at + len == open.end) {
            return Err(Error::protocol("the last chunk does not match the end of the range"));
        }
        Ok(true)
    }

    fn settle(&mut self, index: usize, offset: u64, open: PartialPart, sink: &mut dyn PartSink) {
        let part = match open.failure {
            None => GetResult { sums_ok: offset == 0 && open.end == open.part.part_bytes, ..open.part },
            Some(reason) => {
                self.damaged.extend((reason == MissReason::Quarantined).then_some(index));
                sink.discard(index);
                GetResult::miss(reason)
            }
        };
        self.done.push(part);
    }
}

/// Verifies the checksums of the 64 KiB chunks that lie completely within a range.
struct RangeSums {
    sums: Box<[u32]>,
    part_bytes: u64,
    start: u64,
    end: u64,
    running: crc32fast::Hasher,
}

impl RangeSums {
    fn new(sums: &[u32], part_bytes: u64, start: u64, end: u64) -> Self {
        Self { sums: sums.into(), part_bytes, start, end, running: crc32fast::Hasher::new() }
    }

    /// Adds the bytes at `at`. Returns `false` if a checksum that they completed is wrong.
    fn feed(&mut self, mut at: u64, mut bytes: &[u8]) -> bool {
        const CHUNK: u64 = SUM_CHUNK_BYTES as u64;
        while !bytes.is_empty() {
            let index = at / CHUNK;
            let (chunk_start, chunk_end) = (index * CHUNK, ((index + 1) * CHUNK).min(self.part_bytes));
            let n = (bytes.len() as u64).min(chunk_end - at) as usize;
            let (head, tail) = bytes.split_at(n);
            at += n as u64;
            bytes = tail;
            if chunk_start < self.start || chunk_end > self.end {
                continue; // only partly in the range: the server verified it
            }
            self.running.update(head);
            if at == chunk_end {
                let sum = std::mem::take(&mut self.running).finalize();
                if self.sums.get(index as usize) != Some(&sum) {
                    return false;
                }
            }
        }
        true
    }
}

#[cfg(test)]
mod tests;
