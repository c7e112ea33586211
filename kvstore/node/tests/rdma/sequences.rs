//! Random copies, puts, removals and faults, after which every slot of both nodes is compared with what was put.
//!
//! The seed fixes the steps and the kinds of faults, but not the order in which the nodes' tasks run. `KVKEEP_ROUNDS` sets the number
//! of sequences.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use kvkeep_core::Durability;
use kvkeep_rdma::faulty::{Fabric, FabricFaults};
use kvkeep_tests::blocks::store;
use kvkeep_tests::payload;
use kvkeep_waiting::eventually;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::hosts::{CARDS, Host, Network, QUEUE_PAIRS, stop};

#[derive(Clone, Copy, Debug)]
enum Step {
    Copy,
    /// The caller stops waiting for its copy.
    Abandon,
    /// The holder removes the block during the copy, and wants its slot for another.
    Replace,
    /// The reader wants a slot for a block of its own.
    Put,
    /// A card of the holder loses its link during the copy.
    Unplug(u32),
}

struct Sequence<'a> {
    fabric: &'a Fabric,
    holder: &'a Host,
    reader: &'a Host,
    /// All blocks have this size, so that they compete for the same slots.
    bytes: usize,
}

fn draw_faults(random: &mut StdRng, release_early: bool) -> FabricFaults {
    let mut sometimes = |probability| if random.random_bool(0.5) { probability } else { 0.0 };
    FabricFaults {
        late: sometimes(0.5),
        fail: sometimes(0.15),
        corrupt: sometimes(0.1),
        setup: sometimes(0.03),
        // The longer delay exceeds the reader's patience.
        late_steps: if random.random_bool(0.1) { 200 } else { 10 },
        release_early,
    }
}

fn draw_step(random: &mut StdRng) -> (Step, Duration) {
    let step = match random.random_range(0..100) {
        0..70 => Step::Copy,
        70..80 => Step::Abandon,
        80..90 => Step::Replace,
        90..99 => Step::Put,
        _ => Step::Unplug(random.random_range(0..CARDS)),
    };
    (step, Duration::from_millis(random.random_range(0..3_u64) * 4))
}

impl Sequence<'_> {
    /// Returns whether a copy has delivered wrong bytes. `spare` is the key for a new block.
    async fn take(&self, step: Step, delay: Duration, key: &Bytes, spare: &Bytes) -> bool {
        let Self { fabric, holder, reader, bytes } = *self;
        let disturbing = async {
            tokio::time::sleep(delay).await;
            match step {
                Step::Copy | Step::Abandon => {}
                Step::Put => store(&reader.engine, std::slice::from_ref(spare), bytes, Durability::Cached).await,
                Step::Replace => {
                    holder.blocks.remove(&[holder.id(key).digest]).await;
                    store(&holder.engine, std::slice::from_ref(spare), bytes, Durability::Cached).await;
                }
                Step::Unplug(position) => {
                    let card = format!("card{}_{position}", holder.number);
                    fabric.set_link(&card, false);
                    tokio::time::sleep(Duration::from_millis(4)).await;
                    fabric.set_link(&card, true);
                }
            }
        };
        let copied = match step {
            Step::Abandon => tokio::time::timeout(delay, reader.copy(key, holder)).await.ok().flatten(),
            Step::Copy => {
                disturbing.await;
                reader.copy(key, holder).await
            }
            _ => tokio::join!(reader.copy(key, holder), disturbing).0,
        };
        copied.is_some_and(|slot| *slot != *payload::block(key, bytes))
    }

    /// Returns the number of times that a block had wrong bytes.
    async fn run(&self, number: u64, steps: &[(Step, Duration)], faults: FabricFaults) -> usize {
        let Self { fabric, holder, reader, bytes } = *self;
        let keys = payload::prefix(number, 2 * steps.len() as u64);
        let (stored, spares) = keys.split_at(steps.len());
        store(&holder.engine, stored, bytes, Durability::Cached).await;
        reader.wait_for_pairs(CARDS).await;
        fabric.set_faults(faults);
        let taking = steps.iter().enumerate().map(|(n, &(step, delay))| self.take(step, delay, &stored[n], &spares[n]));
        let mut wrong = join_all(taking).await.into_iter().filter(|is_wrong| *is_wrong).count();
        fabric.set_faults(FabricFaults::default());
        eventually("all reads have ended", async || {
            fabric.counts().pending == 0 && reader.blocks.usage().nvme_reads == 0
        })
        .await;
        let digests = Vec::from_iter(keys.iter().map(|key| holder.id(key).digest));
        for host in [holder, reader] {
            for key in &keys {
                wrong += usize::from(host.slot(key).await.is_some_and(|slot| *slot != *payload::block(key, bytes)));
            }
            eventually("all slots are free", async || {
                host.blocks.remove(&digests).await;
                host.blocks.usage().arena.used_bytes == 0
            })
            .await;
        }
        wrong
    }
}

/// Describes the first sequence with wrong bytes.
async fn find_wrong_bytes(seed: u64, sequences: u64, release_early: bool) -> Option<String> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut network = Network::new(seed);
    let hosts = network
        .pair(|config| {
            config.nvme.off = true;
            config.cluster.silence_timeout_ms = 100;
            // The scrubber would remove the damage that this test looks for.
            config.dram.scrub_bytes_per_s.0 = 0;
        })
        .await;
    let fabric = &network.fabric;
    for number in 0..sequences {
        let holder: usize = random.random_range(0..2);
        let slot_bytes: usize = [4096, 12_288, 69_632][random.random_range(0..3_usize)];
        let bytes = slot_bytes - random.random_range(0..4096_usize);
        let steps = Vec::from_iter((0..random.random_range(1..=20)).map(|_| draw_step(&mut random)));
        let faults = draw_faults(&mut random, release_early);
        let sequence = Sequence { fabric, holder: &hosts[holder], reader: &hosts[1 - holder], bytes };
        if sequence.run(number, &steps, faults).await > 0 {
            stop(hosts).await;
            return Some(format!("sequence {number} with blocks of {bytes} bytes, {faults:?} and {steps:?}"));
        }
    }
    for host in &hosts {
        host.wait_for_pairs(CARDS).await;
        println!("{:?}", host.transports().await);
    }
    eventually("no broken queue pair is left", async || fabric.counts().pairs == u64::from(4 * CARDS * QUEUE_PAIRS))
        .await;
    let counts = fabric.counts();
    println!("{counts:?}");
    assert!(sequences < 100 || counts.failed.min(counts.corrupted).min(counts.bytes_after_abort) > 0);
    stop(hosts).await;
    None
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faulty_cards_never_cause_wrong_bytes() {
    let seed = kvkeep_tests::seed("faulty_cards_never_cause_wrong_bytes");
    assert_eq!(find_wrong_bytes(seed, kvkeep_tests::rounds(100), false).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sequences_notice_a_slot_that_is_released_early() {
    let seed = kvkeep_tests::seed("the_sequences_notice_a_slot_that_is_released_early");
    println!("{}", find_wrong_bytes(seed, 2000, true).await.expect("a late write damages another block"));
}
