//! Sessions that have lost their data in the cluster.

use std::fs;

use kvkeep_client::Call;
use kvkeep_client::sessions::OpenSession;
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Node, Options, drives};
use kvkeep_waiting::eventually;

use crate::support::*;

/// Empties the NVMe folder of a stopped node, and lets its next start accept that.
fn replace_disk(node: &mut Node) {
    let nvme = node.data_dir().join("nvme");
    fs::remove_dir_all(&nvme).and_then(|()| fs::create_dir(&nvme)).unwrap();
    files(node.dram_dir()).iter().try_for_each(fs::remove_file).unwrap();
    node.options_mut().arguments.push("--forget-lost-blocks".into());
}

async fn lose_disk(node: &mut Node) {
    node.terminate().await;
    replace_disk(node);
    node.restart();
}

async fn has_tokens(ns: &kvkeep_client::Namespace, id: &str, prefix: u64, blocks: u64) -> bool {
    ns.sessions().tokens_all(id, &Call::default()).await.is_ok_and(|read| read.ids == token_ids(prefix, 0..blocks))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_repairs_durable_cached_forked_and_private_sessions_by_itself() {
    let vault = Vault::new();
    let call = Call::default();
    vault.set_keys("a");
    let mut node = Node::start(vault.encrypted_options());
    let ns = engine(&node).await;
    session(&ns, "a", 1, 5).await;
    archived(&node).await;
    extend(&ns, "a", 1, 5..10).await.unwrap();
    ns.sessions().fork("a", "fork", Some(7), &call).await.unwrap();
    ns.sessions().open("cached", &OpenSession::default(), &call).await.unwrap();
    extend(&ns, "cached", 2, 0..4).await.unwrap();
    let (private, ..) = ns.sessions().open_private("private", &durable(), &call).await.unwrap();
    extend(&private, "private", 3, 0..4).await.unwrap();
    ns.sessions().pin("a", kvkeep_core::Tier::Nvme, &call).await.unwrap();
    let before = ns.sessions().close("a", &call).await.unwrap();
    archived(&node).await;

    lose_disk(&mut node).await;
    let current = ["a current 10", "cached current 4", "fork current 7", "private current 4"];
    eventually("all are repaired", async || copies(&node) == current && ctl(&node, "fsck").0 == 0).await;
    assert_eq!(ask(&node, "archive status")["written_bytes"], 0, "the repaired sessions continue their copies");

    node.kill();
    node.options_mut().sections.clear();
    node.restart();
    let ns = engine(&node).await;
    assert_eq!(ns.sessions().get("a", &call).await.unwrap(), before);
    assert_session(&ns, "a", &[(1, 0..10)]).await;
    assert_session(&ns, "fork", &[(1, 0..7)]).await;
    assert!(has_tokens(&ns, "cached", 2, 4).await);
    let (private, ..) = ns.sessions().open_private("private", &durable(), &call).await.unwrap();
    assert_session(&private, "private", &[(3, 0..4)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_repairs_the_sessions_of_one_lost_drive() {
    let vault = Vault::new();
    let mut node = Node::new(vault.options());
    drives::use_drives(&mut node, &[0, 1, 2]);
    node.restart();
    let ns = engine(&node).await;
    session(&ns, "a", 1, 1).await;
    for block in 1..12 {
        extend(&ns, "a", 1, block..block + 1).await.unwrap();
    }
    archived(&node).await;
    node.terminate().await;
    drives::lose(&node, 1);
    drives::use_drives(&mut node, &[0, 2]);
    node.options_mut().arguments.push("--forget-lost-blocks".into());
    node.restart();
    eventually("it is repaired", async || copies(&node) == ["a current 12"] && ctl(&node, "fsck").0 == 0).await;

    node.kill();
    node.options_mut().sections.clear();
    node.restart();
    assert_session(&engine(&node).await, "a", &[(1, 0..12)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_during_a_repair_leaves_no_durable_blocks_behind() {
    let vault = Vault::new();
    let mut node = Node::start(vault.options());
    session(&engine(&node).await, "a", 1, 5).await;
    archived(&node).await;
    node.terminate().await;
    replace_disk(&mut node);
    node.options_mut().environment = vec![("KVKEEP_FAILPOINT".into(), "session.append.applied".into())];
    // The repair can end the server before it is ready.
    if node.try_restart().is_ok() {
        node.wait_for_end("the repair begins");
        node.kill();
    }
    node.options_mut().environment.clear();
    node.restart();
    eventually("it is repaired", async || ctl(&node, "fsck").0 == 0).await;
    assert!(engine(&node).await.sessions().delete("a", &Call::default()).await.unwrap());
    eventually("nothing is left", async || ask(&node, "fsck --collect-garbage")["durable_parts"] == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_repairs_a_session_whose_replicas_have_all_lost_their_disks() {
    let vault = Vault::new();
    let mut cluster = Cluster::start(3, vault.small_options());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    session(&engine(&cluster.nodes[1]).await, "a", 1, 10).await;
    archived(&cluster.nodes[1]).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(replace_disk);
    cluster.nodes.iter_mut().for_each(Node::restart);
    cluster.wait_until_serving(3).await;
    let ns = engine(&cluster.nodes[0]).await;
    let has_copies = async || {
        has_tokens(&ns, "a", 1, 10).await
            && ns.sessions().get("a", &Call::default()).await.is_ok_and(|session| session.replicas.len() >= 2)
    };
    eventually("the session has its copies again", has_copies).await;
    vault.unmount();
    assert_eq!(ask(&cluster.nodes[0], "session restore a")["whole"], true);
    assert_session(&ns, "a", &[(1, 0..10)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_end_that_was_never_archived_is_reported_and_given_up_only_on_request() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(vault.options());
    let ns = engine(&node).await;
    let ids = ["by-archive", "by-session", "opened", "pruned"];
    for (id, prefix) in ids.into_iter().zip(1..) {
        session(&ns, id, prefix, 10).await;
    }
    archived(&node).await;
    vault.unmount();
    for (id, prefix) in ids.into_iter().zip(1..) {
        extend(&ns, id, prefix, 10..12).await.unwrap();
    }
    node.terminate().await;
    replace_disk(&mut node);
    vault.mount();
    node.restart();
    reported(&node, "4 sessions have lost data").await;
    reported(&node, "was lost before it was archived").await;

    let ns = engine(&node).await;
    let refused = ns.sessions().delete("pruned", &call).await.unwrap_err();
    assert!(refused.to_string().contains("better copy"), "{refused}");
    assert_eq!(ask(&node, "archive prune --older-than 0s --yes")["deleted_sessions"], 0);
    ask(&node, "archive prune pruned --yes");
    assert!(ns.sessions().delete("pruned", &call).await.unwrap());

    let (code, restored) = ctl(&node, "archive restore by-archive");
    assert!(code == 4 && restored.to_string().contains("last 2 blocks and 32 token ids"), "{restored}");
    assert_eq!(ctl(&node, "session restore by-session").1["whole"], false);
    assert_eq!(ns.sessions().open("opened", &durable(), &call).await.unwrap().0.blocks, 12);
    assert!(ns.sessions().tokens_all("by-session", &call).await.unwrap().damaged && ctl(&node, "fsck").0 == 4);
    assert_eq!(ask(&node, "archive accept-loss by-session --yes")["continued_sessions"], 1);
    assert_eq!(ask(&node, "archive accept-loss --all --yes")["continued_sessions"], 1);
    for (id, prefix) in ids.into_iter().zip(1..4) {
        extend(&ns, id, prefix, 10..11).await.unwrap();
        assert_session(&ns, id, &[(prefix, 0..11)]).await;
    }
    archived(&node).await;
    assert_eq!(copies(&node), ["by-archive current 11", "by-session current 11", "opened current 11"]);
    eventually("the warnings end", async || ctl(&node, "archive status").0 == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_of_a_damaged_session_keep_its_copy_but_a_private_one_is_erased() {
    let vault = Vault::new();
    let call = Call::default();
    vault.set_keys("a");
    let mut node = Node::start(Options { nvme_bytes: 64 << 20, ..vault.encrypted_options() });
    let ns = engine(&node).await;
    for (id, prefix) in [("appended", 1), ("cut", 2), ("emptied", 3)] {
        session(&ns, id, prefix, 10).await;
    }
    let (private, ..) = ns.sessions().open_private("private", &durable(), &call).await.unwrap();
    extend(&private, "private", 4, 0..4).await.unwrap();
    archived(&node).await;
    // An end that only the lost disk has keeps the server from repairing them.
    vault.unmount();
    for (id, prefix) in [("cut", 2), ("emptied", 3)] {
        extend(&ns, id, prefix, 10..11).await.unwrap();
    }
    extend(&private, "private", 4, 4..5).await.unwrap();
    node.terminate().await;
    replace_disk(&mut node);
    vault.mount();
    node.restart();

    let ns = engine(&node).await;
    assert!(ns.sessions().delete("cut", &call).await.is_err());
    extend(&ns, "appended", 1, 10..12).await.unwrap();
    ns.sessions().truncate("cut", 6, false, &call).await.unwrap();
    ns.sessions().truncate("emptied", 0, false, &call).await.unwrap();
    let (private, ..) = ns.sessions().open_private("private", &durable(), &call).await.unwrap();
    assert!(private.sessions().delete("private", &call).await.unwrap());
    archived(&node).await;
    let expected =
        ["appended current 12", "cut current 6", "cut replaced 10", "emptied current 0", "emptied replaced 10"];
    assert_eq!((copies(&node), vault.files("keys").len()), (expected.map(String::from).into(), 1));
    ask(&node, "archive restore emptied --as former");
    for (id, prefix, blocks) in [("appended", 1, 12), ("cut", 2, 6), ("former", 3, 10)] {
        assert_session(&ns, id, &[(prefix, 0..blocks)]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fork_that_was_never_archived_is_repaired_from_the_copy_of_its_parent() {
    let vault = Vault::new();
    let call = Call::default();
    let mut node = Node::start(vault.small_options());
    let ns = engine(&node).await;
    session(&ns, "a", 1, 20).await;
    archived(&node).await;
    vault.unmount();
    ns.sessions().fork("a", "former", None, &call).await.unwrap();
    ns.sessions().truncate("a", 2, false, &call).await.unwrap();
    extend(&ns, "a", 2, 2..4).await.unwrap();
    node.terminate().await;
    replace_disk(&mut node);
    vault.mount();
    node.restart();

    let ns = engine(&node).await;
    eventually("the fork is repaired", async || has_tokens(&ns, "former", 1, 20).await).await;
    assert_session(&ns, "former", &[(1, 0..20)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_end_is_given_up_only_after_every_replica_has_answered_that_it_lacks_it() {
    let vault = Vault::new();
    let call = Call::default();
    let mut cluster = Cluster::start(3, vault.small_options());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let ns = engine(&cluster.nodes[1]).await;
    session(&ns, "a", 1, 10).await;
    archived(&cluster.nodes[1]).await;
    vault.unmount();
    extend(&ns, "a", 1, 10..12).await.unwrap();
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(replace_disk);
    vault.mount();
    cluster.nodes.iter_mut().for_each(Node::restart);
    cluster.wait_until_serving(3).await;
    reported(&cluster.nodes[0], "1 sessions have lost data").await;

    // The node that took the appends is a replica. Directly after its crash, it still counts as answering.
    let ns = engine(&cluster.nodes[0]).await;
    let open = async || ns.sessions().open("a", &durable(), &call).await.map(|(session, _)| session.blocks).ok();
    cluster.nodes[1].kill();
    eventually("the session opens", async || open().await.is_some()).await;
    assert_ne!(ctl(&cluster.nodes[0], "archive accept-loss a --yes").0, 0);
    assert_eq!(ns.sessions().get("a", &call).await.unwrap().blocks, 12);
    cluster.nodes[1].restart();
    eventually("the end is given up", async || {
        ctl(&cluster.nodes[0], "archive accept-loss a --yes").0 == 0 && open().await == Some(10)
    })
    .await;
    assert_session(&ns, "a", &[(1, 0..10)]).await;
}
