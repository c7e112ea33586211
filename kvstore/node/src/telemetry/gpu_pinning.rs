//! How much of the arena each GPU on this host has page-locked, as its engine reports it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvkeep_core::TenantId;
use kvkeep_proto::v1;
use parking_lot::Mutex;

use super::gpu_tiers::MAX_GPU_BYTES;

/// Maximum number of pairs of a tenant and a GPU.
const MAX_REPORTS: usize = 256;
/// An engine reports about twice a second. Without a report for this time, it has ended.
const MAX_AGE: Duration = Duration::from_secs(10);

/// Name and description of the gauges. They have the labels `gpu` and `tenant`.
pub(super) const GAUGES: [(&str, &str); 2] = [
    ("kvkeep_gpu_pinned_bytes", "Memory of the tenant in DRAM that is page-locked for the direct copies of a GPU."),
    (
        "kvkeep_gpu_unpinned_bytes",
        "Memory of the tenant in DRAM that is not page-locked for a GPU, whose copies are staged.",
    ),
];

struct PinningReport {
    at: Instant,
    pinned_bytes: u64,
    unpinned_bytes: u64,
}

/// The last report of each GPU for each tenant.
#[derive(Default)]
pub(crate) struct PinningReports(Mutex<BTreeMap<(TenantId, String), PinningReport>>);

impl PinningReports {
    /// Notes that a GPU has pinned this much of the `file_bytes` of its tenant. Reports beyond the limits are ignored, because the
    /// GPU must get its files nevertheless.
    pub(crate) fn report(&self, tenant: TenantId, gpu: String, pinned_bytes: u64, file_bytes: u64) {
        let mut reports = self.0.lock();
        let own = reports.keys().filter(|(owner, _)| *owner == tenant).count();
        let is_full = reports.len() >= MAX_REPORTS || own as u64 >= TenantId::max_share(MAX_REPORTS as u64);
        let key = (tenant, gpu);
        if (1..=MAX_GPU_BYTES).contains(&key.1.len()) && (!is_full || reports.contains_key(&key)) {
            let pinned_bytes = pinned_bytes.min(file_bytes);
            let unpinned_bytes = file_bytes - pinned_bytes;
            reports.insert(key, PinningReport { at: Instant::now(), pinned_bytes, unpinned_bytes });
        }
    }

    /// Returns the GPUs whose engines run.
    pub(crate) fn to_proto(&self, name_of: impl Fn(TenantId) -> String) -> Vec<v1::GpuPinning> {
        let reports = self.0.lock();
        let running = reports.iter().filter(|(_, report)| report.at.elapsed() < MAX_AGE);
        running
            .map(|((tenant, gpu), report)| v1::GpuPinning {
                gpu: gpu.clone(),
                tenant: name_of(*tenant),
                pinned_bytes: report.pinned_bytes,
                unpinned_bytes: report.unpinned_bytes,
            })
            .collect()
    }

    /// Copies all values to the metrics recorder. Those of an engine that has ended are 0.
    pub(crate) fn publish(&self, name_of: impl Fn(TenantId) -> String) {
        for ((tenant, gpu), report) in self.0.lock().iter() {
            let values =
                if report.at.elapsed() < MAX_AGE { [report.pinned_bytes, report.unpinned_bytes] } else { [0; 2] };
            for ((name, _), value) in GAUGES.into_iter().zip(values) {
                metrics::gauge!(name, "gpu" => gpu.clone(), "tenant" => name_of(*tenant)).set(value as f64);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_tenant_cannot_crowd_out_the_gpus_of_another() {
        let reports = PinningReports::default();
        for gpu in ["", &"x".repeat(MAX_GPU_BYTES + 1)] {
            reports.report(TenantId(0), gpu.into(), 1, 1);
        }
        assert!(reports.to_proto(|_| String::new()).is_empty());
        (0..1000).for_each(|gpu| reports.report(TenantId(0), gpu.to_string(), 1, 1));
        reports.report(TenantId(1), "0".into(), u64::MAX, 5);
        let shown = reports.to_proto(|tenant| tenant.0.to_string());
        let last = v1::GpuPinning { gpu: "0".into(), tenant: "1".into(), pinned_bytes: 5, unpinned_bytes: 0 };
        assert_eq!((shown.len(), shown.last()), (193, Some(&last)));
    }
}
