//! `codec`: ratio, speed and error of the codecs, on one core.
//!
//! The keys and values are repeated until they are much larger than the caches of the processor. Each round copies them, encodes
//! them and decodes them, one part after the other. Speeds count the bytes before the compression.
//!
//! Lower bound: the copy.

mod attention;

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use clap::Args;
use kvkeep_codec::{Encoding, Frames, Isa, Lossless, Rows};
use kvkeep_core::size::ByteSize;
use serde::Serialize;

use self::attention::Activations;
use crate::compare::write_json;
use crate::measure::{machine, median};

/// Tokens of a block, for `int8g`.
const BLOCK_TOKENS: usize = 64;

/// Flags of `kvkeep-bench codec`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct CodecCommand {
    /// Also measure the KV cache of a real model, from a file of bench/engines/dump_kv.py. The flag can be repeated
    #[arg(long, value_name = "FILE")]
    data: Vec<PathBuf>,
    /// Size of a part
    #[arg(long, default_value = "256KiB", value_name = "SIZE")]
    part_bytes: ByteSize,
    /// Bytes that each round encodes
    #[arg(long, default_value = "256MiB", value_name = "SIZE")]
    bytes: ByteSize,
    /// Number of rounds. The results are their medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    json: Option<PathBuf>,
}

/// The result of one codec with one set of instructions.
#[derive(Serialize)]
struct CodecResult {
    codec: &'static str,
    isa: &'static str,
    data: String,
    ratio: f64,
    encode_over_memcpy: f64,
    decode_over_memcpy: f64,
    memcpy_gb_per_s: f64,
    /// The relative error of the output of attention. 0: the codec is lossless.
    attention_error: f64,
}

/// Runs `kvkeep-bench codec`.
pub fn command(command: &CodecCommand) -> anyhow::Result<bool> {
    let (part_bytes, bytes) = (command.part_bytes.0, command.bytes.0);
    ensure!(
        (1024..=bytes).contains(&part_bytes) && bytes <= 4 << 30,
        "--part-bytes must be 1KiB to --bytes, which is at most 4GiB"
    );
    let files = command
        .data
        .iter()
        .map(|path| Activations::read(path).with_context(|| format!("cannot read {}", path.display())));
    let all: Vec<_> = std::iter::once(Ok(Activations::synthetic())).chain(files).collect::<anyhow::Result<_>>()?;
    println!(
        "{:16} {:9} {:7} {:>6} {:>14} {:>14} {:>12} {:>16}",
        "data", "codec", "isa", "ratio", "encode/memcpy", "decode/memcpy", "memcpy GB/s", "attention error"
    );
    let mut results = Vec::new();
    for data in &all {
        let rows = Rows::new(BLOCK_TOKENS as u32, data.shape.row_values as u16).context("a row has no values")?;
        let source: Vec<u8> = data.layers.iter().flat_map(|layer| layer[1..].concat()).collect();
        let mut bench = CodecBench::new(command, &source, 2 * BLOCK_TOKENS * data.shape.row_values);
        let vectorized =
            [Lossless::Bf16x3, Lossless::Bf16x4].into_iter().flat_map(|c| Isa::available().map(move |isa| (c, isa)));
        let others = [Lossless::Auto, Lossless::Lz4, Lossless::ZstdHuf].map(|choice| (choice, Isa::best()));
        let exact = vectorized.chain(others).map(|(choice, isa)| (choice.name(), Encoding::Exact(choice), isa));
        for (codec, encoding, isa) in exact.chain([("int8g", Encoding::Near(rows), Isa::best())]) {
            let [ratio, encode_over_memcpy, decode_over_memcpy, memcpy_gb_per_s] = bench.measure(encoding, isa)?;
            let attention_error = match encoding {
                Encoding::Exact(_) if bench.output != bench.input => return Ok(false),
                Encoding::Exact(_) => 0.0,
                Encoding::Near(_) => {
                    data.error(|tensor| rounded(encoding, tensor, 2 * BLOCK_TOKENS * data.shape.row_values))
                }
            };
            let (data, isa) = (data.name.clone(), isa.name());
            println!(
                "{data:16} {codec:9} {isa:7} {ratio:6.3} {encode_over_memcpy:14.2} {decode_over_memcpy:14.2} {memcpy_gb_per_s:12.1} {:14.2} %",
                100.0 * attention_error
            );
            results.push(CodecResult {
                codec,
                isa,
                data,
                ratio,
                encode_over_memcpy,
                decode_over_memcpy,
                memcpy_gb_per_s,
                attention_error,
            });
        }
    }
    write_json(
        &serde_json::json!({ "settings": command, "machine": machine(), "codecs": results }),
        command.json.as_deref(),
    )?;
    Ok(true)
}

/// A tensor as a node returns it: the first block is exact.
fn rounded(encoding: Encoding, tensor: &[u8], block_bytes: usize) -> Vec<u8> {
    let (mut frames, mut back) = (vec![0; kvkeep_codec::max_encoded_len(tensor.len())], tensor.to_vec());
    let rest = &mut back[block_bytes.min(tensor.len())..];
    let len = kvkeep_codec::encode(encoding, rest, &mut frames);
    kvkeep_codec::decode(&frames[..len], rest, |_| {}).expect("a codec decodes its own frames");
    back
}

/// The memory of the measurements.
struct CodecBench {
    input: Vec<u8>,
    frames: Vec<u8>,
    output: Vec<u8>,
    part_bytes: usize,
    rounds: u32,
}

impl CodecBench {
    /// `block_bytes`: the keys of one block in one layer. Larger parts consist of whole ones.
    fn new(command: &CodecCommand, source: &[u8], block_bytes: usize) -> Self {
        let asked = command.part_bytes.0 as usize;
        let part_bytes = if asked > block_bytes { asked.next_multiple_of(block_bytes) } else { asked };
        let parts = (command.bytes.0 as usize).div_ceil(part_bytes);
        let input: Vec<u8> = source.iter().copied().cycle().take(parts * part_bytes).collect();
        let frames = vec![1; parts * kvkeep_codec::max_encoded_len(part_bytes)];
        Self { output: input.clone(), input, frames, part_bytes, rounds: command.rounds }
    }

    /// Returns the ratio, the speeds of encoder and decoder over that of the copy, and that of the copy in GB/s.
    fn measure(&mut self, encoding: Encoding, isa: Isa) -> anyhow::Result<[f64; 4]> {
        let mut samples = [const { Vec::new() }; 4];
        for _ in 0..self.rounds {
            let start = Instant::now();
            for (from, to) in self.input.chunks(self.part_bytes).zip(self.output.chunks_mut(self.part_bytes)) {
                std::hint::black_box(to).copy_from_slice(from);
            }
            let (copy, start) = (start.elapsed().as_secs_f64(), Instant::now());
            let mut len = 0;
            for part in self.input.chunks(self.part_bytes) {
                len += kvkeep_codec::encode_with(isa, encoding, part, &mut self.frames[len..]);
            }
            let encode = start.elapsed().as_secs_f64();
            // Otherwise a decoder that writes nothing would pass the comparison.
            self.output.fill(0);
            let (start, mut at) = (Instant::now(), 0);
            for frame in Frames(&self.frames[..len]) {
                at += frame?.decode(isa, &mut self.output[at..])?.len();
            }
            let (decode, bytes) = (start.elapsed().as_secs_f64(), self.input.len() as f64);
            let values = [bytes / len as f64, copy / encode, copy / decode, bytes / copy / 1e9];
            samples.iter_mut().zip(values).for_each(|(samples, value)| samples.push(value));
        }
        Ok(samples.map(|samples| median(&samples)))
    }
}
