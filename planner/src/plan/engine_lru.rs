//! A private cache for each engine, which evicts the least recently used block, and the end of a prompt before its start.

use crate::trace::prepared::Prepared;

/// What such caches find.
pub struct LruHits {
    /// The number of blocks for each request.
    pub blocks: Vec<usize>,
    /// Whether any cache was full.
    pub has_evicted: bool,
}

/// Replays a trace through caches with a capacity in blocks. `engines`: that of each request.
pub fn replay(trace: &Prepared, engines: &[usize], capacity: usize) -> LruHits {
    let blocks = |number: usize| trace.requests[number].blocks.iter().map(|block| block.0 as usize);
    let mut hits = LruHits { blocks: vec![0; engines.len()], has_evicted: false };
    let mut by_engine = Vec::from_iter(0..engines.len());
    by_engine.sort_by_key(|number| engines[*number]);
    // For each block in the cache, the request that used it last.
    let mut last_use = vec![None; trace.unique];
    for own in by_engine.chunk_by(|a, b| engines[*a] == engines[*b]) {
        // The requests themselves are the order of eviction, if the blocks that were used again are skipped.
        let mut oldest = own.iter().flat_map(|&number| blocks(number).rev().map(move |block| (number as u32, block)));
        let mut stored = 0;
        for &number in own {
            hits.blocks[number] = blocks(number).take_while(|block| last_use[*block].is_some()).count();
            for block in blocks(number) {
                stored += usize::from(last_use[block].replace(number as u32).is_none());
            }
            hits.has_evicted |= stored > capacity;
            while stored > capacity
                && let Some((user, block)) = oldest.next()
            {
                stored -= usize::from(last_use[block].take_if(|last| *last == user).is_some());
            }
        }
        oldest.for_each(|(_, block)| last_use[block] = None);
    }
    hits
}

#[cfg(test)]
mod tests {
    use kvkeep_core::PolicyKind;

    use super::*;
    use crate::policy::cache::Capacity;
    use crate::policy::simulate::simulate;
    use crate::trace::synthetic::{Shape, workload};

    #[test]
    fn it_finds_what_the_servers_lru_finds() {
        let shape = Shape { sessions: 50, turns_mean: 4.0, tokens_per_part: 512, seed: 1 };
        let trace = Prepared::new(512, workload(shape).requests.collect());
        for dram in [5, 50, 300] {
            let hits = replay(&trace, &vec![0; trace.requests.len()], dram).blocks;
            let tokens: u64 =
                trace.requests.iter().zip(hits).map(|(request, blocks)| trace.tokens(request, blocks)).sum();
            let found = simulate(&trace, PolicyKind::Lru, false, Capacity { dram, nvme: None }, &mut || {}).unwrap();
            assert_eq!(tokens, found.tokens(), "{dram}");
        }
    }
}
