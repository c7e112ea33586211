//! Stores slot files in KVKeep, and rebuilds them for a restore. Whole files would repeat every prefix that prompts
//! share, so each file is split:
//!
//! ```text
//! block 0 | block 1 | ... | end | piece 0 | piece 1 | ...
//! ```
//! A *block* has the attention layers of 32 tokens. The *end* has a header and the attention layers of the remaining tokens, so that a
//! conversation continues exactly where it stopped. The *pieces* have the state, if the model has one. Such a model can continue only
//! from an end. Windows overlap, so most of their cells are in *slices*, which the ends share.
//!
//! The layout `llama.cpp-1` has one group, whose parts vary in size. A saved slot is one prefix of these blocks, and
//! the session of a stored conversation names those of its last turn:
//!
//! | block | key: SHA-256 of | bytes |
//! |---|---|---|
//! | one for each 32 tokens | the key before it, `b`, the token ids | the keys of each layer, then the values, then the extensions of the cells, each in the order of the tokens. Transposed values stay transposed |
//! | *end*, unless there are no further tokens and no state | the key before it, `e`, the remaining token ids | a nonce and the length of the state, then the remaining tokens as above |
//! | *pieces*, if there is a state | the key of the end, `p`, the nonce, the piece's index | the cell of each token, then the state that follows the attention layers in the file |
//! | *slices* of a window, one for each 16 tokens, or fewer if a part has no room | as for an end after its last token, with `w` | the window layers, as in a block |
//!
//! An end of version 2 has flags in the length of its state, and its pieces lack the engine's checkpoints. With bit 63,
//! the cells are in the order of the tokens and are not listed. With bit 62, the first position of a window follows the
//! length, and the pieces hold only the cells before and after its slices.
//!
//! The key before the first block is the SHA-256 of 32 zero bytes, `i`, and the identity, to which `/2` is appended if
//! the build saves only the last window. Token ids and cells have 4 bytes and the other numbers 8, all little-endian.
//! Ends, pieces and slices count as blocks in `kvkeep`.

mod ends;
mod parts;

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use kvkeep_client::{CachedPrefix, Call, Namespace, PromptOutcome, PromptReport};
use kvkeep_core::{KvLayout, SizeRule};
use tokio::task::spawn_blocking;

pub use self::ends::Source;
use self::ends::{Ends, Header};
use self::parts::{Parts, QUERIES_PER_LOOKUP, aside, miss_reason};
use super::format::Geometry;
use super::format::state::ParsedSlot;
use super::format::values::ValueCheck;
use super::identity::Identity;
use super::keys::{BLOCK_TOKENS, Keys};
use super::slot_content::common_length;

/// The least size of a piece, and the least limit of any part, which leaves room for the header of an end.
const PIECE_BYTES: usize = 1 << 20;
const MIN_PART_BYTES: usize = 1024;
/// The search for a state begins no lookup after so many times the limit of one.
const SEARCH_LOOKUPS: u32 = 4;
const MAY_BE_SPOILED: &str = "KVKeep 0.3 has stored it, which could store wrong results of this build with --swa-full";

fn part_bytes(geometry: &Geometry) -> usize {
    (BLOCK_TOKENS * geometry.token_bytes()).max(if geometry.has_state { PIECE_BYTES } else { MIN_PART_BYTES })
}

pub fn layout_of(identity: &Identity) -> KvLayout {
    let size = SizeRule::UpTo(part_bytes(&identity.geometry) as u64);
    KvLayout {
        model: identity.name[..identity.name.floor_char_boundary(kvkeep_core::layout::MAX_TEXT_BYTES)].to_owned(),
        dtype: identity.dtype.to_owned(),
        memory_layout: "llama.cpp-1".to_owned(),
        hash_algorithm: "sha256".to_owned(),
        ..KvLayout::of_single_parts(BLOCK_TOKENS as u32, size)
    }
}

/// The longest stored beginning of a prompt.
#[derive(Default)]
pub struct Found {
    pub tokens: usize,
    /// The tokens in stored blocks, which a model with a state cannot use without one.
    pub blocks: usize,
    /// Why something longer is not used.
    pub refusal: Option<anyhow::Error>,
    tail: Option<Tail>,
    is_legacy: bool,
    prefix: Option<CachedPrefix>,
}

/// The key of the part that begins with the tokens after the whole blocks.
enum Tail {
    End(Bytes),
    Block(Bytes),
}

/// The keys under which a file was saved.
pub struct SavedKeys {
    pub blocks: Vec<Bytes>,
    /// The last end and its state.
    pub rest: Vec<Bytes>,
}

pub struct Store {
    pub identity: Arc<Identity>,
    parts: Parts,
    /// What the keys begin with.
    root: String,
    /// The root of KVKeep 0.3, if it let this build compute from cut windows. Nothing is added there.
    legacy_root: Option<String>,
    server_epoch: u64,
    lookup_timeout: Duration,
}

