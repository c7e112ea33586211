//! Puts and gets of blocks whose bytes follow from their keys.

use bytes::Bytes;
use kvkeep_client::{Call, Client, GetItem, Namespace, PartOutcome, Put, PutBlock};
use kvkeep_core::{Durability, KvLayout};

use crate::payload;

/// Registers the namespace of a test.
///
/// # Panics
/// If the server refuses it.
pub async fn namespace(client: &Client, layout: &KvLayout) -> Namespace {
    client.register_namespace("test", layout, "weights-1").await.expect("a namespace can be registered")
}

/// Returns a put of blocks whose bytes follow from their keys.
pub fn put_of(keys: &[Bytes], bytes: usize, durability: Durability) -> Put {
    let blocks = keys.iter().map(|key| PutBlock::of(key.clone(), payload::block(key, bytes))).collect();
    Put { blocks, durability: Some(durability), ..Put::default() }
}

/// Stores blocks whose bytes follow from their keys.
///
/// # Panics
/// If one of them is not stored.
pub async fn store(namespace: &Namespace, keys: &[Bytes], bytes: usize, durability: Durability) {
    let outcomes = namespace.put(&put_of(keys, bytes, durability), &Call::default()).await.expect("a put succeeds");
    assert_eq!(outcomes.len(), keys.len());
    for outcome in outcomes {
        assert!(matches!(outcome, PartOutcome::Stored { .. }), "{outcome:?}");
    }
}

/// Returns how many of the blocks are cached.
///
/// # Panics
/// If a block has wrong bytes, or the get fails.
pub async fn found(namespace: &Namespace, keys: &[Bytes], bytes: usize) -> usize {
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    let parts = namespace.get(&items, None, &Call::default()).await.expect("a get succeeds");
    let hits = keys.iter().zip(parts).filter(|(key, part)| {
        assert!(!part.is_hit() || part.data == payload::block(key, bytes), "wrong bytes");
        part.is_hit()
    });
    hits.count()
}
