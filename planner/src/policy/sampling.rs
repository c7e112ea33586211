//! Estimates the token hit rate for many capacities in one pass over a trace, from a sample of its blocks.
//!
//! Each capacity has a small cache with the real policy, which receives only the sampled blocks. Two things keep the error small:
//!
//! - A sample of 1 in N has one of each N consecutive blocks of every prefix. A hash of the first of them selects it. So all requests
//!   agree on the choice, and every long conversation is in the sample with its true weight. After a fork, such as the end of a
//!   system prompt, a new group of N begins. Otherwise, one choice would apply to all conversations.
//! - The sample only estimates which share of the repeated blocks hits, separately for each range of the time since their last use.
//!   The tokens in each range are counted exactly. So it does not matter whether the sample has a block that all prompts share.
//!
//! The result is the mean of [`SAMPLES`] independent samples. Its error has three parts: the differences between the samples, the hits of
//! one block of the small cache, which can only keep or evict whole blocks, and for `sage` the effect of learning from fewer blocks.

use std::hash::Hasher as _;
use std::str::FromStr;

use kvkeep_core::PolicyKind;
use serde::Serialize;
use siphasher::sip::SipHasher13;

use super::cache::{Capacity, Prompt, SimulatedCache};
use crate::parallel;
use crate::trace::Request;
use crate::trace::prepared::Prepared;

/// Number of independent samples.
pub const SAMPLES: usize = 4;
/// Student's t for a confidence of 95 % with this number of samples.
const T_95: f64 = 3.182;
/// A block with at least this many different next blocks is a fork.
const FORK_CHILDREN: u32 = 8;
/// The effect of learning from a sample: a hit rate, and a further one that is divided by the number of different blocks in the sample. Both
/// are chosen to cover the differences that `sage` has for the public traces in `docs/getting-started/planning.md`, and `lru` does not.
const LEARNING_ERROR: (f64, f64) = (0.0025, 8.0);
/// Number of ranges of the time since the last use of a block. Each is twice as long as the one before.
const RANGES: usize = 40;
/// Number of different blocks in a sample with which the error stays well below one point for the public traces in `docs/getting-started/planning.md`.
const ENOUGH_BLOCKS: usize = 9_000;

/// The share of the blocks in a sample: one of this many.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct SampleRate(pub u32);

impl SampleRate {
    /// Returns the smallest share that leaves enough blocks of a trace, and at least 1 %.
    pub fn for_trace(trace: &Prepared) -> Self {
        Self((trace.unique / ENOUGH_BLOCKS).clamp(1, 100) as u32)
    }
}

impl FromStr for SampleRate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.strip_suffix('%').and_then(|percent| percent.trim().parse::<f64>().ok()) {
            Some(percent) if (0.01..=100.0).contains(&percent) => Ok(Self((100.0 / percent).round() as u32)),
            _ => Err(format!("{text:?} is not a share of the blocks: write 0.01% to 100%")),
        }
    }
}

/// The result for one capacity.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Estimate {
    /// Share of the input tokens that hit.
    pub hit_rate: f64,
    /// An estimate of its largest error.
    pub error: f64,
}

/// Tokens of repeated blocks, by the range of the time since their last use.
type ByRange = [u64; RANGES];

/// Returns the hit rate for each capacity in blocks.
///
/// # Errors
/// As [`SimulatedCache::serve`].
pub fn curve(
    trace: &Prepared,
    kind: PolicyKind,
    capacities: &[usize],
    rate: SampleRate,
) -> anyhow::Result<Vec<Estimate>> {
    // All samples of 100 % are equal.
    let seeds = Vec::from_iter(0..if rate.0 == 1 { 1 } else { SAMPLES as u64 });
    let samples = parallel::map(&seeds, |seed| sample(trace, kind, capacities, rate, *seed));
    let samples = samples.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let count = samples.len() as f64;
    let of_learning = match kind == PolicyKind::Sage && rate.0 > 1 {
        true => LEARNING_ERROR.0 + LEARNING_ERROR.1 * f64::from(rate.0) / trace.unique as f64,
        false => 0.0,
    };
    let estimate = |n: usize| {
        let hit_rate = samples.iter().map(|rates| rates[n]).sum::<f64>() / count;
        let squares: f64 = samples.iter().map(|rates| (rates[n] - hit_rate).powi(2)).sum();
        let of_one_block = hit_rate * (f64::from(rate.0 - 1) / capacities[n] as f64).min(1.0);
        Estimate {
            hit_rate,
            error: T_95 * (squares / (count - 1.0).max(1.0) / count).sqrt() + of_one_block + of_learning,
        }
    };
    Ok((0..capacities.len()).map(estimate).collect())
}

