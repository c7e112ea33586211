//! Code that the SDK and the server share, so that both interpret every byte in the same way.
//!
//! [`convert`] converts between the types of `kvkeep-core` and the messages of `kvkeep-proto`. The other modules implement
//! the block protocol, in this order: [`frame`] (lengths, envelope, payload) -> [`stream`] (both halves of a connection) ->
//! [`reader`] (frames from a stream) -> [`calls`] (makes calls) -> [`peer_process`] (timeouts that distinguish a busy peer from a
//! dead one). [`plain_blocks`] lets payloads bypass TLS, between the records that `tls_records` separates.
//! [`mapped_table`] encodes the locations of parts in memory that a client has mapped. [`branch_ids`] has the ids of the former
//! branches of a session, and [`session_kind`] the kinds of sessions. [`sessions`] saves conversations, which both sides can do.

pub use kvkeep_branch_ids as branch_ids;
pub mod calls;
pub mod convert;
pub mod frame;
pub mod mapped_table;
pub mod peer_process;
pub mod plain_blocks;
pub mod reader;
pub mod session_kind;
pub mod sessions;
pub mod stream;
mod tls_records;
