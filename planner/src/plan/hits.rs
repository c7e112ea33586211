//! The first half of a simulation: where the tokens of each request come from. This depends on sizes, and not on speeds.
//!
//! ```text
//! request ─> engine ─> its own cache ─> tier gpu ─> DRAM and NVMe of its node ─> the other nodes ─> computed
//! ```
//!
//! KVKeep's caches are [`SimulatedCache`]s. That of the engine evicts the least recently used block, as in vLLM and SGLang. A block can be
//! found from the arrival of its request on.

use kvkeep_core::{PolicyKind, Tier};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::engine_lru;
use super::settings::{Setting, Setup};
use crate::policy::cache::{Capacity, Prompt, SimulatedCache};
use crate::trace::prepared::Prepared;

/// Share of the DRAM tier that has blocks. The rest is kept free between the default watermarks of 8 and 12 %.
const USED_DRAM: f64 = 0.9;
/// Size of a page of the arena and of a unit on NVMe.
const PAGE_BYTES: f64 = 4096.0;
/// Size of a slot's entry in the arena.
const SLOT_ENTRY_BYTES: f64 = 256.0;

/// The tokens of a request can come from these caches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenSource {
    /// The engine's own cache.
    Engine,
    /// KVKeep's tier `gpu`.
    Gpu,
    /// The DRAM of the node.
    Dram,
    /// The NVMe of the node.
    Nvme,
    /// Another node.
    Remote,
}

/// Number of [`TokenSource`]s.
pub const SOURCES: usize = 5;

/// Returns the bytes that a token needs in DRAM and on NVMe, with the padding and the header of the engine's block.
pub fn stored_token_bytes(setup: &Setup) -> [f64; 2] {
    let (tokens, block) = (setup[Setting::EngineBlock], setup[Setting::EngineBlock] * setup.cached_bytes());
    let padded = |bytes: f64| (bytes / PAGE_BYTES).ceil() * PAGE_BYTES;
    [padded(block) + SLOT_ENTRY_BYTES, crate::blocks::disk_bytes(block / setup[Setting::CodecRatio])]
        .map(|bytes| bytes / tokens)
}

/// The engines of a setup, as far as their hits depend on it. Sizes are in blocks of the trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct EngineShape {
    engines: usize,
    sticky_per_million: u32,
    cache: usize,
}

/// The nodes of a setup, as far as their hits depend on it. Sizes are in blocks of the trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct NodeShape {
    nodes: usize,
    gpu_tier: usize,
    tiers: Capacity,
    promote_at_use: u32,
}

/// Returns the shapes of a setup. Setups with equal shapes have equal hits.
pub fn shapes(trace: &Prepared, setup: &Setup) -> (EngineShape, NodeShape) {
    use Setting::*;
    // All caches that are large enough for the whole trace are equal.
    let blocks = |bytes: f64, per_token: f64| {
        ((bytes / per_token / f64::from(trace.tokens_per_part)) as usize).min(trace.unique)
    };
    let [in_dram, on_nvme] = stored_token_bytes(setup);
    let engines = EngineShape {
        engines: setup[Engines] as usize,
        sticky_per_million: (setup[Sticky] * 1e6) as u32,
        cache: blocks(setup[EngineCache] - setup[GpuTier], setup.cached_bytes()),
    };
    let tiers = Capacity {
        dram: blocks(setup[Dram] * USED_DRAM, in_dram),
        nvme: (setup[Nvme] > 0.0).then(|| blocks(setup[Nvme], on_nvme)),
    };
    let gpu_tier = blocks(setup[GpuTier], setup.cached_bytes());
    (engines, NodeShape { nodes: setup[Nodes] as usize, gpu_tier, tiers, promote_at_use: setup[PromoteAtUse] as u32 })
}

/// The engine of a request, and the number of blocks in its own cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EngineHit {
    /// Number of the engine.
    pub engine: usize,
    /// Blocks in its own cache.
    pub blocks: usize,
}

/// Gives each request an engine, and looks it up in the engine's own cache. New sessions go to the engines in turn.
pub fn of_engines(trace: &Prepared, shape: EngineShape) -> Vec<EngineHit> {
    let mut rng = StdRng::seed_from_u64(1);
    let engines = trace.requests.iter().map(|request| {
        let (is_sticky, other) =
            (rng.random_range(0..1_000_000) < shape.sticky_per_million, rng.random_range(0..shape.engines));
        if is_sticky { request.session.0 as usize % shape.engines } else { other }
    });
    let engines = Vec::from_iter(engines);
    let found = engine_lru::replay(trace, &engines, shape.cache).blocks;
    engines.into_iter().zip(found).map(|(engine, blocks)| EngineHit { engine, blocks }).collect()
}

/// The sources of one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestHits {
    /// Number of the engine. Its node is this number modulo the number of nodes.
    pub engine: usize,
    /// Tokens from each [`TokenSource`].
    pub tokens: [u32; SOURCES],
    /// The node of the remote tokens.
    pub holder: usize,
    /// Remote tokens that this node reads from its NVMe.
    pub holder_nvme_tokens: u32,
    /// Tokens that are written to NVMe.
    pub written: u32,
}

