//! Summarizes the values in a slot file, so that two engines can be compared.
//!
//! Engines with the same model can round differently, which rules out comparing hashes of their KV cache. This module
//! decodes ggml's types into numbers for a [`Sketch`], a short summary that is compared with a tolerance.

use anyhow::Result;
use half::{bf16, f16};
use kvkeep_client::identity::Sketch;

use super::format::spread::{Caches, Excerpt};
use super::format::values::ValueCheck;
use super::format::{Geometry, SlotFile};

/// Bytes of a state that enter the sketch of a model without attention layers.
const MAX_STATE_BYTES: usize = 16 << 20;

/// The types that llama-server offers for its KV cache: the number in ggml, the name, and the bytes of a value or of 32 quantized ones.
const TYPES: [(u32, &str, usize); 9] = [
    (0, "f32", 4),
    (1, "f16", 2),
    (2, "q4_0", 18),
    (3, "q4_1", 20),
    (6, "q5_0", 22),
    (7, "q5_1", 24),
    (8, "q8_0", 34),
    (20, "iq4_nl", 18),
    (30, "bf16", 2),
];

/// Returns the name of a type and the bytes of its unit.
pub fn type_of(kind: u32) -> Result<(&'static str, usize)> {
    let known = TYPES.iter().find(|(number, ..)| *number == kind).map(|(_, name, bytes)| (*name, *bytes));
    known.ok_or_else(|| anyhow::anyhow!("the KV cache has the unknown type {kind}: use f16 or q8_0, or update KVKeep"))
}

fn values_of(kind: u32, bytes: &[u8]) -> Result<Vec<f32>> {
    let (name, unit_bytes) = type_of(kind)?;
    let mut values = Vec::new();
    for unit in bytes.chunks_exact(unit_bytes) {
        let first = f16::from_le_bytes([unit[0], unit[1]]).to_f32();
        match name {
            "f32" => values.push(f32::from_le_bytes([unit[0], unit[1], unit[2], unit[3]])),
            "f16" => values.push(first),
            "bf16" => values.push(bf16::from_le_bytes([unit[0], unit[1]]).to_f32()),
            "q8_0" => values.extend(unit[2..].iter().map(|level| first * f32::from(level.cast_signed()))),
            // Rounding moves a value of 4 or 5 bits too far for a comparison, so only their scale counts.
            _ => values.push(first.abs()),
        }
    }
    Ok(values)
}

fn planes_of((planes, tokens, block): Excerpt<'_>) -> Result<Vec<Vec<f32>>> {
    let mut values = Vec::new();
    let mut rest = &block[..];
    for plane in planes {
        let bytes;
        (bytes, rest) = rest.split_at(plane.token_bytes() * tokens);
        values.push(values_of(plane.kind, bytes)?);
    }
    Ok(values)
}

/// Sketches the tokens from this position on, including their window layers.
pub fn sketch_from(caches: &Caches, position: usize) -> Result<Sketch> {
    let planes = caches.read_from(position as u32)?.into_iter().map(planes_of).collect::<Result<Vec<_>>>()?;
    Ok(Sketch::of(&planes.concat()))
}

pub fn sketch_of(file: &SlotFile, geometry: &Geometry) -> Result<Sketch> {
    let count = file.tokens.len();
    // As the reference of a namespace, a spoiled probe would lock out every sound engine.
    let block = ValueCheck::of_blocks(geometry).finite(file.read_blocks(0..count, count)?)?.concat();
    let mut planes = planes_of((geometry.planes(), count, block))?;
    if planes.is_empty() {
        // A recurrent state consists of `f32` values, and of small integers that are almost 0 if they are read as such.
        planes.push(values_of(0, &file.read_state(0, MAX_STATE_BYTES)?)?);
    }
    Ok(Sketch::of(&planes))
}
