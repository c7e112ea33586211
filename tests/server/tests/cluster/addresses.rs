//! Nodes that return at new addresses.

use std::time::Duration;

use kvkeep_client::Call;
use kvkeep_tests::cluster::{Cluster, argument};
use kvkeep_tests::{Node, Options, address_to_keep};
use kvkeep_waiting::eventually;
use tokio::net::{TcpListener, TcpStream};

use crate::durable::{check, create, namespace_on};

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
    check(&namespace_on(&cluster.nodes[1]).await, 0).await;
}
