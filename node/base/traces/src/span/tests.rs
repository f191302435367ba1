//! Tests which spans are exported and what the logs show, with a subscriber like that of a node.

use std::io::{Read, Seek};
use std::sync::Mutex;

use opentelemetry::trace::SpanKind;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use tracing::Instrument;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt;

use super::*;

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

fn client() -> Option<TraceParent> {
    format!("00-{TRACE}-b7ad6b7169203331-01").parse().ok()
}

/// The spans that one node has exported.
#[derive(Debug, Clone, Default)]
struct Exported(Arc<Mutex<Vec<SpanData>>>);

impl SpanExporter for Exported {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.0.lock().unwrap().extend(batch);
        Ok(())
    }
}

impl Exported {
    fn names(&self) -> Vec<String> {
        self.0.lock().unwrap().iter().map(|span| span.name.to_string()).collect()
    }

    fn named(&self, name: &str) -> SpanData {
        self.0.lock().unwrap().iter().find(|span| span.name == name).unwrap().clone()
    }
}

fn node(sampled_percent: f64) -> (Tracer, Exported) {
    let (name, exported) = (String::new, Exported::default());
    let config = TracesConfig { endpoint: name(), ca: None, sampled_percent, datacenter: name(), node: name() };
    let provider = SdkTracerProvider::builder().with_simple_exporter(exported.clone());
    (Tracer(Some(Arc::new(Exporter::new(&config, provider)))), exported)
}

/// Sets the subscriber of this thread. Returns the file of its logs.
fn subscribe(levels: &str) -> (DefaultGuard, std::fs::File) {
    let logs = tempfile::tempfile().unwrap();
    let filter = EnvFilter::new(levels).add_directive(FILTER_DIRECTIVE.parse().unwrap());
    let logging = tracing_subscriber::fmt().with_env_filter(filter).with_writer(logs.try_clone().unwrap()).json();
    (tracing::subscriber::set_default(logging.finish().with(crate::layer())), logs)
}

#[test]
fn an_unsampled_request_has_no_spans() {
    let (_subscribed, (tracer, exported)) = (subscribe("info"), node(0.0));
    for span in [Tracer::default().request("a", client()), tracer.request("a", None)] {
        assert!(span.is_none() && span.parent().child("b").is_none() && span.trace_context().is_none());
        assert!(Parent::batch("c", [&span.parent()]).is_none());
    }
    assert!(!tracing::info_span!("of a library").in_scope(Parent::current).is_on());
    assert!(exported.names().is_empty());
}

#[test]
fn the_layer_does_not_enable_more_logs() {
    let filter = EnvFilter::new("warn").add_directive(FILTER_DIRECTIVE.parse().unwrap());
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).finish().with(crate::layer());
    assert_eq!(tracing::Subscriber::max_level_hint(&subscriber), Some(LevelFilter::WARN));
}

#[tokio::test]
async fn a_trace_continues_below_the_clients_span_across_tasks_and_nodes() {
    let (_subscribed, (here, from_here), (there, from_there)) = (subscribe("off"), node(0.0), node(0.0));
    let request = here.request("request", client());
    request.set_text("operation", "PutObject");
    let commit = request.parent().child("commit");
    let inside = tokio::spawn(async { Parent::current() }.instrument(commit)).await.unwrap();
    assert!(!Parent::current().is_on());
    let kept = request.parent();
    drop(request);
    assert_eq!(from_here.names(), ["commit", "request"], "a parent must not keep its span open");

    let entry = there.continued("entry arrives", inside.context().unwrap());
    let bytes = entry.parent().child("bytes arrive");
    drop((entry, kept));
    bytes.fail("too late");
    drop(bytes);
    assert_eq!(from_there.names(), ["entry arrives", "bytes arrive"]);

    let [request, commit] = ["request", "commit"].map(|name| from_here.named(name));
    let [entry, bytes] = ["entry arrives", "bytes arrive"].map(|name| from_there.named(name));
    let mut parent = SpanId::from_bytes(client().unwrap().context.span);
    for span in [&request, &commit, &entry, &bytes] {
        assert_eq!((span.span_context.trace_id().to_string().as_str(), span.parent_span_id), (TRACE, parent));
        parent = span.span_context.span_id();
    }
    assert!(request.attributes.contains(&opentelemetry::KeyValue::new("operation", "PutObject")));
    assert_eq!((request.span_kind, entry.span_kind), (SpanKind::Server, SpanKind::Consumer));
    assert_eq!(bytes.status, Status::error("too late"));
}

#[test]
fn a_batch_links_its_sampled_requests() {
    let (_subscribed, (tracer, exported)) = (subscribe("info"), node(100.0));
    let requests = [Span::none(), tracer.request("first", None), tracer.request("second", None)];
    drop(Parent::batch("batch", &requests.each_ref().map(Traced::parent)));
    drop(requests);
    let [first, second, batch] = ["first", "second", "batch"].map(|name| exported.named(name));
    assert_ne!(first.span_context.trace_id(), second.span_context.trace_id());
    assert_eq!(batch.parent_span_id, first.span_context.span_id());
    let links: Vec<_> = batch.links.iter().map(|link| link.span_context.clone()).collect();
    assert_eq!(links, [first.span_context, second.span_context]);
}

#[test]
fn log_lines_carry_the_trace_id_and_are_not_exported() {
    let ((_subscribed, mut logs), (tracer, exported)) = (subscribe("warn"), node(0.0));
    tracer.request("request", client()).in_scope(|| tracing::warn!("inside"));
    tracing::warn!("outside");
    let mut text = String::new();
    logs.rewind().unwrap();
    logs.read_to_string(&mut text).unwrap();
    let has_id = |line: &str| line.contains(&format!("\"trace_id\":\"{TRACE}\""));
    assert_eq!(text.lines().map(has_id).collect::<Vec<_>>(), [true, false], "{text}");
    assert!(exported.named("request").events.is_empty());
}
