//! Five full nodes with uneven load, in simulated time. Each conversation is one prefix of one byte, and returns to its host after
//! some time. The simulation uses the decisions of [`Spill`], and evicts the prefix that was not used for the longest time.

use std::collections::{HashMap, HashSet};

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::seeds::seeds;

const NODES: usize = 5;
const CAPACITY: usize = 160;
const REQUESTS: u64 = 12_000;
/// Number of requests between two searches for prefixes to offer.
const SEARCH_EVERY: u64 = 10;
/// Share of the requests that each host gets, of 31.
const LOAD: [u32; NODES] = [16, 8, 4, 2, 1];
/// One of this many transfers fails.
const FAILURES: u32 = 10;

struct Copy {
    last_use: u64,
    is_used: bool,
}

#[derive(Default)]
struct SimNode {
    blocks: HashMap<u64, Copy>,
    spill: Spill,
}

struct Transfer {
    prefix: ColdPrefix,
    from: usize,
    to: usize,
    ends: u64,
}

#[derive(Default)]
struct World {
    nodes: [SimNode; NODES],
    transfers: Vec<Transfer>,
    /// Prefixes that have moved since their last use.
    moved_unused: HashSet<u64>,
    now: u64,
    hits: u64,
    moved: u64,
}

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

impl SimNode {
    fn tier(&self) -> LastTier {
        LastTier {
            capacity_bytes: CAPACITY as u64,
            free_bytes: CAPACITY.saturating_sub(self.blocks.len()) as u64,
            looks_far: false,
        }
    }

    fn in_order(&self) -> Vec<u64> {
        let mut ids: Vec<u64> = self.blocks.keys().copied().collect();
        ids.sort_by_key(|id| (self.blocks[id].last_use, *id));
        ids
    }

    fn max_idle(&self, now: u64) -> Duration {
        seconds(self.blocks.values().map(|copy| now - copy.last_use).max().unwrap_or(0) / 2)
    }

    fn store(&mut self, id: u64, copy: Copy, leased: &[u64]) {
        self.blocks.insert(id, copy);
        if self.blocks.len() > CAPACITY {
            let evictable = self.blocks.iter().filter(|(id, _)| !leased.contains(id));
            let victim = evictable.map(|(id, copy)| (copy.last_use, *id)).min().expect("few prefixes are leased").1;
            self.blocks.remove(&victim);
        }
    }
}

impl World {
    fn leased(&self, node: usize) -> Vec<u64> {
        self.transfers.iter().filter(|transfer| transfer.from == node).map(|t| t.prefix.last.0).collect()
    }

    /// An engine uses a prefix through the node of its host.
    fn request(&mut self, host: usize, id: u64) {
        self.moved_unused.remove(&id);
        let holder = (0..NODES).map(|n| (host + n) % NODES).find(|n| self.nodes[*n].blocks.contains_key(&id));
        if let Some(holder) = holder {
            self.hits += 1;
            self.nodes[holder].blocks.insert(id, Copy { last_use: self.now, is_used: true });
        }
        let leased = self.leased(host);
        self.nodes[host].store(id, Copy { last_use: self.now, is_used: true }, &leased);
    }

    fn offer(&mut self, from: usize, random: &mut StdRng) {
        let (node, now) = (&self.nodes[from], seconds(self.now));
        let cold = node.in_order().into_iter().map(|id| ColdPrefix {
            end: Digest::from_slice(&[0; 16]).expect("16 bytes are a digest"),
            last: PrefixHash(id),
            tokens: 1000,
            bytes: 1,
            idle: seconds(self.now - node.blocks[&id].last_use),
            uses_per_s: None,
            is_used: node.blocks[&id].is_used,
        });
        let is_elsewhere = |p: PrefixHash| (0..NODES).any(|n| n != from && self.nodes[n].blocks.contains_key(&p.0));
        let offers = worth_offering(node.tier(), cold, is_elsewhere);
        // As in heartbeats, this does not include the offers of this search.
        let accepted = |n: usize| self.nodes[n].spill.accepted(self.nodes[n].tier(), self.nodes[n].max_idle(self.now));
        let accepted: Vec<_> = (0..NODES).filter(|n| *n != from).map(|n| (MemberId(n as u64), accepted(n))).collect();
        for prefix in offers {
            let mut others = accepted.clone();
            others.shuffle(random);
            let tier = self.nodes[from].tier();
            let Some(target) = self.nodes[from].spill.begin_offer(tier, now, &prefix, others) else { continue };
            let (to, node) = (target.0 as usize, &mut self.nodes[target.0 as usize]);
            let (tier, max_idle) = (node.tier(), node.max_idle(self.now));
            if node.spill.accept(tier, max_idle, 1, prefix.idle) {
                self.transfers.push(Transfer { prefix, from, to, ends: self.now + random.random_range(1..10) });
            } else {
                self.nodes[from].spill.end_offer(now, &prefix, target, OfferResult::Refused);
            }
        }
    }

