//! The node that holds the blocks stalls or is short of memory while another node reads them for its client.

use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::sessions::{Append, OpenSession, Restore};
use kvkeep_client::{Call, GetItem, LookupQuery, Namespace, Put, Retention, TransportPreference};
use kvkeep_core::Durability;
use kvkeep_tests::blocks::{namespace, put_of, store};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Options, layouts, leaks, payload};
use kvkeep_waiting::{eventually, patience};

const BYTES: usize = 20_000;
const MIB: usize = 1 << 20;

fn call() -> Call {
    Call::default().within(patience())
}

/// Nothing but a release ends a lease while the test runs.
fn patient(silence_ms: u32) -> Options {
    let cluster = format!("lookup_timeout_ms = 10000\nsilence_timeout_ms = {silence_ms}\n");
    Options { cluster, limits: "instance_grace_ms = 60000\n".into(), ..Options::default() }
}

async fn wait_until_found(ns: &Namespace, keys: &[Bytes]) {
    let query = LookupQuery::of(keys.to_vec());
    eventually("the other node's prefix is found", async || {
        ns.lookup(&query, &call()).await.unwrap().prefix_blocks as usize == keys.len()
    })
    .await;
}

#[tokio::test]
async fn leases_that_are_released_while_their_holder_stalls_end_when_it_is_back() {
    let cluster = Cluster::start(2, patient(2000));
    let layout = layouts::plain(BYTES as u64);
    let holder = cluster.nodes[1].client().await;
    let keys = payload::prefix(1, 4);
    store(&namespace(&holder, &layout).await, &keys, BYTES, Durability::Cached).await;
    let ns = namespace(&cluster.nodes[0].client().await, &layout).await;
    let query = LookupQuery::of(keys).leased(Duration::from_secs(60));
    // There are more leases than idle connections.
    let mut leases = Vec::new();
    for _ in 0..16 {
        leases.push(
            eventually("the prefix is leased", async || ns.lookup(&query, &call()).await.unwrap().lease_id()).await,
        );
    }

    cluster.nodes[1].pause();
    ns.release(&leases, &[], &call()).await.unwrap();
    // A node gives up on a new connection before this time has passed.
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.nodes[1].resume();
    leaks::nothing_is_held(&holder).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_restore_ends_its_lease_on_the_holder() {
    let mut cluster = Cluster::start(1, patient(10_000));
    let mut holder = cluster.next_node();
    holder.options_mut().environment = vec![("KVKEEP_FAILPOINT".into(), "get.fetched:1:stop".into())];
    holder.restart();
    cluster.nodes.push(holder);
    let layout = layouts::plain(BYTES as u64);
    let holder = cluster.nodes[1].client().await;
    let there = namespace(&holder, &layout).await;
    let keys = payload::prefix(1, 4);
    store(&there, &keys, BYTES, Durability::Cached).await;
    let open = OpenSession { durability: Some(Durability::Cached), ..OpenSession::default() };
    there.sessions().open("chat", &open, &call()).await.unwrap();
    there.sessions().append("chat", &Append { keys: keys.clone(), ..Append::default() }, &call()).await.unwrap();
    let ns = namespace(&cluster.nodes[0].client().await, &layout).await;
    wait_until_found(&ns, &keys).await;

    // A restore that misses the holder on a busy machine does not reach the failpoint, so it is repeated.
    let restoring = tokio::spawn(async move {
        loop {
            ns.sessions().restore("chat", &Restore::default(), &call()).await.unwrap().finish().await.unwrap();
        }
    });
    cluster.nodes[1].wait_for_stop();
    restoring.abort();
    // The cancellation arrives before the blocks.
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.nodes[1].resume();
    leaks::nothing_is_held(&holder).await;
}

#[tokio::test]
async fn a_get_waits_until_its_deadline_for_room_in_the_dram_of_the_holder() {
    let mut options = Options { dram_bytes: 64 << 20, nvme_bytes: 512 << 20, ..patient(10_000) };
    options.limits.push_str("max_mapped_bytes = \"32MiB\"\n");
    options.arguments = vec!["--policy".into(), "lru".into()];
    let cluster = Cluster::start(2, options);
    let holder = cluster.nodes[0].client_with(|config| config.transport = TransportPreference::Fastest).await;
    let keep = async |ns: &Namespace, keys: &[Bytes], bytes| {
        let put = Put { retention: Retention::Keep, ..put_of(keys, bytes, Durability::Cached) };
        assert!(ns.put(&put, &call()).await.unwrap()[0].is_kept());
        leaks::wait_for_stats(&holder, "nothing waits for NVMe", |stats| stats.counters["kvkeep_dirty_bytes"] == 0)
            .await;
    };
    // A part that does not consist of whole pages always needs a slot.
    let odd_bytes = 8_000_000;
    let odd_layout = layouts::plain(odd_bytes as u64);
    let odd = payload::prefix(1000, 1);
    keep(&holder.register_namespace("odd", &odd_layout, "weights").await.unwrap(), &odd, odd_bytes).await;
    let filler = namespace(&holder, &layouts::plain(MIB as u64)).await;
    for n in 0..56 {
        keep(&filler, &payload::prefix(n, 1), MIB).await;
    }
    let reader = cluster.nodes[1].client().await;
    let ns = reader.register_namespace("odd", &odd_layout, "weights").await.unwrap();
    wait_until_found(&ns, &odd).await;
    let mut mapped = Vec::new();
    for n in (0..56).rev().step_by(2) {
        let query = LookupQuery::of(payload::prefix(n, 1)).leased(Duration::from_secs(60));
        mapped.push(filler.lookup_mapped(&query, &call()).await.unwrap());
    }

    let items = [GetItem::of(odd[0].clone())];
    let patient = call();
    let mut get = std::pin::pin!(ns.get(&items, None, &patient));
    assert!(tokio::time::timeout(Duration::from_secs(2), &mut get).await.is_err(), "no file can be emptied");
    let leases = Vec::from_iter(mapped.iter().filter_map(|prefix| prefix.found.lease_id()));
    filler.release(&leases, &[], &call()).await.unwrap();
    let part = get.await.unwrap().remove(0);
    assert!(part.data == payload::block(&odd[0], odd_bytes), "{:?} {:?}", part.status, part.reason);
}
