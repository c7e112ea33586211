//! Gets and puts with memory that the server cannot access, which the SDK copies itself.

use std::os::unix::fs::FileExt as _;
use std::ptr::NonNull;

use bytes::Bytes;
use kvkeep_client::{Call, GetItem, GetResult, MemorySlice, Namespace, PartOutcome, Put, PutBlock, Region};
use kvkeep_core::{Durability, MissReason, Tier};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

/// Not a multiple of a page or of a checksum's chunk.
pub(super) const BYTES: usize = (3 << 19) + 77;
const BLOCKS: usize = 20;

fn heap(bytes: usize) -> Region {
    let mut memory = vec![0xee_u8; bytes];
    // SAFETY: the region owns the vector.
    unsafe { Region::from_raw_parts(NonNull::new(memory.as_mut_ptr()).unwrap(), bytes, Box::new(memory)) }
}

/// The memory of each block. Every other one has two runs.
fn slices(region: &Region, blocks: usize) -> Vec<MemorySlice> {
    // SAFETY: the tests make one call at a time.
    let slice = |n: usize| unsafe {
        let head = if n % 2 == 1 { 70_001 } else { return region.slice(n * BYTES, BYTES) };
        region.slice(n * BYTES, head).and(region.slice(n * BYTES + head, BYTES - head))
    };
    (0..blocks).map(slice).collect()
}

pub(super) fn put_of(keys: &[Bytes]) -> Put<MemorySlice> {
    let from = heap(keys.len() * BYTES);
    keys.iter().enumerate().for_each(|(n, key)| from.write(n * BYTES, &payload::block(key, BYTES)));
    let blocks = keys.iter().cloned().zip(slices(&from, keys.len())).map(|(key, slice)| PutBlock::of(key, slice));
    Put { blocks: blocks.collect(), retention: kvkeep_client::Retention::Keep, ..Put::default() }
}

/// Gets blocks into the heap, and compares the bytes of each hit.
async fn get(ns: &Namespace, keys: &[Bytes]) -> Vec<GetResult> {
    let into = heap(keys.len() * BYTES);
    let items = Vec::from_iter(keys.iter().cloned().map(GetItem::of));
    let got = ns.get_into_region(&items, &slices(&into, keys.len()), None, &Call::default()).await.unwrap();
    for (n, key) in keys.iter().enumerate().filter(|(n, _)| got[*n].is_hit()) {
        let mut bytes = vec![0; BYTES];
        into.read(n * BYTES, &mut bytes);
        assert!(got[n].len == BYTES && bytes == payload::block(key, BYTES), "block {n}");
    }
    got
}

fn tiers(got: &[GetResult]) -> Vec<Option<Tier>> {
    got.iter().map(|got| got.tier.filter(|_| got.is_hit())).collect()
}

/// Whether this process has mapped memory of the node.
fn maps_arena(node: &Node) -> bool {
    std::fs::read_to_string("/proc/self/maps").unwrap().contains(node.dram_dir().to_str().unwrap())
}

#[tokio::test]
async fn blocks_go_from_the_heap_to_the_heap_through_both_tiers() {
    let options = Options { dram_bytes: 256 << 20, nvme: "warm_bytes_per_s = 0".into(), ..Options::default() };
    let mut node = Node::start(options);
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(BYTES as u64)).await;
    let mut keys = payload::prefix(1, BLOCKS as u64);
    let put = put_of(&keys);
    // The second and third put find the parts present.
    for _ in 0..3 {
        let outcomes = ns.put_from(&put, &Call::default()).await.unwrap();
        assert!(outcomes.len() == BLOCKS && outcomes.iter().all(|outcome| outcome.is_kept()), "{outcomes:?}");
    }
    assert_eq!(maps_arena(&node), client.route().unwrap().mapped, "a put fills the slots itself");
    assert_eq!(tiers(&get(&ns, &keys).await), [Some(Tier::Dram); BLOCKS]);
    assert_eq!(maps_arena(&node), client.route().unwrap().mapped);
    assert_eq!(client.stats(&Call::default()).await.unwrap().counters["kvkeep_get_dram_parts_total"], BLOCKS as u64);

    node.terminate().await;
    let items = [GetItem::of(keys[0].clone())];
    let into = slices(&heap(BYTES), 1);
    assert!(ns.get_into_region(&items, &into, None, &Call::default()).await.is_err());
    assert!(!maps_arena(&node), "the client keeps the memory of a server that has ended");
    node.restart();
    let ns = super::namespace(&node.client().await, &layouts::any_size(BYTES as u64)).await;
    assert_eq!(super::found(&ns, &keys[..3], BYTES).await, 3);
    keys[11] = payload::key(9, 9);
    let got = get(&ns, &keys).await;
    let tier = |n| (n != 11).then_some(if n < 3 { Tier::Dram } else { Tier::Nvme });
    assert_eq!(tiers(&got), Vec::from_iter((0..BLOCKS).map(tier)));
    assert_eq!(got[11].reason, Some(MissReason::NeverStored));
}

