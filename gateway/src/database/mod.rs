//! Conversations, files and end users in SQLite or PostgreSQL (docs/conversations.md). The tables are in `gateway/schema`.
//!
//! `store` implements the interface of the routes, and `worker` carries out the `jobs` in KVKeep. Both use a `scope` to run the
//! blocking functions of the other modules, most of which own one table.

mod bookmark;
pub mod export;
pub mod files;
mod items;
pub mod jobs;
mod keys;
pub mod migration;
mod responses;
mod scope;
mod store;
mod texts;
mod threads;
mod transaction;
mod turns;
pub mod users;
pub mod worker;

pub use self::scope::{Database, Scope};
pub use self::store::{DatabaseStore, OPTIONAL_WAIT};
