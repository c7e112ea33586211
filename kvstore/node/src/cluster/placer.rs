//! Sends new blocks to the node where they displace the least.
//!
//! If the turns of a conversation reach different hosts, nothing is gained by storing blocks where they were computed.
//! In such a *pooled* namespace, new blocks wait in DRAM until the [`Placer`] has chosen a node.
//!
//! ```text
//! put ──> DRAM, held ──> kvkeep_cluster::pool ──┬── this node ──> write-behind
//!                                               └── offer ──> another node reads and advertises them ──> they leave this one
//! ```
//! The put was acknowledged before. Whatever no other node has taken in time goes to the disk of this one.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::Patience;
use kvkeep_cluster::pool::{EvictionCost, NewPiece, choose_node};
use kvkeep_cluster::sessions::PartList;
use kvkeep_core::{Digest, MemberId, PartMeta};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_store::BlockStore;
use kvkeep_store::held_parts::{HeldPart, MAX_HOLD};

use super::pooling::Pooling;
use super::replicas::parts_to_proto;
use super::spill::Spiller;
use super::{Cluster, RemoteNode};
use crate::telemetry::counters::NodeCounters;

/// Time for further parts of a put to arrive.
const COLLECT_FOR: Duration = Duration::from_millis(2);
/// Time until all nodes know the new place of a block. Until then, their lookups come here.
const ADVERTISED_WITHIN: Duration = Duration::from_millis(120);
/// Number of attempts to drop a block that is leased. After them, it stays until DRAM evicts it.
const HAND_OVER_ATTEMPTS: usize = 16;

/// Held parts that have no node yet, by their block.
#[derive(Default)]
struct Unplaced {
    parts: HashMap<Digest, Vec<HeldPart>>,
    /// The oldest block first. Some are placed already.
    order: VecDeque<Digest>,
    successors: HashMap<Digest, Digest>,
}

impl Unplaced {
    fn add(&mut self, mut parts: Vec<HeldPart>) {
        parts.sort_by_key(|part| part.meta.index);
        for part in parts {
            let digest = part.meta.id.digest;
            if !self.parts.contains_key(&digest) {
                self.order.push_back(digest);
                self.successors.extend(part.meta.parent.map(|parent| (parent, digest)));
            }
            self.parts.entry(digest).or_default().push(part);
        }
    }

    /// Takes the oldest block whose first part `is_ready`, with as many of its successors as fit into `max_bytes`.
    fn take_piece(&mut self, max_bytes: u64, is_ready: impl Fn(&HeldPart) -> bool) -> Vec<HeldPart> {
        while self.order.pop_front_if(|digest| !self.parts.contains_key(digest)).is_some() {}
        let mut next = self.order.front().copied();
        let mut piece = Vec::<HeldPart>::new();
        let mut bytes = 0;
        while let Some(digest) = next.filter(|next| self.parts.get(next).is_some_and(|parts| is_ready(&parts[0]))) {
            let parts = self.parts.remove(&digest).unwrap_or_default();
            if let Some(parent) = parts[0].meta.parent {
                self.successors.remove(&parent);
            }
            bytes += bytes_of(&parts);
            piece.extend(parts);
            next = self.successors.get(&digest).copied().filter(|_| bytes < max_bytes);
        }
        piece
    }
}

fn bytes_of(parts: &[HeldPart]) -> u64 {
    parts.iter().map(|part| u64::from(part.meta.len)).sum()
}

/// Chooses the node whose disk stores each new block of a pooled namespace.
pub(super) struct Placer {
    pub cluster: Arc<Cluster>,
    pub pooling: Arc<Pooling>,
    pub spiller: Arc<Spiller>,
    pub blocks: Arc<BlockStore>,
    pub counters: Arc<NodeCounters>,
}

impl Placer {
    /// Places blocks until this node stops. It sends one piece at a time, because each reply changes the costs.
    pub(super) async fn place(self: Arc<Self>) {
        let held = &self.blocks.held;
        let mut unplaced = Unplaced::default();
        let is_whole = |part: &HeldPart| self.blocks.inventory.is_whole(&part.meta.id.digest);
        let is_late = |part: &HeldPart| held.is_due(part) || part.since.elapsed() > MAX_HOLD / 2;
        let placing = async {
            loop {
                unplaced.add(held.take());
                let piece = unplaced.take_piece(self.spiller.piece_bytes(), |part| is_late(part) || is_whole(part));
                let Some(first) = piece.first() else {
                    if unplaced.parts.is_empty() {
                        held.added().await;
                    }
                    tokio::time::sleep(COLLECT_FOR).await;
                    continue;
                };
                let node = if is_late(first) { None } else { self.cluster.node(self.choose(&piece)) };
                match node {
                    Some(node) if self.send(&node, &piece).await => self.hand_over(piece, node.id),
                    _ => held.write_here(piece).await,
                }
            }
        };
        self.blocks.stopping().run_until_cancelled(placing).await;
    }

