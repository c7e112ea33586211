//! Tests of `kvkeepctl cluster status`, `node list` and `node show` with real servers.

use std::process::{Command, Output};

use kvkeep_client::{Call, LookupQuery};
use kvkeep_core::Durability;
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::node::{Node, Options};
use kvkeep_tests::{blocks, layouts, payload};
use kvkeep_waiting::eventually;
use serde_json::Value;

fn ctl(node: &Node, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvkeepctl"));
    for name in ["KVKEEP_ENDPOINT", "KVKEEP_TOKEN", "KVKEEP_CA"] {
        command.env_remove(name);
    }
    command.args(["--endpoint", &node.endpoint()]).args(args).output().expect("the program starts")
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).expect("one JSON object")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_of_a_cluster_is_a_verdict_with_the_next_step() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    cluster.wait_until_serving(3).await;
    let healthy = ctl(&cluster.nodes[0], &["cluster", "status", "--json"]);
    assert_eq!(healthy.status.code(), Some(0), "{healthy:?}");
    let status = json(&healthy);
    assert_eq!((&status["state"], &status["nodes_that_can_fail"]), (&"ok".into(), &1.into()), "{status}");

    let shown = json(&ctl(&cluster.nodes[0], &["node", "show", "2", "--json"]));
    assert_eq!((&shown["name"], &shown["session_log"]), (&"node-2".into(), &"voter".into()), "{shown}");
    assert!(shown["uptime_ms"].as_u64() > Some(0) && shown["tiers"][1]["free_bytes"].as_u64() > Some(0), "{shown}");

    cluster.nodes[1].kill();
    let degraded = eventually("the cluster is degraded", async || {
        let output = ctl(&cluster.nodes[0], &["cluster", "status"]);
        if output.status.code() == Some(1) { Ok(output) } else { Err(output) }
    })
    .await;
    let text = String::from_utf8_lossy(&degraded.stdout).into_owned();
    assert!(text.contains("node 2 (node-2) has not answered") && text.contains("node remove 2"), "{text}");
    assert_eq!(ctl(&cluster.nodes[0], &["node", "show", "2"]).status.code(), Some(3));
    assert_eq!(ctl(&cluster.nodes[0], &["node", "show", "9"]).status.code(), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_list_counts_a_remote_hit_once_and_outlasts_a_node_that_hangs() {
    const BYTES: usize = 4096;
    let cluster = Cluster::start(3, Options { cluster: "lookup_timeout_ms = 1000".into(), ..Options::default() });
    cluster.wait_until_serving(3).await;
    let layout = layouts::plain(BYTES as u64);
    let keys = payload::prefix(1, 4);
    let writer = blocks::namespace(&cluster.nodes[0].client().await, &layout).await;
    blocks::store(&writer, &keys[..3], BYTES, Durability::Cached).await;
    let client = cluster.nodes[1].client().await;
    let reader = blocks::namespace(&client, &layout).await;
    let query = LookupQuery { keys: keys.clone(), ..LookupQuery::default() };
    let mut lookups = 0;
    eventually("the blocks are advertised", async || {
        lookups += 1;
        reader.lookup(&query, &Call::default()).await.expect("a lookup").prefix_blocks > 0
    })
    .await;
    assert_eq!(blocks::found(&reader, &keys[..3], BYTES).await, 3);

    cluster.nodes[2].pause();
    let list = json(&ctl(&cluster.nodes[0], &["node", "list", "--json"]));
    let column = |name: &str| {
        [&list["nodes"][0], &list["nodes"][1], &list["nodes"][2], &list["total"]].map(|row| row[name].as_u64())
    };
    let bytes = Some(3 * BYTES as u64);
    assert_eq!(column("lookup_tokens"), [Some(0), Some(64 * lookups), None, Some(64 * lookups)], "{list}");
    assert_eq!(column("found_tokens"), [Some(0), Some(48), None, Some(48)], "{list}");
    assert_eq!(column("loaded_bytes"), [Some(0), bytes, None, bytes], "{list}");
    assert_eq!(column("stored_bytes"), [bytes, Some(0), None, bytes], "{list}");
    assert_eq!(list["total"]["nvme_capacity_bytes"], 2 * Options::default().nvme_bytes);
    assert_eq!(list["total"]["release"], env!("CARGO_PKG_VERSION"));
    assert_eq!(list["nodes"][2]["state"], "unreachable");
    let plain = client.admin().nodes(&Call::default()).await.expect("a list");
    assert!(plain.iter().all(|node| node.usage.is_none()), "a plain list asks no node");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_a_cluster_says_so() {
    let node = Node::start(Options::default());
    let output = ctl(&node, &["cluster", "status"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("no cluster"), "{output:?}");
}
