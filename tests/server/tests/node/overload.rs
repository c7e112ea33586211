//! More work than a node can do. It must refuse new work with a time for the next attempt, and serve everything else.

use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::convert::{self, Retention};
use kvkeep_client::engine::{Engine, EngineConfig};
use kvkeep_client::{Call, ClientConfig, Error, GetItem, LookupQuery, Namespace, Put};
use kvkeep_core::{Durability, ErrorKind, InstanceId, MissReason};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_tests::raw_block::RawBlock;
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::{eventually, patience};

const BYTES: usize = 1 << 20;

/// Keeps the node at its limit: begins one get after the other, and reads none. Each counts for half a second. Never ends.
async fn keep_busy(node: &Node, namespace: &Namespace, keys: &[Bytes]) {
    let get = v1::GetRequest {
        handle: Some(convert::handle_to_proto(namespace.handle)),
        items: keys.iter().map(|key| v1::GetItem { key: key.clone(), ..Default::default() }).collect(),
        ..Default::default()
    };
    let mut unread = Vec::new();
    loop {
        let mut client = RawBlock::unix(node).await.greeted(InstanceId(rand::random())).await;
        client.send(Message::Get(get.clone()), &[], None).await.unwrap();
        unread.push(client);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Repeats a call until it is refused.
async fn refusal<T>(mut call: impl AsyncFnMut() -> kvkeep_client::Result<T>) -> Error {
    let result = eventually("a call is refused", async || Some(call().await).filter(Result::is_err)).await;
    super::is_refused(result, ErrorKind::Throttled)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overloaded_node_refuses_lookups_and_puts_and_serves_what_it_has_admitted() {
    let limits = "max_transfers = 1\ninstance_grace_ms = 200\n".into();
    let node = Node::start(Options { limits, ..Options::default() });
    let client = node.client_with(|config| config.retry.max_attempts = 1).await;
    let (ns, call) = (super::namespace(&client, &layouts::plain(BYTES as u64)).await, Call::default());
    let keys = payload::prefix(1, 4);
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    let lease = ns.lookup(&LookupQuery::of(keys.clone()).leased(patience()), &call).await.unwrap().lease_id();
    let mut config = EngineConfig::new("test", layouts::plain(BYTES as u64), "weights-1");
    config.client = ClientConfig { liveness_timeout: patience(), ..ClientConfig::to(node.endpoint()) };
    let engine = Engine::open(config).unwrap();
    assert!(tokio::task::block_in_place(|| engine.ready(patience())).unwrap());

    let checks = async {
        let query = LookupQuery::of(keys.clone());
        assert!(refusal(async || ns.lookup(&query, &call).await).await.retry_after().is_some());
        let mut next = 100;
        let put = async || {
            next += 1;
            ns.put(&super::put_of(&payload::prefix(next, 1), BYTES, Durability::Cached), &call).await
        };
        assert!(refusal(put).await.retry_after().is_some());

        let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
        assert!(ns.get(&items, lease, &call).await.unwrap().iter().all(|part| part.is_hit()));
        let kept = super::put_of(&payload::prefix(2, 1), BYTES, Durability::Cached);
        let kept = ns.put(&Put { retention: Retention::Keep, ..kept }, &call).await.unwrap();
        assert!(kept[0].is_kept(), "{kept:?}");
        client.ping().await.unwrap();
        let stats = client.admin().status(&call).await.unwrap().stats.unwrap();
        let count = |name: &str| stats.counters[name];
        assert!(count("kvkeep_throttled_lookups_total") > 0 && count("kvkeep_throttled_puts_total") > 0);

        // An engine gets a miss, and computes the prompt.
        let missed = || tokio::task::block_in_place(|| engine.lookup(query.clone(), &call)).unwrap();
        eventually("a lookup of the engine is refused", async || missed().reason == Some(MissReason::Throttled)).await;
        ns.release(&lease.into_iter().collect::<Vec<_>>(), &[], &call).await.unwrap();
    };
    tokio::select! {
        () = keep_busy(&node, &ns, &keys) => {}
        () = checks => {}
    }
    drop(engine);
    leaks::nothing_is_held(&client).await;
    eventually("the node accepts lookups again", async || {
        ns.lookup(&LookupQuery::of(keys.clone()), &call).await.is_ok()
    })
    .await;
}
