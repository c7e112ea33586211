//! An orchestrator that stops the next node as soon as all are ready costs neither a session nor an append.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvkeep_client::sessions::{Append, OpenSession};
use kvkeep_client::{Call, Namespace, PartOutcome};
use kvkeep_core::Durability;
use kvkeep_tests::blocks::{found, namespace, put_of};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Node, Options, layouts, payload};
use kvkeep_waiting::{eventually, eventually_within, patience, stretched};

use super::durable::{create, id, namespace_on};
use super::mistakes::{SESSIONS, check_all, sessions_on_two_and_three};
use super::strangers::wait_for_warning;

/// A new node can need this long for its vote.
const PROBATION: Duration = Duration::from_secs(70);

/// Returns why a node fails its readiness probe.
async fn obstacle(node: &Node) -> Option<String> {
    let status = node.client().await.admin().status(&Call::default().within(patience())).await.unwrap();
    status.not_ready.map(|found| found.problem)
}

async fn wait_until_ready(nodes: &[Node]) {
    for node in nodes {
        eventually_within(PROBATION + patience(), "the node is ready", async || {
            obstacle(node).await.map_or(Ok(()), Err)
        })
        .await;
    }
}

fn replace_volume(node: &mut Node) {
    node.kill();
    std::fs::remove_dir_all(node.data_dir()).unwrap();
    node.restart();
}

async fn wait_for_states(node: &Node, states: &[&str]) {
    let client = node.client().await;
    eventually("the nodes have their states", async || {
        let nodes = client.admin().nodes(&Call::default()).await.unwrap();
        if nodes.iter().map(|node| &node.state).eq(states) { Ok(()) } else { Err(nodes) }
    })
    .await;
}

#[tokio::test]
async fn sessions_and_majority_survive_two_volumes_that_are_replaced_as_soon_as_the_probes_allow() {
    let (mut cluster, _) = sessions_on_two_and_three().await;
    for lost in [1, 2] {
        wait_until_ready(&cluster.nodes).await;
        replace_volume(&mut cluster.nodes[lost]);
        assert_eq!(obstacle(&cluster.nodes[0]).await, None, "only the returning node waits");
    }
    wait_until_ready(&cluster.nodes).await;
    check_all(&cluster).await;
    wait_for_states(&cluster.nodes[0], &["serving", "removed", "removed", "serving", "serving"]).await;
}

#[tokio::test]
async fn a_node_that_returns_empty_at_another_address_is_recognized_by_its_name() {
    let (mut cluster, _) = sessions_on_two_and_three().await;
    drop(cluster.nodes.pop());
    cluster.add();
    wait_until_ready(&cluster.nodes).await;
    cluster.nodes[1].kill();
    check_all(&cluster).await;
    cluster.nodes[1].restart();
    wait_for_states(&cluster.nodes[0], &["serving", "serving", "removed", "serving"]).await;
}

#[tokio::test]
async fn a_node_does_not_take_the_place_of_a_running_one_with_its_name() {
    let mut cluster = Cluster::start(2, Options::default());
    let mut namesake = cluster.next_node();
    let name = namesake.options_mut().arguments.iter_mut().find(|argument| *argument == "node-3").unwrap();
    *name = "node-1".to_owned();
    namesake.restart();
    cluster.nodes.push(namesake);
    wait_until_ready(&cluster.nodes).await;
    wait_for_states(&cluster.nodes[0], &["serving"; 3]).await;
}

#[tokio::test]
async fn a_node_that_has_missed_appends_or_lost_its_blocks_is_ready_when_it_has_copied_them() {
    let settings = "copies = 3\nrepair_bytes_per_s = \"200kB/s\"";
    let mut cluster = Cluster::start(3, Options { cluster: settings.into(), ..Options::default() });
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.nodes[2].terminate().await;
    let first = namespace_on(&cluster.nodes[0]).await;
    for n in 0..SESSIONS {
        assert_eq!(create(&first, n).await, 2);
    }
    for loses_blocks in [false, true] {
        let third = &mut cluster.nodes[2];
        if loses_blocks {
            third.terminate().await;
            std::fs::remove_dir_all(third.data_dir().join("nvme")).unwrap();
            third.options_mut().arguments.push("--forget-lost-blocks".into());
        }
        third.restart();
        wait_until_ready(&cluster.nodes).await;
        let call = Call::default();
        for n in 0..SESSIONS {
            assert_eq!(first.sessions().get(&id(n), &call).await.unwrap().replicas.len(), 3);
        }
        let shown = cluster.nodes[2].client().await.admin().node(3, &call).await.unwrap();
        assert_eq!((shown.sessions >= SESSIONS as u64, shown.incomplete_sessions), (true, 0));
    }
}

