//! Garbage collection: it releases blocks that were made durable for sessions and that no session refers to any more. Such a
//! block gets back the durability that clients requested. If no client requested it, the block is removed.
//!
//! ```text
//! begin     this node gets a new epoch from the raft group, which then refuses appends with its older acknowledgements
//! mark      the blocks of all durable sessions and of token ids for which this node is a replica, at one moment after that
//! release   walk over the directory: release each block that is kept for sessions and is not marked, not leased and not
//!           acknowledged in the new epoch
//! ```
//! `kvkeep_core::directory` explains why this never releases a block of an append, even if the append is committed much later.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::lock::Mutex;
use futures_util::{StreamExt as _, stream};
use kvkeep_core::directory::SLICE;
use kvkeep_core::session::SeenRuns;
use kvkeep_core::{Digest, Durability, Result};

use super::{NamedSessions, SessionNode};

/// Maximum number of blocks that are released at the same time. They share syncs.
const MAX_RELEASES: usize = 64;

/// The state of the garbage collection of a node.
#[derive(Debug, Default)]
pub struct GcState {
    /// Locked during a garbage collection, and during fsck.
    pub running: Mutex<()>,
    /// The epoch for acknowledgements. 0 until one is needed after a start.
    epoch: Mutex<u64>,
    /// Locked while sessions and blocks are compared.
    pub(super) comparing: Mutex<()>,
    /// One more than the number of losses at the last comparison. 0: there was none since the start.
    pub(super) compared: AtomicU64,
    /// Number of garbage collections since the start.
    pub runs: AtomicU64,
    /// Number of released blocks since the start.
    pub collected: AtomicU64,
}

/// Returns the epoch for acknowledgements of this node. After a start, the raft group gives it a new one.
pub(super) async fn gc_epoch<N: SessionNode>(node: &N) -> Result<u64> {
    let mut epoch = node.gc_state().epoch.lock().await;
    // The sessions have a newer epoch if the reply with it was lost. Older acknowledgements are not valid then.
    if *epoch == 0 || *epoch != node.gc_epoch() {
        *epoch = node.next_gc_epoch().await?;
    }
    Ok(*epoch)
}

/// Runs a garbage collection, and returns the number of released blocks.
///
/// # Errors
/// Errors of the raft group.
pub async fn collect_garbage<N: SessionNode>(node: &Arc<N>) -> Result<u64> {
    let gc = node.gc_state();
    let _running = gc.running.lock().await;
    node.begin_gc();
    let collected = release_unnamed(node).await;
    node.end_gc();
    let collected = collected?;
    gc.runs.fetch_add(1, Ordering::Relaxed);
    gc.collected.fetch_add(collected, Ordering::Relaxed);
    Ok(collected)
}

async fn release_unnamed<N: SessionNode>(node: &Arc<N>) -> Result<u64> {
    {
        let mut epoch = node.gc_state().epoch.lock().await;
        *epoch = node.next_gc_epoch().await?;
    }
    // The order matters: the list is newer than the epoch.
    let sessions = node.own_sessions().await?;
    let releases = stream::iter(node.unnamed(sessions).await).map(|digest| {
        let node = Arc::clone(node);
        async move { u64::from(node.release(&digest).await) }
    });
    Ok(releases.buffer_unordered(MAX_RELEASES).fold(0, |sum, n| async move { sum + n }).await)
}

/// Calls `mark` with all blocks that the replicas of these sessions need, in slices. Forked sessions share runs of blocks, and
/// each run is read once.
pub fn for_needed_blocks(sessions: &NamedSessions, mut mark: impl FnMut(&[Digest])) {
    let mut seen = SeenRuns::default();
    for (_, session) in sessions {
        if session.durability == Durability::Durable {
            session.manifest.unseen(&mut seen).for_each(|(_, run)| mark(run));
        }
        for token_blocks in session.token_blocks.chunks(SLICE) {
            let digests: Vec<Digest> = token_blocks.iter().map(|text| text.digest).collect();
            mark(&digests);
        }
    }
}
