//! The GPU side of KVKeep: [`device`] copies between host memory and the memory of a GPU, for the client library in an engine's process.
//!
//! ```text
//! device.rs     the trait `Device` of kvkeep-client: a queue, and the thread `kvkeep-gpu` that submits copies
//!  ├ lane.rs    turns runs into few calls of the driver. regroup.rs does so for separate layers
//!  ├ self_test.rs checks at the start which of the driver's calls work. kernel_self_test.rs does so for the kernel of cuda/gather.rs
//!  └ cuda.rs    the functions of the CUDA driver, with all `unsafe` code. cuda/driver.rs declares them
//! tier/         the tier `gpu`: which parts are in the memory of a GPU
//!  └ serve.rs   its server for the engines of a host
//! probe.rs      what this host has: driver, GPUs, GPUDirect Storage
//! selftest.rs   random copies with faults; every byte is compared
//!  └ trials.rs  tries each of the driver's calls before them, and reports its result
//! ```
//!
//! All of it works without a driver: it then says that there is none.

pub mod cuda;
pub mod device;
mod kernel_self_test;
mod lane;
pub mod probe;
mod regroup;
#[cfg(test)]
#[path = "../../tests/server/src/seeds.rs"]
mod seeds;
mod self_test;
pub mod selftest;
pub mod serve;
pub mod tier;
pub mod trials;
