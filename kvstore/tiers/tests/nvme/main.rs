//! Tests of the NVMe store's public interface: a model with a simulated disk, real files with RocksDB, and single faults.

#![expect(clippy::unwrap_used, reason = "a test fails where it unwraps")]

mod faults;
mod golden;
mod harness;
mod indexes;
mod model;
mod opening;
mod packs;
mod reads;
mod real;
mod room;
#[path = "../../../../tests/server/src/seeds.rs"]
mod seeds;
mod shrinking;
mod syncs;
