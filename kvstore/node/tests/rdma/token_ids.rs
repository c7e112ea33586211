//! Token ids never enter the memory that other nodes can read.

use std::fs;
use std::path::Path;

use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Client, Namespace};
use kvkeep_core::confidential::TOKEN_IDS_MODEL;
use kvkeep_core::{ChunkSums, Durability, KvLayout};
use kvkeep_tests::blocks::{found, namespace, store};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Options, layouts, payload};
use kvkeep_waiting::eventually;

use super::hosts::{Network, stop};

const BYTES: usize = 20_000;
const MIB: usize = 1 << 20;

fn token_ids() -> Vec<u32> {
    (70_000..70_016).collect()
}

fn contains(memory: &[Vec<u8>], bytes: &[u8]) -> bool {
    memory.iter().any(|file| memchr::memmem::find(file, bytes).is_some())
}

fn contains_words(memory: &[Vec<u8>], words: &[u32]) -> bool {
    contains(memory, &Vec::from_iter(words.iter().flat_map(|word| word.to_le_bytes())))
}

fn files_in(path: &Path) -> Vec<Vec<u8>> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| files_in(&entry.unwrap().path())).collect(),
        Err(_) => fs::read(path).into_iter().collect(),
    }
}

/// Creates a session with one block and its token ids.
async fn save_session(engine: &Namespace) {
    let call = Call::default();
    let keys = payload::prefix(1, 1);
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    engine.sessions().open("chat", &open, &call).await.unwrap();
    store(engine, &keys, BYTES, Durability::Cached).await;
    engine
        .sessions()
        .append("chat", &Append { keys, token_ids: token_ids(), ..Append::default() }, &call)
        .await
        .unwrap();
}

/// A namespace like the one in which vLLM's connector keeps token ids for routers.
async fn segments(client: &Client) -> Namespace {
    let layout = KvLayout { model: TOKEN_IDS_MODEL.into(), ..layouts::any_size(MIB as u64) };
    client.register_namespace("segments", &layout, "any").await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_ids_reach_another_node_but_no_card_exposes_them_or_their_checksums() {
    let mut network = Network::new(1);
    let hosts = network.pair(|_| {}).await;
    save_session(&hosts[0].engine).await;
    let keys = payload::prefix(2, 3);
    store(&segments(&hosts[0].client).await, &keys, MIB, Durability::Cached).await;
    let segment = payload::block(&keys[0], MIB);
    for host in &hosts {
        assert_eq!(host.engine.sessions().tokens_all("chat", &Call::default()).await.unwrap().ids, token_ids());
        let segments = segments(&host.client).await;
        eventually("the segments are found", async || found(&segments, &keys, MIB).await == keys.len()).await;
        host.load(&payload::prefix(1, 1), BYTES).await;
        let exposed = network.fabric.exposed(&format!("card{}_0", host.number));
        assert!(contains(&exposed, &payload::block(&payload::key(1, 0), BYTES)[..64]));
        assert!(!contains_words(&exposed, &token_ids()));
        assert!(!contains(&exposed, &segment[..64]));
        assert!(!contains_words(&exposed, ChunkSums::of(&segment).as_slice()));
    }
    let moved = hosts[1].transports().await;
    assert_eq!([moved.rdma_bytes, moved.repeated_parts], [BYTES as u64, 0]);
    stop(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_card_exposes_the_blocks_of_llama_cpp_even_if_one_put_exceeds_the_hidden_memory() {
    let mut network = Network::new(1);
    let hosts = network.pair(|_| {}).await;
    let layout = KvLayout { memory_layout: "llama.cpp-1".into(), ..layouts::plain(MIB as u64) };
    let keys = payload::prefix(2, 24);
    let writer = hosts[0].client.register_namespace("llama", &layout, "any").await.unwrap();
    store(&writer, &keys, MIB, Durability::Cached).await;
    for host in &hosts {
        let reader = host.client.register_namespace("llama", &layout, "any").await.unwrap();
        eventually("the blocks are found", async || found(&reader, &keys, MIB).await == keys.len()).await;
        let exposed = network.fabric.exposed(&format!("card{}_0", host.number));
        assert!(!keys.iter().any(|key| contains(&exposed, &payload::block(key, MIB)[..64])));
    }
    stop(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_ids_beyond_their_memory_are_read_from_nvme() {
    let host = Network::new(1).add(|_| {}).await;
    let segments = segments(&host.client).await;
    let prefixes = Vec::from_iter((0..6).map(|n| payload::prefix(n, 4)));
    for keys in &prefixes {
        store(&segments, keys, MIB, Durability::Durable).await;
    }
    for keys in &prefixes {
        assert_eq!(found(&segments, keys, MIB).await, keys.len());
        assert!(host.blocks.usage().arena.used_bytes <= 16 * MIB as u64);
    }
    stop([host]).await;
}

#[tokio::test]
async fn the_first_start_with_rdma_erases_the_token_ids_that_a_crash_has_left() {
    let mut cluster = Cluster::start(1, Options { dram_bytes: 64 << 20, ..Options::default() });
    let node = &mut cluster.nodes[0];
    let client = node.client().await;
    let layout = layouts::plain(BYTES as u64);
    save_session(&namespace(&client, &layout).await).await;
    // These two blocks share a table.
    let keys = payload::prefix(2, 1);
    store(&segments(&client).await, &keys, 200_000, Durability::Cached).await;
    let other = client.register_namespace("other", &layouts::plain(200_000), "any").await.unwrap();
    store(&other, &payload::prefix(3, 1), 200_000, Durability::Cached).await;
    let segment = payload::block(&keys[0], 200_000);
    let secrets_in = |files: &[Vec<u8>]| {
        let sums = ChunkSums::of(&segment);
        [contains_words(files, &token_ids()), contains(files, &segment[..64]), contains_words(files, sums.as_slice())]
    };
    node.kill();
    assert_eq!(secrets_in(&files_in(node.dram_dir())), [true; 3]);

    node.options_mut().sections = "[rdma]\ndevices = [\"absent0\"]".into();
    node.restart();
    let client = node.client().await;
    let engine = namespace(&client, &layout).await;
    assert_eq!(engine.sessions().tokens_all("chat", &Call::default()).await.unwrap().ids, token_ids());
    assert_eq!(secrets_in(&files_in(node.dram_dir())), [false; 3]);
    assert_eq!(client.admin().status(&Call::default()).await.unwrap().adopted_slots, 2);
    assert_eq!(found(&engine, &payload::prefix(1, 1), BYTES).await, 1);
    assert_eq!(client.stats(&Call::default()).await.unwrap().counters["kvkeep_corrupt_copies_total"], 0);
}
