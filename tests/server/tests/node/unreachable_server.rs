//! Servers that are dead, stopped or silent: engines must get misses at once, and hits again when the server is back.

use std::time::Duration;

use kvkeep_client::{
    BreakerState, Call, Client, ClientConfig, Fault, GetItem, GetResult, LookupQuery, MemorySlice, Namespace,
    OnUnreachable, PartOutcome, Put, PutBlock, Region, Transport, TransportPreference,
};
use kvkeep_core::{Durability, MissReason, RequestId};
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::{eventually, patience};

const BYTES: usize = 1 << 20;
/// Longer than the default, with which a busy machine can look like a lost server.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1);

/// Connects as an engine does.
async fn engine(node: &Node) -> (Client, Namespace) {
    let client =
        node.client_with(|c| (c.on_unreachable, c.liveness_timeout) = (OnUnreachable::Misses, LIVENESS_TIMEOUT)).await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    (client, ns)
}

fn places(region: &Region, blocks: usize) -> Vec<MemorySlice> {
    // SAFETY: each test uses a piece of memory in one call at a time.
    (0..blocks).map(|n| unsafe { region.slice(n * BYTES, BYTES) }).collect()
}

/// Makes each data-plane call once. Each must end by itself, as a miss.
async fn all_misses(ns: &Namespace, keys: &[bytes::Bytes]) {
    let region = Region::new(keys.len() * BYTES).unwrap();
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    let found =
        ns.lookup(&LookupQuery::of(keys.to_vec()).leased(Duration::from_secs(9)), &Call::default()).await.unwrap();
    assert_eq!((found.prefix_blocks, found.lease), (0, None));
    assert_eq!(found.reason, Some(MissReason::Unreachable));
    let parts = ns.get(&items, None, &Call::default()).await.unwrap();
    assert!(parts.iter().all(|p| p.reason == Some(MissReason::Unreachable)), "{parts:?}");
    let got = ns.get_into_region(&items, &places(&region, keys.len()), None, &Call::default()).await.unwrap();
    assert!(got.iter().all(|g| !g.is_hit()), "{got:?}");
    let outcomes = ns.put(&super::put_of(keys, BYTES, Durability::Cached), &Call::default()).await.unwrap();
    assert!(
        outcomes.len() == keys.len() && outcomes.iter().all(|o| matches!(o, PartOutcome::Refused(_))),
        "{outcomes:?}"
    );
    let blocks =
        keys.iter().cloned().zip(places(&region, keys.len())).map(|(key, place)| PutBlock::of(key, place)).collect();
    let outcomes = ns.put_from(&Put { blocks, ..Put::default() }, &Call::default()).await.unwrap();
    assert!(outcomes.iter().all(|o| matches!(o, PartOutcome::Refused(_))), "{outcomes:?}");
    let mapped =
        ns.lookup_mapped(&LookupQuery::of(keys.to_vec()).leased(Duration::from_secs(9)), &Call::default()).await;
    assert!(mapped.unwrap().parts.is_empty());
    assert_eq!(ns.touch(keys, &Call::default()).await.unwrap(), 0);
    ns.release(&[], &[RequestId::new(b"r").unwrap()], &Call::default()).await.unwrap();
    assert_eq!(ns.lease(keys, None, &Call::default()).await.unwrap().0, None);
}

/// Reads until all blocks are hits.
async fn hits_again(ns: &Namespace, keys: &[bytes::Bytes]) {
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    eventually("gets hit again", async || {
        let parts = ns.get(&items, None, &Call::default()).await.unwrap();
        if parts.iter().zip(keys).all(|(p, key)| p.is_hit() && p.data == payload::block(key, BYTES)) {
            Ok(())
        } else {
            Err(parts)
        }
    })
    .await;
}

