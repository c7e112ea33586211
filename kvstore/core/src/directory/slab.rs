//! Storage of the entries: chunks that never move, and 1,024 small hash tables to find an entry.
//!
//! One big table would double its size under the node's mutex. With 10 million blocks, this would take hundreds of
//! milliseconds and half as much memory again. Each small table doubles separately, for at most a few thousand entries.
//!
//! Cold blocks can be *folded* into [runs](super::run). They then have no entry and no id. [`Slab::open`] and [`Slab::parent`] unfold
//! the run of the block that they return, so the rest of the directory changes only entries.

use std::borrow::Cow;
use std::ops::{Index, IndexMut};

use hashbrown::HashTable;

use crate::ids::Digest;

use super::cold::{ColdRun, ColdRuns};
use super::entry::{DirectoryEntry, EntryId, ParentLink, RunId};
use super::parts::TrackedParts;
use super::run::RunBytes;

/// Entries of one chunk.
const CHUNK: usize = 4096;
/// Hash tables.
const TABLES: usize = 1024;

/// Entries by id and by digest.
pub(crate) struct Slab {
    chunks: Vec<Vec<DirectoryEntry>>,
    vacant: Vec<EntryId>,
    len: u32,
    tables: Box<[HashTable<EntryId>]>,
    cold: ColdRuns,
}

/// The table of a digest, chosen by its first bytes.
fn table_of(digest: &Digest) -> usize {
    let first = digest.as_bytes();
    (usize::from(first[0]) << 2 | usize::from(first[1]) >> 6) % TABLES
}

/// The hash within a table. A hash table finds the bucket with the lowest bits and the tag with the highest seven, so none
/// of the bits that chose the table are there.
fn hash_of(digest: &Digest) -> u64 {
    digest.as_table_hash().rotate_right(24)
}

impl Slab {
    pub(crate) fn new(max_cold_blocks: u32) -> Self {
        let tables = std::iter::repeat_with(HashTable::new).take(TABLES).collect();
        Self { chunks: Vec::new(), vacant: Vec::new(), len: 0, tables, cold: ColdRuns::new(max_cold_blocks) }
    }

    /// Entries in use.
    pub(crate) fn len(&self) -> u32 {
        self.len
    }

    /// All ids in use are below this one.
    pub(crate) fn end(&self) -> u32 {
        self.chunks.last().map_or(0, |last| ((self.chunks.len() - 1) * CHUNK + last.len()) as u32)
    }

    /// The entry, unless the id is vacant or was never used.
    pub(crate) fn live(&self, id: u32) -> Option<&DirectoryEntry> {
        self.chunks
            .get(id as usize / CHUNK)
            .and_then(|chunk| chunk.get(id as usize % CHUNK))
            .filter(|e| !e.has(DirectoryEntry::VACANT))
    }

    /// The entry of a block. `None`: it has none, or it is folded.
    pub(crate) fn find(&self, digest: &Digest) -> Option<EntryId> {
        let hash = hash_of(digest);
        self.tables[table_of(digest)].find(hash, |id| self[*id].digest == *digest).copied()
    }

    /// The same for a block of which only the [hash](Digest::as_table_hash) is known.
    pub(crate) fn find_by_hash(&self, hash: u64) -> Option<EntryId> {
        let alike = Digest::from_slice(&u128::from(hash).to_le_bytes()).ok()?;
        self.tables[table_of(&alike)].find(hash_of(&alike), |id| self[*id].digest.as_table_hash() == hash).copied()
    }

    /// The entry of a block. If it is folded, its run is unfolded.
    pub(crate) fn open(&mut self, digest: &Digest) -> Option<EntryId> {
        self.find(digest).or_else(|| {
            self.unfold(self.cold.find(digest)?.0);
            self.find(digest)
        })
    }

