//! [`Database`]: opened with one fixed set of options.

use std::marker::PhantomData;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Instant;

use parking_lot::Mutex;
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBRecoveryMode,
    FlushOptions, Options, ReadOptions, ReadTier, WriteBatch, WriteBufferManager,
};

use super::error::{Error, Result};
use super::settings::{
    BLOOM_BITS, FLUSH_EVERY, MAX_BACKGROUND_JOBS, MAX_INFO_LOG_BYTES, MAX_INFO_LOGS, MAX_OPEN_FILES,
    SCAN_READAHEAD_BYTES, Settings, TABLE_BLOCK_BYTES, UNCACHE_DELETED_FILES,
};
use super::store::{Family, Store, StoreChange, Visit};
use super::sync_mark::{self, SyncMark};

/// A RocksDB with the families `F`.
pub struct Database<F> {
    db: DB,
    /// Locked while a batch is written, so that the log always ends with a complete record when its end is read.
    mark: Mutex<SyncMark>,
    next_flush: Mutex<Instant>,
    families: PhantomData<F>,
}

impl<F: Family> Database<F> {
    /// Opens or creates the database in `folder`.
    ///
    /// # Errors
    /// `Busy` if it is open elsewhere, `Corrupt` if its files are damaged, `Io` otherwise. Damaged files are never repaired.
    pub fn open(folder: &Path) -> Result<Self> {
        sync_mark::check(folder)?;
        let cache = Cache::new_lru_cache(F::SETTINGS.block_cache_bytes);
        let buffers = WriteBufferManager::new_write_buffer_manager(F::SETTINGS.write_buffer_bytes, true);
        let options = options(&F::SETTINGS, &cache, &buffers).get_options_from_string(UNCACHE_DELETED_FILES);
        let options = options.map_err(|e| Error::new("set its options", &e))?;
        let descriptors = Self::names().map(|name| ColumnFamilyDescriptor::new(name, options.clone()));
        let db = DB::open_cf_descriptors(&options, folder, descriptors).map_err(|e| Error::opening(folder, &e))?;
        let mark = SyncMark::open(folder).map_err(|e| Error::io("create the sync mark of its log", &e))?;
        let next_flush = Mutex::new(Instant::now() + FLUSH_EVERY);
        Ok(Self { db, mark: Mutex::new(mark), next_flush, families: PhantomData })
    }

    fn names() -> impl Iterator<Item = &'static str> {
        std::iter::once(rocksdb::DEFAULT_COLUMN_FAMILY_NAME).chain(F::SETTINGS.families.iter().copied())
    }

    /// All families by number.
    fn handles(&self) -> impl Iterator<Item = &ColumnFamily> {
        Self::names().map(|name| self.db.cf_handle(name).expect("every family of the settings was opened or made"))
    }

    pub(crate) fn handle(&self, family: F) -> &ColumnFamily {
        self.handles().nth(family.number()).expect("the number of a family is its index in the settings")
    }

    pub(crate) fn flush(&self, family: &ColumnFamily) -> Result<()> {
        self.db.flush_cf(family).map_err(|e| Error::new("flush its tables", &e))
    }

    /// Begins to flush all families in the background, if it is time.
    fn flush_if_due(&self, families: &[&ColumnFamily]) {
        let (mut next, now) = (self.next_flush.lock(), Instant::now());
        if now >= *next {
            *next = now + FLUSH_EVERY;
            let mut options = FlushOptions::default();
            options.set_wait(false);
            // The log has the data. If the disk has failed, the next write reports it.
            let _ = self.db.flush_cfs_opt(families, &options);
        }
    }
}

impl<F: Family> Store<F> for Database<F> {
    fn get(&self, family: F, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.db.get_cf(self.handle(family), key).map_err(|e| Error::new("read a key", &e))
    }

    fn get_cached(&self, family: F, key: &[u8]) -> Option<Vec<u8>> {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::BlockCache);
        self.db.get_cf_opt(self.handle(family), key, &options).ok()?
    }

    fn write(&self, changes: &[StoreChange<F>]) -> Result<()> {
        let families: Vec<_> = self.handles().collect();
        let mut batch = WriteBatch::default();
        for change in changes {
            match change {
                StoreChange::Put(family, key, value) => batch.put_cf(families[family.number()], key, value),
                StoreChange::Delete(family, key) => batch.delete_cf(families[family.number()], key),
                StoreChange::DeleteRange(family, from, to) => {
                    batch.delete_range_cf(families[family.number()], from, to)
                }
            }
        }
        let _mark = self.mark.lock();
        self.flush_if_due(&families);
        // By default, RocksDB writes the log but does not sync it.
        self.db.write(batch).map_err(|e| Error::new("write a batch", &e))
    }

    fn sync(&self) -> Result<()> {
        let end = self.mark.lock().log_end().map_err(|e| Error::io("find the end of its log", &e))?;
        self.db.flush_wal(true).map_err(|e| Error::new("sync its log", &e))?;
        self.mark.lock().set(end).map_err(|e| Error::io("mark its log as synced", &e))
    }

    fn position(&self) -> Option<u64> {
        Some(self.db.latest_sequence_number())
    }

    /// Flushes all data from the log to tables, so that the next open need not read the log.
    fn close(&self) -> Result<()> {
        self.sync()?;
        self.handles().try_for_each(|family| self.flush(family))
    }

    fn scan(&self, family: F, from: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        let mut options = ReadOptions::default();
        options.set_readahead_size(SCAN_READAHEAD_BYTES);
        // A full scan would replace everything else in the cache.
        options.fill_cache(false);
        // The raw iterator returns references to keys and values. The other one copies them.
        let mut at = self.db.raw_iterator_cf_opt(self.handle(family), options);
        at.seek(from);
        while let Some((key, value)) = at.item() {
            if visit(key, value) == ControlFlow::Break(()) {
                return Ok(());
            }
            at.next();
        }
        at.status().map_err(|e| Error::new("scan", &e))
    }
}

