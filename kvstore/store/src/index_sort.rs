//! Sorts the entries of the NVMe index into the order in which their parts were written, with bounded memory. The parts of a block stay
//! together, at the position of the first one that was added.
//!
//! Entries are sorted in chunks. If there is more than one chunk, they go to a temporary file without a name, and are merged from
//! there. If the disk has no space for that, they stay in memory: a full disk must not prevent a start.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use bytes::{Buf as _, BufMut as _};
use kvkeep_core::directory::FoundPart;
use kvkeep_core::{
    Digest, Durability, GroupId, Handle, Lifetime, NamespaceId, NvmePlace, PartId, RankId, RetainedBy, Version,
    WeightsVersion,
};
use kvkeep_tiers::nvme::{IndexEntry, Sequence};

const ROW_BYTES: usize = 95;
/// Rows of a chunk: 25 MB.
const CHUNK_ROWS: usize = 1 << 18;
/// Rows of a chunk that are read from the file at a time.
const READ_ROWS: usize = 256;

/// The fields of an entry that the directory needs. The sequence comes first.
#[derive(Clone, Copy)]
pub(super) struct IndexRow([u8; ROW_BYTES]);

impl IndexRow {
    fn of(entry: &IndexEntry, sequence: Sequence) -> Self {
        let (mut row, meta) = ([0; ROW_BYTES], &entry.meta);
        let mut out = &mut row[..];
        let Lifetime { ends_ms, durable_ends_ms } = meta.lifetime;
        [sequence.0, entry.place.raw(), meta.version.0, ends_ms, durable_ends_ms]
            .into_iter()
            .for_each(|n| out.put_u64_le(n));
        [meta.handle.namespace.0, meta.handle.weights_version.0, meta.index, meta.len]
            .into_iter()
            .for_each(|n| out.put_u32_le(n));
        [meta.id.group.0, meta.id.rank.0].into_iter().for_each(|n| out.put_u16_le(n));
        [meta.id.digest, meta.parent.unwrap_or(meta.id.digest)]
            .iter()
            .for_each(|digest| out.put_slice(digest.as_bytes()));
        let flags =
            [meta.parent.is_some(), meta.durability == Durability::Durable, meta.retained_by == RetainedBy::Sessions];
        out.put_slice(&flags.map(u8::from));
        Self(row)
    }

    fn sequence(&self) -> u64 {
        (&self.0[..]).get_u64_le()
    }

    /// Returns the handle and the part.
    pub(super) fn read(&self) -> (Handle, FoundPart) {
        let mut row = &self.0[..];
        let [_, place, version, ends_ms, durable_ends_ms] = [(); 5].map(|()| row.get_u64_le());
        let [namespace, weights_version, index, len] = [(); 4].map(|()| row.get_u32_le());
        let (group, rank) = (GroupId(row.get_u16_le()), RankId(row.get_u16_le()));
        let [digest, parent] = [(); 2].map(|()| Digest::from_bytes(row.get_u128_le().to_le_bytes()));
        let [has_parent, is_durable, is_for_sessions] = [(); 3].map(|()| row.get_u8() != 0);
        let part = FoundPart {
            id: PartId { digest, group, rank },
            parent: has_parent.then_some(parent),
            index,
            version: Version(version),
            len,
            durability: if is_durable { Durability::Durable } else { Durability::Cached },
            retained_by: if is_for_sessions { RetainedBy::Sessions } else { RetainedBy::Caller },
            lifetime: Lifetime { ends_ms, durable_ends_ms },
            place: NvmePlace::from_raw(place).expect("the row was made from a place"),
        };
        (Handle { namespace: NamespaceId(namespace), weights_version: WeightsVersion(weights_version) }, part)
    }
}

/// Sorted rows: some in memory, and those after them in the file.
#[derive(Default)]
struct SortedChunk {
    rows: Vec<u8>,
    used: usize,
    in_file: Range<u64>,
}

/// See the module.
pub(super) struct IndexSort {
    folder: PathBuf,
    chunk_rows: usize,
    unsorted: Vec<IndexRow>,
    chunks: Vec<SortedChunk>,
    file: Option<File>,
    file_bytes: u64,
    /// The block of the last entry, and the sequence by which its parts are sorted.
    block: Option<(Digest, Sequence)>,
}

impl IndexSort {
    /// The temporary file is created in `folder`.
    pub(super) fn new(folder: PathBuf) -> Self {
        Self {
            folder,
            chunk_rows: CHUNK_ROWS,
            unsorted: Vec::new(),
            chunks: Vec::new(),
            file: None,
            file_bytes: 0,
            block: None,
        }
    }

    pub(super) fn add(&mut self, entry: &IndexEntry) {
        if self.unsorted.len() == self.chunk_rows {
            let rows = self.sort();
            let chunk = match self.write(&rows) {
                Ok(in_file) => SortedChunk { in_file, ..SortedChunk::default() },
                Err(error) => {
                    tracing::debug!(%error, "a chunk of the NVMe index is sorted in memory");
                    SortedChunk { rows, ..SortedChunk::default() }
                }
            };
            self.chunks.push(chunk);
        }
        let digest = entry.meta.id.digest;
        let block = self.block.filter(|block| block.0 == digest).unwrap_or((digest, entry.sequence));
        self.block = Some(block);
        self.unsorted.push(IndexRow::of(entry, block.1));
    }

