//! Stops, crashes and starts of the server.

use std::fs;
use std::path::Path;
use std::time::Duration;

use kvkeep_client::{Call, Client, ClientConfig, LookupQuery};
use kvkeep_core::{Durability, Handle, MissReason, NamespaceId, RequestId, Tier, WeightsVersion};
use kvkeep_tests::{Node, Options, layouts, leaks, payload};
use kvkeep_waiting::eventually;

const BYTES: usize = 20_000;

#[tokio::test]
async fn after_a_clean_stop_everything_is_there_and_the_warm_set_comes_back() {
    let mut node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
    let (cached, durable) = (payload::prefix(1, 40), payload::prefix(2, 40));
    super::store(&ns, &cached, BYTES, Durability::Cached).await;
    super::store(&ns, &durable, BYTES, Durability::Durable).await;
    for _ in 0..2 {
        node.terminate().await;
        leaks::no_stray_files(&node);
        // A crash during an earlier stop can leave a half-written list.
        let half_written = node.data_dir().join("warm-set.new");
        std::fs::write(&half_written, b"KVW1").unwrap();
        node.restart();
        let client = node.client().await;
        let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
        assert!(!ns.created && ns.weights_current);
        leaks::wait_for_stats(&client, "the blocks are loaded into DRAM again", |s| {
            leaks::tier(s, Tier::Dram).parts == 80
        })
        .await;
        assert_eq!(super::found(&ns, &cached, BYTES).await + super::found(&ns, &durable, BYTES).await, 80);
        let found = ns.lookup(&LookupQuery::of(durable.clone()), &Call::default()).await.unwrap();
        assert_eq!(found.prefix_blocks, 40);
        assert!(!half_written.exists());
    }
}

#[tokio::test]
async fn after_sigkill_durable_blocks_are_there_and_memory_is_adopted() {
    let mut node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
    let (cached, durable) = (payload::prefix(1, 40), payload::prefix(2, 40));
    super::store(&ns, &durable, BYTES, Durability::Durable).await;
    super::store(&ns, &cached, BYTES, Durability::Cached).await;
    node.kill();
    node.restart();
    let client = node.client().await;
    let status = client.admin().status(&Call::default()).await.unwrap();
    assert_eq!(status.adopted_slots, 80, "all slots must survive the end of the server");
    let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
    assert_eq!(super::found(&ns, &durable, BYTES).await, 40);
    assert_eq!(super::found(&ns, &cached, BYTES).await, 40);

    // Blocks that were found in DRAM are written to NVMe like others, so they also survive the loss of the memory.
    leaks::wait_for_stats(&client, "blocks that were found in DRAM are written to NVMe", |s| {
        leaks::tier(s, Tier::Nvme).parts == 80
    })
    .await;
    node.kill();
    forget_memory(&node);
    node.restart();
    let client = node.client().await;
    assert_eq!(client.admin().status(&Call::default()).await.unwrap().adopted_slots, 0);
    let ns = super::namespace(&client, &layouts::any_size(1 << 20)).await;
    assert_eq!(super::found(&ns, &durable, BYTES).await + super::found(&ns, &cached, BYTES).await, 80);
}

/// Deletes the memory of the server, as a reboot does.
pub fn forget_memory(node: &Node) {
    for name in leaks::names(node.dram_dir()) {
        fs::remove_dir_all(node.dram_dir().join(name)).unwrap();
    }
}

#[tokio::test]
async fn leases_and_reservations_end_with_the_server() {
    let mut node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 4);
    super::store(&ns, &keys, 4096, Durability::Durable).await;
    let call = Call::of(RequestId::new(b"request").unwrap());
    let query = LookupQuery::of(keys.clone()).leased(Duration::from_secs(60));
    let lease = ns.lookup(&query, &call).await.unwrap().lease_id().unwrap();
    let mut raw = kvkeep_tests::raw::Raw::connect(&node).await;
    let slot = raw.slot(ns.handle, &payload::key(2, 0), 4096).await;
    let epoch = client.server_epoch();
    node.kill();
    node.restart();
    let client = node.client().await;
    assert_ne!(client.server_epoch(), epoch);
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    super::is_refused(ns.renew(lease, None, &call).await, kvkeep_core::ErrorKind::Expired);
    let mut raw = kvkeep_tests::raw::Raw::connect(&node).await;
    let result = raw.commit(vec![(slot, Vec::new())]).await.unwrap().results.remove(0);
    assert_eq!(result.error.map(|e| e.kind).as_deref(), Some("expired"));
    leaks::nothing_is_held(&client).await;
}

