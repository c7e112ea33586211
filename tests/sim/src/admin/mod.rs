//! A cluster that grows from one node, with an admin who drains, removes and restores any node through any other: twice, at the same
//! time and during faults, but never with `--force`. Further nodes join, pods join and vanish, and one node can die with its disk.
//!
//! Besides the [guarantees](crate::promises) of appends, three rules are checked:
//!
//! ```text
//! a removal leaves each acknowledged block on a running member, unless a member fails at the same time
//! after the faults, the nodes that the admin was not allowed to stop have a majority
//! once the removed nodes are restored, each acknowledged block has its copies on members, unless all of its disks were lost
//! ```

mod catalogue;
mod membership;
mod roster;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvkeep_cluster::membership::removal::Removal;
use kvkeep_cluster::membership::{MemberLog as _, admit, drain, restore};
use kvkeep_core::catalogue::MemberRecord;
use kvkeep_core::session::{MAX_REPLICAS, Replica, Session, SessionName};
use kvkeep_core::{MemberId, Result};
use kvkeep_raft::Journal;
use parking_lot::{Mutex, MutexGuard};

pub use self::membership::SimMembership;
pub use self::roster::Roster;
use crate::disk::Disk;
use crate::history::Call;
use crate::network::Cluster;
use crate::node::{GROUP, SimNode, raft_node};
use crate::promises::{COPIES, needed};
use crate::workload::{Clients, fail_until};
use crate::{FAILURES, REPAIR_TIME};

/// No further nodes join.
pub const MAX_NODES: u64 = 24;
/// Longest life of a pod in a crash loop.
const POD_LIFE: Duration = Duration::from_secs(2);
/// The first faults come at this age of the cluster, when a probation is longer than the life of a pod.
const CALM_TIME: Duration = Duration::from_secs(10);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// The truth about the members.
pub fn roster(cluster: &Cluster) -> MutexGuard<'_, Roster> {
    cluster.roster.as_ref().expect("the cluster has an admin").lock()
}

/// Prepares the empty log of a node that has joined. The first node begins the cluster with its name and address.
pub fn create_groups(cluster: &Cluster, disk: &Disk, node: MemberId, name: &str, address: &str) {
    let journal = Journal::open(disk.log.clone(), raft_node(node)).expect("the log is empty");
    let created = if node == MemberId::FIRST {
        let first = MemberRecord {
            id: node,
            join_number: 0,
            name: name.into(),
            address: address.into(),
            removed: false,
            draining: false,
        };
        let state = vec![catalogue::stored(std::slice::from_ref(&first))];
        roster(cluster).records.push(first);
        let voters = [raft_node(node)];
        journal.create(GROUP, &voters, &Vec::new()).and(journal.create(catalogue::group_id(), &voters, &state))
    } else {
        journal.join(GROUP).and(journal.join(catalogue::group_id()))
    };
    created.expect("the groups are new");
}

#[derive(Clone, Copy, Debug)]
enum Command {
    Drain,
    CancelDrain,
    Remove,
    Restore,
}

pub struct Admin {
    cluster: Arc<Cluster>,
    clients: Arc<Clients>,
    /// Number of nodes that have asked to join, including the first.
    joins: AtomicU64,
    /// Number of removals that wait for their answer.
    open_removals: AtomicU64,
    /// The removed nodes that the admin has stopped.
    stopped: Mutex<BTreeSet<MemberId>>,
}

