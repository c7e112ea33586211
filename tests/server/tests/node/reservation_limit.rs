//! Puts and appends that arrive while other writers have used up `limits.max_reserved_bytes`.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream;
use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Namespace, PartOutcome, Put, PutBlock, PutPart, Retention, Transport, TransportPreference};
use kvkeep_core::{Durability, ErrorKind, RankId};
use kvkeep_proto::v1;
use kvkeep_tests::gpu::{EngineMemory, Place};
use kvkeep_tests::raw::{self, Raw};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::patience;
use kvkeep_wire::convert;

use super::stalled_writers::NO_STALLS;
use super::unshared_memory;

const LIMIT: u64 = 16 << 20;
const BYTES: usize = unshared_memory::BYTES;
const TRANSPORTS: [Transport; 2] = [Transport::Socket, Transport::Port];
const REFUSED_PARTS: &str = "kvkeep_put_refused_parts_total";

fn start() -> Node {
    Node::start(Options { limits: format!("max_reserved_bytes = {LIMIT}\n{NO_STALLS}"), ..Options::default() })
}

/// Connects a client with few connections and no retries, neither of which may limit a wait.
async fn connect(node: &Node, transport: Transport) -> Namespace {
    let client = node.client_with(|config| {
        config.transport = TransportPreference::Only(transport);
        config.block_connections = 2;
        config.retry.max_attempts = 1;
    });
    super::namespace(&client.await, &layouts::any_size(LIMIT)).await
}

fn patient_call() -> Call {
    Call::default().within(patience())
}

fn kept_put(keys: &[Bytes], bytes: usize) -> Put {
    Put { retention: Retention::Keep, ..super::put_of(keys, bytes, Durability::Cached) }
}

async fn refused_parts(ns: &Namespace) -> u64 {
    ns.client().stats(&Call::default()).await.unwrap().counters[REFUSED_PARTS]
}

/// Reserves the whole limit for another client. Returns that client, and the request that releases it.
async fn use_up_limit(node: &Node, ns: &Namespace) -> (Raw, v1::ReleaseRequest) {
    let mut other = Raw::connect(node).await;
    let reservation_ids = raw::slots(&other.reserve(ns.handle, &payload::prefix(999, 1), LIMIT).await.unwrap());
    assert_eq!(reservation_ids.len(), 1);
    (other, v1::ReleaseRequest { reservation_ids, ..Default::default() })
}

/// Runs `work` while the limit is used up, and frees the limit once the server has refused several attempts.
async fn behind_another_writer<T>(node: &Node, ns: &Namespace, work: impl Future<Output = T>) -> T {
    let (mut other, release) = use_up_limit(node, ns).await;
    let enough = refused_parts(ns).await + 5;
    let mut work = Box::pin(work);
    let refusals =
        leaks::wait_for_stats(ns.client(), "the call waits", |stats| stats.counters[REFUSED_PARTS] >= enough);
    tokio::select! {
        _ = &mut work => panic!("the call has ended instead of waiting for the other writer"),
        () = refusals => {}
    }
    other.blocks.release(release).await.unwrap();
    work.await
}

