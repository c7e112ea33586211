//! Tests of the SDK with a server in this process that can return invalid data, hang and restart.

mod calls;
mod clock;
mod deadlines;
mod fake_blocks;
mod fake_sessions;
mod sessions;
pub mod simulation;
pub mod support;
mod transfers;
