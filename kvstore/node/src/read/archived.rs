//! The tier `archive`, for reading. Its index is in memory, so a lookup never waits.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use kvkeep_core::{Digest, MissReason, Result, Tier};
use kvkeep_store::get::{Fetched, PartRead};
use kvkeep_store::lookup::{Lookup, LookupResult};
use kvkeep_store::{BlockStore, Caller};

use super::tier::{FurtherBlocks, PartSource, ReadCall, SlowTier, TierAnswer, WantedParts, WantedSession};
use crate::archive::{ArchiveReads, Loads, PartSearch};

/// The blocks in the archive.
pub(super) struct ArchivedBlocks {
    pub(super) blocks: Arc<BlockStore>,
    pub(super) loads: Arc<Loads>,
}

impl SlowTier for ArchivedBlocks {
    fn tier(&self) -> Tier {
        Tier::Archive
    }

    fn lookup(&self, lookup: &Lookup, found: &LookupResult) -> TierAnswer {
        let Some((blocks, bytes, load_us)) = self.loads.lookup(lookup, found) else { return TierAnswer::Nothing };
        let next = lookup.digests.get((found.outcome.prefix_blocks + blocks) as usize);
        let reason = next.map(|next| self.blocks.journal.why_absent(next).unwrap_or(MissReason::NeverStored));
        TierAnswer::Blocks(FurtherBlocks { blocks, bytes, load_us, reason })
    }

    fn plan(&self, call: ReadCall<'_>, wanted: WantedParts<'_>, missing: &[Digest]) -> Option<Box<dyn PartSource>> {
        let reads = self.loads.plan_reads(wanted.handle, missing.iter().copied())?;
        Some(Box::new(ArchivedParts { loads: Arc::clone(&self.loads), caller: call.caller, reads }))
    }

    fn restore<'a>(&'a self, call: ReadCall<'a>, wanted: WantedSession<'a>) -> BoxFuture<'a, Result<bool>> {
        let tenant = call.caller.tenant;
        let handle = wanted.lookup.handle;
        let loading = async move {
            self.loads.load_missing(tenant, handle, &wanted.lookup.digests).await;
            let search = PartSearch::new(handle);
            for (_, id) in wanted.missing_at_end(&self.blocks) {
                search.load(&self.loads, tenant, id, None).await;
            }
        };
        Box::pin(async move { Ok(tokio::time::timeout_at(call.deadline, loading).await.is_err()) })
    }
}

/// The parts of one get that only the archive had when the get began.
struct ArchivedParts {
    loads: Arc<Loads>,
    caller: Caller,
    reads: ArchiveReads,
}

impl PartSource for ArchivedParts {
    fn fetch<'a>(&'a self, read: &'a PartRead) -> Option<BoxFuture<'a, Fetched>> {
        self.reads.has(&read.id.digest).then(|| Box::pin(self.loads.fetch(&self.reads, self.caller, read.clone())) as _)
    }
}
