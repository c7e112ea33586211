//! Metrics of a node for Prometheus. The doc comments of `StoreCounters`, `NodeCounters` and `api::gauges` describe most of
//! them, and this file the others. docs/reference/metrics.md is made from these descriptions.

use std::sync::Arc;

use kvkeep_store::StoreUsage;
use kvkeep_store::counters::StoreCounters;
use metrics::Label;

use super::Telemetry;
use super::counters::NodeCounters;
use super::durations::DURATIONS;
use super::traffic::{ModelCounters, TenantModel};
use super::{gpu_pinning, gpu_tiers, plan_check, quota_metrics};

/// Name, description and value of a gauge of the whole node.
pub(crate) type NodeGauge = (&'static str, &'static str, u64);

/// Counters of rare events. Each is counted where the event happens.
const EVENT_COUNTERS: [(&str, &str); 8] = [
    (
        "kvkeep_connections_refused_total",
        "Connections that the server closed at once: too many were open, or the user may not connect.",
    ),
    ("kvkeep_nvme_read_errors_total", "Reads from NVMe that failed. The part is then a miss."),
    ("kvkeep_nvme_write_errors_total", "Writes to NVMe that failed."),
    ("kvkeep_nvme_corrupt_total", "Parts on NVMe that did not match their checksum. Their space is not used any more."),
    (
        "kvkeep_nvme_stale_total",
        "Entries of the NVMe index that pointed to the data of another part. They were removed.",
    ),
    ("kvkeep_nvme_poisoned_total", "1 after a failure that ended all writes to NVMe until the next start."),
    (
        "kvkeep_device_poisoned_total",
        "1 after a failed flush. The device then gets no more writes until the next start.",
    ),
    (
        "kvkeep_dropped_spans_total",
        "Spans that the OpenTelemetry collector (`traces.otlp_endpoint`) has not received, because it was slow or unreachable.",
    ),
];

/// Name and description of the counters of missed parts.
pub(crate) const GET_MISSES: (&str, &str) =
    ("kvkeep_get_missed_parts_total", "Parts that a get did not find, by reason.");

/// Counters of each model of a tenant.
const LOOKUPS: (&str, &str) =
    ("kvkeep_lookups_total", "Prefixes that were looked up. If a request repeats a lookup, it counts once.");
const TOKENS_FOUND: (&str, &str) = (
    "kvkeep_tokens_found_total",
    "Tokens that lookups have found, by the tier that had them. Together with kvkeep_tokens_missed_total, these are all tokens \
     that were looked up.",
);
const TOKENS_MISSED: (&str, &str) = (
    "kvkeep_tokens_missed_total",
    "Tokens that lookups have not found, by reason. Tokens that are or were stored have the reason of the first missing block. \
     `never_stored`: all others.",
);
const SAVED: (&str, &str) = (
    "kvkeep_saved_seconds_total",
    "Time that engines did not have to wait for first tokens: the time to compute the loaded tokens, without the time to load \
     them.",
);
const OF_REASONS_AND_MODELS: [(&str, &str); 5] = [GET_MISSES, LOOKUPS, TOKENS_FOUND, TOKENS_MISSED, SAVED];
/// The tenant and the model of all models over [`MAX_MODELS`](crate::telemetry::traffic::MAX_MODELS).
const OTHER: &str = "other";

impl Telemetry {
    /// Describes all metrics, and registers those that are not copied by [`Self::publish_metrics`].
    pub(crate) fn describe_metrics(&self, gauges: &[NodeGauge]) {
        for (name, help) in EVENT_COUNTERS {
            metrics::counter!(name).absolute(0);
            metrics::describe_counter!(name, help);
        }
        let with_labels = [&OF_REASONS_AND_MODELS[..], &gpu_tiers::COUNTERS, &[quota_metrics::EVICTED]].concat();
        for (name, help) in [StoreCounters::HELP, NodeCounters::HELP, &with_labels].into_iter().flatten() {
            metrics::describe_counter!(*name, help.trim_start());
        }
        let usage = self.blocks.usage();
        for (_, name, help, _) in tier_gauges(&usage) {
            metrics::describe_gauge!(name, help);
        }
        for (name, help, _) in gauges {
            metrics::describe_gauge!(*name, help.trim_start());
        }
        for (name, help) in [quota_metrics::GAUGES, plan_check::GAUGES, gpu_pinning::GAUGES].concat() {
            metrics::describe_gauge!(name, help);
        }
        metrics::describe_histogram!(DURATIONS.0, DURATIONS.1);
    }

    /// Copies all counters and gauges to the metrics recorder.
    pub(crate) fn publish_metrics(&self, usage: &StoreUsage, gauges: &[NodeGauge]) {
        let publish = |name: &'static str, value| metrics::counter!(name).absolute(value);
        self.blocks.counters.each(publish);
        self.counters.each(publish);
        for (reason, value) in self.blocks.counters.misses() {
            metrics::counter!(GET_MISSES.0, "reason" => reason.word()).absolute(value);
        }
        for (tier, name, _, value) in tier_gauges(usage) {
            metrics::gauge!(name, "tier" => tier).set(value as f64);
        }
        gauges.iter().for_each(|&(name, _, value)| metrics::gauge!(name).set(value as f64));
        self.gpu_tiers.publish();
        self.gpu_pinning.publish(|tenant| self.tenant_name(tenant));
        self.publish_plan();
        self.quota_metrics.publish(&self.blocks.quotas.usage(), |tenant| self.tenant_name(tenant));
        for (tenant, model, counters) in self.models() {
            let labels = vec![Label::new("tenant", tenant), Label::new("model", model)];
            let with = |name, value| [&labels[..], &[Label::new(name, value)]].concat();
            metrics::counter!(LOOKUPS.0, labels.clone()).absolute(counters.lookups());
            for (tier, tokens) in counters.found() {
                metrics::counter!(TOKENS_FOUND.0, with("tier", tier.word())).absolute(tokens);
            }
            for (reason, tokens) in counters.missed() {
                metrics::counter!(TOKENS_MISSED.0, with("reason", reason.word())).absolute(tokens);
            }
            metrics::counter!(SAVED.0, labels).absolute(counters.saved_us() / 1_000_000);
        }
    }

    /// Returns tenant, model and counters of each model.
    pub(crate) fn models(&self) -> Vec<(String, String, Arc<ModelCounters>)> {
        let named = |(model, counters): (Option<TenantModel>, _)| match model {
            Some((tenant, model)) => (self.tenant_name(tenant), model, counters),
            None => (OTHER.to_owned(), OTHER.to_owned(), counters),
        };
        self.traffic.models().into_iter().map(named).collect()
    }
}

/// Returns tier, name, description and value of each gauge of a tier.
fn tier_gauges(usage: &StoreUsage) -> impl Iterator<Item = (&'static str, &'static str, &'static str, u64)> {
    usage.tiers().flat_map(|tier| {
        [
            ("kvkeep_tier_capacity_bytes", "Size limit of the tier.", tier.capacity_bytes),
            ("kvkeep_tier_used_bytes", "Bytes of the stored parts, with their padding.", tier.used_bytes),
            ("kvkeep_tier_free_bytes", "Bytes that new parts can use without an eviction.", tier.free_bytes),
            (
                "kvkeep_tier_stranded_bytes",
                "Bytes that new parts cannot use: quarantined space, and in DRAM also padding, small gaps and idle slots of other sizes.",
                tier.stranded_bytes,
            ),
        ]
        .map(|(name, help, value)| (tier.tier.word(), name, help, value))
    })
}
