//! If turns wander between hosts, a node passes the blocks of others on without a copy, and new blocks go where they cost least.

use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, GetItem, LookupQuery, Namespace, Put, PutBlock, Region};
use kvkeep_core::{Durability, Tier};
use kvkeep_tests::blocks::found;
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Options, payload};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::shared_cache::lookup_until;
use super::spread::{PATIENT, counter, engines, load, put, wait_for};

const BYTES: usize = 16 << 10;
const RECEIVED: &str = "kvkeep_received_parts_total";

/// Two nodes. The second one has seen turns whose conversations began on the first.
async fn pooled(bytes: usize, settings: &str) -> (Cluster, Vec<Namespace>) {
    let cluster = format!("{PATIENT}silence_timeout_ms = 5000\n{settings}");
    let nvme = "codec = \"raw\"".into();
    let options = Options { dram_bytes: 64 << 20, nvme_bytes: 64 << 20, cluster, nvme, ..Options::default() };
    let cluster = Cluster::start(2, options);
    let engines = engines(&cluster, bytes).await;
    for keys in [1, 2, 3].map(|n| payload::prefix(n, 1)) {
        put(&engines[0], &keys, 0..1, bytes).await;
        load(&engines[1], &keys, 1, bytes).await;
    }
    (cluster, engines)
}

/// Reads blocks into registered memory, from this offset on. `None`: a miss.
async fn get_into(engine: &Namespace, keys: &[Bytes], bytes: usize, offset: usize) -> Vec<Option<Vec<u8>>> {
    let lease = lookup_until(engine, keys, keys.len() as u32).await.lease_id();
    let region = Region::new(keys.len() * bytes + 4096).unwrap();
    // SAFETY: the slices do not overlap, and nothing else uses the region.
    let buffers: Vec<_> = (0..keys.len()).map(|n| unsafe { region.slice(offset + n * bytes, bytes) }).collect();
    let items: Vec<_> = keys.iter().cloned().map(GetItem::of).collect();
    let parts = engine.get_into_region(&items, &buffers, lease, &Call::default()).await.unwrap();
    // SAFETY: the call has ended.
    let memory = unsafe { std::slice::from_raw_parts(region.as_ptr().add(offset), keys.len() * bytes) };
    parts.iter().zip(memory.chunks(bytes)).map(|(part, data)| part.is_hit().then(|| data.to_vec())).collect()
}

