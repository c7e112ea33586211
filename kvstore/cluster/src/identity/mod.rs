//! A node is its data folder, and not its address. [`PeerAddress`] decides where to call it.

mod address;

pub use address::{AddressSource, PeerAddress};
