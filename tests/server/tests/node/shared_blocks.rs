//! Many clients use few blocks with little memory, and the server ends again and again in different ways.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvkeep_client::{Call, Namespace, Transport, TransportPreference};
use kvkeep_tests::powercut::{Cut, PowerCut};
use kvkeep_tests::raw::Raw;
use kvkeep_tests::shared_blocks::{Contender, Kept, NAMESPACE, layout, other_keys, store_over_grpc};
use kvkeep_tests::{Node, Options, leaks, payload};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// Number of clients.
const CLIENTS: u64 = 8;
/// Number of restarts, unless `KVKEEP_ROUNDS` has another one.
const ROUNDS: u64 = 5;

/// There is less memory than all blocks need, and only durable blocks are written to NVMe. So leased blocks fill the memory,
/// and puts wait for memory while others store the same blocks.
fn options() -> Options {
    Options {
        dram_bytes: 64 << 20,
        nvme_bytes: 320 << 20,
        nvme: "segment_bytes = \"16MiB\"\nwrite_budget_bytes_per_day = 1\n".into(),
        limits: "max_reserved_bytes = \"32MiB\"\ninstance_grace_ms = 500\nreservation_ms = 1500\n".into(),
        ..Options::default()
    }
}

/// Lets the clients run for this time, each with its own transport, and ends the server with `end`.
async fn work(
    node: &mut Node,
    clients: &mut Vec<Contender>,
    kept: &Kept,
    time: Duration,
    seed: u64,
    end: impl AsyncFnOnce(&mut Node),
) {
    let stop = Arc::new(AtomicBool::new(false));
    let mut working = Vec::new();
    for (n, mut one) in clients.drain(..).enumerate() {
        let transport = [TransportPreference::Fastest, TransportPreference::Only(Transport::Port)][n % 2];
        let client = node
            .client_with(|c| {
                c.retry.max_attempts = 1;
                c.transport = transport;
            })
            .await;
        let (stop, kept) = (Arc::clone(&stop), kept.clone());
        working.push(tokio::spawn(async move {
            one.run(&client, &kept, &stop).await;
            one
        }));
    }
    let raw = Raw::connect(node).await;
    let over_grpc = tokio::spawn(store_over_grpc(raw, seed, kept.clone(), Arc::clone(&stop)));
    tokio::time::sleep(time).await;
    end(node).await;
    stop.store(true, Ordering::Relaxed);
    over_grpc.await.expect("blocks that are acknowledged over gRPC are durable");
    for one in working {
        clients.push(one.await.expect("all replies to the clients were right"));
    }
}

async fn namespace(node: &Node) -> Namespace {
    node.client().await.register_namespace(NAMESPACE, &layout(), "weights-1").await.unwrap()
}

async fn play(mut node: Node, power: Option<PowerCut>, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut clients: Vec<_> = (0..CLIENTS).map(|n| Contender::new(seed, n)).collect();
    let mut durable_parts = 0;
    for round in 0..kvkeep_tests::rounds(ROUNDS) {
        let kept = Kept::of_round(round);
        let time = Duration::from_millis(rng.random_range(200..6000));
        let (cleanly, forget_memory) = (rng.random_bool(0.3), rng.random_bool(0.3));
        let cut = Cut::Seeded(rng.random());
        work(&mut node, &mut clients, &kept, time, payload::mix(seed) ^ round, async |node| match &power {
            Some(power) => _ = power.cut(node, cut),
            None if cleanly => node.terminate().await,
            None => node.kill(),
        })
        .await;
        if forget_memory {
            super::restart::forget_memory(&node);
        }
        node.restart();
        let blocks = kept.check_and_remove(&namespace(&node).await).await;
        println!("round {round}: {blocks} durable blocks were found");
        durable_parts += blocks;
    }
    leaks::nothing_is_held(&node.client().await).await;
    namespace(&node).await.remove(&other_keys(), &Call::default()).await.unwrap();
    leaks::nothing_is_left(&node.client().await).await;
    let done = clients.iter().fold((0, 0), |all, one| (all.0 + one.done.0, all.1 + one.done.1));
    println!("{} blocks acknowledged, {} read and compared", done.0, done.1);
    assert!(durable_parts > 20 && done.1 > 100, "the rounds were too short for a result: {done:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_share_blocks_lose_none_through_kills_and_stops() {
    let seed = kvkeep_tests::seed("clients_that_share_blocks_lose_none_through_kills");
    play(Node::start(options()), None, seed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_share_blocks_lose_none_through_power_cuts() {
    let seed = kvkeep_tests::seed("clients_that_share_blocks_lose_none_through_power_cuts");
    let mut node = Node::new(options());
    let power = match PowerCut::under(&mut node) {
        Ok(power) => power,
        Err(why) => return kvkeep_tests::skipped(why),
    };
    node.restart();
    play(node, Some(power), seed).await;
}
