//! [`ClusterMember`]: what an open node does in its cluster.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_store::BlockStore;

use super::Cluster;
use super::advertise::Advertiser;
use super::membership::Membership;
use super::remote::RemoteBlocks;
use super::spill::Spiller;
use crate::catalogue::Registry;
use crate::catalogue::consensus::ConsensusGroup;
use crate::config::ClusterSection;
use crate::telemetry::counters::NodeCounters;

/// The parts of the cluster that exist once the node is open.
pub(crate) struct ClusterMember {
    pub connections: Arc<Cluster>,
    pub membership: Arc<Membership>,
    pub remote: Arc<RemoteBlocks>,
    pub spiller: Arc<Spiller>,
    advertiser: Arc<Advertiser>,
    blocks: Arc<BlockStore>,
}

impl ClusterMember {
    /// `sessions` is the second raft group, beside that of the catalogue.
    pub fn new(
        config: &ClusterSection,
        connections: Arc<Cluster>,
        blocks: &Arc<BlockStore>,
        catalogue: &Arc<Registry>,
        sessions: &ConsensusGroup,
        counters: &Arc<NodeCounters>,
    ) -> Arc<Self> {
        let membership = Membership::new(&connections, catalogue, sessions);
        let remote = RemoteBlocks::new(&connections, blocks, Duration::from_millis(config.lookup_timeout_ms.into()));
        let spiller = Spiller::new(&connections, &membership, blocks, counters, config.spill_bytes_per_s.0);
        let advertiser = Advertiser::new(&connections, &membership, &spiller, blocks);
        Arc::new(Self { connections, membership, remote, spiller, advertiser, blocks: Arc::clone(blocks) })
    }

    /// Starts the background work.
    pub fn start(&self) {
        self.blocks.spawn(Arc::clone(&self.membership).maintain_members(self.blocks.stopping().clone()));
        self.blocks.spawn(Arc::clone(&self.advertiser).advertise());
        self.blocks.spawn(Arc::clone(&self.advertiser).measure_load());
        self.blocks.spawn(Arc::clone(&self.spiller).spill());
        self.blocks.spawn(Arc::clone(&self.remote.moves).settle());
    }
}
