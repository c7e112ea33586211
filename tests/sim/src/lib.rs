//! Runs the protocol of a KVKeep cluster in one thread. The steps of appends, garbage collections and repairs, the raft engine, the
//! state machine of the sessions and the directory of the blocks are those of the product. Time, network and disks are simulated.
//! Everything follows from one seed, so each failure can be repeated.
//!
//! ```text
//! world     time, tasks and random numbers
//! network   messages between nodes: late, lost, or in another order
//! disk      blocks and raft log, which stay when a node crashes
//! consensus the raft groups of a node
//! node      one node: connects the code of the product with the modules above
//! peers     heartbeats and lookups, from which a node concludes whether the others answer
//! store     object storage, which is slow, fails and gives wrong answers
//! ports     runs the product's archive and lifecycle on it
//! workload  clients and failures
//! promises  after each step: every acknowledged block is on enough disks
//! history   at the end: the results of all calls are linearizable
//! disasters another scenario: backups, rebuilds, wrong clocks and a second cluster
//! admin     another scenario: an admin who makes mistakes, and nodes that join and vanish
//! kubernetes another scenario: an orchestrator that moves pods, loses and clones volumes, and sets a wrong clock
//! ```

mod admin;
mod consensus;
mod disasters;
mod disk;
pub mod history;
mod kubernetes;
#[expect(dead_code, reason = "no simulated reply describes its session")]
#[path = "../../../kvstore/node/src/sessions/machine.rs"]
mod machine;
mod network;
mod node;
mod peers;
mod ports;
mod promises;
#[path = "../../../kvstore/node/src/cluster/raft_members.rs"]
mod raft_members;
mod store;
mod workload;
mod world;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use kvkeep_archive::Precaution;
use kvkeep_core::MemberId;
use kvkeep_lifecycle::Needed;
use kvkeep_raft::Journal;
use parking_lot::Mutex;
use serde::Serialize;

use crate::admin::Admin;
use crate::disasters::Disasters;
use crate::disk::Disk;
use crate::history::Call;
use crate::kubernetes::Pods;
use crate::network::{Cluster, Links, Site};
use crate::node::{GROUP, SimNode, raft_node};
use crate::ports::SimArchive;
use crate::promises::{COPIES, Promises, needed};
use crate::workload::{Clients, fail_until};
use crate::world::{Executor, World};

/// Number of nodes that vote. Further ones are learners.
const VOTERS: u64 = 3;
/// Time with failures.
const FAILURES: Duration = Duration::from_secs(30);
/// Longest time in which the cluster must repair itself after the last failure.
const REPAIR_TIME: Duration = Duration::from_secs(200);

/// A rule of the protocol that is broken on purpose. The simulation must notice each of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Bug {
    /// An acknowledgement counts although its node has begun another garbage collection since.
    StaleAcks,
    /// The running collection can remove a block that was just acknowledged.
    UnprotectedAcks,
    /// The list of blocks in sessions is read in two parts, and sessions change in between.
    PagedList,
    /// The list of blocks in sessions is older than the epoch of the collection.
    OldList,
    /// The running collection can remove a block that a replica has just checked.
    UnprotectedChecks,
    /// A report "complete" counts although the replica has missed an append since.
    LateReport,
    /// A replica is removed while others are not complete.
    EarlyRemoval,
    /// A replica that sends no heartbeats, or has lost its disk, counts as complete when another one is removed.
    CountSilent,
    /// A node that was late for a lookup counts as failed, and an append succeeds with one copy if no other node answers.
    LateLookups,
    /// A session is created or returns although another one with its name has left or was deleted since it was looked up.
    OldLookup,
    /// A session counts as missing if the archive cannot be read.
    UnreadIsMissing,
    /// The upload that was written last is the copy, even if it has an older state.
    LastUploadWins,
    /// A session leaves although it has changed since its upload.
    LeaveChanged,
    /// One answer of the storage proves that an object is missing.
    OneObservation,
    /// Sessions expire by the node's clock alone.
    OneClock,
    /// Every cluster writes to the archive.
    SharedArchive,
    /// After a second, a call continues with the state from a backup.
    ImpatientCalls,
    /// A read gives up the lost end of a session.
    ShorteningReads,
    /// `prune` asks only its cluster whether there are idle sessions.
    ForgetfulPrune,
    /// Nothing compares the archive with the sessions that have left for it.
    BlindFsck,
    /// A removal counts the copies on dead nodes, and nothing checks the votes.
    CountDead,
    /// A node gets a vote as soon as it has the log, and before a lost voter gives up its own.
    HastyVotes,
    /// Two removals can each rely on the node that the other one removes.
    RacingRemovals,
    /// A pod is ready as soon as it is open, and the copies of a lost volume are replaced only after ten minutes.
    ReadyAtOnce,
    /// The leader stamps and expires by its own wall clock.
    LeadersClock,
    /// The first server of `--join` begins a cluster unless it can join one within five seconds.
    LoneFounder,
    /// The address in the catalogue overwrites the one that a node has reported.
    CatalogueAddress,
    /// Servers do not say how far their data folders have come.
    UnmarkedFolders,
}

