//! The control connections between servers, as in `control.rs`, `accept.rs` and `rendezvous.rs` of `kvstore/node/src/cluster`. A server
//! dials addresses, at which any process may listen, or none.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{Either, join_all, select};
use kvkeep_cluster::identity::{AddressSource, PeerAddress, StartRefusal};
use kvkeep_cluster::membership::{MemberLog as _, is_removed};
use kvkeep_core::MemberId;
use kvkeep_core::catalogue::{CatalogueCommand, MemberRecord};
use kvkeep_core::clock::NodeClock;
use kvkeep_raft::{Message, RaftGroupId};
use parking_lot::Mutex;

use super::server::Server;
use super::witness::describe;
use crate::Bug;
use crate::admin::SimMembership;
use crate::consensus::Signal;
use crate::node::raft_node;

pub const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);
const COMPARE_EVERY: Duration = Duration::from_millis(500);
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);
const REFUSED_PAUSE: Duration = Duration::from_secs(5);
const FIRST_SEARCH_PAUSE: Duration = Duration::from_millis(500);
const MAX_SEARCH_PAUSE: Duration = Duration::from_secs(4);

/// Why a hello has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    Unavailable,
    Denied,
}

/// The other nodes that a server knows.
#[derive(Default)]
pub struct Connections(Mutex<BTreeMap<MemberId, Arc<Peer>>>);

struct Peer {
    address: Mutex<PeerAddress>,
    connection: Mutex<Option<Arc<Connection>>>,
    known_since: Duration,
    changed: Signal,
}

impl Peer {
    fn address(&self) -> String {
        self.address.lock().current().to_owned()
    }
}

/// Carries messages in one direction, and in order.
struct Connection {
    to: Arc<Server>,
    last_arrival: Mutex<Duration>,
    is_closed: AtomicBool,
    /// The version of the witness's reports that it has carried.
    reported: Mutex<Option<u64>>,
    has_carried_raft: AtomicBool,
}

impl Connections {
    fn peer(&self, node: MemberId) -> Option<Arc<Peer>> {
        self.0.lock().get(&node).cloned()
    }

    fn connection(&self, node: MemberId) -> Option<Arc<Connection>> {
        self.peer(node)?.connection.lock().clone()
    }

    /// The server that this one takes for a member.
    pub fn reached(&self, node: MemberId) -> Option<Arc<Server>> {
        self.connection(node).map(|connection| Arc::clone(&connection.to))
    }

    /// When this server has first heard of a member, on its monotonic clock.
    pub fn known_since(&self, node: MemberId) -> Option<Duration> {
        self.peer(node).map(|peer| peer.known_since)
    }

    /// Ends the pauses between heartbeats and between attempts to connect.
    pub fn wake(&self) {
        self.0.lock().values().for_each(|peer| peer.changed.set());
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }
}

impl Connection {
    fn post(self: &Arc<Self>, from: &Server, delay: Duration, receive: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let world = Arc::clone(from.world());
        let earliest = world.now() + delay + from.cluster.latency(from.process, self.to.process);
        let arrival = earliest.max(*self.last_arrival.lock() + Duration::from_micros(1));
        *self.last_arrival.lock() = arrival;
        let connection = Arc::clone(self);
        self.to.spawn(async move {
            world.sleep(arrival.saturating_sub(world.now())).await;
            if !connection.is_closed.load(Ordering::Relaxed) {
                receive(&connection);
            }
        });
    }

    /// The receiver ends the connection, or notices its end.
    fn close(&self, sender: MemberId, start: u32) {
        self.is_closed.store(true, Ordering::Relaxed);
        self.to.witness.starts().disconnected(sender, start);
        self.to.witness.wake();
    }

    fn hang_up(self: &Arc<Self>, from: &Server, silence: Duration) {
        let Some(own) = from.member() else { return };
        let start = from.start;
        self.post(from, silence, move |connection| connection.close(own, start));
    }

    fn has_ended(&self) -> bool {
        let now = self.to.world().now();
        self.is_closed.load(Ordering::Relaxed) || self.to.missed_at.lock().is_some_and(|at| at <= now)
    }

    fn send_heartbeat(self: &Arc<Self>, from: &Server) {
        let Some(node) = from.node() else { return };
        let own = node.member;
        let mut status = node.peers.status();
        status.stopping = from.is_stopping.load(Ordering::Relaxed);
        let clock = from.clock.decide(NodeClock::report);
        let process = describe(from);
        let address = from.pod.address.clone();
        let reports = {
            let starts = from.witness.starts();
            let (version, reports) = starts.reports();
            if self.reported.lock().replace(version) == Some(version) { Vec::new() } else { reports.to_vec() }
        };
        self.post(from, Duration::ZERO, move |connection| {
            let to = &connection.to;
            let is_news = !reports.is_empty() || to.witness.starts().follows(own, to.now()) != Some(process.start);
            let heard = to.witness.starts().heard(own, process, &reports, to.now());
            if heard.is_err() || to.witness.is_outdated() {
                return connection.close(own, process.start);
            }
            if is_news {
                to.witness.wake();
            }
            let Some(node) = to.node() else { return };
            if node.peers.observe(own, false).is_cut_off {
                learn(to, own, &address, AddressSource::Node);
            }
            node.peers.heard(own, status);
            to.clock.decide(|decisions, now, _| decisions.hear(own, clock, now));
        });
    }
}

