//! Maintains the RDMA connections to the other nodes.
//!
//! Each network card of this node is connected with the card at the same index of every other node, and again after a
//! failure. This happens in the background, so that no get waits for a network that does not work.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kvkeep_cluster::Patience;
use kvkeep_core::{MemberId, TenantId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_rdma::{PairEndpoint, RemoteAddress};
use kvkeep_store::BlockStore;
use kvkeep_store::loans::expose_files;
use tokio::task::JoinHandle;

use super::{Cluster, RemoteNode};
use crate::config::RdmaSection;
use crate::rdma::{LocalCards, RdmaLink, probe, problem_of};
use crate::tasks::{spawn, spawn_walk};

/// Time until a node that has joined, returned or restarted is noticed.
const NODE_POLL: Duration = Duration::from_millis(250);
/// The pause after the second failure in a row. Each further one doubles it.
const MIN_PAUSE: Duration = Duration::from_millis(100);
/// The longest pause, and the time between two attempts to open a card or register a file.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// Longest time in which another node answers a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The RDMA links of this node.
pub(crate) struct ClusterLinks {
    pub(crate) cards: Arc<LocalCards>,
    cluster: Arc<Cluster>,
    blocks: Arc<BlockStore>,
}

/// The links through which parts of a node can be read now.
pub(super) fn usable_links(node: &RemoteNode) -> Vec<Arc<RdmaLink>> {
    let is_usable = |link: &&Arc<RdmaLink>| !link.failure.initialized() && !has_restarted(node, link.start);
    node.links.reading.lock().values().flatten().filter(is_usable).cloned().collect()
}

fn has_restarted(node: &RemoteNode, start: u32) -> bool {
    node.starts.lock().last().is_some_and(|latest| *latest != start)
}

fn problem(problem: String, next_step: &str) -> v1::Problem {
    v1::Problem { problem, next_step: next_step.into() }
}

fn no_answer(node: MemberId) -> v1::Problem {
    problem(format!("node {node} does not answer"), "check its state with `kvkeep node list`")
}

/// Runs a step that waits for a driver.
async fn on_card<T: Send + 'static>(
    step: impl FnOnce() -> kvkeep_rdma::Result<T> + Send + 'static,
) -> Result<T, v1::Problem> {
    let interrupted = |_| problem("a call to the card was interrupted".into(), "try again");
    tokio::task::spawn_blocking(step).await.map_err(interrupted)?.map_err(problem_of)
}

impl ClusterLinks {
    pub(super) fn new(config: &RdmaSection, cluster: &Arc<Cluster>, blocks: &Arc<BlockStore>) -> Arc<Self> {
        let cards = LocalCards::new(config);
        expose_files(blocks, cards.clone());
        Arc::new(Self { cards, cluster: Arc::clone(cluster), blocks: Arc::clone(blocks) })
    }

    /// Keeps the cards and links working until the node stops.
    pub(super) async fn maintain(self: Arc<Self>) {
        if self.cards.count() == 0 {
            return;
        }
        let working = async {
            spawn_walk(&self.cards, LocalCards::prepare).await;
            tokio::join!(self.retry_cards(), self.follow_nodes());
        };
        self.blocks.stopping().run_until_cancelled(working).await;
    }

    async fn retry_cards(&self) {
        loop {
            tokio::time::sleep(MAX_PAUSE).await;
            spawn_walk(&self.cards, LocalCards::prepare).await;
        }
    }

    async fn follow_nodes(self: &Arc<Self>) {
        let mut tasks = HashMap::<MemberId, JoinHandle<()>>::new();
        loop {
            tasks.retain(|_, task| !task.is_finished());
            for node in self.cluster.nodes.read().values() {
                tasks.entry(node.id).or_insert_with(|| spawn(Arc::clone(self).keep_links(Arc::clone(node))));
            }
            tokio::time::sleep(NODE_POLL).await;
        }
    }

