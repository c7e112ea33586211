//! The connections between nodes: they have a budget of their own, and are closed when they are not needed.

use kvkeep_client::{Call, Client};
use kvkeep_core::Durability;
use kvkeep_tests::blocks::{found, namespace, store};
use kvkeep_tests::cluster::Cluster;
use kvkeep_tests::{Options, layouts, payload};
use kvkeep_waiting::eventually;

use crate::shared_cache::lookup_until;

const BYTES: usize = 1 << 20;
const BLOCKS: usize = 16;
const READERS: u64 = 3;
/// The connections that a node keeps open to another one for the tenant of its clients.
const READY: u64 = 2;

async fn node_connections(client: &Client) -> u64 {
    client.stats(&Call::default()).await.unwrap().counters["kvkeep_node_connections"]
}

#[tokio::test]
async fn nodes_read_beyond_the_limit_for_clients_and_then_close_their_spare_connections() {
    let options = Options {
        dram_bytes: 512 << 20,
        arena: "ready_bytes = 0".into(),
        nvme: "off = true".into(),
        cluster: "lookup_timeout_ms = 5000".into(),
        sections: "[listen]\nmax_connections = 12\n".into(),
        ..Options::default()
    };
    let cluster = Cluster::start(1 + READERS as usize, options);
    let layout = layouts::plain(BYTES as u64);
    let holder = cluster.nodes[0].client().await;
    let writer = namespace(&holder, &layout).await;
    for (prompt, node) in (0..).zip(&cluster.nodes[1..]) {
        let keys = payload::prefix(prompt, BLOCKS as u64);
        store(&writer, &keys, BYTES, Durability::Cached).await;
        let reader = namespace(&node.client().await, &layout).await;
        lookup_until(&reader, &keys, BLOCKS as u32).await;
        assert_eq!(found(&reader, &keys, BYTES).await, BLOCKS, "prompt {prompt}");
    }
    println!("{} connections after the gets", node_connections(&holder).await);
    eventually("the spare connections are closed", async || {
        let open = node_connections(&holder).await;
        if open == READERS * READY { Ok(()) } else { Err(open) }
    })
    .await;
}