impl Bug {
    fn omits(self) -> Option<Precaution> {
        Some(match self {
            Self::LastUploadWins => Precaution::NewestState,
            Self::OneObservation => Precaution::SecondObservation,
            Self::OneClock => Precaution::SecondClock,
            Self::SharedArchive => Precaution::OneOwner,
            Self::ImpatientCalls => Precaution::WaitForComparison,
            Self::ShorteningReads => Precaution::AcceptedLosses,
            Self::ForgetfulPrune => Precaution::IdleMark,
            Self::BlindFsck => Precaution::Receipts,
            _ => return None,
        })
    }
}

/// What a simulated cluster has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// Only its nodes.
    Replicas,
    /// Also an archive, to which its sessions leave all the time.
    Archive,
    /// One node and an archive, which outlives it.
    Disasters,
    /// Nodes that come and go, and an admin.
    Admin,
    /// Pods, and an orchestrator that acts as soon as their probes allow.
    Kubernetes,
}

/// The result of one seed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SeedReport {
    /// The seed.
    pub seed: u64,
    /// Number of nodes.
    pub nodes: usize,
    /// Simulated milliseconds.
    pub simulated_ms: u64,
    /// Number of steps: parts of tasks between two awaits.
    pub steps: u64,
    /// Calls of clients with an answer.
    pub calls: usize,
    /// Times that a session or its blocks have left for the archive.
    pub departures: u64,
    /// Times that they have returned.
    pub returns: u64,
    /// A hash of all steps. The same seed always has the same.
    pub trace_hash: u64,
    /// The first broken promise.
    pub broken: Option<String>,
}

