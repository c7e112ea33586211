//! `codec stats` and `codec probe`.

use std::io::Read as _;
use std::path::Path;
use std::time::Instant;

use bytes::Bytes;
use kvkeep_client::{GetItem, convert, proto};
use kvkeep_codec::{Encoding, Frames, Isa, Lossless, Rows};
use kvkeep_core::{GroupId, RankId};
use serde_json::{Value, json};

use crate::failure::{Failure, Outcome};
use crate::key::KeyArg;
use crate::output::{Output, fields};
use crate::server::Server;
use crate::show;

/// Most bytes of a file or a block that are probed.
const MAX_PROBE_BYTES: u64 = 256 << 20;
/// Tokens of a part that a file is assumed to have.
const FILE_TOKENS: u32 = 64;

/// Returns a quotient with two decimals. `None`: the divisor is 0.
fn ratio(before: u64, after: u64) -> Option<f64> {
    (after > 0).then(|| (100.0 * before as f64 / after as f64).round() / 100.0)
}

/// `codec stats`
pub async fn stats(server: &Server) -> Outcome {
    let Some(mut status) = server.client.admin().status(&server.call).await?.compression else {
        return Err(Failure::failed("the server compresses nothing: it has no NVMe tier, or it is too old")
            .advise("`kvkeep codec probe KEY` shows what its blocks would gain"));
    };
    status.codecs.retain(|codec| codec.parts > 0);
    let sum = |of: fn(&proto::CodecParts) -> u64| status.codecs.iter().map(of).sum::<u64>();
    let (uncompressed, disk) = (sum(|codec| codec.part_bytes), sum(|codec| codec.disk_bytes));
    let codec = |c: &proto::CodecParts| fields!(c => codec, parts, uncompressed_bytes: c.part_bytes, compressed_bytes, disk_bytes, ratio: ratio(c.part_bytes, c.disk_bytes));
    let result = fields!(status =>
        setting, for_new_parts: status.chosen, instructions, decode_bytes_per_s,
        uncompressed_bytes: uncompressed, disk_bytes: disk, ratio: ratio(uncompressed, disk),
        codecs: show::list(&status.codecs, codec),
    );
    server.out.print("codec_stats", result)
}

/// Whether the argument of `codec probe` names a file: it exists, or it cannot be a key.
pub fn is_file(input: &str) -> bool {
    Path::new(input).exists() || input.parse::<KeyArg>().is_err()
}

/// `codec probe FILE`
pub fn probe_file(path: &str, near_row_values: Option<u16>, out: Output) -> Outcome {
    let mut bytes = Vec::new();
    std::fs::File::open(path).and_then(|file| file.take(MAX_PROBE_BYTES).read_to_end(&mut bytes)).map_err(|e| {
        Failure::failed(format!("cannot read the file {path}: {e}"))
            .advise("check the path. If you meant a key, write it in hexadecimal, or as text:ANY TEXT")
    })?;
    // After a header of odd length, the values begin at odd offsets.
    let (middle, bytes) = (bytes.len() / 4 * 2, Bytes::from(bytes));
    let shrinks = |skipped: &usize| {
        let rest = bytes.get(middle + skipped..).unwrap_or_default();
        kvkeep_codec::shrinks(Encoding::Exact(Lossless::Bf16x3), rest)
    };
    let skipped = (0..2).find(shrinks).unwrap_or(0);
    probe(&[(bytes.slice(skipped..), FILE_TOKENS)], near_row_values.unwrap_or(0), out)
}