    async fn keep_links(self: Arc<Self>, node: Arc<RemoteNode>) {
        tokio::select! {
            _ = join_all((0..self.cards.count()).map(|index| self.keep_link(&node, index))) => {}
            () = node.forgotten.cancelled() => {}
            () = self.cluster.closed.cancelled() => {}
        }
        node.links.reading.lock().clear();
        // A node that was removed must not be able to read any more.
        node.links.serving.lock().clear();
    }

    async fn keep_link(&self, node: &RemoteNode, index: u32) {
        let mut pause = Duration::ZERO;
        loop {
            let failure = match self.next_link(node, index).await {
                Ok(Some(link)) => {
                    tracing::info!(node = %node.id, index, "a pair of cards is ready for RDMA");
                    node.links.reading.lock().insert(index, Ok(Arc::clone(&link)));
                    while !link.failure.initialized() && !has_restarted(node, link.start) {
                        let _ = tokio::time::timeout(NODE_POLL, link.failure.wait()).await;
                    }
                    if link.has_delivered() {
                        pause = Duration::ZERO;
                    }
                    link.failure.get().cloned()
                }
                Ok(None) => None,
                Err(failure) => Some(failure),
            };
            let Some(failure) = failure else {
                node.links.reading.lock().remove(&index);
                pause = Duration::ZERO;
                tokio::time::sleep(NODE_POLL).await;
                continue;
            };
            let before = node.links.reading.lock().insert(index, Err(failure.clone())).and_then(Result::err);
            if before.as_ref() != Some(&failure) {
                let v1::Problem { problem, next_step } = failure;
                tracing::warn!(node = %node.id, index, problem, next_step, "a pair of cards cannot use RDMA");
            }
            tokio::time::sleep(pause).await;
            pause = (2 * pause).clamp(MIN_PAUSE, MAX_PAUSE);
        }
    }

    /// `None`: the other node is down, or has fewer cards.
    async fn next_link(&self, node: &RemoteNode, index: u32) -> Result<Option<Arc<RdmaLink>>, v1::Problem> {
        if !self.cluster.answers(node.id) {
            return Ok(None);
        }
        match self.devices_of(node).await? {
            Some(devices) if (index as usize) < devices.len() => Ok(Some(self.connect(node, index, false).await?.0)),
            _ => Ok(None),
        }
    }

    /// The cards of another node, or `None` if it does not answer. Its status tells them, because an older release would close the
    /// connection at an unknown message.
    async fn devices_of(&self, node: &RemoteNode) -> Result<Option<Vec<String>>, v1::Problem> {
        let mut known = node.links.devices.lock().await;
        let Some(start) = node.starts.lock().last().copied() else { return Ok(None) };
        if known.as_ref().is_none_or(|(asked, _)| *asked != start) {
            let Some(status) = self.cluster.brief_status_of(node.id, CALL_TIMEOUT).await else { return Ok(None) };
            let names = status.transports.map(|all| all.devices.into_iter().map(|device| device.name).collect());
            *known = Some((start, names));
        }
        match known.as_ref().and_then(|(_, names)| names.clone()) {
            None => Err(problem(format!("node {} runs a release without RDMA", node.id), "upgrade it")),
            Some(names) if names.is_empty() => {
                Err(problem(format!("RDMA is off on node {}", node.id), "set rdma.devices there, and restart it"))
            }
            names => Ok(names),
        }
    }

    /// Connects and tests a new link. Also returns its MTU.
    async fn connect(
        &self,
        node: &RemoteNode,
        index: u32,
        is_check: bool,
    ) -> Result<(Arc<RdmaLink>, u32), v1::Problem> {
        let (card, _) = self.cards.ready(index)?;
        let creator = card.clone();
        let pair = on_card(move || creator.queue_pair()).await?;
        let endpoint = pair.endpoint().to_bytes().into();
        let request = v1::ConnectRdmaRequest { source: self.cluster.member().0, index, endpoint, is_check };
        let calling = node.call(&self.cluster, TenantId(0), Message::ConnectRdma(request), Patience::Full);
        let Ok(Ok(Message::ConnectRdmaReply(reply))) = tokio::time::timeout(CALL_TIMEOUT, calling).await else {
            return Err(no_answer(node.id));
        };
        if !reply.problem.is_empty() {
            return Err(problem(format!("on node {}, {}", node.id, reply.problem), &reply.next_step));
        }
        let peer = PairEndpoint::from_bytes(&reply.endpoint).map_err(problem_of)?;
        let mtu = pair.endpoint().port.mtu.min(peer.port.mtu);
        let pair = on_card(move || pair.connect(&peer).map(|()| pair)).await?;
        probe(&card, &pair, RemoteAddress { key: reply.probe_key, address: reply.probe_address }, mtu).await?;
        Ok((RdmaLink::new(&self.cards, index, reply.start, pair), mtu))
    }

