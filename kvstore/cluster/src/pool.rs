//! Decides whether nodes pool their space, and which node then stores new blocks.
//!
//! If a router keeps each conversation on one host, each node is best off with its own blocks. If successive turns
//! reach different hosts (they *wander*), copying or moving their blocks gains no local hit, and makes nodes evict in
//! bursts. [`Turns`] tells the two cases apart. In the second one, the nodes *pool* their space: blocks stay where they
//! are, and [`choose_node`] sends new ones where they displace the least.

use std::collections::VecDeque;

use kvkeep_core::{KvLayout, MemberId, RequestId, Rule};

use crate::positions::PrefixHash;

/// The weight of a lookup shrinks by this factor with each later one.
const FADING: f32 = 1.0 - 1.0 / 64.0;
/// Pooling begins if this share of the found blocks belongs to turns from other hosts, and ends below the second one.
const WANDERING_SHARES: [f32; 2] = [0.2, 0.05];
/// Pooling needs this many turns from other hosts, so that a single conversation which changes its host still moves.
const MIN_WANDERED: f32 = 2.5;
/// Until it has counted this many hits, a node does what the others do.
const MIN_HITS: u32 = 8;
/// Number of hits on other nodes that are remembered.
const RECENT_HITS: usize = 256;
/// A prefix is popular if this many recent requests have ended their hits with it.
const POPULAR_AFTER: usize = 2;
/// Blocks cross the network only for a node that is this many times cheaper.
const NOTICEABLY: f32 = 1.5;
/// Blocks that take one of this many equal shares of a tier make a node evict in a burst.
pub const LARGE_SHARE: u64 = 32;
/// A short turn leaves its conversation's node only for one that is this many times cheaper, since each piece of a prefix costs a call.
const CLEARLY: f32 = 4.0;
/// A prefix that takes less than one of this many equal shares of a tier is too small to unbalance the nodes.
const SMALL_SHARE: u64 = 256;

/// The value of the blocks that a node would evict for new ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EvictionCost(u32);

impl EvictionCost {
    /// `None`: the number is negative or NaN.
    pub fn new(uses_per_s: f32) -> Option<Self> {
        // Positive numbers have the order of their bits.
        (uses_per_s >= 0.0).then(|| Self(uses_per_s.abs().to_bits()))
    }

    /// 0: the node has free space.
    pub fn uses_per_s(self) -> f32 {
        f32::from_bits(self.0)
    }
}

/// Whether the prefixes of a layout can be pooled. A window or a state must be on the node of the blocks around it, and a part that
/// all ranks read should cross the network only once.
pub fn can_pool(layout: &KvLayout) -> bool {
    layout.groups.iter().all(|group| {
        let has_one_reader = !group.replicated || layout.topology.tp <= 1;
        group.rule == Rule::All && group.tokens_per_part == layout.tokens_per_block && has_one_reader
    })
}

/// A lookup whose hit has ended on another node.
#[derive(Clone, Debug)]
pub struct RemoteHit {
    /// Its last block.
    pub end: PrefixHash,
    /// The node with that block.
    pub holder: MemberId,
    /// The size of the blocks that this node lacks.
    pub bytes: u64,
    /// The request, which can repeat its lookup.
    pub request: RequestId,
}

/// The recent lookups of a node's clients in one namespace.
#[derive(Debug, Default)]
pub struct Turns {
    hits: u32,
    blocks: f32,
    wandered_blocks: f32,
    wandered: f32,
    are_wandering: bool,
    /// The newest one first.
    recent: VecDeque<RemoteHit>,
}

impl Turns {
    /// Counts a hit of so many blocks. `has_wandered`: the turn before it ran on another host. `is_large`: even a single
    /// such move would cost hits.
    pub fn count(&mut self, blocks: u32, has_wandered: bool, is_large: bool) {
        self.hits = self.hits.saturating_add(1);
        let wandered = f32::from(u8::from(has_wandered));
        self.blocks = self.blocks * FADING + blocks as f32;
        self.wandered_blocks = self.wandered_blocks * FADING + blocks as f32 * wandered;
        self.wandered = self.wandered * FADING + wandered;
        self.are_wandering = self.wandered_blocks >= self.blocks * WANDERING_SHARES[usize::from(self.are_wandering)]
            && (self.are_wandering || is_large || self.wandered >= MIN_WANDERED);
    }

    /// Notes that another node pools.
    pub fn follow_others(&mut self) {
        self.are_wandering |= self.hits < MIN_HITS;
    }

    /// Whether the turns of conversations change their hosts.
    pub fn are_wandering(&self) -> bool {
        self.are_wandering
    }