    fn choose(&self, piece: &[HeldPart]) -> MemberId {
        let own = self.cluster.member();
        let now = self.cluster.now();
        let first = &piece[0].meta;
        let cost = |node: &Arc<RemoteNode>| Some((node.id, node.health.lock().usable(now)?.eviction_cost?));
        let mut costs: Vec<_> = self.cluster.nodes.read().values().filter_map(cost).collect();
        // An engine has computed blocks again that another node still has.
        let holders = self.cluster.holders((&piece[piece.len() / 2].meta.id.digest).into());
        if let Some((holder, _)) = costs.iter().find(|(member, _)| holders.contains(member)) {
            return *holder;
        }
        costs.extend(self.spiller.eviction_cost().map(|cost| (own, cost)));
        let block_bytes = bytes_of(&piece[..piece.partition_point(|part| part.meta.id.digest == first.id.digest)]);
        let home = self.home(first).unwrap_or(own);
        let prefix_bytes = block_bytes * u64::from(first.index);
        choose_node(
            NewPiece { home, bytes: bytes_of(piece), prefix_bytes },
            own,
            self.blocks.config.nvme.bytes.0,
            &costs,
        )
    }

    /// The other node that has the block before this part, unless this node has it on its disk.
    fn home(&self, part: &PartMeta) -> Option<MemberId> {
        let parent = part
            .parent
            .filter(|parent| self.blocks.inventory.located(parent).iter().all(|part| part.place.is_none()))?;
        let advertised = self.cluster.holders((&parent).into()).first().copied();
        advertised.or_else(|| self.pooling.last_holder(part.handle.namespace, (&parent).into()))
    }

    /// Returns whether the node has stored all parts before they were due.
    async fn send(&self, node: &RemoteNode, piece: &[HeldPart]) -> bool {
        let PartMeta { handle, tenant, .. } = piece[0].meta;
        let parts = Some(parts_to_proto(&PartList { handle, ids: piece.iter().map(|part| part.meta.id).collect() }));
        let source = self.cluster.member().0;
        let bytes = bytes_of(piece);
        let offer = Message::Offer(v1::OfferRequest { parts, source, bytes, is_new: true, ..Default::default() });
        let answer = tokio::select! {
            answer = node.call(&self.cluster, tenant, offer, Patience::Brief) => answer.ok(),
            () = self.blocks.held.until_due(&piece[0]) => None,
        };
        let reply = if let Some(Message::OfferReply(reply)) = answer { reply } else { v1::OfferReply::default() };
        // After a failure, the node gets nothing until its next heartbeat.
        node.health.lock().set_eviction_cost(reply.eviction_cost.and_then(EvictionCost::new));
        self.counters.placed_bytes.add(reply.copied_bytes);
        reply.complete
    }

    /// Drops the copies of this node soon. They would hide its clients' uses from the policy of the new holder.
    fn hand_over(&self, piece: Vec<HeldPart>, holder: MemberId) {
        let blocks = Arc::clone(&self.blocks);
        let namespace = piece[0].meta.handle.namespace;
        let mut digests: Vec<_> = piece.iter().map(|part| part.meta.id.digest).collect();
        digests.dedup();
        self.pooling.note_sent(&digests, holder);
        self.blocks.spawn(async move {
            let _ = tokio::time::timeout(ADVERTISED_WITHIN, blocks.held.until_crowded(&piece[0])).await;
            let mut piece = Some(piece);
            for _ in 0..HAND_OVER_ATTEMPTS {
                digests = blocks.held.hand_over(namespace, &digests).await;
                drop(piece.take());
                if digests.is_empty() || blocks.stopping().is_cancelled() {
                    return;
                }
                tokio::time::sleep(ADVERTISED_WITHIN).await;
            }
        });
    }
}
