//! Feeds the product's [`NodeClock`] and lets sessions expire by it, as `kvstore/node/src/clocks.rs` and `sessions/maintenance.rs` do.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use kvkeep_cluster::sessions::SessionLog as _;
use kvkeep_core::MemberId;
use kvkeep_core::clock::{NodeClock, Times};
use kvkeep_core::session::{SessionCommand, SessionTable};
use parking_lot::Mutex;

use super::pods::Pod;
use super::server::Server;
use crate::Bug;
use crate::network::Cluster;
use crate::node::{GROUP, SimNode};
use crate::ports::wall_clock_ms;
use crate::world::World;

const LOOK_EVERY: Duration = Duration::from_millis(500);
const RECORD_EVERY: Duration = Duration::from_secs(60);
const EXPIRE_EVERY: Duration = Duration::from_secs(1);

pub struct ServerClock {
    world: Arc<World>,
    started: Duration,
    error_ms: Arc<AtomicI64>,
    trusts_wall: bool,
    decisions: Mutex<NodeClock>,
}

impl ServerClock {
    pub fn start(cluster: &Cluster, pod: &Pod) -> Self {
        let world = Arc::clone(&cluster.world);
        let wall_ms = wall_clock_ms(&world, pod.clock_error_ms.load(Ordering::Relaxed));
        Self {
            started: world.now(),
            world,
            error_ms: Arc::clone(&pod.clock_error_ms),
            trusts_wall: cluster.bug == Some(Bug::LeadersClock),
            decisions: Mutex::new(NodeClock::start(wall_ms, pod.volume.folder.lock().clock.as_ref())),
        }
    }

    /// Passes the monotonic clock and the wall clock to a decision.
    pub fn decide<T>(&self, decide: impl FnOnce(&mut NodeClock, u64, u64) -> T) -> T {
        let now = (self.world.now() - self.started).as_millis() as u64;
        decide(&mut self.decisions.lock(), now, wall_clock_ms(&self.world, self.error_ms.load(Ordering::Relaxed)))
    }

    pub fn times(&self) -> Times {
        self.decide(|clock, now, wall_ms| match self.trusts_wall {
            true => Times { stamp_ms: wall_ms, passed_ms: wall_ms, ..Times::default() },
            false => clock.read(now, wall_ms),
        })
    }
}

/// Follows the voters and their stamps, and records the time in the data folder.
pub async fn watch(server: Arc<Server>, node: Arc<SimNode>) {
    let clock = &server.clock;
    let mut seen_ms = node.read(SessionTable::newest_ms);
    let mut has_led = false;
    let mut next_record = Duration::ZERO;
    clock.decide(|clock, now, _| clock.see_stamp(seen_ms, false, now));
    while let Ok(members) = node.group(GROUP).members().await {
        let voters = members.iter().filter(|member| member.votes).map(|member| MemberId(member.node.number()));
        clock.decide(|clock, now, _| clock.set_voters(node.member, voters.collect(), now));
        let newest_ms = node.read(SessionTable::newest_ms);
        let leads = node.raft().leads();
        if newest_ms > seen_ms && !leads && !has_led {
            clock.decide(|clock, now, _| clock.see_stamp(newest_ms, true, now));
        }
        seen_ms = newest_ms;
        has_led = leads;
        if server.now() >= next_record {
            server.pod.volume.folder.lock().clock = Some(clock.decide(NodeClock::record));
            next_record = server.now() + RECORD_EVERY;
        }
        server.world().sleep(LOOK_EVERY).await;
    }
}

/// Deletes expired sessions while the node leads.
pub async fn expire(server: Arc<Server>, node: Arc<SimNode>) {
    loop {
        server.world().sleep(EXPIRE_EVERY).await;
        if !node.raft().leads() {
            continue;
        }
        let times = server.clock.times();
        let names = node.read(|sessions| sessions.misdated(&times));
        if !names.is_empty() && node.change(&SessionCommand::Redate { now_ms: times.stamp_ms, names }).await.is_err() {
            continue;
        }
        if node.read(|sessions| sessions.any_due(times.passed_ms)) {
            let expired = node.change(&SessionCommand::Expire { due_ms: times.passed_ms, most: u32::MAX }).await;
            server.world().log(|| format!("node {} by {times:?}: {expired:?}", node.member));
        }
    }
}
