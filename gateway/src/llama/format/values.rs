//! Keeps NaN and infinity out of the store, so that a restart still cures a passing fault of the engine.

use anyhow::{Result, ensure};
use kvkeep_client::ValueLayout;

use super::{Attention, Geometry};

/// The floating-point types, by their numbers in ggml.
const TYPES: [(u32, &str); 3] = [(0, "float32"), (1, "float16"), (30, "bfloat16")];

/// Checks blocks of the attention layers, or slices of a window. Quantized planes pass.
#[derive(Clone)]
pub struct ValueCheck(pub(super) Option<Attention>);

impl ValueCheck {
    pub fn of_blocks(geometry: &Geometry) -> Self {
        Self(geometry.attention.clone())
    }

    /// Returns the blocks if all their values are finite.
    pub fn finite(&self, blocks: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>> {
        let Some(attention) = &self.0 else { return Ok(blocks) };
        for block in &blocks {
            let tokens = block.len().checked_div(attention.token_bytes()).unwrap_or(0);
            let mut end = 0;
            let runs = attention.planes.iter().filter_map(|plane| {
                let length = (tokens * plane.token_bytes()) as u32;
                end += length;
                let (_, dtype) = TYPES.iter().find(|(kind, _)| *kind == plane.kind)?;
                Some((end - length, length, *dtype))
            });
            ensure!(
                ValueLayout::new(runs)?.check(block, None).is_ok(),
                "the engine has computed a KV cache with NaN or infinity, so its answers are probably wrong: restart it"
            );
        }
        Ok(blocks)
    }
}