/// Removed blocks must not come back after a crash, and their space must be used again.
#[tokio::test]
async fn a_removal_outlives_a_crash_and_frees_its_space() {
    let options = Options { nvme_bytes: 64 << 20, ..Options::default() };
    let mut node = Node::start(options);
    for round in 0..6 {
        let client = node.client().await;
        let ns = super::namespace(&client, &layouts::plain(1 << 20)).await;
        let keys = payload::prefix(round, 30);
        super::store(&ns, &keys, 1 << 20, Durability::Durable).await;
        assert_eq!(ns.remove(&keys, &Call::default()).await.unwrap().removed, 30);
        node.kill();
        forget_memory(&node);
        node.restart();
        let client = node.client().await;
        let ns = super::namespace(&client, &layouts::plain(1 << 20)).await;
        assert_eq!(super::found(&ns, &keys, 1 << 20).await, 0);
        leaks::nothing_is_left(&client).await;
    }
    node.terminate().await;
    leaks::no_stray_files(&node);
}

#[tokio::test]
async fn old_weights_do_not_come_back_with_a_restart() {
    let mut node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 8);
    super::store(&ns, &keys, 4096, Durability::Durable).await;
    let new = ns.update_weights("weights-2", &Call::default()).await.unwrap();
    node.kill();
    node.restart();
    let client = node.client().await;
    for handle in [ns.handle, new.handle] {
        assert_eq!(super::found(&client.attach(handle), &keys, 4096).await, 0);
    }
    leaks::nothing_is_left(&client).await;
    super::store(&client.attach(new.handle), &keys, 4096, Durability::Durable).await;
}

/// The tokens file is a pipe: the node cannot open before somebody has written into it.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_starting_says_so() {
    let mut node = Node::new(Options { listen: kvkeep_tests::address_to_keep(), ..Options::default() });
    let (endpoint, tokens) = (node.options().listen.clone(), node.beside("tokens"));
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &tokens,
        rustix::fs::FileType::Fifo,
        rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR,
        0,
    )
    .unwrap();
    node.options_mut().arguments = vec!["--tokens-file".into(), tokens.display().to_string()];
    let starting = tokio::task::spawn_blocking(move || {
        node.restart();
        node
    });
    eventually("the server says that it is starting", async || { matches!(Client::connect(ClientConfig::to(&endpoint)).await, Err(e) if e.message().contains("starting")) }).await;
    // An engine goes on as if nothing was stored.
    let engine = Client::lazy(ClientConfig::to(&endpoint)).unwrap();
    let handle = Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) };
    let found = engine.attach(handle).lookup(&LookupQuery::of(payload::prefix(1, 4)), &Call::default()).await;
    assert_eq!(found.unwrap().prefix_blocks, 0);
    fs::write(&tokens, "default 0123456789abcdef admin\n").unwrap();
    let node = starting.await.unwrap();
    node.client_with(|c| c.token = Some("0123456789abcdef".into()))
        .await
        .admin()
        .status(&Call::default())
        .await
        .unwrap();
}

#[test]
fn a_second_server_on_the_same_folder_is_refused_clearly() {
    let node = Node::start(Options::default());
    let (status, said) = node.second(&[]);
    assert!(!status.success());
    assert!(said.contains("another kvkeepd") && said.contains(&node.data_dir().display().to_string()), "{said}");
}

