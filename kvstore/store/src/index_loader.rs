//! Fills a directory from an NVMe index when a node starts.
//!
//! ```text
//! RocksDB scan, in the order of digests ──> sort by the time of the write ──> insert into the directory, and fold
//! ```
//! In the order of digests, no prefix would be complete before the end, and each block would need a whole entry until then. In the
//! order of the writes, a block follows its parent, so prefixes are folded while they are loaded.
//!
//! Lower bound: about 140 bytes per entry are read and verified once, 95 bytes are sorted, and one directory entry is inserted.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::directory::{Directory, Inserted};
use kvkeep_core::{Error, ErrorKind, Instant, NamespaceId, PartMeta, Result};
use kvkeep_tiers::nvme::{IndexEntry, PartCopy};

use super::index_sort::IndexSort;

/// The directory is folded when it has grown by half, and by at least this many entries.
const MIN_UNFOLDED: u32 = 1 << 16;

/// A directory that is being filled.
pub struct Loader {
    directory: Directory,
    entries: IndexSort,
    namespaces: HashMap<NamespaceId, Arc<NamespaceRecord>>,
    /// The metadata of any part. `finish` changes it for each part, so that it allocates no memory.
    meta: Option<PartMeta>,
}

impl Loader {
    /// Starts to fill `directory`. A large index is sorted in a temporary file in `folder`.
    pub fn new(directory: Directory, folder: PathBuf) -> Self {
        Self { directory, entries: IndexSort::new(folder), namespaces: HashMap::new(), meta: None }
    }

    /// Adds a part from the index. The parts of a block must follow each other, as they do there.
    pub fn add(&mut self, entry: &IndexEntry, namespace: &Arc<NamespaceRecord>) {
        // Neighbours in the index mostly have the same namespace.
        if self.meta.as_ref().is_none_or(|meta| meta.handle != entry.meta.handle) {
            self.namespaces.insert(namespace.id, Arc::clone(namespace));
            self.meta = Some(entry.meta.clone());
        }
        self.entries.add(entry);
    }

    /// The directory, and the parts that it refused, because they do not fit their layout. The caller frees them. The directory
    /// can have more entries than its limit.
    ///
    /// # Errors
    /// `Io` if the temporary file cannot be read. `Full` if no directory can have so many blocks.
    pub fn finish(self) -> Result<(Directory, Vec<PartCopy>)> {
        let Self { mut directory, entries, namespaces, meta } = self;
        let Some(mut meta) = meta else { return Ok((directory, Vec::new())) };
        let next_fold = |directory: &Directory| {
            let entries = directory.entries();
            // Near its limit, the directory is folded more often, so that it needs little more memory than the limit permits.
            let space = directory.max_entries().saturating_sub(entries);
            entries + MIN_UNFOLDED.max(entries / 2).min((space / 2).max(entries / 16 + 1))
        };
        let (mut refused, mut fold_at) = (Vec::new(), next_fold(&directory));
        let mut full = None;
        let fold = |directory: &mut Directory| {
            // Queued blocks cannot be folded.
            while !directory.process_trim_queue() {}
            directory.fold(0, u32::MAX, Instant(0))
        };
        let loaded = entries.finish(|row| {
            let previous = meta.id.digest;
            let (Some(place), Some(namespace)) = (row.read(&mut meta), namespaces.get(&meta.handle.namespace)) else {
                return;
            };
            // A block must have all its parts before it is folded.
            if directory.entries() >= fold_at && meta.id.digest != previous {
                fold(&mut directory);
                fold_at = next_fold(&directory);
            }
            meta.tenant = namespace.tenant;
            match directory.load(&meta, &namespace.layout, place) {
                Ok(Inserted::Stored) => {}
                Err(error) if error.kind() == ErrorKind::Full => full = Some(error),
                Ok(Inserted::Exists { .. }) | Err(_) => {
                    refused.push(PartCopy { handle: meta.handle, id: meta.id, place })
                }
            }
        });
        loaded.map_err(|e| Error::new(ErrorKind::Io, "the sorted NVMe index cannot be read back").with("cause", e))?;
        fold(&mut directory);
        full.map_or(Ok((directory, refused)), Err)
    }
}
