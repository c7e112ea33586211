//! Tracks the namespaces for which the nodes act as one pool of space.
//!
//! If the turns of a conversation reach different hosts, a local copy of its blocks gains no hit. For such namespaces,
//! this node passes the blocks of other nodes on without keeping them (`transfer`), and sends new ones to the node with
//! the least valuable blocks (`placer`).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvkeep_cluster::PrefixHash;
use kvkeep_cluster::pool::{LARGE_SHARE, RemoteHit, Turns, can_pool};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::{Digest, MemberId, NamespaceId};
use kvkeep_store::BlockStore;
use parking_lot::Mutex;

use crate::config::Config;

/// Maximum number of namespaces whose lookups are counted. Further ones are not pooled.
const MAX_NAMESPACES: usize = 1024;
/// This many sent blocks are remembered at least, and twice as many at most.
const MAX_SENT: usize = 65_536;
/// A copy pays if it is needed again before one of this many equal shares of DRAM has been read from other nodes.
const POPULAR_SHARE: u64 = 4;

#[derive(Default)]
struct NamespaceUse {
    turns: Turns,
    was_pooled: bool,
    /// Sessions pin, persist and archive the blocks of their own node.
    has_sessions: bool,
}

impl NamespaceUse {
    fn is_pooled(&self) -> bool {
        self.turns.are_wandering() && !self.has_sessions
    }
}

/// Tracks which namespaces pool their space across the nodes.
pub(crate) struct Pooling {
    blocks: Arc<BlockStore>,
    is_allowed: bool,
    pub(super) others_pool: AtomicBool,
    namespaces: Mutex<HashMap<NamespaceId, NamespaceUse>>,
    /// The last blocks of the pieces that this node has given to others, the newer half first.
    sent: Mutex<[HashMap<PrefixHash, MemberId>; 2]>,
}

impl Pooling {
    pub(super) fn new(config: &Config, blocks: &Arc<BlockStore>) -> Arc<Self> {
        // Only a node that has a whole prefix can archive it.
        let archives_prefixes = config.archive.url.is_some() && config.archive.prefix_bytes.0 > 0;
        let is_allowed = config.cluster.spill_bytes_per_s.is_none_or(|bytes| bytes.0 > 0) && !archives_prefixes;
        Arc::new(Self {
            blocks: Arc::clone(blocks),
            is_allowed,
            others_pool: AtomicBool::new(false),
            namespaces: Mutex::default(),
            sent: Mutex::default(),
        })
    }

    fn change<T>(&self, id: NamespaceId, change: impl FnOnce(&mut NamespaceUse) -> T) -> Option<T> {
        let mut namespaces = self.namespaces.lock();
        if !self.is_allowed || namespaces.len() >= MAX_NAMESPACES && !namespaces.contains_key(&id) {
            return None;
        }
        let used = namespaces.entry(id).or_default();
        let before = used.is_pooled();
        let result = change(used);
        if before != used.is_pooled() {
            tracing::info!(namespace = id.0, pooled = !before, "the placement of new blocks has changed");
            used.was_pooled = true;
            self.blocks.held.set_held(id, !before);
        }
        Some(result)
    }

    fn count(&self, turns: &mut Turns, blocks: u32, wandered_bytes: Option<u64>) {
        if blocks > 0 {
            let config = &self.blocks.config;
            let tier = if config.nvme.off { config.dram.bytes } else { config.nvme.bytes };
            turns.count(blocks, wandered_bytes.is_some(), wandered_bytes > Some(tier.0 / LARGE_SHARE));
        }
        if self.others_pool.load(Ordering::Relaxed) {
            turns.follow_others();
        }
    }

    /// Counts a lookup that this node has served alone.
    pub(crate) fn found_here(&self, namespace: &NamespaceRecord, blocks: u32) {
        if can_pool(&namespace.layout) {
            self.change(namespace.handle().namespace, |used| self.count(&mut used.turns, blocks, None));
        }
    }

    /// Counts a hit of so many blocks with the help of others. Returns whether those are passed on without a copy.
    pub(super) fn found_elsewhere(&self, namespace: &NamespaceRecord, blocks: u32, hit: RemoteHit) -> bool {
        let count = |used: &mut NamespaceUse| {
            if used.turns.holder(hit.end).is_none() {
                self.count(&mut used.turns, blocks, self.sent_to(hit.end).is_none().then_some(hit.bytes));
            }
            !used.turns.is_popular(hit, self.blocks.config.dram.bytes.0 / POPULAR_SHARE) && used.is_pooled()
        };
        can_pool(&namespace.layout) && self.change(namespace.handle().namespace, count) == Some(true)
    }

    /// Ends the pooling of a namespace, because a client appends to a session.
    pub(crate) fn end_for_sessions(&self, namespace: NamespaceId) {
        self.change(namespace, |used| used.has_sessions = true);
    }

    /// Whether any namespace is pooled. Also forgets those that were removed.
    pub(super) fn is_active(&self) -> bool {
        let mut namespaces = self.namespaces.lock();
        for (removed, _) in namespaces.extract_if(|id, _| self.blocks.views.any(*id).is_none()) {
            self.blocks.held.set_held(removed, false);
        }
        namespaces.values().any(NamespaceUse::is_pooled)
    }

    /// Whether this node has ever left pieces of the prefixes of a namespace on others.
    pub(super) fn was_pooled(&self, namespace: NamespaceId) -> bool {
        self.namespaces.lock().get(&namespace).is_some_and(|used| used.was_pooled)
    }

    /// Notes that another node has copied these consecutive blocks, so a turn that finds them there has not wandered.
    pub(super) fn note_sent(&self, blocks: &[Digest], member: MemberId) {
        let [newer, older] = &mut *self.sent.lock();
        if newer.len() >= MAX_SENT {
            *older = std::mem::take(newer);
        }
        // If the prompt does not fill its last block, the next hit ends before that one.
        newer.extend(blocks.iter().rev().take(2).map(|digest| (PrefixHash::from(digest), member)));
    }

    fn sent_to(&self, block: PrefixHash) -> Option<MemberId> {
        self.sent.lock().iter().find_map(|half| half.get(&block).copied())
    }

    /// The node that had the last block of a piece recently, which it may not advertise.
    pub(super) fn last_holder(&self, namespace: NamespaceId, block: PrefixHash) -> Option<MemberId> {
        self.sent_to(block).or_else(|| self.namespaces.lock().get(&namespace)?.turns.holder(block))
    }
}
