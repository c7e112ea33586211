//! Parses the *state* in a slot file: the sliding windows, recurrent layers and checkpoints that follow the attention
//! layers. Unlike those layers, a state cannot be cut at an arbitrary token, so it is stored separately.
//!
//! ```text
//! state       = (window | opaque bytes) | checkpoints?
//! window      = attention, with cells only for the last positions
//! checkpoints = "SCKP" | 1 | count | for each: tokens (8 bytes) | oldest position | newest position | three buffers
//! buffer      = length (8 bytes) | bytes. The first has a magic, a sequence and a state, and the others belong to a draft model
//! ```

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;

use super::values::ValueCheck;
use super::{Attention, Geometry, Reader, SlotFile, Strip, Writer, invert, read_cells, to_bytes, write_cells};

const CHECKPOINTS: [u32; 2] = [0x504b_4353, 1];
const STATE_MAGIC: u32 = 0xaf14_3cd8;
const MAX_CHECKPOINTS: u32 = 4096;
const BUFFER_BYTES: usize = 1 << 20;

/// What the states of one engine have in common.
#[derive(Clone)]
pub struct StateLayout {
    version: u32,
    /// `Some`: the state is a sliding window and nothing else.
    window: Option<Attention>,
    /// The size of the first state, which is that of all in a recurrent model.
    usual_bytes: u64,
}

/// The state after some tokens.
pub struct State {
    pub tokens: usize,
    pub bytes: Range<u64>,
    /// The first position of a window.
    pub first: usize,
    cells: Vec<u32>,
    strips: Vec<Strip>,
}

/// An earlier state to which the engine can return, as the engine describes it.
#[derive(Clone, Copy)]
pub struct Checkpoint {
    pub tokens: usize,
    pub oldest: usize,
    pub newest: usize,
    /// The engine resumes a window one token early, so a checkpoint that it makes at that point lacks a cell.
    pub is_incomplete: bool,
}

impl Checkpoint {
    /// Whether it begins early enough for the window of this size before `position`.
    pub fn reaches_back(&self, position: usize, size: usize) -> bool {
        self.oldest == 0 || self.oldest + size < position
    }
}

/// A slot file with its states.
pub struct ParsedSlot {
    pub file: SlotFile,
    pub last: State,
    pub checkpoints: Vec<(Checkpoint, State)>,
}

impl StateLayout {
    pub fn of(file: &SlotFile, geometry: &Geometry) -> Result<Self> {
        let mut reader = file.reader_at(file.state.start)?;
        let end = reader.find_checkpoints(0)?;
        let extension = geometry.attention.as_ref().map(|attention| attention.extension);
        let window =
            extension.and_then(|bytes| reader.attention(geometry.version, file.tokens.len(), bytes, true).ok());
        let window = window.map(|(window, ..)| window).filter(|window| reader.at == end && !window.planes.is_empty());
        Ok(Self { version: geometry.version, window, usual_bytes: end - file.state.start })
    }

    /// Bytes of one token of the window, if the state is one.
    pub fn window_bytes(&self) -> Option<usize> {
        self.window.as_ref().map(Attention::token_bytes)
    }

    pub fn window_check(&self) -> ValueCheck {
        ValueCheck(self.window.clone())
    }

    /// Whether every build with this version leaves out the cells before the window when it saves.
    pub fn is_always_trimmed(&self) -> bool {
        self.version >= 4
    }

    pub fn parse(&self, file: SlotFile) -> Result<ParsedSlot> {
        let end = match self.window {
            Some(_) => file.state.end,
            None => file.reader_at(file.state.start)?.find_checkpoints(self.usual_bytes)?,
        };
        let last = self.state(&file, file.tokens.len(), file.state.start..end)?;
        let mut checkpoints = Vec::new();
        for (mut checkpoint, bytes) in file.reader_at(last.bytes.end)?.checkpoints()? {
            let state = self.state(&file, checkpoint.tokens, bytes)?;
            checkpoint.is_incomplete =
                state.first > 0 && state.first == checkpoint.oldest && state.cells.len() < last.cells.len();
            checkpoints.push((checkpoint, state));
        }
        Ok(ParsedSlot { file, last, checkpoints })
    }

