//! The hits of vLLM's own offloading (`OffloadingConnector`), which is what users would run instead of KVKeep.
//!
//! Each engine copies every block into a pool of its own in the host's DRAM, and evicts the least recently used block, the end of a
//! prompt before its start. The tier `fs` is left out: it never deletes a file, so no size of a disk describes it.

use super::engine_lru;
use super::hits::{EngineHit, RequestHits, TokenSource, TraceHits};
use super::settings::{Setting, Setup};
use crate::trace::prepared::Prepared;

/// Returns the setup whose times are those of offloading. Its `dram` is the pool of one engine, an equal share of all hosts' memory.
///
/// The pool needs no lookup in another process, and the GPUs read it directly, so that only `gpu.link` limits its speed.
pub fn setup(planned: &Setup) -> Setup {
    use Setting::*;
    let mut setup = planned.without_store();
    let pool = planned[OffloadingDram] * planned[Nodes] / planned[Engines];
    for (setting, value) in [(Dram, pool), (DramLatency, 0.0), (DramRead, f64::INFINITY)] {
        setup.set(setting, value, "offloading");
    }
    setup
}

/// Looks up each request in the pool of its engine, for a result of [`setup`].
pub fn hits(trace: &Prepared, engines: &[EngineHit], setup: &Setup) -> TraceHits {
    let capacity = (setup[Setting::Dram] / setup.cached_bytes() / f64::from(trace.tokens_per_part)) as usize;
    let pools = engine_lru::replay(trace, &Vec::from_iter(engines.iter().map(|hit| hit.engine)), capacity);
    let requests = trace.requests.iter().zip(engines).zip(pools.blocks).map(|((request, own), in_pool)| {
        let [in_engine, in_pool] = [own.blocks, in_pool].map(|count| trace.tokens(request, count) as u32);
        let mut hits = RequestHits { engine: own.engine, ..RequestHits::default() };
        hits.tokens[TokenSource::Engine as usize] = in_engine;
        hits.tokens[TokenSource::Dram as usize] = in_pool.saturating_sub(in_engine);
        hits
    });
    TraceHits { requests: requests.collect(), has_evicted: pools.has_evicted, copies_follow_steps: true }
}
