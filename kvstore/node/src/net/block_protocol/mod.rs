//! The block protocol: the frequent requests, on the Unix socket and on a TCP port. [`crate::api`] serves them in the same
//! way as those of gRPC, with the same checks, limits and errors.
//!
//! Read in this order: `peer` (sends replies, has the list of running calls) -> `connection` (reads frames, starts calls) ->
//! `envelope` (their memory) -> `payload` and `whole_put` (get and put with the bytes on the connection) -> [`crate::clients::regions`],
//! `into` and `from` (get and put with registered memory) -> [`accept`] (ports, TLS, and the protocol of a new connection).
//!
//! ```text
//! accept ─> connection: reads frames ─┬─ hello, cancel, release, touch, lease, short lookups, payload: served at once
//!                                     └─ all others: a task for each call, at most limits.max_calls_per_connection
//!                                            └─> peer.send: one frame at a time; a heartbeat every 40 ms while calls run
//! ```
//! All bytes go through [`kvkeep_wire::stream`]. Only other nodes can bypass it, with [`crate::rdma`].

pub mod accept;
pub(crate) mod connection;
mod envelope;
mod get_into;
mod loan;
mod locate;
mod payload;
pub(crate) mod peer;
mod put_from;
mod scatter;
mod whole_put;

use std::time::Duration;

/// Largest envelope before the hello, in bytes.
pub(super) const MAX_HELLO_BYTES: usize = 16 << 10;
/// Maximum number of hellos on one connection. One more closes it.
const MAX_HELLOS: u32 = 16;
/// Longest time without a byte within a frame. After it, the connection is closed.
const FRAME_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time in which the client accepts no byte of a frame while other gets wait for the memory that the frame holds. After
/// it, the connection is closed. If no get waits, the client has 10 times as long ([`kvkeep_wire::peer_process::BUSY_FACTOR`]).
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest time for a whole frame. After it, the connection is closed. So a client that sends single bytes cannot keep memory.
const MAX_FRAME: Duration = Duration::from_secs(60);
/// Time between two heartbeats while calls are running. The protocol promises 50 ms.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(40);
