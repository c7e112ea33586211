//! Starts with smaller tiers than the data folder had: they keep all durable data readable, or are refused with a way out.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Namespace};
use kvkeep_core::size::ByteSize;
use kvkeep_core::{Durability, ErrorKind, Tier};
use kvkeep_tests::powercut::{Cut, PowerCut};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};

use super::{found, put_of, store};

const MIB: u64 = 1 << 20;
const BYTES: usize = 1 << 20;
/// Blocks of a session.
const BLOCKS: u64 = 10;
const TOKENS: u32 = BLOCKS as u32 * layouts::TOKENS_PER_KEY;

async fn namespace(node: &Node) -> Namespace {
    super::namespace(&node.client().await, &layouts::any_size(32 << 20)).await
}

async fn add_session(ns: &Namespace, n: u64, durability: Durability) {
    let id = n.to_string();
    let call = Call::default();
    let keys = payload::prefix(n, BLOCKS);
    let open = OpenSession { durability: Some(durability), ..OpenSession::default() };
    ns.sessions().open(&id, &open, &call).await.unwrap();
    store(ns, &keys, BYTES, Durability::Cached).await;
    let append = Append { keys, token_ids: (0..TOKENS).collect(), ..Append::default() };
    ns.sessions().append(&id, &append, &call).await.unwrap();
}

/// Stores durable sessions, and deletes all but the last `kept`, whose blocks are in the last segments.
async fn keep_last_sessions(node: &Node, all: u64, kept: u64) {
    let ns = namespace(node).await;
    let call = Call::default();
    for n in (0..all).rev() {
        add_session(&ns, n, Durability::Durable).await;
    }
    for n in kept..all {
        ns.sessions().delete(&n.to_string(), &call).await.unwrap();
    }
    collect_garbage(&ns).await;
}

async fn collect_garbage(ns: &Namespace) {
    for _ in 0..2 {
        ns.client().admin().fsck(true, &Call::default()).await.unwrap();
    }
}

async fn sessions_are_whole(node: &Node, sessions: u64) {
    let ns = namespace(node).await;
    for n in 0..sessions {
        assert_eq!(found(&ns, &payload::prefix(n, BLOCKS), BYTES).await, BLOCKS as usize, "session {n}");
        let tokens = ns.sessions().tokens_all(&n.to_string(), &Call::default()).await.unwrap();
        assert_eq!(tokens.ids, Vec::from_iter(0..TOKENS), "session {n}");
    }
}

fn segment_bytes(node: &Node) -> u64 {
    fs::read_dir(node.segments_dir()).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum()
}