    fn state(&self, file: &SlotFile, tokens: usize, bytes: Range<u64>) -> Result<State> {
        let Some(window) = &self.window else {
            return Ok(State { tokens, bytes, first: 0, cells: Vec::new(), strips: Vec::new() });
        };
        let mut reader = file.reader_at(bytes.start)?;
        let (found, positions, strips) = reader.attention(self.version, tokens, window.extension, true)?;
        ensure!(found == *window, "the window of the slot file has another geometry than the engine's first one");
        let first = tokens - positions.len();
        let cells = invert(&positions.iter().map(|position| position.wrapping_sub(first as u32)).collect::<Vec<_>>())?;
        Ok(State { tokens, bytes: bytes.start..reader.at, first, cells, strips })
    }

    /// Lays out a window from position `first` on in a new file. Cells that [`State::write`] does not fill are zero.
    pub fn add_window(&self, file: &SlotFile, first: usize) -> Result<State> {
        let tokens = file.tokens.len();
        let positions: Vec<_> = (first as u32..tokens as u32).collect();
        let mut writer = Writer { file: &file.file, at: file.state.start };
        let strips = writer.attention(self.window.as_ref().context("the model has no window")?, &positions)?;
        let cells = (0..positions.len() as u32).collect();
        Ok(State { tokens, bytes: file.state.start..writer.at, first, cells, strips })
    }

    /// Writes a file of `length` tokens with cells only for the first and the last, copied from the last tokens of `sample`.
    /// `variant` selects the content of the window's first cell.
    pub fn write_sparse(
        &self,
        file: &File,
        geometry: &Geometry,
        sample: &ParsedSlot,
        length: usize,
        variant: usize,
    ) -> Result<()> {
        let count = sample.last.tokens;
        ensure!(count >= 3, "the slot file has {count} tokens, and the trial needs 3");
        let full = sample.file.read_blocks(count - 2..count, 1)?;
        let mut window = sample.last.read(&sample.file, count - 3..count, 1)?;
        window.remove(variant);
        let mut writer = Writer { file, at: 0 };
        writer.preamble(geometry, &vec![sample.file.tokens[0]; length])?;
        for (attention, cells) in geometry.attention.iter().chain(&self.window).zip([full, window]) {
            let strips = writer.attention(attention, &[0, length as u32 - 1])?;
            write_cells(file, &strips, &[0, 1], &cells.into_iter().map(Bytes::from).collect::<Vec<_>>())?;
        }
        Ok(())
    }

    /// Returns whether the window of such a file still has its first cell, and the KV cache of the last token.
    pub fn read_sparse(&self, file: &File, geometry: &Geometry) -> Result<(bool, Vec<u8>)> {
        let mut reader = Reader::new(file)?;
        let tokens = reader.preamble()?.2.len();
        let mut has_first = false;
        let mut last = Vec::new();
        for attention in geometry.attention.iter().chain(&self.window) {
            let (_, positions, strips) =
                reader.attention(self.version, tokens, attention.extension, attention.has_values)?;
            let cell = positions.iter().position(|position| *position as usize == tokens - 1);
            last.extend(read_cells(file, &strips, &[cell.context("the last token has no cell")? as u32], 1)?.concat());
            has_first = positions.contains(&0);
        }
        Ok((has_first, last))
    }
}

impl State {
    pub fn size(&self) -> u64 {
        self.bytes.end - self.bytes.start
    }

