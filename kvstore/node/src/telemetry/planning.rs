//! Connects a node to capacity planning: its prompts go to the [`recorder`](crate::telemetry::recorder), and its counters to the
//! [`plan_check`](crate::telemetry::plan_check).

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::forecast::DayOfNode;
use kvkeep_core::{Digest, Handle, Hint, RequestId, RequestInfo};
use kvkeep_proto::v1;
use kvkeep_store::Caller;
use kvkeep_store::clock::Clock;

use super::Telemetry;
use super::recorder::RecordedPrompt;

/// Time between two writes of the trace.
const WRITE_EVERY: Duration = Duration::from_secs(1);

/// Bits of an id in a trace. All programs for JSON read such a number exactly.
const ID_BITS: u32 = f64::MANTISSA_DIGITS;

impl Telemetry {
    /// Records the blocks of a lookup or a touch, if the node records a trace.
    pub(crate) fn record_prompt(
        &self,
        caller: Caller,
        info: &RequestInfo,
        request: &RequestId,
        handle: Handle,
        blocks: &[Digest],
    ) {
        let Some(recorder) = self.recorder.as_ref().filter(|_| !blocks.is_empty()) else { return };
        let Ok((namespace, _)) = self.blocks.namespace_of(caller, handle) else { return };
        let layout = &namespace.layout;
        // A digest selects a bucket of the directory, so it stays secret. The trace has a second hash of it.
        let secret = self.secret;
        let hasher = secret.hasher(secret.domain([&b"trace"[..]]), handle);
        let id = |digest: &Digest| hasher.digest(digest.as_bytes()).as_table_hash() >> (u64::BITS - ID_BITS);
        let hashed =
            |what: &[u8], name: &[u8]| id(&self.blocks.digests(caller, handle, [&[what, name].concat()[..]])[0]);
        let tokens = blocks.len() as u64 * u64::from(layout.tokens_per_block);
        let declared = u64::from(info.input_tokens);
        let is_added = recorder.add(RecordedPrompt {
            unix_ms: Clock::unix_ms(),
            request: (!request.as_bytes().is_empty()).then(|| hashed(b"request ", request.as_bytes())),
            session: (info.session != 0).then(|| hashed(b"session ", &info.session.to_le_bytes())),
            model: layout.model.clone(),
            kind: info.kind.word(),
            ends: info.hint == Some(Hint::Ends),
            due_in_ms: if let Some(Hint::DueIn(ms)) = info.hint { Some(ms) } else { None },
            // The declared length is exact if it ends in the last block, or in the one after it.
            input_length: if declared.abs_diff(tokens) < u64::from(layout.tokens_per_block) {
                declared
            } else {
                tokens
            },
            block_size: layout.tokens_per_block,
            hash_ids: blocks.iter().map(id).collect(),
        });
        if !is_added {
            self.counters.unrecorded_prompts.one();
        }
    }

    /// Writes the recorded prompts until the node stops.
    pub(super) async fn write_trace(self: Arc<Self>) {
        let mut is_last = self.recorder.is_none();
        while !is_last {
            is_last = tokio::time::timeout(WRITE_EVERY, self.blocks.stopping().cancelled()).await.is_ok();
            let telemetry = Arc::clone(&self);
            let write = move || {
                let Some(recorder) = &telemetry.recorder else { return };
                let (written, dropped) = recorder.write();
                telemetry.counters.recorded_prompts.add(written);
                telemetry.counters.unrecorded_prompts.add(dropped);
                if is_last {
                    recorder.finish();
                }
            };
            if let Err(error) = tokio::task::spawn_blocking(write).await {
                tracing::error!(%error, "a task failed while it wrote the trace");
            }
        }
    }

    /// Returns the counters of this node since its start.
    fn totals(&self) -> DayOfNode {
        let models = self.traffic.models();
        let missed: u64 = models.iter().flat_map(|(_, model)| model.missed()).map(|(_, tokens)| tokens).sum();
        DayOfNode {
            dram_tokens: self.counters.loaded_dram_tokens.get() as f64,
            nvme_tokens: self.counters.loaded_nvme_tokens.get() as f64,
            remote_tokens: self.counters.loaded_remote_tokens.get() as f64,
            // A plan has no archive, so it predicts a miss for all tokens that no node has.
            missed_tokens: (missed + self.counters.loaded_archive_tokens.get()) as f64,
            nvme_written_bytes: self.blocks.counters.nvme_written_bytes.get() as f64,
        }
    }

    /// Compares this node with its plan. `None`: it has none.
    pub(crate) fn plan_comparison(&self) -> Option<v1::PlanComparison> {
        Some(self.plan_check.as_ref()?.compare(self.blocks.clock.uptime(), self.totals()))
    }

    /// Publishes the comparison with the plan, if there is one.
    pub(super) fn publish_plan(&self) {
        if let Some(check) = &self.plan_check {
            check.publish(self.blocks.clock.uptime(), self.totals());
        }
    }

    /// Returns the warnings about the plan and the trace.
    pub(crate) fn planning_warnings(&self) -> Vec<String> {
        let (dram, nvme) = (
            self.blocks.config.dram.bytes.0,
            if self.blocks.config.nvme.off { 0 } else { self.blocks.config.nvme.bytes.0 },
        );
        let compared = self.plan_check.as_ref().zip(self.plan_comparison());
        let mut warnings =
            compared.map(|(check, comparison)| check.warnings(dram, nvme, &comparison)).unwrap_or_default();
        if let dropped @ 1.. = self.counters.unrecorded_prompts.get() {
            warnings.push(format!("record.dir: {dropped} lookups are missing in the trace; check that its disk has space and is fast enough"));
        }
        warnings
    }
}