impl RequestHits {
    /// Returns the sources if the engine computes the tokens on NVMe, and so those of other nodes, which follow them.
    pub fn without_nvme(mut self) -> Self {
        self.tokens[TokenSource::Nvme as usize..].fill(0);
        self.holder_nvme_tokens = 0;
        self
    }

    /// Whether any token comes from outside of the GPUs.
    pub fn loads(&self) -> bool {
        self.tokens[TokenSource::Dram as usize..].iter().any(|tokens| *tokens > 0)
    }
}

/// The sources of all requests.
pub struct TraceHits {
    /// One for each request.
    pub requests: Vec<RequestHits>,
    /// Whether the last tier of any node was full.
    pub has_evicted: bool,
    /// Whether a load waits for the steps that the engine has submitted.
    pub copies_follow_steps: bool,
}

/// Looks up each request in the tiers of its node, and in the other nodes.
///
/// # Errors
/// As [`SimulatedCache::serve`].
pub fn of_nodes(
    trace: &Prepared,
    engines: &[EngineHit],
    shape: NodeShape,
    policy: PolicyKind,
    learns_sparingly: bool,
) -> anyhow::Result<TraceHits> {
    let engine_count = engines.iter().map(|hit| hit.engine + 1).max().unwrap_or(0);
    let mut gpu_tiers = caches(trace, engine_count, policy, Capacity { dram: shape.gpu_tier, nvme: None });
    let mut nodes = caches(trace, shape.nodes, policy, shape.tiers);
    nodes.iter_mut().for_each(|node| node.promote_at_use = shape.promote_at_use);
    if learns_sparingly {
        nodes.iter_mut().chain(&mut gpu_tiers).for_each(SimulatedCache::learn_sparingly);
    }
    let mut requests = Vec::with_capacity(engines.len());
    for (request, &EngineHit { engine, blocks: in_engine }) in trace.requests.iter().zip(engines) {
        let (prompt, own) = (Prompt::of(request), engine % shape.nodes);
        let tokens = |from: usize, to: usize| (trace.tokens(request, to) - trace.tokens(request, from)) as u32;
        let mut hits = RequestHits { engine, ..RequestHits::default() };
        hits.tokens[TokenSource::Engine as usize] = tokens(0, in_engine);
        if !nodes.is_empty() {
            let local = nodes[own].lookup(prompt);
            let found = local.len().max(in_engine);
            let has_more =
                |node: &usize| request.blocks.get(found).is_some_and(|next| *node != own && nodes[*node].has(*next));
            let others = (0..nodes.len()).filter(has_more).map(|node| (node, nodes[node].lookup(prompt)));
            let (holder, remote) = others.max_by_key(|(_, tiers)| tiers.len()).unwrap_or_default();
            // The tier `gpu` only serves blocks that a lookup has found on a node.
            let in_gpu = serve(gpu_tiers.get_mut(engine), prompt)?;
            for index in in_engine..local.len().max(remote.len()) {
                let source = match local.get(index) {
                    _ if index < in_gpu => TokenSource::Gpu,
                    Some(Tier::Dram) => TokenSource::Dram,
                    Some(_) => TokenSource::Nvme,
                    None => TokenSource::Remote,
                };
                hits.tokens[source as usize] += tokens(index, index + 1);
                if source == TokenSource::Remote && remote.get(index) == Some(&Tier::Nvme) {
                    hits.holder_nvme_tokens += tokens(index, index + 1);
                }
            }
            if remote.len() > found {
                hits.holder = holder;
                nodes[holder].serve_other_node(prompt, &remote, found)?;
            }
            // A partly filled last block is the last one that is written.
            let written = nodes[own].serve(prompt, &local, in_engine.max(in_gpu))?;
            hits.written = tokens(request.blocks.len() - written, request.blocks.len());
        }
        requests.push(hits);
    }
    Ok(TraceHits { requests, has_evicted: nodes.iter().any(|node| node.has_evicted), copies_follow_steps: false })
}

/// Returns this number of empty caches, and none if they would have no space.
fn caches(trace: &Prepared, count: usize, policy: PolicyKind, capacity: Capacity) -> Vec<SimulatedCache<'_>> {
    let count = if capacity.dram + capacity.nvme.unwrap_or(0) == 0 { 0 } else { count };
    (0..count).map(|_| SimulatedCache::new(trace, policy, capacity)).collect()
}

/// Serves a prompt from a cache with one tier, if there is one. Returns the number of blocks that it had.
fn serve(cache: Option<&mut SimulatedCache<'_>>, prompt: Prompt<'_>) -> anyhow::Result<usize> {
    let Some(cache) = cache else { return Ok(0) };
    let tiers = cache.lookup(prompt);
    cache.serve(prompt, &tiers, 0).map(|_| tiers.len())
}