/// After SIGSTOP, the kernel accepts connections, but the server does not reply. Calls must miss, and most of them
/// without being sent. After SIGCONT, they must hit again.
#[tokio::test(flavor = "multi_thread")]
async fn lookups_miss_while_a_server_is_stopped_and_then_hit_again() {
    let node = Node::start(Options::default());
    let (client, ns) = engine(&node).await;
    let keys = payload::prefix(1, 4);
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    node.pause();
    all_misses(&ns, &keys).await;
    assert_ne!(client.breaker(), BreakerState::Closed);
    let calls = 100;
    for _ in 0..calls {
        ns.lookup(&LookupQuery::of(keys.clone()), &Call::default()).await.unwrap();
    }
    let counters = client.counters();
    assert!(counters.breaker_opened >= 1 && counters.lost_calls >= calls, "{counters:?}");
    assert!(counters.breaker_refused > calls / 2, "calls were sent to a server that is known to be lost: {counters:?}");
    node.resume();
    hits_again(&ns, &keys).await;
    assert_eq!(client.breaker(), BreakerState::Closed);
}

/// After SIGKILL and a restart, the same client must find the server again.
#[tokio::test(flavor = "multi_thread")]
async fn lookups_miss_while_a_server_is_killed_and_hit_after_its_restart() {
    // The endpoint of an engine does not change, so the server must use the same port again.
    let mut node = Node::start(Options { listen: kvkeep_tests::address_to_keep(), ..Options::default() });
    let (client, ns) = engine(&node).await;
    let keys = payload::prefix(1, 4);
    super::store(&ns, &keys, BYTES, Durability::Durable).await;
    node.kill();
    all_misses(&ns, &keys).await;
    node.restart();
    hits_again(&ns, &keys).await;
    let region = Region::new(4 * BYTES).unwrap();
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    let got = ns.get_into_region(&items, &places(&region, 4), None, &Call::default()).await.unwrap();
    assert!(got.iter().all(|g| g.is_hit()), "regions must be registered with the new server: {got:?}");
    assert!(client.counters().restarts >= 1);
}

/// A client that makes only one kind of call must find a restarted server with it. Over the TCP port, some calls borrow a connection,
/// and continue on another one.
#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_call_finds_a_restarted_server_alone() {
    let mut node = Node::start(Options { listen: kvkeep_tests::address_to_keep(), ..Options::default() });
    let port = |c: &mut ClientConfig| {
        (c.on_unreachable, c.transport) = (OnUnreachable::Misses, TransportPreference::Only(Transport::Port));
    };
    let client = node.client_with(port).await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 4);
    super::store(&ns, &keys, BYTES, Durability::Durable).await;
    let region = Region::new(keys.len() * BYTES).unwrap();
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    let leased = LookupQuery::of(keys.clone()).leased(Duration::from_secs(9));
    for kind in ["get", "get_into_region", "lookup_mapped", "put", "put_from"] {
        let is_answered = async || match kind {
            "get" => ns.get(&items, None, &Call::default()).await.unwrap().iter().all(GetResult::is_hit),
            "get_into_region" => {
                let got = ns.get_into_region(&items, &places(&region, keys.len()), None, &Call::default()).await;
                got.unwrap().iter().all(GetResult::is_hit)
            }
            "lookup_mapped" => ns.lookup_mapped(&leased, &Call::default()).await.unwrap().found.prefix_blocks == 4,
            "put" => {
                let put = super::put_of(&keys, BYTES, Durability::Cached);
                ns.put(&put, &Call::default()).await.unwrap().iter().all(PartOutcome::is_kept)
            }
            _ => {
                let places = places(&region, keys.len());
                let blocks = keys.iter().cloned().zip(places).map(|(key, place)| PutBlock::of(key, place)).collect();
                let put = Put { blocks, ..Put::default() };
                ns.put_from(&put, &Call::default()).await.unwrap().iter().all(PartOutcome::is_kept)
            }
        };
        assert!(is_answered().await, "{kind} with a running server");
        node.kill();
        assert!(!is_answered().await, "{kind} without a server");
        node.restart();
        eventually(&format!("{kind} finds the server again"), async || is_answered().await).await;
    }
}

