//! Damaged files: the result must be a miss, never wrong bytes and never a crash.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::{Call, GetItem, LookupQuery, Put, Transport, TransportPreference};
use kvkeep_core::{Durability, MissReason, Tier};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::eventually;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::restart::forget_memory;

const BYTES: usize = 70_000;

/// Starts a node, stores 32 durable blocks and stops it. Returns the keys.
async fn with_blocks() -> (Node, Vec<Bytes>) {
    let mut node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 32);
    // `unordered`: a lost block must not make the blocks after it unusable.
    let put = Put { unordered: true, ..super::put_of(&keys, BYTES, Durability::Durable) };
    assert!(ns.put(&put, &Call::default()).await.unwrap().iter().all(|o| o.is_kept()));
    node.kill();
    (node, keys)
}

/// Starts the node and returns how many blocks it has. Their bytes must be right. Then stores all blocks again, and finds
/// all of them.
async fn found_then_mended(node: &mut Node, keys: &[Bytes]) -> usize {
    node.restart();
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let found = super::found(&ns, keys, BYTES).await;
    assert_eq!(super::found(&ns, keys, BYTES).await, found, "a block that was found must be found again");
    let put = Put { unordered: true, ..super::put_of(keys, BYTES, Durability::Durable) };
    let outcomes = ns.put(&put, &Call::default()).await.unwrap();
    assert!(outcomes.iter().all(|o| o.is_kept()), "{outcomes:?}");
    assert_eq!(super::found(&ns, keys, BYTES).await, keys.len());
    leaks::nothing_is_held(&client).await;
    found
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for name in leaks::names(folder) {
        let path = folder.join(name);
        if path.is_dir() {
            files.extend(self::files(&path));
        } else {
            files.push(path);
        }
    }
    files
}

/// Flips one bit.
fn flip(path: &Path, at: u64, bit: u8) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1 << (bit % 8)], at).unwrap();
}

/// Returns all places with these bytes in the files of a folder.
pub(super) fn places(folder: &Path, what: &[u8]) -> Vec<(PathBuf, u64)> {
    let mut places = Vec::new();
    for path in files(folder) {
        let data = fs::read(&path).unwrap();
        places.extend(memchr::memmem::find_iter(&data, what).map(|at| (path.clone(), at as u64)));
    }
    places
}

#[tokio::test]
async fn a_flipped_bit_of_a_header_or_of_a_payload_on_nvme_is_a_miss() {
    let (mut node, keys) = with_blocks().await;
    forget_memory(&node);
    let segments = node.segments_dir();
    for key in &keys[..4] {
        let header = places(&segments, key);
        assert_eq!(header.len(), 1, "a header has the complete key");
        flip(&header[0].0, header[0].1 + 17, 3);
    }
    for key in &keys[4..8] {
        let block = payload::block(key, BYTES);
        // One bit in the first chunk of the block, and one in the last.
        for (at, bit) in [(0, 0), (BYTES - 40, 7)] {
            let place = places(&segments, &block[at..at + 32]);
            assert_eq!(place.len(), 1, "a block must be written once");
            flip(&place[0].0, place[0].1, bit);
        }
    }
    assert_eq!(found_then_mended(&mut node, &keys).await, 24);
}

