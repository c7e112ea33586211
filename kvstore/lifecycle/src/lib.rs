//! Moves sessions between a cluster and its archive in object storage.
//!
//! A cluster has limited space, and can be lost. It therefore uploads its sessions, drops those that are idle, and
//! restores them when a client needs them again. This crate decides when each of these happens, while `kvkeep_archive`
//! provides the format and the requests. It has no clock, thread or I/O of its own, so the simulation runs the same
//! code as a server.
//!
//! ```text
//!               upload              depart                      expire, delete
//! in the cluster ─────> archived too ─────> only in the archive ──────────────> gone, and marked as such
//!        ^    compare, repair  │                 │ return
//!        └─────────────────────┴─────────────────┘
//! ```
//!
//! The archive has one *folder* for each session id. A *uid* tells apart the sessions that have had this id, and the
//! objects of one uid form a *copy*. The *inventory* is a node's in-memory view of the objects that it has listed.
//!
//! # Where to add a rule
//!
//! | a rule about | belongs in | and is carried out by |
//! |---|---|---|
//! | what is uploaded | `next_step` and `wants_blocks` in `rules.rs` | `uploads.rs` |
//! | what expires or is deleted in the archive | `folder_step` and `next_due_ms` in `rules.rs` | `folder_gc.rs` |
//! | whether a session or its copy is newer | `freshness` in `rules.rs` | `repairs.rs` |
//! | how soon an upload begins | `due_upload` in `work_queues.rs` | `scheduler.rs` |
//! | which sessions leave the cluster | `choose_idle` and `choose_for_space` in `departures.rs` | the same file |
//!
//! A rule's setting belongs in `kvstore/archive/src/config.rs`, and its test in `tests/server/tests/archive`.
//!
//! # Modules
//!
//! | job | modules |
//! |---|---|
//! | entry points | `call_preparation`, `operator_commands`, and `lifecycle`, which wires everything together |
//! | background work | `scheduler`, `work_queues`, `backoff` |
//! | deciding | `rules`, helped by `lineage`, `branches` and `damage` |
//! | uploading | `uploads`, `copy_writer`, `token_spans` |
//! | evicting idle sessions | `departures`, `departure_check` |
//! | finding sessions | `locator`, `listing_cache` |
//! | restoring | `restores`, `session_builder`, `running_restores` |
//! | repairing | `repairs`, `comparison`, `block_salvage` |
//! | deleting and expiring | `deletions`, `tombstone_gc`, `folder_gc` |
//! | coping with backups and other clusters | `ownership`, `unverified_sessions` |
//! | detecting losses | `receipt_counter`, `incremental_scan` |
//! | access to the node | `ports`, `log_records` |

mod backoff;
mod block_salvage;
pub mod branches;
mod call_preparation;
mod comparison;
mod copy_writer;
mod damage;
mod deletions;
mod departure_check;
mod departures;
mod folder_gc;
mod incremental_scan;
mod lifecycle;
mod lineage;
mod listing_cache;
mod locator;
mod log_records;
mod operator_commands;
mod ownership;
mod ports;
mod receipt_counter;
mod repairs;
mod restores;
mod rules;
mod running_restores;
mod scheduler;
mod session_builder;
mod token_spans;
mod tombstone_gc;
mod unverified_sessions;
mod uploads;
mod work_queues;

pub use call_preparation::{Intent, Needed, SessionCalls, SessionLookup};
pub use deletions::Deletions;
pub use departures::{Departures, WantedSpace};
pub use folder_gc::FolderGc;
pub use incremental_scan::{ArchiveTotals, Scan, ScanProgress};
pub use lifecycle::Lifecycle;
pub use listing_cache::ListingCache;
pub use locator::{MAX_LOOKUPS, keeps_moving};
pub use log_records::{DroppedBlocks, OutdatedCopies};
pub use operator_commands::{AcceptedLosses, CopyState, Operator, in_cluster};
pub use ownership::{ArchiveRole, Ownership};
pub use ports::{ClusterLog, DurableSpace, LifecycleEvent, NodeHost, Ports, SessionBlocks, SessionPlace, is_shared};
pub use receipt_counter::ReceiptCounter;
pub use restores::Restores;
pub use running_restores::{LostEnd, RunningRestore};
pub use scheduler::{Scheduler, StorePrefixes};
pub use tombstone_gc::TombstoneGc;
pub use uploads::Uploads;
