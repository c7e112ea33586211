//! [`PartIndex`]: the index of the parts of a device.
//!
//! [`RocksIndex`] is the real store for it. [`MemIndex`] simulates the loss of data that was not synced. Both keep what
//! [`Store`] promises.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use kvkeep_core::error::{Error, ErrorKind, Result};
use kvkeep_rocks::{Database, Family, MemStore, Settings, Store, StoreChange, Visit};

use super::entry::{IndexEntry, IndexKey};

/// Memory for tables that are being filled, in bytes.
pub const WRITE_BUFFER_BYTES: usize = 64 * 1024 * 1024;
/// Cache for blocks, filters and table indexes, in bytes.
pub const BLOCK_CACHE_BYTES: usize = 64 * 1024 * 1024;
/// Maximum size of the write-ahead log before tables are flushed, in bytes. It also limits the time of the next start.
pub const MAX_WAL_BYTES: u64 = 256 * 1024 * 1024;

/// The only column family of an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IndexFamily;

impl Family for IndexFamily {
    const SETTINGS: Settings = Settings {
        families: &[],
        write_buffer_bytes: WRITE_BUFFER_BYTES,
        block_cache_bytes: BLOCK_CACHE_BYTES,
        max_wal_bytes: MAX_WAL_BYTES,
    };
}

/// One change of a batch.
pub type IndexChange = StoreChange<IndexFamily>;
/// An index in a RocksDB.
pub type RocksIndex = Database<IndexFamily>;
/// An index in memory, for tests and simulations.
pub type MemIndex = MemStore<IndexFamily>;

/// Opens or creates the index in `folder`.
///
/// # Errors
/// `Conflict` if another process has it open, `Corrupt` if its files are damaged, `Io` otherwise. A damaged index is never
/// repaired. An operator can delete it together with the segments, which loses only the parts on this device.
pub fn open_index(folder: &Path) -> Result<RocksIndex> {
    RocksIndex::open(folder).map_err(|e| {
        let message = match e.kind() {
            kvkeep_rocks::ErrorKind::Busy => "another process has this nvme index open",
            _ => {
                "the nvme index cannot be opened: do what the cause says. Where it names no way out, restore the folder from a \
                 backup; the last resort is to remove the folder `nvme`, and `kvkeep-segments` in each folder of nvme.dirs, and to \
                 start once with --forget-lost-blocks"
            }
        };
        error(message)(e).with("folder", folder.display())
    })
}

fn error(message: &'static str) -> impl FnOnce(kvkeep_rocks::Error) -> Error {
    move |e| {
        let kind = match e.kind() {
            kvkeep_rocks::ErrorKind::Busy => ErrorKind::Conflict,
            kvkeep_rocks::ErrorKind::Corrupt => ErrorKind::Corrupt,
            kvkeep_rocks::ErrorKind::Io => ErrorKind::Io,
        };
        Error::new(kind, message).with("rocksdb", e.cause())
    }
}

/// The index of a device. Its functions are those of [`Store`], with errors that name the index. Only the writer thread of an
/// open [`NvmeStore`](super::NvmeStore) changes it.
pub struct PartIndex(pub Arc<dyn Store<IndexFamily>>);

impl PartIndex {
    /// The value of a key. Errors: as [`Store::get`].
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.0.get(IndexFamily, key).map_err(error("cannot read the nvme index"))
    }

    /// As [`Store::get_cached`].
    pub fn get_cached(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.0.get_cached(IndexFamily, key)
    }

    /// Makes all changes in order, or none. Errors: as [`Store::write`].
    pub fn write(&self, batch: &[IndexChange]) -> Result<()> {
        self.0.write(batch).map_err(error("cannot write the nvme index"))
    }

    /// Makes everything durable that was written before. Errors: as [`Store::sync`].
    pub fn sync(&self) -> Result<()> {
        self.0.sync().map_err(error("cannot sync the log of the nvme index"))
    }

    /// Visits every key from `from` on, in order. Errors: as [`Store::scan`].
    pub fn scan(&self, from: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        self.0.scan(IndexFamily, from, visit).map_err(error("cannot scan the nvme index"))
    }

    /// Visits the valid entries of parts from the key `from` on, in order. Errors: as [`Store::scan`].
    pub fn scan_parts(&self, from: &[u8], visit: &mut dyn FnMut(IndexEntry) -> ControlFlow<()>) -> Result<()> {
        self.scan(from, &mut |key, value| {
            let entry = <&IndexKey>::try_from(key).ok().and_then(|key| IndexEntry::decode(key, value).ok());
            entry.map_or(ControlFlow::Continue(()), &mut *visit)
        })
    }
}
