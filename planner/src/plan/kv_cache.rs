//! The KV cache of a model as vLLM lays it out, and the share of it that the connector stores.
//!
//! Full attention is stored for every full block. Windows and recurrent states are stored at checkpoints: where a prompt ends or branches off
//! an earlier one, and where the next turn continues an answer. A hit in the engine's own cache can make fewer.

use std::collections::{HashMap, HashSet};

use serde::Deserialize;

use crate::report::share;
use crate::trace::prepared::Prepared;

/// The connector also keeps the windows of a prompt without this many of its last tokens.
const UNSTABLE_TOKENS: u32 = 16;
/// The smallest block of vLLM, in tokens. Plans disregard the few tokens after a prompt's last full block of this size.
const SMALL_BLOCK: f64 = 16.0;

/// The tokens before a hit for which a layer needs its cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reach {
    /// All earlier tokens.
    #[default]
    All,
    /// A sliding window of this many tokens.
    Window(u32),
    /// No tokens, because the layer keeps one recurrent state.
    State,
}

/// One cache of a layer. Its sizes are those of a token, or of a state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LayerCache {
    /// What a hit needs of it.
    pub reach: Reach,
    /// Values with `model.kv_bits`.
    pub values: f64,
    /// Further bytes, whose precision is fixed.
    pub bytes: f64,
    /// Ranks among which it can be divided, beyond which they store copies. 0: each has all of it, and only one stores it.
    pub heads: f64,
    /// Beside windows or states, its kernel needs blocks of at least this many tokens.
    pub block: f64,
    /// The same in any model.
    pub min_block: f64,
    /// A state of Kimi K3.1, which has no padding.
    pub is_packed: bool,
}

/// The caches of all layers in one engine.
pub struct EngineLayout {
    /// Tokens of a block.
    pub block: f64,
    /// The bytes of a token in all GPUs, as a multiple of the stored ones.
    pub copies: f64,
    /// The bytes that all ranks store for a token of a block within each reach.
    parts: Vec<(Reach, f64)>,
}

impl EngineLayout {
    /// Lays the caches out for tensor-parallel `ranks`, with vLLM's own size of a block unless one is given.
    pub fn new(caches: &[LayerCache], bits: f64, ranks: f64, block: Option<f64>) -> Self {
        let bytes = |cache: &LayerCache| cache.values * bits / 8.0 + cache.bytes;
        let on_all_ranks = |cache: &LayerCache| bytes(cache) * (ranks / cache.heads.max(1.0)).max(1.0);
        let (states, attention): (Vec<&LayerCache>, _) = caches.iter().partition(|cache| cache.reach == Reach::State);
        let state = states.iter().copied().map(bytes).fold(0.0, f64::max);
        let page = attention.iter().copied().map(on_all_ranks).reduce(f64::max);
        let is_plain = caches.iter().all(|cache| cache.reach == Reach::All);
        let usual = if is_plain { SMALL_BLOCK } else { caches.iter().map(|cache| cache.block).fold(64.0, f64::max) };
        let unit = block.unwrap_or_else(|| caches.iter().map(|cache| cache.min_block).fold(usual, f64::max));
        // vLLM enlarges the blocks until a state fits into a page of attention, and pads the state to that.
        let mut block = unit * page.map_or(1.0, |page| (state / page / unit).ceil().max(1.0));
        if states.iter().any(|cache| cache.is_packed) && page.is_some() {
            // The states form equal groups, each of which fits into the pages of all attention on 16 ranks.
            let count = states.len() as f64;
            let layers = attention.iter().filter(|cache| cache.block > 0.0).count() as f64;
            let group = (count / (count / layers).ceil()).ceil();
            let row = attention.into_iter().map(bytes).sum::<f64>();
            block = 64.0 * (group * state / (64.0 * ranks.max(16.0) * row)).ceil() * (16.0 / ranks).ceil();
        }
        let stored = |cache: &LayerCache| if cache.heads == 0.0 { bytes(cache) } else { on_all_ranks(cache) };
        let part = |cache: &LayerCache| match cache.reach {
            Reach::All => (cache.reach, stored(cache)),
            Reach::Window(tokens) => (cache.reach, stored(cache) * (f64::from(tokens) / block).min(1.0)),
            Reach::State => (cache.reach, page.filter(|_| !cache.is_packed).unwrap_or(state / block)),
        };
        let full = || caches.iter().filter(|cache| cache.reach == Reach::All);
        let copies = full().map(on_all_ranks).sum::<f64>().max(1.0) / full().map(stored).sum::<f64>().max(1.0);
        Self { block, copies, parts: caches.iter().map(part).collect() }
    }

