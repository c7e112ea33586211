//! Sessions of a node: raft group 1, and the work that keeps the promises of sessions.
//!
//! ```text
//! append              look up the blocks -> protect them -> make them durable if needed -> put token ids -> other replicas ->
//!                     raft -> reply
//! restore             look up the blocks -> load them from NVMe, many at a time -> report missing blocks
//! garbage collection  mark the blocks of all sessions -> release blocks without a mark that only sessions needed
//! ```
//! Read `machine` (the state machine) and `group` (requests to it) first. [`Sessions`] opens, changes and drops sessions (`lifecycle`,
//! `append`, `manifest`), also in the background (`maintenance`, `redating`, `orphans`). It has these parts:
//!
//! | part | files | job |
//! |---|---|---|
//! | `TokenStore` | `token_blocks` | the token ids |
//! | `Replicas` | `replicate`, `gc` | the durable blocks on this node and on others |
//! | `SessionEdits` | `edits` | prepares changes that depend on a revision |
//! | `Erasures` | `erasures` | removes the cached blocks of deleted sessions |
//! | `RemovedBlocks` | `removed_blocks` | remembers the blocks of durable sessions that clients have removed |
//! | `ImplicitSessions` | `implicit` | limits the sessions that nobody asked to keep |
//! | `Pins` | `pins` | keeps blocks in a tier |
//! | `SessionHints` | `priority`, `due`, `prompts` | tells the eviction policy what to expect |
//! | `SessionChecks` | `health`, `fsck`, `repair_rate`, `tenant_harm` | finds promises that are not kept |
//!
//! deletion also concerns the archive, so it is in `archive::Removals`.
//!
//! `kvkeep_cluster::sessions` has the steps of an append, a garbage collection and a repair, which involve several nodes.
//!
//! Put, get and lookup never wait for this module.

mod append;
mod branches;
mod due;
pub(crate) mod edits;
mod erasures;
mod fsck;
mod gc;
pub(crate) mod group;
pub(crate) mod health;
mod implicit;
mod lifecycle;
mod machine;
mod maintenance;
pub(crate) mod manifest;
pub(crate) mod notes;
mod orphans;
mod persistent;
mod pins;
mod priority;
pub(crate) mod private;
mod prompts;
mod redating;
mod removed_blocks;
mod repair_rate;
mod replicate;
mod tenant_harm;
mod token_blocks;

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::{Error, ErrorKind};
use kvkeep_store::BlockStore;

use crate::catalogue::Registry;
use crate::catalogue::namespaces::Namespaces;
use crate::cluster::RemoteBlocks;
use crate::config::Config;
use crate::telemetry::counters::NodeCounters;
use edits::SessionEdits;
use erasures::Erasures;
use group::SessionGroup;
use health::SessionChecks;
use implicit::ImplicitSessions;

use pins::Pins;
use priority::SessionHints;
use token_blocks::TokenStore;

pub use append::{AppendRequest, AppendResult};
pub use lifecycle::ForkSource;
pub(crate) use maintenance::SessionExpiry;
pub(crate) use private::is_private;
pub use replicate::Replicas;

/// The sessions of a node.
pub struct Sessions {
    pub(crate) group: SessionGroup,
    pub(crate) tokens: Arc<TokenStore>,
    /// The durable blocks.
    pub replicas: Arc<Replicas>,
    pub(crate) hints: SessionHints,
    pub(crate) checks: Arc<SessionChecks>,
    pub(crate) erasures: Arc<Erasures>,
    pub(crate) implicit: Arc<ImplicitSessions>,
    pub(crate) edits: SessionEdits,
    pins: Pins,
    blocks: Arc<BlockStore>,
    catalogue: Arc<Registry>,
    namespaces: Arc<Namespaces>,
    counters: Arc<NodeCounters>,
    max_pinned_blocks: u64,
    gc_interval: Duration,
    has_archive: bool,
}

impl Sessions {
    /// `remote`: `None` without a cluster.
    pub(crate) fn new(
        config: &Config,
        group: SessionGroup,
        blocks: &Arc<BlockStore>,
        catalogue: &Arc<Registry>,
        namespaces: &Arc<Namespaces>,
        remote: Option<&Arc<RemoteBlocks>>,
        counters: &Arc<NodeCounters>,
    ) -> Arc<Self> {
        let tokens = Arc::new(TokenStore {
            blocks: Arc::clone(blocks),
            catalogue: Arc::clone(catalogue),
            namespaces: Arc::clone(namespaces),
            remote: remote.cloned(),
        });
        let replicas = Replicas::new(config, &group, blocks, catalogue, &tokens, remote, counters);
        let (cluster, has_archive) = (remote.map(|remote| &remote.cluster), config.archive.url.is_some());
        Arc::new(Self {
            hints: SessionHints::new(&group, blocks, config.policy_clock),
            checks: SessionChecks::new(&group, blocks, catalogue, &replicas, cluster, counters, has_archive),
            implicit: ImplicitSessions::new(config, &group, &replicas),
            edits: SessionEdits::new(&group, blocks, cluster),
            pins: Pins::new(&group, blocks),
            erasures: Arc::clone(&replicas.erasures),
            group,
            tokens,
            replicas,
            blocks: Arc::clone(blocks),
            catalogue: Arc::clone(catalogue),
            namespaces: Arc::clone(namespaces),
            counters: Arc::clone(counters),
            max_pinned_blocks: config.limits.max_pinned_blocks.into(),
            gc_interval: Duration::from_millis(config.sessions.gc_interval_ms),
            has_archive,
        })
    }

    /// Starts the background work.
    pub(crate) fn start(self: &Arc<Self>, expiry: Arc<dyn SessionExpiry>) {
        self.blocks.spawn(Arc::clone(self).delete_orphaned_sessions());
        self.blocks.spawn(Arc::clone(&self.implicit).keep_within_shares(Arc::clone(&expiry)));
        self.blocks.spawn(Arc::clone(self).maintain_sessions(expiry));
        self.replicas.start();
        self.checks.start();
    }
}

fn unexpected_outcome() -> Error {
    Error::new(ErrorKind::Conflict, "the state machine of the sessions returned an unexpected outcome")
}