/// Whether the last block leaves the engine's node.
async fn leaves(engine: &Namespace, keys: &[Bytes]) -> bool {
    let query = LookupQuery { statuses: true, ..LookupQuery::of(keys[keys.len() - 1..].to_vec()) };
    let began = Instant::now();
    while began.elapsed() < Duration::from_millis(1500) {
        if engine.lookup(&query, &Call::default()).await.unwrap().tiers[0] == Some(Tier::Remote) {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    false
}

/// A conversation of the first node whose second turn was put on the other. On a busy machine, blocks can stay there.
async fn placed_turn(engines: &[Namespace]) -> Vec<Bytes> {
    for keys in (100..130).map(|n| payload::prefix(n, 6)) {
        put(&engines[0], &keys, 0..4, BYTES).await;
        load(&engines[1], &keys, 4, BYTES).await;
        put(&engines[1], &keys, 4..6, BYTES).await;
        if leaves(&engines[1], &keys).await {
            return keys;
        }
    }
    panic!("no turn has joined its conversation");
}

/// Blocks have several replies, of which some are compressed. Only aligned memory receives them without a slot.
#[tokio::test]
async fn blocks_of_another_node_arrive_unchanged_and_leave_no_copy() {
    let mut random = StdRng::seed_from_u64(kvkeep_tests::seed("relayed blocks"));
    let bytes = 4096 * random.random_range(70..140);
    let (cluster, engines) = pooled(bytes, "codec = \"auto\"").await;
    let copies = counter(&cluster.nodes[1], RECEIVED).await;
    let kv = kvkeep_codec::synthetic::kv_cache(1 << 20, 1);
    for n in 10..16 {
        let keys = payload::prefix(n, random.random_range(1..6));
        let mut data = |key: &Bytes| {
            let cut = random.random_range(0..bytes);
            [&kv[..cut], &payload::block(key, bytes)[cut..]].concat()
        };
        let data: Vec<_> = keys.iter().map(&mut data).collect();
        let blocks = keys.iter().zip(&data).map(|(key, data)| PutBlock::of(key.clone(), Bytes::from(data.clone())));
        engines[0].put(&Put { blocks: blocks.collect(), ..Put::default() }, &Call::default()).await.unwrap();
        let read = get_into(&engines[1], &keys, bytes, n as usize % 2 * 64).await;
        assert!(read.into_iter().eq(data.into_iter().map(Some)), "prefix {n} has other bytes");
    }
    assert_eq!(counter(&cluster.nodes[1], RECEIVED).await, copies);
    let system_prompt = payload::prefix(20, 1);
    put(&engines[0], &system_prompt, 0..1, bytes).await;
    for kept in [0, 0, 1] {
        load(&engines[1], &system_prompt, 1, bytes).await;
        assert_eq!(counter(&cluster.nodes[1], RECEIVED).await, copies + kept, "the third request makes it popular");
    }
}

#[tokio::test]
async fn a_damaged_block_of_another_node_is_read_again_from_its_disk() {
    let (cluster, engines) = pooled(BYTES, "").await;
    let keys = payload::prefix(10, 1);
    put(&engines[0], &keys, 0..1, BYTES).await;
    wait_for(&cluster.nodes[0], "kvkeep_nvme_written_parts_total", |parts| parts >= 4).await;
    let block = payload::block(&keys[0], BYTES);
    let mut paths = vec![cluster.nodes[0].dram_dir().to_owned()];
    let mut damaged = 0;
    while let Some(path) = paths.pop() {
        paths.extend(path.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path()));
        if let Some(page) =
            std::fs::read(&path).unwrap_or_default().chunks(4096).position(|page| *page == block[..4096])
        {
            std::fs::File::options()
                .write(true)
                .open(path)
                .unwrap()
                .write_all_at(&[!block[0]], page as u64 * 4096)
                .unwrap();
            damaged += 1;
        }
    }
    assert_eq!(damaged, 1);
    assert!(get_into(&engines[1], &keys, BYTES, 0).await == [Some(block.to_vec())]);
}

#[tokio::test]
async fn a_turn_joins_its_conversation_and_can_still_become_a_durable_session() {
    let (mut cluster, engines) = pooled(BYTES, "").await;
    let keys = placed_turn(&engines).await;
    let call = Call::default();
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    engines[1].sessions().open("session", &open, &call).await.unwrap();
    let append = Append { keys: keys.clone(), ..Append::default() };
    assert_eq!(engines[1].sessions().append("session", &append, &call).await.unwrap().copies, 2);
    cluster.nodes[0].kill();
    assert_eq!(found(&engines[1], &keys, BYTES).await, keys.len());
}

#[tokio::test]
async fn new_blocks_for_a_node_that_hangs_go_to_the_own_disk() {
    const WRITTEN: &str = "kvkeep_nvme_written_parts_total";
    let (cluster, engines) = pooled(BYTES, "").await;
    let keys = [placed_turn(&engines).await, payload::prefix(10, 3)].concat();
    let written = counter(&cluster.nodes[1], WRITTEN).await;
    cluster.nodes[0].pause();
    put(&engines[1], &keys, 6..9, BYTES).await;
    wait_for(&cluster.nodes[1], WRITTEN, |parts| parts >= written + 3).await;
    assert_eq!(found(&engines[1], &keys[6..], BYTES).await, 3);
    cluster.nodes[0].resume();
}

/// The prefixes are too short for spill.
#[tokio::test]
async fn a_full_node_sends_new_conversations_to_one_with_free_space() {
    const LARGE: usize = 1 << 20;
    let (_cluster, engines) = pooled(LARGE, "").await;
    for n in 0..100 {
        let keys = payload::prefix(10 + n, 1);
        put(&engines[1], &keys, 0..1, LARGE).await;
        if n > 64 && leaves(&engines[1], &keys).await {
            return load(&engines[1], &keys, 1, LARGE).await;
        }
    }
    panic!("all blocks have stayed on the full node");
}