    /// Remembers a hit. Returns whether its prefix is worth a copy, like a system prompt: other requests have ended their hits at
    /// the same block, within the last `window_bytes` of hits. Each turn of a conversation ends at another one.
    pub fn is_popular(&mut self, hit: RemoteHit, window_bytes: u64) -> bool {
        self.recent.retain(|known| hit.request.as_bytes().is_empty() || known.request != hit.request);
        let mut bytes = 0;
        let window = self.recent.iter().take_while(|known| {
            bytes += known.bytes;
            bytes <= window_bytes
        });
        let is_popular = window.filter(|known| known.end == hit.end).count() >= POPULAR_AFTER;
        self.recent.truncate(RECENT_HITS - 1);
        self.recent.push_front(hit);
        is_popular
    }

    /// The node on which a recent hit has ended with this block.
    pub fn holder(&self, end: PrefixHash) -> Option<MemberId> {
        self.recent.iter().find(|hit| hit.end == end).map(|hit| hit.holder)
    }
}

/// Consecutive blocks that a client has put.
#[derive(Clone, Copy, Debug)]
pub struct NewPiece {
    /// The node with the block before them, or else the client's.
    pub home: MemberId,
    /// Their size.
    pub bytes: u64,
    /// The size of the prefix before them.
    pub prefix_bytes: u64,
}

/// Chooses the node for new blocks on the node `own`, whose tier has `tier_bytes`. `costs` has all nodes that accept blocks.
pub fn choose_node(piece: NewPiece, own: MemberId, tier_bytes: u64, costs: &[(MemberId, EvictionCost)]) -> MemberId {
    let cost = |node| costs.iter().find(|(member, _)| *member == node).map(|(_, cost)| cost.uses_per_s());
    let Some((coldest, lowest)) = costs.iter().min_by_key(|(_, cost)| *cost) else { return own };
    let is_small_turn = piece.bytes < piece.prefix_bytes && piece.prefix_bytes < tier_bytes / SMALL_SHARE;
    if is_small_turn && cost(piece.home).is_some_and(f32::is_finite) {
        return piece.home;
    }
    let is_turn = piece.bytes < piece.prefix_bytes.min(tier_bytes / LARGE_SHARE);
    let preferred = [(piece.home, if is_turn { CLEARLY } else { NOTICEABLY }), (own, NOTICEABLY)];
    let is_cheap =
        |(node, factor): &(MemberId, f32)| cost(*node).is_some_and(|cost| cost <= lowest.uses_per_s() * factor);
    preferred.into_iter().find(is_cheap).map_or(*coldest, |(node, _)| node)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::seeds::seeds;

    #[test]
    fn nodes_pool_behind_a_random_router_and_stop_behind_a_sticky_one() {
        for seed in seeds(0..50) {
            let mut random = StdRng::seed_from_u64(seed);
            let mut turns = Turns::default();
            turns.count(1000, true, false);
            assert!(!turns.are_wandering(), "a single conversation has changed its host");
            (0..100).for_each(|_| turns.count(random.random_range(1..500), random.random_bool(0.5), false));
            assert!(turns.are_wandering(), "{seed}");
            (1..400).for_each(|n| turns.count(random.random_range(1..500), n % 100 == 0, false));
            turns.follow_others();
            assert!(!turns.are_wandering(), "{seed}");
        }
    }

    #[test]
    fn a_prefix_is_popular_if_other_requests_need_it_soon() {
        let mut turns = Turns::default();
        let mut hit = |(end, request): (u64, u8)| {
            let request = RequestId::new(&[request]).unwrap();
            turns.is_popular(RemoteHit { end: PrefixHash(end), holder: MemberId(1), bytes: 10, request }, 30)
        };
        assert_eq!([(1, 1), (1, 1), (1, 1), (1, 2), (1, 3)].map(&mut hit), [false, false, false, false, true]);
        assert_eq!([(2, 4), (3, 5), (1, 6)].map(hit), [false; 3]);
    }

    #[test]
    fn blocks_leave_their_conversation_only_if_it_is_large_and_another_node_is_clearly_colder() {
        let choose = |prefix_bytes, costs: [f32; 3]| {
            let costs = (1..).zip(costs).filter_map(|(n, cost)| Some((MemberId(n), EvictionCost::new(cost)?)));
            let piece = NewPiece { home: MemberId(2), bytes: 10, prefix_bytes };
            choose_node(piece, MemberId(1), 100_000, &Vec::from_iter(costs)).0
        };
        assert_eq!([0, 20, 5000].map(|prefix| choose(prefix, [9.0, 9.0, 1.0])), [3, 2, 3]);
        assert_eq!(choose(5000, [1.0, 1.4, 1.0]), 2);
        assert_eq!(choose(5000, [1.1, 9.0, 1.0]), 1, "a transfer would gain little");
        assert_eq!(choose(20, [9.0, f32::NAN, 0.0]), 3, "the home accepts nothing");
        assert_eq!(choose(20, [f32::NAN; 3]), 1);
    }
}
