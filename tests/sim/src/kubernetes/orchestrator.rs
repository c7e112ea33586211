//! The events of a StatefulSet with a disruption budget of one. Each follows as soon as the probes allow it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::pods::{Pod, Pods};
use super::server::Server;
use super::{Checked, pods};
use crate::REPAIR_TIME;
use crate::network::Cluster;
use crate::world::World;

const PROBE_EVERY: Duration = Duration::from_millis(50);
/// The time after which TCP gives up on a host that has vanished.
const VANISHED_SILENCE: Duration = Duration::from_secs(3);
/// A snapshot is known to be outdated once the other nodes have heard of later progress, which takes up to this long.
const PROGRESS_SPREADS: Duration = Duration::from_secs(3);
const DAY_MS: i64 = 86_400_000;
const CLOCK_ERRORS_MS: [i64; 5] = [30 * DAY_MS, 3650 * DAY_MS, DAY_MS / 12, -DAY_MS / 12, -30 * DAY_MS];

pub struct Orchestrator {
    cluster: Arc<Cluster>,
    size: usize,
    /// The only pod whose clock can be wrong.
    badly_timed: usize,
    /// How often a pod returns at a new address.
    move_percent: u64,
}

impl Orchestrator {
    pub fn new(cluster: &Arc<Cluster>) -> Self {
        let world = &cluster.world;
        let size = 3 + world.random(5).saturating_sub(2) as usize;
        let pods = pods(cluster);
        let new_pod = |ordinal| Pod {
            name: format!("kvkeep-{ordinal}"),
            address: pods.new_address(),
            volume: Arc::default(),
            clock_error_ms: Arc::default(),
        };
        *pods.all.lock() = (0..size).map(new_pod).collect();
        let badly_timed = world.random(size as u64) as usize;
        Self { cluster: Arc::clone(cluster), size, badly_timed, move_percent: 50 * world.random(3) }
    }

    fn world(&self) -> &World {
        &self.cluster.world
    }

    fn pods(&self) -> &Pods {
        pods(&self.cluster)
    }

    pub async fn install(&self) -> Checked {
        if self.world().chance(15) {
            self.set_wrong_clock();
        }
        self.start_together(self.shuffled()).await;
        self.await_budget().await
    }

    /// Performs a random event, and waits until the next one is allowed.
    pub async fn disrupt(&self) -> Checked {
        if self.world().chance(25) {
            self.set_wrong_clock();
        } else if self.world().chance(15) {
            self.correct_clock();
        }
        let ordinal = self.world().random(self.size as u64) as usize;
        match self.world().random(100) {
            0..10 => self.evict(ordinal).await,
            10..20 => self.roll_out().await?,
            20..55 => self.replace_host(ordinal).await?,
            55..75 => self.outage().await?,
            75..87 => self.attach_old_volume(ordinal).await?,
            87..94 => self.clone_running_pod(ordinal).await?,
            _ => self.start_twins(ordinal).await?,
        }
        self.await_budget().await
    }

    fn set_wrong_clock(&self) {
        self.set_clock(self.world().pick(&CLOCK_ERRORS_MS).expect("not empty"));
    }

    pub fn correct_clock(&self) {
        self.set_clock(0);
    }

    fn set_clock(&self, error_ms: i64) {
        let pod = self.pods().get(self.badly_timed);
        self.world().log(|| format!("kubernetes: the clock of {} is ahead by {error_ms} ms", pod.name));
        pod.clock_error_ms.store(error_ms, Ordering::Relaxed);
    }

    async fn evict(&self, ordinal: usize) {
        self.delete(ordinal).await;
        self.schedule(ordinal).await;
    }

    /// Unlike an eviction, a rollout waits only for the pod that it has replaced.
    async fn roll_out(&self) -> Checked {
        for ordinal in (0..self.size).rev() {
            self.evict(ordinal).await;
            self.await_ready(ordinal..ordinal + 1).await?;
        }
        Ok(())
    }

