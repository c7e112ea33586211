//! How many queue pairs two nodes connect, and with which settings.

use std::time::Duration;

use kvkeep_core::Durability;
use kvkeep_rdma::faulty::FabricFaults;
use kvkeep_rdma::port::RETRY_UNIT;
use kvkeep_tests::blocks::store;
use kvkeep_tests::payload;
use kvkeep_waiting::eventually;

use super::hosts::{CARDS, Host, Network, QUEUE_PAIRS, overlap_reads, stop};

const BYTES: usize = 100_000;

/// Loads prefixes until each of the reader's cards has carried parts on `count` queue pairs, and has no others for reading.
async fn load_through(network: &Network, holder: &Host, reader: &Host, count: usize) {
    let bytes_by_pair =
        || (0..CARDS).map(|card| network.fabric.bytes_by_pair(&format!("card{}_{card}", reader.number)));
    // A queue pair that only serves the other node has not even read the test bytes.
    let probed = bytes_by_pair().flatten().max().unwrap();
    assert!(bytes_by_pair().all(|pairs| pairs.iter().filter(|bytes| **bytes == probed).count() == count));
    // Reads must overlap, or the first queue pair is always free.
    network.fabric.set_faults(FabricFaults { late: 1.0, late_steps: 200, ..FabricFaults::default() });
    let mut prefixes = (0..).map(|n| payload::prefix(reader.number << 32 | n, 32));
    eventually("all queue pairs have carried parts", async || {
        let keys = prefixes.next().unwrap();
        store(&holder.engine, &keys, BYTES, Durability::Cached).await;
        reader.load(&keys, BYTES).await;
        bytes_by_pair().all(|pairs| pairs.iter().filter(|bytes| **bytes > probed).count() == count)
    })
    .await;
    assert_eq!(reader.transports().await.tcp_bytes, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_queue_pairs_of_all_cards_carry_reads() {
    let mut network = Network::new(1);
    let [holder, reader] = network.pair(overlap_reads).await;
    load_through(&network, &holder, &reader, QUEUE_PAIRS as usize).await;
    stop([holder, reader]).await;
}

/// A node with one queue pair sends the same messages as release 0.5.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_use_the_smaller_number_of_queue_pairs_in_both_directions() {
    let mut network = Network::new(1);
    let hosts = network
        .pair(|config| {
            overlap_reads(config);
            config.rdma.queue_pairs = if config.cluster.join.is_empty() { 1 } else { 16 };
        })
        .await;
    assert_eq!(network.fabric.counts().pairs, u64::from(4 * CARDS));
    load_through(&network, &hosts[0], &hosts[1], 1).await;
    load_through(&network, &hosts[1], &hosts[0], 1).await;
    stop(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cards_get_the_service_level_the_partition_and_time_for_two_retries() {
    let mut network = Network::new(1);
    let hosts = network
        .pair(|config| {
            config.rdma.service_level = 15;
            config.rdma.pkey_index = 300;
            config.cluster.silence_timeout_ms = 250;
        })
        .await;
    let opened = network.opened.lock().clone();
    assert_eq!(opened.len() as u32, 2 * CARDS);
    for options in opened {
        assert_eq!((options.service_level, options.pkey_index, options.retry_exponent()), (15, 300, 14));
        assert!(RETRY_UNIT * (3 << options.retry_exponent()) <= Duration::from_millis(250));
    }
    stop(hosts).await;
}
