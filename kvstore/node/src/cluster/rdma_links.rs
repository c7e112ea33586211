//! Maintains the RDMA connections to the other nodes.
//!
//! Each network card of this node is connected with the card at the same index of every other node, and again after a
//! failure. This happens in the background, so that no get waits for a network that does not work.

use std::collections::HashMap;
use std::iter;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use kvkeep_cluster::Patience;
use kvkeep_core::{MemberId, TenantId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_rdma::{Card, PairEndpoint, QueuePair, RemoteAddress};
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
    /// `rdma.queue_pairs`.
    queue_pairs: usize,
    cluster: Arc<Cluster>,
    blocks: Arc<BlockStore>,
}

/// The links through which parts of a node can be read now.
pub(super) fn usable_links(node: &RemoteNode) -> Vec<Arc<RdmaLink>> {
    let is_usable = |link: &&Arc<RdmaLink>| !link.has_failed() && !has_restarted(node, link.start);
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

fn new_pairs(card: &Card, count: usize) -> kvkeep_rdma::Result<Vec<QueuePair>> {
    (0..count).map(|_| card.queue_pair()).collect()
}

/// Connects each queue pair with the peer at the same position, and drops those without one.
fn connect_pairs(pairs: Vec<QueuePair>, peers: &[PairEndpoint]) -> kvkeep_rdma::Result<Vec<QueuePair>> {
    pairs.into_iter().zip(peers).map(|(pair, peer)| pair.connect(peer).map(|()| pair)).collect()
}

/// The fields `endpoint` and `more_endpoints`. Release 0.5 knows only the first, and therefore connects one queue pair.
fn encode_endpoints(pairs: &[QueuePair]) -> (Bytes, Vec<Bytes>) {
    let mut endpoints = pairs.iter().map(|pair| pair.endpoint().to_bytes().into());
    (endpoints.next().unwrap_or_default(), endpoints.collect())
}

impl ClusterLinks {
    pub(super) fn new(config: &RdmaSection, cluster: &Arc<Cluster>, blocks: &Arc<BlockStore>) -> Arc<Self> {
        let cards = LocalCards::new(config, cluster.silence_timeout);
        expose_files(blocks, cards.clone());
        let queue_pairs = config.queue_pairs as usize;
        Arc::new(Self { cards, queue_pairs, cluster: Arc::clone(cluster), blocks: Arc::clone(blocks) })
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
                node.links.serving.lock().retain(|_, pairs| !pairs.iter().any(QueuePair::is_reset));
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
                    while !link.has_failed() && !has_restarted(node, link.start) {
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

    /// Reads as many of another node's endpoints as this one has queue pairs in a link, and at least one.
    fn decode_endpoints(&self, first: &Bytes, more: &[Bytes]) -> Result<Vec<PairEndpoint>, v1::Problem> {
        let accepted = iter::once(first).chain(more).take(self.queue_pairs);
        accepted.map(|bytes| PairEndpoint::from_bytes(bytes).map_err(problem_of)).collect()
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
        let count = self.queue_pairs;
        let pairs = on_card(move || new_pairs(&creator, count)).await?;
        let (endpoint, more_endpoints) = encode_endpoints(&pairs);
        let source = self.cluster.member().0;
        let request = v1::ConnectRdmaRequest { source, index, endpoint, is_check, more_endpoints };
        let calling = node.call(&self.cluster, TenantId(0), Message::ConnectRdma(request), Patience::Full);
        let Ok(Ok(Message::ConnectRdmaReply(reply))) = tokio::time::timeout(CALL_TIMEOUT, calling).await else {
            return Err(no_answer(node.id));
        };
        if !reply.problem.is_empty() {
            return Err(problem(format!("on node {}, {}", node.id, reply.problem), &reply.next_step));
        }
        let peers = self.decode_endpoints(&reply.endpoint, &reply.more_endpoints)?;
        let mtu = pairs[0].endpoint().port.mtu.min(peers[0].port.mtu);
        let pairs = on_card(move || connect_pairs(pairs, &peers)).await?;
        // Each queue pair can take another path through the network.
        let from = RemoteAddress { key: reply.probe_key, address: reply.probe_address };
        try_join_all(pairs.iter().map(|pair| probe(&card, pair, from, mtu))).await?;
        Ok((RdmaLink::new(&self.cards, index, reply.start, card, pairs), mtu))
    }

    /// Connects the other end of another node's link.
    pub(crate) async fn accept(&self, request: v1::ConnectRdmaRequest) -> v1::ConnectRdmaReply {
        let accepting = async {
            let unknown = || problem(format!("node {} is not known yet", request.source), "check again in a moment");
            let node = self.cluster.node(MemberId(request.source)).ok_or_else(unknown)?;
            let (card, probe) = self.cards.ready(request.index)?;
            let peers = self.decode_endpoints(&request.endpoint, &request.more_endpoints)?;
            let pairs = on_card(move || connect_pairs(new_pairs(&card, peers.len())?, &peers)).await?;
            let (endpoint, more_endpoints) = encode_endpoints(&pairs);
            node.links.serving.lock().insert((request.index, request.is_check), pairs);
            Ok(v1::ConnectRdmaReply {
                endpoint,
                more_endpoints,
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
            rdma_library: kvkeep_rdma::device::library().unwrap_or_default().to_owned(),
        }
    }
}
