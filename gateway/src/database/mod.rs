//! Conversations, files and end users in SQLite or PostgreSQL (docs/operation/conversations.md). The tables are in `gateway/schema`.
//!
//! `store` implements the interface of the routes, and `worker` carries out the `jobs` in KVKeep. Both use a `scope` to run the
//! blocking functions of the other modules, most of which own one table.

mod bookmark;
mod branches;
pub mod export;
mod file_owners;
mod file_uses;
pub mod files;
pub mod gc;
mod items;
pub mod jobs;
mod keys;
pub mod migration;
mod opening;
mod reclaim;
mod references;
mod responses;
mod scope;
mod store;
mod texts;
mod threads;
mod transaction;
mod turns;
mod upgrade;
pub mod users;
pub mod worker;

pub use self::scope::{Database, Scope};
pub use self::store::{DatabaseStore, OPTIONAL_WAIT};