#[tokio::test]
async fn a_cached_block_that_a_power_cut_has_torn_is_never_acknowledged_as_durable() {
    for stops_cleanly_in_between in [false, true] {
        let nvme = "warm_bytes_per_s = 0\nscrub_bytes_per_s = 0\n".into();
        let mut node = Node::start(Options { nvme, ..Options::default() });
        let client = node.client().await;
        let layout = layouts::plain(BYTES as u64);
        let keys = payload::prefix(1, 2);
        super::store(&super::namespace(&client, &layout).await, &keys, BYTES, Durability::Cached).await;
        leaks::wait_for_stats(&client, "both blocks are written", |stats| leaks::tier(stats, Tier::Nvme).parts == 2)
            .await;
        node.kill();
        forget_memory(&node);
        let (file, at) = places(&node.segments_dir(), &payload::block(&keys[1], BYTES)[..32]).remove(0);
        flip(&file, at, 0);
        node.restart();
        if stops_cleanly_in_between {
            node.terminate().await;
            node.restart();
        }

        let ns = super::namespace(&node.client().await, &layout).await;
        let put = super::put_of(&keys, BYTES, Durability::Durable);
        let outcomes = ns.put(&put, &Call::default()).await.unwrap();
        assert!(outcomes[0].is_kept());
        assert_eq!(super::found(&ns, &keys, BYTES).await, outcomes.iter().filter(|o| o.is_kept()).count());
        assert!(ns.put(&put, &Call::default()).await.unwrap().iter().all(|o| o.is_kept()));
        assert_eq!(super::found(&ns, &keys, BYTES).await, 2);
    }
}

#[tokio::test]
async fn flipped_bits_anywhere_in_a_segment_are_never_served() {
    let (mut node, keys) = with_blocks().await;
    forget_memory(&node);
    let mut rng = StdRng::seed_from_u64(kvkeep_tests::seed("flipped_bits_anywhere"));
    let first = places(&node.segments_dir(), &payload::block(&keys[0], BYTES)[..32])[0].clone();
    // The area around the blocks: headers, payloads, and the space between them.
    for _ in 0..64 {
        let at = first.1.saturating_sub(1 << 16) + rng.random_range(0..(keys.len() * (BYTES + 8192)) as u64);
        flip(&first.0, at, rng.random_range(0..8));
    }
    let found = found_then_mended(&mut node, &keys).await;
    assert!(found < keys.len(), "64 flips must hit at least one of {} blocks", keys.len());
}

/// After a crash, the server verifies all of its old memory before it serves blocks from it.
#[tokio::test]
async fn a_flipped_bit_in_adopted_memory_is_a_miss_or_read_from_nvme() {
    let (mut node, keys) = with_blocks().await;
    let arena = node.dram_dir().to_owned();
    for key in &keys[..8] {
        let block = payload::block(key, BYTES);
        for (path, at) in places(&arena, &block[1000..1032]) {
            flip(&path, at, 2);
        }
    }
    // Four of these are damaged on NVMe too.
    for key in &keys[..4] {
        let block = payload::block(key, BYTES);
        for (path, at) in places(&node.segments_dir(), &block[1000..1032]) {
            flip(&path, at, 2);
        }
    }
    assert_eq!(found_then_mended(&mut node, &keys).await, 28);
}

/// The client finds the damage, and gets the block again. The server then verifies it piece by piece while it sends it. A damage
/// after the first piece must end the block.
#[tokio::test]
async fn a_flipped_bit_in_memory_ends_the_part_that_is_being_sent() {
    const BYTES: usize = 2 << 20;
    // Without a scrub, because it could find the damage before the get.
    let node = Node::start(Options { arena: "scrub_bytes_per_s = 0".into(), ..Options::default() });
    let client = node.client_with(|c| c.transport = TransportPreference::Only(Transport::Port)).await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 3);
    let put = super::put_of(&keys, BYTES, Durability::Durable);
    assert!(ns.put(&put, &Call::default()).await.unwrap().iter().all(|o| o.is_kept()));
    // In the first piece of one block, and in the last piece of the other.
    for (key, at) in [(&keys[0], 1000), (&keys[1], BYTES - 1000)] {
        let place = places(node.dram_dir(), &payload::block(key, BYTES)[at..at + 32]);
        assert_eq!(place.len(), 1, "a block must have one slot");
        flip(&place[0].0, place[0].1, 5);
    }
    let items: Vec<_> = keys.iter().cloned().map(GetItem::of).collect();
    let first = ns.get(&items, None, &Call::default()).await.unwrap();
    let told: Vec<_> = first.iter().map(|got| (got.reason, got.tier)).collect();
    let (dram, nvme) = ((None, Some(Tier::Dram)), (None, Some(Tier::Nvme)));
    assert_eq!(told, [nvme, (Some(MissReason::Quarantined), None), dram]);
    let again = ns.get(&items, None, &Call::default()).await.unwrap();
    for (got, key) in first.iter().filter(|got| got.is_hit()).zip([&keys[0], &keys[2]]).chain(again.iter().zip(&keys)) {
        assert!(got.is_hit() && got.data == payload::block(key, BYTES), "{:?}", got.reason);
    }
    leaks::wait_for_stats(&client, "the damage of both copies is counted", |s| {
        s.counters["kvkeep_corrupt_copies_total"] == 2
    })
    .await;
    leaks::nothing_is_held(&client).await;
}