/// Without the catalogue, blocks cannot be identified. The server must refuse to start and say so. With the folder `raft` of
/// a backup, all blocks must be back.
#[tokio::test]
async fn a_damaged_raft_log_is_refused_and_its_backup_brings_everything_back() {
    let mut node = Node::start(Options::default());
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 8);
    super::store(&ns, &keys, 4096, Durability::Durable).await;
    node.terminate().await;
    let (folder, backup) = (node.data_dir().join("raft"), node.beside("raft-backup"));
    copy_folder(&folder, &backup);
    type Damage = fn(&Path);
    let damages: [(&str, Damage); 6] = [
        ("flipped tables", |folder| of_kind(folder, ".sst", |bytes| bytes.iter_mut().for_each(|b| *b ^= 4))),
        ("shorter tables", |folder| of_kind(folder, ".sst", |bytes| bytes.truncate(bytes.len() - 3))),
        ("an empty manifest", |folder| of_kind(folder, "MANIFEST", Vec::clear)),
        ("a lost table", |folder| {
            let table = leaks::names(folder).into_iter().find(|name| name.ends_with(".sst")).unwrap();
            fs::remove_file(folder.join(table)).unwrap();
        }),
        ("no pointer to the manifest", |folder| fs::remove_file(folder.join("CURRENT")).unwrap()),
        ("no folder", |folder| fs::remove_dir_all(folder).unwrap()),
    ];
    for (name, damage) in damages {
        damage(&folder);
        let said = node.try_restart().expect_err("the server must not start");
        let names_it = said.contains(&folder.display().to_string()) || said.contains("restore the folder `raft`");
        assert!(names_it, "{name}: {said}");
        assert!(said.contains("backup") || said.contains("restore"), "{name}: {said}");
        if folder.exists() {
            assert_ne!(name, "no folder", "a new empty log would hide that the old one is lost");
            fs::remove_dir_all(&folder).unwrap();
        }
        copy_folder(&backup, &folder);
    }
    node.restart();
    let client = node.client().await;
    assert_eq!(super::found(&client.attach(ns.handle), &keys, 4096).await, 8);
}

pub fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for name in leaks::names(from) {
        fs::copy(from.join(&name), to.join(name)).unwrap();
    }
}

/// Changes all files with this text in their names.
fn of_kind(folder: &Path, kind: &str, change: fn(&mut Vec<u8>)) {
    let names: Vec<_> = leaks::names(folder).into_iter().filter(|name| name.contains(kind)).collect();
    assert!(!names.is_empty(), "a clean stop must leave a {kind}");
    for name in names {
        let mut bytes = fs::read(folder.join(&name)).unwrap();
        change(&mut bytes);
        fs::write(folder.join(name), bytes).unwrap();
    }
}

/// A server without an NVMe tier must refuse durable puts, and keeps no blocks after a clean stop.
#[tokio::test]
async fn without_nvme_durable_is_refused_and_a_stop_forgets() {
    let mut node = Node::start(Options { nvme: "off = true\n".into(), ..Options::default() });
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    let keys = payload::prefix(1, 4);
    let put = super::put_of(&keys, 4096, Durability::Durable);
    super::is_refused(ns.put(&put, &Call::default()).await, kvkeep_core::ErrorKind::InvalidArgument);
    super::store(&ns, &keys, 4096, Durability::Cached).await;
    assert_eq!(super::found(&ns, &keys, 4096).await, 4);
    node.kill();
    forget_memory(&node);
    node.restart();
    let client = node.client().await;
    let ns = super::namespace(&client, &layouts::plain(4096)).await;
    assert_eq!(super::found(&ns, &keys, 4096).await, 0);
    let found = ns.lookup(&LookupQuery::of(keys), &Call::default()).await.unwrap();
    assert!(matches!(found.reason, Some(MissReason::NeverStored | MissReason::Restart)), "{found:?}");
}

#[tokio::test]
async fn a_data_folder_that_was_opened_for_others_stays_so_and_its_blocks_stay_private() {
    use std::os::unix::fs::PermissionsExt as _;
    let mut node = Node::start(Options::default());
    let mode_of =
        |node: &Node, name: &str| std::fs::metadata(node.data_dir().join(name)).unwrap().permissions().mode() & 0o7777;
    assert_eq!(mode_of(&node, ""), 0o700);
    node.terminate().await;
    std::fs::set_permissions(node.data_dir(), std::fs::Permissions::from_mode(0o1777)).unwrap();
    node.restart();
    assert_eq!(["", "raft", "nvme", "kvkeepd.sock"].map(|name| mode_of(&node, name)), [0o1777, 0o700, 0o700, 0o600]);
    assert!(node.log().contains("every user can write to the data folder"), "{}", node.log());
}
