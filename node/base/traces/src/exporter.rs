//! Sends spans to an OTLP receiver over gRPC. A thread of the OpenTelemetry SDK sends them in batches.
//!
//! Invariants: the queue of the SDK is bounded, and spans that do not fit are dropped; the export of each batch has a
//! timeout.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use meridian_authorities::{Authorities, AuthoritiesError};
use opentelemetry::global::{BoxedSpan, BoxedTracer};
use opentelemetry::trace::noop::NoopTracer;
use opentelemetry::trace::{SpanBuilder, TracerProvider};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider, TracerProviderBuilder};
use tonic::transport::{ClientTlsConfig, Endpoint};
use tracing::Subscriber;
use tracing_subscriber::Layer;
use tracing_subscriber::registry::LookupSpan;

use crate::sampling::Sampling;

/// The timeout for the export of one batch.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The name of the service in traces.
const SERVICE: &str = "meridian";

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
    tracer: BoxedTracer,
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
        Ok(Self::new(config, SdkTracerProvider::builder().with_batch_exporter(exporter)))
    }

    /// `provider` has the destination of the spans.
    pub fn new(config: &TracesConfig, provider: TracerProviderBuilder) -> Self {
        let labels = [
            KeyValue::new("service.instance.id", config.node.clone()),
            KeyValue::new("meridian.datacenter", config.datacenter.clone()),
            KeyValue::new("meridian.node", config.node.clone()),
        ];
        let resource = Resource::builder().with_service_name(SERVICE).with_attributes(labels).build();
        let provider = provider
            // The SDK must keep every span, because `Sampling` has already chosen the requests.
            .with_sampler(Sampler::AlwaysOn)
            // Log lines do not become events of their spans, because they may name object keys, which may be secret.
            .with_max_events_per_span(0)
            .with_resource(resource)
            .build();
        let tracer = BoxedTracer::new(Box::new(provider.tracer(SERVICE)));
        Self { provider, tracer, sampling: Sampling::new(config.sampled_percent) }
    }

    /// Sends the queued spans. Blocks for at most `EXPORT_TIMEOUT`.
    pub fn shutdown(&self) {
        if let Err(error) = self.provider.shutdown() {
            tracing::debug!(%error, "the last spans were not sent");
        }
    }
}

/// The layer that exports spans. Add it to the subscriber of the process, whose filter must have
/// [`crate::FILTER_DIRECTIVE`]. Without the layer, no request is traced.
pub fn layer<S: Subscriber + for<'span> LookupSpan<'span>>() -> impl Layer<S> {
    tracing_opentelemetry::layer()
        .with_tracer(ByNode { elsewhere: BoxedTracer::new(Box::new(NoopTracer::new())) })
        .with_context_activation(false)
        .with_tracked_inactivity(false)
        .with_location(false)
        .with_threads(false)
        .with_target(false)
}

/// Passes each span to the exporter that its context names. A process has one subscriber, but `meridian dev` runs
/// several nodes in it, and each node labels its spans with its own name.
struct ByNode {
    /// Discards the spans of libraries that belong to no trace.
    elsewhere: BoxedTracer,
}

impl opentelemetry::trace::Tracer for ByNode {
    type Span = BoxedSpan;

    fn build_with_context(&self, builder: SpanBuilder, parent: &Context) -> BoxedSpan {
        let tracer = parent.get::<Arc<Exporter>>().map_or(&self.elsewhere, |exporter| &exporter.tracer);
        tracer.build_with_context(builder, parent)
    }
}

fn tls(config: &TracesConfig) -> Result<ClientTlsConfig, TracesError> {
    let roots = config.ca.as_deref().map_or(Authorities::System, Authorities::File).load()?;
    Ok(ClientTlsConfig::new().trust_anchors(roots.roots))
}