    /// Returns at most `max_bytes` of the state as the engine wrote it.
    pub fn read_bytes(&self, file: &SlotFile, offset: u64, max_bytes: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; self.size().saturating_sub(offset).min(max_bytes as u64) as usize];
        file.file.read_exact_at(&mut bytes, self.bytes.start + offset)?;
        Ok(bytes)
    }

    fn cells_of(&self, tokens: Range<usize>) -> Result<&[u32]> {
        let cells = tokens.start.checked_sub(self.first).and_then(|start| self.cells.get(start..start + tokens.len()));
        cells.with_context(|| format!("the window lacks the positions {tokens:?}"))
    }

    /// As [`SlotFile::read_blocks`], for a window.
    pub fn read(&self, file: &SlotFile, tokens: Range<usize>, block_tokens: usize) -> Result<Vec<Vec<u8>>> {
        read_cells(&file.file, &self.strips, self.cells_of(tokens)?, block_tokens)
    }

    /// As [`SlotFile::write_blocks`], for a window.
    pub fn write(&self, file: &SlotFile, first_token: usize, blocks: &[Bytes]) -> Result<()> {
        write_cells(&file.file, &self.strips, self.cells_of(first_token..self.tokens)?, blocks)
    }

    /// Appends a copy of this window as a checkpoint, from which the engine resumes any prompt that has all of its tokens.
    pub fn repeat_as_checkpoint(&self, file: &SlotFile) -> Result<()> {
        Writer { file: &file.file, at: self.bytes.end }.checkpoint(self.bytes.start, self.tokens as u32)
    }
}

impl Writer<'_> {
    /// Repeats what was written from `start` on as the only checkpoint.
    pub(super) fn checkpoint(&mut self, start: u64, tokens: u32) -> Result<()> {
        let end = self.at;
        self.append(&to_bytes(&[&CHECKPOINTS[..], &[1, tokens, 0, 0, tokens]].concat()))?;
        self.append(&(end - start + 8).to_le_bytes())?;
        self.append(&to_bytes(&[STATE_MAGIC, 0]))?;
        self.copy(self.file, start..end)?;
        self.append(&[0; 16])
    }

    pub(super) fn copy(&mut self, source: &File, bytes: Range<u64>) -> Result<()> {
        for offset in bytes.clone().step_by(BUFFER_BYTES) {
            let mut piece = vec![0; BUFFER_BYTES.min((bytes.end - offset) as usize)];
            source.read_exact_at(&mut piece, offset)?;
            self.append(&piece)?;
        }
        Ok(())
    }
}

impl SlotFile {
    fn reader_at(&self, at: u64) -> Result<Reader<'_>> {
        Ok(Reader { at, ..Reader::new(&self.file)? })
    }
}

impl Reader<'_> {
    pub(super) fn buffer(&mut self) -> Result<Range<u64>> {
        let bytes = u64::from(self.number()?) | u64::from(self.number()?) << 32;
        Ok(self.skip(bytes.min(self.length) as usize)?..self.at)
    }

    /// Reads the rest of the file as checkpoints, each with the place of its state.
    pub(super) fn checkpoints(mut self) -> Result<Vec<(Checkpoint, Range<u64>)>> {
        const UNKNOWN: &str = "the checkpoints of the slot file have an unknown format: update KVKeep";
        let mut found = Vec::new();
        if self.at != self.length {
            ensure!(self.numbers(2)? == CHECKPOINTS, UNKNOWN);
            for _ in 0..self.number()?.min(MAX_CHECKPOINTS) {
                let fields = self.numbers(4)?;
                let [tokens, oldest, newest] = [0, 2, 3].map(|index| fields[index] as usize);
                let [state, ..] = [self.buffer()?, self.buffer()?, self.buffer()?];
                ensure!(state.start + 8 <= state.end, UNKNOWN);
                found.push((Checkpoint { tokens, oldest, newest, is_incomplete: false }, state.start + 8..state.end));
            }
        }
        ensure!(self.at == self.length, UNKNOWN);
        Ok(found)
    }

    /// Returns where an opaque state ends, which the file does not say.
    fn find_checkpoints(self, likely_bytes: u64) -> Result<u64> {
        let is_end = |at: &u64| Self { at: *at, ..self }.checkpoints().is_ok();
        if let Some(end) = Some(self.at + likely_bytes).filter(is_end) {
            return Ok(end);
        }
        let magic = to_bytes(&CHECKPOINTS);
        for start in (self.at..self.length).step_by(BUFFER_BYTES) {
            let mut bytes = vec![0; (BUFFER_BYTES + magic.len()).min((self.length - start) as usize)];
            self.file.read_exact_at(&mut bytes, start)?;
            let matches = (start..).zip(bytes.windows(magic.len())).filter(|(_, bytes)| *bytes == magic);
            if let Some(end) = matches.map(|(at, _)| at).find(is_end) {
                return Ok(end);
            }
        }
        Ok(self.length)
    }
}
