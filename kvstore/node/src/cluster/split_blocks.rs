//! [`SplitBlocks`]: notices engines whose ranks use different nodes. Each of these nodes then gets only some parts of a block, so that
//! every put succeeds and no lookup hits.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::{Digest, KvLayout};
use kvkeep_proto::v1;
use kvkeep_store::put::PutRequest;
use kvkeep_store::{BlockStore, Caller};
use parking_lot::Mutex;

use super::Cluster;

/// Shortest time between two samples.
const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of samples.
const MAX_SAMPLES: usize = 128;
/// The slowest rank has this long to put its part.
const COMPLETE_WITHIN: Duration = Duration::from_secs(5);
/// A sample counts for this long, so that the warning ends on a node that the engine has left.
const FORGET_AFTER: Duration = Duration::from_secs(300);
/// Fewer split blocks can come from a failover, during which the ranks move one after the other.
const MIN_SPLIT: usize = 3;
/// The same for less than one in this many samples, since a rank can drop the put of a cancelled request.
const ONE_IN: usize = 10;

/// A block of which a client has put a part.
#[derive(Clone)]
struct Sample {
    at: Instant,
    namespace: Arc<NamespaceRecord>,
    digest: Digest,
}

/// Samples the blocks that several ranks must put, and checks later whether all have done so.
pub(crate) struct SplitBlocks {
    cluster: Arc<Cluster>,
    blocks: Arc<BlockStore>,
    samples: Mutex<VecDeque<Sample>>,
}

impl SplitBlocks {
    pub(super) fn new(cluster: &Arc<Cluster>, blocks: &Arc<BlockStore>) -> Self {
        Self { cluster: Arc::clone(cluster), blocks: Arc::clone(blocks), samples: Mutex::default() }
    }

    /// Takes a sample of a client's put, if one is due.
    pub(crate) fn note(&self, caller: Caller, put: &PutRequest) {
        let Ok((namespace, _)) = self.blocks.namespace_of(caller, put.handle) else { return };
        let Some(block) = put.blocks.first().filter(|_| has_several_ranks(&namespace.layout)) else { return };
        let at = Instant::now();
        let mut samples = self.samples.lock();
        if samples.back().is_some_and(|last| at.saturating_duration_since(last.at) < SAMPLE_EVERY) {
            return;
        }
        if samples.len() == MAX_SAMPLES {
            samples.pop_front();
        }
        let digest = self.blocks.digests(caller, put.handle, [block.key.as_bytes()])[0];
        samples.push_back(Sample { at, namespace, digest });
    }

    /// Returns a warning if many recent blocks are whole on no node.
    pub(crate) fn warning(&self) -> Option<v1::Problem> {
        let inventory = &self.blocks.inventory;
        let mut samples = self.samples.lock().clone();
        samples.retain(|sample| {
            (COMPLETE_WITHIN..FORGET_AFTER).contains(&sample.at.elapsed())
                && !inventory.located(&sample.digest).is_empty()
        });
        let stored = samples.len();
        // The save of a session gathers the parts on one node.
        samples
            .retain(|Sample { digest, .. }| !inventory.is_whole(digest) && !self.cluster.index.contains(digest.into()));
        let split = samples.len();
        let namespace = &samples.back().filter(|_| split >= MIN_SPLIT && split * ONE_IN >= stored)?.namespace;
        Some(v1::Problem {
            problem: format!(
                "{split} of {stored} sampled new blocks lack the parts of some ranks, so lookups miss them, most recently in the \
                 namespace {} of the tenant {}",
                namespace.name, namespace.tenant_name
            ),
            next_step: "connect all ranks of an engine to the same node (docs/reference/grpc.md#several-ranks), or find the rank \
                        whose puts fail"
                .to_owned(),
        })
    }
}

fn has_several_ranks(layout: &KvLayout) -> bool {
    layout.topology.pp > 1 || layout.groups.iter().any(|group| group.ranks > 1)
}
