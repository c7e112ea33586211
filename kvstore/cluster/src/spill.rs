//! [`Spill`]: the prefixes that a full node gives to other nodes before it evicts them, and those that a node accepts.
//!
//! ```text
//! full node                                                        node with free space
//! the next victims ─ worth_offering ─> begin_offer ──── offer ───> accept: reads the blocks and stores them
//!                                         end_offer   <────────── end_transfer
//! ```
//! The full node works ahead: the prefixes that it evicts next are on another node already. So an eviction never waits. What is not
//! copied in time is lost, as without other nodes.
//!
//! Three rules keep prefixes from moving in circles and full nodes from pushing each other out:
//! - A node that has received a prefix passes it on only after somebody has used it there.
//! - A node offers a prefix once. It offers it again only after its next use.
//! - A full node accepts only prefixes that are clearly more valuable than those that it would evict for them.

use std::collections::HashMap;
use std::time::Duration;

use kvkeep_core::catalogue::MAX_MEMBERS;
use kvkeep_core::{Digest, MemberId};

use crate::positions::{ADVERTISE_EVERY_TOKENS, PrefixHash};

/// Maximum number of prefixes that a node sends at the same time.
pub const MAX_TRANSFERS: usize = 4;
/// Maximum number that it receives. One node with drives can serve all others, and a refusal would make them pause.
const MAX_RECEIVED: usize = MAX_TRANSFERS * MAX_MEMBERS;
/// At most one of this many equal shares of a tier is in transfer, in each direction.
const TRANSFER_SHARE: u64 = 4;
/// A tier is full if less than one of this many equal shares is free.
const FULL_SHARE: u64 = 10;
/// One of this many equal shares of a full tier is copied to other nodes ahead of its eviction.
const AHEAD_SHARE: u64 = 8;
/// Replaces both shares for DRAM, which a few large puts can turn over before a single prefix is copied.
const DRAM_SHARE: u64 = 3;
/// A prefix is worth a transfer if it will be used at least once in this time.
const USED_WITHIN: Duration = Duration::from_secs(24 * 3600);
/// A node that has refused an offer gets no other one for this time. Its next heartbeat shows what it accepts.
const REFUSED_FOR: Duration = Duration::from_secs(1);
/// An offer goes to the node with the most free space among this many random ones.
const MAX_CANDIDATES: usize = 3;
/// Maximum number of offered prefixes that a node remembers, at 16 bytes each.
const MAX_OFFERED: usize = 65_536;

/// The tier from which a node evicts blocks for good: NVMe, or DRAM if there is no NVMe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastTier {
    /// Its size.
    pub capacity_bytes: u64,
    /// Bytes that new blocks can use without an eviction.
    pub free_bytes: u64,
    /// It is DRAM that spills to other nodes, so the copies must begin earlier.
    pub looks_far: bool,
}

impl LastTier {
    /// Whether the node will evict blocks soon.
    pub fn is_full(self) -> bool {
        self.free_bytes < self.capacity_bytes / if self.looks_far { DRAM_SHARE } else { FULL_SHARE }
    }

    /// The bytes of the next victims that should be on other nodes already.
    fn ahead_bytes(self) -> u64 {
        match self.looks_far {
            true => (self.capacity_bytes / DRAM_SHARE).saturating_sub(self.free_bytes),
            false => self.capacity_bytes / AHEAD_SHARE,
        }
    }
}

/// A prefix that a node will evict soon.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ColdPrefix {
    /// Its last block.
    pub end: Digest,
    /// Its last advertised block. It stands for the whole prefix.
    pub last: PrefixHash,
    /// Length.
    pub tokens: u64,
    /// Bytes of the blocks that no other prefix shares.
    pub bytes: u64,
    /// Time since its last use.
    pub idle: Duration,
    /// Uses per second that the eviction policy expects. `None`: the policy does not estimate them.
    pub uses_per_s: Option<f32>,
    /// Somebody has used it on this node. `false`: another node has sent it, and nobody has used it since.
    pub is_used: bool,
}

