//! A few sums of the probe's KV cache with fixed random signs. Unlike digests, the sketches of similar values are similar: their distance
//! estimates that of the values.

use anyhow::Result;
use half::{bf16, f16};

use super::format::{Geometry, SlotFile};

/// Layers are compared in at most this many groups, so that a sketch fits into a note.
const MAX_BANDS: usize = 12;
const SUMS: usize = 16;
const BAND_BYTES: usize = 4 + 2 * SUMS;
/// Larger values count as this one, so that a norm fits into an `f32`.
const LARGEST: f32 = 1e30;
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

#[derive(Clone, Copy, Default)]
struct Band {
    norm: f64,
    sums: [f64; SUMS],
}

impl Band {
    fn of(values: impl Iterator<Item = f32>) -> Self {
        let mut band = Self::default();
        // The signs are part of the stored format, so they cannot come from a library's generator.
        let mut random = 1u64;
        for (index, value) in values.enumerate() {
            let value = f64::from(if value.is_nan() { 0.0 } else { value.clamp(-LARGEST, LARGEST) });
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            band.sums[index % SUMS] += if random >> 63 == 0 { value } else { -value };
            band.norm += value * value;
        }
        Self { norm: band.norm.sqrt().max(f64::from(f32::MIN_POSITIVE)), ..band }
    }
}

pub struct Sketch(Vec<Band>);

impl Sketch {
    pub fn of(file: &SlotFile, geometry: &Geometry) -> Result<Self> {
        let count = file.tokens.len();
        let block = file.read_blocks(0..count, count)?.concat();
        let (mut planes, mut rest) = (Vec::new(), &block[..]);
        for plane in geometry.planes() {
            let bytes;
            (bytes, rest) = rest.split_at(plane.token_bytes() * count);
            planes.push(values_of(plane.kind, bytes)?);
        }
        if planes.is_empty() {
            // A recurrent state consists of `f32` values, and of small integers that are almost 0 if they are read as such.
            planes.push(values_of(0, &file.read_state(0, MAX_STATE_BYTES)?)?);
        }
        Ok(Self::of_planes(&planes))
    }

    fn of_planes(planes: &[Vec<f32>]) -> Self {
        let bands = planes.chunks(planes.len().div_ceil(MAX_BANDS));
        Self(bands.map(|planes| Band::of(planes.iter().flatten().copied())).collect())
    }

    /// Returns the norm of each band as `f32` and its sums divided by the norm as `f16`, in hexadecimal digits.
    pub fn encode(&self) -> String {
        let mut bytes = Vec::new();
        for band in &self.0 {
            bytes.extend((band.norm as f32).to_le_bytes());
            bytes.extend(band.sums.iter().flat_map(|sum| f16::from_f64(sum / band.norm).to_le_bytes()));
        }
        hex::encode(bytes)
    }

    /// Estimates the relative difference (L2) to an encoded sketch, in the band that differs most.
    pub fn distance(&self, encoded: &str) -> f64 {
        let bytes = hex::decode(encoded).unwrap_or_default();
        if bytes.len() != self.0.len() * BAND_BYTES {
            return f64::INFINITY;
        }
        let distance = |(band, stored): (&Band, &[u8; BAND_BYTES])| {
            let norm = f64::from(f32::from_le_bytes([stored[0], stored[1], stored[2], stored[3]]));
            let sums = stored[4..].as_chunks().0.iter().map(|sum| f16::from_le_bytes(*sum).to_f64() * norm);
            let squares: f64 = band.sums.iter().zip(sums).map(|(own, other)| (own - other).powi(2)).sum();
            if squares.is_finite() { squares.sqrt() / band.norm.max(norm) } else { f64::INFINITY }
        };
        self.0.iter().zip(bytes.as_chunks().0).map(distance).fold(0.0, f64::max)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    #[test]
    fn the_distance_estimates_the_change_of_the_layers_that_differ_most() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut noise = || (0..2048).map(|_| rng.random_range(-1.0..1.0)).collect::<Vec<f32>>();
        let mut planes: Vec<_> = (0..120).map(|_| noise()).collect();
        let stored = Sketch::of_planes(&planes).encode();
        assert!(stored.len() <= 960, "a note has at most 960 bytes");
        assert!(Sketch::of_planes(&planes).distance(&stored) < 0.001);
        for plane in &mut planes[50..60] {
            plane.iter_mut().zip(noise()).for_each(|(value, noise)| *value += 0.1 * noise);
        }
        let changed = Sketch::of_planes(&planes);
        assert!((0.05..0.15).contains(&changed.distance(&stored)), "{}", changed.distance(&stored));
        assert_eq!(changed.distance("no sketch"), f64::INFINITY);
        assert_eq!(changed.distance(&"f".repeat(stored.len())), f64::INFINITY);
    }
}
