//! Advertises the prefixes of this node: it reads the events of the block store, and looks up whether the block is complete.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::{BlockSample, PrefixHash, Spacing};
use kvkeep_core::events::EventsRead;
use kvkeep_core::{Digest, Handle, Tier};
use kvkeep_store::{BlockStore, SLICE_KEYS};

use super::Cluster;
use super::membership::Membership;
use super::spill::Spiller;
use crate::telemetry::counters::NodeCounters;

/// Maximum number of events that are read at once.
const MAX_EVENTS: usize = 4096;
/// Time from an event until it is read, so that many are read at once.
const COLLECT_FOR: Duration = Duration::from_millis(10);
/// Time between two comparisons with the whole directory. They repair mistakes that events cannot repair.
const COMPARE_EVERY: Duration = Duration::from_secs(600);
/// Time between two measurements of the load, and between two removals of old entries from the prefix index.
const MEASURE_EVERY: Duration = Duration::from_millis(500);

/// Tells the other nodes which prefixes this one has, and how busy and how full it is.
pub(super) struct Advertiser {
    pub cluster: Arc<Cluster>,
    pub membership: Arc<Membership>,
    pub spiller: Arc<Spiller>,
    pub blocks: Arc<BlockStore>,
    pub counters: Arc<NodeCounters>,
}

impl Advertiser {
    /// Keeps the advertisements up to date until this node stops.
    pub(super) async fn advertise(self: Arc<Self>) {
        let mut latest = self.blocks.journal.latest();
        let mut seen = *latest.borrow_and_update();
        let mut spacing = self.compare_directory().await;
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
                        let changed =
                            events.iter().filter(|e| self.spacing_of(e.event.handle, e.event.index) >= Some(spacing));
                        let digests: HashSet<Digest> = changed.map(|e| e.event.digest).collect();
                        self.set_advertised(&digests.into_iter().collect::<Vec<_>>());
                    }
                    EventsRead::Gap { newest } => {
                        seen = newest;
                        compared = tokio::time::Instant::now() - COMPARE_EVERY;
                    }
                }
                tokio::task::yield_now().await;
            }
            seen = seen.max(newest);
            if compared.elapsed() >= COMPARE_EVERY || spacing < Spacing::WIDEST && self.is_crowded() {
                spacing = self.compare_directory().await;
                compared = tokio::time::Instant::now();
            }
        }
    }

    /// `None`: the namespace was removed.
    fn spacing_of(&self, handle: Handle, index: u32) -> Option<Spacing> {
        Some(Spacing::of(index, self.blocks.views.any(handle.namespace)?.layout.tokens_per_block))
    }

    /// Whether the advertisements are about to reach their limit.
    fn is_crowded(&self) -> bool {
        let own = self.cluster.advertisements.lock();
        own.len() * 8 > own.limit() * 7
    }

    fn set_advertised(&self, digests: &[Digest]) {
        for slice in digests.chunks(SLICE_KEYS) {
            let cached = self.blocks.inventory.are_whole(slice);
            let mut own = self.cluster.advertisements.lock();
            slice.iter().zip(cached).for_each(|(digest, is_cached)| own.set(digest.into(), is_cached));
            let changes = own.changes();
            drop(own);
            self.cluster.advertised.send_if_modified(|known| std::mem::replace(known, changes) != changes);
        }
    }

    /// Compares the advertisements with the whole directory. Returns the spacing that leaves a quarter of their limit for new blocks.
    async fn compare_directory(&self) -> Spacing {
        let (mut sample, mut cursor) = (BlockSample::new(self.cluster.advertisements.lock().limit() * 3 / 4), Some(0));
        while let Some(at) = cursor {
            let (views, next) = self.blocks.inventory.scan(at, SLICE_KEYS);
            for view in views {
                if let Some(spacing) = self.spacing_of(view.handle, view.index) {
                    sample.add(PrefixHash::from(&view.digest), spacing);
                }
            }
            cursor = next;
            tokio::task::yield_now().await;
        }
        let (spacing, mut cached) = sample.finish();
        let gaps = Vec::from_iter(self.cluster.gaps.lock().iter().copied());
        for closed in gaps.iter().filter(|digest| !self.blocks.sharing.is_gap(digest)) {
            self.cluster.gaps.lock().remove(closed);
        }
        let changes = {
            let mut own = self.cluster.advertisements.lock();
            cached.extend(self.cluster.gaps.lock().iter().map(|digest| PrefixHash::from(digest).continued()));
            own.replace(&cached);
            own.changes()
        };
        self.cluster.advertised.send_if_modified(|known| std::mem::replace(known, changes) != changes);
        spacing
    }

    /// Measures load and free space of this node for the others, and removes old entries from the prefix index, until this node stops.
    pub(super) async fn measure_load(self: Arc<Self>) {
        let mut before = self.blocks.counters.get_bytes.get();
        let mut was_full = true;
        loop {
            let now = self.blocks.counters.get_bytes.get();
            let mib = (now - std::mem::replace(&mut before, now)) >> 20;
            // Nodes without free space get no replicas of other sessions.
            let free_bytes = if self.membership.is_draining() { 0 } else { room_for_sessions(&self.blocks) };
            let accepted = self.spiller.accepted_prefixes();
            {
                let mut status = self.cluster.status.lock();
                status.load = u32::try_from(mib).unwrap_or(u32::MAX);
                status.accepted = accepted;
                status.free_bytes = free_bytes;
                status.repaired_bytes = self.counters.repaired_bytes.get();
            }
            if std::mem::replace(&mut was_full, free_bytes == 0) && free_bytes > 0 {
                // The next heartbeat is sent at once, so that this node gets replicas soon after its start.
                self.cluster.advertised.send_modify(|_| {});
            }
            self.cluster.index.sweep();
            if self.blocks.stopping().run_until_cancelled(tokio::time::sleep(MEASURE_EVERY)).await.is_none() {
                return;
            }
        }
    }
}

/// Free bytes on NVMe for sessions. 0 if the tier has refused a part, or takes no more writes.
pub(crate) fn room_for_sessions(blocks: &BlockStore) -> u64 {
    let usage = blocks.usage();
    let nvme = usage.tiers().find(|tier| tier.tier == Tier::Nvme && !tier.full && !tier.read_only);
    // A tier without free bytes that is not full evicts cached blocks.
    nvme.map_or(0, |tier| tier.free_bytes.max(1))
}
