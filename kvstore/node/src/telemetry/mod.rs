//! What a node reports about itself.
//!
//! `counters`, `durations`, `traffic`, `quota_metrics`, `gpu_pinning` and `gpu_tiers` have the numbers, and `metrics` publishes them.
//! `compute_times` remembers how fast the engines compute. `request_log`, `top_labels` and `slow_log` explain single calls, and
//! `traces` sends their durations to a collector. For capacity `planning`, `recorder` writes the prompts to files, and
//! `plan_check` compares each day with a plan.

pub mod by_tier;
mod compute_times;
pub(crate) mod counters;
pub mod durations;
mod gpu_pinning;
pub(crate) mod gpu_tiers;
pub(crate) mod metrics;
pub(crate) mod plan_check;
mod planning;
pub(crate) mod quota_metrics;
pub(crate) mod recorder;
pub mod request_log;
pub(crate) mod slow_log;
pub(crate) mod top_labels;
pub(crate) mod traces;
pub mod traffic;

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::{DigestKey, Result, TenantId, Tier};
use kvkeep_store::BlockStore;

use crate::config::Config;
use by_tier::ByTier;
use compute_times::ComputeTimes;
use counters::NodeCounters;
use durations::RequestDurations;
use gpu_pinning::PinningReports;
use gpu_tiers::GpuTiers;
use plan_check::PlanCheck;
use quota_metrics::QuotaMetrics;
use recorder::Recorder;
use request_log::RequestLog;
use slow_log::SlowCalls;
use top_labels::TopLabels;
use traces::Traces;
use traffic::Traffic;

/// The collector and the files of the configuration. They are opened before the long part of a start, because they can be wrong.
pub(crate) struct TelemetrySinks {
    traces: Option<Arc<Traces>>,
    recorder: Option<Recorder>,
    plan_check: Option<PlanCheck>,
}

impl TelemetrySinks {
    pub fn open(config: &Config) -> Result<Self> {
        let traces = Traces::open(&config.traces, &config.node_name)?;
        Ok(Self { traces, recorder: Recorder::open(&config.record)?, plan_check: PlanCheck::open(&config.plan)? })
    }
}

/// The measurements of a node.
pub(crate) struct Telemetry {
    /// Counters that the block store does not have.
    pub counters: Arc<NodeCounters>,
    pub durations: RequestDurations,
    /// Recent calls of requests.
    pub request_log: RequestLog,
    /// The labels whose calls have loaded most.
    pub top_labels: TopLabels,
    /// The tokens of each model.
    pub traffic: Traffic,
    pub compute_times: Arc<ComputeTimes>,
    pub slow_calls: SlowCalls,
    /// The tiers `gpu` of this host.
    pub gpu_tiers: GpuTiers,
    /// How much of the arena the GPUs of this host have page-locked.
    pub gpu_pinning: PinningReports,
    /// Spans for a collector. `None`: the configuration has none.
    pub traces: Option<Arc<Traces>>,
    /// Writes the prompts to a trace. `None`: the configuration has no folder for it.
    recorder: Option<Recorder>,
    /// The capacity plan. `None`: the configuration has none.
    plan_check: Option<PlanCheck>,
    /// The quotas whose metrics were published.
    quota_metrics: QuotaMetrics,
    blocks: Arc<BlockStore>,
    /// The key for the hashes in a recorded trace.
    secret: DigestKey,
    tenant_names: Box<dyn Fn(TenantId) -> String + Send + Sync>,
}

impl Telemetry {
    pub fn new(
        config: &Config,
        sinks: TelemetrySinks,
        blocks: &Arc<BlockStore>,
        secret: DigestKey,
        tenant_names: impl Fn(TenantId) -> String + Send + Sync + 'static,
    ) -> Arc<Self> {
        let TelemetrySinks { traces, recorder, plan_check } = sinks;
        Arc::new(Self {
            counters: Arc::default(),
            durations: RequestDurations::new(),
            request_log: RequestLog::default(),
            top_labels: TopLabels::default(),
            traffic: Traffic::default(),
            compute_times: Arc::new(ComputeTimes::open(&config.data_dir)),
            slow_calls: SlowCalls::new(&config.log),
            gpu_tiers: GpuTiers::default(),
            gpu_pinning: PinningReports::default(),
            traces,
            recorder,
            plan_check,
            quota_metrics: QuotaMetrics::default(),
            blocks: Arc::clone(blocks),
            secret,
            tenant_names: Box::new(tenant_names),
        })
    }

    /// Starts to send spans, to record prompts and to store the times per token.
    pub fn start(self: &Arc<Self>) {
        if let Some(traces) = &self.traces {
            // A stop does not wait for this task, because the collector can hang.
            crate::tasks::spawn(Arc::clone(traces).run(self.blocks.stopping().clone()));
        }
        self.blocks.spawn(Arc::clone(self).write_trace());
        self.blocks.spawn(Arc::clone(&self.compute_times).keep(Arc::clone(&self.blocks)));
    }

    /// Sends the last spans.
    pub async fn flush(&self) {
        if let Some(traces) = &self.traces {
            traces.flush().await;
        }
    }

    pub fn tenant_name(&self, tenant: TenantId) -> String {
        (self.tenant_names)(tenant)
    }

    /// Counts tokens that an engine has loaded instead of computing them, and the time that this saved. `us_per_token`: as in the
    /// context of the call.
    pub fn count_load(&self, namespace: &NamespaceRecord, us_per_token: u32, tokens: ByTier, took: Duration) {
        let counters = &self.counters;
        counters.loaded_dram_tokens.add(tokens[Tier::Dram]);
        counters.loaded_nvme_tokens.add(tokens[Tier::Nvme]);
        counters.loaded_remote_tokens.add(tokens[Tier::Remote]);
        counters.loaded_archive_tokens.add(tokens[Tier::Archive]);
        self.compute_times.report(namespace.id, us_per_token);
        let reported = Some(us_per_token).filter(|us| *us > 0).or_else(|| self.compute_times.get(namespace.id));
        let compute_us = match reported {
            Some(us) => tokens.sum().saturating_mul(u64::from(us)),
            None => namespace.layout.prefill_us(tokens.sum()),
        };
        if compute_us > 0 {
            let load_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
            counters.timed_tokens.add(tokens.sum());
            counters.avoided_compute_us.add(compute_us);
            counters.load_us.add(load_us);
            self.traffic.of(namespace).saved(compute_us.cast_signed().saturating_sub_unsigned(load_us));
        }
    }

    /// Records the speed of a get, from which lookups estimate the time of a load.
    pub fn record_rate(&self, tier: Tier, bytes: u64, took: Duration) {
        self.blocks.rates.record(tier, bytes, took);
    }
}
