//! How long requests take.

use metrics::Histogram;
use metrics_exporter_prometheus::{BuildError, PrometheusBuilder};

/// Name and description of the histogram.
pub const DURATIONS: (&str, &str) = (
    "kvkeep_request_duration_seconds",
    "Time to serve a request of a client. A put is a `reserve`, which waits if DRAM is full, and a `commit`, which waits for \
     the disk if the blocks are durable. A `get` lasts until the client has received the parts.",
);

/// Upper bounds of the buckets of [`DURATIONS`], in seconds.
const DURATION_BUCKETS: [f64; 14] =
    [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5];

/// Returns the settings of the metrics recorder.
pub fn recorder() -> Result<PrometheusBuilder, BuildError> {
    PrometheusBuilder::new().set_buckets(&DURATION_BUCKETS)
}

/// The durations of requests. They are only recorded if the node serves metrics.
pub struct RequestDurations([(&'static str, Histogram); 4]);

#[expect(clippy::new_without_default, reason = "it changes the metrics recorder")]
impl RequestDurations {
    /// Registers the histograms. The metrics recorder must be installed before.
    pub fn new() -> Self {
        Self(
            ["lookup", "get", "reserve", "commit"]
                .map(|method| (method, metrics::histogram!(DURATIONS.0, "request" => method))),
        )
    }

    /// Returns the histogram of a method. `None`: it has none.
    pub fn of(&self, method: &str) -> Option<&Histogram> {
        self.0.iter().find(|(name, _)| *name == method).map(|(_, histogram)| histogram)
    }
}
