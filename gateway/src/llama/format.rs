//! Reads and writes the slot files of llama-server. All numbers are little-endian, and have 4 bytes unless noted.
//!
//! ```text
//! file      = magic | version | length of the token list | token list | attention? | state?
//! list      = token ids, or: -1 | 1 | number of tokens | token ids | number of media
//! attention = number of streams | for each stream: number of cells, and if that is not 0: cells | head | planes
//! cell      = position | 1 | extension of 0, 8 or 12 bytes | sequence
//! head      = values are transposed | layers | in version 4: rotation of keys | rotation of values
//! plane     = type | bytes per cell (8 bytes) | the bytes of each cell                        keys of each layer, then values
//!           | type | bytes per element | rows | for each row: the element of each cell        transposed values
//! ```
//! Only the attention layers can be cut at any token. Whatever follows them is the [`state`]: sliding windows, recurrent layers and
//! checkpoints.

pub mod spread;
pub mod state;
#[cfg(test)]
mod tests;
pub mod values;

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;

const MAGIC: u32 = 0x6767_7371;
/// The versions whose source was compared with this module.
const VERSIONS: [u32; 3] = [2, 3, 4];
const WRAPPED_LIST: [u32; 2] = [u32::MAX, 1];
/// Models with positions in several dimensions extend their cells. The file does not say by how much.
const EXTENSIONS: [usize; 3] = [0, 8, 12];
const MAX_TOKENS: usize = 1 << 24;
const MAX_STREAMS: u32 = 1024;
const MAX_LAYERS: u32 = 1024;
/// Limit of the bytes of one token in one plane.
const MAX_PLANE_BYTES: u64 = 1 << 20;

/// What all files of one engine have in common.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Geometry {
    version: u32,
    wraps_tokens: bool,
    attention: Option<Attention>,
    pub has_state: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Attention {
    streams: u32,
    extension: usize,
    has_values: bool,
    head: Vec<u8>,
    planes: Vec<Plane>,
}

/// The keys or the values of one layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plane {
    header: Vec<u8>,
    /// The number of the type in ggml.
    pub kind: u32,
    rows: usize,
    width: usize,
}

impl Plane {
    pub fn token_bytes(&self) -> usize {
        self.rows * self.width
    }
}

impl Attention {
    fn token_bytes(&self) -> usize {
        self.planes.iter().map(Plane::token_bytes).sum::<usize>() + self.extension
    }
}

impl Geometry {
    pub fn planes(&self) -> &[Plane] {
        self.attention.as_ref().map_or(&[], |attention| &attention.planes)
    }

    /// Bytes of one token in a block, which consists of the planes and then the extensions of the cells.
    pub fn token_bytes(&self) -> usize {
        self.attention.as_ref().map_or(0, Attention::token_bytes)
    }

    /// Whether all slots take their cells from one pool. `None`: the file does not say.
    pub fn is_unified(&self) -> Option<bool> {
        self.attention.as_ref().map(|attention| attention.streams == 1)
    }

    /// Returns bytes that are equal for engines that can read each other's blocks and states. They are part of stored keys.
    pub fn signature(&self) -> Vec<u8> {
        let mut bytes = to_bytes(&[self.version, self.has_state.into()]);
        if let Some(attention) = &self.attention {
            // A sliding window repeats the number of streams, and the state cannot be rewritten.
            let streams = if self.has_state { attention.streams } else { 0 };
            bytes.extend(to_bytes(&[streams, attention.extension as u32]));
            bytes.extend(&attention.head);
            bytes.extend(attention.planes.iter().flat_map(|plane| &plane.header));
        }
        bytes
    }
}

/// A place in the file with `width` bytes for each cell.
struct Strip {
    offset: u64,
    stride: usize,
    width: usize,
}

/// An open slot file. Its calls block.
pub struct SlotFile {
    file: File,
    pub tokens: Vec<u32>,
    /// The cell of each token. The engine writes cells in the order of its memory.
    pub cells: Vec<u32>,
    strips: Vec<Strip>,
    state: Range<u64>,
}

impl SlotFile {
    /// Learns the geometry from a file with several tokens.
    pub fn examine(file: File) -> Result<(Geometry, Self)> {
        let mut reader = Reader::new(&file)?;
        let (version, wraps_tokens, tokens) = reader.preamble()?;
        let mut variants = EXTENSIONS.into_iter().flat_map(|extension| [(extension, true), (extension, false)]);
        let attention = variants.find_map(|(extension, has_values)| {
            let mut attempt = reader;
            let (attention, positions, _) = attempt.attention(version, tokens.len(), extension, has_values).ok()?;
            invert(&positions).ok().filter(|cells| cells.len() == tokens.len())?;
            reader = attempt;
            Some(attention)
        });
        let geometry = Geometry { version, wraps_tokens, attention, has_state: reader.at < reader.length };
        ensure!(geometry.has_state || geometry.token_bytes() > 0, "the slot file contains no KV cache");
        let file = Self::open(file, &geometry)?;
        Ok((geometry, file))
    }

