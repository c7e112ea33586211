//! Memory that the server and its clients share.
//!
//! Read in this order: [`mapping`] (a mapped file, and its huge pages) -> [`truncation`] (a mapping whose file may shrink) ->
//! [`copy`] (copies of memory that is not in the cache) -> [`summed_copy`] (the same, with checksums in the same pass) -> [`cold_sums`]
//! (checksums without a copy) -> [`values`] (the search for NaN and infinity, which shares these passes). [`byte_locks`] shows
//! whether another process still uses a file.

pub mod byte_locks;
pub mod cold_sums;
pub mod copy;
#[cfg(target_arch = "x86_64")]
mod folding;
pub mod mapping;
mod peaks;
pub mod summed_copy;
pub mod truncation;
pub mod values;