impl Admin {
    pub fn new(cluster: &Arc<Cluster>, clients: &Arc<Clients>) -> Arc<Self> {
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            clients: Arc::clone(clients),
            joins: AtomicU64::new(1),
            open_removals: AtomicU64::new(0),
            stopped: Mutex::default(),
        })
    }

    /// Returns the first broken rule.
    pub async fn play(self: Arc<Self>) -> Option<String> {
        let world = &self.cluster.world;
        self.start_new(MemberId::FIRST);
        for _ in 1..world.pick(&[1, 2, 3, 3, 3, 3, 4, 4, 5, 6])? {
            self.join().await;
        }
        world.sleep(CALM_TIME).await;
        let founders = roster(&self.cluster).members();
        let end = world.now() + FAILURES;
        for _ in 0..3 {
            world.spawn(None, Arc::clone(&self.clients).run());
        }
        if world.chance(50) {
            world.spawn(None, fail_until(Arc::clone(&self.cluster), founders.clone(), end));
        }
        // A hasty vote for one of two nodes would hide what pods do to larger clusters.
        if world.chance(40) && (self.cluster.bug.is_none() || founders.len() >= 3) {
            world.spawn(None, Arc::clone(&self).crash_loop(end));
        }
        world.sleep(world.random_ms(2000, 6000)).await;
        let mut has_lost_one = false;
        let pause_ms = world.pick(&[2000, 4000, 12_000])?;
        while world.now() < end {
            if !has_lost_one && world.chance(25) {
                has_lost_one = self.lose_one(&founders).await;
            }
            self.draw();
            let pause = if world.chance(30) { Duration::ZERO } else { world.random_ms(0, pause_ms) };
            self.watch_for(pause).await;
        }
        self.clients.stop.store(true, Ordering::Relaxed);
        self.watch_for(Duration::from_secs(16)).await;
        self.check_end().await.err()
    }

    /// Waits, and starts the stopped nodes that were restored.
    async fn watch_for(&self, time: Duration) {
        self.cluster.world.sleep(time).await;
        let members = roster(&self.cluster).members();
        let restored: Vec<_> = self.stopped.lock().extract_if(.., |node| members.contains(node)).collect();
        restored.into_iter().for_each(|node| SimNode::start(&self.cluster, node));
    }

    fn draw(self: &Arc<Self>) {
        let world = &self.cluster.world;
        let admin = Arc::clone(self);
        let command = match world.random(100) {
            0..15 => {
                return world.spawn(None, async move {
                    admin.join().await;
                });
            }
            15..30 => Command::Drain,
            30..35 => Command::CancelDrain,
            35..80 => Command::Remove,
            _ => Command::Restore,
        };
        let truth = roster(&self.cluster);
        let is_likely =
            |record: &&MemberRecord| record.removed == matches!(command, Command::Restore) && !truth.is_gone(record.id);
        let likely: Vec<_> = truth.records.iter().filter(is_likely).map(|record| record.id).collect();
        let any = MemberId(1 + world.random(truth.joined() as u64 + 1));
        let node = world.pick(&likely).filter(|_| world.chance(70)).unwrap_or(any);
        for _ in 0..=u64::from(world.chance(15)) {
            let admin = Arc::clone(self);
            world.spawn(None, async move { admin.run(command, node).await });
        }
    }

    /// Sends a request to any node. `None`: it has not answered.
    async fn ask<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        serve: impl FnOnce(Arc<SimMembership>) -> F,
    ) -> Option<Result<T>> {
        let world = Arc::clone(&self.cluster.world);
        let node = self.clients.any_node()?;
        let serving = serve(node.membership.clone()?);
        self.clients.on(&node, |_| async move { world.timeout(COMMAND_TIMEOUT, serving).await }).await?
    }

    async fn run(&self, command: Command, node: MemberId) {
        let serve = move |log: Arc<SimMembership>| async move {
            match command {
                Command::Drain => drain(&*log, node, true).await.map(drop),
                Command::CancelDrain => drain(&*log, node, false).await.map(drop),
                Command::Restore => restore(&*log, node).await,
                Command::Remove => {
                    let removal = Removal { log: &*log, node, copies: COPIES, needs_durability };
                    removal.commit(false).await?;
                    removal.wait_until_left().await
                }
            }
        };
        let world = &self.cluster.world;
        world.log(|| format!("admin: {command:?} {node}"));
        let removals = u64::from(matches!(command, Command::Remove));
        self.open_removals.fetch_add(removals, Ordering::Relaxed);
        let answer = self.ask(serve).await;
        self.open_removals.fetch_sub(removals, Ordering::Relaxed);
        world.log(|| format!("admin: {command:?} {node} -> {answer:?}"));
        if matches!((command, answer), (Command::Remove, Some(Ok(()))))
            && world.chance(70)
            && self.cluster.cut_power(node)
        {
            world.log(|| format!("admin: stops node {node}"));
            self.stopped.lock().insert(node);
        }
    }

    /// Starts a new node. If the answer is lost, the cluster can have a member that never runs.
    async fn join(&self) -> Option<MemberId> {
        let number = Some(self.joins.fetch_add(1, Ordering::Relaxed)).filter(|number| *number < MAX_NODES)?;
        let node = self
            .ask(|log| async move { admit(&*log, number, &format!("node-{number}"), "address", Duration::MAX).await })
            .await?
            .ok()?;
        self.start_new(node);
        Some(node)
    }

    fn start_new(&self, node: MemberId) {
        create_groups(&self.cluster, &self.cluster.disks[&node], node, "node", "address");
        self.cluster.world.log(|| format!("node {node} has joined"));
        SimNode::start(&self.cluster, node);
    }

    async fn crash_loop(self: Arc<Self>, end: Duration) {
        let world = &self.cluster.world;
        while world.now() < end {
            if let Some(pod) = self.join().await {
                world.sleep(world.random_ms(300, POD_LIFE.as_millis() as u64)).await;
                self.destroy(pod);
            }
            world.sleep(world.random_ms(0, 1000)).await;
        }
    }

    fn destroy(&self, node: MemberId) {
        self.cluster.world.log(|| format!("node {node} is gone with its disk"));
        self.cluster.cut_power(node);
        self.stopped.lock().remove(&node);
        roster(&self.cluster).gone.insert(node);
        self.cluster.promises.lock().lose_disk(node, &self.cluster.disks[&node]);
    }

    /// Destroys one of these nodes if at least three vote, and none of them is being removed. Returns whether it did.
    async fn lose_one(&self, founders: &[MemberId]) -> bool {
        let index = roster(&self.cluster).index;
        let members = roster(&self.cluster).members();
        // The raft groups follow the catalogue with a delay.
        self.cluster.world.sleep(Duration::from_secs(3)).await;
        let reading = self.ask(|log| async move {
            log.catch_up().await?;
            log.groups().await
        });
        let Some(Ok(groups)) = reading.await else { return false };
        let can_fail =
            groups.iter().all(|group| group.iter().filter(|m| m.votes && members.contains(&m.node)).count() >= 3);
        let is_calm = self.is_unchanged_since(index);
        let running = self.cluster.world.pick(founders).filter(|node| self.cluster.nodes.lock().contains_key(node));
        running.filter(|_| can_fail && is_calm).inspect(|node| self.destroy(*node)).is_some()
    }

    fn is_unchanged_since(&self, index: u64) -> bool {
        let truth = roster(&self.cluster);
        truth.last_removal <= index && truth.removals.is_empty() && self.open_removals.load(Ordering::Relaxed) == 0
    }

    fn running_members(&self) -> Vec<Arc<SimNode>> {
        let members = roster(&self.cluster).members();
        self.cluster.nodes.lock().values().filter(|node| members.contains(&node.member)).cloned().collect()
    }

    /// Waits until each running member can read both groups.
    async fn wait_for_majority(&self) -> Result<(), String> {
        let until = self.cluster.world.now() + Duration::from_secs(60);
        loop {
            let mut stuck = None;
            for log in self.running_members().into_iter().filter_map(|node| node.membership.clone()) {
                if stuck.is_none() && log.catch_up().await.is_err() {
                    stuck = Some(format!("node {} has no majority: {:?}", log.own(), log.groups().await));
                }
            }
            match stuck {
                None => return Ok(()),
                Some(stuck) if self.cluster.world.now() > until => return Err(stuck),
                Some(_) => self.watch_for(Duration::from_secs(1)).await,
            }
        }
    }

    async fn check_end(&self) -> Result<(), String> {
        self.wait_for_majority().await?;
        let until = self.cluster.world.now() + REPAIR_TIME;
        while let Some(why) = self.repair().await {
            if self.cluster.world.now() > until {
                return Err(format!("the cluster has not repaired itself: {why}"));
            }
            self.watch_for(Duration::from_secs(1)).await;
        }
        self.wait_for_majority().await?;
        for node in self.running_members() {
            for session in ["s0", "s1", "s2", "s3"] {
                self.clients.call_through(&node, session, Call::Read).await;
            }
        }
        self.clients.history.lock().broken().map_or(Ok(()), Err)
    }

    /// Undoes a removal or a drain. Returns what is not in order yet.
    async fn repair(&self) -> Option<String> {
        let records = roster(&self.cluster).records.clone();
        if let Some(away) = records.iter().find(|r| (r.removed || r.draining) && !roster(&self.cluster).is_gone(r.id)) {
            self.run(if away.removed { Command::Restore } else { Command::CancelDrain }, away.id).await;
            return Some(format!("node {} does not return", away.id));
        }
        let members = self.running_members();
        let copies =
            |digest: &_| members.iter().filter(|node| self.cluster.disks[&node.member].has_durable(digest)).count();
        // A damaged session cannot give up a silent replica to make place, because that one could return with the missing blocks.
        let possible = |session: &Session| {
            let running = || session.replicas.iter().filter(|r| members.iter().any(|node| node.member == r.node));
            let is_stuck = session.replicas.len() == MAX_REPLICAS && !running().any(Replica::is_complete);
            if is_stuck { running().count() } else { members.len() }
        };
        self.cluster.promises.lock().find_lost(|session, digest| copies(digest) < possible(session).clamp(1, COPIES))
    }
}

fn needs_durability(_: &SessionName, session: &Session) -> bool {
    needed(session).next().is_some()
}
