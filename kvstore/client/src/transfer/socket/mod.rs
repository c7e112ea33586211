//! Sends and receives the bytes of blocks on the client's connections. This route works with any host memory and any server, so the
//! others fall back to it.

mod assembly;
mod get;
mod put;
pub(super) mod sink;
pub(super) mod striped;
mod write;
