//! [`ClusterMember`]: what an open node does in its cluster.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_store::BlockStore;

use super::Cluster;
use super::advertise::Advertiser;
use super::membership::Membership;
use super::placer::Placer;
use super::pooling::Pooling;
use super::remote::RemoteBlocks;
use super::shared_policy::SharedPolicy;
use super::spill::Spiller;
use crate::catalogue::Registry;
use crate::catalogue::consensus::ConsensusGroup;
use crate::config::Config;
use crate::telemetry::counters::NodeCounters;

/// The parts of the cluster that exist once the node is open.
pub(crate) struct ClusterMember {
    pub connections: Arc<Cluster>,
    pub membership: Arc<Membership>,
    pub remote: Arc<RemoteBlocks>,
    pub spiller: Arc<Spiller>,
    advertiser: Arc<Advertiser>,
    placer: Arc<Placer>,
    policy: Arc<SharedPolicy>,
    blocks: Arc<BlockStore>,
}

impl ClusterMember {
    /// `sessions` is the second raft group, beside that of the catalogue.
    pub fn new(
        config: &Config,
        connections: Arc<Cluster>,
        blocks: &Arc<BlockStore>,
        catalogue: &Arc<Registry>,
        sessions: &ConsensusGroup,
        counters: &Arc<NodeCounters>,
    ) -> Arc<Self> {
        let membership = Membership::new(&connections, catalogue, sessions);
        let (pooling, config) = (Pooling::new(config, blocks), &config.cluster);
        let remote =
            RemoteBlocks::new(&connections, &pooling, blocks, Duration::from_millis(config.lookup_timeout_ms.into()));
        let spiller = Spiller::new(&connections, &membership, &pooling, blocks, counters, config.spill_bytes_per_s.0);
        let advertiser = Advertiser::new(&connections, &membership, &spiller, blocks);
        let placer = Arc::new(Placer {
            cluster: Arc::clone(&connections),
            pooling: Arc::clone(&pooling),
            spiller: Arc::clone(&spiller),
            blocks: Arc::clone(blocks),
            counters: Arc::clone(counters),
        });
        let policy = Arc::new(SharedPolicy {
            cluster: Arc::clone(&connections),
            pooling,
            spiller: Arc::clone(&spiller),
            blocks: Arc::clone(blocks),
        });
        Arc::new(Self {
            connections,
            membership,
            remote,
            spiller,
            advertiser,
            placer,
            policy,
            blocks: Arc::clone(blocks),
        })
    }

    /// Starts the background work.
    pub fn start(&self) {
        self.blocks.spawn(Arc::clone(&self.membership).maintain_members(self.blocks.stopping().clone()));
        self.blocks.spawn(Arc::clone(&self.advertiser).advertise());
        self.blocks.spawn(Arc::clone(&self.advertiser).measure_load());
        self.blocks.spawn(Arc::clone(&self.spiller).spill());
        self.blocks.spawn(Arc::clone(&self.remote.moves).settle());
        self.blocks.spawn(Arc::clone(&self.placer).place());
        self.blocks.spawn(Arc::clone(&self.policy).exchange());
    }
}
