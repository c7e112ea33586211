//! Encryption at rest. The tests read the files of the disk and of the archive themselves.

use std::fs;
use std::path::{Path, PathBuf};

use kvkeep_client::sessions::OpenSession;
use kvkeep_client::{Call, GetItem};
use kvkeep_core::Durability;
use kvkeep_crypto::{DataKey, EncryptionSection, MasterKeys, Seal, WrappedKey};
use kvkeep_tests::blocks::{found, namespace, store};
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::eventually;

use crate::support::*;

/// Segment files are small, so that searching them is fast.
fn small(options: Options) -> Options {
    Options { nvme_bytes: 64 << 20, nvme: "codec = \"raw\"".into(), ..options }
}

fn contains(bytes: &[u8], wanted: &[u8]) -> bool {
    bytes.iter().enumerate().any(|(at, byte)| *byte == wanted[0] && bytes[at..].starts_with(wanted))
}

/// Returns whether some bytes have the first block of a prefix, and whether they have its first token ids.
fn shows(bytes: &[u8], prefix: u64) -> [bool; 2] {
    let ids: Vec<_> = token_ids(prefix, 0..1).iter().flat_map(|id| id.to_le_bytes()).collect();
    [contains(bytes, &payload::block(&payload::key(prefix, 0), 32)), contains(bytes, &ids)]
}

fn read_all(paths: &[PathBuf]) -> Vec<u8> {
    paths.iter().map(|path| fs::read(path).unwrap_or_default()).collect::<Vec<_>>().concat()
}

