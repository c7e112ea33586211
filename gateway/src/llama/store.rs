//! Stores slot files as blocks of a namespace, and builds them again.
//!
//! ```text
//! block 0 | block 1 | ... | end | piece 0 | piece 1 | ...
//! ```
//! A *block* has the attention layers of 32 tokens. The *end* has a header and the attention layers of the remaining tokens, so that a
//! conversation continues exactly where it stopped. The *pieces* have the order of the cells and then the state, if the model has one.
//! Such a model can continue only from an end.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_client::{CachedPrefix, Call, GetItem, LookupQuery, Namespace, PartOutcome, Put, PutBlock};
use kvkeep_core::{Group, KvLayout, MissReason, Rule, SizeRule, Topology};
use tokio::task::spawn_blocking;

use super::format::{Geometry, SlotFile, to_bytes, to_numbers};
use super::identity::Identity;
use super::keys::{BLOCK_TOKENS, Keys, piece_keys};

/// Bytes of one get or put. A load keeps `LOADS_IN_FLIGHT` of them in memory, and a save one.
const BATCH_BYTES: usize = 8 << 20;
const LOADS_IN_FLIGHT: usize = 3;
/// The least size of a piece, and the least limit of any part, which leaves room for the header of an end.
const PIECE_BYTES: usize = 1 << 20;
const MIN_PART_BYTES: usize = 1024;
const MAX_STATE_BYTES: u64 = 16 << 30;
/// Positions at which one call looks for an end.
const ENDS_PER_LOOKUP: usize = 256;
const HEADER_BYTES: usize = 16;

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
        hash_seed: String::new(),
        tokens_per_block: BLOCK_TOKENS as u32,
        topology: Topology { canonical: true, tp: 1, pp: 1, cp: 1 },
        groups: vec![Group {
            rule: Rule::All,
            tokens_per_part: BLOCK_TOKENS as u32,
            ranks: 1,
            replicated: false,
            size,
        }],
        prefill_us_per_token: 0,
        prefill_doubles_at_tokens: 0,
        near_row_values: 0,
    }
}

/// The first bytes of an end.
#[derive(Clone, Copy, Default)]
struct Header {
    nonce: u64,
    state_bytes: u64,
}

impl Header {
    fn split(end: &Bytes) -> Result<(Self, Bytes)> {
        let [nonce, state_bytes, ..] = end.as_chunks().0 else { bail!("a stored end has only {} bytes", end.len()) };
        let header = Self { nonce: u64::from_le_bytes(*nonce), state_bytes: u64::from_le_bytes(*state_bytes) };
        ensure!(header.state_bytes <= MAX_STATE_BYTES, "a stored state exceeds {MAX_STATE_BYTES} bytes");
        Ok((header, end.slice(HEADER_BYTES..)))
    }

    fn before(self, rest: &[u8]) -> Vec<u8> {
        [&self.nonce.to_le_bytes(), &self.state_bytes.to_le_bytes(), rest].concat()
    }
}

/// The longest stored beginning of a prompt.
#[derive(Clone, Copy, Default)]
pub struct Found {
    pub tokens: usize,
    has_end: bool,
}

/// The keys under which a file was saved.
pub struct SavedKeys {
    pub blocks: Vec<Bytes>,
    /// The end and its pieces.
    pub rest: Vec<Bytes>,
}

pub struct Store {
    pub namespace: Namespace,
    pub identity: Arc<Identity>,
    owner: String,
    server_epoch: u64,
    part_bytes: usize,
}

impl Store {
    pub fn new(namespace: Namespace, identity: Arc<Identity>, owner: &str) -> Self {
        let (server_epoch, part_bytes) = (namespace.client().server_epoch(), part_bytes(&identity.geometry));
        Self { namespace, identity, owner: owner.to_owned(), server_epoch, part_bytes }
    }

    /// A server that has restarted without its data can give the number of the namespace to another one.
    pub fn is_current(&self) -> bool {
        self.namespace.client().server_epoch() == self.server_epoch
    }