/// Connects to these members, and begins to search for those that move.
pub fn start(server: &Arc<Server>, members: &[MemberRecord]) {
    for record in members.iter().filter(|record| !record.removed) {
        learn(server, record.id, &record.address, AddressSource::Catalogue);
    }
    if server.cluster.bug != Some(Bug::CatalogueAddress) {
        server.spawn(find_members(Arc::clone(server)));
    }
}

/// Ends the connections of a server that has ended. The receivers notice that after `silence`.
pub fn close_all(server: &Server, silence: Duration) {
    for peer in std::mem::take(&mut *server.connections.0.lock()).values() {
        peer.connection.lock().take().inspect(|connection| connection.hang_up(server, silence));
    }
}

pub fn send_raft(server: &Server, group: RaftGroupId, message: Message) {
    let connection = server.connections.connection(MemberId(message.to));
    let Some((connection, own)) = connection.zip(server.member()) else { return };
    if !server.witness.starts().is_member() {
        return;
    }
    if !connection.has_carried_raft.swap(true, Ordering::Relaxed) {
        connection.send_heartbeat(server);
    }
    let start = server.start;
    connection.post(server, Duration::ZERO, move |connection| {
        let counts = connection.to.witness.starts().lets_through(own, start);
        connection.to.node().filter(|_| counts).inspect(|node| node.group(group).receive(message));
    });
}

/// The entries of `--join` other than the server itself.
pub fn other_seeds(server: &Server) -> Vec<String> {
    let mut seeds = server.pods().join_list();
    seeds.retain(|seed| *seed != server.pod.address);
    seeds
}

/// Opens a TCP connection. The address of a deleted pod mostly drops packets.
pub async fn reach(server: &Server, address: &str) -> Option<Arc<Server>> {
    let world = server.world();
    let Some(other) = server.pods().listening_at(address) else {
        world.sleep(if world.chance(90) { DIAL_TIMEOUT } else { FIRST_PAUSE }).await;
        return None;
    };
    world.sleep(server.cluster.latency(server.process, other.process)).await;
    Some(other).filter(|other| other.runs())
}

/// Exchanges hellos with the member `to`, or with whichever one listens at the address.
async fn dial(server: &Server, address: &str, to: Option<MemberId>) -> Result<Arc<Server>, Failure> {
    let own = server.member().filter(|_| !server.witness.is_outdated()).ok_or(Failure::Unavailable)?;
    let other = reach(server, address).await.ok_or(Failure::Unavailable)?;
    let Some(its) = other.node().map(|node| node.member) else {
        if to.is_some() {
            *other.expected_at.lock() = Some(other.now());
        }
        return Err(Failure::Unavailable);
    };
    if to.is_some_and(|to| to != its) || server.cluster.is_refused(server.process, other.process) {
        return Err(Failure::Denied);
    }
    if its == own {
        return Err(Failure::Unavailable);
    }
    let known = to.map(|to| server.witness.starts().newest(to));
    known.inspect(|known| other.witness.starts().told(*known));
    if other.witness.is_outdated() {
        return Err(Failure::Denied);
    }
    let verdict = other.witness.starts().judge(own, describe(server), other.now());
    if let Err(StartRefusal::Outdated(newest)) = verdict {
        server.witness.starts().told(newest);
    }
    verdict.map_err(|_| Failure::Unavailable)?;
    learn(&other, own, &server.pod.address, AddressSource::Node);
    if other.connections.connection(own).is_none() {
        other.connections.wake();
    }
    let process = describe(&other);
    server.world().sleep(server.cluster.latency(other.process, server.process)).await;
    let verdict = server.witness.starts().judge(its, process, server.now());
    verdict.map(|()| other).map_err(|_| Failure::Unavailable)
}

/// Notes the address of a member, and connects to it if it is new.
fn learn(server: &Arc<Server>, node: MemberId, address: &str, source: AddressSource) {
    if server.member() == Some(node) {
        return;
    }
    let Some(peer) = server.connections.peer(node) else {
        let peer = Arc::new(Peer {
            address: Mutex::new(PeerAddress::new(address, source)),
            connection: Mutex::default(),
            known_since: server.now(),
            changed: Signal::default(),
        });
        server.connections.0.lock().insert(node, Arc::clone(&peer));
        return server.spawn(keep_connected(Arc::clone(server), node, peer));
    };
    if server.cluster.bug == Some(Bug::CatalogueAddress) {
        *peer.address.lock() = PeerAddress::new(address, source);
    } else if peer.address.lock().learn(address, source) {
        peer.changed.set();
    }
}

