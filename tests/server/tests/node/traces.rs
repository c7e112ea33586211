//! Spans of calls for an OpenTelemetry collector.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::time::{SystemTime, UNIX_EPOCH};

use kvkeep_client::{Call, GetItem, LookupQuery, convert};
use kvkeep_core::{Durability, RequestId};
use kvkeep_proto::v1;
use kvkeep_tests::collector::{CollectedSpan, Collector};
use kvkeep_tests::raw::Raw;
use kvkeep_tests::{Node, Options, address_to_keep, certificate, http, layouts, payload, skipped};
use kvkeep_waiting::eventually;
use tonic::Request;

const BYTES: usize = 4096;
/// The trace and the span of the caller.
const TRACE: u128 = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736;
const PARENT: u64 = 0x00f0_67aa_0ba9_02b7;

/// Returns the options of a call in the trace of the caller.
fn call(is_sampled: bool) -> Call {
    let traceparent = format!("00-{TRACE:032x}-{PARENT:016x}-{:02x}", u8::from(is_sampled));
    Call { traceparent, ..Call::of(RequestId::new(b"cmpl-7f3a").unwrap()) }
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos() as u64
}

#[tokio::test]
async fn a_put_a_lookup_and_a_get_are_spans_in_the_trace_of_their_request() {
    let folder = tempfile::tempdir().unwrap();
    let (cert, key) = (folder.path().join("cert.pem"), folder.path().join("key.pem"));
    if !certificate(&cert, &key) {
        return skipped("no openssl to make a certificate");
    }
    let collector = Collector::start(Some((&cert, &key))).await;
    let sections = format!("[traces]\notlp_endpoint = {:?}\nca_file = {cert:?}\n", collector.url);
    let mut node = Node::start(Options { sections, ..Options::default() });
    let ns = super::namespace(&node.client().await, &layouts::plain(BYTES as u64)).await;
    let keys = payload::prefix(1, 5);
    let query = LookupQuery::of(keys.clone());
    ns.lookup(&query, &call(false)).await.unwrap();

    let began = now();
    let put = super::put_of(&keys[..4], BYTES, Durability::Durable);
    assert!(ns.put(&put, &call(true)).await.unwrap().iter().all(|part| part.is_kept()));
    assert_eq!(ns.lookup(&query, &call(true)).await.unwrap().prefix_blocks, 4);
    let items: Vec<_> = keys[..4].iter().map(|key| GetItem::of(key.clone())).collect();
    assert!(ns.get(&items, None, &call(true)).await.unwrap().iter().all(|part| part.is_hit()));
    // A gRPC client with OpenTelemetry adds the header by itself.
    let query = v1::LookupQuery {
        handle: Some(convert::handle_to_proto(ns.handle)),
        keys: keys[4..].to_vec(),
        ..Default::default()
    };
    let mut request = Request::new(v1::LookupRequest { ctx: None, queries: vec![query] });
    request.metadata_mut().insert("traceparent", call(true).traceparent.parse().unwrap());
    Raw::connect(&node).await.blocks.lookup(request).await.unwrap();
    // A stop sends the last spans.
    node.terminate().await;
    let ended = now();

    let spans = collector.spans();
    let mut names: Vec<_> = spans.iter().map(|span| span.span.name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["commit", "get", "lookup", "lookup", "reserve"]);
    let ids: BTreeSet<_> = spans.iter().map(|span| &span.span.span_id).collect();
    assert_eq!(ids.len(), spans.len(), "each span has its own id");
    for CollectedSpan { span, .. } in &spans {
        assert_eq!(
            (&span.trace_id[..], &span.parent_span_id[..]),
            (&TRACE.to_be_bytes()[..], &PARENT.to_be_bytes()[..])
        );
        let [start, end] = [span.start_time_unix_nano, span.end_time_unix_nano];
        assert!(began <= start && start < end && end <= ended, "{began} {start} {end} {ended}");
    }
    let attributes = |name: &str, attributes: [&str; 7]| {
        let span = spans.iter().find(|span| span.span.name == name).unwrap();
        attributes.map(|attribute| span.text(&format!("kvkeep.{attribute}")))
    };
    let names = ["request", "tenant", "keys", "hits", "bytes", "tier", "miss"];
    assert_eq!(attributes("get", names), ["cmpl-7f3a", "default", "4", "4", "16384", "dram", ""]);
    assert_eq!(attributes("lookup", names), ["cmpl-7f3a", "default", "5", "4", "16384", "dram", "never_stored"]);
    assert_eq!(attributes("reserve", names), ["cmpl-7f3a", "default", "4", "", "16384", "", ""]);
    let [disk_ms, ..] = attributes("commit", ["disk_ms"; 7]);
    assert!(disk_ms.parse::<f64>().unwrap() > 0.0, "a durable block waits for the disk");

    // The variable is for programs that send traces by default.
    let environment = vec![("OTEL_EXPORTER_OTLP_ENDPOINT".to_owned(), collector.url.clone())];
    let mut node = Node::start(Options { environment, ..Options::default() });
    let ns = super::namespace(&node.client().await, &layouts::plain(BYTES as u64)).await;
    ns.lookup(&LookupQuery::of(keys), &call(true)).await.unwrap();
    node.terminate().await;
    assert_eq!(collector.spans().len(), spans.len(), "a server without the setting sends nothing");
}

/// At first nothing listens at the address of the collector. Then it accepts connections, and never answers.
#[tokio::test]
async fn a_dead_collector_costs_spans_and_a_warning_but_no_call_and_no_delay_of_the_stop() {
    let (collector, metrics) = (address_to_keep(), address_to_keep());
    let arguments = ["--otlp-endpoint", &format!("http://{collector}"), "--metrics-listen", &metrics];
    let mut node = Node::start(Options {
        arguments: arguments.map(str::to_owned).into(),
        // Less than the server waits for an answer of the collector.
        sections: "[shutdown]\ntimeout_ms = 8000\n".into(),
        ..Options::default()
    });
    let ns = super::namespace(&node.client().await, &layouts::plain(BYTES as u64)).await;
    let query = LookupQuery::of(payload::prefix(1, 1));
    let dropped = || {
        let metrics = http::request(&metrics, "GET", "/metrics", &[], "").unwrap().body;
        let value = metrics.lines().find_map(|line| line.strip_prefix("kvkeep_dropped_spans_total "));
        value.unwrap().parse::<u64>().unwrap()
    };
    for requests in 1..=2 {
        let before = dropped();
        eventually(&format!("request {requests} drops spans"), async || {
            if dropped() != before {
                return true;
            }
            ns.lookup(&query, &call(true)).await.unwrap();
            false
        })
        .await;
    }
    let log = node.log();
    assert_eq!(log.matches("traces are incomplete").count(), 1, "{log}");

    let hanging = TcpListener::bind(&collector).unwrap();
    ns.lookup(&query, &call(true)).await.unwrap();
    let _connection = tokio::task::spawn_blocking(move || hanging.accept().unwrap()).await.unwrap();
    ns.lookup(&query, &call(true)).await.unwrap();
    node.terminate().await;
}
