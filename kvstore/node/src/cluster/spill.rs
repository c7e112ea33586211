//! Spill: a full node gives prefixes to nodes with free space before it evicts them.
//!
//! ```text
//! full node                                                            node with free space
//! every 200 ms: the next victims ─> kvkeep_cluster::spill
//! lease of the whole prefix      ── offer: its parts ────────────────> kvkeep_cluster::spill: accept?
//!                                <─ get, under the lease ───────────── stores the parts, and advertises them
//! end of the lease               <─ reply ────────────────────────────
//! ```
//! Evictions do not wait for this. They evict blocks in their usual order, except those that are leased.

mod intake;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::pool::EvictionCost;
use kvkeep_cluster::sessions::PartList;
use kvkeep_cluster::spill::{MAX_TRANSFERS, Transfers};
use kvkeep_cluster::{AcceptedPrefixes, ColdPrefix, LastTier, OfferResult, Patience, Spill};
use kvkeep_core::directory::Level;
use kvkeep_core::{LeaseId, MemberId, Result, TenantId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_store::transfer::TransferReason;
use kvkeep_store::{BlockStore, Caller};
use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::calls::max_connections;
use super::cold_prefixes::{ColdPrefixes, LeasedPrefix, MAX_TRANSFER};
use super::membership::Membership;
use super::pooling::Pooling;
use super::replicas::{parts_from_proto, parts_to_proto};
use super::transfer::OfferedPrefix;
use super::{Cluster, RemoteNode};
use crate::size::ByteSize;
use crate::telemetry::counters::NodeCounters;
use intake::{AcceptedOffer, Intake};

/// Time between two searches for prefixes that will be evicted.
const SEARCH_EVERY: Duration = Duration::from_millis(200);
/// The same after another node has copied a prefix, or if new blocks arrive quickly: there are probably more.
const SEARCH_AGAIN_AFTER: Duration = Duration::from_millis(20);
/// New blocks arrive quickly if they fill one of this many equal shares of the tier within [`SEARCH_EVERY`].
const QUICK_SHARE: u64 = 64;
/// New blocks are placed in pieces of one of this many equal shares of a tier.
const PIECE_SHARE: u64 = 16;
/// Largest such piece. Even at 1 Gbit/s, it arrives long before its parts are due.
const MAX_PIECE_BYTES: u64 = 64 << 20;

/// Shortens the time between searches while the tier fills so fast that the eviction could overtake them.
struct SearchTimes {
    quick_bytes: u64,
    marked_bytes: u64,
    marked_at: Instant,
    is_quick: bool,
}

impl SearchTimes {
    /// Returns the time of the next search. `stored_bytes` counts from the start of the node.
    fn next(&mut self, stored_bytes: u64, now: Instant) -> Instant {
        if now >= self.marked_at + SEARCH_EVERY {
            self.is_quick = stored_bytes - self.marked_bytes > self.quick_bytes;
            self.marked_bytes = stored_bytes;
            self.marked_at = now;
        }
        now + if self.is_quick { SEARCH_AGAIN_AFTER } else { SEARCH_EVERY }
    }
}

/// Gives prefixes to other nodes, and accepts theirs.
pub(crate) struct Spiller {
    cluster: Arc<Cluster>,
    membership: Arc<Membership>,
    pooling: Arc<Pooling>,
    blocks: Arc<BlockStore>,
    counters: Arc<NodeCounters>,
    cold: ColdPrefixes,
    decisions: Mutex<Spill>,
    /// `None`: this node neither gives nor accepts any prefixes.
    intake: Option<Arc<Intake>>,
}

impl Spiller {
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        membership: &Arc<Membership>,
        pooling: &Arc<Pooling>,
        blocks: &Arc<BlockStore>,
        counters: &Arc<NodeCounters>,
        bytes_per_s: Option<ByteSize>,
    ) -> Arc<Self> {
        let bytes_per_s = bytes_per_s.map(|bytes| bytes.0);
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            membership: Arc::clone(membership),
            pooling: Arc::clone(pooling),
            blocks: Arc::clone(blocks),
            counters: Arc::clone(counters),
            cold: ColdPrefixes::for_spill(blocks),
            decisions: Mutex::default(),
            intake: (bytes_per_s != Some(0)).then(|| Intake::new(cluster, blocks, bytes_per_s)),
        })
    }

    /// The prefixes that are in transfer, in both directions.
    pub(crate) fn spilling(&self) -> Transfers {
        let [sent, received] = self.decisions.lock().transfers();
        Transfers { count: sent.count + received.count, bytes: sent.bytes + received.bytes }
    }

    /// The other nodes that accept prefixes, in random order.
    fn accepting_nodes(&self) -> Vec<(MemberId, AcceptedPrefixes)> {
        let now = self.cluster.now();
        let accepted = |node: &Arc<RemoteNode>| Some((node.id, node.health.lock().usable(now)?.accepted));
        let mut nodes: Vec<_> = self.cluster.nodes.read().values().filter_map(accepted).collect();
        if self.blocks.has_nvme() && self.pooling.is_active() {
            // New blocks balance full nodes without second copies.
            nodes.iter_mut().for_each(|(_, accepted)| accepted.max_idle = Duration::ZERO);
        }
        nodes.retain(|(_, accepted)| *accepted != AcceptedPrefixes::default());
        nodes.shuffle(&mut rand::rng());
        nodes
    }

    /// Gives prefixes to other nodes before this one evicts them, until it stops.
    pub(super) async fn spill(self: Arc<Self>) {
        if self.intake.is_none() {
            return;
        }
        let (mut prefixes, mut offers) = (VecDeque::new(), JoinSet::new());
        let mut next_search = Instant::now();
        let quick_bytes = self.cold.last_tier(&self.blocks.usage()).1.capacity_bytes / QUICK_SHARE;
        let mut searches = SearchTimes { quick_bytes, marked_bytes: 0, marked_at: next_search, is_quick: false };
        loop {
            tokio::select! {
                () = self.blocks.stopping().cancelled() => return,
                Some(copied) = offers.join_next() => {
                    if copied.unwrap_or(false) {
                        next_search = next_search.min(Instant::now() + SEARCH_AGAIN_AFTER);
                    }
                }
                () = tokio::time::sleep_until(next_search) => {
                    let spiller = Arc::clone(&self);
                    let searching = tokio::task::spawn_blocking(move || spiller.prefixes_to_offer());
                    prefixes = searching.await.unwrap_or_default();
                    let counters = &self.blocks.counters;
                    next_search = searches.next(counters.put_bytes.get() + counters.received_bytes.get(), Instant::now());
                }
            }
            while offers.len() < MAX_TRANSFERS
                && let Some(prefix) = prefixes.pop_front()
            {
                offers.spawn(Arc::clone(&self).offer(prefix));
            }
        }
    }

    /// The next prefixes that this node will evict, as far as they are worth a transfer.
    fn prefixes_to_offer(&self) -> VecDeque<ColdPrefix> {
        if self.accepting_nodes().is_empty() {
            return VecDeque::new();
        }
        self.cold.valuable_victims(|prefix| !self.cluster.holders(prefix).is_empty()).into()
    }

    /// Offers a prefix to another node, and waits until that node has copied it. `false`: no node has.
    async fn offer(self: Arc<Self>, prefix: ColdPrefix) -> bool {
        let (tier, nodes) = (self.cold.last_tier(&self.blocks.usage()).1, self.accepting_nodes());
        let chosen = self.decisions.lock().begin_offer(tier, self.cluster.now(), &prefix, nodes);
        let Some(member) = chosen else { return false };
        self.counters.offered_prefixes.one();
        let result = self.send_prefix(&prefix, member).await;
        self.counters.refused_prefixes.add(u64::from(result != OfferResult::Copied));
        self.decisions.lock().end_offer(self.cluster.now(), &prefix, member, result);
        result == OfferResult::Copied
    }

    async fn send_prefix(&self, prefix: &ColdPrefix, member: MemberId) -> OfferResult {
        let handle = self.blocks.inventory.located(&prefix.end).first().map(|part| part.handle);
        let namespace = handle.and_then(|handle| self.blocks.views.any(handle.namespace));
        let (Some(node), Some(handle), Some(namespace)) = (self.cluster.node(member), handle, namespace) else {
            return OfferResult::Failed;
        };
        let caller = Caller::node(namespace.tenant);
        let is_spread = self.pooling.was_pooled(handle.namespace);
        let Some(LeasedPrefix { lease, parts, bytes }) = self.cold.lease_prefix(caller, &prefix.end, handle, is_spread)
        else {
            return OfferResult::Failed;
        };
        let request = v1::OfferRequest {
            parts: Some(parts_to_proto(&parts)),
            source: self.cluster.member().0,
            lease_id: lease.0,
            bytes,
            idle_ms: prefix.idle.as_millis() as u64,
            is_new: false,
        };
        let calling = node.call(&self.cluster, namespace.tenant, Message::Offer(request), Patience::Full);
        let answer = tokio::time::timeout(MAX_TRANSFER, calling).await;
        self.blocks.leases.release(caller, &[lease], &[]);
        match answer {
            Ok(Ok(Message::OfferReply(v1::OfferReply { accepted: true, copied_bytes, .. }))) => {
                let mut digests: Vec<_> = parts.ids.iter().map(|id| id.digest).collect();
                digests.dedup();
                self.pooling.note_sent(&digests, member);
                self.counters.spilled_bytes.add(copied_bytes);
                OfferResult::Copied
            }
            Ok(Ok(Message::OfferReply(_))) => OfferResult::Refused,
            Ok(Ok(_)) | Err(_) => OfferResult::Failed,
            Ok(Err(error)) => {
                tracing::debug!(node = %member, %error, "another node did not copy a prefix");
                OfferResult::Failed
            }
        }
    }

    /// The tier for blocks of other nodes. `None`: this node accepts none.
    fn open_tier(&self) -> Option<LastTier> {
        let usage = self.blocks.usage();
        let is_on = self.intake.is_some() && !self.membership.is_draining();
        // Without NVMe, the memory is for the engines of this host.
        usage.nvme.as_ref().filter(|nvme| is_on && !nvme.poisoned && nvme.budget_left_bytes != Some(0))?;
        Some(self.cold.last_tier(&usage).1)
    }

    /// That tier, and the time since their last use within which the prefixes of other nodes replace its own.
    fn accepting_tier(&self) -> Option<(LastTier, Duration)> {
        Some((self.open_tier()?, self.blocks.sharing.replaced_within(Level::Lower)))
    }

    /// The prefixes that this node accepts from others. Also counts the blocks of earlier ones that were used.
    pub(super) fn accepted_prefixes(&self) -> AcceptedPrefixes {
        let reused = self.blocks.sharing.reused();
        self.counters.reused_blocks.add(reused - self.counters.reused_blocks.get());
        let Some((tier, max_idle)) = self.accepting_tier() else { return AcceptedPrefixes::default() };
        self.decisions.lock().accepted(tier, max_idle)
    }

    /// The size of the pieces in which new blocks are placed.
    pub(super) fn piece_bytes(&self) -> u64 {
        (self.blocks.config.nvme.bytes.0 / PIECE_SHARE).min(MAX_PIECE_BYTES)
    }

    /// What one more piece would displace, after the parts that wait for the disk. `None`: this node accepts none.
    pub(super) fn eviction_cost(&self) -> Option<EvictionCost> {
        let tier = self.open_tier()?;
        let bytes = (self.piece_bytes() + self.blocks.usage().dirty_bytes).saturating_sub(tier.free_bytes);
        EvictionCost::new(self.blocks.sharing.eviction_cost(bytes))
    }

    /// Copies new blocks of another node, or a prefix that it will evict, if this node accepts it.
    ///
    /// # Errors
    /// `InvalidArgument` if the list of parts is damaged.
    pub(crate) async fn copy_offered(&self, tenant: TenantId, request: v1::OfferRequest) -> Result<v1::OfferReply> {
        let refused = v1::OfferReply::default();
        let PartList { handle, mut ids } = parts_from_proto(&request.parts.unwrap_or_default())?;
        let Some(intake) = self.intake.as_ref().filter(|_| self.blocks.views.is_current(handle)) else {
            return Ok(refused);
        };
        let (Some(source), Some((tier, max_idle))) =
            (self.cluster.node(MemberId(request.source)), self.accepting_tier())
        else {
            return Ok(refused);
        };
        let part_bytes = request.bytes / ids.len().max(1) as u64;
        // A copy that is only in DRAM may be on its way to the sender, and then both would drop theirs.
        let are_written = ids.iter().all(|id| self.blocks.inventory.locate(id).is_none_or(|part| part.place.is_some()));
        ids.retain(|id| !self.blocks.inventory.has_part(id));
        let (bytes, idle) = (part_bytes * ids.len() as u64, Duration::from_millis(request.idle_ms));
        // The sender of new blocks has compared the costs already.
        let max_idle = if request.is_new { Duration::MAX } else { max_idle };
        if !self.decisions.lock().accept(tier, max_idle, bytes, idle) {
            return Ok(refused);
        }
        let why = if request.is_new { TransferReason::Restore } else { TransferReason::Spill { idle } };
        let prefix = OfferedPrefix { lease: LeaseId(request.lease_id), why };
        let offer = AcceptedOffer { source, tenant, parts: PartList { handle, ids }, part_bytes, prefix };
        let [_, received] = self.decisions.lock().transfers();
        let copied_bytes = intake.copy(offer, max_connections().div_ceil(received.count)).await;
        self.decisions.lock().end_transfer(bytes);
        self.counters.accepted_bytes.add(if request.is_new { 0 } else { copied_bytes });
        let eviction_cost = request.is_new.then(|| self.eviction_cost()).flatten().map(EvictionCost::uses_per_s);
        Ok(v1::OfferReply {
            accepted: true,
            copied_bytes,
            complete: are_written && copied_bytes == bytes,
            eviction_cost,
        })
    }
}
