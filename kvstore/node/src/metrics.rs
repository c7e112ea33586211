//! Metrics of a node for Prometheus. The doc comments of `StoreCounters` and `NodeCounters` describe the counters, this file
//! describes all other metrics. docs/metrics.md is made from these descriptions.

use std::sync::Arc;

use kvkeep_store::StoreUsage;
use kvkeep_store::counters::StoreCounters;
use metrics::Label;

use crate::counters::NodeCounters;
use crate::durations::DURATIONS;
use crate::gpu_tiers::GpuTiers;
use crate::node::Node;
use crate::plan_check::PlanCheck;
use crate::quota_metrics::QuotaMetrics;
use crate::traffic::{ModelCounters, TenantModel};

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
/// The tenant and the model of all models over [`MAX_MODELS`](crate::traffic::MAX_MODELS).
const OTHER: &str = "other";

impl Node {
    /// Describes all metrics, and registers those that are not copied by [`Self::publish_metrics`].
    pub(crate) fn describe_metrics(&self) {
        for (name, help) in EVENT_COUNTERS {
            metrics::counter!(name).absolute(0);
            metrics::describe_counter!(name, help);
        }
        for (name, help) in [StoreCounters::HELP, NodeCounters::HELP, &OF_REASONS_AND_MODELS].into_iter().flatten() {
            metrics::describe_counter!(*name, help.trim_start());
        }
        let usage = self.blocks.usage();
        for (_, name, help, _) in tier_gauges(&usage) {
            metrics::describe_gauge!(name, help);
        }
        for (name, help, _) in self.gauges(&usage) {
            metrics::describe_gauge!(name, help);
        }
        GpuTiers::describe();
        QuotaMetrics::describe();
        PlanCheck::describe();
        metrics::describe_histogram!(DURATIONS.0, DURATIONS.1);
    }