    /// The budget also allows the eviction of a pod that is not ready yet, so this can happen twice in a row.
    async fn replace_host(&self, ordinal: usize) -> Checked {
        self.delete(ordinal).await;
        self.lose_volume(ordinal)?;
        self.schedule(ordinal).await;
        if self.world().chance(25) {
            self.world().sleep(self.world().random_ms(0, 12_000)).await;
            self.delete(ordinal).await;
            if self.world().chance(50) {
                self.lose_volume(ordinal)?;
            }
            self.schedule(ordinal).await;
        }
        Ok(())
    }

    /// All pods fail at once. One of them can lose its volume, and then often starts before the others.
    async fn outage(&self) -> Checked {
        let mut order = self.shuffled();
        self.kill_all(&order);
        if self.world().chance(40) {
            let first = if self.world().chance(60) { 0 } else { order[0] };
            order.retain(|ordinal| *ordinal != first);
            self.lose_volume(first)?;
            self.start(first);
            self.world().sleep(self.world().random_ms(0, 15_000)).await;
        }
        self.start_together(order).await;
        Ok(())
    }

    /// A pod starts on a snapshot of its volume, until it gets the real one back or an empty one.
    async fn attach_old_volume(&self, ordinal: usize) -> Checked {
        let world = self.world();
        let real = self.pods().get(ordinal).volume;
        let snapshot = real.snapshot();
        let has_restarted = world.chance(50);
        if has_restarted {
            self.evict(ordinal).await;
            self.await_budget().await?;
        }
        while real.folder.lock().marks.own <= snapshot.folder.lock().marks.own {
            world.sleep(PROBE_EVERY).await;
        }
        world.sleep(PROGRESS_SPREADS).await;
        self.delete(ordinal).await;
        // The other nodes store at once that a node has started, but not the progress that it makes afterwards.
        let mut others = self.shuffled();
        others.retain(|other| *other != ordinal && has_restarted);
        others.truncate(if world.chance(30) { self.size } else { 0 });
        self.kill_all(&others);
        world.log(|| format!("kubernetes: kvkeep-{ordinal} gets an old snapshot of its volume"));
        self.pods().all.lock()[ordinal].volume = snapshot;
        let outdated = self.schedule(ordinal).await;
        self.start_together(others).await;
        self.require_unready(&outdated, "an outdated copy of its volume").await?;
        self.delete(ordinal).await;
        self.pods().all.lock()[ordinal].volume = real;
        if world.chance(30) {
            self.lose_volume(ordinal)?;
        }
        self.schedule(ordinal).await;
        Ok(())
    }

    async fn clone_running_pod(&self, ordinal: usize) -> Checked {
        let clone = Server::start(&self.cluster, self.clone_of(ordinal));
        self.require_unready(&clone, "a clone of a running server's volume").await?;
        clone.kill(Duration::ZERO);
        Ok(())
    }

    /// Two servers start on equal copies of a volume. The one that becomes ready stays.
    async fn start_twins(&self, ordinal: usize) -> Checked {
        let world = self.world();
        self.delete(ordinal).await;
        let clone = self.clone_of(ordinal);
        let first = self.schedule(ordinal).await;
        world.sleep(world.random_ms(0, if world.chance(70) { 20 } else { 1000 })).await;
        let twins = [first, Server::start(&self.cluster, clone)];
        let until = world.now() + REPAIR_TIME;
        let winner = loop {
            match twins.iter().position(|twin| twin.obstacle().is_none()) {
                Some(winner) => break winner,
                None if world.now() > until => return Err(format!("no twin of kvkeep-{ordinal} becomes ready")),
                None => world.sleep(PROBE_EVERY).await,
            }
        };
        self.pods().all.lock()[ordinal] = twins[winner].pod.clone();
        self.require_unready(&twins[1 - winner], "the same volume as its ready twin").await?;
        twins[1 - winner].kill(Duration::ZERO);
        Ok(())
    }

