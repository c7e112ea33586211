//! Clients that reserve parts and then send nothing, as a paused engine does.

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream;
use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Namespace, PartOutcome, Put, PutBlock, Retention, Transport, TransportPreference, convert};
use kvkeep_core::{Durability, RequestId};
use kvkeep_proto::v1;
use kvkeep_tests::gpu::{EngineMemory, Place};
use kvkeep_tests::raw::{self, Raw};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::{eventually, patience};

use super::unshared_memory;

/// A setting with which every writer counts as making progress.
pub const NO_STALLS: &str = "stall_ms = 600000\n";
const QUICK_STALLS: &str = "stall_ms = 200\n";
const BYTES: usize = unshared_memory::BYTES;
const LIMIT: u64 = 16 << 20;
const TRANSPORTS: [Transport; 2] = [Transport::Socket, Transport::Port];

/// No reservation expires during a test.
fn start(limits: &str) -> Node {
    Node::start(Options { limits: format!("reservation_ms = 600000\n{limits}"), ..Options::default() })
}

async fn connect(node: &Node, transport: Transport) -> Namespace {
    let client = node.client_with(|config| config.transport = TransportPreference::Only(transport)).await;
    super::namespace(&client, &layouts::any_size(LIMIT)).await
}

fn patient_call() -> Call {
    Call::default().within(patience())
}

fn kept_put(keys: &[Bytes], bytes: usize) -> Put {
    Put { retention: Retention::Keep, ..super::put_of(keys, bytes, Durability::Cached) }
}

fn assert_all_stored(outcomes: &[PartOutcome], count: usize) {
    let stored = outcomes.iter().filter(|outcome| matches!(outcome, PartOutcome::Stored { .. }));
    assert_eq!(stored.count(), count, "{outcomes:?}");
}

