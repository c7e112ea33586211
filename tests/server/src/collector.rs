//! An OpenTelemetry collector that keeps the spans that it receives.

use std::path::Path;
use std::sync::{Arc, Mutex};

use kvkeep_waiting::eventually;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

/// A span, and the name of the node that has sent it.
#[derive(Clone, Debug)]
pub struct CollectedSpan {
    /// Name of the node.
    pub node: String,
    /// The span.
    pub span: Span,
}

impl CollectedSpan {
    /// Returns an attribute as text. Empty: the span does not have it.
    pub fn text(&self, name: &str) -> String {
        match value(&self.span.attributes, name) {
            Some(Value::StringValue(text)) => text.clone(),
            Some(Value::IntValue(number)) => number.to_string(),
            Some(Value::DoubleValue(number)) => number.to_string(),
            _ => String::new(),
        }
    }
}

fn value<'a>(attributes: &'a [KeyValue], name: &str) -> Option<&'a Value> {
    let attribute = attributes.iter().find(|attribute| attribute.key == name)?;
    attribute.value.as_ref().and_then(|AnyValue { value }| value.as_ref())
}

/// A running collector. It ends with the runtime of the test.
#[derive(Clone, Debug)]
pub struct Collector {
    /// The URL for `traces.otlp_endpoint`.
    pub url: String,
    spans: Arc<Mutex<Vec<CollectedSpan>>>,
}

impl Collector {
    /// Starts a collector, with TLS if there are a certificate and its key.
    ///
    /// # Panics
    /// If it cannot listen, or cannot use the certificate.
    pub async fn start(tls: Option<(&Path, &Path)>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("a listener has an address");
        let scheme = if tls.is_some() { "https" } else { "http" };
        let collector = Self { url: format!("{scheme}://{address}"), spans: Arc::default() };
        let mut server = Server::builder();
        if let Some(files) = tls {
            let [cert, key] = [files.0, files.1].map(|path| std::fs::read(path).expect("a PEM file"));
            let config = ServerTlsConfig::new().identity(Identity::from_pem(cert, key));
            server = server.tls_config(config).expect("a valid certificate");
        }
        let serving = server
            .add_service(TraceServiceServer::new(collector.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(serving);
        collector
    }

    /// Returns all spans so far.
    ///
    /// # Panics
    /// If the collector has panicked.
    pub fn spans(&self) -> Vec<CollectedSpan> {
        self.spans.lock().expect("the collector runs").clone()
    }

    /// Waits for spans of a node with this name.
    ///
    /// # Panics
    /// If none arrives.
    pub async fn wait_for(&self, node: &str, name: &str) -> Vec<CollectedSpan> {
        eventually(&format!("{node} sends the span {name}"), async || {
            let mut spans = self.spans();
            spans.retain(|span| (span.node.as_str(), span.span.name.as_str()) == (node, name));
            if spans.is_empty() { Err(self.spans()) } else { Ok(spans) }
        })
        .await
    }
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for sent in request.into_inner().resource_spans {
            let resource = sent.resource.unwrap_or_default();
            let Some(Value::StringValue(node)) = value(&resource.attributes, "service.instance.id") else {
                return Err(Status::invalid_argument("the node has no name"));
            };
            let spans = sent.scope_spans.into_iter().flat_map(|scope| scope.spans);
            let spans = spans.map(|span| CollectedSpan { node: node.clone(), span });
            self.spans.lock().expect("no call has panicked").extend(spans);
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}
