//! Generated bf16 values with the statistics of a KV cache, for tests and benchmarks. Random bytes do not compress, and the KV cache
//! of a model with random weights compresses too well.

use crate::int8g::to_bf16;

/// Values of one head.
pub const HEAD_VALUES: usize = 128;
/// Heads of one layer.
pub const HEADS: usize = 8;
/// Values of one token in one layer.
pub const ROW_VALUES: usize = HEADS * HEAD_VALUES;

/// The role of a tensor in attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TensorRole {
    /// Values of the usual size, rotated by their position.
    Queries,
    /// The same, but 3 % of the channels have a mean of 8 times the usual size.
    Keys,
    /// Values with heavy tails.
    Values,
}

/// SplitMix64.
struct Noise(u64);

impl Noise {
    fn uniform(&mut self) -> f32 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z >> 41) as f32 + 0.5) / (1 << 23) as f32
    }

    fn normal(&mut self) -> f32 {
        (-2.0 * self.uniform().ln()).sqrt() * (std::f32::consts::TAU * self.uniform()).cos()
    }
}

/// One tensor of one layer: [`ROW_VALUES`] values for each token, little-endian. Each token resembles the one before it.
pub fn tensor(role: TensorRole, tokens: usize, seed: u64) -> Vec<u8> {
    let mut noise = Noise(seed.wrapping_mul(3) + role as u64);
    let mut channel = || {
        let is_outlier = role == TensorRole::Keys && noise.uniform() < 0.03;
        (if is_outlier { 8.0f32.copysign(noise.normal()) } else { 0.0 }, (0.2 * noise.normal()).exp())
    };
    let channels: Vec<(f32, f32)> = std::iter::repeat_with(&mut channel).take(ROW_VALUES).collect();
    let mut state: Vec<f32> = std::iter::repeat_with(|| noise.normal()).take(ROW_VALUES).collect();
    let mut bytes = Vec::with_capacity(2 * tokens * ROW_VALUES);
    for token in 0..tokens {
        state.iter_mut().for_each(|value| *value = 0.6 * *value + 0.8 * noise.normal());
        let mut row: Vec<f32> = state.iter().zip(&channels).map(|(value, (mean, size))| mean + size * value).collect();
        match role {
            TensorRole::Values => row.iter_mut().for_each(|value| *value *= (0.25 * noise.normal()).exp()),
            TensorRole::Queries | TensorRole::Keys => rotate(&mut row, token),
        }
        bytes.extend(row.into_iter().flat_map(|value| to_bf16(value).to_le_bytes()));
    }
    bytes
}

/// Applies the rotary position embedding of Llama 3.
fn rotate(row: &mut [f32], token: usize) {
    const PAIRS: usize = HEAD_VALUES / 2;
    for pair in 0..PAIRS {
        let (sin, cos) = (token as f32 * 500_000f32.powf(-(pair as f32) / PAIRS as f32)).sin_cos();
        for head in row.as_chunks_mut::<HEAD_VALUES>().0 {
            let (a, b) = (head[pair], head[pair + PAIRS]);
            (head[pair], head[pair + PAIRS]) = (a * cos - b * sin, a * sin + b * cos);
        }
    }
}

/// `len` bytes of keys and values, 64 tokens of each in turn.
pub fn kv_cache(len: usize, seed: u64) -> Vec<u8> {
    let (mut bytes, mut layer) = (Vec::with_capacity(len), seed << 20);
    for role in [TensorRole::Keys, TensorRole::Values].into_iter().cycle() {
        if bytes.len() >= len {
            break;
        }
        layer += 1;
        bytes.extend(tensor(role, (len - bytes.len()).div_ceil(2 * ROW_VALUES).min(64), layer));
    }
    bytes.truncate(len);
    bytes
}
