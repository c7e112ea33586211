//! Nodes that continue from a backup, while the archive has what came after it.

use std::fs;
use std::process::Command;
use std::time::Duration;

use kvkeep_client::Call;
use kvkeep_client::sessions::{Append, OpenSession, Restore};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::s3::{S3Fault, S3Server};
use kvkeep_tests::{Node, Options};
use kvkeep_waiting::eventually;

use kvkeep_core::ErrorKind as Refusal;

use crate::idle::is_refused;
use crate::support::*;

pub async fn back_up(node: &mut Node) {
    node.terminate().await;
    assert!(Command::new("cp").arg("-a").args([node.data_dir(), node.beside("backup")]).status().unwrap().success());
    node.restart();
}

/// Stops a node, and puts its backup back.
pub async fn put_back(node: &mut Node) {
    node.terminate().await;
    files(node.dram_dir()).iter().try_for_each(fs::remove_file).unwrap();
    fs::remove_dir_all(node.data_dir()).and_then(|()| fs::rename(node.beside("backup"), node.data_dir())).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn every_session_of_a_backup_gets_its_newer_state_under_its_own_id() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(vault.small_options());
    let ids = ["closed", "opened", "restored", "shortened", "diverged"];
    for (id, prefix) in ids.into_iter().zip(1..) {
        session(&engine(&node).await, id, prefix, 5).await;
    }
    archived(&node).await;
    back_up(&mut node).await;
    let ns = engine(&node).await;
    for (id, prefix) in ids.into_iter().zip(1..4) {
        extend(&ns, id, prefix, 5..10).await.unwrap();
    }
    ns.sessions().truncate("shortened", 2, false, &call).await.unwrap();
    ns.sessions().truncate("diverged", 2, false, &call).await.unwrap();
    extend(&ns, "diverged", 9, 2..3).await.unwrap();
    let closed = ns.sessions().close("closed", &call).await.unwrap();
    archived(&node).await;
    put_back(&mut node).await;
    node.restart();

    let ns = engine(&node).await;
    assert_eq!(ns.sessions().open("opened", &durable(), &call).await.unwrap().0.blocks, 10);
    let restored = ns.sessions().restore("restored", &Restore::default(), &call).await.unwrap().finish().await.unwrap();
    assert_eq!(restored.usable_blocks, 10);
    archived(&node).await;
    assert_eq!(ns.sessions().get("closed", &call).await.unwrap(), closed);
    assert_session(&ns, "closed", &[(1, 0..10)]).await;
    assert_session(&ns, "shortened", &[(4, 0..2)]).await;
    assert_session(&ns, "diverged", &[(5, 0..2), (9, 2..3)]).await;
    let expected =
        ["closed current 10", "diverged current 3", "opened current 10", "restored current 10", "shortened current 2"];
    assert_eq!(copies(&node), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_a_state_that_was_never_archived_follows_a_later_edit() {
    let vault = Vault::new();
    let mut node = Node::start(vault.small_options());
    session(&engine(&node).await, "edited", 1, 2).await;
    archived(&node).await;
    let late = node.options_mut().sections.replace("delay_ms = 0", "delay_ms = 600000");
    let prompt = std::mem::replace(&mut node.options_mut().sections, late);
    node.kill();
    node.restart();
    extend(&engine(&node).await, "edited", 1, 2..5).await.unwrap();
    back_up(&mut node).await;
    engine(&node).await.sessions().truncate("edited", 3, false, &Call::default()).await.unwrap();
    node.kill();
    node.options_mut().sections = prompt;
    node.restart();
    archived(&node).await;
    put_back(&mut node).await;
    node.restart();
    assert_session(&engine(&node).await, "edited", &[(1, 0..3)]).await;
}

/// Returns a node that uploads nothing. Its sessions have 5 blocks, also in its backup, while their copies have 2.
async fn with_unarchived_backup(vault: &Vault, ids: &[&str]) -> Node {
    let mut node = Node::start(vault.small_options());
    for (id, prefix) in ids.iter().zip(1..) {
        session(&engine(&node).await, id, prefix, 2).await;
    }
    archived(&node).await;
    node.kill();
    node.options_mut().sections = vault.options().sections.replace("delay_ms = 0", "delay_ms = 600000");
    node.restart();
    for (id, prefix) in ids.iter().zip(1..) {
        extend(&engine(&node).await, id, prefix, 2..5).await.unwrap();
    }
    back_up(&mut node).await;
    node.options_mut().sections = vault.options().sections;
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_follows_a_truncation_of_its_last_append_although_another_cluster_has_had_the_archive() {
    let vault = Vault::new();
    let call = patient();
    let mut node = with_unarchived_backup(&vault, &["shortened", "edited", "continued", "returned"]).await;
    let ns = engine(&node).await;
    for id in ["shortened", "edited", "continued"] {
        ns.sessions().truncate(id, 3, false, &call).await.unwrap();
    }
    extend(&ns, "edited", 7, 3..6).await.unwrap();
    ns.sessions().truncate("edited", 4, false, &call).await.unwrap();
    extend(&ns, "edited", 8, 4..6).await.unwrap();
    extend(&ns, "returned", 4, 5..6).await.unwrap();
    node.kill();
    node.restart();
    archived(&node).await;
    put_back(&mut node).await;

    let mut other = Node::start(vault.small_options());
    let ns = engine(&other).await;
    for id in ["continued", "returned"] {
        ns.sessions().open(id, &durable(), &call).await.unwrap();
    }
    extend(&ns, "continued", 9, 3..4).await.unwrap();
    ns.sessions().truncate("returned", 3, false, &call).await.unwrap();
    archived(&other).await;
    other.terminate().await;

    node.restart();
    let ns = engine(&node).await;
    assert_session(&ns, "shortened", &[(1, 0..3)]).await;
    assert_session(&ns, "edited", &[(2, 0..3), (7, 3..4), (8, 4..6)]).await;
    assert_session(&ns, "continued", &[(3, 0..3), (9, 3..4)]).await;
    assert_session(&ns, "returned", &[(4, 0..3)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_keeps_its_last_append_if_that_of_another_cluster_only_begins_alike() {
    let vault = Vault::new();
    let call = patient();
    let ids = ["shorter", "different", "truncated"];
    let mut node = with_unarchived_backup(&vault, &ids).await;
    put_back(&mut node).await;

    let mut other = Node::start(vault.small_options());
    let ns = engine(&other).await;
    for (id, prefix) in ids.into_iter().zip(1..) {
        let before = ns.sessions().open(id, &durable(), &call).await.unwrap().0;
        let rest = if id == "shorter" { Vec::new() } else { token_ids(9, 3..5) };
        put(&ns, prefix, 2..3).await.unwrap();
        let turn = Append {
            from_block: 2,
            from_token: before.tokens,
            keys: keys(prefix, 2..3),
            token_ids: [token_ids(prefix, 2..3), rest].concat(),
            content: Vec::new(),
        };
        ns.sessions().append(id, &turn, &call).await.unwrap();
    }
    ns.sessions().truncate("truncated", 3, false, &call).await.unwrap();
    archived(&other).await;
    other.terminate().await;

    node.restart();
    for id in ids {
        let result = engine(&node).await.sessions().get(id, &call).await;
        assert!(is_refused(&result, Refusal::Corrupt), "{id}: {result:?}");
    }
}

/// Returns a stopped node whose sessions have 5 blocks, while their copies have 10.
async fn behind(vault: &Vault, ids: &[&str]) -> Node {
    let mut node = Node::start(vault.small_options());
    for (id, prefix) in ids.iter().zip(1..) {
        session(&engine(&node).await, id, prefix, 5).await;
    }
    back_up(&mut node).await;
    for (id, prefix) in ids.iter().zip(1..) {
        extend(&engine(&node).await, id, prefix, 5..10).await.unwrap();
    }
    archived(&node).await;
    put_back(&mut node).await;
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_reaches_a_session_of_a_backup_until_the_archive_answers() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = behind(&vault, &["a"]).await;
    vault.unmount();
    node.restart();
    let ns = engine(&node).await;
    let sessions = engine(&node).await.sessions();
    for result in [
        extend(&ns, "a", 9, 5..6).await,
        sessions.get("a", &call).await.map(drop),
        sessions.tokens_all("a", &call).await.map(drop),
        sessions.open("a", &durable(), &call).await.map(drop),
        sessions.fork("a", "b", None, &call).await.map(drop),
        sessions.truncate("a", 3, false, &call).await.map(drop),
        sessions.close("a", &call).await.map(drop),
    ] {
        assert!(is_refused(&result, Refusal::Unavailable), "{result:?}");
        assert!(!format!("{result:?}").contains(vault.path("").to_str().unwrap()), "{result:?}");
    }
    vault.mount();
    assert_eq!(sessions.tokens_all("a", &call).await.unwrap().ids, token_ids(1, 0..10));
    extend(&ns, "a", 1, 10..11).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_without_the_archive_never_replace_the_newer_copy() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = behind(&vault, &["busy", "same"]).await;
    let sections = std::mem::take(&mut node.options_mut().sections);
    node.restart();
    extend(&engine(&node).await, "busy", 9, 5..12).await.unwrap();
    extend(&engine(&node).await, "same", 2, 5..11).await.unwrap();
    node.kill();
    node.options_mut().sections = sections;
    node.restart();
    assert!(is_refused(&engine(&node).await.sessions().get("busy", &call).await, Refusal::Corrupt));
    assert_eq!(ctl(&node, "fsck").0, 4);
    assert_eq!(ask(&node, "archive accept-loss --all --yes")["continued_sessions"], 1);
    archived(&node).await;
    assert_eq!(copies(&node), ["busy current 12", "busy replaced 10", "same current 11"]);
    node.kill();
    node.restart();
    reported(&node, "1 archived copies are newer than their session").await;
    let listed = ask(&node, "archive list busy");
    let current = listed["archived_sessions"][0]["copy_id"].as_str().unwrap();
    ask(&node, &format!("archive restore busy --as twin --copy {current}"));
    ask(&node, "archive restore busy --as newer");
    let ns = engine(&node).await;
    assert_session(&ns, "newer", &[(1, 0..10)]).await;
    assert_session(&ns, "twin", &[(1, 0..5), (9, 5..12)]).await;
    ask(&node, "archive prune busy --yes");
    assert!(!ctl(&node, "archive status").1.to_string().contains("archived copies"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_is_recovered_from_an_outdated_node_gets_the_archived_state_of_its_sessions() {
    let vault = Vault::new();
    let mut cluster = Cluster::start(2, vault.small_options());
    cluster.wait_until_serving(2).await;
    // Both copies of this session are on the nodes that will be lost.
    let ns = engine(&cluster.nodes[0]).await;
    session(&ns, "unchanged", 2, 5).await;
    cluster.add();
    cluster.wait_for_voters(&[1, 2, 3]).await;
    session(&engine(&cluster.nodes[2]).await, "behind", 1, 5).await;
    engine(&cluster.nodes[2]).await.sessions().get("unchanged", &Call::default()).await.unwrap();
    archived(&cluster.nodes[2]).await;
    cluster.nodes[2].terminate().await;
    eventually("the others go on", async || extend(&ns, "behind", 1, 5..10).await.is_ok()).await;
    archived(&cluster.nodes[0]).await;
    let mut last = cluster.nodes.remove(2);
    drop(cluster.nodes.split_off(0));

    assert!(last.second(&["recover", "--yes"]).0.success());
    last.restart();
    reported(&last, "behind their archived copy").await;
    let client = last.client().await;
    let unforced = client.admin().remove_node(1, &Call::default()).await;
    assert!(is_refused(&unforced, Refusal::Conflict), "{unforced:?}");
    for lost in [1, 2] {
        client.admin().force_remove_node(lost, &Call::default()).await.unwrap();
    }
    eventually("both are whole", async || copies(&last) == ["behind current 10", "unchanged current 5"]).await;
    let ns = engine(&last).await;
    assert_session(&ns, "behind", &[(1, 0..10)]).await;
    assert_session(&ns, "unchanged", &[(2, 0..5)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_cannot_catch_up_is_reported_and_not_deleted() {
    let vault = Vault::new();
    let mut node = Node::start(vault.without_departures());
    session(&engine(&node).await, "a", 1, 5).await;
    back_up(&mut node).await;
    extend(&engine(&node).await, "a", 1, 5..10).await.unwrap();
    archived(&node).await;
    put_back(&mut node).await;
    // The quota leaves no room for the newer blocks.
    vault.unmount();
    node.restart();
    ask(&node, "tenant set-quota default --nvme 1MiB");
    let ns = engine(&node).await;
    ns.sessions().open_unused("filler", &durable(), &Call::default()).await.unwrap();
    for block in 0.. {
        if extend(&ns, "filler", 2, block..block + 1).await.is_err() {
            break;
        }
    }
    vault.mount();
    reported(&node, "1 sessions are behind their archived copy").await;
    assert!(ctl(&node, "status").1["warnings"].to_string().contains("behind their archived copy"));
    assert!(ns.sessions().delete("a", &Call::default()).await.is_err());
    ask(&node, "tenant set-quota default --nvme 32MiB");
    eventually("the advice works", async || ctl(&node, "archive restore --all").0 == 0).await;
    assert_session(&ns, "a", &[(1, 0..10)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_an_expiry_nor_a_tombstone_in_the_backup_deletes_a_newer_copy() {
    const TTL: Duration = Duration::from_secs(6);
    let vault = Vault::new();
    let call = Call::default();
    vault.set_keys("a");
    let mut node = Node::start(Options { nvme_bytes: 64 << 20, ..vault.encrypted_options() });
    let with_ttl = |ttl| OpenSession { ttl: Some(ttl), ..durable() };
    let ns = engine(&node).await;
    session(&ns, "reused", 1, 5).await;
    archived(&node).await;
    // Without the archive, the tombstone stays.
    vault.unmount();
    ns.sessions().delete("reused", &call).await.unwrap();
    ns.sessions().open("expiring", &with_ttl(TTL), &call).await.unwrap();
    ns.sessions().open_private("private", &with_ttl(TTL), &call).await.unwrap();
    back_up(&mut node).await;
    vault.mount();
    let ns = engine(&node).await;
    let long = with_ttl(TTL * 1000);
    ns.sessions().open("expiring", &long, &call).await.unwrap();
    let (private, ..) = ns.sessions().open_private("private", &long, &call).await.unwrap();
    extend(&private, "private", 3, 0..4).await.unwrap();
    extend(&ns, "expiring", 2, 0..4).await.unwrap();
    session(&ns, "reused", 4, 4).await;
    archived(&node).await;

    put_back(&mut node).await;
    vault.unmount();
    node.restart();
    let has_expired = async || ask(&node, "session list")["sessions"].as_array().unwrap().is_empty();
    eventually("the old states expire", has_expired).await;
    vault.mount();
    archived(&node).await;
    assert_eq!(ask(&node, "archive restore --all")["restored_sessions"], 3);
    ask(&node, "archive restore private --as second");
    let ns = engine(&node).await;
    assert_session(&ns, "expiring", &[(2, 0..4)]).await;
    assert_session(&ns, "reused", &[(4, 0..4)]).await;
    for id in ["private", "second"] {
        let (private, ..) = ns.sessions().open_private(id, &long, &call).await.unwrap();
        assert_session(&private, id, &[(3, 0..4)]).await;
        assert!(private.sessions().delete(id, &call).await.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_from_before_a_rotation_names_its_key_and_both_ways_out_work() {
    let vault = Vault::new();
    vault.set_keys("a");
    let mut node = Node::start(Options { nvme_bytes: 64 << 20, ..vault.encrypted_options() });
    session(&engine(&node).await, "a", 1, 5).await;
    archived(&node).await;
    back_up(&mut node).await;
    vault.set_keys("ba");
    let old_key = ask(&node, "encryption rotate")["master_keys"][1]["master_key"].as_str().unwrap().to_owned();
    put_back(&mut node).await;
    vault.set_keys("b");
    let refusal = node.try_restart().unwrap_err();
    assert!(
        [&*old_key, "before a rotation", "--forget-lost-blocks"].iter().all(|text| refusal.contains(text)),
        "{refusal}"
    );

    vault.set_keys("ba");
    node.restart();
    assert_session(&engine(&node).await, "a", &[(1, 0..5)]).await;
    node.terminate().await;
    vault.set_keys("b");
    files(&node.data_dir().join("nvme/keys")).iter().try_for_each(fs::remove_file).unwrap();
    node.options_mut().arguments.push("--forget-lost-blocks".into());
    node.restart();
    let ns = engine(&node).await;
    let is_repaired = async || {
        ctl(&node, "archive restore --all");
        ns.sessions().tokens_all("a", &Call::default()).await.is_ok_and(|read| read.ids.len() == 80)
    };
    eventually("the archive repairs the session", is_repaired).await;
    assert_session(&ns, "a", &[(1, 0..5)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_discarded_conversation_expires_with_its_session() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(vault.small_options());
    let ns = engine(&node).await;
    session(&ns, "a", 1, 20).await;
    archived(&node).await;
    vault.unmount();
    ns.sessions().truncate("a", 0, false, &call).await.unwrap();
    extend(&ns, "a", 2, 0..3).await.unwrap();
    node.terminate().await;
    vault.mount();
    node.restart();
    archived(&node).await;
    assert_eq!(copies(&node), ["a current 3"]);

    let ns = engine(&node).await;
    let brief = OpenSession { ttl: Some(Duration::from_secs(1)), ..durable() };
    ns.sessions().open("a", &brief, &call).await.unwrap();
    eventually("all objects are deleted", async || vault.files("sessions").is_empty()).await;
    assert_eq!(ns.sessions().open("a", &durable(), &call).await.unwrap().0.blocks, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO: make test-archive"]
async fn a_session_that_is_behind_its_copy_does_not_open_while_the_archive_hangs() {
    let s3 = S3Server::start(0);
    let call = Call::default();
    let options = crate::s3::options_for(&s3);
    let sections = options.sections.replace("get_timeout_ms = 60000", "get_timeout_ms = 1000");
    let mut node = Node::start(Options { sections, nvme_bytes: 64 << 20, ..options });
    session(&engine(&node).await, "a", 1, 5).await;
    // The quota in the backup leaves no room for the newer blocks, so the session stays behind.
    ask(&node, "tenant set-quota default --nvme 1MiB");
    back_up(&mut node).await;
    ask(&node, "tenant set-quota default --nvme 32MiB");
    extend(&engine(&node).await, "a", 1, 5..60).await.unwrap();
    archived(&node).await;
    put_back(&mut node).await;
    node.restart();
    reported(&node, "1 sessions are behind their archived copy").await;
    s3.set_faults(&[S3Fault::Hang]);
    assert!(engine(&node).await.sessions().open("a", &durable(), &call.within(Duration::from_secs(5))).await.is_err());
}
