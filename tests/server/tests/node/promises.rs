//! Durability with a time to live. Its end must affect only the put that had it, whichever client made the put, and also
//! after restarts.

use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Namespace, PartOutcome, Put};
use kvkeep_core::Durability;
use kvkeep_tests::raw::Raw;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::eventually;

const BYTES: usize = 4096;
/// Time to live that is long enough for the steps before its end, even on a busy machine.
const SHORT: Duration = Duration::from_secs(5);

async fn namespace(node: &Node) -> Namespace {
    super::namespace(&node.client().await, &layouts::any_size(BYTES as u64)).await
}

async fn put(ns: &Namespace, keys: &[Bytes], durability: Durability, ttl: Option<Duration>) {
    let put = Put { ttl, ..super::put_of(keys, BYTES, durability) };
    let outcomes = ns.put(&put, &Call::default()).await.unwrap();
    assert!(outcomes.iter().all(PartOutcome::is_kept), "{outcomes:?}");
}

/// Waits until the time to live of a block has ended.
async fn ended(ns: &Namespace, key: &Bytes) {
    eventually("the time to live ends", async || super::found(ns, std::slice::from_ref(key), BYTES).await == 0).await;
}

#[tokio::test]
async fn a_time_to_live_ends_no_promise_but_its_own() {
    let node = Node::start(Options::default());
    let ns = namespace(&node).await;
    let keys = payload::prefix(1, 7);
    let one = |n: usize| &keys[n..=n];
    put(&ns, &keys[..6], Durability::Cached, Some(SHORT)).await;
    put(&ns, one(6), Durability::Durable, Some(SHORT)).await;
    // Other clients find these blocks already stored, or make them durable. A session refers to one of them.
    put(&ns, one(0), Durability::Cached, None).await;
    put(&ns, one(1), Durability::Cached, Some(Duration::from_secs(3600))).await;
    put(&ns, one(2), Durability::Durable, None).await;
    put(&ns, one(6), Durability::Durable, None).await;
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    ns.sessions().open("s", &open, &Call::default()).await.unwrap();
    let append = Append { keys: one(3).to_vec(), ..Append::default() };
    ns.sessions().append("s", &append, &Call::default()).await.unwrap();
    // A put with a shorter time must not shorten a longer one.
    put(&ns, one(2), Durability::Durable, Some(Duration::from_millis(1))).await;

    ended(&ns, &keys[5]).await;
    for n in [0, 1, 2, 3, 6] {
        assert_eq!(super::found(&ns, one(n), BYTES).await, 1, "block {n} must stay longer");
    }
    assert_eq!(super::found(&ns, one(4), BYTES).await, 0);
}

#[tokio::test]
async fn a_time_to_live_outlives_the_server_and_so_does_what_lifts_it() {
    let mut node = Node::start(Options::default());
    let ns = namespace(&node).await;
    let keys = payload::prefix(1, 4);
    let one = |n: usize| &keys[n..=n];
    put(&ns, one(0), Durability::Durable, Some(SHORT)).await;
    put(&ns, one(1), Durability::Cached, Some(SHORT)).await;
    put(&ns, &keys[2..], Durability::Durable, Some(SHORT)).await;
    put(&ns, one(2), Durability::Durable, None).await;
    // From DRAM first, and then from NVMe only.
    node.kill();
    node.restart();
    put(&namespace(&node).await, one(3), Durability::Durable, Some(Duration::from_secs(3600))).await;
    node.kill();
    super::restart::forget_memory(&node);
    node.restart();
    let ns = namespace(&node).await;
    ended(&ns, &keys[0]).await;
    ended(&ns, &keys[1]).await;
    assert_eq!(super::found(&ns, &keys[2..], BYTES).await, 2, "acknowledged as durable for a longer time");
}

/// The durability of one client ends. The block must then be cached again, as another client has put it.
#[tokio::test]
async fn a_cache_block_that_was_durable_for_a_while_is_a_cache_block_again() {
    let node = Node::start(Options::default());
    let ns = namespace(&node).await;
    let keys = payload::prefix(1, 1);
    put(&ns, &keys, Durability::Cached, None).await;
    put(&ns, &keys, Durability::Durable, Some(Duration::from_secs(1))).await;
    eventually("the time as a durable block ends", async || {
        node.client().await.admin().fsck(false, &Call::default()).await.unwrap().durable_parts == 0
    })
    .await;
    assert_eq!(super::found(&ns, &keys, BYTES).await, 1);
}

/// A client disconnects while the index does not have its durable put yet. If the next client puts the same block as
/// durable, its acknowledgement must wait for the index too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acknowledged_part_is_durable_although_another_client_left_while_it_was_saved() {
    let mut node = Node::start(Options::default());
    let ns = namespace(&node).await;
    // Over gRPC, the server drops a call when its client disconnects.
    let mut grpc = Raw::connect(&node).await;
    // A block that expires early on a slow machine is stored again by its next put.
    let (keys, ttl) = (payload::prefix(1, 60), Duration::from_secs(1));
    let durable_for = |key, more| put(&ns, key, Durability::Durable, Some(ttl + Duration::from_millis(more)));
    for (n, one) in keys.iter().enumerate() {
        let key = std::slice::from_ref(one);
        durable_for(key, 0).await;
        let patience = Duration::from_micros(500 + 80 * n as u64);
        let data = payload::block(one, BYTES);
        let goes_away = tokio::time::timeout(patience, grpc.put(ns.handle, one, &data, Durability::Durable));
        // Other puts keep the index busy with this block, so this one has to wait.
        let _ = tokio::join!(durable_for(key, 50), durable_for(key, 100), durable_for(key, 150), goes_away);
        put(&ns, key, Durability::Durable, None).await;
    }
    node.kill();
    node.restart();
    // This time to live ends after all the others.
    let (ns, last) = (namespace(&node).await, payload::prefix(2, 1));
    put(&ns, &last, Durability::Durable, Some(ttl + Duration::from_millis(150))).await;
    ended(&ns, &last[0]).await;
    assert_eq!(super::found(&ns, &keys, BYTES).await, keys.len(), "every put was acknowledged without a time limit");
}