/// Runs one seed. `is_verbose` prints all events.
pub fn run(seed: u64, scenario: Scenario, bug: Option<Bug>, is_verbose: bool) -> SeedReport {
    let world = World::new(seed, is_verbose);
    let texts = Arc::default();
    let archive = matches!(scenario, Scenario::Archive | Scenario::Disasters)
        .then(|| SimArchive::new(&world, &texts, bug.and_then(Bug::omits)));
    archive.iter().for_each(|archive| archive.storage.bucket.lock().hides_failures = bug == Some(Bug::UnreadIsMissing));
    let report = |nodes, calls, (steps, broken)| {
        let (departures, returns) = archive.as_ref().map_or((0, 0), |archive| *archive.moves.lock());
        let (simulated_ms, trace_hash) = (world.now().as_millis() as u64, world.trace_hash());
        SeedReport { seed, nodes, simulated_ms, steps, calls, departures, returns, trace_hash, broken }
    };
    if let (Some(archive), Scenario::Disasters) = (&archive, scenario) {
        let mut disasters = Disasters::new(&world, archive);
        let calls = Arc::clone(&disasters.calls);
        let result = execute(&world, async move { disasters.play().await.err() }, || None);
        return report(1, *calls.lock(), result);
    }
    let has_admin = scenario == Scenario::Admin;
    let has_pods = scenario == Scenario::Kubernetes;
    let count = match scenario {
        Scenario::Admin => admin::MAX_NODES,
        Scenario::Kubernetes => kubernetes::MAX_PROCESSES,
        _ => VOTERS + world.random(3),
    };
    let members: Vec<MemberId> = (1..=count).map(MemberId).collect();
    let cluster = Arc::new(Cluster {
        world: Arc::clone(&world),
        bug,
        archive: archive.clone(),
        texts,
        disks: members.iter().filter(|_| !has_pods).map(|node| (*node, Arc::new(Disk::default()))).collect(),
        sites: members.iter().map(|node| (*node, Site::draw(&world))).collect(),
        links: Mutex::new(Links::default()),
        nodes: Mutex::default(),
        leaving: Mutex::default(),
        roster: (has_admin || has_pods).then(Mutex::default),
        pods: has_pods.then(Pods::default),
        promises: Mutex::new(Promises::default()),
    });
    let clients = Clients::new(Arc::clone(&cluster));
    let check = || {
        let mut promises = cluster.promises.lock();
        match &cluster.pods {
            Some(pods) => promises.check(&pods.disks.lock()),
            None => promises.check(&cluster.disks),
        }
        promises.broken.take()
    };
    let result = if has_admin {
        execute(&world, Admin::new(&cluster, &clients).play(), check)
    } else if has_pods {
        let playing = kubernetes::play(Arc::clone(&cluster), Arc::clone(&clients));
        execute(&world, async move { playing.await.err() }, check)
    } else {
        create_group(&cluster.disks);
        members.iter().for_each(|node| SimNode::start(&cluster, *node));
        execute(&world, play(Arc::clone(&cluster), Arc::clone(&clients)), check)
    };
    // Nodes and cluster refer to each other.
    cluster.nodes.lock().clear();
    cluster.pods.iter().for_each(Pods::clear);
    let nodes = cluster.roster.as_ref().map_or(members.len(), |roster| roster.lock().joined());
    report(nodes, clients.history.lock().answered(), result)
}

/// Runs a script, and a check after each step. Returns the number of steps, and the first broken promise.
fn execute(
    world: &Arc<World>,
    script: impl Future<Output = Option<String>> + Send + 'static,
    check: impl Fn() -> Option<String>,
) -> (u64, Option<String>) {
    let (end, mut result) = tokio::sync::oneshot::channel();
    world.spawn(None, async move { drop(end.send(script.await)) });
    let (mut executor, mut steps) = (Executor::new(Arc::clone(world)), 0);
    let broken = loop {
        if !executor.step() {
            break Some("nothing happens any more".to_owned());
        }
        steps += 1;
        if let Some(broken) = check().map(Some).or_else(|| result.try_recv().ok()) {
            break broken;
        }
    };
    executor.end();
    (steps, broken)
}

fn create_group(disks: &BTreeMap<MemberId, Arc<Disk>>) {
    let voters: Vec<_> = (1..=VOTERS).map(|node| raft_node(MemberId(node))).collect();
    for (node, disk) in disks {
        let journal = Journal::open(disk.log.clone(), raft_node(*node)).expect("the log is empty");
        let created = if node.0 <= VOTERS { journal.create(GROUP, &voters, &Vec::new()) } else { journal.join(GROUP) };
        created.expect("the group is new");
    }
}

