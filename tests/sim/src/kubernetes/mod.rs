//! A cluster on Kubernetes, without an admin. Its pods start together, return at new addresses, lose their volumes or get old ones,
//! are cloned, and one of them can have a wrong clock. The [`orchestrator`] acts as soon as the probes and a disruption budget of one
//! allow.
//!
//! Besides the [guarantees](crate::promises) of appends, these rules are checked:
//!
//! ```text
//! a volume that the probes allow to go never has the last copy of an acknowledged block
//! the cluster begins once, and no server on an outdated or cloned volume is ready
//! no session expires early, and all expire once the clocks are right
//! every pod becomes ready, and in the end the members are the pods, at their addresses and with all copies
//! ```

mod clock;
mod connections;
mod joining;
mod orchestrator;
mod pods;
mod server;
mod witness;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvkeep_cluster::sessions::SessionLog as _;
use kvkeep_core::session::{Declared, SessionCommand, SessionOutcome};
use kvkeep_core::{Digest, TenantId};

pub use self::connections::send_raft;
use self::orchestrator::Orchestrator;
pub use self::pods::Pods;
pub use self::server::Server;
use crate::REPAIR_TIME;
use crate::admin::roster;
use crate::disk::HANDLE;
use crate::history::{Answer, Call};
use crate::network::Cluster;
use crate::promises::COPIES;
use crate::workload::{Clients, name};

/// More servers than any seed starts.
pub const MAX_PROCESSES: u64 = 64;
/// The default of `cluster.replace_after_ms`. A shorter time would hide what the probes are for.
pub const REPLACE_AFTER: Duration = Duration::from_secs(600);
/// The time to live of the clients' sessions.
pub const WEEK_MS: u64 = 7 * 86_400_000;
const MAX_EVENTS: u64 = 5;
/// Sessions that are written only at the beginning, because an append would restore their missing copies.
const RESTING: [&str; 6] = ["r0", "r1", "r2", "r3", "r4", "r5"];
/// Their blocks have numbers from here on, so that no other session shares them.
const FIRST_RESTING_BLOCK: u64 = 100;
/// A session that is created again whenever it has expired.
const BRIEF: &str = "brief";
const BRIEF_TTL: Duration = Duration::from_secs(15);
/// A node takes a clock that differs by this much for equal to its own.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(5);
const WATCH_EVERY: Duration = Duration::from_millis(500);

/// The error is the rule that was broken.
type Checked = Result<(), String>;

fn pods(cluster: &Cluster) -> &Pods {
    cluster.pods.as_ref().expect("the cluster runs on Kubernetes")
}

/// The number of pods whose volumes have a block.
fn copies(cluster: &Cluster, digest: &Digest) -> usize {
    pods(cluster).all.lock().iter().filter(|pod| pod.volume.disk.has_durable(digest)).count()
}

pub async fn play(cluster: Arc<Cluster>, clients: Arc<Clients>) -> Checked {
    let world = &cluster.world;
    cluster.links.lock().max_delay_ms = world.pick(&[3, 3, 30]).expect("not empty");
    let orchestrator = Orchestrator::new(&cluster);
    orchestrator.install().await?;
    world.spawn(None, watch_expiry(Arc::clone(&cluster), Arc::clone(&clients)));
    for _ in 0..2 {
        world.spawn(None, Arc::clone(&clients).run());
    }
    for (id, block) in RESTING.into_iter().zip(FIRST_RESTING_BLOCK..) {
        create_resting(&cluster, &clients, id, block).await?;
    }
    for _ in 0..2 + world.random(MAX_EVENTS - 1) {
        orchestrator.await_budget().await?;
        orchestrator.disrupt().await?;
        check_resting(&cluster)?;
        if world.chance(20) {
            world.sleep(world.random_ms(0, 10_000)).await;
        }
    }
    orchestrator.correct_clock();
    clients.stop.store(true, Ordering::Relaxed);
    let until = world.now() + REPAIR_TIME;
    while let Some(why) = needs_admin(&cluster) {
        if world.now() > until {
            return Err(format!("the cluster has not repaired itself: {why}"));
        }
        world.sleep(WATCH_EVERY).await;
    }
    check_resting(&cluster)?;
    orchestrator.await_budget().await?;
    read_everywhere(&cluster, &clients).await
}

