//! A gRPC client without the SDK, as other languages have it: with the generated code only. `slow_clients` tests its
//! deadlines.

use kvkeep_client::convert;
use kvkeep_core::Durability;
use kvkeep_proto::v1;
use kvkeep_tests::raw::Raw;
use kvkeep_tests::{Node, Options, layouts, leaks, payload};

/// Three chunks, of which the last one is shorter.
const BYTES: usize = (2 << 20) + 4097;

#[tokio::test]
async fn blocks_that_stock_grpc_stores_are_found_and_read_by_it_and_by_the_sdk() {
    let node = Node::start(Options::default());
    let mut grpc = Raw::connect(&node).await;
    let handle = grpc.namespace("test", &layouts::any_size(BYTES as u64)).await;
    let keys = payload::prefix(1, 6);
    for (n, key) in keys[..5].iter().enumerate() {
        let durability = if n % 2 == 0 { Durability::Cached } else { Durability::Durable };
        let stored = grpc.put(handle, key, &payload::block(key, BYTES), durability).await.unwrap().unwrap();
        assert_eq!((stored.error, stored.durability), (None, convert::durability_to_proto(durability)));
    }
    assert_eq!(grpc.put(handle, &keys[0], &payload::block(&keys[0], BYTES), Durability::Cached).await.unwrap(), None);

    let query = v1::LookupQuery {
        handle: Some(convert::handle_to_proto(handle)),
        keys: keys.clone(),
        lease: Some(v1::LeaseOptions { ttl_ms: 60_000 }),
        ..Default::default()
    };
    let found = grpc.blocks.lookup(v1::LookupRequest { ctx: None, queries: vec![query] }).await.unwrap().into_inner();
    let lease = found.results[0].lease.unwrap();
    assert_eq!((found.results[0].prefix_blocks, lease.blocks), (5, 5));

    let got = grpc.get(handle, &keys).await.unwrap();
    for (key, data) in keys.iter().zip(&got[..5]) {
        assert!(data.as_ref().is_some_and(|data| *data == payload::block(key, BYTES)), "wrong bytes");
    }
    assert_eq!(got[5], None);
    let sdk = super::namespace(&node.client().await, &layouts::any_size(BYTES as u64)).await;
    assert_eq!(super::found(&sdk, &keys, BYTES).await, 5);

    // A range that crosses a chunk.
    let range = v1::GetItem { key: keys[1].clone(), offset: 1_000_000, length: 1_100_000, ..Default::default() };
    let request =
        v1::GetRequest { handle: Some(convert::handle_to_proto(handle)), items: vec![range], ..Default::default() };
    let mut replies = grpc.blocks.get(request).await.unwrap().into_inner();
    let mut data = Vec::new();
    while let Some(reply) = replies.message().await.unwrap() {
        data.extend_from_slice(&reply.data);
    }
    assert!(data == payload::block(&keys[1], BYTES)[1_000_000..2_100_000]);

    let release = v1::ReleaseRequest { lease_ids: vec![lease.lease_id], ..Default::default() };
    assert_eq!(grpc.blocks.release(release).await.unwrap().into_inner().released, 1);
    leaks::nothing_is_held(&node.client().await).await;
}