/// Returns the first broken promise.
async fn play(cluster: Arc<Cluster>, clients: Arc<Clients>) -> Option<String> {
    let world = &cluster.world;
    let nodes = || cluster.nodes.lock().values().cloned().collect::<Vec<_>>();
    while let Some(new) = nodes().iter().find(|node| node.raft().applied() == 0) {
        if let Some(leader) = nodes().iter().find(|node| node.raft().leads()) {
            leader.add_learner(new.member);
        }
        world.sleep(Duration::from_millis(200)).await;
        if world.now() > REPAIR_TIME {
            return Some(format!("node {} cannot join", new.member));
        }
    }
    for _ in 0..4 {
        world.spawn(None, Arc::clone(&clients).run());
    }
    // Each look informs its node, which could hide other faults.
    if cluster.archive.is_some() && world.chance(50) {
        for id in ["s0", "s1", "s2", "f4", "f5"] {
            world.spawn(None, Arc::clone(&clients).watch_archive(id));
        }
    }
    fail_until(Arc::clone(&cluster), cluster.disks.keys().copied().collect(), world.now() + FAILURES).await;
    // The clients notice how the cluster works again.
    world.sleep(Duration::from_secs(3)).await;
    clients.stop.store(true, std::sync::atomic::Ordering::Relaxed);
    // Changes without an answer can still be made much later. After them, everything must be in order.
    world.sleep(Duration::from_secs(20)).await;
    let healed = world.now();
    while let Some(why) = unrepaired(&cluster).or_else(|| garbage(&cluster)) {
        if world.now() > healed + REPAIR_TIME {
            return Some(format!("the cluster has not repaired itself: {why}"));
        }
        world.sleep(Duration::from_secs(1)).await;
    }
    for node in nodes() {
        for session in ["s0", "s1", "s2", "s3"] {
            if clients.call_through(&node, session, Call::Read).await.is_none() {
                return Some(format!("node {} cannot read sessions after all failures", node.member));
            }
        }
    }
    if let Some((lifecycle, deadline)) = nodes().first().and_then(|node| node.lifecycle()) {
        for name in ["s0", "s1", "s2", "s3", "f4", "f5"].map(workload::name) {
            if let Err(error) = lifecycle.calls.bring_back(&name, Needed::Blocks, deadline + REPAIR_TIME).await {
                return Some(format!("session {} cannot return with its blocks: {error}", name.id));
            }
        }
        if lifecycle.receipt_counter.lost() > 0 {
            return Some(format!("a loss is reported: {:?}", lifecycle.receipt_counter.lost_folders()));
        }
    }
    clients.history.lock().broken()
}

/// Why the cluster has not repaired itself yet.
fn unrepaired(cluster: &Cluster) -> Option<String> {
    let missing = cluster.disks.keys().find(|node| !cluster.nodes.lock().contains_key(node));
    if let Some(node) = missing {
        return Some(format!("node {node} does not run"));
    }
    cluster.newest(|sessions| {
        let is_complete = |session: &kvkeep_core::session::Session| {
            let has = |node, digest: &_| cluster.disks[&node].has_durable(digest);
            let copies: Vec<usize> =
                needed(session).map(|d| session.replicas.iter().filter(|r| has(r.node, &d)).count()).collect();
            // An append without an answer can be made after the only copy of its blocks was lost. Nothing was promised then.
            if copies.contains(&0) {
                return copies.iter().all(|copies| *copies == 0 || *copies >= COPIES);
            }
            copies.is_empty() || session.replicas.len() == COPIES && session.complete_replicas().count() == COPIES
        };
        let is_apart = |session: &kvkeep_core::session::Session| {
            let [a, b] = session.complete_replicas().map(|node| cluster.sites[&node].location).collect::<Vec<_>>()[..]
            else {
                return true;
            };
            let all = || cluster.sites.values().map(|site| site.location);
            (!a.shares_zone(b) || all().all(|other| a.shares_zone(other)))
                && (!a.shares_host(b) || all().all(|other| a.shares_host(other)))
        };
        let (name, session) = sessions.iter().find(|(_, session)| !is_complete(session) || !is_apart(session))?;
        Some(format!("session {} has the replicas {:?}", name.id, session.replicas))
    })
}

/// A durable block that no session needs.
fn garbage(cluster: &Cluster) -> Option<String> {
    cluster.disks.iter().find_map(|(node, disk)| {
        let sessions = cluster.newest(|sessions| sessions.of_replica(*node));
        let is_needed = |digest: &kvkeep_core::Digest| sessions.iter().any(|(_, s)| needed(s).any(|d| d == *digest));
        let left = disk.durable().into_iter().find(|digest| !is_needed(digest))?;
        Some(format!("node {node} keeps block {}, which no session needs", disk::number(&left)))
    })
}
