//! Tests tracing, with real processes and an OTLP receiver in the test. One PUT must produce one trace. The trace
//! covers the gateway, the volume's replicas, the commit, and the arrival in the other datacenter.
//!
//! `MERIDIAN_TRACE_PICTURE=docs/images/trace.svg` saves a picture of this trace for the documentation.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_boxed::boxed;
use meridian_tests::{Cluster, ClusterOptions, S3, Shape, object_path, replicate, wait_until};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

const BOTH: [&str; 2] = ["dc-a", "dc-b"];
const BUCKET: &str = "traced";
const DEADLINE: Duration = Duration::from_secs(60);
const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const CLIENT_SPAN: &str = "b7ad6b7169203331";

/// A received span.
#[derive(Debug, Clone)]
struct Seen {
    trace: String,
    span: String,
    parent: String,
    name: String,
    datacenter: String,
    labels: BTreeMap<String, String>,
    /// In nanoseconds since the Unix epoch.
    began: u64,
    ended: u64,
}

/// A receiver of traces.
#[derive(Clone, Default)]
struct Receiver {
    spans: Arc<Mutex<Vec<Seen>>>,
}

fn labels(attributes: &[KeyValue]) -> BTreeMap<String, String> {
    let text = |value: &Value| match value {
        Value::StringValue(text) => text.clone(),
        Value::IntValue(number) => number.to_string(),
        other => format!("{other:?}"),
    };
    let label = |attribute: &KeyValue| {
        let value = attribute.value.as_ref().and_then(|value| value.value.as_ref());
        (attribute.key.clone(), value.map(text).unwrap_or_default())
    };
    attributes.iter().map(label).collect()
}

