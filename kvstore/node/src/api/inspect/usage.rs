//! The few figures of each node that the views of a whole cluster show.

use kvkeep_proto::v1;

/// Unlike `kvkeep_get_bytes_total`, it excludes what other nodes read, so that the values of all nodes add up.
const LOADED_BYTES: &str = "kvkeep_loaded_bytes_total";
const STORED_BYTES: &str = "kvkeep_put_bytes_total";
const REPAIR_RATE: &str = "kvkeep_repair_bytes_per_s";

/// Extracts the figures from a status. A node up to release 0.4 always sends its whole status, without them.
pub(crate) fn usage_of(status: &v1::StatusReply) -> v1::NodeUsage {
    if let Some(usage) = &status.usage {
        return usage.clone();
    }
    let counter = |name: &str| status.stats.as_ref()?.counters.get(name).copied();
    let space = |wanted: v1::Tier| {
        let tier = status.stats.iter().flat_map(|stats| &stats.tiers).find(|tier| tier.tier() == wanted);
        tier.map_or((0, 0), |tier| (tier.used_bytes, tier.capacity_bytes))
    };
    let (dram_used_bytes, dram_capacity_bytes) = space(v1::Tier::Dram);
    let (nvme_used_bytes, nvme_capacity_bytes) = space(v1::Tier::Nvme);
    v1::NodeUsage {
        version: status.version.clone(),
        server_epoch: status.server_epoch,
        uptime_ms: status.uptime_ms,
        plain_blocks: status.plain_blocks,
        dram_used_bytes,
        dram_capacity_bytes,
        nvme_used_bytes,
        nvme_capacity_bytes,
        lookup_tokens: status.traffic.iter().map(|model| model.lookup_tokens).sum(),
        found_tokens: status.traffic.iter().flat_map(|model| &model.found).map(|found| found.tokens).sum(),
        loaded_bytes: counter(LOADED_BYTES),
        stored_bytes: counter(STORED_BYTES).unwrap_or_default(),
        repair_bytes_per_s: counter(REPAIR_RATE).unwrap_or_default(),
    }
}