    /// Opens a file, which must have this geometry.
    pub fn open(file: File, geometry: &Geometry) -> Result<Self> {
        const OTHER: &str = "the slot file has another geometry than the engine's first one";
        let mut reader = Reader::new(&file)?;
        let (version, wraps_tokens, tokens) = reader.preamble()?;
        ensure!((version, wraps_tokens) == (geometry.version, geometry.wraps_tokens), OTHER);
        let mut cells = (0..tokens.len() as u32).collect();
        let mut strips = Vec::new();
        if let Some(expected) = &geometry.attention {
            let (found, positions);
            (found, positions, strips) =
                reader.attention(version, tokens.len(), expected.extension, expected.has_values)?;
            ensure!(found == *expected, OTHER);
            cells = invert(&positions)?;
            ensure!(cells.len() == tokens.len(), "the slot file has {} cells for {} tokens", cells.len(), tokens.len());
        }
        let state = reader.at..reader.length;
        ensure!(state.is_empty() != geometry.has_state, OTHER);
        Ok(Self { file, tokens, cells, strips, state })
    }

    /// Writes everything except the KV cache, which [`Self::write_blocks`] and [`Self::write_state`] add.
    pub fn create(
        file: File,
        geometry: &Geometry,
        tokens: Vec<u32>,
        cells: Vec<u32>,
        state_bytes: u64,
    ) -> Result<Self> {
        let count = tokens.len() as u32;
        ensure!(cells.len() == tokens.len(), "{} cells cannot hold {count} tokens", cells.len());
        let mut writer = Writer { file: &file, at: 0 };
        writer.preamble(geometry, &tokens)?;
        let strips = match &geometry.attention {
            Some(attention) => writer.attention(attention, &invert(&cells)?)?,
            None => Vec::new(),
        };
        let end = writer.at;
        Ok(Self { file, tokens, cells, strips, state: end..end + state_bytes })
    }

    pub fn state_bytes(&self) -> u64 {
        self.state.end - self.state.start
    }

    /// Returns the attention layers of these tokens in blocks of `block_tokens`, of which the last one can be shorter.
    pub fn read_blocks(&self, tokens: Range<usize>, block_tokens: usize) -> Result<Vec<Vec<u8>>> {
        read_cells(&self.file, &self.strips, &self.cells[tokens], block_tokens)
    }

    /// The reverse of [`Self::read_blocks`], for consecutive blocks that begin at this token.
    pub fn write_blocks(&self, first_token: usize, blocks: &[Bytes]) -> Result<()> {
        write_cells(&self.file, &self.strips, self.cells.get(first_token..).unwrap_or_default(), blocks)
    }

    /// Returns the first `tokens` of a block as a block.
    pub fn shorten(&self, block: &[u8], tokens: usize) -> Result<Bytes> {
        let token_bytes: usize = self.strips.iter().map(|strip| strip.width).sum();
        let count = block.len().checked_div(token_bytes).unwrap_or(tokens);
        ensure!(count >= tokens && count * token_bytes == block.len(), "a stored end has the wrong size");
        let mut short = Vec::new();
        let mut before = 0;
        for strip in &self.strips {
            short.extend_from_slice(&block[before * count..][..strip.width * tokens]);
            before += strip.width;
        }
        Ok(short.into())
    }

    /// Returns at most `max_bytes` of the state.
    pub fn read_state(&self, offset: u64, max_bytes: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; self.state_bytes().saturating_sub(offset).min(max_bytes as u64) as usize];
        self.file.read_exact_at(&mut bytes, self.state.start + offset)?;
        Ok(bytes)
    }

    pub fn write_state(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        Ok(self.file.write_all_at(bytes, self.state.start + offset)?)
    }
}

fn read_cells(file: &File, strips: &[Strip], cells: &[u32], block_tokens: usize) -> Result<Vec<Vec<u8>>> {
    let block_bytes = block_tokens * strips.iter().map(|strip| strip.width).sum::<usize>();
    let mut blocks: Vec<_> = cells.chunks(block_tokens).map(|_| Vec::with_capacity(block_bytes)).collect();
    let mut row = Vec::new();
    let runs = runs_of(cells);
    for strip in strips {
        row.resize(cells.len() * strip.width, 0);
        for (offset, bytes) in strip.places(&runs) {
            file.read_exact_at(&mut row[bytes], offset)?;
        }
        for (block, piece) in blocks.iter_mut().zip(row.chunks(block_tokens * strip.width)) {
            block.extend_from_slice(piece);
        }
    }
    Ok(blocks)
}

