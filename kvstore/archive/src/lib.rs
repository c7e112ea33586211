//! The tier `archive`: sessions and prefixes in object storage.
//!
//! ```text
//! upload    blocks ── compress, encrypt ──> objects of about 32 MiB ──> bucket
//! refresh   bucket ── list a folder or a page, and read the heads of new objects ──> inventory ──> block index, for lookups
//! read      bucket ── one object as a stream ──> decrypt, decode, verify ──> parts
//! ```
//! Objects never change. Each upload of a session adds objects with its new blocks and token ids, and each object names the one
//! before it. Beside them lie only `marks` and the owner's `heartbeat`, so any cluster can continue from an archive.
//!
//! Read in this order: `names` (paths) -> `object` (the format) -> `bucket` (requests, with `checked_listings`, `folder` and `pages`) -> `keyring` -> `inventory`
//! (which objects make a session, and which are orphans) -> `block_index` -> `known_folders` -> `archive` (joins them) -> `listings` ->
//! `session_folder` -> `upload`.
//!
//! `kvkeep_lifecycle` decides what is uploaded and deleted. This crate does not depend on blocks or on raft.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod archive;
mod block_index;
mod bucket;
mod checked_listings;
mod config;
mod folder;
mod heartbeat;
mod idle_mark;
mod inventory;
mod keyring;
mod known_folders;
mod listings;
mod marks;
mod names;
mod object;
mod pages;
mod renewed_client;
mod runtime;
mod session_folder;
mod upload;

pub use archive::{Archive, DigestsOfKeys, ObjectReader};
pub use block_index::{ArchivedBlock, BlockIndex};
pub use bucket::{ArchiveBucket, BucketTraffic, Urgency};
pub use config::ArchiveSection;
pub use heartbeat::{Heartbeat, Heartbeats};
pub use idle_mark::IdleMark;
pub use inventory::{ArchivedObject, ChainLink, CurrentBlocks, Inventory, InventoryTotals, SessionCopy};
pub use keyring::MasterKeyCounts;
pub use known_folders::FolderHold;
pub use listings::{ArchivePage, PageRequest};
pub use marks::{ArchiveMarks, DeletionMark, Receipt, Reminder, RemovalMark};
pub use names::{CopyId, NameHash, ObjectName, Scope};
pub use object::{
    ArchivedNamespace, ArchivedSession, BlockEntry, ObjectDescription, ObjectIndex, PartEntry, Section, StateOrder,
    TextSpan,
};
pub use runtime::{Environment, Precaution, Runtime, stopping};
pub use session_folder::SessionFolder;
pub use upload::ArchiveUpload;
