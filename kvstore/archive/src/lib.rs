//! The tier `archive`: sessions and prefixes in object storage.
//!
//! ```text
//! upload    blocks ── compress, encrypt ──> objects of about 32 MiB ──> bucket
//! refresh   bucket ── list, and read the heads of new objects ──> inventory ──> block index, for lookups
//! read      bucket ── one object as a stream ──> decrypt, decode, verify ──> parts
//! ```
//! Objects never change. Each upload of a session adds objects with its new blocks, and each object names the one before it. The
//! archive has no other state, so any cluster can continue from it.
//!
//! Read in this order: `names` (paths) -> `object` (the format) -> `bucket` (requests, with `folder`) -> `keyring` -> `inventory`
//! (which objects make a session, and which are orphans) -> `block_index` -> `archive` (joins them) -> `upload`.
//!
//! The node decides what is uploaded, loaded and deleted. This crate does not depend on its blocks or on raft.

mod archive;
mod block_index;
mod bucket;
mod config;
mod folder;
mod inventory;
mod keyring;
mod names;
mod object;
mod upload;

pub use archive::{Archive, DigestsOfKeys, ObjectReader, OtherPaths};
pub use block_index::{ArchivedBlock, BlockIndex};
pub use bucket::{ArchiveBucket, BucketTraffic};
pub use config::ArchiveSection;
pub use inventory::{ArchivedObject, ChainLink, CurrentBlocks, Inventory, InventoryTotals, SessionCopy};
pub use keyring::MasterKeyCounts;
pub use names::{CopyId, NameHash, ObjectName, Scope};
pub use object::{ArchivedNamespace, ArchivedSession, BlockEntry, ObjectDescription, ObjectIndex, PartEntry, Section};
pub use upload::ArchiveUpload;
