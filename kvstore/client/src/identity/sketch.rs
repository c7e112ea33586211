//! A few sums of the values of a KV cache with fixed random signs. Unlike digests, the sketches of similar values are similar: their
//! distance estimates that of the values.

use half::f16;

/// Sums per band. They estimate a difference to within about a third.
const SUMS: usize = 16;
const NORM_BYTES: usize = 4;
const BAND_BYTES: usize = NORM_BYTES + 2 * SUMS;
/// The bands that fit into a note in either encoding.
const MAX_BANDS: usize = 12;
/// Larger values count as this one, so that a norm fits into an `f32`.
const LARGEST: f32 = 1e30;
/// The digits of RFC 1924.
const BASE_85: &[u8; 85] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz!#$%&()*+-;<=>?@^_`{|}~";

/// How a note holds the norm of each band as `f32`, and its sums divided by the norm as `f16`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SketchEncoding {
    /// Band after band, in hexadecimal digits.
    Hex,
    /// All norms and then all sums, in base 85. A note has space for 21 bands.
    Base85,
}

/// A group of layers.
#[derive(Clone, Copy, Debug, Default)]
struct SketchBand {
    norm: f64,
    sums: [f64; SUMS],
}

impl SketchBand {
    fn of(values: &[f32], mut is_positive: impl FnMut(usize) -> bool) -> Self {
        let mut band = Self::default();
        for (index, value) in values.iter().enumerate() {
            let value = f64::from(if value.is_nan() { 0.0 } else { value.clamp(-LARGEST, LARGEST) });
            band.sums[index % SUMS] += if is_positive(index) { value } else { -value };
            band.norm += value * value;
        }
        Self { norm: band.norm.sqrt(), ..band }
    }

    fn scale(&self) -> f64 {
        self.norm.max(f64::from(f32::MIN_POSITIVE))
    }

    fn distance(&self, other: &Self) -> f64 {
        let squares: f64 = self.sums.iter().zip(other.sums).map(|(own, other)| (own - other).powi(2)).sum();
        if squares.is_finite() { squares.sqrt() / self.scale().max(other.norm) } else { f64::INFINITY }
    }
}

/// Stands for many values in a comparison, and fits into a note.
#[derive(Clone, Debug)]
pub struct Sketch(Vec<SketchBand>);

impl Sketch {
    /// Sketches values in pieces, ideally the keys or the values of one layer in each.
    pub fn of(layers: &[Vec<f32>]) -> Self {
        let band = |layers: &[Vec<f32>]| {
            // The signs are part of the stored format, so they cannot come from a library's generator.
            let mut random = 1u64;
            SketchBand::of(&layers.concat(), |_| {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                random >> 63 == 0
            })
        };
        Self(layers.chunks(layers.len().div_ceil(MAX_BANDS).max(1)).map(band).collect())
    }

    /// As [`Self::of`], with the caller's bands and signs: a random bit for each value of the longest band, highest bit first.
    pub fn with_signs(bands: &[Vec<f32>], signs: &[u8]) -> Self {
        let is_positive = |index: usize| signs.get(index / 8).is_some_and(|bits| bits & (0x80 >> (index % 8)) != 0);
        Self(bands.iter().map(|values| SketchBand::of(values, is_positive)).collect())
    }

    /// Adds the values of another rank, which needs signs of its own. Stages of a pipeline can differ in their number of bands.
    pub fn merge(&mut self, other: &Self) {
        self.0.resize(self.0.len().max(other.0.len()), SketchBand::default());
        for (own, other) in self.0.iter_mut().zip(&other.0) {
            own.norm = own.norm.hypot(other.norm);
            own.sums = std::array::from_fn(|index| own.sums[index] + other.sums[index]);
        }
    }

    /// Estimates the relative difference (L2) of the band that differs most.
    pub fn distance(&self, other: &Self) -> f64 {
        if self.0.len() != other.0.len() {
            return f64::INFINITY;
        }
        self.0.iter().zip(&other.0).map(|(own, other)| own.distance(other)).fold(0.0, f64::max)
    }

