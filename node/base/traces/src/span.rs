//! `Tracer`, `Span` and `Parent`. For a request that is not sampled, spans and parents are empty and do nothing.

use std::fmt;
use std::sync::Arc;

use meridian_types::{TraceContext, TraceParent};
use opentelemetry::KeyValue;
use opentelemetry::trace::{Span as _, SpanKind, Status};

use crate::exporter::{Exporter, SdkSpan, TracesConfig, TracesError};

tokio::task_local! {
    static CURRENT: Parent;
}

/// Begins traces. Clones share one exporter. The default value traces nothing.
#[derive(Clone, Default)]
pub struct Tracer(Option<Arc<Exporter>>);

/// A timed operation, which ends when the span is dropped. The default measures nothing.
#[derive(Default)]
pub struct Span(Option<Box<Active>>);

struct Active {
    span: SdkSpan,
    parent: Parent,
}

/// A handle for creating child spans in a trace. The default belongs to no trace.
#[derive(Clone, Default)]
pub struct Parent(Option<Arc<Origin>>);

struct Origin {
    exporter: Arc<Exporter>,
    context: TraceContext,
}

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

    /// Begins the span of a client's request. The span is empty if the request is not sampled. If the client sent a
    /// trace context, the span continues that trace.
    pub fn request(&self, name: &'static str, client: Option<TraceParent>) -> Span {
        let exporter = self.0.as_ref().filter(|exporter| exporter.sampling.takes(client));
        exporter.map_or_else(Span::default, |exporter| {
            Span::begin(exporter, name, SpanKind::Server, client.map(|client| client.context))
        })
    }

    /// Continues a sampled trace whose context arrived with replicated data.
    pub fn continued(&self, name: &'static str, context: TraceContext) -> Span {
        let span = |exporter| Span::begin(exporter, name, SpanKind::Consumer, Some(context));
        self.0.as_ref().map_or_else(Span::default, span)
    }

    /// Sends the queued spans. Gives up after a timeout.
    pub async fn shutdown(&self) {
        let Some(exporter) = self.0.clone() else { return };
        if let Err(error) = tokio::task::spawn_blocking(move || exporter.shutdown()).await {
            tracing::debug!(%error, "the trace exporter did not shut down");
        }
    }
}

impl Span {
    fn begin(exporter: &Arc<Exporter>, name: &'static str, kind: SpanKind, parent: Option<TraceContext>) -> Self {
        let (span, context) = exporter.begin(name, kind, parent);
        let parent = Parent(Some(Arc::new(Origin { exporter: Arc::clone(exporter), context })));
        Self(Some(Box::new(Active { span, parent })))
    }

    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// A handle for creating child spans. It stays valid after this span has ended.
    pub fn parent(&self) -> Parent {
        self.0.as_ref().map(|active| active.parent.clone()).unwrap_or_default()
    }

    /// `None` for a request that is not sampled.
    pub fn context(&self) -> Option<TraceContext> {
        self.0.as_ref()?.parent.context()
    }

    pub fn set_text(&mut self, name: &'static str, value: impl fmt::Display) {
        if let Some(active) = &mut self.0 {
            active.span.set_attribute(KeyValue::new(name, value.to_string()));
        }
    }

    pub fn set_number(&mut self, name: &'static str, value: u64) {
        if let Some(active) = &mut self.0 {
            active.span.set_attribute(KeyValue::new(name, i64::try_from(value).unwrap_or(i64::MAX)));
        }
    }

    /// Marks the span as failed.
    pub fn fail(&mut self, reason: impl fmt::Display) {
        if let Some(active) = &mut self.0 {
            active.span.set_status(Status::error(reason.to_string()));
        }
    }

    /// Runs a future with this span as its `current` parent. The span ends when the future completes.
    pub async fn around<T>(self, future: impl Future<Output = T>) -> T {
        let done = CURRENT.scope(self.parent(), future).await;
        drop(self);
        done
    }
}

impl Parent {
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// `None` without a trace.
    pub fn context(&self) -> Option<TraceContext> {
        self.0.as_ref().map(|origin| origin.context)
    }

    pub fn child(&self, name: &'static str) -> Span {
        self.0.as_ref().map_or_else(Span::default, |origin| {
            Span::begin(&origin.exporter, name, SpanKind::Internal, Some(origin.context))
        })
    }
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

/// The parent that `Span::around` has set for this task.
pub fn current() -> Parent {
    CURRENT.try_with(Clone::clone).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn tracer(sampled_percent: f64) -> Tracer {
        let config = TracesConfig {
            endpoint: "http://127.0.0.1:1".to_owned(),
            ca: None,
            sampled_percent,
            datacenter: "dc-a".to_owned(),
            node: "dc-a-1".to_owned(),
        };
        Tracer::start(&config).unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unsampled_request_has_no_spans() {
        let client: TraceParent = CLIENT.parse().unwrap();
        for span in [Tracer::default().request("a", Some(client)), tracer(0.0).request("a", None)] {
            assert!(!span.is_on() && !span.parent().child("b").is_on() && span.context().is_none());
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_trace_continues_below_the_clients_span_and_across_tasks() {
        let client: TraceParent = CLIENT.parse().unwrap();
        let tracer = tracer(0.0);
        let root = tracer.request("request", Some(client));
        let context = root.context().unwrap();
        assert_eq!(context.trace, client.context.trace);
        assert_ne!(context.span, client.context.span);
        let inside = root.parent().child("commit").around(async { current().context().unwrap() }).await;
        assert_eq!(inside.trace, context.trace);
        assert!(inside.span != context.span && !current().is_on());
        let elsewhere = tracer.continued("entry arrives", inside).context().unwrap();
        assert_eq!(elsewhere.trace, context.trace);
    }
}
