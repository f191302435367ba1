//! Begins spans and labels them. For a request that is not sampled, each span is `Span::none()` and does nothing.

use std::fmt;
use std::sync::Arc;

use meridian_types::{TraceContext, TraceParent};
use opentelemetry::Context;
use opentelemetry::trace::{SpanContext, SpanId, Status, TraceContextExt, TraceFlags, TraceId, TraceState};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use crate::exporter::{Exporter, TracesConfig, TracesError};

/// The target of all spans of traces.
const TARGET: &str = "sampled_request";
/// The directive that lets these spans pass the filter of the logs, whatever level the operator has chosen.
pub const FILTER_DIRECTIVE: &str = "sampled_request=error";

/// Begins the traces of one node. Clones share one exporter. The default value traces nothing.
#[derive(Clone, Default)]
pub struct Tracer(Option<Arc<Exporter>>);

/// The place in a trace below which spans are created. Unlike a clone of a `Span`, it does not keep the span from
/// ending. The default belongs to no trace.
#[derive(Clone, Default)]
pub struct Parent(Option<Box<Context>>);

impl Tracer {
    /// Starts the exporter. Must be called on the Tokio runtime.
    ///
    /// # Errors
    /// The endpoint or its CA certificates can't be used. A receiver that does not respond is not an error.
    pub fn start(config: &TracesConfig) -> Result<Self, TracesError> {
        Exporter::start(config).map(|exporter| Self(Some(Arc::new(exporter))))
    }

    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Begins the span of a client's request, if the request is sampled. If the client sent a trace context, the span
    /// continues that trace.
    pub fn request(&self, name: &'static str, client: Option<TraceParent>) -> Span {
        let exporter = self.0.as_ref().filter(|exporter| exporter.sampling.takes(client));
        let client = client.map(|client| client.context);
        exporter.map_or_else(Span::none, |exporter| begin(name, "server", below(exporter, client)))
    }

    /// Continues a sampled trace whose context arrived with replicated data.
    pub fn continued(&self, name: &'static str, context: TraceContext) -> Span {
        self.0.as_ref().map_or_else(Span::none, |exporter| begin(name, "consumer", below(exporter, Some(context))))
    }

    /// Sends the queued spans. Gives up after a timeout.
    pub async fn shutdown(&self) {
        let Some(exporter) = self.0.clone() else { return };
        if let Err(error) = tokio::task::spawn_blocking(move || exporter.shutdown()).await {
            tracing::debug!(%error, "the trace exporter did not shut down");
        }
    }
}

impl Parent {
    /// The span that the calling task is instrumented with.
    pub fn current() -> Self {
        Span::current().parent()
    }

    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// `None` without a trace.
    pub fn context(&self) -> Option<TraceContext> {
        self.0.as_deref().map(ids)
    }

    pub fn child(&self, name: &'static str) -> Span {
        self.0.as_deref().map_or_else(Span::none, |parent| begin(name, "internal", parent.clone()))
    }

    /// Begins the span of work that several requests share. It has a link to each sampled request, and is a child of
    /// the first of them.
    pub fn batch<'a>(name: &'static str, requests: impl IntoIterator<Item = &'a Self>) -> Span {
        let mut span = None;
        for request in requests {
            let Some(context) = &request.0 else { continue };
            span.get_or_insert_with(|| request.child(name)).add_link(context.span().span_context().clone());
        }
        span.unwrap_or_else(Span::none)
    }
}

/// What a span of a trace can do. Labels are exported, but not logged.
pub trait Traced {
    fn is_on(&self) -> bool;

    /// The parent for spans below this one. It stays valid after this span has ended.
    fn parent(&self) -> Parent;

    /// `None` for a request that is not sampled.
    fn trace_context(&self) -> Option<TraceContext> {
        self.parent().context()
    }

    fn set_text(&self, name: &'static str, value: impl fmt::Display);

    fn set_number(&self, name: &'static str, value: u64);

    /// Marks the span as failed.
    fn fail(&self, reason: impl fmt::Display);
}

impl Traced for Span {
    fn is_on(&self) -> bool {
        !self.is_disabled() && self.metadata().is_some_and(|metadata| metadata.target() == TARGET)
    }

    fn parent(&self) -> Parent {
        Parent(self.is_on().then(|| Box::new(self.context())))
    }

    fn set_text(&self, name: &'static str, value: impl fmt::Display) {
        if self.is_on() {
            self.set_attribute(name, value.to_string());
        }
    }

    fn set_number(&self, name: &'static str, value: u64) {
        if self.is_on() {
            self.set_attribute(name, i64::try_from(value).unwrap_or(i64::MAX));
        }
    }

    fn fail(&self, reason: impl fmt::Display) {
        if self.is_on() {
            self.set_status(Status::error(reason.to_string()));
        }
    }
}

/// The context of a node's first span in a trace. The spans below it inherit the exporter.
fn below(exporter: &Arc<Exporter>, remote: Option<TraceContext>) -> Context {
    let context = Context::new().with_value(Arc::clone(exporter));
    let Some(TraceContext { trace, span }) = remote else { return context };
    let (trace, span) = (TraceId::from_bytes(trace), SpanId::from_bytes(span));
    context.with_remote_span_context(SpanContext::new(trace, span, TraceFlags::SAMPLED, true, TraceState::default()))
}

/// The span has no parent in `tracing`, because such a parent would stay open until its last child has ended.
fn begin(name: &'static str, kind: &'static str, parent: Context) -> Span {
    let trace_id = tracing::field::Empty;
    let span =
        tracing::error_span!(target: TARGET, parent: None, "trace", otel.name = name, otel.kind = kind, trace_id);
    if span.set_parent(parent).is_err() {
        return Span::none(); // the subscriber does not have the layer
    }
    span.record("trace_id", ids(&span.context()).trace_id());
    span
}

fn ids(context: &Context) -> TraceContext {
    let span = context.span();
    TraceContext { trace: span.span_context().trace_id().to_bytes(), span: span.span_context().span_id().to_bytes() }
}

impl fmt::Debug for Parent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Parent({:?})", self.context().map(|context| context.trace_id()))
    }
}

impl fmt::Debug for Tracer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tracer({})", if self.is_on() { "on" } else { "off" })
    }
}

#[cfg(test)]
mod tests;