    /// Connects the other end of another node's link.
    pub(crate) async fn accept(&self, request: v1::ConnectRdmaRequest) -> v1::ConnectRdmaReply {
        let accepting = async {
            let unknown = || problem(format!("node {} is not known yet", request.source), "check again in a moment");
            let node = self.cluster.node(MemberId(request.source)).ok_or_else(unknown)?;
            let (card, probe) = self.cards.ready(request.index)?;
            let peer = PairEndpoint::from_bytes(&request.endpoint).map_err(problem_of)?;
            let pair = on_card(move || card.queue_pair().and_then(|pair| pair.connect(&peer).map(|()| pair))).await?;
            let endpoint = pair.endpoint().to_bytes().into();
            node.links.serving.lock().insert((request.index, request.is_check), pair);
            Ok(v1::ConnectRdmaReply {
                endpoint,
                start: self.cluster.identity.start,
                probe_address: probe.address,
                probe_key: probe.key,
                ..Default::default()
            })
        };
        let refusal =
            |v1::Problem { problem, next_step }| v1::ConnectRdmaReply { problem, next_step, ..Default::default() };
        accepting.await.unwrap_or_else(refusal)
    }

    /// Tests each pair of cards with another node, without disturbing the links that carry parts.
    pub(crate) async fn check(&self, member: MemberId) -> v1::CheckRdmaReply {
        let checking = async {
            if self.cards.count() == 0 {
                return Err(problem("RDMA is off on this node".into(), "set rdma.devices, and restart it"));
            }
            let unknown = || problem(format!("no other node has the number {member}"), "see `kvkeep node list`");
            let node = &self.cluster.node(member).ok_or_else(unknown)?;
            let _turn = node.links.checking.lock().await;
            let theirs = self.devices_of(node).await?.ok_or_else(|| no_answer(member))?;
            let pairs = (0..).zip(self.cards.describe()).zip(theirs).map(|((index, own), peer_device)| async move {
                let tested = self.connect(node, index, true).await;
                let mtu = tested.as_ref().map_or(0, |(_, mtu)| *mtu);
                v1::RdmaPair { device: own.name, peer_device, mtu, problem: tested.err() }
            });
            Ok(join_all(pairs).await)
        };
        match checking.await {
            Ok(pairs) => v1::CheckRdmaReply { pairs, problem: None },
            Err(problem) => v1::CheckRdmaReply { pairs: Vec::new(), problem: Some(problem) },
        }
    }

    /// Which transport has carried the bytes, and why a node is read over TCP.
    pub(crate) fn transports(&self) -> v1::NodeTransports {
        let nodes = Vec::from_iter(self.cluster.nodes.read().values().filter(|_| self.cards.count() > 0).cloned());
        let describe = |node: &Arc<RemoteNode>| {
            let mut peer = v1::PeerTransport { node: node.id.0, ..Default::default() };
            if self.cluster.answers(node.id) {
                peer.rdma_pairs = usable_links(node).len() as u32;
                peer.problem = node.links.reading.lock().values().find_map(|link| link.as_ref().err().cloned());
            }
            peer
        };
        let counters = &self.blocks.counters;
        v1::NodeTransports {
            rdma_bytes: counters.peer_rdma_bytes.get(),
            tcp_bytes: counters.peer_tcp_bytes.get(),
            repeated_parts: counters.rdma_repeated_parts.get(),
            devices: self.cards.describe(),
            peers: nodes.iter().map(describe).collect(),
        }
    }
}