fn write_cells(file: &File, strips: &[Strip], cells: &[u32], blocks: &[Bytes]) -> Result<()> {
    let token_bytes: usize = strips.iter().map(|strip| strip.width).sum();
    if token_bytes == 0 {
        return Ok(());
    }
    ensure!(blocks.iter().all(|block| block.len() % token_bytes == 0), "a block ends within a token");
    let counts: Vec<_> = blocks.iter().map(|block| block.len() / token_bytes).collect();
    let cells = cells.get(..counts.iter().sum::<usize>());
    let runs = runs_of(cells.context("the blocks have more tokens than the slot file")?);
    let mut row = Vec::new();
    let mut before = 0;
    for strip in strips {
        row.clear();
        for (block, count) in blocks.iter().zip(&counts) {
            row.extend_from_slice(&block[before * count..][..strip.width * count]);
        }
        for (offset, bytes) in strip.places(&runs) {
            file.write_all_at(&row[bytes], offset)?;
        }
        before += strip.width;
    }
    Ok(())
}

impl Strip {
    /// Returns where the bytes of these cells are in the file, and where in a row that has them in the order of the tokens.
    fn places(&self, runs: &[Range<u32>]) -> impl Iterator<Item = (u64, Range<usize>)> {
        let mut end = 0;
        let step = |run: &Range<u32>| if self.stride == self.width { run.len() } else { 1 };
        let pieces = runs.iter().flat_map(move |run| run.clone().step_by(step(run)).map(move |cell| (cell, step(run))));
        pieces.map(move |(cell, count)| {
            let start = end;
            end += count * self.width;
            (self.offset + u64::from(cell) * self.stride as u64, start..end)
        })
    }
}

fn runs_of(cells: &[u32]) -> Vec<Range<u32>> {
    cells.chunk_by(|a, b| a + 1 == *b).map(|run| run[0]..run[0] + run.len() as u32).collect()
}

fn strips_of(plane: &Plane, offset: u64, cells: usize) -> impl Iterator<Item = Strip> + use<> {
    let width = plane.width;
    (0..plane.rows).map(move |row| Strip { offset: offset + (row * cells * width) as u64, stride: width, width })
}

fn strip_of_extensions(width: usize, first_cell: u64) -> Option<Strip> {
    (width > 0).then_some(Strip { offset: first_cell + 8, stride: 12 + width, width })
}

/// Turns the position of each cell into the cell of each position, and the other way round.
fn invert(order: &[u32]) -> Result<Vec<u32>> {
    let mut inverse = vec![u32::MAX; order.len()];
    for (index, value) in order.iter().enumerate() {
        let free = inverse.get_mut(*value as usize).filter(|entry| **entry == u32::MAX);
        *free.context("the cells of the slot file do not have each position once")? = index as u32;
    }
    Ok(inverse)
}

pub fn to_bytes(numbers: &[u32]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}

pub fn to_numbers(bytes: &[u8]) -> Vec<u32> {
    bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect()
}

struct Writer<'a> {
    file: &'a File,
    at: u64,
}

impl Writer<'_> {
    fn append(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write_all_at(bytes, self.at)?;
        self.at += bytes.len() as u64;
        Ok(())
    }

    fn preamble(&mut self, geometry: &Geometry, tokens: &[u32]) -> Result<()> {
        let list = match geometry.wraps_tokens {
            true => [&WRAPPED_LIST[..], &[tokens.len() as u32], tokens, &[0]].concat(),
            false => tokens.to_vec(),
        };
        self.append(&to_bytes(&[&[MAGIC, geometry.version, list.len() as u32], &list[..]].concat()))
    }

    /// Writes attention layers with gaps for the bytes of their cells, and returns where those are.
    fn attention(&mut self, attention: &Attention, positions: &[u32]) -> Result<Vec<Strip>> {
        // The engine moves the cells to the stream and the sequence of the slot that it restores.
        self.append(&to_bytes(&[attention.streams, positions.len() as u32]))?;
        let first_cell = self.at;
        let padding = attention.extension / 4 + 1;
        let mut strips = Vec::new();
        let cell = |position: &u32| [*position, 1].into_iter().chain(std::iter::repeat_n(0, padding));
        self.append(&to_bytes(&positions.iter().flat_map(cell).collect::<Vec<_>>()))?;
        self.append(&attention.head)?;
        for plane in &attention.planes {
            self.append(&plane.header)?;
            strips.extend(strips_of(plane, self.at, positions.len()));
            self.at += (plane.token_bytes() * positions.len()) as u64;
        }
        strips.extend(strip_of_extensions(attention.extension, first_cell));
        self.append(&vec![0; 4 * (attention.streams as usize - 1)])?;
        Ok(strips)
    }
}