async fn keep_connected(server: Arc<Server>, node: MemberId, peer: Arc<Peer>) {
    let Some(own) = server.node() else { return };
    let is_known = || server.connections.peer(node).is_some_and(|known| Arc::ptr_eq(&known, &peer));
    let mut pause = FIRST_PAUSE;
    while is_known() {
        let address = peer.address();
        let has_moved = || peer.address() != address && server.cluster.bug != Some(Bug::CatalogueAddress);
        let moving = async {
            while !has_moved() {
                peer.changed.wait().await;
            }
        };
        let Either::Left((dialed, _)) = select(pin!(dial(&server, &address, Some(node))), pin!(moving)).await else {
            continue;
        };
        own.peers.set_cut_off(node, dialed.is_err());
        server.witness.starts().dialed(node, dialed.is_ok());
        let has_other_address = peer.address.lock().dialed(&address, dialed.is_ok());
        match dialed {
            Ok(to) => {
                server
                    .world()
                    .log(|| format!("process {} reaches node {node} as process {}", server.process, to.process));
                pause = FIRST_PAUSE;
                send_heartbeats(&server, node, &peer, to, || is_known() && !has_moved()).await;
            }
            Err(Failure::Denied) if !has_other_address => pause = REFUSED_PAUSE,
            Err(_) => {}
        }
        for group in own.membership.iter().flat_map(|membership| &membership.groups) {
            group.handle.report_unreachable(raft_node(node));
        }
        server.world().timeout(pause, peer.changed.wait()).await;
        pause = (pause * 2).min(MAX_PAUSE);
    }
}

/// Uses a new connection until it ends, or is not wanted any more.
async fn send_heartbeats(server: &Server, node: MemberId, peer: &Peer, to: Arc<Server>, is_wanted: impl Fn() -> bool) {
    let start = to.start;
    let connection = Arc::new(Connection {
        to,
        last_arrival: Mutex::default(),
        is_closed: AtomicBool::new(false),
        reported: Mutex::default(),
        has_carried_raft: AtomicBool::new(false),
    });
    *peer.connection.lock() = Some(Arc::clone(&connection));
    let is_replaced = || server.witness.starts().follows(node, server.now()).is_some_and(|followed| followed != start);
    while is_wanted() && !connection.has_ended() && !is_replaced() && !server.witness.is_outdated() {
        connection.send_heartbeat(server);
        server.world().timeout(HEARTBEAT_EVERY, peer.changed.wait()).await;
    }
    *peer.connection.lock() = None;
    connection.hang_up(server, Duration::ZERO);
}

/// Asks the entries of `--join` and one reached node for the addresses of the others, while a member is missing.
async fn find_members(server: Arc<Server>) {
    let mut pause = FIRST_SEARCH_PAUSE;
    for round in 0..=usize::MAX {
        server.world().sleep(pause).await;
        let reached = reached_nodes(&server);
        if !reached.is_empty() && reached.len() == server.connections.0.lock().len() {
            pause = FIRST_SEARCH_PAUSE;
            continue;
        }
        let mut addresses = other_seeds(&server);
        addresses.extend(reached.get(round % reached.len().max(1)).map(|(_, address)| address.clone()));
        join_all(addresses.iter().map(|address| meet(&server, address))).await;
        pause = (pause * 2).min(MAX_SEARCH_PAUSE);
    }
}

async fn meet(server: &Arc<Server>, address: &str) {
    let Ok(other) = dial(server, address, None).await else { return };
    for (node, address) in reached_nodes(&other) {
        learn(server, node, &address, AddressSource::Peer);
    }
}

fn reached_nodes(server: &Server) -> Vec<(MemberId, String)> {
    let Some(own) = server.node() else { return Vec::new() };
    let peers = server.connections.0.lock();
    let answering = peers.iter().filter(|(node, _)| own.peers.observe(**node, false).answers);
    answering.map(|(node, peer)| (*node, peer.address())).collect()
}

/// Keeps the connections as in the catalogue, and stores the address of this server there.
pub async fn follow_catalogue(server: Arc<Server>, log: Arc<SimMembership>) {
    loop {
        let records = log.records();
        for record in &records {
            if log.has_left(record.id) {
                server.connections.0.lock().remove(&record.id);
            } else {
                learn(&server, record.id, &record.address, AddressSource::Catalogue);
            }
        }
        server.witness.starts().retain(|node| server.connections.peer(node).is_some() || !is_removed(node, &records));
        let address = server.pod.address.clone();
        if let Some(own) = records.into_iter().find(|own| own.id == log.own() && !own.removed && own.address != address)
        {
            // The next round repeats it.
            let _ = log.change(CatalogueCommand::UpdateMember { member: own.id, name: own.name, address }).await;
        }
        server.world().sleep(COMPARE_EVERY).await;
    }
}
