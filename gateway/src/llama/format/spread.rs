//! Spreads the cells of a short prompt over the positions of a long one, so that the engine can continue at a late position.
//!
//! ```text
//! caches    = attention? | window? | recurrent? | checkpoints?
//! recurrent = 1 | position | 0 | 0 | layers | for each tensor: type | bytes (8 bytes) | the bytes
//! ```

use std::fs::File;
use std::ops::Range;

use anyhow::{Context as _, Result, ensure};

use super::{Attention, Geometry, Plane, Reader, Strip, Writer, read_cells, to_bytes, write_cells};

/// The planes of an attention cache, a number of tokens, and their block.
pub type Excerpt<'a> = (&'a [Plane], usize, Vec<u8>);

/// All caches of a slot file, whose positions may have gaps. Its calls block.
pub struct Caches {
    file: File,
    pub geometry: Geometry,
    pub tokens: Vec<u32>,
    /// The attention caches, with the position of each of their cells.
    attention: Vec<(Attention, Vec<u32>, Vec<Strip>)>,
    /// What follows the position of a recurrent state.
    recurrent: Option<Range<u64>>,
    has_checkpoints: bool,
}

impl Caches {
    /// Fails if the file contains another kind of cache, such as a compressed one, which may not tolerate gaps.
    pub fn open(file: File, geometry: Geometry) -> Result<Self> {
        let mut reader = Reader::new(&file)?;
        let (version, _, tokens) = reader.preamble()?;
        let mut attention = Vec::new();
        if let Some(Attention { extension, has_values, .. }) = geometry.attention {
            attention.push(reader.attention(version, tokens.len(), extension, has_values)?);
            let mut attempt = reader;
            if has_values && let Ok(window) = attempt.attention(version, tokens.len(), extension, true) {
                attention.push(window);
                reader = attempt;
            }
        }
        let recurrent = reader.checkpoints().is_err().then(|| reader.recurrent(tokens.len())).transpose()?;
        let has_checkpoints = reader.at < reader.length;
        Ok(Self { file, geometry, tokens, attention, recurrent, has_checkpoints })
    }

    /// The most cells that one attention cache has. Without any, the model has no positions.
    pub fn cells(&self) -> usize {
        self.attention.iter().map(|(_, positions, _)| positions.len()).max().unwrap_or(0)
    }

    /// Without a checkpoint, some builds continue no prompt that is shorter than the window.
    pub fn may_need_full_window(&self) -> bool {
        self.attention.len() > 1 && !self.has_checkpoints
    }

    /// Writes a slot file for a longer prompt.
    pub fn write_spread(&self, file: &File, tokens: &[u32]) -> Result<()> {
        let short = self.tokens.len();
        let long = tokens.len();
        ensure!((3..=long / 2).contains(&short), "{short} tokens of a slot file cannot be spread over {long}");
        let mut writer = Writer { file, at: 0 };
        let count = tokens.len() as u32;
        let spread = spread(self.tokens.len() as u32, count);
        let mut starts = Vec::new();
        writer.preamble(&self.geometry, tokens)?;
        for (attention, positions, strips) in &self.attention {
            let cells = cells_from(0, positions);
            let first = spread.len() - cells.len();
            // The engine computes the whole prompt unless each cache reaches back beyond its window.
            let positions = [&[0], &spread[first + 1..]].concat();
            let block = read_cells(&self.file, strips, &cells, cells.len())?.concat();
            starts.push(writer.at);
            let strips = writer.attention(attention, &positions)?;
            write_cells(file, &strips, &cells_from(0, &positions), &[block.into()])?;
        }
        if let Some(bytes) = &self.recurrent {
            writer.append(&to_bytes(&[1, count - 1]))?;
            writer.copy(&self.file, bytes.clone())?;
        }
        match starts.get(1) {
            Some(window) if self.has_checkpoints => writer.checkpoint(*window, count),
            _ => Ok(()),
        }
    }

    /// Returns the cells of each attention cache from this position on.
    pub fn read_from(&self, position: u32) -> Result<Vec<Excerpt<'_>>> {
        let mut blocks = Vec::new();
        for (attention, positions, strips) in &self.attention {
            let cells = Some(cells_from(position, positions)).filter(|cells| !cells.is_empty());
            let cells = cells.with_context(|| format!("the slot file ends before position {position}"))?;
            let block = read_cells(&self.file, strips, &cells, cells.len())?.concat();
            blocks.push((&attention.planes[..], cells.len(), block));
        }
        Ok(blocks)
    }
}

impl Reader<'_> {
    fn recurrent(&mut self, tokens: usize) -> Result<Range<u64>> {
        const UNKNOWN: &str = "the slot file contains an unknown kind of cache";
        let start = self.at + 8;
        ensure!(self.numbers(5)?.starts_with(&[1, tokens as u32 - 1, 0, 0]), UNKNOWN);
        while self.checkpoints().is_err() {
            ensure!(self.number()? == 0, UNKNOWN);
            self.buffer().context(UNKNOWN)?;
        }
        Ok(start..self.at)
    }
}

/// Returns the cells from a position on, in the order of their positions.
fn cells_from(first: u32, positions: &[u32]) -> Vec<u32> {
    let mut cells: Vec<_> = (0..positions.len() as u32).filter(|cell| positions[*cell as usize] >= first).collect();
    cells.sort_by_key(|cell| positions[*cell as usize]);
    cells
}

/// Returns a position below `tokens` for each cell. Their distances from the end grow geometrically, so that some of them lie between any
/// two usual sizes of a window. Only integers are used, since stored sketches depend on the result.
fn spread(cells: u32, tokens: u32) -> Vec<u32> {
    let mut positions = vec![0; cells as usize];
    let mut distance = 0;
    let steps = cells - 1;
    for step in 0..steps {
        let exponent = step * tokens.ilog2();
        distance = (((steps + exponent % (steps - 1)) << (exponent / (steps - 1))) / steps).max(distance + 1);
        positions[(steps - step) as usize] = tokens - distance;
    }
    positions
}

#[cfg(test)]
mod tests {
    use kvkeep_client::identity::Probe;

    use super::*;

    #[test]
    fn the_cells_keep_their_order_and_span_a_probe_of_any_length() {
        for length in (0..=1 << 20).step_by(32).filter_map(|context| Probe::late_lengths(context).pop()) {
            let tokens = length as u32 - 16;
            let positions = spread(32, tokens);
            assert!(positions.is_sorted_by(|a, b| a < b), "{positions:?}");
            assert_eq!([positions[0], positions[31]], [0, tokens - 1]);
        }
    }
}
