//! Silent, slow and stopped clients. The server must limit the memory and the time that they take, and serve others.

use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::convert::{self, Retention};
use kvkeep_client::{Call, Client, ClientConfig, Namespace, PartOutcome, Put};
use kvkeep_core::{Durability, Handle, InstanceId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::Envelope;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_tests::raw::Raw;
use kvkeep_tests::raw_block::RawBlock;
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::{eventually_within, patience};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const BYTES: usize = 1 << 20;
/// A time that is longer than the server waits for a client in these tests.
const LONG: Duration = Duration::from_secs(30);

/// Starts a node with more blocks than DRAM can have.
async fn with_many_blocks() -> (Node, Client, Namespace, Vec<Bytes>) {
    let node = Node::start(Options { dram_bytes: 64 << 20, nvme_bytes: 512 << 20, ..Options::default() });
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 160);
    for some in keys.chunks(8) {
        let put = super::put_of(some, BYTES, Durability::Cached);
        let put = Put { retention: Retention::Keep, unordered: true, ..put };
        let outcomes = ns.put(&put, &Call::default().within(patience())).await.unwrap();
        assert!(outcomes.iter().all(PartOutcome::is_kept), "{outcomes:?}");
    }
    (node, client, ns, keys)
}

fn get_of(handle: Handle, keys: &[Bytes], deadline_ms: u32) -> v1::GetRequest {
    v1::GetRequest {
        ctx: Some(v1::CallContext { deadline_ms, ..Default::default() }),
        handle: Some(convert::handle_to_proto(handle)),
        items: keys.iter().map(|key| v1::GetItem { key: key.clone(), ..Default::default() }).collect(),
        ..Default::default()
    }
}

/// Checks that another client can store new blocks, and read old ones from NVMe.
async fn others_go_on(ns: &Namespace, keys: &[Bytes], round: u64) {
    let new = payload::prefix(100 + round, 4);
    let put = super::put_of(&new, BYTES, Durability::Cached);
    // A put that can be dropped is refused until the server has noticed that the slow clients do not read.
    let put = Put { retention: Retention::Keep, ..put };
    let outcomes = ns.put(&put, &Call::default().within(Duration::from_secs(10))).await.unwrap();
    assert!(outcomes.iter().all(PartOutcome::is_kept), "{outcomes:?}");
    assert_eq!(super::found(ns, keys, BYTES).await, keys.len());
}

/// A gRPC get must have a reply for every item at its deadline. Otherwise the client would take missing items for empty
/// ones.
#[tokio::test]
async fn at_the_deadline_of_a_grpc_get_every_item_is_named() {
    let (node, _client, ns, keys) = with_many_blocks().await;
    let mut raw = Raw::connect(&node).await;
    for deadline_ms in [1, 5, 50] {
        let mut replies = raw.blocks.get(get_of(ns.handle, &keys, deadline_ms)).await.unwrap().into_inner();
        let mut ended = vec![false; keys.len()];
        while let Some(reply) = replies.message().await.expect("a client that reads gets a complete reply") {
            ended[reply.item as usize] |= reply.last;
        }
        let unnamed = ended.iter().filter(|ended| !**ended).count();
        assert_eq!(unnamed, 0, "{} items had no reply, but the call succeeded", keys.len());
    }
}

#[tokio::test]
async fn a_grpc_get_that_is_not_read_before_its_deadline_ends_with_an_error() {
    let (node, _client, ns, keys) = with_many_blocks().await;
    let mut raw = Raw::connect(&node).await;
    let mut replies = raw.blocks.get(get_of(ns.handle, &keys, 1000)).await.unwrap().into_inner();
    let first = replies.message().await.unwrap().unwrap();
    assert_eq!(first.status, v1::PartStatus::Hit as i32);
    tokio::time::sleep(Duration::from_secs(13)).await;
    let ended = loop {
        match replies.message().await {
            Ok(Some(_)) => {}
            Ok(None) => break None,
            Err(status) => break Some(status.code()),
        }
    };
    assert_eq!(ended, Some(tonic::Code::DeadlineExceeded));
}

