//! Queries, keys and values of a model, and the error of its attention if keys and values are rounded.

use std::path::Path;

use anyhow::{Context as _, ensure};
use kvkeep_codec::synthetic::{HEAD_VALUES, ROW_VALUES, TensorRole, tensor};
use kvkeep_core::size::ByteSize;
use serde::Deserialize;

/// The largest file with tensors, which are all held in memory.
const MAX_FILE: ByteSize = ByteSize::gib(4);

/// The first line of a file that `bench/engines/dump_kv.py` writes. Queries, keys and values of each layer follow.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct TensorShape {
    /// Tokens of each tensor.
    pub tokens: usize,
    /// Values of one head.
    pub head_values: usize,
    /// Values of one token in the queries.
    pub query_row_values: usize,
    /// Values of one token in the keys and in the values.
    pub row_values: usize,
    /// A token attends only to itself and to earlier ones.
    pub causal: bool,
}

/// The tensors of some layers, as bf16 values with one row for each token.
pub struct Activations {
    /// `synthetic`, or the name of the file.
    pub name: String,
    /// The shape of each layer.
    pub shape: TensorShape,
    /// Queries, keys and values.
    pub layers: Vec<[Vec<u8>; 3]>,
}

impl Activations {
    /// Generates 8 layers with 512 tokens.
    pub fn synthetic() -> Self {
        let (head_values, row_values) = (HEAD_VALUES, ROW_VALUES);
        let shape = TensorShape { tokens: 512, head_values, query_row_values: row_values, row_values, causal: true };
        let layer = |seed| {
            [TensorRole::Queries, TensorRole::Keys, TensorRole::Values].map(|role| tensor(role, shape.tokens, seed))
        };
        Self { name: "synthetic".into(), shape, layers: (0..8).map(layer).collect() }
    }

    /// Reads a file of `bench/engines/dump_kv.py`.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let file = std::fs::metadata(path)?;
        ensure!(file.is_file() && file.len() <= MAX_FILE.0, "it must be a regular file of at most {MAX_FILE}");
        let bytes = std::fs::read(path)?;
        let line = bytes.iter().position(|byte| *byte == b'\n').context("it has no first line")?;
        let shape: TensorShape = serde_json::from_slice(&bytes[..line]).context("its first line has no shape")?;
        let TensorShape { tokens, head_values, query_row_values, row_values, .. } = shape;
        let is_size = |n: usize| (1..=usize::from(u16::MAX)).contains(&n);
        ensure!(
            [tokens, head_values, query_row_values, row_values].into_iter().all(is_size)
                && row_values.is_multiple_of(head_values)
                && query_row_values.is_multiple_of(row_values),
            "its shape is not valid: {shape:?}"
        );
        let (queries, keys) = (2 * tokens * query_row_values, 2 * tokens * row_values);
        let layers = bytes[line + 1..].chunks_exact(queries + 2 * keys);
        ensure!(layers.len() > 0 && layers.remainder().is_empty(), "it does not have whole layers");
        let split =
            |layer: &[u8]| [&layer[..queries], &layer[queries..][..keys], &layer[queries + keys..]].map(<[u8]>::to_vec);
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Self { name, shape, layers: layers.map(split).collect() })
    }

    /// The relative error of the output of attention if `round` changes keys and values: the mean over all layers.
    pub fn error(&self, round: impl Fn(&[u8]) -> Vec<u8>) -> f64 {
        let of_layer = |[queries, keys, values]: &[Vec<u8>; 3]| {
            let exact = self.attend(queries, keys, values);
            let near = self.attend(queries, &round(keys), &round(values));
            let squares = exact.iter().zip(near).map(|(exact, near)| ((exact - near).powi(2), exact * exact));
            let (error, size) = squares.fold((0.0, 0.0), |sum, (e, s)| (sum.0 + f64::from(e), sum.1 + f64::from(s)));
            (error / size).sqrt()
        };
        self.layers.iter().map(of_layer).sum::<f64>() / self.layers.len() as f64
    }

    /// The output of attention for every fourth token.
    fn attend(&self, queries: &[u8], keys: &[u8], values: &[u8]) -> Vec<f32> {
        let TensorShape { tokens, head_values, query_row_values, row_values, causal } = self.shape;
        let [queries, keys, values] = [queries, keys, values].map(|bytes| {
            let values = bytes.as_chunks().0.iter();
            values.map(|value| f32::from_bits(u32::from(u16::from_le_bytes(*value)) << 16)).collect::<Vec<_>>()
        });
        let mut output = Vec::new();
        for (token, row) in queries.chunks(query_row_values).enumerate().skip(3).step_by(4) {
            for (head, query) in row.chunks(head_values).enumerate() {
                // Several heads of the queries can share one head of keys and values.
                let first = head / (query_row_values / row_values) * head_values;
                let seen = keys.chunks(row_values).take(if causal { token + 1 } else { tokens });
                let score = |key: &[f32]| query.iter().zip(&key[first..]).map(|(q, k)| q * k).sum::<f32>();
                let scores: Vec<f32> = seen.map(|key| score(key) / (head_values as f32).sqrt()).collect();
                let largest = scores.iter().copied().fold(f32::MIN, f32::max);
                let total: f32 = scores.iter().map(|score| (score - largest).exp()).sum();
                let mut sum = vec![0.0; head_values];
                for (score, value) in scores.iter().zip(values.chunks(row_values)) {
                    let weight = (score - largest).exp() / total;
                    sum.iter_mut().zip(&value[first..]).for_each(|(sum, value)| *sum += weight * value);
                }
                output.extend(sum);
            }
        }
        output
    }
}
