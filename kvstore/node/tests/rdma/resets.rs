//! Cards that are reset while they carry reads. `KVKEEP_ROUNDS` sets the number of resets.

use std::time::Duration;

use futures_util::future::join_all;
use kvkeep_core::Durability;
use kvkeep_rdma::faulty::FabricFaults;
use kvkeep_tests::blocks::store;
use kvkeep_tests::payload;
use kvkeep_waiting::eventually;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::hosts::{CARDS, Host, Network, overlap_reads, stop};

const BYTES: usize = 20_000;
const BLOCKS: u64 = 16;

struct ResetNodes {
    network: Network,
    holder: Host,
    reader: Host,
    prefixes: u64,
}

impl ResetNodes {
    async fn start(seed: u64) -> Self {
        let mut network = Network::new(seed);
        let [holder, reader] = network
            .pair(|config| {
                overlap_reads(config);
                config.nvme.off = true;
                // The scrubber would remove the damage that these tests look for.
                config.dram.scrub_bytes_per_s.0 = 0;
            })
            .await;
        Self { network, holder, reader, prefixes: 0 }
    }

    /// Loads a new prefix, and removes the cards as soon as its reads are on the wire.
    async fn remove_during_reads(&mut self, cards: &[String]) {
        let Self { network, holder, reader, prefixes } = self;
        let fabric = network.fabric.clone();
        *prefixes += 1;
        let keys = payload::prefix(*prefixes, BLOCKS);
        store(&holder.engine, &keys, BYTES, Durability::Cached).await;
        fabric.set_faults(FabricFaults { late: 0.5, late_steps: 50, ..FabricFaults::default() });
        network.pause().await;
        let repeated = reader.transports().await.repeated_parts;
        let removing = async {
            eventually("reads are on the wire", async || fabric.counts().pending >= BLOCKS / 2).await;
            assert_eq!(reader.transports().await.repeated_parts, repeated, "reads have failed before the reset");
            cards.iter().for_each(|card| fabric.remove(card));
            network.resume();
        };
        tokio::join!(reader.load(&keys, BYTES), removing);
        assert!(reader.transports().await.repeated_parts > repeated, "the reset has met no read");
        // A late write would have damaged the reader's copies by now.
        eventually("all reads have ended", async || fabric.counts().pending == 0).await;
        for key in &keys {
            assert!(reader.slot(key).await.is_none_or(|slot| *slot == *payload::block(key, BYTES)), "wrong bytes");
        }
    }

    /// Loads prefixes in both directions, until RDMA carries all their bytes over all cards.
    async fn await_rdma(&mut self) {
        let Self { network: Network { fabric, .. }, holder, reader, prefixes } = self;
        eventually("nothing is left of the old handles", async || fabric.counts().stale == 0).await;
        fabric.set_faults(FabricFaults { late: 1.0, late_steps: 50, ..FabricFaults::default() });
        for (holder, reader) in [(&*holder, &*reader), (&*reader, &*holder)] {
            let by_card = || {
                let bytes = |card| fabric.bytes_by_pair(&format!("card{}_{card}", reader.number)).iter().sum::<u64>();
                Vec::from_iter((0..CARDS).map(bytes))
            };
            eventually("RDMA resumes", async || {
                reader.wait_for_pairs(CARDS).await;
                *prefixes += 1;
                let keys = payload::prefix(*prefixes, BLOCKS);
                store(&holder.engine, &keys, BYTES, Durability::Cached).await;
                let before = reader.transports().await;
                let cards_before = by_card();
                reader.load(&keys, BYTES).await;
                let has_all_bytes = reader.transports().await.rdma_bytes - before.rdma_bytes == BLOCKS * BYTES as u64;
                has_all_bytes && by_card().iter().zip(cards_before).all(|(after, before)| *after > before)
            })
            .await;
            assert!(reader.transports().await.devices.iter().all(|device| device.problem.is_none()));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_card_that_is_reset_during_reads_causes_no_wrong_byte_and_rdma_resumes() {
    let seed = kvkeep_tests::seed("a_card_that_is_reset_during_reads_causes_no_wrong_byte_and_rdma_resumes");
    // The holder, the reader and both, at the same time, because each waits for the nodes' next attempt.
    let playing = [&[1][..], &[2], &[1, 2]].into_iter().zip(0..).map(async |(numbers, offset)| {
        let mut random = StdRng::seed_from_u64(seed.wrapping_add(offset));
        let mut nodes = ResetNodes::start(random.random()).await;
        for _ in 0..kvkeep_tests::rounds(1) {
            let cards =
                Vec::from_iter(numbers.iter().map(|node| format!("card{node}_{}", random.random_range(0..CARDS))));
            nodes.remove_during_reads(&cards).await;
            tokio::time::sleep(Duration::from_millis(random.random_range(0..500))).await;
            cards.iter().for_each(|card| nodes.network.fabric.restore(card));
            nodes.await_rdma().await;
        }
        let repeated = nodes.reader.transports().await.repeated_parts;
        println!("nodes {numbers:?}: {repeated} parts repeated over TCP, {:?}", nodes.network.fabric.counts());
        stop([nodes.holder, nodes.reader]).await;
    });
    join_all(playing).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_card_that_stays_away_is_released_and_named_until_it_returns() {
    let mut nodes = ResetNodes::start(1).await;
    nodes.remove_during_reads(&["card2_0".to_owned()]).await;
    eventually("nothing keeps the driver waiting", async || nodes.network.fabric.counts().stale == 0).await;
    let problem = async || nodes.reader.transports().await.devices.swap_remove(0).problem.unwrap().problem;
    let expected = "card2_0 was reset or removed, and there is no card called card2_0";
    eventually("the status says why", async || problem().await == expected).await;
    nodes.network.fabric.restore("card2_0");
    nodes.await_rdma().await;
    stop([nodes.holder, nodes.reader]).await;
}
