//! Keys and block contents for tests. The content follows from the key, so a test can verify it without storing it.

use bytes::Bytes;
use kvkeep_core::{GroupId, RankId};

/// Returns the key of block `n` of a prefix: 32 bytes that begin with the number of the prefix, so that `list` can select
/// it.
pub fn key(prefix: u64, n: u64) -> Bytes {
    let mut key = Vec::with_capacity(32);
    key.extend(prefix.to_be_bytes());
    key.extend(n.to_be_bytes());
    key.extend(mix(prefix ^ mix(n)).to_be_bytes());
    key.extend(mix(n ^ mix(prefix)).to_be_bytes());
    key.into()
}

/// Returns the keys of the first blocks of a prefix.
pub fn prefix(prefix: u64, keys: u64) -> Vec<Bytes> {
    (0..keys).map(|n| key(prefix, n)).collect()
}

/// Returns the bytes of a part. They differ for each key, group, rank and writer, and no two 8-byte words are equal.
pub fn part(key: &[u8], group: GroupId, rank: RankId, writer: u64, bytes: usize) -> Bytes {
    let start = key
        .iter()
        .fold(mix(writer ^ u64::from(group.0) << 32 ^ u64::from(rank.0) << 48), |h, b| mix(h ^ u64::from(*b)));
    let mut data = vec![0; bytes.next_multiple_of(8)];
    let mut word = start;
    for chunk in data.as_chunks_mut().0 {
        word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
        *chunk = mix(word).to_le_bytes();
    }
    data.truncate(bytes);
    data.into()
}

/// Returns the bytes of a part of group 0, rank 0 and writer 0.
pub fn block(key: &[u8], bytes: usize) -> Bytes {
    part(key, GroupId(0), RankId(0), 0, bytes)
}

/// Finalizer of splitmix64: a bijection in which every input bit affects all output bits.
pub const fn mix(mut x: u64) -> u64 {
    x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}
