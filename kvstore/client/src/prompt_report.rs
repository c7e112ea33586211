//! What a prompt adds to the hit rate, for connectors that also look up blocks which their engine's own cache has.

use bytes::Bytes;
use kvkeep_core::{MissReason, RequestId, Tier};
use kvkeep_proto::v1;
use kvkeep_wire::convert::TokenMiss;

use crate::call::Call;
use crate::error::{ErrorKind, Result};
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

/// The outcome of a prompt, together with the reasons for which the engine has computed stored blocks.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PromptReport {
    /// How far the load has come.
    pub outcome: PromptOutcome,
    /// The request of the lookup, under which `kvkeep explain` shows what the engine has computed.
    pub request_id: RequestId,
    /// Why the blocks between `loaded` and `requested` have not arrived.
    pub load_failure: MissReason,
    /// Whether the stored blocks after the load were computed because NVMe would have taken too long. They then count as
    /// `disk_busy` instead of `cancelled`.
    pub is_disk_busy: bool,
}

impl PromptReport {
    /// Returns a report without a request, in which a failed load counts as `io`.
    pub fn new(outcome: PromptOutcome) -> Self {
        Self { outcome, request_id: RequestId::default(), load_failure: MissReason::Io, is_disk_busy: false }
    }

    /// Adds the prompt to the hit rate. `prefix` is the result of its lookup, which must have asked for the statuses. If the server
    /// does not answer, this fails, and the report is repeated in the background for two minutes.
    pub async fn send(&self, namespace: &Namespace, prefix: &CachedPrefix, call: &Call) -> Result<()> {
        let Some(mut report) = self.to_proto(prefix) else { return Ok(()) };
        report.handle = namespace.wire_handle();
        let request = |ctx| v1::ReleaseRequest { ctx: Some(ctx), prompts: vec![report.clone()], ..Default::default() };
        let pending = namespace.client.shared.pool.pending(&request(v1::CallContext::default()));
        let answer = namespace.client.shared.call(call, request).await;
        if !answer.as_ref().is_err_and(|error| error.kind() == ErrorKind::Late || error.is_unreachable()) {
            pending.settle();
        }
        answer.map(drop)
    }

    /// Returns the message without its handle. `None`: there is nothing to count, or no server to count it.
    pub(crate) fn to_proto(&self, prefix: &CachedPrefix) -> Option<v1::PromptReport> {
        let PromptOutcome { blocks, own, requested, loaded } = self.outcome;
        let reason = prefix.reason.unwrap_or(MissReason::NeverStored);
        if own >= blocks || reason == MissReason::Unreachable {
            return None;
        }
        let request_id = Bytes::copy_from_slice(self.request_id.as_bytes());
        let mut report = v1::PromptReport { id: rand::random(), request_id, ..Default::default() };
        let mut counted = loaded.min(prefix.prefix_blocks).clamp(own, blocks);
        let tiers = prefix.tiers.get(own as usize..counted as usize).unwrap_or_default();
        for run in tiers.chunk_by(|a, b| a == b) {
            // A block of which no part is needed has no tier.
            *report.loaded_blocks.entry(run[0].unwrap_or(Tier::Dram).code().into()).or_default() += run.len() as u32;
        }
        let with_reason = match reason {
            MissReason::Late | MissReason::Throttled | MissReason::Weights => blocks,
            _ => prefix.estimate.blocks_with_reason.max(1),
        };
        let unloaded = if self.is_disk_busy { TokenMiss::DiskBusy } else { MissReason::Cancelled.into() };
        for (miss, end) in [
            (self.load_failure.into(), requested),
            (unloaded, prefix.prefix_blocks),
            (reason.into(), prefix.prefix_blocks.saturating_add(with_reason)),
            (MissReason::NeverStored.into(), blocks),
        ] {
            let end = end.clamp(counted, blocks);
            *report.missed_blocks.entry(miss.to_proto().cast_unsigned()).or_default() += end - counted;
            counted = end;
        }
        Some(report)
    }
}

impl Namespace {
    /// Adds a prompt to the hit rate, see [`PromptReport::send`].
    pub async fn report_prompt(&self, prefix: &CachedPrefix, outcome: PromptOutcome, call: &Call) -> Result<()> {
        PromptReport::new(outcome).send(self, prefix, call).await
    }
}