impl Store {
    pub fn new(namespace: Namespace, identity: Arc<Identity>, owner: &str, lookup_timeout: Duration) -> Self {
        let server_epoch = namespace.client().server_epoch();
        let max_bytes = part_bytes(&identity.geometry);
        let (root, legacy_root) = match identity.behavior.window.is_some_and(|window| window.is_trimmed) {
            true => (format!("{owner}/2"), Some(owner.to_owned())),
            false => (owner.to_owned(), None),
        };
        Self { identity, parts: Parts { namespace, max_bytes }, root, legacy_root, server_epoch, lookup_timeout }
    }

    /// The call's own deadline would look like a miss.
    async fn in_time<T>(&self, lookup: impl Future<Output = Result<T>>) -> Result<T> {
        let found = tokio::time::timeout(self.lookup_timeout, lookup).await;
        found.with_context(|| format!("KVKeep has not answered within {:?} (--lookup-timeout)", self.lookup_timeout))?
    }

    /// A server waits for other nodes for at most 3/4 of a call's time.
    fn for_lookup(&self, call: &Call) -> Call {
        call.clone().within(self.lookup_timeout * 6 / 5)
    }

    pub fn namespace(&self) -> &Namespace {
        &self.parts.namespace
    }

    /// A server that has restarted without its data can give the number of the namespace to another one.
    pub fn is_current(&self) -> bool {
        self.namespace().client().server_epoch() == self.server_epoch
    }

    fn ends<'a>(&'a self, keys: &'a Keys<'a>, call: &'a Call) -> Result<Ends<'a>> {
        let behavior = &self.identity.behavior;
        let files = behavior.files.as_ref().context("the engine has no slot files")?;
        Ok(Ends { parts: &self.parts, behavior, files, keys, call })
    }

    /// `neighbour` is a sequence that was saved, and may leave the prompt within a block.
    pub async fn find(&self, tokens: &[u32], neighbour: &[u32], call: &Call) -> Result<Found> {
        let mut found = self.find_under(&self.root, tokens, 0, call).await?;
        if let Some(root) = &self.legacy_root {
            let former = self.find_under(root, tokens, found.tokens, &aside(call)).await?;
            if former.tokens > found.tokens && self.identity.behavior.spoils_recalled_windows() {
                found.refusal = Some(anyhow!(MAY_BE_SPOILED));
            } else if former.tokens > found.tokens {
                found = Found { is_legacy: true, ..former };
            }
        }
        let shared = common_length(neighbour, tokens);
        if !self.identity.geometry.has_state && (found.tokens + 1..found.blocks + BLOCK_TOKENS).contains(&shared) {
            let keys = Keys::new(&self.root, &neighbour[..neighbour.len().min(found.blocks + BLOCK_TOKENS)]);
            let block = keys.blocks.get(shared / BLOCK_TOKENS).cloned();
            let tail = block.map_or_else(|| Tail::End(keys.end(neighbour.len())), Tail::Block);
            let (Tail::End(key) | Tail::Block(key)) = &tail;
            if self.in_time(self.parts.count_stored(std::slice::from_ref(key), &self.for_lookup(&aside(call)))).await?
                > 0
            {
                found.tokens = shared;
                found.tail = Some(tail);
            }
        }
        Ok(found)
    }

    async fn find_under(&self, root: &str, tokens: &[u32], beyond: usize, call: &Call) -> Result<Found> {
        let keys = Keys::new(root, tokens);
        let began = Instant::now();
        let prefix = self.in_time(self.parts.stored_prefix(&keys.blocks, &self.for_lookup(call))).await?;
        let blocks = prefix.as_ref().map_or(0, |prefix| prefix.prefix_blocks as usize * BLOCK_TOKENS);
        let usable = if self.identity.geometry.has_state { 0 } else { blocks };
        // Less than a block is not worth a lookup.
        let shortest = BLOCK_TOKENS.max(usable.max(beyond) + 1);
        let lengths: Vec<_> = (shortest..=tokens.len().min(blocks + BLOCK_TOKENS - 1)).rev().collect();
        for lengths in lengths.chunks(QUERIES_PER_LOOKUP) {
            if began.elapsed() > SEARCH_LOOKUPS * self.lookup_timeout {
                break;
            }
            let mut ends: Vec<_> = lengths.iter().map(|length| keys.end(*length)).collect();
            let stored = self.in_time(self.parts.which_stored(&ends, &self.for_lookup(&aside(call)))).await?;
            if let Some(index) = stored.iter().position(|is_stored| *is_stored) {
                let tail = Some(Tail::End(ends.swap_remove(index)));
                return Ok(Found { tokens: lengths[index], blocks, tail, prefix, ..Found::default() });
            }
        }
        Ok(Found { tokens: usable, blocks, prefix, ..Found::default() })
    }

