//! Several clusters on one archive.

use std::fs;

use kvkeep_client::Call;
use kvkeep_core::ErrorKind as Refusal;
use kvkeep_tests::{Node, Options};
use kvkeep_waiting::eventually;

use crate::idle::{RECORDS_LEAVE, all_leave, is_refused, large};
use crate::support::*;

/// The heartbeat is so slow that no busy machine lets it lapse.
fn patient_options(vault: &Vault) -> Options {
    large(vault.options(), &format!("{RECORDS_LEAVE}\nheartbeat_ms = 5000"))
}

fn role(node: &Node) -> String {
    ctl(node, "archive status").1["ownership"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_cluster_only_reads_until_an_operator_takes_over() {
    let vault = Vault::new();
    let call = Call::default();
    let first = Node::start(patient_options(&vault));
    let ns = engine(&first).await;
    session(&ns, "a", 1, 2).await;
    all_leave(&ns).await;
    let second = Node::start(patient_options(&vault));
    reported(&second, "another cluster owns the archive").await;
    let other = engine(&second).await;
    assert_eq!(other.sessions().open("a", &durable(), &call).await.unwrap().0.blocks, 2);
    assert!(is_refused(&extend(&other, "a", 9, 2..3).await, Refusal::Unavailable));
    for command in
        ["session delete a --yes", "namespace remove test --force --yes", "archive prune --older-than 0s --idle --yes"]
    {
        assert!(ctl(&second, command).1.to_string().contains("another cluster owns"), "{command}");
    }
    session(&other, "own", 2, 1).await;
    extend(&ns, "a", 1, 2..3).await.unwrap();
    archived(&first).await;
    assert_eq!(other.sessions().tokens_all("a", &call).await.unwrap().ids, token_ids(1, 0..3));
    assert_eq!(copies(&first).len(), 1, "the reader uploads nothing");

    assert!(ask(&second, "archive take-over --dry-run")["would"].to_string().contains("from its owner"));
    assert_ne!(role(&second), "owner");
    assert_eq!(ask(&second, "archive take-over --yes")["ownership"], "owner");
    reported(&first, "another cluster owns the archive").await;
    assert!(is_refused(&extend(&ns, "a", 9, 3..4).await, Refusal::Unavailable));
    extend(&other, "a", 1, 3..4).await.unwrap();
    all_leave(&other).await;
    assert_eq!(copies(&second), ["a only_archived 4", "own only_archived 1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_servers_that_have_shared_a_released_archive_one_owns_it_and_both_read_it() {
    let vault = Vault::new();
    let call = Call::default();
    let mut nodes = Vec::new();
    for prefix in [1, 2] {
        let mut node = Node::start(patient_options(&vault));
        session(&engine(&node).await, &prefix.to_string(), prefix, 2).await;
        all_leave(&engine(&node).await).await;
        node.kill();
        // Release 0.3.0 writes neither.
        ["archive/owner", "archive/left"].iter().try_for_each(|path| fs::remove_dir_all(vault.path(path))).unwrap();
        nodes.push(node);
    }
    std::thread::scope(|threads| nodes.iter_mut().for_each(|node| drop(threads.spawn(|| node.restart()))));
    let have_agreed =
        async || matches!((&*role(&nodes[0]), &*role(&nodes[1])), ("owner", "reader") | ("reader", "owner"));
    eventually("one owns the archive", have_agreed).await;
    for (node, prefix) in nodes.iter().flat_map(|node| [(node, 1), (node, 2)]) {
        assert_eq!(
            engine(node).await.sessions().tokens_all(&prefix.to_string(), &call).await.unwrap().ids,
            token_ids(prefix, 0..2)
        );
    }
}