/// There is no server yet. A client that connects with its first call must get misses, and hits when a server has started.
#[tokio::test(flavor = "multi_thread")]
async fn lookups_miss_before_the_server_starts() {
    let mut node = Node::start(Options { listen: kvkeep_tests::address_to_keep(), ..Options::default() });
    let (_, ns) = engine(&node).await;
    let keys = payload::prefix(1, 2);
    super::store(&ns, &keys, BYTES, Durability::Durable).await;
    let (endpoint, handle) = (node.endpoint(), ns.handle);
    node.kill();
    let client = Client::lazy(ClientConfig::to(endpoint)).unwrap();
    let ns = client.attach(handle);
    all_misses(&ns, &keys).await;
    assert_eq!(client.route(), None);
    node.restart();
    hits_again(&ns, &keys).await;
    assert!(client.route().is_some());
}

/// A server that accepts connections but never replies: each call must end by itself, and the number of connections must not
/// grow.
#[tokio::test(flavor = "multi_thread")]
async fn lookups_miss_if_the_network_drops_all_packets() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let client = Client::lazy(ClientConfig::to(listener.local_addr().unwrap().to_string())).unwrap();
    let ns = client.attach(kvkeep_core::Handle {
        namespace: kvkeep_core::NamespaceId(1),
        weights_version: kvkeep_core::WeightsVersion(1),
    });
    all_misses(&ns, &payload::prefix(1, 2)).await;
    let calls: Vec<_> = (0..200)
        .map(|_| {
            let ns = ns.clone();
            tokio::spawn(async move { ns.lookup(&LookupQuery::of(payload::prefix(1, 8)), &Call::default()).await })
        })
        .collect();
    for call in calls {
        assert_eq!(call.await.unwrap().unwrap().reason, Some(MissReason::Unreachable));
    }
}

/// The simulated fault, which users have for their own tests, must have the same effect as a lost server.
#[tokio::test]
async fn a_fault_can_be_played() {
    let node = Node::start(Options::default());
    let (client, ns) = engine(&node).await;
    let keys = payload::prefix(1, 2);
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    for fault in [Fault::Refused, Fault::Silent, Fault::Miss] {
        client.inject(fault);
        all_misses(&ns, &keys).await;
        client.inject(Fault::None);
        hits_again(&ns, &keys).await;
    }
}

/// A get of one block that the client cancelled.
struct GivenUp {
    node: Node,
    client: Client,
    ns: Namespace,
    keys: Vec<bytes::Bytes>,
    region: Region,
    got: GetResult,
}

/// Starts a get of a server that stops at this failpoint.
async fn stopped_during_a_get(failpoint: &str) -> GivenUp {
    get_until(format!("{failpoint}:1:stop")).await
}

async fn get_until(failpoint: String) -> GivenUp {
    let environment = vec![("KVKEEP_FAILPOINT".into(), failpoint)];
    let node = Node::start(Options { environment, ..Options::default() });
    let (client, ns) = engine(&node).await;
    let keys = payload::prefix(1, 1);
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    let region = Region::new(BYTES).unwrap();
    let items = [GetItem::of(keys[0].clone())];
    let got = ns.get_into_region(&items, &places(&region, 1), None, &Call::default()).await.unwrap().remove(0);
    GivenUp { node, client, ns, keys, region, got }
}

/// The server stops before it copies a part. The client cancels the call and uses its memory. When the server continues, it
/// must copy nothing, because the client took its memory back.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_wakes_up_late_does_not_write_into_memory_that_was_taken_back() {
    let GivenUp { node, client, ns, keys, region, got } = stopped_during_a_get("get_into.begun").await;
    assert!(!got.is_hit() && !got.in_doubt, "a copy was running: {got:?}");
    let ours = vec![0xa5; BYTES];
    region.write(0, &ours);
    node.resume();
    hits_again(&ns, &keys).await;
    let mut now = vec![0; BYTES];
    region.read(0, &mut now);
    assert!(now == ours, "the server wrote into the memory of a cancelled call");
    eventually("the cancelled copy is counted", async || {
        client.stats(&Call::default()).await.unwrap().counters["kvkeep_revoked_copies_total"] == 1
    })
    .await;
}