/// Returns a new client, and the reservations that it has got for all of these keys.
async fn stalled_writer(node: &Node, ns: &Namespace, keys: &[Bytes], bytes: usize) -> (Raw, Vec<u64>) {
    let mut writer = Raw::connect(node).await;
    let slots = raw::slots(&writer.reserve(ns.handle, keys, bytes as u64).await.unwrap());
    assert_eq!(slots.len(), keys.len());
    (writer, slots)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_that_must_keep_its_blocks_overtakes_another_writer_on_every_route() {
    let call = patient_call();
    for transport in TRANSPORTS {
        let node = start(NO_STALLS);
        let ns = connect(&node, transport).await;
        for prefix in 0..6 {
            let keys = payload::prefix(prefix, 8);
            // The shorter put fits into a single frame.
            let bytes = if prefix == 0 { 1024 } else { BYTES };
            let (mut other, slots) = stalled_writer(&node, &ns, &keys, bytes).await;
            let from_engine = async |place| {
                let memory = EngineMemory::new(place, keys.len() * BYTES);
                keys.iter().enumerate().for_each(|(n, key)| memory.write(n * BYTES, &payload::block(key, BYTES)));
                let slices = memory.slices_of(keys.len(), BYTES);
                let blocks = keys.iter().zip(slices).map(|(key, slice)| PutBlock::of(key.clone(), slice)).collect();
                ns.put_from(&Put { blocks, retention: Retention::Keep, ..Put::default() }, &call).await
            };
            let outcomes = match prefix {
                0 | 1 => ns.put(&kept_put(&keys, bytes), &call).await,
                2 => ns.put(&super::put_of(&keys, bytes, Durability::Durable), &call).await,
                3 => ns.put_from(&unshared_memory::put_of(&keys), &call).await,
                _ => from_engine(Place::BOTH[prefix as usize - 4]).await,
            };
            assert_all_stored(&outcomes.unwrap(), keys.len());

            let halves = |slot: &u64| {
                [0..bytes / 2, bytes / 2..bytes].map(|half| (*slot, half.start as u64, vec![0; half.len()].into()))
            };
            other.write(slots.iter().flat_map(halves).collect()).await.unwrap();
            let late = other.commit(slots.iter().map(|slot| (*slot, Vec::new())).collect()).await.unwrap();
            assert!(late.results.iter().all(|result| result.superseded), "{late:?}");
            assert_eq!(super::found(&ns, &keys, bytes).await, keys.len());
        }
        leaks::nothing_is_held(ns.client()).await;
    }
}

#[tokio::test]
async fn a_put_in_one_grpc_call_overtakes_another_writer() {
    let node = start(NO_STALLS);
    let ns = connect(&node, Transport::Port).await;
    let keys = payload::prefix(1, 1);
    let _other = stalled_writer(&node, &ns, &keys, 4096).await;
    let part = v1::PutPart { length: 4096, ..Default::default() };
    let reserve = v1::ReserveRequest {
        handle: Some(convert::handle_to_proto(ns.handle)),
        blocks: vec![v1::PutBlock { key: keys[0].clone(), parts: vec![part], token_ids: Vec::new() }],
        ..Default::default()
    };
    let message = v1::PutRequest { reserve: Some(reserve), data: payload::block(&keys[0], 4096), crc32: Vec::new() };
    let reply = Raw::without_hello(&node).await.blocks.put(stream::iter([message])).await.unwrap();
    assert_eq!(reply.get_ref().stored_parts, 1);
    assert_eq!(super::found(&ns, &keys, 4096).await, 1);
}

#[tokio::test]
async fn a_put_that_may_drop_its_blocks_gives_way_until_the_other_writer_has_stalled() {
    for (limits, stalls) in [(NO_STALLS, false), (QUICK_STALLS, true)] {
        let node = start(limits);
        let ns = connect(&node, Transport::Port).await;
        let keys = payload::prefix(1, 1);
        let _other = stalled_writer(&node, &ns, &keys, BYTES).await;
        if stalls {
            let is_set_aside = |stats: &v1::StatsReply| stats.counters["kvkeep_stalled_bytes"] == BYTES as u64;
            leaks::wait_for_stats(ns.client(), "the writer has stalled", is_set_aside).await;
        }
        let outcome =
            ns.put(&super::put_of(&keys, BYTES, Durability::Cached), &patient_call()).await.unwrap().remove(0);
        assert_eq!(matches!(outcome, PartOutcome::InProgressElsewhere { .. }), !stalls, "{outcome:?}");
        assert_eq!(super::found(&ns, &keys, BYTES).await, usize::from(stalls));
    }
}

#[tokio::test]
async fn any_number_of_stalled_writers_leaves_the_limit_to_their_tenant_and_holds_bounded_memory() {
    let node = start(&format!("max_reserved_bytes = {LIMIT}\n{QUICK_STALLS}"));
    let ns = connect(&node, Transport::Port).await;
    let call = patient_call();
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    let mut writers = Vec::new();
    for round in 0..5 {
        // One part of this size leaves no room for any other of the tenant.
        writers.push(stalled_writer(&node, &ns, &payload::prefix(100 + round, 1), 12 << 20).await);
        let keys = payload::prefix(round, 4);
        assert_all_stored(&ns.put(&kept_put(&keys, BYTES), &call).await.unwrap(), keys.len());
        let id = round.to_string();
        ns.sessions().open(&id, &open, &call).await.unwrap();
        ns.sessions().append(&id, &Append { token_ids: vec![7, 8, 9], ..Append::default() }, &call).await.unwrap();
    }
    let stats = ns.client().stats(&call).await.unwrap();
    assert_eq!((stats.reserved_bytes, stats.counters["kvkeep_stalled_bytes"]), (24 << 20, 24 << 20));
    for (round, (mut writer, slots)) in writers.into_iter().enumerate() {
        let chunks = (0..12).map(|n| (slots[0], n << 20, vec![0; 1 << 20].into()));
        writer.write(chunks.collect()).await.unwrap();
        let error = writer.commit(vec![(slots[0], Vec::new())]).await.unwrap().results.remove(0).error;
        assert_eq!(error.map(|error| error.kind), (round >= 2).then(|| "expired".to_owned()), "writer {round}");
    }
    leaks::nothing_is_held(ns.client()).await;
}

#[tokio::test]
async fn stalled_writers_leave_half_of_a_quota_to_their_tenant() {
    let node = start(QUICK_STALLS);
    let ns = connect(&node, Transport::Port).await;
    let call = patient_call();
    ns.client().admin().set_quota("default", Some(16 << 20), None, &call).await.unwrap();
    let _other = stalled_writer(&node, &ns, &payload::prefix(9, 4), 4 << 20).await;
    let keys = payload::prefix(1, 2);
    eventually("the quota has room", async || {
        let outcomes = ns.put(&kept_put(&keys, 4 << 20), &call).await.unwrap();
        if outcomes.iter().all(PartOutcome::is_kept) { Ok(()) } else { Err(outcomes) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_puts_of_one_client_need_no_request_ids_of_their_own() {
    let node = start("");
    for transport in TRANSPORTS {
        let ns = connect(&node, transport).await;
        for round in 0..10 {
            let request_id = RequestId::new(if round % 2 == 0 { b"" } else { b"same" }).unwrap();
            let call = Call { request_id, ..patient_call() };
            let keys = payload::prefix(100 * transport as u64 + round, 4);
            let mut put = kept_put(&keys, BYTES);
            if round >= 6 {
                put.retention = Retention::default();
            }
            for outcomes in join_all((0..4).map(|_| ns.put(&put, &call))).await {
                let outcomes = outcomes.unwrap();
                let may_skip = |outcome: &_| round >= 6 && matches!(outcome, PartOutcome::InProgressElsewhere { .. });
                assert!(outcomes.iter().all(|outcome| outcome.is_kept() || may_skip(outcome)), "{outcomes:?}");
            }
            assert_eq!(super::found(&ns, &keys, BYTES).await, keys.len());
        }
        leaks::nothing_is_held(ns.client()).await;
    }
}
