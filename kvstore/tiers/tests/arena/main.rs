//! Tests of the arena's public interface: a model with random operations, files of a previous run, and the distribution of
//! memory.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod abandoned;
mod common;
mod crash;
mod early_claims;
mod model;
mod recovery;
mod room;
#[path = "../../../../tests/server/src/seeds.rs"]
mod seeds;
mod tenants;