async fn assert_stored(ns: &Namespace, keys: &[Bytes], bytes: usize, outcomes: &[PartOutcome]) {
    assert!(outcomes.len() == keys.len() && outcomes.iter().all(PartOutcome::is_kept), "{outcomes:?}");
    assert_eq!(super::found(ns, keys, bytes).await, keys.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_that_keeps_its_blocks_waits_for_other_writers_on_every_route() {
    let call = patient_call();
    for transport in TRANSPORTS {
        let node = start();
        let ns = connect(&node, transport).await;
        // The shorter put fits into a single frame.
        for (prefix, bytes) in [(1, 1024), (2, BYTES)] {
            let keys = payload::prefix(prefix, 3);
            let outcomes = behind_another_writer(&node, &ns, ns.put(&kept_put(&keys, bytes), &call)).await;
            assert_stored(&ns, &keys, bytes, &outcomes.unwrap()).await;
        }
        for (prefix, place) in (3..).zip(Place::BOTH) {
            let keys = payload::prefix(prefix, 3);
            let memory = EngineMemory::new(place, keys.len() * BYTES);
            keys.iter().enumerate().for_each(|(n, key)| memory.write(n * BYTES, &payload::block(key, BYTES)));
            let blocks =
                keys.iter().zip(memory.slices_of(3, BYTES)).map(|(key, slice)| PutBlock::of(key.clone(), slice));
            let put = Put { blocks: blocks.collect(), retention: Retention::Keep, ..Put::default() };
            let outcomes = behind_another_writer(&node, &ns, ns.put_from(&put, &call)).await;
            assert_stored(&ns, &keys, BYTES, &outcomes.unwrap()).await;
        }
        let keys = payload::prefix(5, 8);
        let from_heap = unshared_memory::put_of(&keys);
        let outcomes = behind_another_writer(&node, &ns, ns.put_from(&from_heap, &call)).await;
        assert_stored(&ns, &keys, BYTES, &outcomes.unwrap()).await;
        leaks::nothing_is_held(ns.client()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_puts_leave_the_connections_to_the_puts_that_they_wait_for() {
    let call = patient_call();
    for transport in TRANSPORTS {
        let node = start();
        let ns = connect(&node, transport).await;
        let prefixes = Vec::from_iter((1..=8).map(|prefix| payload::prefix(prefix, 6)));
        let puts = Vec::from_iter(prefixes.iter().map(|keys| kept_put(keys, BYTES)));
        let results = join_all(puts.iter().map(|put| ns.put(put, &call))).await;
        for (keys, outcomes) in prefixes.iter().zip(results) {
            assert_stored(&ns, keys, BYTES, &outcomes.unwrap()).await;
        }
        leaks::nothing_is_held(ns.client()).await;
    }
}

#[tokio::test]
async fn a_put_that_may_drop_its_blocks_does_not_wait() {
    let node = start();
    let ns = connect(&node, Transport::Port).await;
    let _other = use_up_limit(&node, &ns).await;
    let put = super::put_of(&payload::prefix(1, 1), BYTES, Durability::Cached);
    let outcomes = ns.put(&put, &patient_call()).await.unwrap();
    assert!(matches!(&outcomes[..], [PartOutcome::Refused(error)] if error.is_throttled()), "{outcomes:?}");
    assert_eq!(refused_parts(&ns).await, 1);
}

#[tokio::test]
async fn a_put_that_waits_in_vain_names_the_limit_for_every_block() {
    let node = start();
    let ns = connect(&node, Transport::Port).await;
    let _other = use_up_limit(&node, &ns).await;
    let call = Call::default().within(Duration::from_secs(3));
    let outcomes = ns.put(&kept_put(&payload::prefix(1, 3), BYTES), &call).await.unwrap();
    assert_eq!(outcomes.len(), 3);
    for outcome in outcomes {
        let PartOutcome::Refused(error) = outcome else { panic!("{outcome:?}") };
        assert!(error.is_throttled() && error.to_string().contains("limits.max_reserved_bytes"), "{error}");
    }
}

#[tokio::test]
async fn the_token_ids_of_an_append_wait_for_other_writers() {
    let node = start();
    let ns = connect(&node, Transport::Port).await;
    let call = patient_call();
    let sessions = ns.sessions();
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    sessions.open("a", &open, &call).await.unwrap();
    let append = Append { token_ids: vec![7, 8, 9], ..Append::default() };
    behind_another_writer(&node, &ns, sessions.append("a", &append, &call)).await.unwrap();
    assert_eq!(sessions.tokens_all("a", &call).await.unwrap().ids, append.token_ids);
}

#[tokio::test]
async fn a_put_in_one_grpc_call_names_the_limit_that_kept_it_from_overtaking_another_writer() {
    let node = start();
    let ns = connect(&node, Transport::Port).await;
    let _other = use_up_limit(&node, &ns).await;
    let key = payload::prefix(999, 1).remove(0);
    let data = payload::block(&key, 4096);
    let parts = vec![v1::PutPart { length: 4096, ..Default::default() }];
    let reserve = v1::ReserveRequest {
        ctx: Some(v1::CallContext { deadline_ms: 2000, ..Default::default() }),
        handle: Some(convert::handle_to_proto(ns.handle)),
        blocks: vec![v1::PutBlock { key, parts, token_ids: Vec::new() }],
        ..Default::default()
    };
    let message = v1::PutRequest { reserve: Some(reserve), data, crc32: Vec::new() };
    let refusal = Raw::without_hello(&node).await.blocks.put(stream::iter([message])).await.unwrap_err();
    let error = raw::detail(&refusal);
    assert_eq!(error.kind, "throttled");
    assert!(error.message.contains("limits.max_reserved_bytes"), "{error:?}");
}

#[tokio::test]
async fn a_block_that_can_never_be_reserved_is_too_large_and_one_at_the_limit_is_stored() {
    const PART_BYTES: usize = LIMIT as usize / 4;
    let node = start();
    let ns = super::namespace(&node.client().await, &layouts::ranked(3, PART_BYTES as u64)).await;
    let put_ranks = async |ranks: u16| {
        let mut put = kept_put(&payload::prefix(1, 1), PART_BYTES);
        let part = put.blocks[0].parts.remove(0);
        put.blocks[0].parts.extend((0..ranks).map(|rank| PutPart { rank: RankId(rank), ..part.clone() }));
        let outcomes = ns.put(&put, &Call::default()).await.unwrap();
        assert_eq!(outcomes.len(), usize::from(ranks));
        outcomes
    };
    for outcome in put_ranks(3).await {
        let PartOutcome::Refused(error) = outcome else { panic!("{outcome:?}") };
        super::is_refused::<()>(Err(error), ErrorKind::TooLarge);
    }
    assert!(put_ranks(2).await.iter().all(PartOutcome::is_kept));
    assert!(put_ranks(3).await.iter().all(PartOutcome::is_kept), "parts that are present need no reservation");
    leaks::nothing_is_held(ns.client()).await;
}
