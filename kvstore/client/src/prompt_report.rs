//! What a prompt adds to the hit rate, for connectors that also look up blocks which their engine's own cache has.

use kvkeep_core::{MissReason, Tier};
use kvkeep_proto::v1;
use kvkeep_wire::convert::TokenMiss;

use crate::call::Call;
use crate::error::Result;
use crate::lookup::CachedPrefix;
use crate::namespace::Namespace;

/// What became of a prompt whose lookup was [`Call::reported`]. Each field is a number of blocks from the beginning of the prompt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PromptOutcome {
    /// Those that were looked up.
    pub blocks: u32,
    /// Those in the engine's own cache, which do not count.
    pub own: u32,
    /// The end of the load; 0: there was none.
    pub requested: u32,
    /// The end of the blocks that have arrived.
    pub loaded: u32,
}

impl PromptOutcome {
    /// Returns the report without its handle. `None`: there is nothing to count, or no server to count it. `unloaded`: why
    /// the engine has not asked for the other stored blocks.
    pub(crate) fn report(self, prefix: &CachedPrefix, unloaded: TokenMiss) -> Option<v1::PromptReport> {
        let reason = prefix.reason.unwrap_or(MissReason::NeverStored);
        if self.own >= self.blocks || reason == MissReason::Unreachable {
            return None;
        }
        let mut report = v1::PromptReport::default();
        let mut counted = self.loaded.min(prefix.prefix_blocks).clamp(self.own, self.blocks);
        let tiers = prefix.tiers.get(self.own as usize..counted as usize).unwrap_or_default();
        for run in tiers.chunk_by(|a, b| a == b) {
            // A block of which no part is needed has no tier.
            *report.loaded_blocks.entry(run[0].unwrap_or(Tier::Dram).code().into()).or_default() += run.len() as u32;
        }
        let with_reason = match reason {
            MissReason::Late | MissReason::Throttled | MissReason::Weights => self.blocks,
            _ => prefix.estimate.blocks_with_reason.max(1),
        };
        for (miss, end) in [
            (MissReason::Io.into(), self.requested),
            (unloaded, prefix.prefix_blocks),
            (reason.into(), prefix.prefix_blocks.saturating_add(with_reason)),
            (MissReason::NeverStored.into(), self.blocks),
        ] {
            let end = end.clamp(counted, self.blocks);
            *report.missed_blocks.entry(miss.to_proto().cast_unsigned()).or_default() += end - counted;
            counted = end;
        }
        Some(report)
    }
}

impl Namespace {
    /// Adds a prompt to the hit rate. `prefix` is the result of its lookup, which must have asked for the statuses.
    pub async fn report_prompt(&self, prefix: &CachedPrefix, outcome: PromptOutcome, call: &Call) -> Result<()> {
        let Some(mut report) = outcome.report(prefix, MissReason::Cancelled.into()) else { return Ok(()) };
        report.handle = self.wire_handle();
        let request = |ctx| v1::ReleaseRequest { ctx: Some(ctx), prompts: vec![report.clone()], ..Default::default() };
        self.client.shared.call(call, request).await.map(drop)
    }
}
