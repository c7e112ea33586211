//! The metrics for Prometheus, which docs/reference/metrics.md lists.

use std::time::Duration;

use metrics::{describe_counter, describe_gauge, describe_histogram, gauge};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

use crate::args::Limits;

pub const REQUESTS: &str = "kvkeep_gateway_requests_total";
pub const ERRORS: &str = "kvkeep_gateway_errors_total";
pub const TOKENS: [&str; 3] = [
    "kvkeep_gateway_cached_tokens_total",
    "kvkeep_gateway_computed_tokens_total",
    "kvkeep_gateway_generated_tokens_total",
];
pub const DURATION: &str = "kvkeep_gateway_request_duration_seconds";
pub const FIRST_BYTE: &str = "kvkeep_gateway_first_byte_seconds";
pub const RUNNING: &str = "kvkeep_gateway_running_requests";
pub const CONNECTIONS: &str = "kvkeep_gateway_connections";
pub const BUFFERED: &str = "kvkeep_gateway_buffered_bytes";
pub const UP: &str = "kvkeep_gateway_up";
pub const CERTIFICATE_EXPIRES: &str = "kvkeep_gateway_certificate_expires_timestamp_seconds";

const BUCKET_SECONDS: [f64; 15] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1., 2.5, 5., 10., 30., 60., 180., 600.];
/// The recorder keeps every sample until its upkeep or a scrape.
const UPKEEP_EVERY: Duration = Duration::from_secs(5);

/// Nothing is recorded before this call.
pub fn install(limits: &Limits) -> anyhow::Result<PrometheusHandle> {
    let handle = PrometheusBuilder::new().set_buckets(&BUCKET_SECONDS)?.install_recorder()?;
    describe_counter!(REQUESTS, "Requests that have ended.");
    describe_counter!(ERRORS, "Errors of the gateway, by the code that the client got.");
    describe_counter!(TOKENS[0], "Tokens of prompts that came from the engine's cache or from KVKeep.");
    describe_counter!(TOKENS[1], "Tokens of prompts that the engine has computed.");
    describe_counter!(TOKENS[2], "Tokens of answers.");
    describe_histogram!(DURATION, "Time from the head of a request to the end of its reply.");
    describe_histogram!(FIRST_BYTE, "Time from the head of a request to the first byte of its reply's body.");
    describe_gauge!(UP, "1 if the component answers.");
    for (name, help, value) in [
        (RUNNING, "Requests that have not ended.", 0),
        (CONNECTIONS, "Open connections of clients.", 0),
        ("kvkeep_gateway_max_connections", "The limit of connections.", limits.max_connections.into()),
        (BUFFERED, "Memory that running requests have reserved.", 0),
        ("kvkeep_gateway_max_buffered_bytes", "The limit of reserved memory.", limits.max_buffered_bytes),
        (CERTIFICATE_EXPIRES, "When the TLS certificate expires, in seconds since 1970. 0: there is none.", 0),
    ] {
        describe_gauge!(name, help);
        gauge!(name).set(value as f64);
    }
    let kept = handle.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(UPKEEP_EVERY).await;
            kept.run_upkeep();
        }
    });
    Ok(handle)
}