fn options(settings: &Settings, cache: &Cache, buffers: &WriteBufferManager) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_block_size(TABLE_BLOCK_BYTES);
    table.set_bloom_filter(BLOOM_BITS, false);
    table.set_format_version(6);
    // Filters and table indexes grow with the number of entries. In the cache, they count towards its limit.
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);

    let mut o = Options::default();
    o.create_if_missing(true);
    o.create_missing_column_families(true);
    o.set_block_based_table_factory(&table);
    // Digests and keys cannot be compressed. The rest of a value is half zeros, and LZ4 costs less than the I/O that it
    // saves.
    o.set_compression_type(DBCompressionType::Lz4);
    o.set_write_buffer_size(settings.write_buffer_bytes / 2);
    o.set_max_write_buffer_number(2);
    o.set_write_buffer_manager(buffers);
    o.set_max_total_wal_size(settings.max_wal_bytes);
    o.set_max_open_files(MAX_OPEN_FILES);
    o.set_max_background_jobs(MAX_BACKGROUND_JOBS);
    o.set_keep_log_file_num(MAX_INFO_LOGS);
    o.set_max_log_file_size(MAX_INFO_LOG_BYTES);
    // Recover the log up to the first incomplete record. Nothing after it was ever synced, because otherwise `sync_mark`
    // would have refused the log.
    o.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    o.set_paranoid_checks(true);
    o
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;
    use crate::store::tests::Two;

    fn keys(db: &Database<Two>, family: Two, from: &[u8]) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        db.scan(family, from, &mut |key, _| {
            keys.push(key.to_vec());
            ControlFlow::Continue(())
        })
        .unwrap();
        keys
    }

    #[test]
    fn a_cached_read_leaves_the_disk_to_a_blocking_one() {
        let dir = tempfile::tempdir().unwrap();
        let db = Database::open(dir.path()).unwrap();
        db.write(&[StoreChange::Put(Two::One, b"a".to_vec(), b"x".to_vec())]).unwrap();
        assert_eq!(db.get_cached(Two::One, b"a").unwrap(), b"x");
        db.close().unwrap();
        drop(db);
        let db = Database::open(dir.path()).unwrap();
        assert_eq!(db.get_cached(Two::One, b"a"), None);
        assert_eq!(db.get(Two::One, b"a").unwrap(), db.get_cached(Two::One, b"a"));
    }

    #[test]
    fn families_are_maps_of_their_own_in_one_batch() {
        let dir = tempfile::tempdir().unwrap();
        let db = Database::open(dir.path()).unwrap();
        let mut batch: Vec<_> = (0..4u8).map(|n| StoreChange::Put(Two::One, vec![n], b"x".to_vec())).collect();
        batch.push(StoreChange::Put(Two::Default, b"a".to_vec(), b"y".to_vec()));
        batch.push(StoreChange::DeleteRange(Two::One, vec![1], vec![3]));
        db.write(&batch).unwrap();
        db.close().unwrap();
        drop(db);
        let db = Database::open(dir.path()).unwrap();
        assert_eq!(keys(&db, Two::One, &[]), [[0], [3]]);
        assert_eq!(keys(&db, Two::Default, &[]), [b"a"]);
        assert_eq!(db.get(Two::One, b"a").unwrap(), None);
    }

    #[test]
    fn a_few_writes_leave_the_memory_after_some_time() {
        let dir = tempfile::tempdir().unwrap();
        let db = Database::open(dir.path()).unwrap();
        let put = |n: u8| db.write(&[StoreChange::Put(Two::One, vec![n], b"x".to_vec())]).unwrap();
        let buffered =
            || db.db.property_int_value_cf(db.handle(Two::One), "rocksdb.num-entries-active-mem-table").unwrap();
        (0..3).for_each(put);
        assert_eq!(buffered(), Some(3));
        *db.next_flush.lock() = Instant::now();
        (3..5).for_each(put);
        assert_eq!(buffered(), Some(2));
        db.sync().unwrap();
        drop(db);
        assert_eq!(keys(&Database::open(dir.path()).unwrap(), Two::One, &[]).len(), 5);
    }

    #[test]
    fn a_second_opener_is_told_that_the_folder_is_taken() {
        let dir = tempfile::tempdir().unwrap();
        let _first = Database::<Two>::open(dir.path()).unwrap();
        let e = Database::<Two>::open(dir.path()).err().unwrap();
        assert_eq!(e.kind(), ErrorKind::Busy, "{e}");
    }
}
