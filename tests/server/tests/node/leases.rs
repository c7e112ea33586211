//! Leases: which blocks they protect, how long, and how many there can be.

use std::time::Duration;

use kvkeep_client::{Call, GetItem, LookupQuery};
use kvkeep_core::{Durability, ErrorKind, LeaseId, PartStatus, RequestId};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};

fn request(n: u32) -> RequestId {
    RequestId::new(&n.to_be_bytes()).unwrap()
}

#[tokio::test]
async fn ten_thousand_leases_are_held_and_released() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(4096)).await;
    let keys = payload::prefix(1, 4);
    super::store(&ns, &keys, 1024, Durability::Cached).await;
    for slice in (0..10_000u32).collect::<Vec<_>>().chunks(250) {
        let queries: Vec<_> = slice
            .iter()
            .map(|n| LookupQuery {
                request_id: request(*n),
                ..LookupQuery::of(keys.clone()).leased(Duration::from_secs(60))
            })
            .collect();
        for found in ns.lookup_many(&queries, &Call::default()).await.unwrap() {
            let lease = found.unwrap().lease.expect("the lookup asked for a lease and found blocks");
            assert_eq!(lease.blocks, 4);
        }
    }
    let stats = client.stats(&Call::default()).await.unwrap();
    assert_eq!(stats.leases, 10_000);
    assert_eq!(client.admin().leases(10, &Call::default()).await.unwrap().total, 10_000);
    let requests: Vec<_> = (0..10_000).map(request).collect();
    for some in requests.chunks(5_000) {
        assert_eq!(client.release(&[], some, &Call::default()).await.unwrap(), 5_000);
    }
    assert_eq!(client.release(&[], &requests[..5_000], &Call::default()).await.unwrap(), 0, "release is idempotent");
    leaks::nothing_is_held(&client).await;
}

#[tokio::test]
async fn a_request_counts_as_one_use_of_a_block() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(4096)).await;
    let keys = payload::prefix(1, 4);
    super::store(&ns, &keys, 1024, Durability::Cached).await;
    let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
    let uses = async || ns.explain(&keys[2], &Call::default()).await.unwrap().block.unwrap().accesses;
    let stored = uses().await;
    // A connector looks up in one process and reads in another, which does not have the id of the lease.
    let call = Call::of(request(1));
    ns.lookup(&LookupQuery::of(keys.clone()).leased(Duration::from_secs(60)), &call).await.unwrap();
    assert_eq!(uses().await, stored + 1);
    assert!(ns.get(&items, None, &call).await.unwrap().iter().all(|part| part.status == PartStatus::Hit));
    assert_eq!(ns.touch(&keys, &call).await.unwrap(), 4);
    ns.lookup(&LookupQuery::of(keys.clone()).leased(Duration::from_secs(60)), &call).await.unwrap();
    assert_eq!(uses().await, stored + 1, "several uses by one request count once");
    // Another request, and one whose lease has ended.
    assert_eq!(ns.touch(&keys, &Call::of(request(2))).await.unwrap(), 4);
    assert_eq!(uses().await, stored + 2);
    client.release(&[], &[request(1)], &call).await.unwrap();
    assert!(ns.get(&items, None, &call).await.unwrap().iter().all(|part| part.status == PartStatus::Hit));
    assert_eq!(uses().await, stored + 3);
}

#[tokio::test]
async fn an_instance_over_its_bound_of_leases_is_throttled_and_others_are_not() {
    let node = Node::start(Options { limits: "max_leases_per_instance = 100\n".into(), ..Options::default() });
    let (client, other) = (node.client_with(|c| c.retry.max_attempts = 1).await, node.client().await);
    let ns = super::namespace(&client, &layouts::any_size(4096)).await;
    let keys = payload::prefix(1, 2);
    super::store(&ns, &keys, 1024, Durability::Cached).await;
    let query = LookupQuery::of(keys).leased(Duration::from_secs(60));
    for n in 0..100 {
        assert!(ns.lookup(&query, &Call::of(request(n))).await.unwrap().lease.is_some());
    }
    let call = |n| Call::of(request(n));
    let refused = ns.lookup(&query, &call(100)).await;
    let held = match refused {
        Ok(found) => found.lease.is_some(),
        Err(e) => {
            assert_eq!(e.kind(), kvkeep_client::ErrorKind::Refused(ErrorKind::Throttled), "{e}");
            false
        }
    };
    assert!(!held, "this lease exceeds the limit");
    // The request has a lease already, so this one is no new one.
    assert!(ns.lookup(&query, &call(7)).await.unwrap().lease.is_some());
    let theirs = super::namespace(&other, &layouts::any_size(4096)).await;
    assert!(theirs.lookup(&query, &call(100)).await.unwrap().lease.is_some());
}

