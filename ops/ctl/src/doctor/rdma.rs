//! The checks of RDMA. The server runs them, because only it has the right cards, limits and network namespace.
//!
//! A failure is only a warning: TCP takes over, and scripts must not hold back an engine because of it.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kvkeep_client::proto;

use crate::checks::{Check, Severity};
use crate::server::Server;

const CARD: &str = "RDMA card";
const PAIR: &str = "RDMA pair";
/// Number of nodes that are tested at the same time.
const PARALLEL_NODES: usize = 16;
/// Time that the tests with one node can add to a call.
const TEST_TIME: Duration = Duration::from_secs(20);

/// Checks the server's cards, and lets it read from every other node over each pair.
pub async fn check(server: &Server, transports: &proto::NodeTransports) -> Vec<Check> {
    let proto::NodeTransports { devices, rdma_library, .. } = transports;
    if devices.is_empty() {
        return vec![Check::new("RDMA", Severity::Ok, "off: this node reads from the others over TCP", "")];
    }
    let library = (!rdma_library.is_empty()).then(|| Check::new("RDMA library", Severity::Ok, rdma_library, ""));
    let mut checks = Vec::from_iter(library.into_iter().chain(devices.iter().map(judge_card)));
    if devices.iter().all(|device| device.problem.is_some()) {
        return checks;
    }
    match server.client.admin().nodes(&server.call).await {
        Ok(nodes) => {
            let others = nodes.iter().filter(|node| !node.is_this && node.state != "removed");
            let testing = stream::iter(others).map(|node| check_node(server, node)).buffered(PARALLEL_NODES);
            checks.extend(testing.concat().await);
        }
        Err(e) => checks.push(untested("the other nodes", &e.to_string())),
    }
    checks
}

async fn check_node(server: &Server, node: &proto::NodeInfo) -> Vec<Check> {
    let subject = format!("node {} ({})", node.node, node.name);
    let call = server.call.clone().within(TEST_TIME + server.client.config().deadline);
    match server.client.admin().check_rdma(node.node, &call).await {
        Ok(reply) => judge_pairs(&subject, &reply),
        Err(e) => vec![untested(&subject, &e.to_string())],
    }
}

fn judge_card(device: &proto::RdmaDevice) -> Check {
    match &device.problem {
        Some(problem) => warning(CARD, &device.name, problem),
        None => Check::new(CARD, Severity::Ok, format!("{}: {}", device.name, device.description), ""),
    }
}

/// The working pairs of a node share one line, so that failures stand out in a large cluster.
fn judge_pairs(node: &str, reply: &proto::CheckRdmaReply) -> Vec<Check> {
    let mut checks = Vec::from_iter(reply.problem.iter().map(|problem| warning(PAIR, node, problem)));
    let mut working = Vec::new();
    for pair in &reply.pairs {
        let cards = match pair.peer_device.as_str() {
            "" => pair.device.clone(),
            peer => format!("{} from {peer}", pair.device),
        };
        match &pair.problem {
            Some(problem) => checks.push(warning(PAIR, &format!("{node}: {cards}"), problem)),
            None => working.push(format!("{cards} (MTU {})", pair.mtu)),
        }
    }
    if !working.is_empty() {
        checks.insert(0, Check::new(PAIR, Severity::Ok, format!("{node}: {}", working.join(", ")), ""));
    }
    checks
}

fn warning(name: &'static str, subject: &str, problem: &proto::Problem) -> Check {
    Check::new(name, Severity::Warn, format!("{subject}: {}", problem.problem), &problem.next_step)
}

fn untested(subject: &str, why: &str) -> Check {
    Check::new(PAIR, Severity::Warn, format!("cannot test {subject}: {why}"), "run `kvkeep cluster status`")
}
