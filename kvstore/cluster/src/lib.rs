//! Decisions of a cluster: which other node has a prefix, which nodes can be asked for it, and how several nodes store the blocks
//! of a session.
//!
//! ```text
//! node A                                                     node B
//! events of the directory -> Advertisements --heartbeats-->  PrefixIndex <- lookup: who has more of this prefix?
//!                                                            PeerHealth  <- does that node answer?
//! ```
//! Read in this order: [`positions`] (the blocks that are advertised) -> [`advertisements`] -> [`prefix_index`] ->
//! [`peer_health`] -> [`sessions`] -> [`spill`] (prefixes that a full node gives to others) -> [`pool`] (the node for new blocks) ->
//! [`membership`] (which nodes belong to the cluster, and which of them vote) ->
//! [`identity`] (where a node is, and which process it is).
//! [`founding`] decides whether a node may begin a cluster.
//!
//! Advertisements are hints. They can be late or wrong: the answer of the other node decides. This crate does no I/O, starts no
//! thread and reads no clock. `kvkeep-node` has the connections.

pub mod advertisements;
pub mod founding;
pub mod identity;
pub mod membership;
pub mod peer_health;
pub mod pool;
pub mod positions;
pub mod prefix_index;
#[cfg(test)]
#[path = "../../../tests/server/src/seeds.rs"]
mod seeds;
pub mod sessions;
pub mod spill;

pub use advertisements::{Advertisements, Changes};
pub use peer_health::{Location, NodeStatus, Patience, PeerHealth, SILENT_AFTER};
pub use positions::{BlockSample, PrefixHash, Spacing, is_advertised, max_gap};
pub use prefix_index::{ListId, PrefixIndex, Stretch};
pub use spill::{AcceptedPrefixes, ColdPrefix, LastTier, OfferResult, Spill, worth_offering};