    fn clone_of(&self, ordinal: usize) -> Pod {
        let pod = self.pods().get(ordinal);
        self.world().log(|| format!("kubernetes: the volume of {} is cloned", pod.name));
        Pod { address: self.pods().new_address(), volume: pod.volume.snapshot(), ..pod }
    }

    /// Fails if this takes the last copy of an acknowledged block.
    fn lose_volume(&self, ordinal: usize) -> Checked {
        self.world().log(|| format!("kubernetes: kvkeep-{ordinal} loses its volume"));
        let volume = std::mem::take(&mut self.pods().all.lock()[ordinal].volume);
        let mut promises = self.cluster.promises.lock();
        if let Some(lost) = promises.find_acknowledged(|_, digest| super::copies(&self.cluster, digest) == 0) {
            return Err(format!("the probes let kvkeep-{ordinal} go with the last copy of {lost}"));
        }
        if let Some(member) = volume.folder.lock().member {
            promises.lose_disk(member, &volume.disk);
        }
        Ok(())
    }

    fn shuffled(&self) -> Vec<usize> {
        let mut ordinals = Vec::from_iter(0..self.size);
        self.world().shuffle(&mut ordinals);
        ordinals
    }

    fn server(&self, ordinal: usize) -> Option<Arc<Server>> {
        self.pods().listening_at(&self.pods().get(ordinal).address)
    }

    /// Ends a pod gracefully, by force, or together with its host.
    async fn delete(&self, ordinal: usize) {
        let Some(server) = self.server(ordinal) else { return };
        match self.world().random(4) {
            0 => server.kill(Duration::ZERO),
            1 => server.kill(VANISHED_SILENCE),
            _ => server.stop().await,
        }
    }

    fn kill_all(&self, ordinals: &[usize]) {
        for &ordinal in ordinals {
            self.server(ordinal).inspect(|server| server.kill(VANISHED_SILENCE));
            self.draw_address(ordinal);
        }
    }

    fn draw_address(&self, ordinal: usize) {
        if self.world().chance(self.move_percent) {
            self.pods().all.lock()[ordinal].address = self.pods().new_address();
        }
    }

    /// Starts a deleted pod, mostly soon.
    async fn schedule(&self, ordinal: usize) -> Arc<Server> {
        let world = self.world();
        world.sleep(world.random_ms(0, if world.chance(80) { 1000 } else { 15_000 })).await;
        self.draw_address(ordinal);
        self.start(ordinal)
    }

    fn start(&self, ordinal: usize) -> Arc<Server> {
        Server::start(&self.cluster, self.pods().get(ordinal))
    }

    async fn start_together(&self, ordinals: Vec<usize>) {
        let spread_ms = self.world().pick(&[1, 1, 500, 8000]).expect("not empty");
        for ordinal in ordinals {
            self.start(ordinal);
            self.world().sleep(self.world().random_ms(0, spread_ms)).await;
        }
    }

    /// Waits until all pods are ready, when a budget of one allows the next disruption.
    pub async fn await_budget(&self) -> Checked {
        self.await_ready(0..self.size).await?;
        self.world().log(|| "kubernetes: all pods are ready".into());
        Ok(())
    }

    async fn await_ready(&self, ordinals: std::ops::Range<usize>) -> Checked {
        let until = self.world().now() + REPAIR_TIME;
        let obstacle = |ordinal| Some((ordinal, self.server(ordinal)?.obstacle()?));
        while let Some((ordinal, why)) = ordinals.clone().find_map(obstacle) {
            if self.world().now() > until {
                return Err(format!("kvkeep-{ordinal} does not become ready: {why}"));
            }
            self.world().sleep(PROBE_EVERY).await;
        }
        Ok(())
    }

    async fn require_unready(&self, server: &Server, volume: &str) -> Checked {
        let until = self.world().now() + self.world().random_ms(100, 12_000);
        while self.world().now() < until {
            if server.obstacle().is_none() {
                return Err(format!("{} is ready on {volume}", server.pod.name));
            }
            self.world().sleep(PROBE_EVERY).await;
        }
        Ok(())
    }
}
