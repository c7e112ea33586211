//! Prefetch: loads parts into DRAM before a get asks for them.

use std::sync::Arc;

use kvkeep_core::Digest;
use kvkeep_turns::FairQueue;

use super::promotion::Promoter;
use super::storage::Storage;
use super::{Caller, SLICE_KEYS};

/// Most prefetch reads that run at the same time.
const MAX_PREFETCH_READS: u64 = 64;

/// Limits how many prefetched parts wait, and how many are read at a time.
pub struct Prefetcher {
    storage: Arc<Storage>,
    promoter: Arc<Promoter>,
    queue: Arc<FairQueue>,
    turns: Arc<FairQueue>,
}

impl Prefetcher {
    pub(super) fn new(storage: &Arc<Storage>, promoter: &Arc<Promoter>, max_queue: u32) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            promoter: Arc::clone(promoter),
            queue: FairQueue::keeping_room(max_queue.into()),
            turns: FairQueue::without_room(MAX_PREFETCH_READS),
        })
    }

    /// Starts loading parts into DRAM in the background. Returns (started, already there, refused).
    pub fn prefetch(self: &Arc<Self>, caller: Caller, digests: &[Digest]) -> (u32, u32, u32) {
        let mut started = 0;
        let mut already = 0;
        let mut refused = 0;
        for slice in digests.chunks(SLICE_KEYS) {
            for located in slice.iter().flat_map(|d| self.storage.located(d)) {
                if located.slot.is_some() {
                    already += 1;
                    continue;
                }
                let Some(place) = self.queue.try_take(caller.tenant, 1) else {
                    refused += 1;
                    self.storage.counters.prefetch_refused.one();
                    continue;
                };
                started += 1;
                let prefetcher = Arc::clone(self);
                let queued = self.promoter.turns.backlog.add(caller.tenant, located.len.into());
                tokio::spawn(async move {
                    let _turn = prefetcher.turns.take(caller.tenant, 1).await;
                    // The read takes its place in the backlog. Its state is boxed, so that waiting tasks stay small.
                    drop(queued);
                    Box::pin(prefetcher.promoter.read_up(caller, &located, None)).await;
                    drop(place);
                });
            }
        }
        (started, already, refused)
    }
}
