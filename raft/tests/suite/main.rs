//! Tests of the public interface: random tests with both stores (`model`, with the simulation in `sim`), several members
//! (`cluster`), the threads (`host`), and a process that is killed (`kill`).
//!
//! Every random test has a fixed seed. `KVKEEP_SEED=n` sets another one, and `KVKEEP_ROUNDS=n` the number of cases. A failure
//! prints the command that repeats it.

#![expect(clippy::unwrap_used, reason = "a test fails where it unwraps")]

mod cluster;
mod host;
mod kill;
mod model;
#[path = "../../../tests/server/src/seeds.rs"]
mod seeds;
mod sequence;
mod sim;
