//! Decides which node keeps a prefix after one node has read it from another, because two copies would waste space.
//!
//! ```text
//! holder                                          reader
//! blocks 0..39  ── lookup and get ──────────────> 0..39, only in DRAM
//!                                                 the engine puts 40..50, so the conversation continues here
//! evicts 0..39 first  <── advertises 39 and 40 ── writes 0..39 to NVMe
//! ```
//! So a conversation moves to the node of its last turn, and takes the space of one copy. If it does not continue, the holder keeps it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_cluster::{PrefixHash, is_advertised, max_gap};
use kvkeep_core::{Digest, MemberId};
use kvkeep_store::BlockStore;
use kvkeep_store::lookup::{Lookup, LookupResult};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Cluster;

/// Maximum number of prefixes that wait for their continuation.
const MAX_WAITING: usize = 4096;
/// Longest time from a lookup until the engine has stored the blocks after its hit.
const CONTINUED_WITHIN: Duration = Duration::from_secs(120);
/// Time between two checks of the waiting prefixes.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// The part of this node in a move.
enum MoveSide {
    /// The move is complete when this node has the next block with parts.
    Reader { next: Digest },
    /// The move is complete when another node advertises both blocks of one of these pairs: one of the prefix, and one
    /// after it.
    Holder { pairs: Vec<[PrefixHash; 2]>, looked_up: kvkeep_core::Instant },
}

/// A prefix that two nodes have.
struct WaitingMove {
    end: Digest,
    side: MoveSide,
    began: Instant,
}

/// Tracks the prefixes that may be moving to or from this node.
pub(crate) struct PrefixMoves {
    cluster: Arc<Cluster>,
    blocks: Arc<BlockStore>,
    waiting: Mutex<VecDeque<WaitingMove>>,
    added: Notify,
}

impl PrefixMoves {
    pub(super) fn new(cluster: &Arc<Cluster>, blocks: &Arc<BlockStore>) -> Arc<Self> {
        let cluster = Arc::clone(cluster);
        let blocks = Arc::clone(blocks);
        Arc::new(Self { cluster, blocks, waiting: Mutex::default(), added: Notify::new() })
    }

    /// A client of this node has found a prefix of so many blocks, with the help of others.
    pub(crate) fn borrowed(&self, lookup: &Lookup, found: &LookupResult, blocks: usize) {
        let unit = found.namespace.layout.boundary_blocks() as usize;
        if let Some(next) = lookup.digests.get(blocks + unit - 1) {
            self.add(lookup.digests[blocks - 1], MoveSide::Reader { next: *next });
        }
    }

    /// Another node has found a prefix on this one.
    pub(crate) fn lent(&self, lookup: &Lookup, found: &LookupResult) {
        let layout = &found.namespace.layout;
        let (prefix, rest) = lookup.digests.split_at(found.outcome.prefix_blocks as usize);
        let (Some(end), Some(next)) = (prefix.last(), rest.get(layout.boundary_blocks() as usize - 1)) else { return };
        let Some(index) = self.blocks.sharing.prefix_slice(end, 1).blocks.first().map(|block| block.index) else {
            return;
        };
        // A node with many blocks advertises only these.
        let tokens = layout.tokens_per_block;
        let gap = max_gap(layout.tokens_per_block);
        let before = prefix.iter().rev().zip((0..=index).rev()).take(gap).find(|(_, at)| is_advertised(*at, tokens));
        let after = rest.iter().zip(index + 1..).take(gap).find(|(_, at)| is_advertised(*at, tokens));
        let pairs = [Some([end, next]), before.zip(after).map(|(before, after)| [before.0, after.0])];
        let pairs = pairs.into_iter().flatten().map(|pair| pair.map(PrefixHash::from)).collect();
        self.add(*end, MoveSide::Holder { pairs, looked_up: self.blocks.clock.policy() });
    }

    fn add(&self, end: Digest, side: MoveSide) {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= MAX_WAITING {
            waiting.pop_front();
        }
        waiting.push_back(WaitingMove { end, side, began: Instant::now() });
        self.added.notify_one();
    }

    /// Completes moves until this node stops.
    pub(super) async fn settle(self: Arc<Self>) {
        let settling = async {
            loop {
                if self.waiting.lock().is_empty() {
                    self.added.notified().await;
                }
                tokio::time::sleep(CHECK_EVERY).await;
                let moves = Arc::clone(&self);
                let _ = tokio::task::spawn_blocking(move || moves.check()).await;
            }
        };
        self.blocks.stopping().run_until_cancelled(settling).await;
    }

    fn check(&self) {
        // A node with a disk does not give up its copy for one in DRAM.
        let has_no_disk =
            |member: &MemberId| self.cluster.node(*member).is_none_or(|node| node.health.lock().status().no_disk);
        let mut keepers = self.cluster.usable();
        keepers.retain(|member| self.blocks.config.nvme.off || !has_no_disk(member));
        let mut checked = std::mem::take(&mut *self.waiting.lock());
        checked.retain(|waiting| !self.complete(waiting, &keepers) && waiting.began.elapsed() < CONTINUED_WITHIN);
        let mut waiting = self.waiting.lock();
        checked.append(&mut waiting);
        *waiting = checked.split_off(checked.len().saturating_sub(MAX_WAITING));
    }

    /// Does this node's part if the conversation has continued on the reader. Returns whether that part is done.
    fn complete(&self, waiting: &WaitingMove, keepers: &[MemberId]) -> bool {
        let index = &self.cluster.index;
        match &waiting.side {
            MoveSide::Reader { next } => {
                let has_continued = self.blocks.inventory.is_whole(next);
                has_continued && self.blocks.keep_prefix(waiting.end)
            }
            MoveSide::Holder { pairs, looked_up } => {
                let has_continued =
                    pairs.iter().any(|[end, next]| !index.holders(*end, &index.holders(*next, keepers)).is_empty());
                if has_continued {
                    self.blocks.sharing.evict_first(waiting.end, *looked_up);
                }
                has_continued
            }
        }
    }
}
