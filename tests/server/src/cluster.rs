//! Several `kvkeepd` processes that form a cluster on this host.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use kvkeep_client::Call;
use kvkeep_proto::v1::NodeInfo;
use kvkeep_waiting::eventually;

use crate::node::{Node, Options, address_to_keep};

/// The nodes of a cluster, and their common secret.
pub struct Cluster {
    /// The nodes, in the order in which they joined.
    pub nodes: Vec<Node>,
    options: Options,
}

impl Cluster {
    /// Starts a cluster with this many nodes.
    ///
    /// # Panics
    /// If a node does not start.
    pub fn start(nodes: usize, mut options: Options) -> Self {
        // On a busy machine, a healthy node can be silent for longer than the default allows.
        if !options.cluster.contains("silence_timeout_ms") {
            options.cluster.insert_str(0, "silence_timeout_ms = 2000\n");
        }
        let mut cluster = Self { nodes: Vec::new(), options };
        (0..nodes).for_each(|_| cluster.add());
        cluster
    }

    /// Starts one more node, which joins the cluster.
    ///
    /// # Panics
    /// If it does not start.
    pub fn add(&mut self) {
        let mut node = self.next_node();
        node.restart();
        self.nodes.push(node);
    }

    /// Creates a node that will join the cluster when it is started.
    ///
    /// # Panics
    /// If its secret cannot be written.
    pub fn next_node(&self) -> Node {
        let seed = self.nodes.first().map(|node| argument(node, "--nodes-listen"));
        let mut node = Node::new(Options { listen: address_to_keep(), ..self.options.clone() });
        let secret = node.beside("secret");
        write_secret(&secret);
        let name = format!("node-{}", self.nodes.len() + 1);
        let (secret, listen) = (secret.display().to_string(), address_to_keep());
        let own = ["--nodes-listen", &listen, "--node-secret", &secret, "--node-name", &name].map(str::to_owned);
        let join = seed.map(|seed| ["--join".to_owned(), seed]);
        node.options_mut().arguments.extend(own.into_iter().chain(join.into_iter().flatten()));
        node
    }

    /// Lets a stopped node return at its next start to the cluster of another one, which was recovered without it.
    ///
    /// # Panics
    /// If one of them does not exist.
    pub fn rejoin(&mut self, node: usize, to: usize) {
        let seed = argument(&self.nodes[to], "--nodes-listen");
        let arguments = &mut self.nodes[node].options_mut().arguments;
        if let Some(join) = arguments.iter().position(|argument| argument.ends_with("join")) {
            arguments.drain(join..join + 2);
        }
        arguments.extend(["--rejoin".to_owned(), seed]);
    }

    /// Waits until these nodes vote in the raft group of the sessions, and no others, and until those that run have heard from each
    /// other. A node can get its vote before its first heartbeat has arrived, and gets no copies until then.
    ///
    /// # Panics
    /// If this takes too long.
    pub async fn wait_for_voters(&self, voters: &[u64]) {
        let began = Instant::now();
        let members = wait_for_members(&self.nodes[0], |members| {
            members.iter().filter(|member| member.votes).map(|member| member.node).eq(voters.iter().copied())
        })
        .await;
        self.wait_for_heartbeats(members.iter().filter(|member| member.votes), began).await;
    }

    /// Waits until the first node counts this many nodes as serving, and until they know each other's free space.
    ///
    /// # Panics
    /// If this takes too long.
    pub async fn wait_until_serving(&self, nodes: usize) {
        let is_serving = |member: &&NodeInfo| member.state == "serving";
        let members =
            wait_for_members(&self.nodes[0], |members| members.iter().filter(is_serving).count() == nodes).await;
        // A node sends heartbeats while it still opens its tiers, and these report no free space. One of them can be on its way.
        for _ in 0..2 {
            self.wait_for_heartbeats(members.iter().filter(is_serving), Instant::now()).await;
        }
    }

    /// Waits until each of these members that runs has received a heartbeat from all the others after `since`.
    async fn wait_for_heartbeats(&self, members: impl Iterator<Item = &NodeInfo>, since: Instant) {
        let running = |member: &NodeInfo| {
            let is_member = |node: &&Node| node.is_running() && argument(node, "--nodes-listen") == member.address;
            Some((member.node, self.nodes.iter().find(is_member)?))
        };
        let running: Vec<_> = members.filter_map(running).collect();
        let is_heard = |member: &NodeInfo| {
            member.state != "unreachable" && Duration::from_millis(member.silent_ms) < since.elapsed()
        };
        let has_heard_all = |seen: &[NodeInfo]| {
            running.iter().all(|(number, _)| seen.iter().any(|member| member.node == *number && is_heard(member)))
        };
        for (_, node) in &running {
            wait_for_members(node, has_heard_all).await;
        }
    }
}

/// Returns the members of the cluster, as `node` sees them, when they meet a condition.
async fn wait_for_members(node: &Node, condition: impl Fn(&[NodeInfo]) -> bool) -> Vec<NodeInfo> {
    let client = node.client().await;
    eventually("the node sees the expected members", async || {
        let members = client.admin().nodes(&Call::default()).await.expect("the nodes can be listed");
        if condition(&members) { Ok(members) } else { Err(members) }
    })
    .await
}

fn write_secret(path: &PathBuf) {
    fs::write(path, "the secret of this test cluster").expect("the secret can be written");
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).expect("the mode of the secret can be set");
}

/// The value of an argument of a node.
///
/// # Panics
/// If the node does not have it.
pub fn argument(node: &Node, name: &str) -> String {
    let arguments = &node.options().arguments;
    let at = arguments.iter().position(|argument| argument == name).expect("each node has the argument");
    arguments[at + 1].clone()
}
