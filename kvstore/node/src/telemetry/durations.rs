//! How long requests take.

use std::time::Duration;

use kvkeep_proto::v1;
use kvkeep_store::counters::Count;
use metrics::Histogram;
use metrics_exporter_prometheus::{BuildError, PrometheusBuilder};

/// Name and description of the histogram.
pub const DURATIONS: (&str, &str) = (
    "kvkeep_request_duration_seconds",
    "Time to serve a request of a client. A put is a `reserve`, which waits if DRAM is full, and a `commit`, which waits for \
     the disk if the blocks are durable. A `get` lasts until the client has received the parts.",
);

/// Upper bounds of the buckets of [`DURATIONS`], in microseconds.
const BOUNDS_US: [u64; 14] =
    [100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000];

/// Returns the settings of the metrics recorder.
pub fn recorder() -> Result<PrometheusBuilder, BuildError> {
    PrometheusBuilder::new().set_buckets(&BOUNDS_US.map(|us| us as f64 / 1e6))
}

/// The durations of requests since the start.
pub struct RequestDurations([MethodDurations; 4]);

struct MethodDurations {
    method: &'static str,
    /// It records only if the node serves metrics, and cannot be read back.
    histogram: Histogram,
    /// The requests in each bucket, and then those above the last bound.
    counts: [Count; BOUNDS_US.len() + 1],
}

#[expect(clippy::new_without_default, reason = "it changes the metrics recorder")]
impl RequestDurations {
    /// Registers the histograms. The metrics recorder must be installed before.
    pub fn new() -> Self {
        Self(["lookup", "get", "reserve", "commit"].map(|method| MethodDurations {
            method,
            histogram: metrics::histogram!(DURATIONS.0, "request" => method),
            counts: Default::default(),
        }))
    }

    /// Counts a request, if its method is one of those that are timed.
    pub fn record(&self, method: &str, took: Duration) {
        if let Some(durations) = self.0.iter().find(|durations| durations.method == method) {
            durations.histogram.record(took);
            durations.counts[BOUNDS_US.partition_point(|us| Duration::from_micros(*us) < took)].one();
        }
    }

    /// Returns the buckets of each method, for a status.
    pub(crate) fn to_proto(&self) -> Vec<v1::RequestDurations> {
        let to_proto = |durations: &MethodDurations| v1::RequestDurations {
            request: durations.method.into(),
            bounds_us: BOUNDS_US.into(),
            counts: durations.counts.iter().map(Count::get).collect(),
        };
        self.0.iter().map(to_proto).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        let durations = RequestDurations::new();
        for nanos in [0, 100_000, 100_001, 2_500_000_000, 2_500_000_001] {
            durations.record("get", Duration::from_nanos(nanos));
        }
        durations.record("fsck", Duration::ZERO);
        let used: Vec<_> = durations.to_proto().into_iter().filter(|d| d.counts.iter().any(|n| *n > 0)).collect();
        let [get] = &used[..] else { panic!("{used:?}") };
        assert_eq!(
            (get.request.as_str(), &get.counts[..]),
            ("get", &[2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1][..])
        );
    }
}
