//! The network between the nodes, and the nodes that run.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::Location;
use kvkeep_core::MemberId;
use kvkeep_core::session::SessionTable;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::Bug;
use crate::admin::Roster;
use crate::disk::Disk;
use crate::kubernetes::Pods;
use crate::node::SimNode;
use crate::ports::{SimArchive, Texts};
use crate::promises::Promises;
use crate::world::{ProcessId, World};

/// How the messages between nodes travel.
#[derive(Clone, Debug)]
pub struct Links {
    /// Links that lose everything, as sender and receiver.
    pub cut: BTreeSet<(MemberId, MemberId)>,
    /// Messages that are lost on the other links.
    pub loss_percent: u64,
    /// Longest delay.
    pub max_delay_ms: u64,
}

impl Default for Links {
    fn default() -> Self {
        Self { cut: BTreeSet::new(), loss_percent: 0, max_delay_ms: 3 }
    }
}

/// Where a node is.
#[derive(Clone, Copy, Debug)]
pub struct Site {
    /// Its zone and host.
    pub location: Location,
    /// The time that each message needs on its link, in addition to the delay of the network.
    pub delay: Duration,
}

impl Site {
    /// A random site. Half of all links are too slow for a lookup.
    pub fn draw(world: &World) -> Self {
        let (zone, host) = (world.random(4) / 3, world.random(3));
        let delay = Duration::from_millis(world.pick(&[0, 0, 6, 40]).expect("not empty"));
        Self { location: Location::new(&zone.to_string(), &host.to_string()), delay }
    }
}

/// The cluster: everything that the nodes share, and what stays when they crash.
pub struct Cluster {
    /// Time, tasks and random numbers.
    pub world: Arc<World>,
    /// The planted bug.
    pub bug: Option<Bug>,
    /// The archive, if the cluster has one.
    pub archive: Option<Arc<SimArchive>>,
    /// The token ids.
    pub texts: Arc<Texts>,
    /// The disks, which stay when a node crashes. On Kubernetes, the pods have them instead.
    pub disks: BTreeMap<MemberId, Arc<Disk>>,
    /// Where the nodes are.
    pub sites: BTreeMap<ProcessId, Site>,
    /// The links.
    pub links: Mutex<Links>,
    /// The nodes that run.
    pub nodes: Mutex<BTreeMap<ProcessId, Arc<SimNode>>>,
    /// Members that are to be removed.
    pub leaving: Mutex<BTreeSet<MemberId>>,
    /// The truth about the members, if an admin changes them.
    pub roster: Option<Mutex<Roster>>,
    /// The pods, if the cluster runs on Kubernetes.
    pub pods: Option<Pods>,
    /// Compares the acknowledged appends with the disks.
    pub promises: Mutex<Promises>,
}

impl Cluster {
    /// The process that another one reaches when it calls a member.
    pub fn route(&self, from: ProcessId, to: MemberId) -> Option<ProcessId> {
        self.pods.as_ref().map_or(Some(to), |pods| pods.route(from, to))
    }

    /// Draws the time that a message takes.
    pub fn latency(&self, from: ProcessId, to: ProcessId) -> Duration {
        // Few messages are much slower than the others.
        let slow = if self.world.chance(2) { 20 } else { 1 };
        let max_delay_ms = self.links.lock().max_delay_ms;
        self.sites[&from].delay + self.sites[&to].delay + self.world.random_ms(0, max_delay_ms * slow)
    }

    /// Sends a message: `to` runs `receive`, unless the message is lost.
    pub fn send<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        from: ProcessId,
        to: ProcessId,
        receive: impl FnOnce(Arc<SimNode>) -> F + Send + 'static,
    ) {
        let links = self.links.lock().clone();
        let world = Arc::clone(&self.world);
        if links.cut.contains(&(from, to)) || self.is_refused(from, to) || world.chance(links.loss_percent) {
            // The sender notices it at once, or much later.
            if world.chance(50) {
                let silence = world.random_ms(0, 40_000);
                let sleeper = Arc::clone(&world);
                world.spawn(None, async move {
                    sleeper.sleep(silence).await;
                    drop(receive);
                });
            }
            return;
        }
        let delay = self.latency(from, to);
        let cluster = Arc::clone(self);
        world.spawn(None, async move {
            cluster.world.sleep(delay).await;
            let node = cluster.nodes.lock().get(&to).cloned();
            if let Some(node) = node.filter(|_| !cluster.links.lock().cut.contains(&(from, to))) {
                cluster.world.spawn(Some(to), receive(node));
            }
        });
    }

    /// Lets another node answer a request. `None`: the request or the answer was lost.
    pub async fn call<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        self: &Arc<Self>,
        from: ProcessId,
        to: MemberId,
        timeout: Duration,
        serve: impl FnOnce(Arc<SimNode>) -> F + Send + 'static,
    ) -> Option<T> {
        let to = self.route(from, to)?;
        let (answer, reply) = oneshot::channel();
        let cluster = Arc::clone(self);
        self.send(from, to, move |node| async move {
            let result = serve(node).await;
            cluster.send(to, from, move |_| async move { drop(answer.send(result)) });
        });
        self.world.timeout(timeout, reply).await?.ok()
    }

    /// Ends a node, which loses what it has not synced. Returns whether it ran.
    pub fn cut_power(&self, process: ProcessId) -> bool {
        let Some(node) = self.nodes.lock().remove(&process) else { return false };
        self.world.crash(process);
        let log = &node.host.disk.log;
        log.cut(self.world.random(log.unsynced() as u64 + 1) as usize);
        if let Some(roster) = &self.roster {
            roster.lock().stopped(node.member, self.world.now());
        }
        true
    }

    /// Whether one of two nodes has no connection to the other, because that one has left the cluster.
    pub fn is_refused(&self, one: ProcessId, other: ProcessId) -> bool {
        let nodes = self.nodes.lock();
        let membership = |node| nodes.get(&node)?.membership.as_ref();
        membership(one).zip(membership(other)).is_some_and(|(one, other)| one.refuses(other) || other.refuses(one))
    }

    /// Reads the newest state that a node has applied.
    pub fn newest<T>(&self, read: impl FnOnce(&SessionTable) -> T) -> T {
        read(&self.promises.lock().sessions)
    }
}