/// Acts as a thief who has the disk and the master key. Returns all records that any key in the data folder decrypts.
fn decrypt_disk(node: &Node, master_key: &Path) -> Vec<u8> {
    let masters = MasterKeys::open(&EncryptionSection { key_file: Some(master_key.into()), ..Default::default() })
        .unwrap()
        .unwrap();
    let small_files =
        files(&node.data_dir()).into_iter().filter(|path| fs::metadata(path).is_ok_and(|file| file.len() < 1000));
    let keys: Vec<DataKey> = small_files
        .filter_map(|path| masters.unwrap(&WrappedKey::from_bytes(&fs::read(path).ok()?).ok()?).ok())
        .collect();
    let disk = read_all(&files(&node.segments_dir()));
    let decrypt = |at: usize| {
        let (header, rest) = disk[at..].split_first_chunk::<49>().filter(|(header, _)| header[4] == 3)?;
        let seal = Seal::from_bytes(header[9..].try_into().ok()?);
        let key = keys.iter().find(|key| key.id() == seal.key)?;
        let mut record = rest.get(..u32::from_le_bytes(header[5..9].try_into().ok()?) as usize)?.to_vec();
        key.decrypt(&seal, &mut record).ok().map(|()| record)
    };
    (0..disk.len()).step_by(64).filter_map(decrypt).collect::<Vec<_>>().concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_archive_and_session_file_show_blocks_and_token_ids_only_without_encryption() {
    for is_encrypted in [false, true] {
        let vault = Vault::new();
        vault.set_keys("a");
        let node = Node::start(small(if is_encrypted { vault.encrypted_options() } else { vault.options() }));
        session(&engine(&node).await, "a", 1, 4).await;
        archived(&node).await;
        let (file, key) = (
            vault.path("a.tar"),
            if is_encrypted { format!(" --key-file {}", vault.key_file()) } else { String::new() },
        );
        assert_eq!(
            ctl(&node, &format!("session export a {}", vault.path("plain.tar").display())).0,
            if is_encrypted { 2 } else { 0 }
        );
        ask(&node, &format!("session export a {}{key}", file.display()));
        for (place, paths) in
            [("disk", files(&node.segments_dir())), ("archive", vault.files("")), ("file", vec![file])]
        {
            assert_eq!(shows(&read_all(&paths), 1), [!is_encrypted; 2], "{place}");
        }
        assert_eq!(contains(&read_all(&vault.files("")), b"alice"), !is_encrypted);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_the_deletion_of_a_key_not_even_the_master_key_decrypts_the_disk_or_a_copy_of_the_objects() {
    let (vault, call) = (Vault::new(), Call::default());
    vault.set_keys("a");
    let node = Node::start(small(vault.encrypted_options()));
    let ns = engine(&node).await;
    session(&ns, "kept", 1, 4).await;
    session(&other_tenant(&node).await, "of-other", 2, 4).await;
    let (private, ..) = ns.sessions().open_private("private", &durable(), &call).await.unwrap();
    extend(&private, "private", 3, 0..4).await.unwrap();
    archived(&node).await;
    let stolen = || {
        let records = decrypt_disk(&node, vault.key_file().as_ref());
        [1, 2, 3].map(|prefix| shows(&records, prefix))
    };
    assert_eq!(stolen(), [[true; 2]; 3]);
    let objects: Vec<_> =
        vault.files("sessions").into_iter().filter_map(|path| Some((fs::read(&path).ok()?, path))).collect();

    assert!(private.sessions().delete("private", &call).await.unwrap());
    assert_eq!(stolen(), [[true; 2], [true; 2], [false; 2]]);
    assert_ne!(ctl(&node, "encryption delete-keys misspelt --yes").0, 0);
    assert_eq!(ask(&node, "encryption delete-keys other --yes")["namespaces"], 1);
    assert_eq!(stolen(), [[true; 2], [false; 2], [false; 2]]);
    archived(&node).await;
    assert_eq!(vault.files("keys").len(), 1);
    drop(node);

    // A backup of the bucket still has the objects.
    for (bytes, path) in objects {
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, bytes)).unwrap();
    }
    let new = Node::start(vault.encrypted_options());
    let (code, restored) = ctl(&new, "archive restore --all");
    assert_eq!((code, &restored["restored_sessions"]), (1, &1.into()));
    assert_session(&engine(&new).await, "kept", &[(1, 0..4)]).await;
    assert!(ctl(&new, "archive fsck").1.to_string().contains("the data key of an object was deleted"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_session_shares_no_block_and_returns_in_a_new_cluster() {
    let (vault, call) = (Vault::new(), Call::default());
    vault.set_keys("a");
    let plain = Node::start(Options::default());
    assert!(engine(&plain).await.sessions().open_private("a", &durable(), &call).await.is_err());
    let old = Node::start(vault.encrypted_options());
    let ns = engine(&old).await;
    put(&ns, 2, 0..4).await.unwrap();
    let (private, ..) = ns.sessions().open_private("a", &durable(), &call).await.unwrap();
    let (other, ..) = ns.sessions().open_private("b", &durable(), &call).await.unwrap();
    extend(&private, "a", 1, 0..4).await.unwrap();
    for (reader, prefix) in [(&ns, 1), (&other, 1), (&private, 2)] {
        assert_eq!(found(reader, &keys(prefix, 0..4), BLOCK_BYTES).await, 0);
    }
    assert!(private.sessions().fork("a", "fork", None, &call).await.is_err());
    archived(&old).await;
    drop(old);
    let new = Node::start(vault.encrypted_options());
    let (private, _, created) =
        engine(&new).await.sessions().open_private("a", &OpenSession::default(), &call).await.unwrap();
    assert!(!created);
    assert_session(&private, "a", &[(1, 0..4)]).await;
    ask(&new, "archive prune b --yes");
    archived(&new).await;
    assert_eq!(vault.files("keys").len(), 1, "the key of the pruned session is deleted");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_rewrites_no_data_and_then_only_the_new_master_key_works() {
    let vault = Vault::new();
    vault.set_keys("a");
    let mut node = Node::start(small(vault.encrypted_options()));
    session(&engine(&node).await, "a", 1, 4).await;
    archived(&node).await;
    let file = format!("{} --key-file {}", vault.path("a.tar").display(), vault.key_file());
    ask(&node, &format!("session export a {file}"));
    let data = |node: &Node| {
        (read_all(&files(&node.segments_dir())), fs::read(vault.files("sessions").last().unwrap()).unwrap())
    };
    let before = data(&node);
    vault.set_keys("ba");
    let keys = ask(&node, "encryption rotate")["master_keys"].clone();
    assert_eq!(
        [0, 1].map(|n| ["nvme_keys", "archive_keys"].map(|place| keys[n][place].as_u64().unwrap())),
        [[1, 1], [0, 0]]
    );
    ask(&node, &format!("encryption rotate-file {file}"));
    assert!(data(&node) == before);
    node.terminate().await;

    vault.set_keys("a");
    assert!(node.try_restart().unwrap_err().contains("encrypted with another master key"));
    let other = Node::start(vault.encrypted_options());
    assert_eq!(
        (
            ctl(&other, "archive fsck").0,
            ctl(&other, "encryption status").0,
            ctl(&other, &format!("session import {file} --register")).0
        ),
        (4, 1, 2)
    );
    let arguments = std::mem::take(&mut node.options_mut().arguments);
    assert!(node.try_restart().unwrap_err().contains("the data folder is encrypted"));

    vault.set_keys("b");
    node.options_mut().arguments = arguments;
    node.restart();
    assert_session(&engine(&node).await, "a", &[(1, 0..4)]).await;
    let new = Node::start(vault.encrypted_options());
    ask(&new, "archive restore --all");
    ask(&new, &format!("session import {file} --id imported"));
    for id in ["a", "imported"] {
        assert_session(&engine(&new).await, id, &[(1, 0..4)]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_of_all_sizes_are_read_after_encryption_was_turned_on_and_a_changed_one_is_a_miss() {
    const SIZES: [usize; 6] = [1, 4096, 96 << 10, 128 << 10, (1 << 20) - 200, (3 << 20) + 1];
    let (mut node, layout) = (Node::start(small(Options::default())), layouts::any_size(4 << 20));
    for first in [0, 10] {
        let ns = namespace(&node.client().await, &layout).await;
        for (prefix, bytes) in (first..).zip(SIZES) {
            store(&ns, &keys(prefix, 0..2), bytes, Durability::Durable).await;
        }
        node.terminate().await;
        node.options_mut().environment = vec![("MASTER_KEY".into(), "c".repeat(64))];
        node.options_mut().sections = "[encryption]\nkey_env = \"MASTER_KEY\"".into();
        // Only the gets of this test read the device.
        node.options_mut().nvme = "warm_bytes_per_s = 0\nscrub_bytes_per_s = 0".into();
        node.restart();
    }
    let ns = namespace(&node.client().await, &layout).await;
    for (prefix, bytes) in (0..).zip(SIZES).chain((10..).zip(SIZES)) {
        assert_eq!(found(&ns, &keys(prefix, 0..2), bytes).await, 2, "{bytes}");
    }
    node.terminate().await;
    for segment in files(&node.segments_dir()) {
        let mut bytes = fs::read(&segment).unwrap();
        bytes.iter_mut().step_by(100_003).for_each(|byte| *byte ^= 1);
        fs::write(segment, bytes).unwrap();
    }
    node.restart();
    let ns = namespace(&node.client().await, &layout).await;
    let part = ns.get(&[GetItem::of(payload::key(15, 0))], None, &Call::default()).await.unwrap().remove(0);
    assert_eq!(part.reason, Some(kvkeep_core::MissReason::Quarantined));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_the_master_key_of_its_archive_writes_nothing_there_and_reports_no_success() {
    let (vault, call) = (Vault::new(), Call::default());
    vault.set_keys("a");
    let old = Node::start(vault.encrypted_options());
    session(&engine(&old).await, "a", 1, 4).await;
    archived(&old).await;
    drop(old);
    let files = vault.files("");
    vault.set_keys("b");
    for options in [vault.options(), vault.encrypted_options()] {
        let node = Node::start(options);
        assert_eq!(
            ["archive list", "archive restore --all", "archive restore a"].map(|command| ctl(&node, command).0),
            [1; 3]
        );
        let ns = engine(&node).await;
        assert!(ns.sessions().open("a", &durable(), &call).await.unwrap_err().to_string().contains("master key"));
        session(&ns, "b", 2, 4).await;
        eventually("the takeover is refused", async || {
            ctl(&node, "archive status").1.to_string().contains("cannot confirm its owner")
        })
        .await;
        assert_eq!(vault.files(""), files);
    }
}

/// The node once started, and its scrub dropped all blocks of the key.
#[tokio::test(flavor = "multi_thread")]
async fn a_missing_data_key_stops_the_start_and_a_destroyed_one_does_not() {
    let (vault, call) = (Vault::new(), Call::default());
    vault.set_keys("a");
    let mut node = Node::start(small(Options { sections: String::new(), ..vault.encrypted_options() }));
    let ns = engine(&node).await;
    session(&ns, "a", 1, 4).await;
    let (private, ..) = ns.sessions().open_private("private", &durable(), &call).await.unwrap();
    extend(&private, "private", 2, 0..4).await.unwrap();
    let (folder, list) = (node.data_dir().join("nvme/keys"), node.data_dir().join("nvme/expected-keys"));
    let is_listed = async || fs::read_to_string(&list).is_ok_and(|text| text.lines().count() == 2);
    eventually("both keys are listed", is_listed).await;
    assert!(private.sessions().delete("private", &call).await.unwrap());
    node.kill();
    node.restart();
    eventually("one key is left", async || files(&folder).len() == 1).await;
    node.terminate().await;

    let (key, aside) = (files(&folder).remove(0), node.beside("key"));
    fs::rename(&key, &aside).unwrap();
    assert!(node.try_restart().unwrap_err().contains("data keys are missing"));
    let arguments = std::mem::take(&mut node.options_mut().arguments);
    assert!(node.try_restart().unwrap_err().contains("data keys are missing"), "without encryption, too");
    node.options_mut().arguments = arguments;
    fs::rename(&aside, &key).unwrap();
    node.restart();
    assert_session(&engine(&node).await, "a", &[(1, 0..4)]).await;
    node.terminate().await;

    fs::remove_file(key).unwrap();
    node.options_mut().arguments.push("--forget-lost-blocks".into());
    node.restart();
    node.terminate().await;
    node.options_mut().arguments.pop();
    node.restart();
    assert_eq!(found(&engine(&node).await, &keys(1, 0..4), BLOCK_BYTES).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_that_still_wait_for_the_disk_get_no_new_key_after_their_namespace_was_removed() {
    let (vault, call) = (Vault::new(), Call::default());
    vault.set_keys("a");
    let mut node = Node::start(small(Options { sections: String::new(), ..vault.encrypted_options() }));
    let (private, ..) = engine(&node).await.sessions().open_private("private", &durable(), &call).await.unwrap();
    extend(&private, "private", 2, 0..4).await.unwrap();
    store(&private, &keys(3, 0..64), BLOCK_BYTES, Durability::Cached).await;
    assert!(private.sessions().delete("private", &call).await.unwrap());
    node.terminate().await;
    assert_eq!(files(&node.data_dir().join("nvme/keys")), Vec::<PathBuf>::new());
}

/// A node once deleted such a key at its first listing, and then the objects that arrived after it.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_without_objects_is_deleted_only_after_the_grace_time() {
    let vault = Vault::new();
    vault.set_keys("a");
    let old = Node::start(vault.encrypted_options());
    session(&engine(&old).await, "a", 1, 4).await;
    archived(&old).await;
    drop(old);
    vault.files("sessions").iter().try_for_each(fs::remove_file).unwrap();

    let mut patient = vault.encrypted_options();
    patient.sections = patient.sections.replace("list_interval_ms = 200", "list_interval_ms = 3000");
    let node = Node::start(patient);
    // The node lists the archive twice in this time, and the grace time is 30 s.
    tokio::time::sleep(std::time::Duration::from_secs(4)).await;
    assert_eq!(vault.files("keys").len(), 1);
    drop(node);
    let _node = Node::start(vault.encrypted_options());
    eventually("the key is deleted", async || vault.files("keys").is_empty()).await;
}