    fn sort(&mut self) -> Vec<u8> {
        let mut order: Vec<(u64, usize)> = self.unsorted.iter().map(IndexRow::sequence).zip(0..).collect();
        order.sort_unstable();
        let mut rows = Vec::with_capacity(order.len() * ROW_BYTES);
        order.into_iter().for_each(|(_, n)| rows.extend_from_slice(&self.unsorted[n].0));
        self.unsorted.clear();
        rows
    }

    fn write(&mut self, rows: &[u8]) -> io::Result<Range<u64>> {
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(tempfile::tempfile_in(&self.folder)?),
        };
        let range = self.file_bytes..self.file_bytes + rows.len() as u64;
        // RocksDB writes to the same file system during the start.
        let space = rustix::fs::fstatvfs(file)?;
        if space.f_bavail * space.f_frsize < 1 << 30 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        file.write_all_at(rows, range.start)?;
        self.file_bytes = range.end;
        Ok(range)
    }

    /// Passes all rows to `visit`, the oldest one first.
    pub(super) fn finish(mut self, mut visit: impl FnMut(&IndexRow)) -> io::Result<()> {
        let rows = self.sort();
        let Self { mut chunks, file, unsorted, .. } = self;
        drop(unsorted);
        chunks.push(SortedChunk { rows, ..SortedChunk::default() });
        let (mut firsts, mut order) = (Vec::new(), BinaryHeap::new());
        for (n, chunk) in chunks.iter_mut().enumerate() {
            firsts.push(chunk.next(file.as_ref())?);
            order.extend(firsts[n].map(|row| Reverse((row.sequence(), n))));
        }
        while let Some(Reverse((_, n))) = order.pop() {
            std::mem::replace(&mut firsts[n], chunks[n].next(file.as_ref())?).iter().for_each(&mut visit);
            order.extend(firsts[n].map(|row| Reverse((row.sequence(), n))));
        }
        Ok(())
    }
}

impl SortedChunk {
    fn next(&mut self, file: Option<&File>) -> io::Result<Option<IndexRow>> {
        if let Some(file) = file.filter(|_| self.used == self.rows.len()) {
            let bytes = (self.in_file.end - self.in_file.start).min((READ_ROWS * ROW_BYTES) as u64);
            self.rows.resize(bytes as usize, 0);
            file.read_exact_at(&mut self.rows, self.in_file.start)?;
            (self.used, self.in_file.start) = (0, self.in_file.start + bytes);
        }
        let row = self.rows[self.used..].first_chunk().map(|row| IndexRow(*row));
        self.used += row.map_or(0, |_| ROW_BYTES);
        Ok(row)
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::{ChunkSums, Key, PartMeta, TenantId};
    use kvkeep_tiers::nvme::{Extent, Form, SegmentNo};

    use super::*;

    fn entry(n: u32) -> IndexEntry {
        let meta = PartMeta {
            id: PartId { digest: Digest::from_bytes([n as u8; 16]), group: GroupId(1), rank: RankId(n as u16) },
            tenant: TenantId(0),
            handle: Handle { namespace: NamespaceId(n), weights_version: WeightsVersion(3) },
            key: Key::new(b"k").unwrap(),
            version: Version(u64::MAX - u64::from(n)),
            durability: Durability::ALL[n as usize % 2],
            retained_by: if n % 4 == 1 { RetainedBy::Sessions } else { RetainedBy::Caller },
            lifetime: Lifetime { ends_ms: 7, durable_ends_ms: n.into() },
            index: n,
            parent: (!n.is_multiple_of(3)).then(|| Digest::from_bytes([!n as u8; 16])),
            len: n + 1,
            sums: ChunkSums::default(),
        };
        IndexEntry::new(
            &meta,
            Extent { segment: SegmentNo(1), unit: n * 64, units: 64 },
            Form::PAGES,
            Sequence(n.into()),
        )
    }

    #[test]
    fn entries_come_back_in_the_order_of_their_writes_with_a_temporary_file_and_without_one() {
        let folder = tempfile::tempdir().unwrap();
        for (folder, count) in
            [(folder.path().to_owned(), 2003), (folder.path().join("missing"), 2003), (PathBuf::new(), 0)]
        {
            let mut sort = IndexSort { chunk_rows: 600, ..IndexSort::new(folder) };
            (0..count).for_each(|n| sort.add(&entry(n * 677 % count)));
            let mut n = 0;
            sort.finish(|row| {
                let IndexEntry { meta, place, .. } = entry(n);
                let PartMeta { id, parent, index, version, len, durability, retained_by, lifetime, handle, .. } = meta;
                let part = FoundPart { id, parent, index, version, len, durability, retained_by, lifetime, place };
                assert_eq!(row.read(), (handle, part));
                n += 1;
            })
            .unwrap();
            assert_eq!(n, count);
        }
    }

    #[test]
    fn the_parts_of_a_block_come_back_together_although_others_were_written_between_them() {
        let mut sort = IndexSort { chunk_rows: 7, ..IndexSort::new(PathBuf::new()) };
        for block in (0..50).map(|n| n * 13 % 50) {
            for rank in 0..3 {
                let mut part = IndexEntry { sequence: Sequence((100 * rank + block).into()), ..entry(block) };
                part.meta.id.rank = RankId(rank as u16);
                sort.add(&part);
            }
        }
        let mut parts = Vec::new();
        sort.finish(|row| parts.push((row.read().1.index, row.read().1.id.rank.0))).unwrap();
        assert_eq!(parts, (0..50).flat_map(|block| (0..3).map(move |rank| (block, rank))).collect::<Vec<_>>());
    }
}
