//! An id that a client remembers must fail or be renewed once its object has ended, and never name a new one.

use std::os::fd::AsFd as _;
use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::{
    Call, Client, GetItem, LookupQuery, Namespace, Put, PutBlock, Region, Transport, TransportPreference, Watch,
};
use kvkeep_core::{Durability, ErrorKind, InstanceId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::raw_block::{RawBlock, register};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::in_time;
use rustix::fs::{FallocateFlags, MemfdFlags};

const BYTES: usize = 4096;
const INSTANCE: InstanceId = InstanceId([7; 16]);

fn forgetful_node() -> Node {
    Node::start(Options { limits: "instance_grace_ms = 50\n".into(), ..Options::default() })
}

async fn wait_for_regions(node: &Node, count: u64) {
    let observer = node.client().await;
    leaks::wait_for_stats(&observer, "the node has these regions", |s| s.counters["kvkeep_regions"] == count).await;
}

async fn register_page(connection: &mut RawBlock) -> u32 {
    let memory = rustix::fs::memfd_create("test", MemfdFlags::CLOEXEC).unwrap();
    rustix::fs::fallocate(&memory, FallocateFlags::empty(), 0, BYTES as u64).unwrap();
    register(connection, Some(memory.as_fd()), 0, BYTES as u64).await.unwrap().region_id
}

async fn open(node: &Node) -> Namespace {
    let socket = TransportPreference::Only(Transport::Socket);
    let client = node.client_with(|config| (config.instance, config.transport) = (INSTANCE, socket)).await;
    super::namespace(&client, &layouts::plain(BYTES as u64)).await
}

/// Stores each block from a region of its own, in one call.
async fn put_from(ns: &Namespace, keys: &[Bytes], regions: &[Region]) {
    let block = |(key, region): (&Bytes, &Region)| {
        region.write(0, &payload::block(key, BYTES));
        // SAFETY: only this call uses the region.
        PutBlock::of(key.clone(), unsafe { region.slice(0, BYTES) })
    };
    let put = Put { blocks: keys.iter().zip(regions).map(block).collect(), ..Put::default() };
    let outcomes = ns.put_from(&put, &Call::default()).await.unwrap();
    assert!(outcomes.iter().all(|outcome| outcome.is_kept()), "{outcomes:?}");
    assert_eq!(super::found(ns, keys, BYTES).await, keys.len());
}

fn regions(count: usize) -> Vec<Region> {
    (0..count).map(|_| Region::new(BYTES).unwrap()).collect()
}

#[tokio::test]
async fn the_id_of_a_region_expires_with_its_instance_and_with_the_server() {
    let mut node = forgetful_node();
    let mut old_ids = Vec::new();
    for restarts in [false, true, false] {
        let mut connection = RawBlock::unix(&node).await.greeted(INSTANCE).await;
        let id = register_page(&mut connection).await;
        for &region_id in &old_ids {
            let request = Message::UnregisterRegion(v1::UnregisterRegionRequest { region_id });
            let error = connection.call(request).await.unwrap().error;
            assert_eq!(error.expect("the old id has named the new region").kind, "expired");
        }
        old_ids.push(id);
        drop(connection);
        if restarts {
            node.kill();
            node.restart();
        }
        wait_for_regions(&node, 0).await;
    }
}

#[tokio::test]
async fn a_call_registers_each_forgotten_region_again_exactly_once() {
    let node = forgetful_node();
    let old = regions(9);
    put_from(&open(&node).await, &payload::prefix(1, 9), &old).await;
    wait_for_regions(&node, 0).await;

    let ns = open(&node).await;
    put_from(&ns, &payload::prefix(2, 2), &regions(2)).await;
    put_from(&ns, &payload::prefix(3, 8), &old[..8]).await;
    ns.client().unregister(&old[8], &Call::default()).await.unwrap();
    // One more has the cancel flags.
    wait_for_regions(&node, 2 + 8 + 1).await;
}

#[tokio::test]
async fn a_get_with_an_ended_lease_does_not_register_its_region_again() {
    let node = forgetful_node();
    let ns = open(&node).await;
    let (keys, memory, call) = (payload::prefix(1, 1), regions(1), Call::default());
    put_from(&ns, &keys, &memory).await;
    let query = LookupQuery::of(keys.clone()).leased(Duration::from_secs(60));
    let lease = ns.lookup(&query, &call).await.unwrap().lease_id().unwrap();
    ns.release(&[lease], &[], &call).await.unwrap();
    let items = [GetItem::of(keys[0].clone())];
    // SAFETY: one call at a time uses the region.
    let buffers = [unsafe { memory[0].slice(0, BYTES) }];
    for _ in 0..3 {
        super::is_refused(ns.get_into_region(&items, &buffers, Some(lease), &call).await, ErrorKind::Expired);
    }
    wait_for_regions(&node, 2).await;
}

#[tokio::test]
async fn the_token_for_a_page_of_blocks_expires_with_the_server() {
    let mut node = Node::start(Options::default());
    let ns = open(&node).await;
    super::store(&ns, &payload::prefix(1, 20), BYTES, Durability::Durable).await;
    let (none, call) = (Bytes::new(), Call::default());
    let token = ns.list_page(&none, &none, 5, &call).await.unwrap().next_page_token;
    assert_eq!(ns.list_page(&none, &token, 5, &call).await.unwrap().blocks.len(), 5);
    node.kill();
    node.restart();
    super::is_refused(open(&node).await.list_page(&none, &token, 5, &call).await, ErrorKind::Expired);
}

async fn last_event(client: &Client) -> u64 {
    let watch = Watch { snapshot: true, ..Watch::default() };
    let mut events = client.watch_events(&watch, &Call::default()).await.unwrap();
    in_time("the snapshot comes", events.next_batch()).await.unwrap().unwrap().sequence
}

/// Otherwise a watcher that changes its node could continue with unrelated events instead of finding a gap.
#[tokio::test]
async fn nodes_that_start_together_number_their_events_far_apart() {
    let mut cluster = Cluster::start(2, Options::default());
    let first = last_event(&cluster.nodes[0].client().await).await;
    let second = last_event(&cluster.nodes[1].client().await).await;
    assert!(first.abs_diff(second) > 1_000_000_000, "{first} and {second}");
    assert!(first.max(second) < 1 << 53, "readers of JSON would round {first} or {second}");
    let node = &mut cluster.nodes[1];
    node.kill();
    node.restart();
    assert!(last_event(&node.client().await).await > second, "the numbers of a node grow across restarts");
}
