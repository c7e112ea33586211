//! `status`, `cluster status` and `fsck` do not say OK while sessions are at risk, and their advice works.

#![expect(clippy::unwrap_used, reason = "all code here is a test, where an unwrap is an assertion")]

use std::process::Command;
use std::time::Duration;

use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Namespace};
use kvkeep_core::Durability;
use kvkeep_tests::blocks::{namespace, store};
use kvkeep_tests::cluster::{Cluster, argument};
use kvkeep_tests::node::{Node, Options};
use kvkeep_tests::{layouts, payload};
use kvkeep_waiting::{eventually_blocking, patience};

const BYTES: usize = 4096;

/// Returns the exit code and all output of a command.
fn ctl(node: &Node, command: &str) -> (i32, String) {
    let mut program = Command::new(env!("CARGO_BIN_EXE_kvkeepctl"));
    let output = program.env_clear().args(["--endpoint", &node.endpoint()]).args(command.split(' ')).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Repeats a command until its output has a text, and returns its exit code.
fn wait_for(node: &Node, command: &str, text: &str) -> i32 {
    eventually_blocking(&format!("{command} says {text:?}"), || {
        let (code, output) = ctl(node, command);
        if output.contains(text) { Ok(code) } else { Err(output) }
    })
}

#[track_caller]
fn assert_says(node: &Node, command: &str, code: i32, text: &str) {
    let output = ctl(node, command);
    assert!(output.0 == code && output.1.contains(text), "{command}: {}\n{}", output.0, output.1);
}

fn wait_until_ready(node: &Node) {
    wait_for(node, "--json status", r#""ready":true"#);
}

/// Stores the durable session `chat`.
async fn store_session(node: &Node) -> Namespace {
    let ns = namespace(&node.client().await, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 4);
    let call = Call::default();
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    ns.sessions().open("chat", &open, &call).await.unwrap();
    store(&ns, &keys, BYTES, Durability::Cached).await;
    ns.sessions().append("chat", &Append { keys, token_ids: vec![7; 64], ..Append::default() }, &call).await.unwrap();
    ns
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_reports_a_session_that_has_lost_a_block_or_its_disk() {
    let mut node = Node::start(Options::default());
    let ns = store_session(&node).await;
    assert_says(&node, "fsck", 0, "OK");
    let second = &payload::prefix(1, 4)[1..2];
    ns.remove(second, &Call::default()).await.unwrap();
    assert_says(&node, "status", 0, "tenant default: 1 durable session lacks blocks that a client has removed");
    assert_says(&node, "fsck", 4, "missing_blocks=1");
    store(&ns, second, BYTES, Durability::Cached).await;
    assert_eq!(wait_for(&node, "fsck", "OK: "), 0, "an engine has computed the block again");

    node.terminate().await;
    std::fs::remove_dir_all(node.data_dir().join("nvme")).unwrap();
    node.options_mut().arguments.push("--forget-lost-blocks".into());
    node.restart();
    assert_says(&node, "status", 0, "1 session has lost blocks or token ids");
    assert_says(&node, "fsck", 4, "missing_token_blocks=1");
    assert_says(&node, "session delete --yes chat", 0, "");
    assert_says(&node, "fsck", 0, "OK");
    assert!(!ctl(&node, "status").1.contains("lost blocks or token ids"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_is_full_of_sessions_says_so_until_its_advice_is_followed() {
    let node = Node::start(Options { nvme_bytes: 64 << 20, nvme: "codec = \"raw\"".into(), ..Options::default() });
    let ns = namespace(&node.client().await, &layouts::plain(4 << 20)).await;
    let call = Call::default();
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    ns.sessions().open("chat", &open, &call).await.unwrap();
    for from_block in 0.. {
        let keys = payload::prefix(from_block, 1);
        store(&ns, &keys, 4 << 20, Durability::Cached).await;
        if ns.sessions().append("chat", &Append { from_block, keys, ..Append::default() }, &call).await.is_err() {
            break;
        }
    }
    assert_says(&node, "status", 0, "durable sessions cannot be appended to");
    assert_says(&node, "fsck", 1, "delete sessions and run `kvkeep fsck --collect-garbage`");
    ns.sessions().open("next", &open, &call).await.unwrap();
    assert_says(&node, "session delete --yes chat", 0, "");
    assert_says(&node, "fsck --collect-garbage", 0, "OK");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_holder_of_a_session_is_not_removed_by_accident_and_its_loss_is_reported() {
    let mut cluster = Cluster::start(3, Options { cluster: "copies = 1".into(), ..Options::default() });
    cluster.wait_for_voters(&[1, 2, 3]).await;
    store_session(&cluster.nodes[2]).await;
    wait_until_ready(&cluster.nodes[0]);
    cluster.nodes[2].kill();
    let first = &cluster.nodes[0];
    let away = "1 session has its only complete copies on the nodes 3";
    assert_eq!(wait_for(first, "cluster status", away), 1);
    assert_says(first, "status", 0, away);
    assert_says(first, "fsck", 1, away);
    assert_says(first, "node remove 3 --yes", 1, "only complete copy of 1 session,");

    assert_says(first, "node remove 3 --yes --force", 0, "");
    assert_says(first, "cluster status", 1, "DEGRADED: 1 session has lost blocks or token ids");
    assert!(!ctl(first, "cluster status").1.contains("wait:"), "no wait brings the session back");
    assert_says(first, "fsck", 4, "chat");
    assert_says(first, "--json session show chat", 0, r#""missing_blocks":4"#);
    assert_says(first, "session delete --yes chat", 0, "");
    assert_eq!(wait_for(first, "cluster status", "OK: "), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_names_the_holders_of_a_session_that_it_does_not_store_and_exports_it() {
    let cluster = Cluster::start(2, Options { cluster: "copies = 1".into(), ..Options::default() });
    cluster.wait_for_voters(&[1, 2]).await;
    store_session(&cluster.nodes[1]).await;
    let first = &cluster.nodes[0];
    assert_says(first, "session explain chat", 0, "not on this node, but on the nodes 2");
    let remote = r#""missing_blocks":0,"tiers":[{"tier":"remote","blocks":4,"bytes":null}],"missing":[]"#;
    assert_says(first, "--json session show chat", 0, remote);
    assert!(!ctl(first, "session explain chat").1.contains("evicted"));
    let export = format!("--json session export chat {}", first.beside("chat.kvsession").display());
    assert_says(first, &export, 0, &format!("\"bytes\":{}", 4 * BYTES));
}

#[tokio::test(flavor = "multi_thread")]
async fn too_few_copies_and_different_settings_are_reported() {
    let mut cluster = Cluster::start(1, Options::default());
    store_session(&cluster.nodes[0]).await;
    wait_until_ready(&cluster.nodes[0]);
    let short = "1 durable session has fewer than 2 copies";
    assert_eq!(wait_for(&cluster.nodes[0], "fsck", short), 1);
    assert_says(&cluster.nodes[0], "status", 0, short);
    let mut second = cluster.next_node();
    second.options_mut().cluster = "copies = 1".into();
    second.restart();
    cluster.nodes.push(second);
    let differs = "cluster.copies is 1 on node 2, but 2 on this one";
    wait_for(&cluster.nodes[0], "cluster status", differs);
    assert_eq!(wait_for(&cluster.nodes[0], "cluster status", "OK: "), 0);
    assert_says(&cluster.nodes[0], "cluster status", 0, differs);
    assert_says(&cluster.nodes[0], "status", 0, differs);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_changes_the_copies_from_two_to_three_and_back() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    store_session(&cluster.nodes[0]).await;
    let settings = cluster.nodes[0].options().cluster.clone();
    for copies in [3, 2] {
        for changed in 0..3 {
            let node = &mut cluster.nodes[changed];
            node.terminate().await;
            node.options_mut().cluster = format!("{settings}\ncopies = {copies}");
            node.restart();
            cluster.wait_until_serving(3).await;
            for node in &cluster.nodes {
                assert_eq!(wait_for(node, "cluster status", "OK: "), 0);
                assert_eq!(ctl(node, "cluster status").1.contains("cluster.copies is"), changed < 2);
            }
        }
        assert_says(&cluster.nodes[0], "--json cluster status", 0, &format!("\"spare_copies\":{}", copies - 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_more_nodes_can_fail_than_a_session_has_spare_copies() {
    let mut cluster = Cluster::start(5, Options::default());
    cluster.wait_for_voters(&[1, 2, 3, 4, 5]).await;
    store_session(&cluster.nodes[4]).await;
    let status = "--json cluster status";
    wait_for(&cluster.nodes[0], status, r#""nodes_that_can_fail":1,"spare_voters":2,"spare_copies":1"#);
    cluster.nodes[4].kill();
    assert_says(&cluster.nodes[0], status, 1, r#""nodes_that_can_fail":0,"spare_voters":1,"spare_copies":0"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_whose_vote_is_needed_is_a_problem_until_it_is_restored() {
    let mut cluster = Cluster::start(3, Options::default());
    wait_for(&cluster.nodes[0], "--json cluster status", r#""spare_voters":1"#);
    cluster.nodes[2].kill();
    let first = &cluster.nodes[0];
    wait_for(first, "cluster status", "node 3 (node-3) has not answered");
    ctl(first, "node remove 2 --yes --force --timeout-ms 4s");
    let problem = "node 2 (node-2) was removed, but keeps its vote";
    assert_eq!(wait_for(first, "cluster status", problem), 1);
    assert_says(first, "node restore 2", 0, "");
    assert!(!ctl(first, "cluster status").1.contains(problem));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_node_that_has_lost_its_data_folder_does_not_call_its_new_cluster_ok() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let join = ["--join".to_owned(), argument(&cluster.nodes[1], "--nodes-listen")];
    let first = &mut cluster.nodes[0];
    // It may have the same `--join` as any other member.
    first.terminate().await;
    first.options_mut().arguments.extend(join);
    first.restart();

    first.terminate().await;
    std::fs::remove_dir_all(first.data_dir()).unwrap();
    let arguments = &mut first.options_mut().arguments;
    let join = arguments.split_off(arguments.len() - 2);
    first.restart();
    assert_eq!(wait_for(first, "cluster status", "start it with an empty one and with --join"), 1);

    first.terminate().await;
    std::fs::remove_dir_all(first.data_dir()).unwrap();
    first.options_mut().arguments.extend(join);
    first.restart();
    assert_says(first, "node remove 1 --yes", 0, "");
    assert_eq!(wait_for(first, "cluster status", "OK: "), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_fails_if_too_few_nodes_remain_for_the_copies() {
    let cluster = Cluster::start(2, Options::default());
    cluster.wait_for_voters(&[1, 2]).await;
    let first = &cluster.nodes[0];
    store_session(first).await;
    assert_says(
        first,
        "node drain 2",
        1,
        "node 2 keeps 1 session, because each needs 2 copies and only 1 other node stays",
    );
    assert_says(first, "node remove 2 --yes", 0, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_fails_until_a_node_that_has_started_reaches_a_majority() {
    let mut cluster = Cluster::start(2, Options::default());
    cluster.wait_for_voters(&[1, 2]).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[0].restart();
    assert_says(&cluster.nodes[0], "status", 1, "NOT READY: this node has not reached a majority");
    cluster.nodes[1].restart();
    assert_eq!(wait_for(&cluster.nodes[0], "--json status", r#""ready":true"#), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn fsck_outlasts_the_longest_deadline_of_the_server() {
    let options = Options { limits: "default_deadline_ms = 1000\nmax_deadline_ms = 1000".into(), ..Options::default() };
    let cluster = Cluster::start(2, options);
    cluster.wait_for_voters(&[1, 2]).await;
    let admin = cluster.nodes[0].client().await;
    // The check cannot read the sessions while the second node stands still.
    cluster.nodes[1].pause();
    let resume = async {
        tokio::time::sleep(Duration::from_millis(1300)).await;
        cluster.nodes[1].resume();
    };
    let call = Call::default().within(patience());
    let admin = admin.admin();
    let (checked, ()) = tokio::join!(admin.fsck(true, &call), resume);
    assert_eq!(checked.unwrap().gc_runs, 1, "all requests have waited for one check");
}
