//! Stores and loads what follows the last whole block of a sequence.
//!
//! A conversation rarely stops at a block boundary, so its remaining tokens are stored as a shorter block, the *end*.
//! The end also leads to the state of any sliding windows or recurrent layers, without which such a model cannot
//! resume.

use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use kvkeep_client::Call;
use tokio::task::spawn_blocking;

use super::super::behavior::{Behavior, Checkpoints, Files};
use super::super::format::state::{ParsedSlot, State};
use super::super::format::values::ValueCheck;
use super::super::format::{SlotFile, to_bytes, to_numbers};
use super::super::keys::{BLOCK_TOKENS, Keys, piece_keys};
use super::parts::{Parts, aside};

const MAX_STATE_BYTES: u64 = 16 << 30;
/// Flags in the length of the state, which make gateways that do not know them refuse it.
const IS_SORTED: u64 = 1 << 63;
const IS_WINDOW: u64 = 1 << 62;
const MAX_SLICE_TOKENS: usize = 16;

/// The first bytes of an end.
#[derive(Clone, Copy, Default)]
pub struct Header {
    nonce: u64,
    state_bytes: u64,
    /// The cells are in the order of the tokens, so no pieces list them.
    is_sorted: bool,
    /// The first position of a window that is stored in slices. The pieces then have only the cells before and after those.
    window_first: Option<usize>,
}

impl Header {
    pub fn split(end: &Bytes) -> Result<(Self, Bytes)> {
        let mut fields = end.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        let mut field = || fields.next().with_context(|| format!("a stored end has only {} bytes", end.len()));
        let nonce = field()?;
        let length = field()?;
        let window_first = (length & IS_WINDOW != 0).then(field).transpose()?.map(|first| first as usize);
        let state_bytes = length & !(IS_SORTED | IS_WINDOW);
        ensure!(state_bytes <= MAX_STATE_BYTES, "a stored state exceeds {MAX_STATE_BYTES} bytes");
        let header = Self { nonce, state_bytes, is_sorted: length & IS_SORTED != 0, window_first };
        Ok((header, end.slice(header.before(&[]).len()..)))
    }

    fn before(self, rest: &[u8]) -> Vec<u8> {
        let flags = if self.is_sorted { IS_SORTED } else { 0 } | self.window_first.map_or(0, |_| IS_WINDOW);
        let fields = [self.nonce, self.state_bytes | flags].into_iter().chain(self.window_first.map(|at| at as u64));
        [&fields.flat_map(u64::to_le_bytes).collect::<Vec<_>>(), rest].concat()
    }
}

/// The keys that belong to one end.
struct Members {
    end: Bytes,
    order: Vec<Bytes>,
    state: Vec<Bytes>,
    slices: Vec<Bytes>,
    /// The positions in the slices.
    sliced: Range<usize>,
}

impl Members {
    fn all(&self) -> Vec<Bytes> {
        [&self.slices, std::slice::from_ref(&self.end), &self.order, &self.state].concat()
    }
}

/// Where in a file the state after some tokens is.
#[derive(Clone, Copy)]
pub struct Source {
    pub tokens: usize,
    /// `None`: the slot's own state.
    pub checkpoint: Option<usize>,
}

/// A window that is one cell short has all cells to which the next token attends, but the engine must not resume it one token early.
fn lacks_one_cell(behavior: &Behavior, cells: usize) -> bool {
    behavior.window.is_some_and(|window| window.is_trimmed && window.size == Some(cells + 1))
}

impl Source {
    /// Returns the last state that a file has at or before `mark`.
    pub fn near(mark: usize, saved: &ParsedSlot, behavior: &Behavior) -> Option<Self> {
        // The first cell of a window can be padding.
        let first = saved.last.first;
        let is_covered =
            behavior.window.is_some_and(|it| first == 0 || it.size.is_some_and(|size| mark > first + size));
        if mark == saved.last.tokens || is_covered {
            return Some(Self { tokens: mark, checkpoint: None });
        }
        let checkpoints = if behavior.checkpoints == Checkpoints::Visible { &saved.checkpoints[..] } else { &[] };
        let has_all_cells = |state: &State| behavior.window.is_some() && state.first == 0 && state.tokens >= mark;
        let index = checkpoints.iter().position(|(_, state)| has_all_cells(state));
        let has_window = |state: &State| lacks_one_cell(behavior, state.tokens - state.first);
        let earlier = checkpoints
            .iter()
            .enumerate()
            .filter(|(_, (each, state))| each.tokens <= mark && (!each.is_incomplete || has_window(state)));
        let index = index.or_else(|| Some(earlier.max_by_key(|(_, (_, state))| (state.tokens, state.size()))?.0))?;
        Some(Self { tokens: mark.min(checkpoints[index].0.tokens), checkpoint: Some(index) })
    }