    fn end_transfers(&mut self, random: &mut StdRng) {
        let ended: Vec<Transfer> = self.transfers.extract_if(.., |transfer| transfer.ends <= self.now).collect();
        for Transfer { prefix, from, to, .. } in ended {
            let (id, mut result) = (prefix.last.0, OfferResult::Failed);
            self.nodes[to].spill.end_transfer(1);
            if !random.random_ratio(1, FAILURES) {
                result = OfferResult::Copied;
                if !self.nodes[to].blocks.contains_key(&id) {
                    self.moved += 1;
                    assert!(self.moved_unused.insert(id), "prefix {id} has moved again before its next use");
                    let (last_use, leased) = (self.now.saturating_sub(prefix.idle.as_secs()), self.leased(to));
                    self.nodes[to].store(id, Copy { last_use, is_used: false }, &leased);
                }
            }
            self.nodes[from].spill.end_offer(seconds(self.now), &prefix, MemberId(to as u64), result);
        }
    }
}

/// Runs the workload. Returns the number of hits, and of prefixes that have moved.
fn run(seed: u64, load: [u32; NODES], with_spill: bool) -> (u64, u64) {
    let (mut workload, mut random) = (StdRng::seed_from_u64(seed), StdRng::seed_from_u64(seed));
    let (mut world, mut known) = (World::default(), vec![Vec::new(); NODES]);
    for request in 0..REQUESTS {
        world.now += 1;
        let mut at = workload.random_range(0..load.iter().sum());
        let host = load.iter().position(|share| at.checked_sub(*share).map(|rest| at = rest).is_none());
        let host = host.expect("`at` is less than the sum");
        // A conversation returns soon, or much later.
        let back = (known[host].len() as f64).powf(workload.random::<f64>()) as usize;
        let id = match known[host].len().checked_sub(back.max(1)) {
            Some(at) if workload.random_ratio(2, 3) => known[host].remove(at),
            _ => request,
        };
        known[host].push(id);
        world.request(host, id);
        if with_spill {
            world.end_transfers(&mut random);
        }
        if with_spill && request % SEARCH_EVERY == 0 {
            (0..NODES).for_each(|node| world.offer(node, &mut random));
        }
    }
    (world.hits, world.moved)
}

#[test]
fn a_prefix_moves_at_most_once_between_two_uses_and_full_nodes_gain_from_each_other() {
    for seed in seeds(0..3) {
        let (alone, _) = run(seed, LOAD, false);
        let (together, moved) = run(seed, LOAD, true);
        println!("seed {seed}: {alone} hits without spill, {together} with it, {moved} prefixes moved");
        assert!(together > alone * 102 / 100 && moved < REQUESTS / 2, "{alone} {together} {moved}");
    }
}

#[test]
fn full_nodes_with_equal_load_leave_each_other_alone() {
    for seed in seeds(0..3) {
        let (alone, _) = run(seed, [1; NODES], false);
        let (together, moved) = run(seed, [1; NODES], true);
        println!("seed {seed}: {alone} hits without spill, {together} with it, {moved} prefixes moved");
        assert!(together >= alone * 99 / 100 && moved < REQUESTS / 50, "{alone} {together} {moved}");
    }
}