    /// Returns the tokens of the blocks within a reach.
    pub fn tokens(&self, reach: Reach) -> f64 {
        match reach {
            Reach::All => f64::INFINITY,
            Reach::Window(tokens) => (f64::from(tokens) / self.block).ceil() * self.block,
            Reach::State => self.block,
        }
    }

    /// Returns the bytes of a number of tokens that depends on the reach.
    pub fn bytes(&self, tokens: impl Fn(Reach) -> f64) -> f64 {
        let mut known = HashMap::new();
        self.parts.iter().map(|(reach, bytes)| bytes * *known.entry(reach).or_insert_with(|| tokens(*reach))).sum()
    }

    /// Returns the bytes that every token needs, and 1 for a model that has only states.
    pub fn token_bytes(&self) -> f64 {
        self.bytes(|reach| f64::from(reach == Reach::All)).max(1.0)
    }

    /// Returns the bytes of all windows and states at a checkpoint.
    pub fn checkpoint_bytes(&self) -> f64 {
        self.bytes(|reach| if reach == Reach::All { 0.0 } else { self.tokens(reach) })
    }

    /// Returns the stored bytes as a multiple of [`Self::token_bytes`], from the share of the tokens that is stored for each reach.
    pub fn stored_ratio(&self, share: impl Fn(Reach) -> f64) -> f64 {
        let stores_every_token = self.checkpoint_bytes() == 0.0 && self.block <= SMALL_BLOCK;
        if stores_every_token { 1.0 } else { self.bytes(share).max(1.0) / self.token_bytes() }
    }

    /// Returns the share of the different tokens of a trace for which the caches with a reach are stored.
    pub fn stored_share(&self, trace: &Prepared, reach: Reach) -> f64 {
        let size = trace.tokens_per_part;
        let block = self.block as u32;
        let reached = self.tokens(reach) as u32 / block;
        let is_window = u32::from(reach != Reach::State);
        // An answer's last token has no KV cache. With states, the connector does not save the step that produces it either.
        let unsaved = 1 + u32::from(self.parts.iter().any(|(reach, _)| *reach == Reach::State));
        // Where each prompt and its answer end, by its last full block.
        let mut ends = HashMap::new();
        let mut stored = HashSet::new();
        let mut newest = None;
        let mut different = 0;
        let mut blocks = 0;
        for request in &trace.requests {
            // Ids are numbered as they appear.
            let known = trace.tokens(request, request.blocks.partition_point(|id| Some(id) <= newest)) as u32;
            let end = trace.tokens(request, request.blocks.len()) as u32;
            newest = newest.max(request.blocks.last());
            different += u64::from(end - known);
            if reach == Reach::All {
                blocks += u64::from(end / block - known / block);
                continue;
            }
            let last_full = |tokens: u32| request.blocks[..(tokens / size) as usize].last();
            let first_block = |checkpoint: u32| (checkpoint / block).saturating_sub(reached);
            let (saved, branch) = last_full(known).and_then(|id| ends.get(id)).copied().unwrap_or((0, known));
            let at_branch = first_block(branch).max(saved / block)..branch.min(end) / block;
            for index in at_branch.chain(first_block(end.saturating_sub(UNSTABLE_TOKENS * is_window))..end / block) {
                let id = request.blocks[(((index + 1) * block - 1) / size) as usize];
                blocks += u64::from(stored.insert((id, index)));
            }
            let answered = end.saturating_add(request.info.output_tokens.saturating_sub(unsaved));
            ends.extend(last_full(end).zip(Some((end, answered))));
        }
        share(blocks * u64::from(block), different)
    }
}