impl ColdPrefix {
    /// Whether it is worth a transfer, if no other node has it.
    fn is_valuable(&self) -> bool {
        let will_be_used = match self.uses_per_s {
            Some(rate) => f64::from(rate) * USED_WITHIN.as_secs_f64() >= 1.0,
            None => self.idle < USED_WITHIN,
        };
        will_be_used && self.is_used && self.tokens >= ADVERTISE_EVERY_TOKENS
    }
}

/// The prefixes that a node accepts from others. Its heartbeats report this.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AcceptedPrefixes {
    /// It has space for this many bytes without an eviction.
    pub free_bytes: u64,
    /// Beyond that, it accepts prefixes that were used within this time. It evicts less valuable ones for them.
    pub max_idle: Duration,
}

impl AcceptedPrefixes {
    fn has(&self, bytes: u64, idle: Duration) -> bool {
        bytes <= self.free_bytes || idle < self.max_idle
    }
}

/// How an offer has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OfferResult {
    /// The other node has the prefix now, or as much of it as it could read.
    Copied,
    /// The other node did not accept it.
    Refused,
    /// The other node did not answer.
    Failed,
}

/// Prefixes in transfer, in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transfers {
    /// Number of prefixes.
    pub count: usize,
    /// Their bytes.
    pub bytes: u64,
}

impl Transfers {
    fn begin(&mut self, tier: LastTier, bytes: u64, max_count: usize) -> bool {
        let fits = self.count < max_count && self.bytes + bytes <= tier.capacity_bytes / TRANSFER_SHARE;
        if fits {
            self.count += 1;
            self.bytes += bytes;
        }
        fits
    }

    fn end(&mut self, bytes: u64) {
        self.count -= 1;
        self.bytes -= bytes;
    }
}

/// Chooses the prefixes that a node should offer to others. `cold` has its prefixes in the order in which it will evict them.
/// `is_elsewhere` returns whether another node has a prefix.
pub fn worth_offering(
    tier: LastTier,
    cold: impl IntoIterator<Item = ColdPrefix>,
    is_elsewhere: impl Fn(PrefixHash) -> bool,
) -> Vec<ColdPrefix> {
    if !tier.is_full() {
        return Vec::new();
    }
    let mut ahead = 0;
    let soon = cold.into_iter().take_while(|prefix| {
        let is_soon = ahead < tier.ahead_bytes();
        ahead += prefix.bytes;
        is_soon
    });
    soon.filter(|prefix| prefix.is_valuable() && !is_elsewhere(prefix.last)).collect()
}

/// The decisions of one node. All times are on its monotonic clock.
#[derive(Debug, Default)]
pub struct Spill {
    sent: Transfers,
    received: Transfers,
    /// When each prefix was last in transfer.
    offered: HashMap<PrefixHash, Duration>,
    /// When each node has refused an offer.
    refused: HashMap<MemberId, Duration>,
}

impl Spill {
    /// Chooses the node that gets the offer of a prefix. `nodes` has the other nodes in random order. `None`: no node accepts it, too
    /// much is in transfer, or nobody has used the prefix since its last offer. Otherwise, [`Self::end_offer`] must follow.
    pub fn begin_offer(
        &mut self,
        tier: LastTier,
        now: Duration,
        prefix: &ColdPrefix,
        nodes: impl IntoIterator<Item = (MemberId, AcceptedPrefixes)>,
    ) -> Option<MemberId> {
        let last_use = now.saturating_sub(prefix.idle);
        if self.offered.get(&prefix.last).is_some_and(|offered| *offered >= last_use) {
            return None;
        }
        self.refused.retain(|_, refused| now.saturating_sub(*refused) < REFUSED_FOR);
        let accepts = |(member, accepted): &(MemberId, AcceptedPrefixes)| {
            !self.refused.contains_key(member) && accepted.has(prefix.bytes, prefix.idle)
        };
        let candidates = nodes.into_iter().filter(accepts).take(MAX_CANDIDATES);
        let (member, _) = candidates.max_by_key(|(_, accepted)| (accepted.free_bytes, accepted.max_idle))?;
        if !self.sent.begin(tier, prefix.bytes, MAX_TRANSFERS) {
            return None;
        }
        self.remember(prefix.last, now);
        Some(member)
    }

