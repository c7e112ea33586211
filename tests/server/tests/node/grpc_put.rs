//! The put in one gRPC call.

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use kvkeep_client::convert;
use kvkeep_core::{ChunkSums, Durability, Handle};
use kvkeep_proto::v1;
use kvkeep_tests::raw::{self, Raw};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};

/// More than the 4 MiB of a stock client's message.
const BYTES: usize = (5 << 20) + 4097;

/// Returns the messages of a put. The first one has no data.
fn messages(handle: Handle, keys: &[Bytes], durability: Durability) -> Vec<v1::PutRequest> {
    let part = v1::PutPart { length: BYTES as u64, ..Default::default() };
    let reserve = v1::ReserveRequest {
        handle: Some(convert::handle_to_proto(handle)),
        blocks: keys
            .iter()
            .map(|key| v1::PutBlock { key: key.clone(), parts: vec![part], token_ids: Vec::new() })
            .collect(),
        durability: convert::durability_to_proto(durability),
        ..Default::default()
    };
    let mut all = vec![v1::PutRequest { reserve: Some(reserve), ..Default::default() }];
    for key in keys {
        let block = payload::block(key, BYTES);
        all[0].crc32.extend(ChunkSums::of(&block).as_slice());
        all.extend(
            block.chunks(3_000_000).map(|data| v1::PutRequest { data: block.slice_ref(data), ..Default::default() }),
        );
    }
    all
}

/// Returns the numbers of stored and present parts, or the kind of the error.
async fn put(grpc: &Raw, messages: Vec<v1::PutRequest>) -> Result<(u32, u32), String> {
    let reply = grpc.blocks.clone().put(stream::iter(messages)).await.map_err(|status| raw::detail(&status).kind)?;
    Ok((reply.get_ref().stored_parts, reply.get_ref().present_parts))
}

async fn start() -> (Node, Raw, Handle) {
    let limits = "max_chunk_bytes = 4194304\n".into();
    let node = Node::start(Options { dram_bytes: 64 << 20, limits, ..Options::default() });
    let mut grpc = Raw::without_hello(&node).await;
    let handle = grpc.namespace("test", &layouts::plain(BYTES as u64)).await;
    (node, grpc, handle)
}

#[tokio::test]
async fn a_durable_put_larger_than_dram_can_be_the_first_call_and_survives_a_crash() {
    let (mut node, grpc, handle) = start().await;
    let keys = payload::prefix(1, 16);
    assert_eq!(put(&grpc, messages(handle, &keys[..2], Durability::Cached)).await, Ok((2, 0)));
    let all = messages(handle, &keys, Durability::Durable);
    assert_eq!(put(&Raw::without_hello(&node).await, all.clone()).await, Ok((14, 2)));
    assert_eq!(put(&grpc, all).await, Ok((0, 16)));
    leaks::nothing_is_held(&node.client().await).await;
    node.kill();
    node.restart();
    let mut grpc = Raw::without_hello(&node).await;
    for (key, got) in keys.iter().zip(grpc.get(handle, &keys).await.unwrap()) {
        assert!(got.unwrap() == payload::block(key, BYTES));
    }
    let list = v1::ListRequest { handle: Some(convert::handle_to_proto(handle)), ..Default::default() };
    for block in grpc.blocks.list(list).await.unwrap().into_inner().blocks {
        assert_eq!((&keys[block.index as usize], block.durability()), (&block.key, v1::Durability::Durable));
    }
}

#[tokio::test]
async fn concurrent_puts_of_a_block_on_one_connection_store_it_once() {
    let (_node, grpc, handle) = start().await;
    let messages = messages(handle, &payload::prefix(1, 1), Durability::Cached);
    let replies = join_all((0..20).map(|_| put(&grpc, messages.clone()))).await;
    assert_eq!(replies.into_iter().map(|reply| reply.unwrap().0).sum::<u32>(), 1);
}

#[tokio::test]
async fn a_wrong_or_cancelled_put_stores_and_holds_nothing() {
    let (node, mut grpc, handle) = start().await;
    let keys = payload::prefix(1, 1);
    let good = messages(handle, &keys, Durability::Cached);
    type Mistake = fn(&mut Vec<v1::PutRequest>);
    let mistakes: [(Mistake, &str); 11] = [
        (
            |all| {
                all[0].crc32.clear();
                all[0].reserve.as_mut().unwrap().blocks.extend_from_within(..);
            },
            "invalid_argument",
        ),
        (|all| all[1].data = vec![0; 21 << 20].into(), "too_large"),
        (|all| all.clear(), "invalid_argument"),
        (|all| all[1].reserve = all[0].reserve.clone(), "invalid_argument"),
        (|all| all[0].crc32.push(0), "invalid_argument"),
        (|all| all[0].reserve.as_mut().unwrap().blocks[0].parts.clear(), "invalid_argument"),
        (|all| all[0].reserve.as_mut().unwrap().blocks[0].parts[0].length -= 1, "wrong_size"),
        (|all| all.truncate(2), "wrong_size"),
        (|all| all[2] = all[1].clone(), "wrong_size"),
        (|all| all.push(all[1].clone()), "wrong_size"),
        (|all| all[0].crc32[7] ^= 1, "checksum"),
    ];
    for (n, (mistake, kind)) in mistakes.into_iter().enumerate() {
        let mut wrong = good.clone();
        mistake(&mut wrong);
        assert_eq!(put(&grpc, wrong).await, Err(kind.into()), "mistake {n}");
    }
    let sdk = node.client().await;
    leaks::nothing_is_held(&sdk).await;
    let mut stalled = tonic::Request::new(stream::iter(good[..2].to_vec()).chain(stream::pending()));
    stalled.set_timeout(std::time::Duration::from_secs(3));
    let reserved = leaks::wait_for_stats(&sdk, "the put has begun", |stats| stats.reservations == 1);
    tokio::join!(grpc.blocks.put(stalled), reserved).0.unwrap_err();
    leaks::nothing_is_held(&sdk).await;
    assert_eq!(put(&grpc, good).await, Ok((1, 0)));
}
