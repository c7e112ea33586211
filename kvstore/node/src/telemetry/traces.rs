//! Traces: sends a span for each call that belongs to a sampled trace to an OpenTelemetry collector (OTLP over gRPC).
//! [`crate::api::call_meter`] measures the calls.
//!
//! Spans wait in memory, and a task sends them once a second. No call waits for the collector: if it is slow or unreachable,
//! spans are dropped.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_tls::Authorities;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};

use crate::config::telemetry::TracesSection;

/// Maximum number of spans that wait for the collector, about 1 KiB each. Further ones are dropped.
const MAX_SPANS: usize = 4096;
/// Time between two requests to the collector.
const SEND_EVERY: Duration = Duration::from_secs(1);
/// Longest wait for the answer to a request. After it, the spans of the request are dropped.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time that a stop of the server waits for the collector.
const MAX_FLUSH: Duration = Duration::from_millis(500);

/// The span of a call: its id, and its place in the trace of the caller.
#[derive(Clone, Copy, Debug)]
pub struct CallSpan {
    trace: u128,
    parent: u64,
    id: u64,
}

impl CallSpan {
    /// Returns a new span in the trace of a `traceparent` (W3C Trace Context). `None`: the trace is not sampled, or there is none.
    pub(crate) fn of(traceparent: &str) -> Option<Self> {
        let mut fields = traceparent.split('-');
        let mut number = |digits| {
            let text = fields.next().filter(|text| text.len() == digits && !text.starts_with('+'))?;
            u128::from_str_radix(text, 16).ok()
        };
        let [version, trace, parent, flags] = [number(2)?, number(32)?, number(16)?, number(2)?];
        let is_sampled = flags & 1 == 1;
        (version != 0xff && trace != 0 && parent != 0 && is_sampled).then(|| Self {
            trace,
            parent: parent as u64, // it has 16 digits
            id: rand::random(),
        })
    }

    /// Returns another span with the same parent.
    pub(crate) fn sibling(self) -> Self {
        Self { id: rand::random(), ..self }
    }

    /// Returns the `traceparent` for calls to other nodes that belong to this call.
    pub(crate) fn traceparent(self) -> String {
        format!("00-{:032x}-{:016x}-01", self.trace, self.id)
    }
}

/// Sends spans to the collector.
pub(crate) struct Traces {
    /// This node.
    resource: Resource,
    waiting: Mutex<WaitingSpans>,
    collector: tokio::sync::Mutex<Collector>,
}

#[derive(Default)]
struct WaitingSpans {
    spans: Vec<Span>,
    /// Number of spans for which there was no space.
    dropped: u64,
}

struct Collector {
    client: TraceServiceClient<Channel>,
    /// The last request has lost spans. The log has a warning.
    has_failed: bool,
}

impl Traces {
    /// Prepares the connection to the collector. `None`: the configuration has none. Otherwise, this must be called within a tokio
    /// runtime.
    ///
    /// # Errors
    /// `Config` if the certificate authorities cannot be used.
    pub(crate) fn open(config: &TracesSection, node_name: &str) -> Result<Option<Arc<Self>>> {
        let Some(url) = &config.otlp_endpoint else { return Ok(None) };
        let unusable = |cause: &dyn std::fmt::Display| {
            Error::new(ErrorKind::Config, "cannot send traces: check traces.otlp_endpoint and traces.ca_file")
                .with("cause", cause)
        };
        let mut endpoint = Endpoint::from_shared(url.clone()).map_err(|e| unusable(&e))?;
        if let Some(path) = &config.ca_file {
            let authorities = Authorities::of_file(path).map_err(|e| unusable(&e).with("path", path.display()))?;
            endpoint =
                endpoint.tls_config_with_verifier(ClientTlsConfig::new(), authorities).map_err(|e| unusable(&e))?;
        }
        let named = [("service.name", "kvkeepd"), ("service.instance.id", node_name)];
        let attributes = named.map(|(name, value)| attribute(name, Value::StringValue(value.to_owned()))).into();
        Ok(Some(Arc::new(Self {
            resource: Resource { attributes, ..Resource::default() },
            waiting: Mutex::default(),
            collector: tokio::sync::Mutex::new(Collector {
                client: TraceServiceClient::new(endpoint.connect_lazy()),
                has_failed: false,
            }),
        })))
    }

