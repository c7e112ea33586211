//! Which transport carries the bytes of each kind of transfer.

use std::sync::atomic::Ordering;

use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Put};
use kvkeep_core::{Durability, PolicyKind};
use kvkeep_node::size::ByteSize;
use kvkeep_rdma::faulty::FabricFaults;
use kvkeep_tests::blocks::{found, put_of, store};
use kvkeep_tests::payload;
use kvkeep_waiting::eventually;

use super::hosts::{CARDS, Network, stop};

const BYTES: usize = 100_000;
const MIB: usize = 1 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_card_moves_a_part_from_slot_to_slot_and_the_sockets_carry_none_of_it() {
    let mut network = Network::new(1);
    let [holder, reader] = network.pair(|_| {}).await;
    let keys = payload::prefix(1, 8);
    store(&holder.engine, &keys, MIB, Durability::Cached).await;
    network.fabric.take_reads();
    network.socket_bytes.store(0, Ordering::Relaxed);
    // A get could pass the blocks on without keeping their slots.
    for key in &keys {
        assert!(*reader.copy(key, &holder).await.unwrap() == *payload::block(key, MIB));
    }

    let socket_bytes = network.socket_bytes.load(Ordering::Relaxed);
    println!("{socket_bytes} bytes on the sockets for {} bytes of blocks", keys.len() * MIB);
    assert!(socket_bytes < MIB as u64 / 4);
    let reads = network.fabric.take_reads();
    assert_eq!(reads.len(), keys.len());
    for key in &keys {
        let from = holder.slot(key).await.unwrap().as_ptr().addr();
        let to = reader.slot(key).await.unwrap().as_ptr().addr();
        assert!(reads.contains(&(from, to, MIB)));
    }
    assert_eq!(reader.counter("kvkeep_peer_rdma_bytes_total").await, 8 * MIB as u64);
    assert_eq!(reader.counter("kvkeep_peer_tcp_bytes_total").await, 0);
    stop([holder, reader]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_damaged_or_late_read_is_repeated_over_tcp_and_rdma_resumes() {
    let mut network = Network::new(1);
    let [holder, reader] = network.pair(|config| config.cluster.silence_timeout_ms = 2000).await;
    let none = FabricFaults::default();
    let late = FabricFaults { late: 1.0, late_steps: u64::MAX, ..none };
    for (n, faults) in (1..).zip([FabricFaults { fail: 1.0, ..none }, FabricFaults { corrupt: 1.0, ..none }, late]) {
        for (prefix, faults) in [(2 * n, faults), (2 * n + 1, none)] {
            let keys = payload::prefix(prefix, 1);
            store(&holder.engine, &keys, BYTES, Durability::Cached).await;
            reader.wait_for_pairs(CARDS).await;
            network.fabric.set_faults(faults);
            reader.load(&keys, BYTES).await;
            network.fabric.set_faults(none);
        }
        let moved = reader.transports().await;
        assert_eq!([moved.repeated_parts, moved.tcp_bytes, moved.rdma_bytes], [n, n * BYTES as u64, n * BYTES as u64]);
    }
    stop([holder, reader]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_part_that_exceeds_the_limit_of_loans_travels_over_tcp() {
    let mut network = Network::new(1);
    let [holder, reader] = network.pair(|config| config.limits.max_mapped_bytes = ByteSize(BYTES as u64)).await;
    for bytes in [BYTES, BYTES + 1] {
        let keys = payload::prefix(bytes as u64, 1);
        store(&holder.engine, &keys, bytes, Durability::Cached).await;
        reader.load(&keys, bytes).await;
    }
    let moved = reader.transports().await;
    assert_eq!([moved.repeated_parts, moved.rdma_bytes, moved.tcp_bytes], [0, BYTES as u64, BYTES as u64 + 1]);
    stop([holder, reader]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_other_card_takes_over_from_one_without_a_link_and_the_check_names_it() {
    let mut network = Network::new(1);
    let [holder, reader] = network.pair(|_| {}).await;
    network.fabric.set_link("card1_0", false);
    let pairs = reader.client.admin().check_rdma(1, &Call::default()).await.unwrap().pairs;
    let problem = pairs[0].problem.clone().unwrap();
    assert!(problem.problem.starts_with("on node 1") && problem.problem.contains("card1_0"), "{problem:?}");
    let working = &pairs[1];
    assert_eq!(
        (&*working.device, &*working.peer_device, working.mtu, &working.problem),
        ("card2_1", "card1_1", 4096, &None)
    );
    for keys in [1, 2].map(|n| payload::prefix(n, 1)) {
        store(&holder.engine, &keys, BYTES, Durability::Cached).await;
        reader.load(&keys, BYTES).await;
    }
    assert_eq!(reader.transports().await.rdma_bytes, BYTES as u64);
    eventually("the status says why", async || reader.transports().await.peers[0].problem.as_ref() == Some(&problem))
        .await;
    network.fabric.set_link("card1_0", true);
    reader.wait_for_pairs(CARDS).await;
    stop([holder, reader]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_cards_uses_tcp_in_both_directions() {
    let mut network = Network::new(1);
    let hosts = [network.add(|_| {}).await, network.add(|config| config.rdma.devices.clear()).await];
    let problem = async || hosts[0].transports().await.peers.pop()?.problem;
    eventually("the status says why", async || problem().await.is_some()).await;
    assert_eq!(problem().await.unwrap().problem, "RDMA is off on node 2");
    for (holder, reader) in hosts.iter().zip(hosts.iter().rev()) {
        let keys = payload::prefix(holder.number, 3);
        store(&holder.engine, &keys, BYTES, Durability::Cached).await;
        reader.load(&keys, BYTES).await;
        assert_eq!(reader.transports().await.tcp_bytes, 3 * BYTES as u64);
    }
    assert!(network.socket_bytes.load(Ordering::Relaxed) > 6 * BYTES as u64);
    stop(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_loses_the_queue_pairs_through_which_it_could_read() {
    let mut network = Network::new(1);
    let [holder, removed] = network.pair(|_| {}).await;
    let call = Call::default();
    eventually("the node is removed", async || holder.client.admin().force_remove_node(2, &call).await.is_ok()).await;
    stop([removed]).await;
    eventually("the holder has closed its queue pairs", async || network.fabric.counts().pairs == 0).await;
    stop([holder]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spilled_blocks_travel_by_rdma() {
    let mut network = Network::new(1);
    let [target, full] = network
        .pair(|config| {
            config.nvme.off = !config.cluster.join.is_empty();
            config.policy = PolicyKind::Lru;
        })
        .await;
    let mut prefixes = (0..).map(|n| payload::prefix(n, 64));
    eventually("a prefix is spilled", async || {
        let put = put_of(&prefixes.next().unwrap(), BYTES / 2, Durability::Cached);
        full.engine.put(&put, &Call::default()).await.unwrap();
        target.counter("kvkeep_spill_received_bytes_total").await > 0
    })
    .await;
    assert!(target.transports().await.rdma_bytes > 0);
    stop([target, full]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relayed_and_placed_blocks_travel_by_rdma() {
    let mut network = Network::new(1);
    let [first, second] = network.pair(|_| {}).await;
    let mut conversations = (0..).map(|n| payload::prefix(n, 3));
    eventually("a turn joins its conversation", async || {
        let keys = conversations.next().unwrap();
        store(&first.engine, &keys[..2], 4096, Durability::Cached).await;
        second.load(&keys[..2], 4096).await;
        let turn =
            Put { parent: Some(keys[1].clone()), first_block: 2, ..put_of(&keys[2..], 4096, Durability::Cached) };
        second.engine.put(&turn, &Call::default()).await.unwrap();
        second.counter("kvkeep_placed_bytes_total").await > 0
    })
    .await;
    for moved in [first.transports().await, second.transports().await] {
        assert!(moved.rdma_bytes > 0 && moved.tcp_bytes == 0, "{moved:?}");
    }
    stop([first, second]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_travels_by_rdma() {
    let mut network = Network::new(1);
    let hosts = [network.add(|_| {}).await, network.add(|_| {}).await, network.add(|_| {}).await];
    for host in &hosts {
        host.wait_for_pairs(2 * CARDS).await;
    }
    let call = Call::default();
    let keys = payload::prefix(1, 4);
    let sessions = hosts[0].engine.sessions();
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    sessions.open("chat", &open, &call).await.unwrap();
    store(&hosts[0].engine, &keys, BYTES, Durability::Cached).await;
    sessions.append("chat", &Append { keys: keys.clone(), ..Append::default() }, &call).await.unwrap();
    eventually("a replica drains", async || hosts[0].client.admin().drain_node(1, false, &call).await.is_ok()).await;
    for host in &hosts[1..] {
        let is_replica =
            async || sessions.get("chat", &call).await.is_ok_and(|info| info.replicas.contains(&host.number));
        eventually("the session has moved", is_replica).await;
        let moved = host.transports().await;
        assert_eq!([moved.rdma_bytes, moved.tcp_bytes], [4 * BYTES as u64, 0]);
        assert_eq!(found(&host.engine, &keys, BYTES).await, keys.len());
    }
    stop(hosts).await;
}
