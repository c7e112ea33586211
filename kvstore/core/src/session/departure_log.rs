//! Remembers when sessions last left for the archive, returned or were erased.
//!
//! A node that has read a session from the archive must know whether that copy has become outdated in the meantime. A
//! record for each archived session would grow without limit, so names share a fixed number of buckets, each with the
//! log index of its last change.

use std::collections::HashMap;

use super::{SessionName, stored};
use crate::error::Result;

/// The log indexes at which sessions have left, returned or were erased.
#[derive(Debug, Default)]
pub(super) struct DepartureLog {
    pub last: u64,
    by_bucket: HashMap<u16, u64>,
    pub has_left: bool,
    pub have_blocks_left: bool,
}

impl DepartureLog {
    /// Loads a stored value. Returns `false` if the key belongs to something else.
    pub(super) fn load(&mut self, key: &[u8], value: &[u8]) -> Result<bool> {
        if key == stored::HAS_LEFT_KEY {
            self.has_left = stored::decode(value)?;
        } else if key == stored::BLOCKS_LEFT_KEY {
            self.have_blocks_left = stored::decode(value)?;
        } else if let Some(&[high, low]) = key.strip_prefix(&stored::DEPARTURES_KEY) {
            let index = stored::decode(value)?;
            self.by_bucket.insert(u16::from_be_bytes([high, low]), index);
            self.last = self.last.max(index);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Returns the index of the last departure in the bucket of a name, or 0.
    pub(super) fn of(&self, name: &SessionName) -> u64 {
        self.by_bucket.get(&bucket(name)).copied().unwrap_or(0)
    }

    /// Returns the key under which the index must be stored.
    pub(super) fn record(&mut self, name: &SessionName, index: u64) -> Vec<u8> {
        let bucket = bucket(name);
        self.by_bucket.insert(bucket, index);
        self.last = index;
        [stored::DEPARTURES_KEY, bucket.to_be_bytes()].concat()
    }
}

fn bucket(name: &SessionName) -> u16 {
    let hash = name.fnv();
    (hash ^ (hash >> 16) ^ (hash >> 32)) as u16
}
