//! Advertises the prefixes of this node: it reads the events of the block store, and looks up whether the block is complete.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvkeep_cluster::{PrefixHash, is_advertised};
use kvkeep_core::events::EventsRead;
use kvkeep_core::{Digest, Handle};
use kvkeep_store::SLICE_KEYS;

use super::Cluster;
use super::overview::RepairRate;
use crate::node::Node;

/// Maximum number of events that are read at once.
const MAX_EVENTS: usize = 4096;
/// Time from an event until it is read, so that many are read at once.
const COLLECT_FOR: Duration = Duration::from_millis(10);
/// Time between two comparisons with the whole directory. They repair mistakes that events cannot repair.
const COMPARE_EVERY: Duration = Duration::from_secs(600);
/// Time between two measurements of the load, and between two removals of old entries from the prefix index.
const MEASURE_EVERY: Duration = Duration::from_millis(500);

impl Node {
    /// Keeps the advertisements up to date until this node stops.
    pub(crate) async fn advertise(self: Arc<Self>, cluster: Arc<Cluster>) {
        let mut latest = self.blocks.journal.latest();
        let mut seen = *latest.borrow_and_update();
        self.compare_directory(&cluster).await;
        let mut compared = tokio::time::Instant::now();
        loop {
            tokio::select! {
                () = self.blocks.stopping().cancelled() => return,
                _ = latest.changed() => tokio::time::sleep(COLLECT_FOR).await,
                () = tokio::time::sleep_until(compared + COMPARE_EVERY) => {}
            }
            let newest = *latest.borrow_and_update();
            while seen < newest {
                match self.blocks.journal.events_after(seen, MAX_EVENTS) {
                    EventsRead::Events(events) => {
                        let Some(last) = events.last().map(|event| event.sequence) else { break };
                        seen = last;
                        let changed = events.iter().filter(|e| self.counts(e.event.handle, e.event.index));
                        let digests: HashSet<Digest> = changed.map(|e| e.event.digest).collect();
                        self.set_advertised(&cluster, &digests.into_iter().collect::<Vec<_>>());
                    }
                    EventsRead::Gap { newest } => {
                        seen = newest;
                        compared = tokio::time::Instant::now() - COMPARE_EVERY;
                    }
                }
                tokio::task::yield_now().await;
            }
            seen = seen.max(newest);
            if compared.elapsed() >= COMPARE_EVERY {
                self.compare_directory(&cluster).await;
                compared = tokio::time::Instant::now();
            }
        }
    }

    /// Whether a block is advertised if it is cached.
    fn counts(&self, handle: Handle, index: u32) -> bool {
        let namespace = self.blocks.views.any(handle.namespace);
        namespace.is_some_and(|n| is_advertised(index, n.layout.tokens_per_block))
    }

    fn set_advertised(&self, cluster: &Cluster, digests: &[Digest]) {
        for slice in digests.chunks(SLICE_KEYS) {
            let cached: Vec<bool> = {
                let directory = self.blocks.directory();
                slice.iter().map(|digest| directory.durability(digest).is_some()).collect()
            };
            let mut own = cluster.advertisements.lock();
            slice.iter().zip(cached).for_each(|(digest, is_cached)| own.set(digest.into(), is_cached));
            let changes = own.changes();
            drop(own);
            cluster.advertised.send_if_modified(|known| std::mem::replace(known, changes) != changes);
        }
    }

    /// Compares the advertisements with the whole directory.
    async fn compare_directory(&self, cluster: &Cluster) {
        let (mut cached, mut cursor) = (HashSet::new(), Some(0));
        while let Some(at) = cursor {
            let (views, next) = self.blocks.scan(at, SLICE_KEYS);
            let counted = views.iter().filter(|view| self.counts(view.handle, view.index));
            cached.extend(counted.map(|view| PrefixHash::from(&view.digest)));
            cursor = next;
            tokio::task::yield_now().await;
        }
        let changes = {
            let mut own = cluster.advertisements.lock();
            own.replace(&cached);
            own.changes()
        };
        cluster.advertised.send_if_modified(|known| std::mem::replace(known, changes) != changes);
    }

    /// Measures load and free space of this node for the others, and removes old entries from the prefix index, until this node stops.
    pub(crate) async fn measure_load(self: Arc<Self>, cluster: Arc<Cluster>) {
        let mut before = self.blocks.counters.get_bytes.get();
        let mut repair = RepairRate::default();
        loop {
            let now = self.blocks.counters.get_bytes.get();
            let mib = (now - std::mem::replace(&mut before, now)) >> 20;
            let repair_rate = repair.update(self.counters.repaired_bytes.get(), MEASURE_EVERY);
            cluster.repair_bytes_per_s.store(repair_rate, Ordering::Relaxed);
            // Nodes without free space get no replicas of other sessions.
            let free_bytes = if self.is_draining(&cluster) { 0 } else { self.room_for_sessions() };
            let accepted = self.accepted_prefixes(&cluster);
            let was_full = {
                let mut status = cluster.status.lock();
                status.load = u32::try_from(mib).unwrap_or(u32::MAX);
                status.accepted = accepted;
                std::mem::replace(&mut status.free_bytes, free_bytes) == 0
            };
            if was_full && free_bytes > 0 {
                // The next heartbeat is sent at once, so that this node gets replicas soon after its start.
                cluster.advertised.send_modify(|_| {});
            }
            cluster.index.sweep();
            if self.blocks.stopping().run_until_cancelled(tokio::time::sleep(MEASURE_EVERY)).await.is_none() {
                return;
            }
        }
    }
}