/// `codec probe KEY`
pub async fn probe_block(server: &Server, namespace: Option<&str>, key: &str, near_row_values: Option<u16>) -> Outcome {
    let key = key.parse::<KeyArg>().map_err(|e| Failure::usage(e.to_string()))?.0;
    let (info, ns) = server.namespace(namespace).await?;
    let layout = convert::layout_from_proto(info.layout).map_err(|e| Failure::failed(e.to_string()))?;
    let reply = ns.explain(&key, &server.call).await?;
    let (mut parts, mut left) = (Vec::new(), MAX_PROBE_BYTES);
    for part in reply.block.iter().flat_map(|block| &block.parts) {
        let Some(rest) = left.checked_sub(part.bytes) else { break };
        let item =
            GetItem { group: GroupId(part.group as u16), rank: RankId(part.rank as u16), ..GetItem::of(key.clone()) };
        let tokens = layout.group(item.group).map_or(FILE_TOKENS, |group| group.tokens_per_part);
        let hits = ns.get(&[item], None, &server.call).await?.into_iter().filter(|got| got.is_hit());
        parts.extend(hits.map(|got| (got.data, tokens)));
        left = rest;
    }
    if parts.is_empty() {
        return Err(Failure::failed("there is no such file, and no block with this key is cached")
            .advise("`kvkeep block list` shows keys"));
    }
    probe(&parts, near_row_values.unwrap_or(layout.near_row_values), server.out)
}

/// Tries all codecs on parts with their numbers of tokens.
fn probe(parts: &[(Bytes, u32)], near_row_values: u16, out: Output) -> Outcome {
    let bytes: usize = parts.iter().map(|(part, _)| part.len()).sum();
    if bytes == 0 {
        return Err(Failure::failed("the file is empty"));
    }
    let mut codecs = Vec::new();
    for choice in Lossless::ALL.into_iter().filter(|choice| *choice != Lossless::Raw) {
        codecs.push(try_codec(choice.name(), parts, |_| Encoding::Exact(choice))?);
    }
    if near_row_values > 0 {
        let near = |tokens| Rows::new(tokens, near_row_values).map_or(Encoding::RAW, Encoding::Near);
        codecs.push(try_codec("int8g", parts, near)?);
    }
    out.print("codec_probe", json!({ "probed_bytes": bytes, "instructions": Isa::best().name(), "codecs": codecs }))
}

fn try_codec(name: &str, parts: &[(Bytes, u32)], encoding: impl Fn(u32) -> Encoding) -> Outcome<Value> {
    let (mut before, mut after, mut seconds, mut squares) = (0, 0, [0.0; 2], [0.0; 2]);
    let mut used = std::collections::BTreeSet::new();
    for (part, tokens) in parts {
        // The buffers are filled, so that page faults are not measured.
        let (mut frames, mut back) = (vec![1; kvkeep_codec::max_encoded_len(part.len())], vec![1; part.len()]);
        let start = Instant::now();
        let len = kvkeep_codec::encode(encoding(*tokens), part, &mut frames);
        let encoded = Instant::now();
        kvkeep_codec::decode(&frames[..len], &mut back, |_| {}).map_err(|e| Failure::failed(format!("{name}: {e}")))?;
        seconds = [seconds[0] + (encoded - start).as_secs_f64(), seconds[1] + encoded.elapsed().as_secs_f64()];
        (before, after) = (before + part.len() as u64, after + len.min(part.len()) as u64);
        used.extend(Frames(&frames[..len]).flatten().map(|frame| frame.codec.name()));
        for (was, is) in values(part).zip(values(&back)).filter(|(was, _)| was.is_finite()) {
            squares = [squares[0] + (was - is).powi(2), squares[1] + was * was];
        }
    }
    let error = (squares[0] / squares[1].max(f64::MIN_POSITIVE)).sqrt();
    Ok(json!({
        "codec": name,
        "ratio": ratio(before, after),
        "compressed_bytes": after,
        "encode_bytes_per_s": (before as f64 / seconds[0]) as u64,
        "decode_bytes_per_s": (before as f64 / seconds[1]) as u64,
        "error_percent": (1e4 * error).round() / 100.0,
        "frames": used,
    }))
}

/// Reads bytes as bf16 values.
fn values(bytes: &[u8]) -> impl Iterator<Item = f64> {
    bytes.as_chunks().0.iter().map(|value| f64::from(f32::from_bits(u32::from(u16::from_le_bytes(*value)) << 16)))
}
