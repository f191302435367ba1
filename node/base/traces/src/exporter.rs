//! Sends spans to an OTLP receiver over gRPC. A thread of the OpenTelemetry SDK sends them in batches.
//!
//! Invariants: the queue of the SDK is bounded, and spans that do not fit are dropped; the export of each batch has a
//! timeout.

use std::path::PathBuf;
use std::time::Duration;

use meridian_authorities::{Authorities, AuthoritiesError};
use meridian_types::TraceContext;
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanContext, SpanId, SpanKind, TraceContextExt, TraceFlags, TraceId, TraceState,
    Tracer as _, TracerProvider,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use tonic::transport::{ClientTlsConfig, Endpoint};

use crate::sampling::Sampling;

/// The timeout for the export of one batch.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The name of the service in traces.
const SERVICE: &str = "meridian";

type SdkTracer = <SdkTracerProvider as TracerProvider>::Tracer;
pub(crate) type SdkSpan = <SdkTracer as opentelemetry::trace::Tracer>::Span;

/// Where spans are sent, and how many requests are traced.
#[derive(Debug, Clone)]
pub struct TracesConfig {
    /// `http://` or `https://`, without a path.
    pub endpoint: String,
    /// CA certificates for an `https` endpoint, in PEM form. `None` uses the system's bundle.
    pub ca: Option<PathBuf>,
    /// The share of requests that are traced, 0 to 100.
    pub sampled_percent: f64,
    /// Every span is labelled with the names of the datacenter and the node.
    pub datacenter: String,
    pub node: String,
}

/// Why no spans can be sent.
#[derive(Debug, thiserror::Error)]
pub enum TracesError {
    #[error("read the CA certificates for the trace receiver from {0}")]
    Authorities(#[from] AuthoritiesError),
    #[error("connect to the receiver of traces: {0}")]
    Endpoint(#[from] tonic::transport::Error),
    #[error("set up the export of traces: {0}")]
    Exporter(String),
}

/// The OpenTelemetry provider and tracer, and the sampling policy.
pub(crate) struct Exporter {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    pub sampling: Sampling,
}

impl Exporter {
    /// Starts the exporter, which connects lazily when it has spans to send. Must be called on the Tokio runtime, which
    /// drives the connection.
    pub fn start(config: &TracesConfig) -> Result<Self, TracesError> {
        let mut endpoint = Endpoint::from_shared(config.endpoint.clone())?;
        endpoint = endpoint.timeout(EXPORT_TIMEOUT).connect_timeout(CONNECT_TIMEOUT);
        if config.endpoint.starts_with("https:") {
            endpoint = endpoint.tls_config(tls(config)?)?;
        }
        let exporter = SpanExporter::builder().with_tonic().with_channel(endpoint.connect_lazy()).build();
        let exporter = exporter.map_err(|error| TracesError::Exporter(error.to_string()))?;
        let labels = [
            KeyValue::new("service.instance.id", config.node.clone()),
            KeyValue::new("meridian.datacenter", config.datacenter.clone()),
            KeyValue::new("meridian.node", config.node.clone()),
        ];
        let resource = Resource::builder().with_service_name(SERVICE).with_attributes(labels).build();
        let provider = SdkTracerProvider::builder()
            // The SDK must keep every span, because `Sampling` has already chosen the requests.
            .with_sampler(Sampler::AlwaysOn)
            .with_resource(resource)
            .with_batch_exporter(exporter)
            .build();
        let tracer = provider.tracer(SERVICE);
        Ok(Self { provider, tracer, sampling: Sampling::new(config.sampled_percent) })
    }

    /// Begins a span. Without a parent, it starts a new trace.
    pub fn begin(&self, name: &'static str, kind: SpanKind, parent: Option<TraceContext>) -> (SdkSpan, TraceContext) {
        let remote = |TraceContext { trace, span }| {
            let (trace, span) = (TraceId::from_bytes(trace), SpanId::from_bytes(span));
            SpanContext::new(trace, span, TraceFlags::SAMPLED, true, TraceState::default())
        };
        let context =
            parent.map_or_else(Context::new, |parent| Context::new().with_remote_span_context(remote(parent)));
        let span = self.tracer.build_with_context(SpanBuilder::from_name(name).with_kind(kind), &context);
        let id = span.span_context();
        let context = TraceContext { trace: id.trace_id().to_bytes(), span: id.span_id().to_bytes() };
        (span, context)
    }

    /// Sends the queued spans. Blocks for at most `EXPORT_TIMEOUT`.
    pub fn shutdown(&self) {
        if let Err(error) = self.provider.shutdown() {
            tracing::debug!(%error, "the last spans were not sent");
        }
    }
}

fn tls(config: &TracesConfig) -> Result<ClientTlsConfig, TracesError> {
    let roots = config.ca.as_deref().map_or(Authorities::System, Authorities::File).load()?;
    Ok(ClientTlsConfig::new().trust_anchors(roots.roots))
}
