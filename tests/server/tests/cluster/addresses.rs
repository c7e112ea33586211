//! Nodes that return at new addresses.

use std::time::Duration;

use kvkeep_client::Call;
use kvkeep_tests::blocks::found;
use kvkeep_tests::cluster::{Cluster, argument};
use kvkeep_tests::{Node, Options, address_to_keep};
use kvkeep_waiting::eventually;
use tokio::net::{TcpListener, TcpStream};

use crate::durable::{BLOCKS, BYTES, check, create, id, keys_of, namespace_on};

/// Gives a flag of a stopped node another value, or adds it.
pub(super) fn set(node: &mut Node, flag: &str, value: &str) {
    let arguments = &mut node.options_mut().arguments;
    match arguments.iter().position(|argument| argument == flag) {
        Some(at) => value.clone_into(&mut arguments[at + 1]),
        None => arguments.extend([flag, value].map(str::to_owned)),
    }
}

/// Waits until a node reaches all members, and its catalogue has these addresses for them.
pub(super) async fn wait_for_addresses(node: &Node, addresses: &[String]) {
    let admin = node.client().await.admin();
    eventually(&format!("the nodes serve at {addresses:?}"), async || {
        let nodes = admin.nodes(&Call::default()).await.unwrap();
        let serving = nodes.iter().filter(|node| node.state == "serving").map(|node| &node.address);
        if serving.eq(addresses) { Ok(()) } else { Err(nodes) }
    })
    .await;
}

/// Waits until a node has a leader and reaches the replicas, and then checks a session through it.
pub(super) async fn wait_for_session(node: &Node, n: usize) {
    let ns = namespace_on(node).await;
    eventually("the node has a leader", async || ns.sessions().get(&id(n), &Call::default()).await).await;
    eventually("the node finds the blocks", async || found(&ns, &keys_of(n), BYTES).await == BLOCKS).await;
    check(&ns, n).await;
}

async fn forward(listener: TcpListener, to: String) {
    while let Ok((mut near, _)) = listener.accept().await {
        let mut far = TcpStream::connect(&to).await.unwrap();
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
    }
}

/// The second node of two cannot commit its new address before the first one reaches it there, which here takes a while.
#[tokio::test]
async fn the_address_that_a_node_reports_outlasts_the_one_in_the_catalogue() {
    let mut cluster = Cluster::start(2, Options::default());
    cluster.wait_for_voters(&[1, 2]).await;
    create(&namespace_on(&cluster.nodes[0]).await, 0).await;
    cluster.nodes[1].kill();
    let [listen, public] = [(); 2].map(|()| address_to_keep());
    set(&mut cluster.nodes[1], "--nodes-listen", &listen);
    set(&mut cluster.nodes[1], "--node-address", &public);
    cluster.nodes[1].restart();
    // The first node compares its connections with the catalogue several times meanwhile.
    tokio::time::sleep(Duration::from_secs(2)).await;
    tokio::spawn(forward(TcpListener::bind(&public).await.unwrap(), listen));
    wait_for_addresses(&cluster.nodes[0], &[argument(&cluster.nodes[0], "--nodes-listen"), public]).await;
    wait_for_session(&cluster.nodes[1], 0).await;
}

fn addresses_of(cluster: &Cluster) -> Vec<String> {
    cluster.nodes.iter().map(|node| argument(node, "--nodes-listen")).collect()
}

/// Accepts connections in the kernel and never answers, which is all that loopback can do to drop packets.
fn silence(address: &str) -> std::net::TcpListener {
    std::net::TcpListener::bind(address).unwrap()
}

/// One former address is silent, one belongs to another member, and one to another cluster with the same secret.
#[tokio::test]
async fn all_nodes_return_at_new_addresses_if_join_names_one_of_them() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    create(&namespace_on(&cluster.nodes[0]).await, 0).await;
    let former = addresses_of(&cluster);
    cluster.nodes.iter_mut().for_each(Node::kill);
    let _silent = silence(&former[0]);
    let mut stranger = Cluster::start(0, Options::default()).next_node();
    set(&mut stranger, "--nodes-listen", &former[2]);
    stranger.restart();
    let new = [former[1].clone(), address_to_keep(), address_to_keep()];
    for (node, address) in cluster.nodes.iter_mut().zip(&new) {
        set(node, "--nodes-listen", address);
        set(node, "--join", &format!("{},{}", former[0], new[2]));
        node.restart();
    }
    for node in &cluster.nodes {
        wait_for_addresses(node, &new).await;
        wait_for_session(node, 0).await;
    }
}

/// The second node has stayed, but its log is too old for it to lead, and no entry of `--join` answers.
#[tokio::test]
async fn two_nodes_that_have_moved_find_each_other_through_the_third() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.wait_for_voters(&[1, 2, 3]).await;
    let first = namespace_on(&cluster.nodes[0]).await;
    cluster.nodes[1].terminate().await;
    create(&first, 0).await;
    let former = addresses_of(&cluster);
    let _silent = [0, 2].map(|moved| {
        cluster.nodes[moved].kill();
        set(&mut cluster.nodes[moved], "--nodes-listen", &address_to_keep());
        silence(&former[moved])
    });
    cluster.nodes.iter_mut().for_each(Node::restart);
    for node in &cluster.nodes {
        wait_for_addresses(node, &addresses_of(&cluster)).await;
    }
    wait_for_session(&cluster.nodes[2], 0).await;
}