/// Returns a size in the error of a refused start.
fn size_in(refusal: &str, name: &str) -> u64 {
    let (_, rest) = refusal.rsplit_once(&format!("{name}=")).unwrap_or_else(|| panic!("no {name}: {refusal}"));
    rest.split(|c: char| !c.is_alphanumeric()).next().unwrap().parse::<ByteSize>().unwrap().0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_smaller_nvme_tier_gives_its_files_back_and_keeps_encrypted_sessions_through_a_power_cut() {
    let mut node = Node::new(Options { nvme_bytes: 384 * MIB, ..Options::default() });
    let key_file = node.beside("key");
    fs::write(&key_file, "7".repeat(64)).unwrap();
    fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).unwrap();
    node.options_mut().arguments = vec!["--key-file".into(), key_file.display().to_string()];
    node.restart();
    keep_last_sessions(&node, 10, 3).await;
    node.terminate().await;
    // Even the first segment is larger than the new tier.
    node.options_mut().nvme_bytes = 64 * MIB;
    if let Ok(power) = PowerCut::under(&mut node) {
        node.restart();
        power.cut(&mut node, Cut::Everything);
        node.options_mut().environment.clear();
    }
    node.restart();
    assert_eq!(segment_bytes(&node), 64 * MIB);
    sessions_are_whole(&node, 3).await;

    let ns = namespace(&node).await;
    let call = Call::default();
    let more = ns.put(&put_of(&payload::prefix(99, 40), BYTES, Durability::Durable), &call).await.unwrap();
    let full = kvkeep_client::ErrorKind::Refused(ErrorKind::Full);
    assert!(more.iter().any(|part| matches!(part, kvkeep_client::PartOutcome::Refused(e) if e.kind() == full)));
    let stats = ns.client().stats(&call).await.unwrap();
    let nvme = leaks::tier(&stats, Tier::Nvme);
    assert_eq!((nvme.used_bytes + nvme.free_bytes, nvme.capacity_bytes), (64 * MIB, 64 * MIB));
    assert_eq!(segment_bytes(&node), 64 * MIB);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_nvme_tier_shrinks_only_to_a_size_that_was_set_and_holds_all_durable_blocks() {
    let mut node = Node::start(Options::default());
    keep_last_sessions(&node, 9, 7).await;
    node.kill();
    super::restart::forget_memory(&node);
    let before = segment_bytes(&node);

    // The default size follows the free disk space, of which this leaves none.
    let options = node.options_mut();
    options.nvme_bytes = 0;
    options.nvme = "keep_free_bytes = \"1000TiB\"".into();
    node.restart();
    assert_eq!(segment_bytes(&node), before);
    node.terminate().await;

    node.options_mut().nvme_bytes = 64 * MIB;
    let refusal = node.try_restart().unwrap_err();
    let durable = size_in(&refusal, "durable");
    let smallest = size_in(&refusal, "smallest");
    assert!(durable == 71 * MIB && smallest < 80 * MIB, "{refusal}");
    assert_eq!(segment_bytes(&node), before);
    node.options_mut().nvme_bytes = smallest - MIB;
    assert_eq!(size_in(&node.try_restart().unwrap_err(), "smallest"), smallest);
    node.options_mut().nvme_bytes = smallest;
    node.restart();
    assert_eq!(segment_bytes(&node), smallest);
    sessions_are_whole(&node, 7).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dram_tier_that_is_too_small_for_a_durable_part_is_refused() {
    const LARGE: usize = 10 << 20;
    let mut node = Node::start(Options::default());
    let ns = namespace(&node).await;
    let keys = payload::prefix(1, 2);
    let call = Call::default();
    store(&ns, &keys[..1], LARGE, Durability::Durable).await;
    store(&ns, &keys[1..], LARGE, Durability::Cached).await;
    node.terminate().await;

    node.options_mut().dram_bytes = 64 * MIB;
    let refusal = node.try_restart().unwrap_err();
    node.options_mut().dram_bytes = size_in(&refusal, "needed_dram_bytes");
    node.options_mut().limits = "max_part_bytes = \"1MiB\"".into();
    let refusal = node.try_restart().unwrap_err();
    node.options_mut().limits = format!("max_part_bytes = {}", size_in(&refusal, "needed_max_part_bytes"));
    node.restart();
    let ns = namespace(&node).await;
    assert_eq!(found(&ns, &keys, LARGE).await, 2);

    ns.remove(&keys[..1], &call).await.unwrap();
    node.terminate().await;
    node.options_mut().dram_bytes = 64 * MIB;
    node.restart();
    let client = node.client().await;
    leaks::wait_for_stats(&client, "the cached part that cannot be read is evicted", |stats| {
        stats.blocks == 0 && leaks::tier(stats, Tier::Nvme).used_bytes == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_without_nvme_is_refused_while_the_folder_has_token_ids() {
    let mut node = Node::start(Options::default());
    add_session(&namespace(&node).await, 0, Durability::Cached).await;
    node.terminate().await;
    node.options_mut().arguments = vec!["--no-nvme".into()];
    let refusal = node.try_restart().unwrap_err();
    assert!(refusal.contains("--no-nvme") && refusal.contains("durable_parts=1"), "{refusal}");

    let without_nvme = std::mem::take(&mut node.options_mut().arguments);
    node.restart();
    sessions_are_whole(&node, 1).await;
    let ns = namespace(&node).await;
    ns.sessions().delete("0", &Call::default()).await.unwrap();
    ns.client().admin().fsck(true, &Call::default()).await.unwrap();
    node.terminate().await;
    node.options_mut().arguments = without_nvme;
    node.restart();
}
