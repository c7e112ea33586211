//! The life of a session between the cluster and its archive. This crate has no clock, thread or I/O of its own, so the simulation
//! runs the same code as a server.
//!
//! ```text
//!               upload              depart                      expire, delete
//! in the cluster ─────> archived too ─────> only in the archive ──────────────> gone, and marked as such
//!        ^    compare, repair  │                 │ return
//!        └─────────────────────┴─────────────────┘
//! ```
//!
//! | job | files, in the order in which to read them |
//! |---|---|
//! | what it needs | `ports`, `records` (its state in the log) |
//! | decisions | `decide` (one session and its folder, as values), `lineage`, `branches`, `damage` |
//! | whom it believes | `ownership`, `doubts`, `locator`, `census` |
//! | into the archive | `uploads` with `writer` and `text`; `departures` with `last_copy` |
//! | out of it | `restores` and `repairs`, with `builder`, `comparison`, `remains` and `running` |
//! | deleting | `deletions`, `sweeper`, `upkeep` |
//! | who asks | `calls` (clients), `operator`, `scheduler` with `plan`, `failures`, `survey` and `scan` |

pub mod branches;
mod builder;
mod calls;
mod census;
mod comparison;
mod damage;
mod decide;
mod deletions;
mod departures;
mod doubts;
mod failures;
mod last_copy;
mod lifecycle;
mod lineage;
mod locator;
mod operator;
mod ownership;
mod plan;
mod ports;
mod records;
mod remains;
mod repairs;
mod restores;
mod running;
mod scan;
mod scheduler;
mod survey;
mod sweeper;
mod text;
mod upkeep;
mod uploads;
mod writer;

pub use calls::{Arrival, Intent, Needed, SessionCalls};
pub use census::Census;
pub use deletions::Deletions;
pub use departures::{Departures, WantedSpace};
pub use lifecycle::Lifecycle;
pub use locator::{MAX_LOOKUPS, keeps_moving};
pub use operator::{AcceptedLosses, CopyState, Operator, in_cluster};
pub use ownership::{ArchiveRole, Ownership};
pub use ports::{ClusterLog, DurableSpace, LifecycleEvent, NodeHost, Ports, SessionBlocks, SessionPlace, is_shared};
pub use records::{DroppedBlocks, OutdatedCopies};
pub use restores::Restores;
pub use running::{LostEnd, RunningRestore};
pub use scan::{ArchiveTotals, Scan, ScanProgress};
pub use scheduler::{Scheduler, StorePrefixes};
pub use survey::Survey;
pub use sweeper::Sweeper;
pub use upkeep::Upkeep;
pub use uploads::Uploads;