    fn state(self, saved: &ParsedSlot) -> &State {
        self.checkpoint.map_or(&saved.last, |index| &saved.checkpoints[index].1)
    }
}

/// The ends of one sequence of tokens.
pub struct Ends<'a> {
    pub parts: &'a Parts,
    pub behavior: &'a Behavior,
    pub files: &'a Files,
    pub keys: &'a Keys<'a>,
    pub call: &'a Call,
}

impl Ends<'_> {
    fn slice_tokens(&self) -> usize {
        (self.parts.max_bytes / self.files.states.window_bytes().unwrap_or(1)).clamp(1, MAX_SLICE_TOKENS)
    }

    fn sliced(&self, first: usize, length: usize) -> Range<usize> {
        let start = first.min(length).next_multiple_of(self.slice_tokens()).min(length);
        start..start.max(length - length % self.slice_tokens())
    }

    fn members(&self, header: Header, length: usize) -> Members {
        let end = self.keys.end(length);
        let part_bytes = self.parts.max_bytes;
        let step = self.slice_tokens();
        let of_order = if header.state_bytes > 0 && !header.is_sorted { (4 * length).div_ceil(part_bytes) } else { 0 };
        let mut order = piece_keys(&end, header.nonce, of_order + (header.state_bytes as usize).div_ceil(part_bytes));
        let state = order.split_off(of_order);
        let sliced = header.window_first.map_or(0..0, |first| self.sliced(first, length));
        let slices = sliced.clone().step_by(step).map(|start| self.keys.slice(start + step)).collect();
        Members { end, order, state, slices, sliced }
    }

    /// Returns the members of a stored end. If one is missing, it removes the end, which would otherwise hide earlier ones.
    async fn complete(&self, header: Header, length: usize) -> Result<Members> {
        let members = self.members(header, length);
        if self.parts.is_any_lost(&members.all(), &aside(self.call)).await? {
            self.parts.namespace.remove(&[vec![members.end], members.order, members.state].concat(), self.call).await?;
            bail!("a part of the state after {length} tokens was evicted");
        }
        Ok(members)
    }

    /// Creates the slot file for all tokens, with its state but without the attention layers.
    pub async fn load(&self, header: Header, file: File) -> Result<Arc<SlotFile>> {
        let tokens = self.keys.tokens.to_vec();
        let call = aside(self.call);
        let members = match self.files.geometry.has_state {
            true => self.complete(header, tokens.len()).await?,
            false => self.members(header, tokens.len()),
        };
        let cells = match members.order.is_empty() {
            true => (0..tokens.len() as u32).collect(),
            false => to_numbers(&self.parts.get(&members.order, &call).await?.concat()),
        };
        let geometry = self.files.geometry.clone();
        let create = move || SlotFile::create(file, &geometry, tokens, cells, header.state_bytes);
        let file = Arc::new(spawn_blocking(create).await??);
        let target = Arc::clone(&file);
        let part_bytes = self.parts.max_bytes;
        if let Some(first) = header.window_first {
            return self.load_window(target, first, &members).await.map(|()| file);
        }
        let write = move |first: usize, pieces: Vec<Bytes>| {
            (first..).zip(pieces).try_for_each(|(index, piece)| target.write_state((index * part_bytes) as u64, &piece))
        };
        self.parts.get_each(&members.state, &call, write).await.map(|()| file)
    }

    async fn load_window(&self, file: Arc<SlotFile>, first: usize, members: &Members) -> Result<()> {
        const WRONG: &str = "a stored window has the wrong size";
        let call = aside(self.call);
        let step = self.slice_tokens();
        let Range { start, end } = members.sliced.clone();
        let width = self.files.states.window_bytes().context(WRONG)?;
        let length = file.tokens.len();
        let mut head = Bytes::from(self.parts.get(&members.state, &call).await?.concat());
        ensure!(first < length && head.len() == (length - first - (end - start)) * width, WRONG);
        let tail = head.split_off((start - first) * width);
        // The engine continues a window only if it has one more cell, although no token attends to that.
        let is_padded = first > 1
            && !lacks_one_cell(self.behavior, length - first)
            && self.behavior.window.is_some_and(|it| it.is_trimmed || it.size.is_some());
        let window = Arc::new(self.files.states.add_window(&file, first - usize::from(is_padded))?);
        let target = Arc::clone(&file);
        let state = Arc::clone(&window);
        let write = move |index: usize, slices: Vec<Bytes>| {
            ensure!(slices.iter().all(|slice| slice.len() == step * width), WRONG);
            state.write(&target, start + index * step, &slices)
        };
        self.parts.get_each(&members.slices, &call, write).await?;
        // One that is not full, it continues only from a checkpoint.
        let is_full = is_padded && self.behavior.window.and_then(|it| it.size) == Some(length - first);
        let needs_checkpoint = self.behavior.checkpoints == Checkpoints::Visible && !is_full;
        spawn_blocking(move || {
            window.write(&file, first, &[head])?;
            window.write(&file, end, &[tail])?;
            if needs_checkpoint { window.repeat_as_checkpoint(&file) } else { Ok(()) }
        })
        .await?
    }

    /// Returns the keys of the end and of its state.
    pub async fn save(&self, saved: &Arc<ParsedSlot>, source: Source) -> Result<Vec<Bytes>> {
        let length = source.tokens;
        let part_bytes = self.parts.max_bytes;
        let state = source.state(saved);
        if let Ok(stored) = self.parts.get(&[self.keys.end(length)], &aside(self.call)).await
            && let Ok(members) = self.complete(Header::split(&stored[0])?.0, length).await
        {
            return Ok(members.all());
        }
        let is_whole = self.behavior.checkpoints == Checkpoints::Essential;
        let window_first =
            self.behavior.window.map(|it| state.first.max(length.saturating_sub(it.size.unwrap_or(length))));
        let edges = match window_first {
            Some(first) => Some(self.save_window(saved, source, first).await?),
            None => None,
        };
        let state_bytes = if is_whole { saved.file.state_bytes() } else { state.size() };
        let state_bytes = edges.as_ref().map_or(state_bytes, |edges| edges.len() as u64);
        ensure!(state_bytes <= MAX_STATE_BYTES, "the state of the slot exceeds {MAX_STATE_BYTES} bytes");
        // Only an opaque state that grows with the tokens can depend on the order of their cells.
        let ignores_order = edges.is_some() || self.behavior.checkpoints == Checkpoints::Visible;
        let is_sorted = state_bytes > 0 && (ignores_order || saved.file.cells.is_sorted());
        let header = Header { nonce: rand::random(), state_bytes, is_sorted, window_first };
        let members = self.members(header, length);
        let saved = Arc::clone(saved);
        let whole = length / BLOCK_TOKENS;
        let of_order = members.order.len();
        let check = ValueCheck::of_blocks(&self.files.geometry);
        let read = move |index: usize| {
            let file = &saved.file;
            let Some(piece) = index.checked_sub(1) else {
                let rest = check.finite(file.read_blocks(whole * BLOCK_TOKENS..length, BLOCK_TOKENS)?)?;
                return Ok(header.before(&rest.concat()));
            };
            match (piece.checked_sub(of_order).map(|piece| piece * part_bytes), &edges) {
                (None, _) => file.cells.chunks(part_bytes / 4).nth(piece).map(to_bytes).context("no cells"),
                (Some(offset), Some(edges)) => Ok(edges[offset..edges.len().min(offset + part_bytes)].to_vec()),
                (Some(offset), None) if is_whole => file.read_state(offset as u64, part_bytes),
                (Some(offset), None) => source.state(&saved).read_bytes(file, offset as u64, part_bytes),
            }
        };
        let all = members.all();
        let before = &self.keys.blocks[..whole];
        let own = &all[members.slices.len()..];
        self.parts.put_each(before, own, self.call, move |range| range.map(&read).collect()).await?;
        Ok(all)
    }

    /// Puts the slices that no other state has stored, and returns the cells before and after the slices.
    async fn save_window(&self, saved: &Arc<ParsedSlot>, source: Source, first: usize) -> Result<Bytes> {
        let length = source.tokens;
        let step = self.slice_tokens();
        let saved = Arc::clone(saved);
        let members = self.members(Header { window_first: Some(first), ..Header::default() }, length);
        let check = self.files.states.window_check();
        let read = move |tokens: Range<usize>| check.finite(source.state(&saved).read(&saved.file, tokens, step)?);
        let stored = self.parts.which_stored(&members.slices, &aside(self.call)).await?;
        let mut index = 0;
        let runs: Vec<_> = stored.chunk_by(bool::eq).map(|run| (run[0], run.len())).collect();
        for (is_stored, count) in runs {
            let start = members.sliced.start + index * step;
            let read = read.clone();
            if !is_stored {
                let read = move |range: Range<usize>| read(start + range.start * step..start + range.end * step);
                let before = &self.keys.blocks[..start / BLOCK_TOKENS];
                self.parts.put_each(before, &members.slices[index..][..count], self.call, read).await?;
            }
            index += count;
        }
        let Range { start, end } = members.sliced;
        spawn_blocking(move || Ok([read(first..start)?, read(end..length)?].concat().concat().into())).await?
    }
}