/// Reads the fields of a file, and never beyond its end.
#[derive(Clone, Copy)]
struct Reader<'a> {
    file: &'a File,
    at: u64,
    length: u64,
}

impl<'a> Reader<'a> {
    fn new(file: &'a File) -> Result<Self> {
        Ok(Self { file, at: 0, length: file.metadata()?.len() })
    }

    /// Returns the offset of the skipped bytes.
    fn skip(&mut self, bytes: usize) -> Result<u64> {
        let start = self.at;
        let end = self.at + bytes as u64;
        ensure!(end <= self.length, "the slot file has {} bytes, and needs at least {end}", self.length);
        self.at = end;
        Ok(start)
    }

    fn numbers(&mut self, count: usize) -> Result<Vec<u32>> {
        let offset = self.skip(4 * count)?;
        let mut bytes = vec![0; 4 * count];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(to_numbers(&bytes))
    }

    fn number(&mut self) -> Result<u32> {
        Ok(self.numbers(1)?[0])
    }

    /// Returns the version, whether the token list is wrapped, and the token ids.
    fn preamble(&mut self) -> Result<(u32, bool, Vec<u32>)> {
        ensure!(self.number()? == MAGIC, "the engine has written something else than a slot file");
        let version = self.number()?;
        ensure!(
            VERSIONS.contains(&version),
            "the engine writes slot files of version {version}, and this gateway knows {VERSIONS:?}: update KVKeep"
        );
        let length = self.number()? as usize;
        ensure!(length <= MAX_TOKENS, "the slot file has {length} tokens, and the limit is {MAX_TOKENS}");
        let list = self.numbers(length)?;
        let (is_wrapped, tokens) = match list.strip_prefix(&WRAPPED_LIST) {
            Some([count, tokens @ .., 0]) if *count as usize == tokens.len() => (true, tokens),
            _ => (false, &list[..]),
        };
        let is_text = tokens.iter().all(|token| i32::try_from(*token).is_ok());
        ensure!(is_text && !tokens.is_empty(), "the slot file is empty, or contains more than text");
        Ok((version, is_wrapped, tokens.to_vec()))
    }

    /// Reads attention layers with at most one cell for each token. Also returns the position of each cell, and where their bytes are.
    fn attention(
        &mut self,
        version: u32,
        tokens: usize,
        extension: usize,
        has_values: bool,
    ) -> Result<(Attention, Vec<u32>, Vec<Strip>)> {
        let streams = self.number()?;
        ensure!(streams <= MAX_STREAMS, "the slot file has {streams} streams, and the limit is {MAX_STREAMS}");
        let mut found = None;
        for _ in 0..streams {
            let count = self.number()? as usize;
            if count == 0 {
                continue;
            }
            ensure!(count <= tokens && found.is_none(), "the slot file has {count} cells for {tokens} tokens");
            let first_cell = self.at;
            let fields = 3 + extension / 4;
            let table = self.numbers(count * fields)?;
            ensure!(table.chunks(fields).all(|cell| cell[1] == 1), "a cell of the slot file has not one sequence");
            let positions = table.into_iter().step_by(fields).collect();
            let head = self.numbers(if version >= 4 { 4 } else { 2 })?;
            let transposed = head[0];
            let layers = head[1];
            ensure!(transposed <= 1 && layers <= MAX_LAYERS, "the head of the slot file's layers is not valid");
            let mut planes = Vec::new();
            let mut strips = Vec::new();
            for index in 0..layers * (1 + u32::from(has_values)) {
                let plane = self.plane(index >= layers && transposed == 1)?;
                strips.extend(strips_of(&plane, self.skip(plane.token_bytes() * count)?, count));
                planes.push(plane);
            }
            strips.extend(strip_of_extensions(extension, first_cell));
            found =
                Some((Attention { streams, extension, has_values, head: to_bytes(&head), planes }, positions, strips));
        }
        found.context("the slot file has no cells")
    }

    fn plane(&mut self, is_transposed: bool) -> Result<Plane> {
        let header = self.numbers(3)?;
        let kind = header[0];
        let width = u64::from(header[1]);
        let last = u64::from(header[2]);
        let (rows, width) = if is_transposed { (last, width) } else { (1, width | last << 32) };
        let bytes = rows * width;
        ensure!(
            (1..=MAX_PLANE_BYTES).contains(&bytes),
            "a layer has {bytes} bytes per token, not 1 to {MAX_PLANE_BYTES}"
        );
        Ok(Plane { header: to_bytes(&header), kind, rows: rows as usize, width: width as usize })
    }
}
