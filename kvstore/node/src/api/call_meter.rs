//! Measures each call until it has ended: its duration, a span for traces, and a line in the log if it was slow.

use std::time::{Duration, Instant};

use kvkeep_core::{MissReason, Tier};
use opentelemetry_proto::tonic::common::v1::any_value::Value;

use super::ApiCall;
use crate::telemetry::Telemetry;
use crate::telemetry::traces::CallSpan;

/// Calls that wait as long as the client asks for. They are never slow.
const WAITING_CALLS: [&str; 2] = ["scrub", "fsck"];

/// Measures a call from its creation until it is dropped.
pub struct CallMeter<'a> {
    telemetry: &'a Telemetry,
    call: &'a ApiCall,
    method: &'static str,
    /// The span to send. `None`: the call is not traced.
    pub span: Option<CallSpan>,
    /// When the call began.
    pub began: Instant,
    /// Number of keys or parts in the call.
    pub keys: usize,
    /// Bytes that the call has found, sent or reserved.
    pub bytes: u64,
    /// The result of a lookup or a get.
    pub found: Option<FoundKeys>,
    /// Where the call has waited.
    pub waits: Waits,
}

/// How many keys or parts of a call were found.
#[derive(Clone, Copy, Debug, Default)]
pub struct FoundKeys {
    /// Their number.
    pub hits: usize,
    /// The slowest tier that was needed.
    pub tier: Option<Tier>,
    /// Why the first other one was not found.
    pub miss: Option<MissReason>,
}

/// The times that a call has waited, as far as they are measured.
#[derive(Clone, Copy, Debug, Default)]
pub struct Waits {
    /// For free memory in DRAM.
    pub memory: Duration,
    /// For NVMe.
    pub disk: Duration,
    /// For other nodes.
    pub nodes: Duration,
    /// For the client, which did not take the data.
    pub client: Duration,
}

impl<'a> CallMeter<'a> {
    /// Begins to measure a call.
    pub fn start(telemetry: &'a Telemetry, call: &'a ApiCall, method: &'static str) -> Self {
        let (span, began, waits) = (call.span, Instant::now(), Waits::default());
        Self { telemetry, call, method, span, began, keys: 0, bytes: 0, found: None, waits }
    }

    /// The duration of the call so far.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    fn log(&self, took: Duration) {
        let Self { telemetry, call, method, keys, bytes, waits, .. } = self;
        tracing::warn!(
            method,
            ms = took.as_millis(),
            memory_ms = waits.memory.as_millis(),
            disk_ms = waits.disk.as_millis(),
            nodes_ms = waits.nodes.as_millis(),
            client_ms = waits.client.as_millis(),
            keys,
            bytes,
            tenant = telemetry.tenant_name(call.caller.tenant),
            request = %call.context.request_id.as_bytes().escape_ascii(),
            client = %call.via,
            "slow call"
        );
    }

    /// The attributes of the span. docs/operation/monitoring.md describes them.
    fn attributes(&self) -> Vec<(&'static str, Value)> {
        let Self { telemetry, call, keys, bytes, found, waits, .. } = self;
        let number = |n: u64| Value::IntValue(n.cast_signed());
        let word = |word: &str| Value::StringValue(word.to_owned());
        let mut all = vec![
            ("kvkeep.tenant", Value::StringValue(telemetry.tenant_name(call.caller.tenant))),
            ("kvkeep.request", Value::StringValue(call.context.request_id.as_bytes().escape_ascii().to_string())),
            ("kvkeep.keys", number(*keys as u64)),
            ("kvkeep.bytes", number(*bytes)),
        ];
        if let Some(FoundKeys { hits, tier, miss }) = found {
            all.push(("kvkeep.hits", number(*hits as u64)));
            all.extend(tier.map(|tier| ("kvkeep.tier", word(tier.word()))));
            all.extend(miss.map(|miss| ("kvkeep.miss", word(miss.word()))));
        }
        let Waits { memory, disk, nodes, client } = *waits;
        let waits = [
            ("kvkeep.memory_ms", memory),
            ("kvkeep.disk_ms", disk),
            ("kvkeep.nodes_ms", nodes),
            ("kvkeep.client_ms", client),
        ];
        let waits = waits.into_iter().filter(|(_, wait)| !wait.is_zero());
        all.extend(waits.map(|(name, wait)| (name, Value::DoubleValue(wait.as_secs_f64() * 1000.0))));
        all
    }
}

impl Drop for CallMeter<'_> {
    fn drop(&mut self) {
        let (telemetry, took) = (self.telemetry, self.elapsed());
        if let (Some(traces), Some(span)) = (&telemetry.traces, self.span) {
            traces.add(span, self.method, took, self.attributes());
        }
        if self.call.is_node {
            // The node of the client measures the whole call.
            return;
        }
        telemetry.durations.record(self.method, took);
        if telemetry.slow_calls.is_slow(took) && !WAITING_CALLS.contains(&self.method) {
            telemetry.counters.slow_calls.one();
            if telemetry.slow_calls.admit() {
                self.log(took);
            }
        }
    }
}
