//! Exchanges observations between the eviction policies of the nodes.
//!
//! Each node sees only some of the requests and some blocks of a prefix, so on its own it would misjudge their value.
//! [`SharedPolicy`] carries the messages, and [`PooledDirectory`] applies them.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kvkeep_cluster::PrefixHash;
use kvkeep_cluster::pool::EvictionCost;
use kvkeep_core::directory::{Level, PeerObservations};
use kvkeep_store::{BlockStore, SLICE_KEYS};

use super::pooling::Pooling;
use super::spill::Spiller;
use super::{Cluster, MAX_HISTORIES, RemoteNode};
use crate::tasks::spawn_walk;

/// Time between two exchanges.
const EXCHANGE_EVERY: Duration = Duration::from_millis(50);
/// Time between two reports of the policy's observations, on its own clock. A report has about 160 KB.
const REPORT_EVERY: Duration = Duration::from_secs(30);
/// A cost that has changed by this factor is sent before the next regular heartbeat.
const URGENT_CHANGE: f32 = 1.5;
/// Gaps take at most one of this many equal shares of the advertisements.
const GAP_SHARE: usize = 16;

/// Exchanges the observations of this node's eviction policy with the other nodes.
pub(super) struct SharedPolicy {
    pub cluster: Arc<Cluster>,
    pub pooling: Arc<Pooling>,
    pub spiller: Arc<Spiller>,
    pub blocks: Arc<BlockStore>,
}

impl SharedPolicy {
    /// Runs until this node stops.
    pub(super) async fn exchange(self: Arc<Self>) {
        let mut reported = None;
        while self.blocks.stopping().run_until_cancelled(tokio::time::sleep(EXCHANGE_EVERY)).await.is_some() {
            let pools = self.pooling.is_active();
            let now = self.blocks.clock.policy();
            let others_pool = self.nodes().iter().any(|node| node.health.lock().status().pools);
            self.pooling.others_pool.store(others_pool, Ordering::Relaxed);
            let is_shared = pools || others_pool;
            if is_shared && reported.is_none() {
                self.join();
            }
            self.exchange_histories().await;
            self.advertise_gaps().await;
            self.blocks.sharing.end_waits();
            self.set_status(pools, is_shared);
            if is_shared && reported.is_none_or(|at| now.since(at) >= REPORT_EVERY) {
                reported = Some(now);
                spawn_walk(&self, Self::exchange_observations).await;
            } else if !is_shared && reported.take().is_some() {
                self.blocks.sharing.learn_from(PeerObservations::default());
            }
        }
    }

    fn nodes(&self) -> Vec<Arc<RemoteNode>> {
        self.cluster.nodes.read().values().cloned().collect()
    }

    fn join(&self) {
        let level = if self.blocks.has_nvme() { Level::Lower } else { Level::Upper };
        let index = Arc::clone(&self.cluster.index);
        self.blocks.sharing.join(level, Box::new(move |digest| index.contains(PrefixHash::from(digest).continued())));
    }

    fn set_status(&self, pools: bool, is_shared: bool) {
        let new = (pools, is_shared.then(|| self.spiller.eviction_cost()).flatten());
        let mut status = self.cluster.status.lock();
        let is_urgent = status.pools != pools || status.eviction_cost.is_some() != new.1.is_some();
        let [before, now] = [status.eviction_cost, new.1].map(|cost| cost.map_or(0.0, EvictionCost::uses_per_s));
        (status.pools, status.eviction_cost) = new;
        if is_urgent || before.max(now) > URGENT_CHANGE * before.min(now) {
            self.cluster.advertised.send_modify(|_| {});
        }
    }

    /// Tells the policy what the other nodes have stored, and them what it remembers of those blocks.
    async fn exchange_histories(&self) {
        let stored = std::mem::take(&mut *self.cluster.stored_elsewhere.lock());
        let mut histories = HashMap::new();
        for slice in stored.chunks(SLICE_KEYS) {
            histories.extend(self.blocks.sharing.stored_elsewhere(slice));
            tokio::task::yield_now().await;
        }
        for node in self.nodes() {
            let received = {
                let mut mail = node.policy.lock();
                let room = MAX_HISTORIES - mail.unsent.histories.len();
                mail.unsent.histories.extend(histories.iter().take(room));
                Vec::from_iter(std::mem::take(&mut mail.received.histories))
            };
            self.blocks.sharing.recall(&received);
        }
        if !histories.is_empty() {
            self.cluster.advertised.send_modify(|_| {});
        }
    }

    /// Asks the other nodes to keep the blocks before the pieces that this one has.
    async fn advertise_gaps(&self) {
        let changed = Vec::from_iter(self.blocks.sharing.changed_gaps());
        for slice in changed.chunks(SLICE_KEYS) {
            tokio::task::yield_now().await;
            let are_gaps = Vec::from_iter(slice.iter().map(|digest| self.blocks.sharing.is_gap(digest)));
            let mut own = self.cluster.advertisements.lock();
            let mut gaps = self.cluster.gaps.lock();
            for (digest, is_gap) in slice.iter().zip(are_gaps) {
                let has_room = gaps.len() < own.limit() / GAP_SHARE;
                let has_changed = if is_gap { has_room && gaps.insert(*digest) } else { gaps.remove(digest) };
                if has_changed {
                    own.set(PrefixHash::from(digest).continued(), is_gap);
                    self.cluster.advertised.send_modify(|_| {});
                }
            }
        }
    }

    fn exchange_observations(&self) {
        let own = Bytes::from(self.blocks.sharing.learned());
        let swap = |node: &Arc<RemoteNode>| {
            let mut mail = node.policy.lock();
            mail.unsent.learned = own.clone();
            mail.received.learned.clone()
        };
        let received: Vec<_> = self.nodes().iter().map(swap).collect();
        let peers = PeerObservations::sum(received.iter().map(|bytes| &bytes[..]));
        self.blocks.sharing.learn_from(peers);
    }
}
