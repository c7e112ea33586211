//! The tiers `gpu` of the GPUs on this host, as their agents report them. The node only shows their state.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvkeep_core::{Error, ErrorKind, Result, TenantId};
use kvkeep_proto::v1;
use parking_lot::Mutex;

/// Maximum number of GPUs.
const MAX_GPUS: usize = 64;
/// Maximum length of the identity of a GPU.
pub(super) const MAX_GPU_BYTES: usize = 64;
/// An agent reports at least once a minute. Without a report for this time, it has ended.
const MAX_AGE: Duration = Duration::from_secs(180);

/// Name and description of the counters of each GPU, in the order of [`counts`]. They have the label `gpu`.
pub(super) const COUNTERS: [(&str, &str); 4] = [
    ("kvkeep_gpu_hit_parts_total", "Parts that engines read from the tier `gpu`."),
    ("kvkeep_gpu_hit_bytes_total", "Bytes of the parts in kvkeep_gpu_hit_parts_total."),
    ("kvkeep_gpu_stored_parts_total", "Parts that engines stored in the tier `gpu`."),
    ("kvkeep_gpu_evicted_parts_total", "Parts that were evicted from the tier `gpu`."),
];

fn counts(report: &v1::ReportGpuRequest) -> [u64; 4] {
    [report.hit_parts, report.hit_bytes, report.stored_parts, report.evicted_parts]
}

/// The last report of each GPU.
#[derive(Default)]
pub(crate) struct GpuTiers(Mutex<BTreeMap<String, GpuState>>);

struct GpuState {
    tenant: TenantId,
    at: Instant,
    report: v1::ReportGpuRequest,
    /// The counters of all agents of this GPU since the start of the node.
    totals: [u64; 4],
}

impl GpuState {
    /// The state of the tier. `None`: its agent has ended.
    fn tier(&self) -> Option<&v1::TierStats> {
        self.report.tier.as_ref().filter(|_| self.at.elapsed() < MAX_AGE)
    }
}

impl GpuTiers {
    /// Stores a report.
    ///
    /// # Errors
    /// `InvalidArgument` if the GPU has no valid identity; `TooLarge` if there are too many GPUs, or too many of the tenant.
    pub(crate) fn report(&self, tenant: TenantId, report: v1::ReportGpuRequest) -> Result<()> {
        if report.gpu.is_empty() || report.gpu.len() > MAX_GPU_BYTES {
            let error = Error::new(ErrorKind::InvalidArgument, "the identity of a GPU has 1 to 64 bytes");
            return Err(error.with("bytes", report.gpu.len()));
        }
        let mut gpus = self.0.lock();
        let own = gpus.values().filter(|gpu| gpu.tenant == tenant).count();
        let is_full = gpus.len() >= MAX_GPUS || own as u64 >= TenantId::max_share(MAX_GPUS as u64);
        if is_full && !gpus.contains_key(&report.gpu) {
            return Err(Error::new(ErrorKind::TooLarge, "too many GPUs report to this server").with("max", MAX_GPUS));
        }
        let known = gpus.remove(&report.gpu);
        let (before, mut totals) = known.map_or(Default::default(), |known| (counts(&known.report), known.totals));
        for (total, (now, before)) in totals.iter_mut().zip(counts(&report).into_iter().zip(before)) {
            // A new agent begins with 0.
            *total += now.checked_sub(before).unwrap_or(now);
        }
        gpus.insert(report.gpu.clone(), GpuState { tenant, at: Instant::now(), report, totals });
        Ok(())
    }

    /// Returns the state of all tiers whose agents run.
    pub(crate) fn tiers(&self) -> Vec<v1::TierStats> {
        self.0.lock().values().filter_map(GpuState::tier).cloned().collect()
    }

    /// Returns name, GPU and value of each counter.
    pub(crate) fn counters(&self) -> Vec<(&'static str, String, u64)> {
        let gpus = self.0.lock();
        let of_gpu = |(gpu, state): (&String, &GpuState)| {
            COUNTERS
                .into_iter()
                .zip(state.totals)
                .map(|((name, _), total)| (name, gpu.clone(), total))
                .collect::<Vec<_>>()
        };
        gpus.iter().flat_map(of_gpu).collect()
    }

    /// Copies all values to the metrics recorder. The tier of an agent that has ended has a size of 0.
    pub(crate) fn publish(&self) {
        for (name, gpu, value) in self.counters() {
            metrics::counter!(name, "gpu" => gpu).absolute(value);
        }
        for (gpu, state) in self.0.lock().iter() {
            let tier = state.tier().cloned().unwrap_or_default();
            let gauges = [
                ("kvkeep_tier_capacity_bytes", tier.capacity_bytes),
                ("kvkeep_tier_used_bytes", tier.used_bytes),
                ("kvkeep_tier_free_bytes", tier.free_bytes),
            ];
            for (name, value) in gauges {
                metrics::gauge!(name, "tier" => "gpu", "gpu" => gpu.clone()).set(value as f64);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_grow_when_an_agent_restarts() {
        let tiers = GpuTiers::default();
        for hit_parts in [5, 7, 2, 3] {
            tiers
                .report(TenantId(0), v1::ReportGpuRequest { gpu: "a".into(), hit_parts, ..Default::default() })
                .unwrap();
        }
        assert_eq!(tiers.counters()[0], ("kvkeep_gpu_hit_parts_total", "a".to_owned(), 10));
        assert!(tiers.report(TenantId(0), v1::ReportGpuRequest::default()).is_err());
    }
}
