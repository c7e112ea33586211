//! Idle sessions whose objects vanish from the storage, and those that expire there.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use kvkeep_client::Call;
use kvkeep_client::sessions::OpenSession;
use kvkeep_core::ErrorKind as Refusal;
use kvkeep_tests::Node;
use kvkeep_waiting::eventually;

use crate::backups::{back_up, put_back};
use crate::idle::{RECORDS_LEAVE, all_leave, is_refused, large};
use crate::support::*;

/// Returns the files of a session in a folder of the archive, the newest one last.
fn files_of(vault: &Vault, folder: &str, id: &str) -> Vec<PathBuf> {
    let hash = hex::encode(kvkeep_crypto::hash_of_names(&[id.as_bytes()]));
    files(&vault.path("archive").join(folder))
        .into_iter()
        .filter(|path| path.iter().any(|part| *part == *hash))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_objects_are_an_error_in_every_cluster_until_they_are_back_or_given_up() {
    let vault = Vault::new();
    let call = Call::default();
    let node = Node::start(large(vault.options(), RECORDS_LEAVE));
    let ns = engine(&node).await;
    let ids = ["gone", "shorter", "misplaced"];
    for blocks in [0..1, 1..2] {
        for (id, prefix) in ids.into_iter().zip(1..) {
            ns.sessions().open(id, &durable(), &call).await.unwrap();
            extend(&ns, id, prefix, blocks.clone()).await.unwrap();
        }
        all_leave(&ns).await;
    }
    drop(node);
    let last = |id| files_of(&vault, "v1", id).pop().unwrap();
    files_of(&vault, "v1", "gone").into_iter().chain([last("shorter")]).try_for_each(fs::remove_file).unwrap();
    let misplaced = last("misplaced");
    fs::rename(&misplaced, vault.path("elsewhere")).unwrap();

    let node = Node::start(large(vault.options(), ""));
    reported(&node, "3 sessions have lost their newest state").await;
    let ns = engine(&node).await;
    for id in ids {
        assert!(is_refused(&ns.sessions().open(id, &durable(), &call).await, Refusal::Corrupt), "{id}");
    }
    assert_eq!((ctl(&node, "fsck").0, ctl(&node, "archive fsck").1["damaged"].as_u64()), (4, Some(3)));
    assert!(ctl(&node, "status").1["warnings"].to_string().contains("lost their newest state"));
    fs::rename(vault.path("elsewhere"), misplaced).unwrap();
    reported(&node, "2 sessions have lost their newest state").await;
    assert!(ctl(&node, "archive fsck").1.to_string().contains("shorter"));
    let folder = hex::encode(kvkeep_crypto::hash_of_names(&[b"gone"]));
    for (which, continued, deleted) in [(&*folder, 0, 1), ("--all", 1, 0)] {
        let accepted = ask(&node, &format!("archive accept-loss {which} --yes"));
        assert_eq!(
            (&accepted["continued_sessions"], &accepted["deleted_sessions"]),
            (&continued.into(), &deleted.into())
        );
    }
    for (id, blocks) in ids.into_iter().zip(0..) {
        assert_eq!(ns.sessions().open(id, &durable(), &call).await.unwrap().0.blocks, blocks, "{id}");
    }
    archived(&node).await;
    assert_eq!((ctl(&node, "fsck").0, ctl(&node, "archive fsck").1["damaged"].as_u64()), (0, Some(0)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_session_can_be_deleted_and_a_backup_of_its_deletion_neither_reports_it_nor_hides_its_successor() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(large(vault.options(), RECORDS_LEAVE));
    let ns = engine(&node).await;
    session(&ns, "gone", 1, 1).await;
    session(&ns, "reused", 2, 1).await;
    all_leave(&ns).await;
    files_of(&vault, "v1", "gone").into_iter().try_for_each(fs::remove_file).unwrap();
    reported(&node, "1 sessions have lost their newest state").await;
    for id in ["gone", "reused"] {
        assert_eq!(ask(&node, &format!("session delete {id} --yes"))["deleted"], true);
    }
    back_up(&mut node).await;
    session(&engine(&node).await, "reused", 3, 2).await;
    archived(&node).await;
    put_back(&mut node).await;
    node.restart();
    assert_eq!(engine(&node).await.sessions().open("reused", &durable(), &call).await.unwrap().0.blocks, 2);
    eventually("nothing is reported", async || ctl(&node, "archive status").1["lost_sessions"] == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_from_before_an_accepted_loss_does_not_undo_a_deletion() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(large(vault.options(), ""));
    let ns = engine(&node).await;
    session(&ns, "a", 1, 1).await;
    archived(&node).await;
    back_up(&mut node).await;
    extend(&engine(&node).await, "a", 1, 1..2).await.unwrap();
    archived(&node).await;
    put_back(&mut node).await;
    let backup = [node.data_dir(), node.beside("backup")];
    assert!(std::process::Command::new("cp").arg("-a").args(backup).status().unwrap().success());
    let rebuild_until_receipt = async || {
        let before = files_of(&vault, "left", "a");
        let other = Node::start(large(vault.options(), ""));
        let ns = engine(&other).await;
        let has_receipt = async || files_of(&vault, "left", "a").iter().any(|receipt| !before.contains(receipt));
        eventually("the idle session gets a receipt", has_receipt).await;
        (other, ns)
    };
    rebuild_until_receipt().await.0.terminate().await;
    files_of(&vault, "v1", "a").into_iter().try_for_each(fs::remove_file).unwrap();
    node.restart();
    reported(&node, "1 sessions have lost their newest state").await;
    assert!(ask(&node, "archive accept-loss --all --dry-run")["would"].to_string().contains("1 archived session,"));
    assert_eq!(ask(&node, "archive accept-loss a --yes")["continued_sessions"], 1);
    archived(&node).await;
    put_back(&mut node).await;

    let (mut other, ns) = rebuild_until_receipt().await;
    assert_eq!(ns.sessions().open("a", &durable(), &call).await.unwrap().0.blocks, 1);
    assert!(ns.sessions().delete("a", &call).await.unwrap());
    archived(&other).await;
    other.terminate().await;
    node.restart();
    assert_eq!(engine(&node).await.sessions().open("a", &durable(), &call).await.unwrap().0.blocks, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_that_vanish_with_their_receipts_are_counted() {
    let vault = Vault::new();
    let mut options = large(vault.options(), RECORDS_LEAVE);
    options.sections = options.sections.replace("list_interval_ms = 200", "list_interval_ms = 60000");
    let mut node = Node::start(options);
    let ns = engine(&node).await;
    // The departure of the last one begins after the others are counted.
    for ids in [&["a", "b", "c"][..], &["last"]] {
        for id in ids {
            session(&ns, id, 1, 1).await;
        }
        all_leave(&ns).await;
    }
    node.kill();
    ["a", "b", "last"].iter().flat_map(|id| files_of(&vault, "", id)).try_for_each(fs::remove_file).unwrap();
    node.restart();
    reported(&node, "sessions have lost their newest state").await;
    assert_eq!((ctl(&node, "fsck").0, ctl(&node, "archive fsck").0), (4, 4));
    ask(&node, "archive accept-loss --all --yes");
    assert_eq!((ctl(&node, "fsck").0, ctl(&node, "archive fsck").0), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_session_expires_long_before_the_scan_reaches_it() {
    let vault = Vault::new();
    let call = Call::default();
    let options = large(vault.options(), RECORDS_LEAVE);
    // The scan begins with these namespaces, three in each round.
    for n in 0..2000 {
        let folder = vault.path(&format!("archive/v1/{n:032x}/prefixes"));
        fs::create_dir_all(&folder)
            .and_then(|()| fs::write(folder.join("0000000000000000-9999999999999-00000000-1-1"), "x"))
            .unwrap();
    }
    let node = Node::start(options);
    let ns = engine(&node).await;
    ns.sessions().open("a", &OpenSession { ttl: Some(Duration::from_secs(6)), ..durable() }, &call).await.unwrap();
    all_leave(&ns).await;
    eventually("it is deleted", async || ctl(&node, "archive status").1["deleted_objects"] != 0).await;
    assert!(vault.files("sessions").is_empty() && ctl(&node, "archive status").1["scan_ended_unix_ms"].is_null());
}