#[tokio::test]
async fn a_session_without_any_copy_is_reported_and_keeps_no_node_unready() {
    let mut cluster = Cluster::start(3, Options { cluster: "copies = 1".into(), ..Options::default() });
    cluster.wait_for_voters(&[1, 2, 3]).await;
    create(&namespace_on(&cluster.nodes[2]).await, 0).await;
    replace_volume(&mut cluster.nodes[2]);
    wait_until_ready(&cluster.nodes).await;
    wait_for_warning(&cluster.nodes[2], "1 session has its only complete copies on the nodes 3").await;
    wait_for_states(&cluster.nodes[0], &["serving", "serving", "unreachable", "serving"]).await;
}

#[tokio::test]
async fn after_an_outage_a_node_waits_for_a_majority_but_not_for_all() {
    let (mut cluster, _) = sessions_on_two_and_three().await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[1].restart();
    let reason = obstacle(&cluster.nodes[1]).await;
    assert!(reason.as_ref().is_some_and(|reason| reason.contains("majority")), "{reason:?}");
    cluster.nodes[0].restart();
    wait_until_ready(&cluster.nodes[..2]).await;
    cluster.nodes[0].kill();
    assert_eq!(obstacle(&cluster.nodes[1]).await, None, "a node that was ready stays so");
}

const WRITERS: u64 = 3;
const BYTES: usize = 4096;
/// Blocks of one append.
const TURN: u64 = 2;

/// Appends to a session until `stop` is set, and repeats no call. Returns the number of its blocks.
async fn keep_appending(ns: Namespace, writer: u64, appends: Arc<AtomicU64>, stop: Arc<AtomicBool>) -> u64 {
    let call = Call::default().within(patience());
    let name = id(writer as usize);
    let open = OpenSession { durability: Some(Durability::Durable), ..OpenSession::default() };
    ns.sessions().open(&name, &open, &call).await.unwrap();
    let mut from_block = 0;
    while !stop.load(Ordering::Relaxed) {
        let keys = payload::prefix(writer, from_block + TURN).split_off(from_block as usize);
        let outcomes = ns.put(&put_of(&keys, BYTES, Durability::Cached), &call).await.unwrap();
        assert!(outcomes.iter().all(PartOutcome::is_kept), "{outcomes:?}");
        // Most writers are between their put and their append when the client changes its node.
        tokio::time::sleep(Duration::from_millis(100 * writer)).await;
        let append = Append { from_block, keys, ..Append::default() };
        assert!(ns.sessions().append(&name, &append, &call).await.unwrap().copies >= 2);
        from_block += TURN;
        appends.fetch_add(1, Ordering::Relaxed);
    }
    from_block
}

#[tokio::test(flavor = "multi_thread")]
async fn no_durable_append_of_a_client_with_all_endpoints_fails_during_a_rolling_restart() {
    // A fifth of this time is left for an append whose put has reached the stopping node.
    let sections = format!("[shutdown]\ntimeout_ms = {}", stretched(Duration::from_secs(50)).as_millis());
    let mut cluster = Cluster::start(3, Options { sections, ..Options::default() });
    wait_until_ready(&cluster.nodes).await;
    let endpoint = cluster.nodes.iter().map(Node::endpoint).collect::<Vec<_>>().join(",");
    let client = cluster.nodes[0].client_with(|config| config.endpoint = endpoint).await;
    let ns = namespace(&client, &layouts::plain(BYTES as u64)).await;
    let appends = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let start = |writer| tokio::spawn(keep_appending(ns.clone(), writer, Arc::clone(&appends), Arc::clone(&stop)));
    let writers: Vec<_> = (0..WRITERS).map(start).collect();
    let wait_for_appends = async || {
        let before = appends.load(Ordering::Relaxed);
        eventually("the writers append", async || appends.load(Ordering::Relaxed) > before + WRITERS).await;
    };
    wait_for_appends().await;
    // The client leaves the first node for the second, and may still be there when that one stops.
    for next in 0..3 {
        cluster.nodes[next].terminate().await;
        cluster.nodes[next].restart();
        wait_until_ready(&cluster.nodes).await;
    }
    wait_for_appends().await;
    stop.store(true, Ordering::Relaxed);
    for (writer, task) in (0..).zip(writers) {
        let blocks = task.await.unwrap();
        assert_eq!(ns.sessions().get(&id(writer as usize), &Call::default()).await.unwrap().blocks, blocks);
        for keys in payload::prefix(writer, blocks).chunks(256) {
            eventually("all blocks can be read", async || found(&ns, keys, BYTES).await == keys.len()).await;
        }
    }
    println!("{} appends", appends.load(Ordering::Relaxed));
}