#[tokio::test]
async fn a_lease_that_ended_is_a_typed_error_and_a_second_lookup_extends_the_first() {
    let node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(4096)).await;
    let keys = payload::prefix(1, 8);
    super::store(&ns, &keys, 1024, Durability::Cached).await;
    let call = Call::of(request(1));
    let short = LookupQuery::of(keys[..4].to_vec()).leased(Duration::from_secs(60));
    let first = ns.lookup(&short, &call).await.unwrap().lease.unwrap();
    let long = LookupQuery::of(keys.clone()).leased(Duration::from_secs(60));
    let second = ns.lookup(&long, &call).await.unwrap().lease.unwrap();
    assert_eq!(first.id, second.id, "a request must have only one lease");
    assert_eq!(client.stats(&Call::default()).await.unwrap().leased_blocks, 8);
    ns.renew(first.id, Some(Duration::from_secs(60)), &call).await.unwrap();
    let item = [GetItem::of(keys[0].clone())];
    assert!(ns.get(&item, Some(first.id), &call).await.unwrap()[0].is_hit());
    ns.release(&[first.id], &[], &call).await.unwrap();

    let brief = ns.lookup(&long.leased(Duration::from_millis(300)), &call).await.unwrap().lease.unwrap();
    leaks::nothing_is_held(&client).await;
    super::is_refused(ns.renew(brief.id, None, &call).await, ErrorKind::Expired);
    super::is_refused(ns.get(&item, Some(brief.id), &call).await, ErrorKind::Expired);
    super::is_refused(ns.get(&item, Some(LeaseId(77)), &call).await, ErrorKind::Expired);
    // Without the lease, the blocks are still cached.
    assert_eq!(super::found(&ns, &keys, 1024).await, 8);
}

/// Another instance can neither use nor end the lease.
#[tokio::test]
async fn a_lease_belongs_to_its_instance() {
    let node = Node::start(Options { limits: "instance_grace_ms = 200\n".into(), ..Options::default() });
    let (client, other) = (node.client().await, node.client().await);
    let ns = super::namespace(&client, &layouts::any_size(4096)).await;
    let theirs = super::namespace(&other, &layouts::any_size(4096)).await;
    let keys = payload::prefix(1, 2);
    super::store(&ns, &keys, 1024, Durability::Cached).await;
    let lease = ns
        .lookup(&LookupQuery::of(keys.clone()).leased(Duration::from_secs(60)), &Call::of(request(1)))
        .await
        .unwrap()
        .lease_id()
        .unwrap();
    assert_eq!(other.release(&[lease], &[request(1)], &Call::default()).await.unwrap(), 0);
    super::is_refused(theirs.renew(lease, None, &Call::default()).await, ErrorKind::Expired);

    // A second connection of the same instance can, and the lease remains when the first connection is closed.
    let instance = client.config().instance;
    let twin = node.client_with(|c| c.instance = instance).await;
    drop((ns, client));
    tokio::time::sleep(Duration::from_millis(600)).await;
    let same = super::namespace(&twin, &layouts::any_size(4096)).await;
    assert!(same.get(&[GetItem::of(keys[0].clone())], Some(lease), &Call::default()).await.unwrap()[0].is_hit());
    drop((same, twin));
    leaks::nothing_is_held(&other).await;
}

/// Leased blocks must stay readable, however many blocks are stored after them.
#[tokio::test]
async fn pressure_does_not_take_what_is_leased() {
    let options = Options { dram_bytes: 64 << 20, nvme_bytes: 64 << 20, ..Options::default() };
    let node = Node::start(options);
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(1 << 20)).await;
    let kept = payload::prefix(1, 8);
    super::store(&ns, &kept, 1 << 20, Durability::Cached).await;
    let query = LookupQuery::of(kept.clone()).leased(Duration::from_secs(60));
    let lease = ns.lookup(&query, &Call::of(request(1))).await.unwrap().lease_id();
    for prefix in 2..26 {
        let put = super::put_of(&payload::prefix(prefix, 8), 1 << 20, Durability::Cached);
        let outcomes = ns.put(&put, &Call::default()).await.unwrap();
        assert!(outcomes.iter().all(|o| o.is_kept()), "{outcomes:?}");
    }
    let items: Vec<_> = kept.iter().map(|key| GetItem::of(key.clone())).collect();
    for (key, part) in kept.iter().zip(ns.get(&items, lease, &Call::default()).await.unwrap()) {
        assert!(part.is_hit(), "{:?} {:?}", part.status, part.reason);
        assert!(part.data == payload::block(key, 1 << 20));
    }
}
