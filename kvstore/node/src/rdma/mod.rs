//! RDMA between nodes. It only moves the bytes of parts: requests, leases and checksums stay on the nodes' connections.
//!
//! ```text
//! reader ── get, with the cards of its links ──────────> holder   `loan`: keeps the slots
//!        <── for each part: checksums, keys, addresses ──
//!        ══ `link`: READ into its own slots, then verify ══       `cards`: both have registered their arenas
//!        ── cancel, or the connection closes ──────────>          ends the loan
//! ```
//! No memory is registered for remote writing. A read from a slot that has been reused succeeds with other bytes, so the reader
//! always compares the checksums. Token ids are not in the registered memory at all, because the store hides their slots.
//!
//! `cluster::rdma_links` connects the cards of two nodes, and `cluster::transfer` repeats failed reads over TCP.

mod cards;
mod link;
mod loan;
mod probe;

pub(crate) use cards::{LocalCards, problem_of};
pub(crate) use link::{PeerLinks, RdmaLink};
pub(crate) use loan::RdmaLoan;
pub(crate) use probe::probe;
