//! Finds members whose known addresses do not answer.
//!
//! A node that moves tells the others where it is, but two that have moved at the same time cannot tell each other. A node that
//! misses a member therefore introduces itself to the entries of `--join` and to a node that it reaches, and asks them where they
//! reach the others.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kvkeep_cluster::identity::AddressSource;
use kvkeep_core::MemberId;
use kvkeep_core::catalogue::MAX_MEMBERS;
use kvkeep_proto::v1;
use kvkeep_proto::v1::node_hello::{Meet, Purpose};

use super::identity::DIAL_TIMEOUT;
use super::{Cluster, RemoteNode};

/// First pause between two rounds. It doubles while a member is missing.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(4);

/// Asks for the addresses of missing members until this node stops.
pub(super) async fn find_members(cluster: Arc<Cluster>, mut seeds: Vec<String>) {
    seeds.retain(|seed| *seed != cluster.identity.address);
    let searching = async {
        let mut pause = FIRST_PAUSE;
        for round in 0..=usize::MAX {
            tokio::time::sleep(pause).await;
            let is_complete = {
                let nodes = cluster.nodes.read();
                !nodes.is_empty() && nodes.values().all(|node| !node.health.lock().is_cut_off())
            };
            // Any cluster would take a node that is beginning one for its own first node.
            let is_beginning = cluster.member() == MemberId::FIRST && cluster.identity.cluster_id() == 0;
            if is_complete || is_beginning {
                pause = FIRST_PAUSE;
                continue;
            }
            let reached = reached_nodes(&cluster);
            let peer = reached.get(round % reached.len().max(1)).map(|node| &node.address);
            join_all(seeds.iter().chain(peer).map(|name| meet_all(&cluster, name))).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
    };
    cluster.stop.run_until_cancelled(searching).await;
}

/// The nodes that answer, each with the address at which it does.
pub(super) fn reached_nodes(cluster: &Cluster) -> Vec<v1::NodeAddress> {
    let answers = |node: &&Arc<RemoteNode>| node.health.lock().answers(cluster.now());
    let entry = |node: &Arc<RemoteNode>| v1::NodeAddress { node: node.id.0, address: node.address() };
    cluster.nodes.read().values().filter(answers).map(entry).collect()
}

/// A name can stand for several nodes, of which the first may be this one or may be gone.
async fn meet_all(cluster: &Arc<Cluster>, name: &str) {
    let resolved = tokio::time::timeout(DIAL_TIMEOUT, tokio::net::lookup_host(name)).await;
    let resolved = resolved.into_iter().flatten().flatten().take(MAX_MEMBERS);
    let mut addresses: Vec<_> = resolved.map(|address| address.to_string()).collect();
    if addresses.len() == 1 {
        addresses.clear();
    }
    // A certificate may list only the name.
    addresses.push(name.to_owned());
    join_all(addresses.iter().map(|address| meet(cluster, address))).await;
}

async fn meet(cluster: &Arc<Cluster>, address: &str) {
    match cluster.identity.dial(address, MemberId(0), Purpose::Meet(Meet {}), DIAL_TIMEOUT).await {
        Ok((_, reply)) => {
            for node in reply.nodes.iter().take(MAX_MEMBERS) {
                cluster.learn_address(MemberId(node.node), &node.address, AddressSource::Peer);
            }
        }
        Err(error) => tracing::debug!(address, %error, "cannot ask for the addresses of the other nodes"),
    }
}
