//! `kvkeep-bench`: capacity planning, load, replay of traces, and comparisons.
//!
//! - [`replay`] replays a workload and compares all bytes. [`main_job`] does this with a node that is killed half-way (`make
//!   run`), and [`cluster`] with three nodes of which one is killed (`make cluster`).
//! - [`load`], [`lookup`], [`sessions`], [`device`], [`drives`] and [`background`] measure single operations.
//! - [`archive`] and [`encryption`] measure what these cost.
//! - [`grpc`], [`network`] and [`peers`] compare KVKeep with other programs.
//! - [`policy`] and [`tiers`] measure the hits of eviction policies.
//! - [`validate`] compares the predictions of [`kvkeep_planner`] with real nodes.
//! - [`stalls`] measures the longest wait of a lookup, [`tenants`] the effect of one tenant on another, and [`overload`] that of
//!   too many clients.
//!
//! [`cli`] is the command line. Common parts: [`compare`] (rounds, medians, ratios and reports), [`measure`] (latencies, CPU
//! time, the machine), [`node`] (starts and kills `kvkeepd`), [`trace`] (workloads), [`blocks`] and [`part_bytes`] (keys and
//! bytes made from ids), [`progress`], [`parallel`], `fio`, `flags` (values with units).
//!
//! Each JSON report has the name and version of its schema. Measured times are reported, and no test depends on them.

// Its printing macros, which guard all output, replace those of `std`.
#[macro_use]
extern crate kvkeep_planner;

pub mod archive;
pub mod background;
pub mod blocks;
pub mod cli;
pub mod cluster;
pub mod codec;
pub mod compare;
pub mod device;
pub mod drives;
pub mod encryption;
mod fio;
mod flags;
pub mod grpc;
pub mod idle;
pub mod load;
pub mod lookup;
pub mod main_job;
pub mod measure;
pub mod network;
pub mod node;
pub mod overload;
pub mod peers;
pub mod policy;
pub mod replay;
#[cfg(test)]
#[path = "../../../tests/server/src/seeds.rs"]
mod seeds;
pub mod sessions;
pub mod stalls;
pub mod tenants;
pub mod tiers;
pub mod validate;

pub use kvkeep_payload::part_bytes;
use kvkeep_planner::{parallel, plan, progress, trace};