    /// An offer has ended.
    pub fn end_offer(&mut self, now: Duration, prefix: &ColdPrefix, member: MemberId, result: OfferResult) {
        self.sent.end(prefix.bytes);
        if result == OfferResult::Refused {
            self.refused.insert(member, now);
            self.offered.remove(&prefix.last);
        } else {
            self.remember(prefix.last, now);
        }
    }

    fn remember(&mut self, prefix: PrefixHash, now: Duration) {
        if self.offered.len() >= MAX_OFFERED {
            let mut times: Vec<Duration> = self.offered.values().copied().collect();
            let (_, middle, _) = times.select_nth_unstable(MAX_OFFERED / 2);
            let middle = *middle;
            self.offered.retain(|_, offered| *offered > middle);
        }
        self.offered.insert(prefix, now);
    }

    /// The prefixes that this node accepts. `max_idle`: a prefix that was used within this time is clearly more valuable than the next
    /// one that this node evicts.
    pub fn accepted(&self, tier: LastTier, max_idle: Duration) -> AcceptedPrefixes {
        if self.received.count >= MAX_RECEIVED {
            return AcceptedPrefixes::default();
        }
        let free_bytes = tier.free_bytes.saturating_sub(tier.capacity_bytes / FULL_SHARE + self.received.bytes);
        AcceptedPrefixes { free_bytes, max_idle }
    }

    /// Whether this node accepts a prefix of which it lacks this many bytes. Then [`Self::end_transfer`] must follow.
    pub fn accept(&mut self, tier: LastTier, max_idle: Duration, bytes: u64, idle: Duration) -> bool {
        self.accepted(tier, max_idle).has(bytes, idle) && self.received.begin(tier, bytes, MAX_RECEIVED)
    }

    /// An accepted prefix was received, or its transfer was interrupted.
    pub fn end_transfer(&mut self, bytes: u64) {
        self.received.end(bytes);
    }

    /// The prefixes that this node is sending, and those that it is receiving.
    pub fn transfers(&self) -> [Transfers; 2] {
        [self.sent, self.received]
    }
}