/// A scrub and a get find the same damage, often at the same time.
#[tokio::test]
async fn a_copy_that_two_find_bad_is_counted_once() {
    const BYTES: usize = 2 << 20;
    let node = Node::start(Options { arena: "scrub_bytes_per_s = 4294967296".into(), ..Options::default() });
    let client = node.client_with(|c| c.transport = TransportPreference::Only(Transport::Port)).await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    for round in 1..=8 {
        let keys = payload::prefix(round, 1);
        assert!(
            ns.put(&super::put_of(&keys, BYTES, Durability::Durable), &Call::default()).await.unwrap()[0].is_kept()
        );
        let place = places(node.dram_dir(), &payload::block(&keys[0], BYTES)[BYTES - 1000..][..32]);
        flip(&place[0].0, place[0].1, 5);
        let got = ns.get(&[GetItem::of(keys[0].clone())], None, &Call::default()).await.unwrap();
        assert!(got[0].data.is_empty() || got[0].data == payload::block(&keys[0], BYTES), "{:?}", got[0].reason);
        leaks::wait_for_stats(&client, "the damage is counted once", |s| {
            s.counters["kvkeep_corrupt_copies_total"] >= round
        })
        .await;
        // If both found it, the second one has ended now: it had a pin on the copy.
        leaks::nothing_is_held(&client).await;
        assert_eq!(client.stats(&Call::default()).await.unwrap().counters["kvkeep_corrupt_copies_total"], round);
    }
}

/// The tables next to the slots say which block a slot has. Damaged tables must not lead to wrong blocks.
#[tokio::test]
async fn flipped_bits_anywhere_in_arena_files_are_never_served() {
    let (mut node, keys) = with_blocks().await;
    let mut rng = StdRng::seed_from_u64(kvkeep_tests::seed("flipped_bits_anywhere_in_arena"));
    for path in files(node.dram_dir()) {
        let data = fs::read(&path).unwrap();
        let used: Vec<_> = (0..data.len() as u64).filter(|at| data[*at as usize] != 0).collect();
        for _ in 0..400.min(used.len()) {
            flip(&path, used[rng.random_range(0..used.len())], rng.random_range(0..8));
        }
    }
    // NVMe has every block, whatever the state of the memory is.
    assert_eq!(found_then_mended(&mut node, &keys).await, keys.len());
}

/// Checks that the server refuses to start, and that its message has these texts.
fn refuses(node: &mut Node, what: &[&str]) {
    let said = node.try_restart().expect_err("the server must not start");
    assert!(what.iter().all(|what| said.contains(what)), "{what:?} in: {said}");
}

const FORGET: &str = "--forget-lost-blocks";