    /// Returns the text for a note.
    pub fn encode(&self, encoding: SketchEncoding) -> String {
        let mut bytes = vec![0; self.0.len() * BAND_BYTES];
        for (index, band) in self.0.iter().enumerate() {
            let (norm_at, sums_at) = encoding.offsets(index, self.0.len());
            let sums = band.sums.map(|sum| f16::from_f64(sum / band.scale()).to_le_bytes());
            bytes[norm_at..][..NORM_BYTES].copy_from_slice(&(band.norm as f32).to_le_bytes());
            bytes[sums_at..][..2 * SUMS].copy_from_slice(sums.as_flattened());
        }
        encoding.text_of(&bytes)
    }

    /// The reverse of [`Self::encode`]. `None`: the text is no sketch.
    pub fn decode(text: &str, encoding: SketchEncoding) -> Option<Self> {
        let bytes = encoding.bytes_of(text).filter(|bytes| bytes.len().is_multiple_of(BAND_BYTES))?;
        let bands = bytes.len() / BAND_BYTES;
        let band = |index| {
            let (norm_at, sums_at) = encoding.offsets(index, bands);
            let norm = f64::from(f32::from_le_bytes(bytes[norm_at..].as_chunks().0[0]));
            let sums = bytes[sums_at..].as_chunks().0;
            SketchBand { norm, sums: std::array::from_fn(|n| f16::from_le_bytes(sums[n]).to_f64() * norm) }
        };
        Some(Self((0..bands).map(band).collect()))
    }
}

impl SketchEncoding {
    /// Returns where the norm and the sums of a band begin.
    fn offsets(self, band: usize, bands: usize) -> (usize, usize) {
        match self {
            Self::Hex => (band * BAND_BYTES, band * BAND_BYTES + NORM_BYTES),
            Self::Base85 => (band * NORM_BYTES, bands * NORM_BYTES + band * 2 * SUMS),
        }
    }

    fn text_of(self, bytes: &[u8]) -> String {
        let digits =
            |word: u32| [4, 3, 2, 1, 0].map(|power| char::from(BASE_85[(word / 85u32.pow(power) % 85) as usize]));
        match self {
            Self::Hex => hex::encode(bytes),
            Self::Base85 => bytes.as_chunks().0.iter().copied().map(u32::from_be_bytes).flat_map(digits).collect(),
        }
    }

    fn bytes_of(self, text: &str) -> Option<Vec<u8>> {
        let append = |word: u32, digit: &u8| {
            word.checked_mul(85)?.checked_add(BASE_85.iter().position(|known| known == digit)? as u32)
        };
        let word =
            |digits: &[u8]| digits.iter().try_fold(0, append).filter(|_| digits.len() == 5).map(u32::to_be_bytes);
        match self {
            Self::Hex => hex::decode(text).ok(),
            Self::Base85 => Some(text.as_bytes().chunks(5).map(word).collect::<Option<Vec<_>>>()?.concat()),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn the_distance_estimates_the_change_of_the_layers_that_differ_most() {
        for encoding in [SketchEncoding::Hex, SketchEncoding::Base85] {
            let mut rng = StdRng::seed_from_u64(1);
            let mut noise = || (0..2048).map(|_| rng.random_range(-1.0..1.0)).collect::<Vec<f32>>();
            let mut layers: Vec<_> = (0..120).map(|_| noise()).collect();
            let note = Sketch::of(&layers).encode(encoding);
            assert!(note.len() <= 960, "a note has at most 960 bytes");
            let stored = Sketch::decode(&note, encoding).unwrap();
            assert!(Sketch::of(&layers).distance(&stored) < 0.001);
            for layer in &mut layers[50..60] {
                layer.iter_mut().zip(noise()).for_each(|(value, noise)| *value += 0.1 * noise);
            }
            let distance = Sketch::of(&layers).distance(&stored);
            assert!((0.05..0.15).contains(&distance), "{distance}");
            assert!(Sketch::decode("no sketch", encoding).is_none());
        }
    }

    #[test]
    fn a_damaged_note_is_infinitely_far() {
        let damaged = Sketch::decode(&"ff".repeat(BAND_BYTES), SketchEncoding::Hex).unwrap();
        assert_eq!(Sketch::of(&[vec![1.0]]).distance(&damaged), f64::INFINITY);
    }
}
