//! Builds the cluster's components that need an open node, and starts their background work. [`ClusterMember`] owns
//! them.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::session::SessionTable;
use kvkeep_store::BlockStore;
use parking_lot::RwLock;

use super::advertise::{Advertiser, room_for_sessions};
use super::membership::Membership;
use super::placer::Placer;
use super::pooling::Pooling;
use super::rdma_links::ClusterLinks;
use super::remote::RemoteBlocks;
use super::shared_policy::SharedPolicy;
use super::spill::Spiller;
use super::split_blocks::SplitBlocks;
use super::{Cluster, rendezvous, witness};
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
    pub split_blocks: SplitBlocks,
}

impl ClusterMember {
    /// `sessions` is the second raft group, beside that of the catalogue.
    pub fn new(
        config: &Config,
        connections: Arc<Cluster>,
        blocks: &Arc<BlockStore>,
        catalogue: &Arc<Registry>,
        sessions: &ConsensusGroup,
        session_table: Arc<RwLock<SessionTable>>,
        counters: &Arc<NodeCounters>,
    ) -> Arc<Self> {
        let membership = Arc::new(Membership {
            cluster: Arc::clone(&connections),
            catalogue: Arc::clone(catalogue),
            groups: [catalogue.group().clone(), sessions.clone()],
            sessions: session_table,
            gone_after: Duration::from_millis(config.cluster.replace_after_ms),
        });
        let links = ClusterLinks::new(&config.rdma, &connections, blocks);
        let pooling = Pooling::new(config, blocks);
        let config = &config.cluster;
        let remote = RemoteBlocks::new(
            &connections,
            &pooling,
            links,
            blocks,
            Duration::from_millis(config.lookup_timeout_ms.into()),
        );
        let spiller = Spiller::new(&connections, &membership, &pooling, blocks, counters, config.spill_bytes_per_s);
        let split_blocks = SplitBlocks::new(&connections, blocks);
        Arc::new(Self { connections, membership, remote, spiller, split_blocks })
    }

    /// Fails if this node runs on an outdated copy of its data folder, whose contents nobody may use.
    pub fn check_folder(&self) -> kvkeep_core::Result<()> {
        self.connections.identity.witness.check_own()
    }

    /// The same for an operator.
    pub fn folder_problem(&self) -> Option<kvkeep_proto::v1::Problem> {
        self.connections.identity.witness.problem()
    }

    /// Starts the work that must run while the node opens. `seeds` are the entries of `--join`.
    pub fn prepare(connections: &Arc<Cluster>, seeds: &[String]) {
        crate::tasks::spawn(witness::review_starts(Arc::clone(connections)));
        crate::tasks::spawn(witness::store_marks(Arc::clone(connections)));
        crate::tasks::spawn(rendezvous::find_members(Arc::clone(connections), seeds.to_vec()));
    }

    /// Starts the background work.
    pub fn start(&self, blocks: &Arc<BlockStore>, counters: &Arc<NodeCounters>) {
        let advertiser = Arc::new(Advertiser {
            cluster: Arc::clone(&self.connections),
            membership: Arc::clone(&self.membership),
            spiller: Arc::clone(&self.spiller),
            blocks: Arc::clone(blocks),
            counters: Arc::clone(counters),
        });
        let placer = Arc::new(Placer {
            cluster: Arc::clone(&self.connections),
            pooling: Arc::clone(&self.remote.pooling),
            spiller: Arc::clone(&self.spiller),
            blocks: Arc::clone(blocks),
            counters: Arc::clone(counters),
        });
        let policy = Arc::new(SharedPolicy {
            cluster: Arc::clone(&self.connections),
            pooling: Arc::clone(&self.remote.pooling),
            spiller: Arc::clone(&self.spiller),
            blocks: Arc::clone(blocks),
        });
        // Until its first measurement, the node would seem full, and would not wait for the copies that it can take.
        self.connections.status.lock().free_bytes = room_for_sessions(blocks);
        blocks.spawn(Arc::clone(&self.membership).maintain_members(blocks.stopping().clone()));
        blocks.spawn(Arc::clone(&advertiser).advertise());
        blocks.spawn(advertiser.measure_load());
        blocks.spawn(Arc::clone(&self.spiller).spill());
        blocks.spawn(Arc::clone(&self.remote.moves).settle());
        blocks.spawn(Arc::clone(&self.remote.links).maintain());
        blocks.spawn(placer.place());
        blocks.spawn(policy.exchange());
    }
}