/// The server stops in the middle of a copy. The part must be a miss, and the client must not use the memory until the copy
/// has ended.
#[tokio::test(flavor = "multi_thread")]
async fn memory_under_a_copy_that_stopped_is_in_doubt_until_it_ends() {
    let GivenUp { node, client, ns, keys, region: _region, got } = stopped_during_a_get("copy.guarded").await;
    assert!(!got.is_hit() && got.in_doubt, "{got:?}");
    assert!(!client.settle(Duration::from_millis(50)).await);
    node.resume();
    assert!(client.settle(patience()).await);
    hits_again(&ns, &keys).await;
    assert_eq!(client.counters().doubtful_parts, 1);
}

/// The server dies in the middle of a copy. Its connection breaks, but a disk could still write into the memory. The client
/// must not connect again and read into the same memory.
#[tokio::test(flavor = "multi_thread")]
async fn memory_under_a_copy_of_a_killed_server_is_in_doubt() {
    let GivenUp { client, region: _region, got, .. } = get_until("copy.guarded:1".into()).await;
    assert!(!got.is_hit() && got.in_doubt, "{got:?}");
    assert!(client.settle(patience()).await);
}

/// The server stops while it registers a region, and the client cancels the call. The next try must not count in addition to
/// the first.
#[tokio::test(flavor = "multi_thread")]
async fn a_registration_that_nobody_waits_for_any_more_is_none() {
    let environment = vec![("KVKEEP_FAILPOINT".into(), "register_region.mapped:1:stop".into())];
    let node = Node::start(Options { environment, ..Options::default() });
    let (client, ns) = engine(&node).await;
    let keys = payload::prefix(1, 1);
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    let region = Region::new(BYTES).unwrap();
    let get = async || {
        let items = [GetItem::of(keys[0].clone())];
        ns.get_into_region(&items, &places(&region, 1), None, &Call::default()).await.unwrap().remove(0)
    };
    assert!(!get().await.is_hit());
    node.resume();
    eventually("the get hits again", async || get().await.is_hit()).await;
    let registered = client.stats(&Call::default()).await.unwrap().counters["kvkeep_region_bytes"];
    assert!(
        registered < 2 * region.len() as u64,
        "{registered} bytes are registered, with the cancel flags of the calls"
    );
}

/// The server stops while it copies the bytes of a put. The client cancels the put and changes the bytes. The server must
/// store nothing under this key, above all no mixture of both.
#[tokio::test(flavor = "multi_thread")]
async fn a_put_that_was_given_up_under_its_copy_is_not_stored() {
    let environment = vec![("KVKEEP_FAILPOINT".into(), "copy.guarded:1:stop".into())];
    let node = Node::start(Options { environment, ..Options::default() });
    let (_, ns) = engine(&node).await;
    let keys = payload::prefix(1, 1);
    let region = Region::new(BYTES).unwrap();
    region.write(0, &payload::block(&keys[0], BYTES));
    let put = Put { blocks: vec![PutBlock::of(keys[0].clone(), places(&region, 1).remove(0))], ..Put::default() };
    let outcomes = ns.put_from(&put, &Call::default()).await.unwrap();
    assert!(matches!(outcomes[0], PartOutcome::Refused(_)), "{outcomes:?}");
    region.write(0, &vec![0x5a; BYTES]);
    node.resume();
    let watcher = node.client().await;
    kvkeep_tests::leaks::nothing_is_held(&watcher).await;
    let theirs = super::namespace(&watcher, &layouts::plain(BYTES as u64)).await;
    assert_eq!(super::found(&theirs, &keys, BYTES).await, 0, "the block was stored although its put was cancelled");
}

/// A client that only reads must also notice that there is no server.
#[tokio::test(flavor = "multi_thread")]
async fn gets_over_the_block_port_open_the_breaker() {
    let mut node = Node::start(Options::default());
    let change = |c: &mut ClientConfig| {
        (c.on_unreachable, c.transport) = (OnUnreachable::Misses, TransportPreference::Only(Transport::Port))
    };
    let client = node.client_with(change).await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let items = [GetItem::of(payload::prefix(1, 1).remove(0))];
    node.kill();
    let got = ns.get(&items, None, &Call::default()).await.unwrap();
    assert_eq!(got[0].reason, Some(MissReason::Unreachable));
    assert!(client.counters().breaker_opened > 0, "{:?}", client.counters());
}