    /// The entry of a block, for reading. If it is folded, this is a copy without a parent.
    pub(crate) fn peek(&self, digest: &Digest) -> Option<Cow<'_, DirectoryEntry>> {
        self.find(digest).map(|id| Cow::Borrowed(&self[id])).or_else(|| {
            let (run, position) = self.cold.find(digest)?;
            self.blocks_of(self.cold.get(run)).nth(position).map(Cow::Owned)
        })
    }

    /// Whether a block has an entry or is folded.
    pub(crate) fn contains(&self, digest: &Digest) -> bool {
        self.find(digest).is_some() || self.cold.find(digest).is_some()
    }

    /// The entry of the block before this one. If it is folded, its run is unfolded.
    pub(crate) fn parent(&mut self, id: EntryId) -> Option<EntryId> {
        if let Some(run) = self[id].parent.run() {
            self.unfold(run);
        }
        self[id].parent.entry()
    }

    /// The nearest block before this one that has an entry.
    pub(crate) fn ancestor(&self, id: EntryId) -> Option<EntryId> {
        self.run_before(&self[id]).map_or(self[id].parent.entry(), |run| run.parent.some())
    }

    /// The digest of the block before this one, whether they are folded or not.
    pub(crate) fn parent_digest(&self, digest: &Digest) -> Option<Digest> {
        let Some(id) = self.find(digest) else {
            let (run, position) = self.cold.find(digest)?;
            let run = self.cold.get(run);
            let before = position.checked_sub(1).and_then(|before| run.blocks.digests().nth(before));
            return before.or_else(|| run.parent.some().map(|parent| self[parent].digest));
        };
        let folded = self.run_before(&self[id]).and_then(|run| run.blocks.digests().next_back());
        folded.or_else(|| self[id].parent.entry().map(|parent| self[parent].digest))
    }

    /// The runs of cold blocks.
    pub(super) fn cold(&self) -> &ColdRuns {
        &self.cold
    }

    /// The run that ends directly before an entry.
    pub(super) fn run_before(&self, e: &DirectoryEntry) -> Option<&ColdRun> {
        e.parent.run().map(|run| self.cold.get(run))
    }

    /// Copies of the blocks of a run, without parents.
    pub(super) fn blocks_of<'a>(&self, run: &'a ColdRun) -> impl Iterator<Item = DirectoryEntry> + use<'a> {
        run.blocks.decode(&self[run.child])
    }

    /// Copies of the blocks of the run that ends directly before an entry.
    pub(super) fn folded_before(&self, e: &DirectoryEntry) -> impl Iterator<Item = DirectoryEntry> + use<'_> {
        self.run_before(e).map(|run| self.blocks_of(run)).into_iter().flatten()
    }

    /// Folds the blocks before `child`, which `ids` has from the last one to the first one. None of them has a run before it or is in
    /// a list.
    pub(super) fn fold(&mut self, child: EntryId, ids: &[EntryId]) {
        let blocks = RunBytes::encode(ids.iter().rev().map(|id| &self[*id]));
        let parent = ids.last().and_then(|first| self[*first].parent.entry()).unwrap_or(EntryId::NONE);
        ids.iter().for_each(|id| self.remove(*id));
        self[child].parent = ParentLink::to_run(self.cold.insert(blocks, parent, child));
    }

    /// Puts blocks that have no entries between `child` and its parent, which must not be folded.
    pub(super) fn insert_run(&mut self, child: EntryId, blocks: &[DirectoryEntry]) {
        let parent = self[child].parent.entry().unwrap_or(EntryId::NONE);
        self[child].parent = ParentLink::to_run(self.cold.insert(RunBytes::encode(blocks.iter()), parent, child));
    }

    fn unfold(&mut self, run: RunId) {
        let run = self.cold.remove(run);
        // These searches find nothing, but the cache misses that they take from the inserts overlap.
        std::hint::black_box(run.blocks.digests().filter_map(|digest| self.find(&digest)).count());
        let mut parent = ParentLink::to_entry(run.parent);
        for mut e in self.blocks_of(&run) {
            e.parent = parent;
            parent = ParentLink::to_entry(self.insert(e));
        }
        self[run.child].parent = parent;
    }

    /// The memory of entries, tables and runs, without lists of parts and without the overhead of the allocator.
    pub(crate) fn bytes(&self) -> usize {
        let tables: usize = self.tables.iter().map(HashTable::allocation_size).sum();
        self.end() as usize * size_of::<DirectoryEntry>() + size_of_val(&*self.vacant) + tables + self.cold.bytes()
    }

    /// Adds an entry whose digest is not in the slab.
    pub(crate) fn insert(&mut self, entry: DirectoryEntry) -> EntryId {
        let (table, hash) = (table_of(&entry.digest), hash_of(&entry.digest));
        let id = match self.vacant.pop() {
            Some(id) => {
                self[id] = entry;
                id
            }
            None => {
                let id = EntryId(self.end());
                match self.chunks.last_mut().filter(|chunk| chunk.len() < CHUNK) {
                    Some(chunk) => chunk.push(entry),
                    None => {
                        let mut chunk = Vec::with_capacity(CHUNK);
                        chunk.push(entry);
                        self.chunks.push(chunk);
                    }
                }
                id
            }
        };
        let chunks = &self.chunks;
        self.tables[table]
            .insert_unique(hash, id, |id| hash_of(&chunks[id.0 as usize / CHUNK][id.0 as usize % CHUNK].digest));
        self.len += 1;
        id
    }

    /// Removes an entry, which must not be in any list. With the last one, almost all memory is freed.
    pub(crate) fn remove(&mut self, id: EntryId) {
        let digest = self[id].digest;
        match self.tables[table_of(&digest)].find_entry(hash_of(&digest), |other| *other == id) {
            Ok(found) => {
                found.remove();
            }
            Err(_) => unreachable!("every entry in use is in its table"),
        }
        self.len -= 1;
        if self.len == 0 {
            // One chunk is kept, so that a directory that alternates between no entry and one entry does not allocate each
            // time.
            self.chunks.truncate(1);
            self.chunks.iter_mut().for_each(Vec::clear);
            self.vacant = Vec::new();
            for table in &mut self.tables {
                *table = HashTable::new();
            }
            return;
        }
        let entry = &mut self[id];
        entry.parts = TrackedParts::None;
        entry.flags = DirectoryEntry::VACANT;
        entry.parent = ParentLink::NONE;
        self.vacant.push(id);
    }
}

impl Index<EntryId> for Slab {
    type Output = DirectoryEntry;

    fn index(&self, id: EntryId) -> &DirectoryEntry {
        &self.chunks[id.0 as usize / CHUNK][id.0 as usize % CHUNK]
    }
}

impl IndexMut<EntryId> for Slab {
    fn index_mut(&mut self, id: EntryId) -> &mut DirectoryEntry {
        &mut self.chunks[id.0 as usize / CHUNK][id.0 as usize % CHUNK]
    }
}
