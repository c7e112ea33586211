//! [`SlowTier`]: what the read path needs from a tier behind the block store.

use futures_util::future::BoxFuture;
use kvkeep_core::session::Session;
use kvkeep_core::{Digest, Handle, KvLayout, LeaseId, MissReason, PartId, PartMeta, PartStatus, Result, Tier};
use kvkeep_store::get::{Fetched, PartRead};
use kvkeep_store::lookup::{Lookup, LookupResult};
use kvkeep_store::{BlockStore, Caller};
use kvkeep_wire::convert::Context;
use tokio::time::Instant;

use crate::cluster::ClientMemory;
use crate::telemetry::traces::CallSpan;

/// The call for which blocks are read.
#[derive(Clone, Copy)]
pub(crate) struct ReadCall<'a> {
    pub caller: Caller,
    /// The caller is another node, which is answered from this node only.
    pub is_node: bool,
    pub deadline: Instant,
    pub context: &'a Context,
    pub span: Option<CallSpan>,
}

/// The parts that a get asks for.
#[derive(Clone, Copy)]
pub(crate) struct WantedParts<'a> {
    pub handle: Handle,
    pub lease: Option<LeaseId>,
    pub reads: &'a [PartRead],
}

/// The session that a restore asks for.
#[derive(Clone, Copy)]
pub(crate) struct WantedSession<'a> {
    pub layout: &'a KvLayout,
    pub session: &'a Session,
    /// All its blocks.
    pub lookup: &'a Lookup,
}

impl WantedSession<'_> {
    /// Returns the windows and states of its end that this node lacks, each with the index of its block.
    pub fn missing_at_end(&self, blocks: &BlockStore) -> Vec<(u32, PartId)> {
        let digests = &self.lookup.digests;
        let with_id = |(index, group, rank)| (index as u32, PartId { digest: digests[index as usize], group, rank });
        self.layout
            .parts_at_end(digests.len() as u64)
            .map(with_id)
            .filter(|(_, id)| !blocks.inventory.has_part(id))
            .collect()
    }
}

/// Blocks from a slower tier that continue a prefix.
#[derive(Clone, Copy)]
pub(crate) struct FurtherBlocks {
    pub blocks: u32,
    pub bytes: u64,
    /// Estimated time to load them, if it is known.
    pub load_us: Option<u64>,
    /// Why the prefix ends after them.
    pub reason: Option<MissReason>,
}

impl FurtherBlocks {
    pub(super) fn extend(self, found: &mut LookupResult) {
        if self.blocks == 0 {
            return;
        }
        let outcome = &mut found.outcome;
        let layout = &found.namespace.layout;
        outcome.prefix_blocks += self.blocks;
        outcome.reason = self.reason;
        let end = (outcome.prefix_blocks as usize).min(outcome.statuses.len());
        outcome.statuses[..end].fill(PartStatus::Hit.code());
        found.prefix_tokens = u64::from(outcome.prefix_blocks) * u64::from(layout.tokens_per_block);
        found.load_us = found.load_us.zip(self.load_us).map(|(own, further)| own + further);
        found.recompute_us = layout.prefill_us(found.prefix_tokens);
    }
}

/// What a tier knows about the rest of a prefix, without waiting.
pub(super) enum TierAnswer {
    Nothing,
    Blocks(FurtherBlocks),
    /// Only [`SlowTier::ask`] can tell.
    MustAsk,
}

/// A tier behind the block store. It copies parts into the store, from which they are served.
///
/// Each of the boxed futures waits for the network. A hit on this node needs none of them.
pub(super) trait SlowTier: Send + Sync {
    /// The name of the tier in replies and metrics.
    fn tier(&self) -> Tier;

    /// For a lookup: returns the blocks after those that the faster tiers have found.
    fn lookup(&self, lookup: &Lookup, found: &LookupResult) -> TierAnswer;

    /// Answers a lookup after [`TierAnswer::MustAsk`]. It can extend the lease in `found` to its blocks.
    fn ask<'a>(
        &'a self,
        _call: ReadCall<'a>,
        _lookup: &'a Lookup,
        _found: &'a mut LookupResult,
    ) -> BoxFuture<'a, Option<FurtherBlocks>> {
        Box::pin(std::future::ready(None))
    }

    /// For a get: returns the source of the `missing` blocks, which this node lacks. `None`: the tier has none of them.
    fn plan(&self, call: ReadCall<'_>, wanted: WantedParts<'_>, missing: &[Digest]) -> Option<Box<dyn PartSource>>;

    /// For a restore: copies the blocks that this node lacks, until the deadline. Returns whether the restore must be reported as late.
    fn restore<'a>(&'a self, call: ReadCall<'a>, wanted: WantedSession<'a>) -> BoxFuture<'a, Result<bool>>;
}

/// Reads the parts of one get from one tier.
pub(super) trait PartSource: Send + Sync {
    /// Reads a part, and counts it for this tier. `None`: the tier is not the one to ask for it.
    fn fetch<'a>(&'a self, read: &'a PartRead) -> Option<BoxFuture<'a, Fetched>>;

    /// Reads a part straight into the memory of the client. `None`, at once or as the result: use [`Self::fetch`].
    fn fetch_into<'a>(
        &'a self,
        _read: &'a PartRead,
        _memory: &dyn Fn() -> Option<ClientMemory>,
    ) -> Option<BoxFuture<'a, Option<Box<PartMeta>>>> {
        None
    }
}
