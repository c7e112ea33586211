//! Keys and contents of blocks, made from ids, and how they are stored.

use std::ops::Range;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use kvkeep_client::sessions::Append;
use kvkeep_client::{Call, Client, ClientConfig, Namespace, OpenSession, Put, PutBlock, Retention};
use kvkeep_core::{Durability, GroupId, KvLayout, RankId, SizeRule};
pub use kvkeep_planner::blocks::{PrefixId, disk_bytes, layout};
use tokio::task::JoinSet;

use crate::part_bytes::{self, Seed};

/// Maximum number of bytes in one put. A single block can be larger.
pub const PUT_BYTES: u64 = 16 << 20;
/// Number of prefixes that are put at the same time.
const PUTTERS: usize = 8;
/// Maximum number of blocks in one put.
const PUT_BLOCKS: u64 = 1024;

/// Returns the seed for the bytes of one part.
pub fn seed(id: PrefixId, group: GroupId, rank: RankId) -> Seed {
    Seed::of(&id.key(), group, rank)
}

/// Returns the key of a block for a call.
pub fn key(id: u64) -> Bytes {
    Bytes::copy_from_slice(PrefixId(id).key().as_bytes())
}

/// Returns the keys of some blocks.
pub fn keys(ids: Range<u64>) -> Vec<Bytes> {
    ids.map(key).collect()
}

/// Returns a block with one part and its bytes.
pub fn block(id: u64, bytes: u64) -> PutBlock {
    PutBlock::of(key(id), part_bytes::block(seed(PrefixId(id), GroupId(0), RankId(0)), bytes as usize))
}

/// Returns how many bytes differ from those that [`block`] has made.
pub fn wrong_bytes(id: u64, bytes: u64, got: &[u8]) -> u64 {
    part_bytes::wrong_bytes(seed(PrefixId(id), GroupId(0), RankId(0)), got) + bytes.abs_diff(got.len() as u64)
}

/// Returns a layout whose parts have any size up to `largest`.
pub fn any_size_layout(largest: u64) -> KvLayout {
    layout(16, SizeRule::UpTo(largest))
}

/// Connects, and registers a namespace whose parts have any size up to `largest`.
pub async fn namespace(config: ClientConfig, name: &str, largest: u64) -> anyhow::Result<Namespace> {
    let endpoint = config.endpoint.clone();
    let client = Client::connect(config).await.with_context(|| format!("no server at {endpoint}"))?;
    client.register_namespace(name, &any_size_layout(largest), "generated").await.context("the namespace")
}

/// Creates a durable session of stored blocks.
pub async fn save_session(namespace: &Namespace, id: &str, ids: Range<u64>, token_ids: Vec<u32>) -> anyhow::Result<()> {
    let (sessions, call) = (namespace.sessions(), Call::default());
    sessions.open(id, &OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() }, &call).await?;
    sessions.append(id, &Append { keys: keys(ids), token_ids, ..Append::default() }, &call).await?;
    Ok(())
}

/// Puts blocks. It is an error if one is refused.
pub async fn store(namespace: &Namespace, put: &Put) -> anyhow::Result<()> {
    let outcomes = namespace.put(put, &Call::default()).await.context("put")?;
    let refused = outcomes.iter().find(|outcome| !outcome.is_kept());
    ensure!(refused.is_none(), "a block was refused: {refused:?}");
    Ok(())
}

/// Puts some blocks in one call. Returns how many bytes the node has stored.
pub async fn try_put(
    namespace: &Namespace,
    ids: Range<u64>,
    bytes: u64,
    durability: Durability,
) -> anyhow::Result<u64> {
    let blocks = ids.map(|id| block(id, bytes)).collect();
    let put = Put { blocks, durability: Some(durability), retention: Retention::Keep, ..Put::default() };
    let outcomes = namespace.put(&put, &Call::default()).await.context("put")?;
    Ok(outcomes.iter().filter(|outcome| outcome.is_kept()).count() as u64 * bytes)
}

/// Puts the prefix with these ids. It is an error if a block is refused.
pub async fn put_prefix(
    namespace: &Namespace,
    ids: Range<u64>,
    bytes: u64,
    durability: Durability,
) -> anyhow::Result<()> {
    let step = (PUT_BYTES / bytes).clamp(1, PUT_BLOCKS);
    for first in ids.clone().step_by(step as usize) {
        let put = Put {
            parent: (first > ids.start).then(|| key(first - 1)),
            first_block: (first - ids.start) as u32,
            blocks: (first..ids.end.min(first + step)).map(|id| block(id, bytes)).collect(),
            durability: Some(durability),
            retention: Retention::Keep,
            ..Put::default()
        };
        store(namespace, &put).await?;
    }
    Ok(())
}

/// Puts many prefixes, a few at a time.
pub async fn put_prefixes(
    prefixes: impl Iterator<Item = (Namespace, Range<u64>)>,
    bytes: u64,
    durability: Durability,
) -> anyhow::Result<()> {
    let mut putting = JoinSet::new();
    for (namespace, ids) in prefixes {
        if putting.len() == PUTTERS {
            putting.join_next().await.context("a put")???;
        }
        putting.spawn(async move { put_prefix(&namespace, ids, bytes, durability).await });
    }
    while let Some(done) = putting.join_next().await {
        done.context("a put panicked")??;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvkeep_core::layout::MAX_PART_BYTES;

    #[test]
    fn keys_of_different_ids_differ_in_both_halves() {
        let (a, b) = (PrefixId(1).key(), PrefixId(2).key());
        assert_ne!(a.as_bytes()[..16], b.as_bytes()[..16]);
        assert_ne!(a.as_bytes()[16..], b.as_bytes()[16..]);
        assert_eq!(a, PrefixId(1).key());
    }

    #[test]
    fn the_bytes_of_a_block_differ_from_others() {
        let data = &block(7, 5000).parts[0].data;
        assert_eq!(wrong_bytes(7, 5000, data), 0);
        assert_eq!(wrong_bytes(7, 5000, &data[..4999]), 1);
        assert!(wrong_bytes(8, 5000, data) > 4000);
    }

    #[test]
    fn the_format_of_any_size_is_valid() {
        any_size_layout(1).validate().unwrap();
        any_size_layout(MAX_PART_BYTES).validate().unwrap();
    }
}