#[tokio::test]
async fn a_segment_deleted_or_truncated_while_down_is_refused_and_is_misses_once_it_is_given_up() {
    type Harm = fn(&Path);
    let harms: [Harm; 3] = [
        |path| fs::remove_file(path).unwrap(),
        |path| File::options().write(true).open(path).unwrap().set_len(0).unwrap(),
        |path| {
            let file = File::options().write(true).open(path).unwrap();
            file.set_len(file.metadata().unwrap().len() / 64).unwrap();
        },
    ];
    for harm in harms {
        let (mut node, keys) = with_blocks().await;
        forget_memory(&node);
        let holding: Vec<_> = files(&node.segments_dir())
            .into_iter()
            .filter(|path| !places(path.parent().unwrap(), &keys[0]).is_empty() && path.metadata().unwrap().len() > 0)
            .collect();
        assert!(!holding.is_empty());
        holding.iter().for_each(|path| harm(path));
        refuses(&mut node, &[FORGET, holding[0].file_name().unwrap().to_str().unwrap()]);
        node.options_mut().arguments = vec![FORGET.into()];
        assert!(found_then_mended(&mut node, &keys).await < keys.len());
        node.terminate().await;
        leaks::no_stray_files(&node);
    }
}

/// The disk is mounted too late, so the server finds an empty folder instead.
#[tokio::test]
async fn a_start_without_segments_or_index_is_refused_and_forgets_nothing() {
    let (mut node, keys) = with_blocks().await;
    forget_memory(&node);
    for (folder, what) in [(node.segments_dir(), FORGET), (node.index_dir(), "`index`")] {
        let away = node.beside("away");
        fs::rename(&folder, &away).unwrap();
        fs::create_dir(&folder).unwrap();
        refuses(&mut node, &[what, "segment-"]);
        refuses(&mut node, &[what, "segment-"]);
        fs::remove_dir_all(&folder).unwrap();
        fs::rename(away, folder).unwrap();
    }
    // The folder of the whole device is empty. The server must not write blocks there, because the disk would hide them
    // later.
    let (nvme, away) = (node.data_dir().join("nvme"), node.beside("away"));
    fs::rename(&nvme, &away).unwrap();
    refuses(&mut node, &[FORGET, "device_expected"]);
    assert!(!nvme.exists(), "a refused start must create no files that are in the way when the disk is back");
    fs::create_dir(&nvme).unwrap();
    refuses(&mut node, &[FORGET, "device_expected"]);
    fs::remove_dir(&nvme).unwrap();
    fs::rename(away, nvme).unwrap();
    assert_eq!(found_then_mended(&mut node, &keys).await, keys.len());
}

/// The catalogue comes from a backup that is older than the blocks.
#[tokio::test]
async fn blocks_of_a_namespace_that_the_catalogue_never_had_are_refused_and_not_deleted() {
    let mut node = Node::start(Options::default());
    node.terminate().await;
    let (raft, older, right) = (node.data_dir().join("raft"), node.beside("older"), node.beside("right"));
    super::restart::copy_folder(&raft, &older);
    node.restart();
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 4);
    super::store(&ns, &keys, BYTES, Durability::Durable).await;
    node.terminate().await;
    fs::rename(&raft, &right).unwrap();
    super::restart::copy_folder(&older, &raft);
    refuses(&mut node, &[FORGET, "blocks_lost=4"]);
    fs::remove_dir_all(&raft).unwrap();
    super::restart::copy_folder(&right, &raft);
    assert_eq!(found_then_mended(&mut node, &keys).await, 4);
    node.terminate().await;
    fs::remove_dir_all(&raft).unwrap();
    fs::rename(&older, &raft).unwrap();
    node.options_mut().arguments = vec![FORGET.into()];
    assert_eq!(found_then_mended(&mut node, &keys).await, 0);
}

