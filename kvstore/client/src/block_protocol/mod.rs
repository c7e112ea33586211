//! Connections of the block protocol. `kvkeep_wire` has its frames.
//!
//! Read in this order: `conn` (a connection and its calls), `pool` (the connections of a client), [`breaker`] (the
//! circuit breaker), [`faults`] (simulated failures). Over TCP, an engine hands connections (`movable`) to its `threads`, as far as
//! the `tcp_options` allow. `leftovers` ends the leases and reservations of failed calls, which a `pending_release` hands to it.

pub mod breaker;
pub(crate) mod conn;
pub mod faults;
mod leftovers;
mod movable;
pub(crate) mod pending_release;
pub(crate) mod pool;
pub(crate) mod tcp_options;
mod threads;