    /// Adds a prompt to the hit rate in the background. The slot had `own` of its tokens, and `restored` is the result of its
    /// restore, if there was one.
    pub fn report(&self, found: &Found, own: usize, restored: Option<Result<(), &anyhow::Error>>) {
        let Some(prefix) = found.prefix.clone() else { return };
        let requested = restored.map_or(0, |_| (found.tokens / BLOCK_TOKENS) as u32);
        let loaded = if matches!(restored, Some(Ok(()))) { requested } else { 0 };
        let outcome =
            PromptOutcome { blocks: prefix.tiers.len() as u32, own: (own / BLOCK_TOKENS) as u32, requested, loaded };
        let mut report = PromptReport::new(outcome);
        if let Some(Err(error)) = restored {
            report.load_failure = miss_reason(error);
        }
        let namespace = self.namespace().clone();
        let call = self.for_lookup(&Call::default());
        tokio::spawn(async move {
            if let Err(error) = report.send(&namespace, &prefix, &call).await {
                tracing::debug!(%error, "a prompt is missing from the hit rate");
            }
        });
    }

    /// Writes the slot file for the tokens that [`Self::find`] has found.
    pub async fn load(&self, tokens: &[u32], found: &Found, target: File, call: &Call) -> Result<()> {
        let keys = Keys::new(self.legacy_root.as_ref().filter(|_| found.is_legacy).unwrap_or(&self.root), tokens);
        let (mut header, mut rest) = Default::default();
        if let Some(tail @ (Tail::End(key) | Tail::Block(key))) = &found.tail {
            let part = self.parts.get(std::slice::from_ref(key), &aside(call)).await?.swap_remove(0);
            (header, rest) = if matches!(tail, Tail::End(_)) { Header::split(&part)? } else { (header, part) };
        }
        let ends = self.ends(&keys, call)?;
        let file = ends.load(header, target.try_clone()?).await?;
        // An engine with --swa-full makes no checkpoints.
        if found.is_legacy && ends.files.open(target)?.checkpoints.is_empty() {
            self.namespace().remove(&[keys.end(tokens.len())], call).await?;
            bail!(MAY_BE_SPOILED);
        }
        let target = Arc::clone(&file);
        let whole = keys.blocks.len() * BLOCK_TOKENS;
        spawn_blocking(move || target.write_blocks(whole, &[target.shorten(&rest, target.tokens.len() - whole)?]))
            .await??;
        let token_bytes = self.identity.geometry.token_bytes();
        let write_blocks = move |first: usize, blocks: Vec<Bytes>| {
            let is_whole = |block: &Bytes| token_bytes == 0 || block.len() == BLOCK_TOKENS * token_bytes;
            ensure!(blocks.iter().all(is_whole), "a stored block has the wrong size");
            file.write_blocks(first * BLOCK_TOKENS, &blocks)
        };
        self.parts.get_each(&keys.blocks, call, write_blocks).await?;
        ensure!(self.is_current(), "KVKeep has restarted");
        Ok(())
    }

    /// Stores the ends of `sources`, which are in ascending order, and the blocks before them.
    pub async fn save(&self, saved: &Arc<ParsedSlot>, sources: &[Source], call: &Call) -> Result<SavedKeys> {
        let keys = Keys::new(&self.root, &saved.file.tokens[..sources.last().map_or(0, |source| source.tokens)]);
        let stored = self.parts.count_stored(&keys.blocks, &aside(call)).await?;
        ensure!(self.is_current(), "KVKeep has restarted");
        let origin = Arc::clone(saved);
        let check = ValueCheck::of_blocks(&self.identity.geometry);
        let read_blocks = move |range: std::ops::Range<usize>| {
            let tokens = (stored + range.start) * BLOCK_TOKENS..(stored + range.end) * BLOCK_TOKENS;
            let mut blocks = check.finite(origin.file.read_blocks(tokens, BLOCK_TOKENS)?)?;
            // Without attention layers, the blocks only lead to the ends, and a part cannot be empty.
            blocks.iter_mut().filter(|block| block.is_empty()).for_each(|block| block.push(0));
            Ok(blocks)
        };
        self.parts.put_each(&keys.blocks[..stored], &keys.blocks[stored..], call, read_blocks).await?;
        let mut rest = Vec::new();
        for source in sources {
            let needs_end = match self.identity.geometry.has_state {
                true => source.tokens >= BLOCK_TOKENS,
                false => !source.tokens.is_multiple_of(BLOCK_TOKENS),
            };
            if needs_end {
                rest = self.ends(&keys, call)?.save(saved, *source).await?;
            }
        }
        Ok(SavedKeys { blocks: keys.blocks, rest })
    }

    /// Returns the time that the engine needs at least to compute these tokens.
    pub fn compute_time(&self, tokens: usize) -> Duration {
        self.identity.token_time.saturating_mul(tokens as u32)
    }
}
