//! Parts that another node has. The node transfers their bytes; this module gives them memory and stores them, so that the next
//! get finds them here. All callers that need the same part share one transfer, if it succeeds.
//!
//! A transferred part is stored like a part of a put with durability `cached`, and is also written to NVMe in the background. A
//! [borrowed](TransferReason::Borrow) one is written only if its conversation continues on this node.

use std::future::Future;
use std::time::Duration;

use kvkeep_core::directory::{Inserted, Placed};
use kvkeep_core::{
    Digest, HistoryEvent, MissReason, NamespaceId, PartMeta, PartStatus, RequestInfo, TenantId, Tier, Version,
};
use kvkeep_tiers::dram::Reserved;

use super::get::{Fetched, PartRead};
use super::read_coalescing::ReadOutcome;
use super::{BlockStore, Caller, SLICE_KEYS};

/// Stands for "the version that the other node has" among the running reads. No stored part has this version.
const ANY_VERSION: Version = Version(0);

/// A part is copied to this node for one of these reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferReason {
    /// A client or a replica needs it now.
    Get,
    /// A client needs it now, and the other node keeps it. It stays in DRAM, unless [`BlockStore::keep_prefix`] follows.
    Borrow,
    /// A session is restored, which can be larger than DRAM, or the other node drops its copy. So the part waits for its place in the queue for NVMe.
    Restore,
    /// Another node evicts it, and nobody needs it here.
    Spill {
        /// Time since its last use.
        idle: Duration,
    },
}

/// The hit for a verified part of another node that this one does not store. Its slot is free again when the hit is dropped.
pub fn pass_on(store: &BlockStore, slot: Reserved, meta: PartMeta) -> Option<Fetched> {
    let at = slot.publish(&meta).ok()?;
    let (part, len) = (store.storage.arena.pin(at), meta.len as usize);
    store.storage.arena.free(at);
    Some(Fetched::Hit { part: part?, meta: Box::new(meta), range: 0..len, tier: Tier::Remote, compared: len })
}

impl BlockStore {
    /// Returns a new version for a part whose source has none.
    pub fn new_version(&self) -> Version {
        Version(rand::random::<u64>().max(1))
    }

    /// Reads a part that this node does not have. `transfer` gets it from another node and passes it to [`Self::receive`].
    pub async fn fetch_from_peer<F, Fut>(&self, read: &PartRead, transfer: F) -> Fetched
    where
        F: FnOnce() -> Fut,
        Fut: Future<Output = ReadOutcome> + Send + 'static,
    {
        let fetched = match self.promoter.remote_reads.join_for_hit(read.id, ANY_VERSION, transfer).await {
            ReadOutcome::Ready(part, meta) => read.hit(part, meta, Tier::Remote).unwrap_or_else(|other| other),
            ReadOutcome::Again => Fetched::No(PartStatus::Miss, MissReason::Evicted),
            ReadOutcome::No(status, reason) => Fetched::No(status, reason),
        };
        self.count(&fetched);
        fetched
    }

    /// Writes the parts of the prefix that ends with this block to NVMe in the background, as far as they are only in DRAM.
    /// `false`: the queue is full, so call this again later.
    pub fn keep_prefix(&self, end: Digest) -> bool {
        let (mut next, mut parts) = (self.storage.nvme.as_ref().map(|_| end), Vec::new());
        while let Some(last) = next {
            let mut directory = self.storage.directory.lock();
            let slice = directory.eviction_mut().prefix_slice(&last, SLICE_KEYS);
            let located = slice.blocks.iter().flat_map(|block| directory.parts(&block.digest));
            parts.extend(located.filter(|part| part.place.is_none()));
            next = slice.before;
        }
        parts.reverse();
        self.write_queue.write_later(&self.storage, &parts, false)
    }

    /// Memory for a part of another node. `None`: there is no free memory.
    pub async fn slot_for_transfer(&self, tenant: TenantId, namespace: NamespaceId, len: u32) -> Option<Reserved> {
        self.dram_evictor.slot_for_read(tenant, namespace, len).await
    }

    /// Stores a part from the tier `from`. `slot` has its bytes, and `meta.sums` their checksums, which the caller has compared with
    /// those of the source.
    pub async fn receive(&self, slot: Reserved, meta: PartMeta, from: Tier, why: TransferReason) -> ReadOutcome {
        let miss = |reason| ReadOutcome::No(PartStatus::Miss, reason);
        // The other node may have a different block under the same digest, because its catalogue is older or it is damaged.
        let digests = self.digests(Caller::node(meta.tenant), meta.handle, [meta.key.as_bytes()]);
        if digests[0] != meta.id.digest {
            tracing::error!(part = ?meta.id, "another node has sent a part with a wrong key");
            return miss(MissReason::Quarantined);
        }
        let namespace = self.views.get(meta.tenant, meta.handle.namespace).ok();
        let Some(namespace) = namespace.filter(|n| n.weights_version == meta.handle.weights_version) else {
            return miss(MissReason::Weights);
        };
        let at = match slot.publish(&meta) {
            Ok(at) => at,
            Err(error) => {
                tracing::error!(part = ?meta.id, %error, "a part of another node could not be published in DRAM");
                return miss(MissReason::Io);
            }
        };
        let Some(part) = self.storage.arena.pin(at) else { return ReadOutcome::Again };
        let dirty = (self.storage.nvme.is_some() && why != TransferReason::Borrow)
            .then(|| self.write_queue.keep_in_dram(&meta));
        let (inserted, pending) = {
            let (info, now) = (RequestInfo::NONE, self.clock.policy());
            let mut directory = self.storage.directory.lock();
            let inserted = match why {
                TransferReason::Get | TransferReason::Borrow | TransferReason::Restore => {
                    directory.insert(&meta, &namespace.layout, Placed::Upper(at), &info, now)
                }
                TransferReason::Spill { idle } => {
                    directory.insert_unused(&meta, &namespace.layout, Placed::Upper(at), now.before(idle))
                }
            };
            let stored = matches!(inserted, Ok(Inserted::Stored));
            let event = HistoryEvent::Stored;
            (inserted, stored.then(|| self.journal.record(&meta.id.digest, event, None, Tier::Dram, None)))
        };
        match (inserted, pending) {
            (Ok(Inserted::Stored), Some(pending)) => {
                pending.publish(&meta);
                self.dram_evictor.part_added();
                if from == Tier::Remote {
                    self.counters.received_parts.one();
                    self.counters.received_bytes.add(u64::from(meta.len));
                }
                if let Some(dirty) = dirty {
                    self.write_behind.push(&meta, at, why == TransferReason::Restore, dirty).await;
                }
            }
            // Another caller has stored the part in the meantime, or it does not fit the layout. The pin keeps the bytes for those
            // who wait.
            (inserted, _) => {
                self.storage.arena.free(at);
                if let Err(error) = inserted {
                    tracing::warn!(part = ?meta.id, %error, "a part of another node could not be stored");
                    return miss(MissReason::Layout);
                }
            }
        }
        ReadOutcome::Ready(part, Box::new(meta))
    }
}
