//! A node is its data folder, and not its address. [`PeerAddress`] decides where to call it, and [`Starts`] which process it is.

mod address;
mod starts;

pub use address::{AddressSource, PeerAddress};
pub use starts::{FolderMark, Process, StartRefusal, StartReport, Starts, StoredMarks};