    pub fn keys<'a>(&self, tokens: &'a [u32]) -> Keys<'a> {
        Keys::new(&self.owner, tokens)
    }

    fn batch(&self) -> usize {
        (BATCH_BYTES / self.part_bytes).max(1)
    }

    /// Returns the keys of the pieces with the order of the cells, and of those with the state.
    fn pieces(&self, end: &[u8], header: Header, tokens: usize) -> (Vec<Bytes>, Vec<Bytes>) {
        let of_order = if header.state_bytes > 0 { (4 * tokens).div_ceil(self.part_bytes) } else { 0 };
        let mut order =
            piece_keys(end, header.nonce, of_order + (header.state_bytes as usize).div_ceil(self.part_bytes));
        let state = order.split_off(of_order);
        (order, state)
    }

    async fn count_stored(&self, keys: &[Bytes], call: &Call) -> Result<usize> {
        if keys.is_empty() {
            return Ok(0);
        }
        Ok(self.look_up(&[LookupQuery::of(keys.to_vec())], call).await?[0])
    }

    /// Returns the number of stored blocks of each query.
    async fn look_up(&self, queries: &[LookupQuery], call: &Call) -> Result<Vec<usize>> {
        let count = |found: kvkeep_client::Result<CachedPrefix>| {
            let found = found?;
            // The SDK reports a server that does not answer as a miss. `Late` can also mean another node.
            ensure!(found.reason != Some(MissReason::Unreachable), "KVKeep is unreachable");
            Ok(found.prefix_blocks as usize)
        };
        self.namespace.lookup_many(queries, call).await?.into_iter().map(count).collect()
    }

    pub async fn find(&self, keys: &Keys<'_>, call: &Call) -> Result<Found> {
        let whole = self.count_stored(&keys.blocks, call).await? * BLOCK_TOKENS;
        let usable = if self.identity.geometry.has_state { 0 } else { whole };
        // Less than a block is not worth a restore.
        let lengths: Vec<_> =
            (BLOCK_TOKENS.max(usable + 1)..=keys.tokens.len().min(whole + BLOCK_TOKENS - 1)).rev().collect();
        for lengths in lengths.chunks(ENDS_PER_LOOKUP) {
            let queries: Vec<_> = lengths.iter().map(|length| LookupQuery::of(vec![keys.end(*length)])).collect();
            if let Some(index) = self.look_up(&queries, &aside(call)).await?.iter().position(|stored| *stored > 0) {
                return Ok(Found { tokens: lengths[index], has_end: true });
            }
        }
        Ok(Found { tokens: usable, has_end: false })
    }

    async fn get(&self, keys: &[Bytes], call: &Call) -> Result<Vec<Bytes>> {
        let items: Vec<_> = keys.iter().cloned().map(GetItem::of).collect();
        let parts = self.namespace.get(&items, None, call).await?;
        if let Some(miss) = parts.iter().find(|part| !part.is_hit()) {
            bail!(
                "KVKeep has not returned a block that it had found ({})",
                miss.reason.map_or("miss", MissReason::word)
            );
        }
        Ok(parts.into_iter().map(|part| part.data).collect())
    }

    /// Gets parts in batches, and passes each batch with the index of its first part to `write`, which may block.
    async fn get_each<F>(&self, keys: &[Bytes], call: &Call, write: F) -> Result<()>
    where
        F: Fn(usize, Vec<Bytes>) -> Result<()> + Clone + Send + 'static,
    {
        let load = |first: usize| {
            let write = write.clone();
            async move {
                let parts = self.get(&keys[first..keys.len().min(first + self.batch())], call).await?;
                spawn_blocking(move || write(first, parts)).await?
            }
        };
        stream::iter((0..keys.len()).step_by(self.batch()))
            .map(load)
            .buffer_unordered(LOADS_IN_FLIGHT)
            .try_collect()
            .await
    }

    /// Writes the slot file for what [`Self::find`] has returned.
    pub async fn load(&self, keys: &Keys<'_>, found: Found, file: File, call: &Call) -> Result<()> {
        let (whole, end) = (found.tokens / BLOCK_TOKENS, keys.end(found.tokens));
        let (mut header, mut rest) = Default::default();
        if found.has_end {
            (header, rest) = Header::split(&self.get(std::slice::from_ref(&end), &aside(call)).await?[0])?;
        }
        let (order, state) = self.pieces(&end, header, found.tokens);
        let pieces = [&order[..], &state].concat();
        if self.count_stored(&pieces, &aside(call)).await? < pieces.len() {
            // Otherwise this end would hide earlier ones for as long as it is stored.
            self.namespace.remove(&[end], call).await?;
            bail!("a part of the state after {} tokens was evicted", found.tokens);
        }
        let cells = match order.is_empty() {
            true => (0..found.tokens as u32).collect(),
            false => to_numbers(&self.get(&order, &aside(call)).await?.concat()),
        };
        let (identity, tokens) = (Arc::clone(&self.identity), keys.tokens[..found.tokens].to_vec());
        let token_bytes = identity.geometry.token_bytes();
        ensure!(rest.len() == found.tokens % BLOCK_TOKENS * token_bytes, "a stored end has the wrong size");
        let create = move || {
            let file = SlotFile::create(file, &identity.geometry, tokens, cells, header.state_bytes)?;
            file.write_blocks(whole * BLOCK_TOKENS, &[rest])?;
            anyhow::Ok(Arc::new(file))
        };
        let file = spawn_blocking(create).await??;
        let (target, part_bytes) = (Arc::clone(&file), self.part_bytes);
        let write_blocks = move |first: usize, blocks: Vec<Bytes>| {
            let is_whole = |block: &Bytes| token_bytes == 0 || block.len() == BLOCK_TOKENS * token_bytes;
            ensure!(blocks.iter().all(is_whole), "a stored block has the wrong size");
            target.write_blocks(first * BLOCK_TOKENS, &blocks)
        };
        self.get_each(&keys.blocks[..whole], call, write_blocks).await?;
        let write_state = move |first: usize, pieces: Vec<Bytes>| {
            (first..).zip(pieces).try_for_each(|(index, piece)| file.write_state((index * part_bytes) as u64, &piece))
        };
        self.get_each(&state, &aside(call), write_state).await?;
        ensure!(self.is_current(), "KVKeep has restarted");
        Ok(())
    }

    /// Puts the parts of `chain` from index `first` on, in batches. `read` returns those of a range of indices, and may block.
    async fn put_each<F>(&self, chain: &[Bytes], first: usize, call: &Call, read: F) -> Result<()>
    where
        F: Fn(std::ops::Range<usize>) -> Result<Vec<Vec<u8>>> + Clone + Send + 'static,
    {
        for first in (first..chain.len()).step_by(self.batch()) {
            let (range, read) = (first..chain.len().min(first + self.batch()), read.clone());
            let parts = spawn_blocking(move || read(range)).await??;
            let blocks = chain[first..].iter().zip(parts).map(|(key, part)| PutBlock::of(key.clone(), part.into()));
            let parent = chain[..first].last().cloned();
            let put = Put { parent, first_block: first as u32, blocks: blocks.collect(), ..Put::default() };
            for outcome in self.namespace.put(&put, call).await? {
                if let PartOutcome::Refused(error) = outcome {
                    return Err(error.into());
                }
            }
        }
        Ok(())
    }

    /// Stores the first `length` tokens of a file, which must be all if it has a state.
    pub async fn save(&self, file: &Arc<SlotFile>, length: usize, call: &Call) -> Result<SavedKeys> {
        let keys = self.keys(&file.tokens[..length]);
        let stored = self.count_stored(&keys.blocks, &aside(call)).await?;
        ensure!(self.is_current(), "KVKeep has restarted");
        let source = Arc::clone(file);
        let read_blocks = move |range: std::ops::Range<usize>| {
            let mut blocks = source.read_blocks(range.start * BLOCK_TOKENS..range.end * BLOCK_TOKENS, BLOCK_TOKENS)?;
            // Without attention layers, the blocks only lead to the ends, and a part cannot be empty.
            blocks.iter_mut().filter(|block| block.is_empty()).for_each(|block| block.push(0));
            Ok(blocks)
        };
        self.put_each(&keys.blocks, stored, call, read_blocks).await?;
        let needs_end = self.identity.geometry.has_state || !length.is_multiple_of(BLOCK_TOKENS);
        let rest =
            if needs_end && length >= BLOCK_TOKENS { self.save_end(file, &keys, call).await? } else { Vec::new() };
        Ok(SavedKeys { blocks: keys.blocks, rest })
    }

    async fn save_end(&self, file: &Arc<SlotFile>, keys: &Keys<'_>, call: &Call) -> Result<Vec<Bytes>> {
        let (length, whole, part_bytes) = (keys.tokens.len(), keys.blocks.len(), self.part_bytes);
        let end = keys.end(length);
        let with_pieces = |header| {
            let (order, state) = self.pieces(&end, header, length);
            (order.len(), [vec![end.clone()], order, state].concat())
        };
        if let Ok(stored) = self.get(std::slice::from_ref(&end), &aside(call)).await {
            let (_, rest) = with_pieces(Header::split(&stored[0])?.0);
            if self.count_stored(&rest, &aside(call)).await? == rest.len() {
                return Ok(rest);
            }
            self.namespace.remove(&rest, call).await?;
        }
        let header = Header { nonce: rand::random(), state_bytes: file.state_bytes() };
        ensure!(header.state_bytes <= MAX_STATE_BYTES, "the state of the slot exceeds {MAX_STATE_BYTES} bytes");
        let ((of_order, rest), source) = (with_pieces(header), Arc::clone(file));
        let read = move |index: usize| match (index - whole).checked_sub(1) {
            None => Ok(header.before(&source.read_blocks(whole * BLOCK_TOKENS..length, BLOCK_TOKENS)?.concat())),
            Some(piece) if piece < of_order => {
                source.cells.chunks(part_bytes / 4).nth(piece).map(to_bytes).context("no cells")
            }
            Some(piece) => source.read_state(((piece - of_order) * part_bytes) as u64, part_bytes),
        };
        let chain = [&keys.blocks[..], &rest].concat();
        self.put_each(&chain, whole, call, move |range| range.map(&read).collect()).await?;
        Ok(rest)
    }

    /// Returns the time that the engine needs at least to compute these tokens.
    pub fn compute_time(&self, tokens: usize) -> Duration {
        self.identity.token_time.saturating_mul(tokens as u32)
    }
}

/// Returns the options for a call on something else than whole blocks, which the server would count as tokens of a prompt.
fn aside(call: &Call) -> Call {
    call.clone().uncounted()
}