/// A client that continues to read after a long pause must get all its blocks.
#[tokio::test]
async fn clients_that_do_not_read_their_grpc_gets_leave_the_arena_to_others() {
    let (node, client, ns, keys) = with_many_blocks().await;
    let mut slow = Vec::new();
    for n in 0..16 {
        let mut raw = Raw::connect(&node).await;
        let mut replies = raw.blocks.get(get_of(ns.handle, &keys[n * 8..][..32], 120_000)).await.unwrap().into_inner();
        let first = replies.message().await.unwrap().unwrap();
        slow.push((raw, replies, first));
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    for round in 0..3 {
        others_go_on(&ns, &keys[150..], round).await;
    }
    let (_raw, mut replies, first) = slow.swap_remove(0);
    let mut hits = u32::from(first.last);
    while let Some(reply) = replies.message().await.unwrap() {
        assert_eq!(reply.status, v1::PartStatus::Hit as i32, "{:?} of {}", reply.reason(), reply.item);
        assert_eq!(
            reply.data,
            payload::block(&keys[reply.item as usize], BYTES)[reply.offset as usize..][..reply.data.len()]
        );
        hits += u32::from(reply.last);
    }
    assert_eq!(hits, 32);
    drop(slow);
    leaks::nothing_is_held(&client).await;
}

#[tokio::test]
async fn clients_that_do_not_read_their_block_connections_leave_the_arena_to_others() {
    let (node, client, ns, keys) = with_many_blocks().await;
    let mut slow = Vec::new();
    for n in 0..30 {
        let mut block = RawBlock::tcp(&node).await.greeted(InstanceId([n; 16])).await;
        for _ in 0..8 {
            block.send(Message::Get(get_of(ns.handle, &keys[..32], 120_000)), &[], None).await.unwrap();
        }
        slow.push(block);
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    others_go_on(&ns, &keys[150..], 0).await;
    drop(slow);
    leaks::nothing_is_held(&client).await;
}

/// A client begins a write and never ends it, but keeps its connection.
#[tokio::test]
async fn a_write_that_is_never_ended_gives_its_memory_back_at_its_deadline() {
    let limits = "reservation_ms = 300\ndefault_deadline_ms = 1000\n";
    let node = Node::start(Options { limits: limits.into(), ..Options::default() });
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let mut raw = Raw::connect(&node).await;
    let reservation_id = raw.slot(ns.handle, &payload::key(1, 0), BYTES as u64).await;
    let mut block = RawBlock::tcp(&node).await.greeted(raw.instance).await;
    let write = Message::Write(v1::WriteRequest { reservation_id, ..Default::default() });
    let begun = Envelope { call: 9, message: Some(write), ..Default::default() };
    let mut frame = bytes::BytesMut::new();
    kvkeep_wire::frame::encode(&begun, 4096, &mut frame);
    frame.extend_from_slice(&[7; 4096]);
    block.bytes(&frame).await.unwrap();
    leaks::nothing_is_held(&client).await;
    let answer = block.next().await.unwrap();
    assert_eq!((answer.call, answer.end, answer.error.is_some()), (9, true, true), "{answer:?}");
}

/// The connection is silent, or sends half of a TLS handshake, or HTTP/2 without a call.
#[tokio::test]
async fn a_connection_that_does_not_say_hello_is_closed() {
    let node = Node::start(Options::default());
    let _client = node.client().await;
    let settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let socket = node.data_dir().join("kvkeepd.sock");
    let closed = async |mut stream: Box<dyn Stream>, first: &[u8]| {
        stream.write_all(first).await.unwrap();
        let end = async { while stream.read(&mut [0; 4096]).await.is_ok_and(|n| n > 0) {} };
        tokio::time::timeout(LONG, end).await.is_ok()
    };
    for first in [&b""[..], &settings[..], &settings[..10]] {
        let tcp = tokio::net::TcpStream::connect(node.endpoint()).await.unwrap();
        assert!(closed(Box::new(tcp), first).await, "TCP, after {first:?}");
        let unix = tokio::net::UnixStream::connect(&socket).await.unwrap();
        assert!(closed(Box::new(unix), first).await, "the Unix socket, after {first:?}");
    }
}

trait Stream: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin {}
impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin> Stream for T {}

/// There are more silent connections than the server allows.
#[tokio::test]
async fn silent_connections_lock_nobody_out() {
    let limits = "[listen]\nmax_connections = 32\n";
    let node = Node::start(Options { limits: limits.into(), ..Options::default() });
    let mut silent = Vec::new();
    for _ in 0..64 {
        silent.push(tokio::net::TcpStream::connect(node.endpoint()).await.unwrap());
    }
    // The Unix socket has reserved connections, so an operator can connect at once.
    let socket = node.data_dir().join("kvkeepd.sock");
    let operator = Client::connect(ClientConfig::to(format!("unix:{}", socket.display()))).await.unwrap();
    assert!(operator.stats(&Call::default()).await.is_ok());
    // Other clients can connect when the server has closed the silent connections.
    eventually_within(LONG, "the silent connections are closed", async || {
        Client::connect(ClientConfig::to(node.endpoint())).await.is_ok()
    })
    .await;
}

/// A client reserves as much memory as it can, again and again, and never writes a byte.
#[tokio::test]
async fn a_client_that_only_reserves_leaves_memory_to_others() {
    let limits = super::stalled_writers::NO_STALLS.into();
    let node = Node::start(Options { dram_bytes: 64 << 20, limits, ..Options::default() });
    let mut hoarder = Raw::connect(&node).await;
    let handle = hoarder.namespace("test", &layouts::plain(BYTES as u64)).await;
    let mut reserved = 0;
    for n in 0..32 {
        let key = payload::key(n, 0);
        reserved += kvkeep_tests::raw::slots(&hoarder.reserve(handle, &[key], BYTES as u64).await.unwrap()).len();
    }
    assert!((2..=16).contains(&reserved), "{reserved} of 16 MiB are reserved");
    let ns = super::namespace(&node.client().await, &layouts::plain(BYTES as u64)).await;
    super::store(&ns, &payload::prefix(100, 8), BYTES, Durability::Cached).await;
}
