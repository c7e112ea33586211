//! The server of a pod from its start to its end: it joins or begins the cluster, runs a [`SimNode`], and answers the probe.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvkeep_cluster::membership::readiness::{Comeback, Wait};
use kvkeep_cluster::membership::{MemberLog as _, is_removed, predecessors};
use kvkeep_core::MemberId;
use parking_lot::Mutex;

use super::clock::ServerClock;
use super::connections::Connections;
use super::pods::{Pod, Pods};
use super::witness::Witness;
use super::{clock, connections, joining, witness};
use crate::Bug;
use crate::admin::SimMembership;
use crate::network::Cluster;
use crate::node::{Host, SimNode, raft_node};
use crate::world::{ProcessId, World};

/// As in `kvstore/node/src/api/readiness.rs`.
const CHECK_EVERY: Duration = Duration::from_millis(200);
const RETIRE_EVERY: Duration = Duration::from_secs(2);

pub struct Server {
    pub process: ProcessId,
    pub cluster: Arc<Cluster>,
    pub pod: Pod,
    /// The random number of this start.
    pub start: u32,
    pub clock: ServerClock,
    pub witness: Witness,
    pub connections: Connections,
    /// When a member has last called it although its folder is empty.
    pub expected_at: Mutex<Option<Duration>>,
    pub is_stopping: AtomicBool,
    /// When the other ends of its connections notice that it has ended. `None`: it runs.
    pub missed_at: Mutex<Option<Duration>>,
    started: Duration,
    /// `None`: the wait after the start is over.
    wait: Mutex<Option<Wait>>,
}

impl Server {
    pub fn start(cluster: &Arc<Cluster>, pod: Pod) -> Arc<Self> {
        let world = &cluster.world;
        let pods = super::pods(cluster);
        let start = world.random(1 << 32) as u32;
        let server = Arc::new(Self {
            process: pods.new_process(),
            cluster: Arc::clone(cluster),
            start,
            clock: ServerClock::start(cluster, &pod),
            witness: Witness::new(start),
            connections: Connections::default(),
            expected_at: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            missed_at: Mutex::default(),
            started: world.now(),
            wait: Mutex::new(Some(Wait::Majority)),
            pod,
        });
        let Pod { name, address, .. } = &server.pod;
        world.log(|| format!("{name} starts at {address} as process {}, node {:?}", server.process, server.member()));
        pods.servers.lock().insert(server.process, Arc::clone(&server));
        server.spawn(Arc::clone(&server).run());
        server
    }

    pub fn world(&self) -> &Arc<World> {
        &self.cluster.world
    }

    pub fn pods(&self) -> &Pods {
        super::pods(&self.cluster)
    }

    /// Starts a task that ends with this process.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if self.runs() {
            self.world().spawn(Some(self.process), task);
        }
    }

    pub fn runs(&self) -> bool {
        self.missed_at.lock().is_none()
    }

    /// Its monotonic clock.
    pub fn now(&self) -> Duration {
        self.world().now() - self.started
    }

    pub fn member(&self) -> Option<MemberId> {
        self.pod.volume.folder.lock().member
    }

    /// `None`: it has not opened a raft log.
    pub fn node(&self) -> Option<Arc<SimNode>> {
        self.cluster.nodes.lock().get(&self.process).cloned()
    }

    /// `None`: it does not have the state of its cluster yet.
    pub fn membership(&self) -> Option<Arc<SimMembership>> {
        self.node()?.membership.clone().filter(|membership| membership.is_open())
    }

    /// Returns why the readiness probe fails.
    pub fn obstacle(&self) -> Option<String> {
        let Some(log) = self.membership() else { return Some("it is not open".into()) };
        if self.cluster.bug == Some(Bug::ReadyAtOnce) {
            return (!self.witness.starts().is_member()).then(|| "it is not admitted".into());
        }
        if self.witness.is_outdated() || is_removed(log.own(), &log.records()) {
            return Some("its folder is outdated, or it was removed".into());
        }
        self.wait.lock().map(|wait| format!("it waits for {wait:?}"))
    }

    async fn run(self: Arc<Self>) {
        let is_new = self.member().is_none();
        let (member, addresses) = match self.member() {
            Some(member) => (member, Vec::new()),
            None => joining::join(&self).await,
        };
        self.witness.identify(member, self.pod.volume.folder.lock().marks.clone());
        let disk = Arc::clone(&self.pod.volume.disk);
        self.pods().disks.lock().entry(member).or_insert_with(|| Arc::clone(&disk));
        let host = Host { process: self.process, member, disk, server: Some(Arc::clone(&self)) };
        let node = SimNode::start_on(&self.cluster, host);
        connections::start(&self, &addresses);
        self.spawn(witness::watch(Arc::clone(&self)));
        let log = loop {
            match self.membership() {
                Some(log) => break log,
                None => self.world().sleep(Duration::from_millis(20)).await,
            }
        };
        self.spawn(connections::follow_catalogue(Arc::clone(&self), Arc::clone(&log)));
        self.spawn(clock::watch(Arc::clone(&self), Arc::clone(&node)));
        self.spawn(clock::expire(Arc::clone(&self), Arc::clone(&node)));
        self.come_back(&log, &node, is_new).await;
    }

    async fn come_back(&self, log: &SimMembership, node: &SimNode, is_new: bool) {
        let mut comeback = Comeback::new(is_new);
        loop {
            let wait = comeback.check(log, node).await;
            if std::mem::replace(&mut *self.wait.lock(), wait) != wait {
                self.world().log(|| format!("process {} waits for {wait:?}", self.process));
            }
            if wait.is_none() {
                break;
            }
            self.world().sleep(CHECK_EVERY).await;
        }
        while !predecessors::retire(log, is_new).await.unwrap_or(false) {
            self.world().sleep(RETIRE_EVERY).await;
        }
    }

    /// Tells the other nodes that this one stops, and lets one of them lead.
    pub async fn stop(self: &Arc<Self>) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.connections.wake();
        self.witness.wake();
        if let Some(log) = self.membership() {
            let successor = log.members().0.into_iter().find(|other| other.answers && other.node != log.own());
            for group in log.groups.iter().filter(|group| group.handle.leads()) {
                successor.inspect(|successor| drop(group.handle.transfer_leader(raft_node(successor.node))));
                group.events.set();
            }
        }
        self.world().sleep(self.world().random_ms(50, 500)).await;
        self.kill(Duration::ZERO);
    }

    /// Ends the process. The other ends of its connections notice that after `silence`.
    pub fn kill(self: &Arc<Self>, silence: Duration) {
        self.world().log(|| format!("process {} of {} has ended", self.process, self.pod.name));
        *self.missed_at.lock() = Some(self.world().now() + silence);
        self.pods().servers.lock().remove(&self.process);
        self.cluster.cut_power(self.process);
        self.world().crash(self.process);
        connections::close_all(self, silence);
    }
}
