//! RocksDB with fixed settings: bounded memory, atomic batches, and a write-ahead log that is written with every batch and
//! synced on request. Only this crate uses `rocksdb`.
//!
//! Read in this order: [`settings`] (settings of each database, and common limits) -> [`store`] (get, write, sync, scan) ->
//! [`database`] -> `sync_mark` (detects a damaged log) -> [`error`]. [`mem`] simulates the loss of data that was not synced.
//!
//! A [`Database`] promises this after a power cut: it has the effect of a prefix of its batches, each of them completely or
//! not at all, over all families together. The prefix includes at least all batches before the last [`Store::sync`] that
//! returned `Ok`. With several databases, each one gives this promise separately. If a part of the log that was synced is
//! damaged, the database does not open.

#[cfg(feature = "rocksdb")]
pub mod database;
pub mod error;
pub mod mem;
#[cfg_attr(not(feature = "rocksdb"), allow(dead_code, reason = "they are for RocksDB"))]
pub mod settings;
pub mod store;
#[cfg(feature = "rocksdb")]
mod sync_mark;

#[cfg(feature = "rocksdb")]
pub use database::Database;
pub use error::{Error, ErrorKind, Result};
pub use mem::{MemStore, StoreFault};
pub use settings::Settings;
pub use store::{Family, Store, StoreChange, Visit};
