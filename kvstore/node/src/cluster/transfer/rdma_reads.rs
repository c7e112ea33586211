//! The RDMA reads of one call.
//!
//! Each part has a task, so that all are verified in parallel and none depends on the call, which can be dropped at any time. A
//! task waits for its predecessor before it stores its part, because the eviction policy expects a prefix in its order.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::{MissReason, PartStatus};
use kvkeep_memory::cold_sums::cold_sums;
use kvkeep_proto::v1;
use kvkeep_store::BlockStore;
use kvkeep_store::read_coalescing::ReadOutcome;
use tokio::task::JoinHandle;

use super::wanted_parts::{AnnouncedPart, Arrival, WantedPart};
use crate::rdma::RdmaLink;

/// The reads of the parts that the other node has lent.
pub(super) struct RdmaReads<'a> {
    blocks: &'a Arc<BlockStore>,
    links: &'a [Arc<RdmaLink>],
    timeout: Duration,
    /// The task of the latest part. It returns all parts so far that have failed.
    last: Option<JoinHandle<Vec<WantedPart>>>,
}

impl<'a> RdmaReads<'a> {
    pub(super) fn new(blocks: &'a Arc<BlockStore>, links: &'a [Arc<RdmaLink>], timeout: Duration) -> Self {
        Self { blocks, links, timeout, last: None }
    }

    /// Begins to read a part into a slot. A client's memory is never the target, since its cancel flag cannot stop a card.
    pub(super) async fn begin(&mut self, part: WantedPart, announced: AnnouncedPart, from: &v1::RdmaLocation) {
        let meta = &announced.meta;
        let Some(slot) = self.blocks.slot_for_transfer(meta.tenant, meta.handle.namespace, meta.len).await else {
            return part.end(Arrival::Read(ReadOutcome::No(PartStatus::Throttled, MissReason::Late)));
        };
        let reading = RdmaLink::read(self.links, from, slot, self.timeout);
        let blocks = Arc::clone(self.blocks);
        let earlier = self.last.take();
        self.last = Some(crate::tasks::spawn(async move {
            let slot = async { reading?.await }.await;
            let slot =
                slot.filter(|slot| slot.bytes().is_ok_and(|bytes| cold_sums(bytes).finish() == announced.meta.sums));
            let mut failed = failed_parts(earlier).await;
            if slot.is_some() {
                blocks.counters.peer_rdma_bytes.add(announced.meta.len.into());
                let arrival = announced.deliver(&blocks, slot, part.why.stored_for()).await;
                part.end(arrival);
            } else {
                blocks.counters.rdma_repeated_parts.one();
                failed.push(part);
            }
            failed
        }));
    }

    /// Waits for all reads, and returns the parts that must be repeated over TCP.
    pub(super) async fn finish(self) -> Vec<WantedPart> {
        failed_parts(self.last).await
    }
}

async fn failed_parts(task: Option<JoinHandle<Vec<WantedPart>>>) -> Vec<WantedPart> {
    match task {
        Some(task) => task.await.unwrap_or_default(),
        None => Vec::new(),
    }
}