#[cfg(test)]
mod simulation;

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const FULL: LastTier = LastTier { capacity_bytes: 800, free_bytes: 0, looks_far: false };
    const FREE: AcceptedPrefixes = AcceptedPrefixes { free_bytes: 400, max_idle: Duration::ZERO };

    fn cold(n: u64) -> ColdPrefix {
        let (tokens, bytes) = (1000, 30);
        let end = Digest::from_slice(&[0; 16]).unwrap();
        ColdPrefix { end, last: PrefixHash(n), tokens, bytes, idle: HOUR, uses_per_s: None, is_used: true }
    }

    #[test]
    fn only_the_last_copies_of_valuable_prefixes_are_offered_and_only_from_a_full_node() {
        let selected = |cold: &[ColdPrefix]| {
            let selected = worth_offering(FULL, cold.iter().copied(), |prefix| prefix.0 == 2);
            selected.iter().map(|prefix| prefix.last.0).collect::<Vec<_>>()
        };
        let all = [
            cold(1),
            cold(2),
            ColdPrefix { tokens: 511, ..cold(3) },
            ColdPrefix { is_used: false, ..cold(4) },
            ColdPrefix { uses_per_s: Some(1e-6), ..cold(5) },
            ColdPrefix { uses_per_s: Some(1e-4), idle: 100 * HOUR, ..cold(6) },
            ColdPrefix { idle: 25 * HOUR, ..cold(7) },
        ];
        let all = all.map(|prefix| ColdPrefix { bytes: 1, ..prefix });
        assert_eq!(selected(&all), [1, 6]);
        assert_eq!(selected(&[10, 11, 12, 13, 14].map(cold)), [10, 11, 12, 13], "an eighth of the tier");
        let tier = LastTier { free_bytes: 80, ..FULL };
        assert!(worth_offering(tier, all, |_| false).is_empty());
    }

    #[test]
    fn a_host_without_disks_keeps_a_third_of_its_memory_free_or_copied() {
        let offers = |free_bytes| {
            let tier = LastTier { capacity_bytes: 900, free_bytes, looks_far: true };
            worth_offering(tier, (0..30).map(cold), |_| false).len()
        };
        assert_eq!([300, 240, 0].map(offers), [0, 2, 10]);
    }

    #[test]
    fn a_node_accepts_what_all_others_can_send_at_a_time() {
        let mut spill = Spill::default();
        let tier = LastTier { capacity_bytes: 8000, free_bytes: 8000, looks_far: false };
        assert_eq!((0..1000).filter(|_| spill.accept(tier, Duration::ZERO, 1, HOUR)).count(), 256);
    }

    #[test]
    fn a_prefix_is_offered_again_only_after_its_next_use() {
        let (mut spill, node) = (Spill::default(), MemberId(7));
        let offer = |spill: &mut Spill, now| spill.begin_offer(FULL, now, &cold(1), [(node, FREE)]);
        assert_eq!(offer(&mut spill, 2 * HOUR), Some(node));
        spill.end_offer(2 * HOUR, &cold(1), node, OfferResult::Refused);
        assert_eq!(offer(&mut spill, 2 * HOUR), None, "the node has just refused");
        assert_eq!(offer(&mut spill, 2 * HOUR + REFUSED_FOR), Some(node));
        spill.end_offer(3 * HOUR, &cold(1), node, OfferResult::Failed);
        assert_eq!(offer(&mut spill, 4 * HOUR), None, "it was last used three hours after the start");
        assert_eq!(offer(&mut spill, 5 * HOUR), Some(node));
    }

    #[test]
    fn the_emptiest_node_gets_the_offer_and_transfers_are_limited() {
        let mut spill = Spill::default();
        let full = AcceptedPrefixes { free_bytes: 0, max_idle: 2 * HOUR };
        let busy = AcceptedPrefixes { free_bytes: 0, max_idle: HOUR };
        let nodes = [(MemberId(1), busy), (MemberId(2), full), (MemberId(3), FREE)];
        let mut offer = |prefix: &ColdPrefix, nodes: &[_]| spill.begin_offer(FULL, HOUR, prefix, nodes.iter().copied());
        assert_eq!(offer(&cold(1), &nodes[..1]), None, "it has nothing that is less valuable");
        assert_eq!(offer(&cold(1), &nodes[..2]), Some(MemberId(2)));
        assert_eq!(offer(&cold(2), &nodes), Some(MemberId(3)));
        assert_eq!(offer(&ColdPrefix { bytes: 141, ..cold(3) }, &nodes), None, "more than a quarter of the tier");
        assert_eq!([3, 4, 5].map(|n| offer(&cold(n), &nodes).is_some()), [true, true, false]);
        assert_eq!(spill.transfers()[0], Transfers { count: 4, bytes: 120 });
    }

    #[test]
    fn a_node_keeps_a_tenth_of_its_tier_free_unless_the_prefix_is_more_valuable() {
        let (mut spill, tier) = (Spill::default(), LastTier { free_bytes: 120, ..FULL });
        assert!(!spill.accept(tier, Duration::ZERO, 41, HOUR));
        assert!(spill.accept(tier, Duration::ZERO, 30, HOUR));
        assert!(!spill.accept(tier, Duration::ZERO, 30, HOUR), "the first one is still in transfer");
        assert!(spill.accept(tier, 2 * HOUR, 30, HOUR));
        spill.end_transfer(30);
        spill.end_transfer(30);
        assert!(spill.accept(tier, Duration::ZERO, 30, HOUR));
    }

    #[test]
    fn the_memory_of_offered_prefixes_is_limited() {
        let mut spill = Spill::default();
        for n in 0..2 * MAX_OFFERED as u64 {
            let now = Duration::from_millis(n);
            assert!(spill.begin_offer(FULL, now, &cold(n), [(MemberId(1), FREE)]).is_some());
            spill.end_offer(now, &cold(n), MemberId(1), OfferResult::Copied);
            assert!(spill.offered.len() <= MAX_OFFERED && spill.offered.contains_key(&PrefixHash(n)));
        }
    }
}