async fn create_resting(cluster: &Cluster, clients: &Clients, id: &str, block: u64) -> Checked {
    let until = cluster.world.now() + REPAIR_TIME;
    while cluster.world.now() < until {
        clients.call(id, Call::Open).await;
        if let Some(Answer::Appended(..)) = clients.call(id, Call::Append(0, vec![block])).await {
            return Ok(());
        }
        cluster.world.sleep(WATCH_EVERY).await;
    }
    Err("a new cluster takes no appends".into())
}

fn exists(cluster: &Cluster, id: &str) -> bool {
    cluster.newest(|sessions| sessions.get(&name(id)).is_some())
}

fn check_resting(cluster: &Cluster) -> Checked {
    match RESTING.into_iter().find(|id| !exists(cluster, id)) {
        Some(id) => Err(format!("session {id} has expired a week early")),
        None => Ok(()),
    }
}

/// Creates [`BRIEF`] again and again, and checks that it lives long enough.
async fn watch_expiry(cluster: Arc<Cluster>, clients: Arc<Clients>) {
    let world = &cluster.world;
    while !clients.stop.load(Ordering::Relaxed) {
        let began = world.now();
        let open = SessionCommand::Open {
            name: name(BRIEF),
            tenant: TenantId(0),
            weights_version: HANDLE.weights_version,
            uid: 1 + world.random(u64::MAX - 1),
            declared: Declared { ttl_ms: BRIEF_TTL.as_millis() as u64, ..Declared::default() },
            from: None,
        };
        let opened = match clients.any_node() {
            Some(node) => clients.on(&node, |node| async move { node.change(&open).await.ok() }).await,
            None => None,
        };
        world.sleep(WATCH_EVERY).await;
        while exists(&cluster, BRIEF) {
            world.sleep(WATCH_EVERY).await;
        }
        let lived = world.now() - began;
        // Otherwise it can stem from an earlier attempt that got no answer.
        let is_new = matches!(opened, Some(Some(SessionOutcome::Opened { created: true })));
        if is_new && lived + CLOCK_TOLERANCE < BRIEF_TTL {
            cluster.promises.lock().fail(|| format!("a session has expired after {lived:?} instead of {BRIEF_TTL:?}"));
        }
    }
}

/// Returns what is not in order yet.
fn needs_admin(cluster: &Cluster) -> Option<String> {
    let mut expected: Vec<_> = pods(cluster)
        .all
        .lock()
        .iter()
        .map(|pod| (pod.volume.folder.lock().member, pod.address.clone(), false))
        .collect();
    expected.sort();
    let members: Vec<_> = roster(cluster)
        .records
        .iter()
        .filter(|record| !record.removed)
        .map(|record| (Some(record.id), record.address.clone(), record.draining))
        .collect();
    if members != expected {
        let gone = members.iter().filter(|member| !expected.contains(member)).filter_map(|member| member.0);
        let held = cluster.newest(|sessions| Vec::from_iter(gone.clone().flat_map(|node| sessions.of_replica(node))));
        let held = Vec::from_iter(held.iter().map(|(name, session)| (&name.id, &session.replicas)));
        return Some(format!(
            "the members, their addresses and drains are {members:?} instead of {expected:?}. The others hold {held:?}"
        ));
    }
    if exists(cluster, BRIEF) {
        return Some("a session does not expire".into());
    }
    let short = cluster.promises.lock().find_acknowledged(|_, digest| copies(cluster, digest) < COPIES)?;
    Some(format!("copies are missing of {short}"))
}

async fn read_everywhere(cluster: &Cluster, clients: &Clients) -> Checked {
    let until = cluster.world.now() + REPAIR_TIME;
    let nodes = Vec::from_iter(cluster.nodes.lock().values().cloned());
    for node in nodes {
        for session in ["s0", "s1", "s2", "s3"] {
            while clients.call_through(&node, session, Call::Read).await.is_none() {
                if cluster.world.now() > until {
                    return Err(format!("node {} is ready, but cannot read sessions", node.member));
                }
                cluster.world.sleep(WATCH_EVERY).await;
            }
        }
    }
    clients.history.lock().broken().map_or(Ok(()), Err)
}
