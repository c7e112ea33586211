//! The context of one transaction, which is passed to every function that reads or writes a table.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::keys::{Keyring, unreadable};
use crate::error::{ApiError, Result};
use crate::ids::Key;
use crate::memory::{COPIES, Reservation};
use crate::sql::Sql;

pub struct Tx<'a> {
    pub(super) sql: &'a dyn Sql,
    pub(super) keys: &'a Keyring,
    pub(super) tenant: &'a str,
    pub(super) now: i64,
    pub(super) memory: Option<&'a Reservation>,
    /// The shared texts that have lost a use.
    pub(super) released: &'a RefCell<BTreeSet<i64>>,
}

impl Tx<'_> {
    pub fn user(&self, name: &str) -> Key {
        user(self.keys, self.tenant, name)
    }

    pub(super) fn after(&self, time: Duration) -> i64 {
        self.now.saturating_add(millis(time))
    }

    /// Comes before a large text is loaded, which [`Self::reserve`] then counts.
    pub(super) fn prepare_for(&self, length: i32) -> Result<()> {
        self.memory.map_or(Ok(()), |memory| memory.take_ahead(COPIES * u64::from(length.unsigned_abs())))
    }

    pub(super) fn reserve(&self, bytes: u64) -> Result<()> {
        self.memory.map_or(Ok(()), |memory| memory.grow(bytes))
    }
}

pub fn user(keys: &Keyring, tenant: &str, name: &str) -> Key {
    keys.digest(&[b"user", tenant.as_bytes(), name.as_bytes()])
}

pub fn millis(time: Duration) -> i64 {
    time.as_millis().try_into().unwrap_or(i64::MAX)
}

pub fn to_json(value: &impl Serialize) -> Result<String> {
    serde_json::to_string(value).map_err(|error| ApiError::internal(error.to_string()))
}

pub fn from_json<T: DeserializeOwned>(json: impl AsRef<[u8]>) -> Result<T> {
    serde_json::from_slice(json.as_ref()).map_err(|_| unreadable())
}

/// Reads a column with a digest or a random name.
pub fn key_of(bytes: Vec<u8>) -> Result<Key> {
    bytes.try_into().map(Key).map_err(|_| unreadable())
}
