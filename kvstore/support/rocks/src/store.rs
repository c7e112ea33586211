//! [`Store`]: the interface of a [`Database`](crate::Database). [`MemStore`](crate::MemStore) has the same one, and loses data
//! that was not synced.

use std::fmt::Debug;
use std::ops::ControlFlow;

use crate::error::Result;
use crate::settings::Settings;

/// Called with a key and its value, in key order. `Break` ends the scan.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// The column families of one kind of database: separate maps with a shared write-ahead log.
pub trait Family: Copy + Ord + Debug + Send + Sync + 'static {
    /// The settings of the database.
    const SETTINGS: Settings;

    /// 0 for the default family, which every database has, otherwise the index in [`Settings::families`], counted from 1.
    fn number(self) -> usize {
        0
    }
}

/// One change of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreChange<F> {
    /// Sets a value.
    Put(F, Vec<u8>, Vec<u8>),
    /// Removes a key. It is not an error if the key does not exist.
    Delete(F, Vec<u8>),
    /// Removes every key from the first up to, but not including, the second.
    DeleteRange(F, Vec<u8>, Vec<u8>),
}

/// An ordered map of bytes for each family, with one write-ahead log. All calls but [`Store::get_cached`] block.
///
/// After a power cut, the store has the effect of a prefix of its batches, each of them completely or not at all. The prefix
/// includes at least all batches before the last [`Store::sync`] that returned `Ok`.
pub trait Store<F>: Send + Sync {
    /// The value of a key.
    ///
    /// # Errors
    /// `Io` or `Corrupt` if the store cannot read it.
    fn get(&self, family: F, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// The value of a key, if it exists and can be had without reading the disk. Only [`Self::get`] can tell that it does not exist.
    fn get_cached(&self, family: F, key: &[u8]) -> Option<Vec<u8>> {
        self.get(family, key).ok()?
    }

    /// Makes all changes in order, or none. Reads see them at once. They are durable after the next sync.
    ///
    /// # Errors
    /// `Io`; it is then unknown whether the changes were made, and the caller must not write any more.
    fn write(&self, changes: &[StoreChange<F>]) -> Result<()>;

    /// Makes everything durable that was written before.
    ///
    /// # Errors
    /// `Io`; it is then unknown what is durable, and the caller must not write any more.
    fn sync(&self) -> Result<()>;

    /// A number that grows with every change, also across restarts. `None`: the store has no such number.
    fn position(&self) -> Option<u64> {
        None
    }

    /// Makes everything durable, in the form in which damage is detected best. No call may follow.
    ///
    /// # Errors
    /// `Io`.
    fn close(&self) -> Result<()> {
        self.sync()
    }

    /// Visits every key of a family from `from` on, in order, as of one moment.
    ///
    /// # Errors
    /// `Io` or `Corrupt` if the family cannot be read to the end.
    fn scan(&self, family: F, from: &[u8], visit: &mut Visit<'_>) -> Result<()>;
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The families of the tests.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(crate) enum Two {
        Default,
        One,
    }

    impl Family for Two {
        const SETTINGS: Settings = Settings {
            families: &["one"],
            write_buffer_bytes: 4 << 20,
            block_cache_bytes: 1 << 20,
            max_wal_bytes: 8 << 20,
        };

        fn number(self) -> usize {
            self as usize
        }
    }
}
