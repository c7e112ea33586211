//! Settings of each database, and limits that are the same for all.

use std::time::Duration;

/// Most open files of one database.
pub const MAX_OPEN_FILES: i32 = 512;
/// Threads that flush and merge tables, for all databases of this process.
pub const MAX_BACKGROUND_JOBS: i32 = 2;
/// Number of files of RocksDB's own log that are kept.
pub(crate) const MAX_INFO_LOGS: usize = 4;
/// Maximum size of such a file, in bytes.
pub(crate) const MAX_INFO_LOG_BYTES: usize = 4 * 1024 * 1024;
/// Bits of a Bloom filter per key. The filter pays because most searched keys do not exist.
pub(crate) const BLOOM_BITS: f64 = 10.0;
/// Size of a block in a table, in bytes.
pub(crate) const TABLE_BLOCK_BYTES: usize = 16 * 1024;
/// Tables that are being filled are flushed after this time. With few writes, their memory would otherwise grow for hours, and so
/// would the log that a start after a crash must read.
pub(crate) const FLUSH_EVERY: Duration = Duration::from_secs(300);
/// Removes all blocks of a deleted file from the cache, where they would otherwise stay until it is full.
pub(crate) const UNCACHE_DELETED_FILES: &str = "uncache_aggressiveness=10000";
/// Bytes that a scan reads ahead.
pub(crate) const SCAN_READAHEAD_BYTES: usize = 4 * 1024 * 1024;

/// Settings of one database.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Names of the families besides the default one. Missing ones are created. All existing families must be listed.
    pub families: &'static [&'static str],
    /// Memory for tables that are being filled, for all families together, in bytes.
    pub write_buffer_bytes: usize,
    /// Cache for blocks, filters and table indexes, in bytes.
    pub block_cache_bytes: usize,
    /// Maximum size of the write-ahead log before tables are flushed, in bytes. It also limits the time of the next start.
    pub max_wal_bytes: u64,
}