    /// Adds the span of a call that ends now.
    pub(crate) fn add(&self, span: CallSpan, name: &str, took: Duration, attributes: Vec<(&'static str, Value)>) {
        let end = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let span = Span {
            trace_id: span.trace.to_be_bytes().into(),
            span_id: span.id.to_be_bytes().into(),
            parent_span_id: span.parent.to_be_bytes().into(),
            name: name.to_owned(),
            kind: SpanKind::Server as i32,
            start_time_unix_nano: nanos(end.saturating_sub(took)),
            end_time_unix_nano: nanos(end),
            attributes: attributes.into_iter().map(|(name, value)| attribute(name, value)).collect(),
            ..Span::default()
        };
        let mut waiting = self.waiting.lock();
        if waiting.spans.len() < MAX_SPANS {
            waiting.spans.push(span);
        } else {
            waiting.dropped += 1;
        }
    }

    /// Sends the spans until the server stops. [`Self::flush`] sends the last ones.
    pub(crate) async fn run(self: Arc<Self>, stopping: CancellationToken) {
        while tokio::time::timeout(SEND_EVERY, stopping.cancelled()).await.is_err() {
            self.send().await;
        }
    }

    /// Sends the last spans, if the collector is fast enough.
    pub(crate) async fn flush(&self) {
        let _ = tokio::time::timeout(MAX_FLUSH, self.send()).await;
    }

    /// Sends the spans that wait. If the collector does not accept them, they are dropped.
    async fn send(&self) {
        // There is one request at a time, so at most twice MAX_SPANS are in memory.
        let mut collector = self.collector.lock().await;
        let WaitingSpans { spans, mut dropped } = std::mem::take(&mut *self.waiting.lock());
        if spans.is_empty() {
            return;
        }
        let sent = spans.len() as u64;
        let scope_spans = vec![ScopeSpans { spans, ..ScopeSpans::default() }];
        let resource = Some(self.resource.clone());
        let request = ExportTraceServiceRequest {
            resource_spans: vec![ResourceSpans { resource, scope_spans, ..ResourceSpans::default() }],
        };
        let cause = match tokio::time::timeout(SEND_TIMEOUT, collector.client.export(request)).await {
            Ok(Ok(_)) if dropped == 0 => {
                collector.has_failed = false;
                return;
            }
            Ok(Ok(_)) => format!("more than {MAX_SPANS} spans were waiting"),
            Ok(Err(status)) => {
                dropped += sent;
                status.message().to_owned()
            }
            Err(_) => {
                dropped += sent;
                format!("no answer within {} s", SEND_TIMEOUT.as_secs())
            }
        };
        metrics::counter!("kvkeep_dropped_spans_total").increment(dropped);
        if !std::mem::replace(&mut collector.has_failed, true) {
            tracing::warn!(
                dropped,
                cause,
                "traces are incomplete: the OpenTelemetry collector (traces.otlp_endpoint) has not accepted all spans"
            );
        }
    }
}

fn attribute(name: &str, value: Value) -> KeyValue {
    KeyValue { key: name.to_owned(), value: Some(AnyValue { value: Some(value) }), ..KeyValue::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_sampled_traceparent_gives_a_span() {
        let (trace, parent) = ("4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7");
        let span = CallSpan::of(&format!("00-{trace}-{parent}-01")).unwrap();
        assert_eq!((format!("{:032x}", span.trace), format!("{:016x}", span.parent)), (trace.into(), parent.into()));
        assert_eq!(CallSpan::of(&span.traceparent()).unwrap().parent, span.id);
        // Later versions can have more fields and flags.
        assert!(CallSpan::of(&format!("01-{trace}-{parent}-03-more")).is_some());
        for wrong in [
            String::new(),
            format!("00-{trace}-{parent}-00"),
            format!("ff-{trace}-{parent}-01"),
            format!("00-{trace}-{parent}"),
            format!("00-{trace}-{}-01", "0".repeat(16)),
            format!("00-{}-{parent}-01", "0".repeat(32)),
            format!("00-{}-{parent}-01", &trace[1..]),
            format!("00-+{}-{parent}-01", &trace[1..]),
            format!("00-{}ä-{parent}-01", &trace[2..]),
        ] {
            assert!(CallSpan::of(&wrong).is_none(), "{wrong}");
        }
    }
}
