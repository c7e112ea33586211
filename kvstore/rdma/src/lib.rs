//! Reads from the memory of another host with RDMA.
//!
//! Both hosts open a [`Card`], register memory, and connect a [`QueuePair`] by exchanging their [`PairEndpoint`]s. Peers can only
//! read: no memory is ever registered for their writes.
//!
//! A card cannot be told to forget a read, so each read owns its buffer until the card has reported its end, even if the caller
//! has stopped waiting. Success says nothing about the bytes, because the peer may have reused its memory: verify them.
//!
//! The real [`device`] is in the crate `kvkeep-verbs`, and the one for tests in [`faulty`].

mod card;
pub mod device;
mod endpoint;
mod error;
pub mod faulty;
pub mod host;
mod memory;
mod pair;
pub mod port;
mod probe;

pub use card::Card;
pub use device::{Exposure, RemoteAddress};
pub use endpoint::PairEndpoint;
pub use error::{Error, ErrorKind, Result};
pub use memory::{ReadTarget, Registration};
pub use pair::{PendingRead, QueuePair};
pub use port::{CardOptions, PortInfo};
pub use probe::{ProbeBuffer, read_to_vec};