    /// Copies all counters and gauges to the metrics recorder.
    pub(crate) fn publish_metrics(&self) {
        let publish = |name: &'static str, value| metrics::counter!(name).absolute(value);
        self.blocks.counters.each(publish);
        self.counters.each(publish);
        for (reason, value) in self.blocks.counters.misses() {
            metrics::counter!(GET_MISSES.0, "reason" => reason.word()).absolute(value);
        }
        let usage = self.blocks.usage();
        for (tier, name, _, value) in tier_gauges(&usage) {
            metrics::gauge!(name, "tier" => tier).set(value as f64);
        }
        for (name, _, value) in self.gauges(&usage) {
            metrics::gauge!(name).set(value as f64);
        }
        self.gpu_tiers.publish();
        self.publish_plan();
        self.quota_metrics.publish(&self.blocks.quotas(), |tenant| self.catalogue.tenant_name(tenant));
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
            Some((tenant, model)) => (self.catalogue.tenant_name(tenant), model, counters),
            None => (OTHER.to_owned(), OTHER.to_owned(), counters),
        };
        self.traffic.models().into_iter().map(named).collect()
    }

    /// Returns name, description and value of each gauge of the whole node. `Stats` returns them, too.
    pub(crate) fn gauges(&self, usage: &StoreUsage) -> [(&'static str, &'static str, u64); 45] {
        let (sessions, session_blocks) = self.sessions.group.usage();
        let (regions, region_bytes) = self.regions.usage();
        let [advertised, dropped, known] = self.cluster.as_ref().map_or([0; 3], |cluster| cluster.prefixes());
        let spilling = self.cluster.as_ref().map(|cluster| cluster.spilling()).unwrap_or_default();
        let reachable = self.cluster.as_ref().map_or(0, |cluster| cluster.peers().iter().filter(|p| p.answers).count());
        let [repair_rate, short_sessions] = self.cluster.as_ref().map_or([0; 2], |cluster| cluster.repair());
        let has_leader = self.sessions.group.consensus().leader().is_some();
        let archive = self.archive.as_ref().map(|tier| tier.gauges()).unwrap_or_default();
        [
            ("kvkeep_archive_bytes", "Size of all objects in the archive.", archive.bytes),
            ("kvkeep_archive_objects", "Objects in the archive (archive.max_objects).", archive.objects),
            ("kvkeep_archive_blocks", "Archived blocks that lookups can find (archive.max_blocks).", archive.blocks),
            (
                "kvkeep_archive_pending_sessions",
                "Sessions of the cluster with changes that this node has not seen in the archive.",
                archive.pending_sessions,
            ),
            (
                "kvkeep_archive_problems",
                "Problems of the archive. `kvkeepctl archive status` describes them.",
                archive.problems,
            ),
            (
                "kvkeep_archive_loads",
                "Objects that are being loaded from the archive, or wait for it (archive.max_reads).",
                archive.loads,
            ),
            (
                "kvkeep_archive_restores",
                "Sessions that are being restored from the archive, or wait for it.",
                archive.restores,
            ),
            ("kvkeep_blocks", "Blocks that are stored in any tier.", usage.stored.blocks),
            (
                "kvkeep_cold_blocks",
                "Blocks on NVMe that are folded, so that they take little memory (limits.max_cold_blocks).",
                u64::from(usage.cold_blocks),
            ),
            (
                "kvkeep_directory_bytes",
                "Memory for the locations of all blocks, without the overhead of the allocator.",
                usage.directory_bytes,
            ),
            (
                "kvkeep_nvme_uncompressed_bytes",
                "Bytes of the parts on NVMe before their compression. Compare it with kvkeep_tier_used_bytes.",
                usage.nvme.as_ref().map_or(0, |nvme| nvme.codecs.iter().map(|codec| codec.part_bytes).sum()),
            ),
            (
                "kvkeep_nvme_buffer_bytes",
                "Memory for compressed and small parts that are being read from NVMe or written to it.",
                usage.nvme.as_ref().map_or(0, |nvme| nvme.buffer_bytes),
            ),
            (
                "kvkeep_certificate_expires_timestamp_seconds",
                "When the TLS certificate expires, in seconds since 1970. 0: there is none.",
                self.certificate.get().and_then(|certificate| certificate.expires()).unwrap_or(0),
            ),
            (
                "kvkeep_policy_ghosts",
                "Evicted blocks that the eviction policy remembers, to learn from their next use.",
                usage.ghosts as u64,
            ),
            ("kvkeep_pinned_blocks", "Blocks of pinned sessions.", usage.pinned_blocks as u64),
            ("kvkeep_leases", "Leases that have not ended.", usage.leases as u64),
            ("kvkeep_leased_blocks", "Blocks that a lease protects from eviction.", u64::from(usage.leased_blocks)),
            (
                "kvkeep_reservations",
                "Parts that clients have reserved and not committed yet.",
                usage.reservations as u64,
            ),
            (
                "kvkeep_unsent_reply_bytes",
                "Bytes of the replies over gRPC that clients have not received yet, without blocks.",
                self.unsent_replies.bytes(),
            ),
            ("kvkeep_reserved_bytes", "Bytes of the parts in kvkeep_reservations.", usage.reserved_bytes),
            ("kvkeep_dirty_bytes", "Bytes in DRAM that write-behind has not written to NVMe yet.", usage.dirty_bytes),
            (
                "kvkeep_dram_pinned_bytes",
                "Bytes of the DRAM slots that are being read or written, so that they cannot be evicted.",
                usage.arena.pinned_bytes,
            ),
            (
                "kvkeep_dram_quarantined_bytes",
                "Bytes of the DRAM slots that are not used any more because their memory failed a checksum.",
                usage.arena.quarantined_bytes,
            ),
            ("kvkeep_nvme_reads_in_flight", "Parts that are being read from NVMe.", usage.nvme_reads as u64),
            ("kvkeep_mapped_slots", "Memory slots that clients read in place.", usage.mapped.slots),
            ("kvkeep_mapped_bytes", "Bytes of the slots in kvkeep_mapped_slots.", usage.mapped.bytes),
            (
                "kvkeep_mapped_orphaned_bytes",
                "Bytes of mapped slots whose client has disconnected, but may still have the memory mapped.",
                usage.mapped.orphaned_bytes,
            ),
            ("kvkeep_sessions", "Sessions of all namespaces.", sessions as u64),
            (
                "kvkeep_session_blocks",
                "Blocks that sessions refer to. A block of several sessions counts once for each.",
                session_blocks,
            ),
            (
                "kvkeep_sessions_incomplete",
                "Sessions of the cluster with a node that lacks some of their durable blocks and copies them.",
                self.sessions.group.incomplete_count() as u64,
            ),
            (
                "kvkeep_sessions_short_of_copies",
                "Durable sessions with fewer than cluster.copies complete copies on nodes that answer. Only the leader of the \
                 sessions counts them. Other nodes report 0.",
                short_sessions,
            ),
            (
                "kvkeep_repair_bytes_per_s",
                "Speed at which this node copies durable blocks that it has missed, as an average of the last seconds.",
                repair_rate,
            ),
            (
                "kvkeep_has_leader",
                "1 if sessions can be read and changed on this node, 0 while there is no majority of the voting nodes.",
                u64::from(has_leader),
            ),
            ("kvkeep_nodes_reachable", "Other nodes of the cluster that answer.", reachable as u64),
            ("kvkeep_advertised_prefixes", "Prefixes that this node advertises to the other nodes.", advertised),
            (
                "kvkeep_unadvertised_prefixes",
                "How often a prefix was not advertised because this node has reached cluster.max_advertisements.",
                dropped,
            ),
            ("kvkeep_known_prefixes", "Prefixes that the other nodes have advertised to this one.", known),
            (
                "kvkeep_spill_transfers",
                "Prefixes that this node sends to others before their eviction, or receives, at most 4 each.",
                spilling.count as u64,
            ),
            (
                "kvkeep_spill_transfer_bytes",
                "Bytes of the prefixes in kvkeep_spill_transfers, at most a quarter of the tier in each direction.",
                spilling.bytes,
            ),
            ("kvkeep_regions", "Memory regions that clients have registered.", regions),
            ("kvkeep_region_bytes", "Bytes of the regions in kvkeep_regions.", region_bytes),
            (
                "kvkeep_reload_failures",
                "Settings whose changed file (tokens, TLS certificate) cannot be used, so that the old version stays valid.",
                self.reload_failures.count() as u64,
            ),
            (
                "kvkeep_transfers",
                "Gets and puts that move blocks now. At limits.max_transfers, the server is overloaded.",
                u64::from(self.admission.transfers()),
            ),
            ("kvkeep_connections", "Open connections on all listeners.", u64::from(self.instances.open())),
            (
                "kvkeep_watchers",
                "Clients that receive events about blocks.",
                u64::from(self.watchers.lock().values().sum::<u32>()),
            ),
        ]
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