/// The catalogue is older than the blocks, and the node first starts without its disk. So it uses namespace ids a second
/// time.
#[tokio::test]
async fn a_namespace_that_is_given_the_number_of_a_lost_one_never_reads_its_blocks() {
    let mut node = Node::start(Options::default());
    node.terminate().await;
    let (raft, older) = (node.data_dir().join("raft"), node.beside("older"));
    super::restart::copy_folder(&raft, &older);
    node.restart();
    let client = node.client().await;
    let layout = layouts::plain(BYTES as u64);
    let lost = client.register_namespace("lost", &layout, "w1").await.unwrap();
    let keys = payload::prefix(1, 4);
    super::store(&lost, &keys, BYTES, Durability::Durable).await;
    node.terminate().await;
    forget_memory(&node);
    fs::remove_dir_all(&raft).unwrap();
    fs::rename(&older, &raft).unwrap();
    let (nvme, unmounted) = (node.data_dir().join("nvme"), node.beside("unmounted"));
    fs::rename(&nvme, &unmounted).unwrap();
    node.options_mut().arguments = vec!["--no-nvme".into()];
    node.restart();
    let again = node.client().await.register_namespace("again", &layout, "w1").await.unwrap();
    assert_eq!(again.handle, lost.handle, "this test needs an id that is used a second time");
    node.terminate().await;
    fs::rename(&unmounted, &nvme).unwrap();
    node.options_mut().arguments.clear();
    node.restart();
    let again = node.client().await.register_namespace("again", &layout, "w1").await.unwrap();
    assert_eq!(super::found(&again, &keys, BYTES).await, 0);
}

/// Without this refusal, everything that was synced after the damage would be lost without a message.
#[tokio::test]
async fn a_flipped_bit_in_a_synced_log_is_refused_until_it_is_mended() {
    let (mut node, keys) = with_blocks().await;
    forget_memory(&node);
    for folder in [node.data_dir().join("raft"), node.index_dir()] {
        let logs = files(&folder).into_iter().filter(|p| p.extension().is_some_and(|e| e == "log"));
        let log = logs.max_by_key(|p| p.metadata().unwrap().len()).unwrap();
        let bytes = log.metadata().unwrap().len();
        // Not at the end of the log: the last records may not be synced.
        for at in [0, 4, 6, 300, bytes / 2] {
            flip(&log, at, 2);
            refuses(&mut node, &["SYNCED", log.file_name().unwrap().to_str().unwrap()]);
            flip(&log, at, 2);
        }
    }
    assert_eq!(found_then_mended(&mut node, &keys).await, keys.len());
}

#[tokio::test]
async fn an_emptied_device_starts_empty_and_nothing_is_resurrected() {
    let (mut node, keys) = with_blocks().await;
    forget_memory(&node);
    fs::remove_dir_all(node.data_dir().join("nvme")).unwrap();
    node.options_mut().arguments = vec![FORGET.into()];
    assert_eq!(found_then_mended(&mut node, &keys).await, 0);
    // The space of the lost blocks can be used again.
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
    ns.remove(&keys, &Call::default()).await.unwrap();
    leaks::nothing_is_left(&client).await;
}

/// The server must refuse to start with a message about the index, or serve the right bytes.
#[tokio::test]
async fn a_flipped_bit_of_the_index_never_brings_wrong_bytes() {
    let mut rng = StdRng::seed_from_u64(kvkeep_tests::seed("a_flipped_bit_of_the_index"));
    let (mut refused, mut started) = (0, 0);
    for round in 0..6 {
        let (mut node, keys) = with_blocks().await;
        forget_memory(&node);
        // In odd rounds, the data is still in the log, which the start replays. Otherwise it is in a table.
        if round % 2 == 1 {
            node.restart();
            node.terminate().await;
            forget_memory(&node);
        }
        let big: Vec<_> = files(&node.index_dir())
            .into_iter()
            .filter(|p| !p.ends_with("LOG") && p.metadata().unwrap().len() > 200)
            .collect();
        for path in &big {
            let bytes = path.metadata().unwrap().len();
            for _ in 0..2 {
                flip(path, rng.random_range(0..bytes), rng.random_range(0..8));
            }
        }
        match node.try_restart() {
            Ok(()) => {
                let client = node.client().await;
                let ns = super::namespace(&client, &layouts::plain(BYTES as u64)).await;
                super::found(&ns, &keys, BYTES).await;
                started += 1;
            }
            Err(said) => {
                assert!(said.contains("index"), "{said}");
                refused += 1;
                fs::remove_dir_all(node.data_dir().join("nvme")).unwrap();
                node.options_mut().arguments = vec![FORGET.into()];
                assert_eq!(found_then_mended(&mut node, &keys).await, 0);
            }
        }
    }
    println!("{refused} refused, {started} started");
}