#[boxed]
impl TraceService for Receiver {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let mut spans = self.spans.lock().map_err(|_| Status::internal("the test has failed"))?;
        for resource in request.into_inner().resource_spans {
            let of_node = resource.resource.as_ref().map(|resource| labels(&resource.attributes)).unwrap_or_default();
            let datacenter = of_node.get("meridian.datacenter").cloned().unwrap_or_default();
            spans.extend(resource.scope_spans.into_iter().flat_map(|scope| scope.spans).map(|span| Seen {
                trace: hex::encode(&span.trace_id),
                span: hex::encode(&span.span_id),
                parent: hex::encode(&span.parent_span_id),
                name: span.name,
                datacenter: datacenter.clone(),
                labels: labels(&span.attributes),
                began: span.start_time_unix_nano,
                ended: span.end_time_unix_nano,
            }));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Receiver {
    /// Starts a receiver, and returns it with its endpoint.
    async fn start() -> Result<(Self, String)> {
        let (receiver, listener) = (Self::default(), TcpListener::bind("127.0.0.1:0").await?);
        let endpoint = format!("http://{}", listener.local_addr()?);
        let service = TraceServiceServer::new(receiver.clone());
        let serving = tonic::transport::Server::builder().add_service(service);
        tokio::spawn(serving.serve_with_incoming(TcpListenerStream::new(listener)));
        Ok((receiver, endpoint))
    }

    fn all(&self) -> Vec<Seen> {
        self.spans.lock().map(|spans| spans.clone()).unwrap_or_default()
    }

    fn of_trace(&self, trace: &str) -> Vec<Seen> {
        self.all().into_iter().filter(|span| span.trace == trace).collect()
    }
}

/// Two datacenters of two nodes each, so that volumes have two replicas.
async fn start(endpoint: Option<&str>) -> Result<Cluster> {
    let options = ClusterOptions { datacenters: 2, nodes: 2, code: Some("101"), ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    for node in cluster.nodes() {
        let directory = cluster.node_directory(&node);
        let mut file = std::fs::OpenOptions::new().append(true).open(directory.join("node.toml"))?;
        writeln!(file, "\n[access_log]\nfile = \"access.log\"")?;
        if let Some(endpoint) = endpoint {
            writeln!(file, "\n[traces]\nendpoint = \"{endpoint}\"\nsampled_percent = 0.0")?;
        }
    }
    cluster.run().await?;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    replicate(&cluster, "dc-a", &BOTH, &BOTH).await?;
    Ok(cluster)
}

/// Draws the spans as an SVG timeline, with one colour for each datacenter. Bars that are much longer than the request
/// are truncated.
fn picture(spans: &[Seen]) -> String {
    const ROW: f64 = 30.0;
    const NAMES: f64 = 250.0;
    const BARS: f64 = 560.0;
    let mut spans: Vec<&Seen> = spans.iter().collect();
    spans.sort_by_key(|span| (span.began, std::cmp::Reverse(span.ended)));
    let began = spans.iter().map(|span| span.began).min().unwrap_or_default();
    let request = spans.first().map_or(1, |span| span.ended - span.began);
    let ms = |nanos: u64| nanos as f64 / 1e6;
    let scale = BARS / ms(request * 2);
    let (width, height) = (NAMES + BARS + 110.0, ROW * (spans.len() + 1) as f64);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" font-family=\"sans-serif\" \
         font-size=\"14\">\n<rect width=\"{width}\" height=\"{height}\" fill=\"#fff\"/>\n"
    );
    for (row, span) in spans.iter().enumerate() {
        let depth =
            std::iter::successors(Some(*span), |span| spans.iter().find(|one| one.span == span.parent).copied());
        let (x, y) = (10.0 + 14.0 * (depth.count() - 1) as f64, ROW * (row as f64 + 0.5));
        let from = NAMES + ms(span.began - began) * scale;
        let (long, fill) = (
            (ms(span.ended - span.began) * scale).min(NAMES + BARS - from).max(2.0),
            if span.datacenter == "dc-a" { "#2563eb" } else { "#d97706" },
        );
        let (name, datacenter, took) = (&span.name, &span.datacenter, ms(span.ended - span.began));
        svg += &format!(
            "<text x=\"{x}\" y=\"{text}\">{name} <tspan fill=\"{fill}\">{datacenter}</tspan></text>\n\
             <rect x=\"{from:.1}\" y=\"{y}\" width=\"{long:.1}\" height=\"16\" rx=\"2\" fill=\"{fill}\"/>\n\
             <text x=\"{after:.1}\" y=\"{text}\" fill=\"#555\" font-size=\"12\">{took:.2} ms</text>\n",
            text = y + 13.0,
            after = from + long + 6.0,
        );
    }
    svg + "</svg>\n"
}

async fn traced_put(s3: &S3, trace: &str, key: &str) -> Result<String> {
    let parent = format!("00-{trace}-{CLIENT_SPAN}-01");
    let put = s3.call(Method::PUT, &object_path(BUCKET, key), &[("traceparent", &parent)], "bytes").await?.ok()?;
    Ok(put.header("traceparent").context("a traceparent in the response")?.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_write_is_one_trace_across_datacenters() -> Result<()> {
    let (receiver, endpoint) = Receiver::start().await?;
    let cluster = start(Some(&endpoint)).await?;
    let s3 = cluster.s3("dc-a");

    // Retry with new traces. Log entries carry a trace id only after every datacenter is known to support trace ids.
    // Until then, a trace ends in the first datacenter.
    let mut round = 0u32;
    let mut trace = String::new();
    let reaches_the_other = async || {
        round += 1;
        trace = format!("{}{round:08x}", &TRACE[..24]);
        let returned = traced_put(&s3, &trace, &format!("key-{round}")).await.unwrap_or_default();
        // Wait for the last span of each datacenter. Spans that ended earlier have then arrived too.
        let arrives = async || {
            let spans = receiver.of_trace(&trace);
            ["S3 request", "bytes arrive"].iter().all(|name| spans.iter().any(|span| span.name == *name))
        };
        returned.contains(&trace) && wait_until("the bytes arrive", Duration::from_secs(15), arrives).await.is_ok()
    };
    wait_until("a trace reaches the other datacenter", DEADLINE, reaches_the_other).await?;

    let spans = receiver.of_trace(&trace);
    if let Some(path) = std::env::var_os("MERIDIAN_TRACE_PICTURE") {
        std::fs::write(path, picture(&spans))?;
    }
    let named = |name: &str| spans.iter().filter(|span| span.name == name).collect::<Vec<_>>();
    let [request] = named("S3 request")[..] else { anyhow::bail!("expected one request: {spans:#?}") };
    ensure!(request.parent == CLIENT_SPAN && request.datacenter == "dc-a", "{request:?}");
    ensure!(request.labels["meridian.operation"] == "PutObject", "{request:?}");
    let [append] = named("append")[..] else { anyhow::bail!("expected one append: {spans:#?}") };
    let replicas = named("replica");
    ensure!(replicas.len() == 2 && replicas.iter().all(|replica| replica.parent == append.span), "{spans:#?}");
    let [commit] = named("commit")[..] else { anyhow::bail!("expected one commit: {spans:#?}") };
    ensure!(append.parent == request.span && commit.parent == request.span, "{spans:#?}");
    let [entry] = named("entry arrives")[..] else { anyhow::bail!("expected one arrival: {spans:#?}") };
    ensure!(entry.parent == commit.span && entry.datacenter == "dc-b", "{spans:#?}");
    ensure!(named("bytes arrive")[0].parent == entry.span, "{spans:#?}");

    // Both an error response and the access log contain the trace id.
    let parent = format!("00-{TRACE}-{CLIENT_SPAN}-01");
    let missing = s3.call(Method::GET, &object_path(BUCKET, "missing"), &[("traceparent", &parent)], "").await?;
    ensure!(missing.status == StatusCode::NOT_FOUND && missing.elements("TraceId") == [TRACE], "{}", missing.text());
    let log = cluster.node_directory("dc-a").join("access.log");
    let is_logged = async || std::fs::read_to_string(&log).is_ok_and(|text| text.contains(TRACE));
    wait_until("the access log names the trace", DEADLINE, is_logged).await?;

    // Nothing else is traced: `sampled_percent` is 0.
    s3.put(BUCKET, "plain", "x").await?;
    let foreign = receiver.all().into_iter().find(|span| !span.trace.starts_with(&TRACE[..24]));
    ensure!(foreign.is_none(), "{foreign:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_receiver_the_clients_trace_is_only_logged() -> Result<()> {
    let cluster = start(None).await?;
    let s3 = cluster.s3("dc-a");
    let returned = traced_put(&s3, TRACE, "key").await?;
    ensure!(returned == format!("00-{TRACE}-{CLIENT_SPAN}-01"), "{returned}");
    let untraced = s3.call(Method::GET, &object_path(BUCKET, "key"), &[], "").await?.ok()?;
    ensure!(untraced.header("traceparent").is_none());
    let invalid = s3.call(Method::GET, &object_path(BUCKET, "key"), &[("traceparent", "00-1-2-3")], "").await?.ok()?;
    ensure!(invalid.header("traceparent").is_none());
    Ok(())
}