/// Returns the hit rates that one sample gives.
fn sample(
    trace: &Prepared,
    kind: PolicyKind,
    capacities: &[usize],
    rate: SampleRate,
    seed: u64,
) -> anyhow::Result<Vec<f64>> {
    let small = |blocks: &usize| Capacity { dram: (*blocks as f64 / f64::from(rate.0)).round() as usize, nvme: None };
    let mut caches: Vec<_> = capacities.iter().map(|blocks| SimulatedCache::new(trace, kind, small(blocks))).collect();
    caches.iter_mut().for_each(SimulatedCache::learn_sparingly);
    let (children, mut last_use) = (children(trace), vec![None; trace.unique]);
    let (mut all, mut sampled, mut hits) = ([0; RANGES], [0; RANGES], vec![[0; RANGES]; capacities.len()]);
    let mut repeated = Vec::new();
    for (number, request) in trace.requests.iter().enumerate() {
        SimulatedCache::learn_together(&mut caches);
        repeated.clear();
        for (index, block) in request.blocks.iter().enumerate() {
            if let Some(before) = last_use[block.0 as usize].replace(request.at_ms)
                && number >= trace.warm_up
            {
                let range = (request.at_ms.saturating_sub(before).max(1).ilog2() as usize).min(RANGES - 1);
                let tokens = trace.tokens(request, index + 1) - trace.tokens(request, index);
                all[range] += tokens;
                repeated.push((range, tokens));
            }
        }
        let indexes = sampled_indexes(request, &children, rate, seed);
        // The repeated blocks are the first ones of a prompt.
        let count = |to: &mut ByRange, indexes: &[u32]| {
            indexes
                .iter()
                .filter_map(|index| repeated.get(*index as usize))
                .for_each(|(range, tokens)| to[*range] += tokens);
        };
        count(&mut sampled, &indexes);
        let prompt = Prompt { request, sample: Some(&indexes) };
        for (cache, hits) in caches.iter_mut().zip(&mut hits) {
            let tiers = cache.lookup(prompt);
            count(hits, &indexes[..tiers.len()]);
            cache.serve(prompt, &tiers, 0)?;
        }
    }
    let counted: u64 = trace.requests[trace.warm_up..].iter().map(|request| u64::from(request.info.input_tokens)).sum();
    Ok(hits.iter().map(|hits| hit_tokens(&all, &sampled, hits) / counted.max(1) as f64).collect())
}

/// Returns for each block the number of different blocks that follow it.
fn children(trace: &Prepared) -> Vec<u32> {
    let (mut children, mut is_counted) = (vec![0; trace.unique], vec![false; trace.unique]);
    for pair in trace.requests.iter().flat_map(|request| request.blocks.windows(2)) {
        children[pair[0].0 as usize] += u32::from(!std::mem::replace(&mut is_counted[pair[1].0 as usize], true));
    }
    children
}

/// Returns the indexes of the sampled blocks of a request.
fn sampled_indexes(request: &Request, children: &[u32], SampleRate(every): SampleRate, seed: u64) -> Vec<u32> {
    // The end of the current group, and its sampled block.
    let (mut indexes, mut end, mut chosen) = (Vec::new(), 0, 0);
    for (index, block) in (0..).zip(&request.blocks) {
        if index == end {
            let mut hasher = SipHasher13::new_with_keys(seed, 0);
            hasher.write_u64(block.0);
            (end, chosen) = (index + every, index + (hasher.finish() % u64::from(every)) as u32);
        }
        indexes.extend((index == chosen).then_some(index));
        if children[block.0 as usize] >= FORK_CHILDREN {
            end = index + 1;
        }
    }
    indexes
}

/// Applies the share of hits in each range to all its tokens. A range without sampled blocks has the share of the one before.
fn hit_tokens(all: &ByRange, sampled: &ByRange, hits: &ByRange) -> f64 {
    let mut share = 1.0;
    let of_range = |range: usize| {
        if sampled[range] > 0 {
            share = hits[range] as f64 / sampled[range] as f64;
        }
        share * all[range] as f64
    };
    (0..RANGES).map(of_range).sum()
}