/// The file system becomes full while the node runs. Writes must be refused or skipped, no acknowledged block must be lost,
/// and the server must not crash.
#[tokio::test]
async fn a_full_disk_refuses_and_loses_nothing() {
    let can_mount = Command::new("unshare").args(["--mount", "true"]).status().is_ok_and(|s| s.success());
    if !can_mount {
        return kvkeep_tests::skipped("no right to mount a small file system");
    }
    let mut node = Node::new(Options { nvme_bytes: 512 << 20, ..Options::default() });
    fs::create_dir_all(node.data_dir()).unwrap();
    let mount = "mount -t tmpfs -o size=520m tmpfs \"$0\" && fallocate -l 320m \"$0/of-others\" && exec \"$@\"";
    let data_dir = node.data_dir().display().to_string();
    node.options_mut().wrapper = ["unshare", "--mount", "sh", "-c", mount].map(String::from).to_vec();
    node.options_mut().wrapper.push(data_dir);
    node.options_mut().nvme = "segment_bytes = \"32MiB\"\n".into();
    node.restart();
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(1 << 20)).await;
    let (mut kept, mut refused) = (Vec::new(), 0);
    for prefix in 0..400 {
        let keys = payload::prefix(prefix, 1);
        let call = Call::default().within(Duration::from_secs(3));
        match ns.put(&super::put_of(&keys, 1 << 20, Durability::Durable), &call).await {
            Ok(outcomes) if outcomes[0].is_kept() => kept.extend(keys),
            Ok(_) | Err(_) => refused += 1,
        }
        if refused > 3 {
            break;
        }
    }
    assert!(refused > 0 && kept.len() >= 64, "{refused} refused, {} kept", kept.len());
    assert_eq!(super::found(&ns, &kept, 1 << 20).await, kept.len());
    let found = ns.lookup(&LookupQuery::of(kept[..1].to_vec()), &Call::default()).await.unwrap();
    assert_eq!(found.prefix_blocks, 1);
    // Puts with the durability `cached` need no disk.
    let cached = payload::prefix(1000, 4);
    super::store(&ns, &cached, 1 << 20, Durability::Cached).await;
    assert_eq!(super::found(&ns, &cached, 1 << 20).await, 4);
    leaks::nothing_is_held(&client).await;
    node.kill(); // the mount ends with the server
}

/// Each call once began a new scrub, so `kvkeepctl scrub` never got the result of one that took longer than a call.
#[tokio::test]
async fn short_calls_follow_one_scrub_to_its_end() {
    let off = || "scrub_bytes_per_s = 0".to_owned();
    let node = Node::start(Options { arena: off(), nvme: off(), ..Options::default() });
    let (client, call) = (node.client().await, Call::default());
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    super::store(&ns, &payload::prefix(1, 2000), 4096, Durability::Durable).await;
    for (passes, tier) in (1..).zip([Tier::Dram, Tier::Nvme, Tier::Nvme]) {
        let mut checked = 0;
        eventually("the scrub ends", async || {
            let reply = client.admin().scrub(tier, Duration::ZERO, &call).await.unwrap();
            assert!(reply.checked_parts >= checked, "{reply:?}");
            checked = reply.checked_parts;
            if reply.done { Ok(()) } else { Err(reply) }
        })
        .await;
        assert_eq!(checked, 2000);
        assert_eq!(client.stats(&call).await.unwrap().counters["kvkeep_scrubbed_copies_total"], passes * 2000);
    }
}