#[tokio::test]
async fn a_buffer_that_is_too_small_is_a_miss_and_keeps_its_bytes() {
    let node = Node::start(Options::default());
    let ns = super::namespace(&node.client().await, &layouts::any_size(BYTES as u64)).await;
    let keys = payload::prefix(1, 1);
    let into = heap(BYTES);
    super::store(&ns, &keys, BYTES, Durability::Cached).await;
    // SAFETY: nothing else uses the region.
    let short = [unsafe { into.slice(0, BYTES - 1) }];
    let got = ns.get_into_region(&[GetItem::of(keys[0].clone())], &short, None, &Call::default()).await.unwrap();
    let mut last = [0];
    into.read(BYTES - 1, &mut last);
    assert_eq!((got[0].reason, last), (Some(MissReason::Layout), [0xee]));
}

#[tokio::test]
async fn a_damaged_slot_is_replaced_from_nvme_for_both_kinds_of_memory() {
    let node = Node::start(Options { arena: "scrub_bytes_per_s = 0".into(), ..Options::default() });
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(BYTES as u64)).await;
    let keys = payload::prefix(1, 4);
    super::store(&ns, &keys, BYTES, Durability::Durable).await;
    for (key, at) in keys[1..].iter().zip([1000, 1000, BYTES - 40]) {
        let [(path, at)] = &super::damage::places(node.dram_dir(), &payload::block(key, BYTES)[at..at + 40])[..] else {
            panic!("a block has one slot");
        };
        std::fs::File::options().write(true).open(path).unwrap().write_all_at(b"damage", *at).unwrap();
    }
    assert_eq!(tiers(&get(&ns, &keys[..2]).await), [Some(Tier::Dram), Some(Tier::Nvme)]);
    // The socket has sent the first frames when it meets damage in the last one, so only the next get can use the other copy.
    assert_eq!(tiers(&get(&ns, &keys[3..]).await), [None]);
    assert_eq!(tiers(&get(&ns, &keys[3..]).await), [Some(Tier::Nvme)]);

    let shared = Region::new(BYTES).unwrap();
    let mut bytes = vec![0; BYTES];
    let items = [GetItem::of(keys[2].clone())];
    let into = slices(&shared, 1);
    assert_eq!(tiers(&ns.get_into_region(&items, &into, None, &Call::default()).await.unwrap()), [Some(Tier::Nvme)]);
    shared.read(0, &mut bytes);
    assert!(bytes == payload::block(&keys[2], BYTES));
    leaks::wait_for_stats(&client, "the copies count as damaged", |stats| {
        stats.counters["kvkeep_corrupt_copies_total"] == 3
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slots_that_are_reused_during_a_get_never_give_wrong_bytes() {
    let node = Node::start(Options { dram_bytes: 64 << 20, arguments: vec!["--no-nvme".into()], ..Options::default() });
    let ns = super::namespace(&node.client().await, &layouts::any_size(BYTES as u64)).await;
    let keys = payload::prefix(1, 12);
    let writer = ns.clone();
    let removed = keys.clone();
    let writing = tokio::spawn(async move {
        for round in 2..40 {
            super::store(&writer, &removed, BYTES, Durability::Cached).await;
            writer.remove(&removed, &Call::default()).await.unwrap();
            super::store(&writer, &payload::prefix(round, 2), BYTES, Durability::Cached).await;
        }
    });
    let mut hits = 0;
    while !writing.is_finished() {
        hits += get(&ns, &keys).await.iter().filter(|got| got.is_hit()).count();
    }
    writing.await.unwrap();
    assert!(hits > 0);
}

#[tokio::test]
async fn random_puts_into_full_dram_store_what_is_new_whether_or_not_the_server_lends_its_slots() {
    let mut random = StdRng::seed_from_u64(kvkeep_tests::seed("random_puts_into_full_dram"));
    // With the limit, only a step with a single new block gets its slot on loan.
    for limits in ["", "max_mapped_bytes = \"2MiB\"\n"] {
        let node = Node::start(Options { dram_bytes: 64 << 20, limits: limits.into(), ..Options::default() });
        let ns = super::namespace(&node.client().await, &layouts::any_size(BYTES as u64)).await;
        let all = payload::prefix(1, 80);
        let mut stored = std::collections::HashSet::new();
        for _ in 0..12 {
            let count = random.random_range(2..12);
            let keys = Vec::from_iter(all.sample(&mut random, count).cloned());
            let outcomes = ns.put_from(&Put { unordered: true, ..put_of(&keys) }, &Call::default()).await.unwrap();
            assert_eq!(outcomes.len(), count);
            for (key, outcome) in keys.into_iter().zip(outcomes) {
                assert!(
                    outcome.is_kept() && matches!(outcome, PartOutcome::Stored { .. }) == stored.insert(key),
                    "{outcome:?}"
                );
            }
        }
        assert!(get(&ns, &Vec::from_iter(stored)).await.iter().all(GetResult::is_hit));
        leaks::nothing_is_held(ns.client()).await;
    }
}

#[tokio::test]
async fn a_put_that_outlives_its_server_leaves_only_right_bytes() {
    for point in ["reserve.granted:2", "commit.asked:2", "commit.published:3"] {
        let environment = vec![("KVKEEP_FAILPOINT".into(), point.into())];
        let mut node = Node::start(Options { dram_bytes: 64 << 20, environment, ..Options::default() });
        let layout = layouts::any_size(BYTES as u64);
        let keys = payload::prefix(1, 12);
        let ns = super::namespace(&node.client().await, &layout).await;
        let outcomes = ns.put_from(&put_of(&keys), &Call::default()).await.unwrap_or_default();
        let kept = outcomes.iter().take_while(|outcome| outcome.is_kept()).count();
        assert!(kept < keys.len(), "{point}");
        node.kill();
        node.options_mut().environment.clear();
        node.restart();
        let got = get(&super::namespace(&node.client().await, &layout).await, &keys).await;
        assert!(got[..kept].iter().all(GetResult::is_hit), "{point}: {got:?}");
    }
}

/// A node that lends no slots for a put of several blocks, so that they pass through chunks.
fn without_loans(environment: Vec<(String, String)>) -> Node {
    let limits = "max_mapped_bytes = \"2MiB\"\n".into();
    Node::start(Options { dram_bytes: 256 << 20, limits, environment, ..Options::default() })
}

#[tokio::test(flavor = "multi_thread")]
async fn more_puts_than_there_are_chunks_all_store_their_blocks() {
    let node = without_loans(Vec::new());
    let ns = super::namespace(&node.client().await, &layouts::any_size(BYTES as u64)).await;
    let prefixes = Vec::from_iter((1..=6).map(|prefix| payload::prefix(prefix, 16)));
    let puts = Vec::from_iter(prefixes.iter().map(|keys| put_of(keys)));
    let call = Call::default();
    for outcomes in futures_util::future::join_all(puts.iter().map(|put| ns.put_from(put, &call))).await {
        let outcomes = outcomes.unwrap();
        assert!(outcomes.len() == 16 && outcomes.iter().all(PartOutcome::is_kept), "{outcomes:?}");
    }
    for keys in &prefixes {
        assert!(get(&ns, keys).await.iter().all(GetResult::is_hit));
    }
    leaks::nothing_is_held(ns.client()).await;
}

#[tokio::test]
async fn a_put_through_chunks_keeps_the_prefix_before_a_failure_and_refuses_the_rest() {
    const BLOCKS_OF_A_CHUNK: usize = (8 << 20) / BYTES;
    for stored_chunks in [0, 2] {
        let point = format!("put_from.reserved:{}", stored_chunks + 1);
        let mut node = without_loans(vec![("KVKEEP_FAILPOINT".into(), point)]);
        let layout = layouts::any_size(BYTES as u64);
        let keys = payload::prefix(1, 5 * BLOCKS_OF_A_CHUNK as u64);
        let ns = super::namespace(&node.client().await, &layout).await;
        if !ns.client().route().unwrap().regions {
            // Over TCP, no put passes through chunks.
            return;
        }
        let result = ns.put_from(&put_of(&keys), &Call::default()).await;
        let expected = Vec::from_iter((0..keys.len()).map(|n| n < stored_chunks * BLOCKS_OF_A_CHUNK));
        let kept = result.ok().map(|outcomes| Vec::from_iter(outcomes.iter().map(PartOutcome::is_kept)));
        assert_eq!(kept, (stored_chunks > 0).then(|| expected.clone()));
        node.kill();
        node.options_mut().environment.clear();
        node.restart();
        let got = get(&super::namespace(&node.client().await, &layout).await, &keys).await;
        assert_eq!(Vec::from_iter(got.iter().map(GetResult::is_hit)), expected);
    }
}
