//! Tests bucket notifications (rule `events-wait-for-accept`) with real processes and an HTTP receiver in the test. A
//! change is reported to the webhook by the datacenter that accepted the change. No event is lost or reordered if the
//! receiver or the datacenter is down.

use std::convert::Infallible;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use meridian_tests::{Cluster, ClusterOptions, Shape, command_at, replicate, wait_until};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::Mutex;

const BOTH: [&str; 2] = ["dc-a", "dc-b"];
const BUCKET: &str = "orders";
const SECRET: &str = "Bearer of-the-test";
const DEADLINE: Duration = Duration::from_secs(90);

/// A receiver of events.
#[derive(Clone)]
struct Receiver {
    url: String,
    /// The HTTP status with which the receiver responds.
    status: Arc<AtomicU16>,
    records: Arc<Mutex<Vec<Value>>>,
}

impl Receiver {
    async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}/events", listener.local_addr()?);
        let status = Arc::new(AtomicU16::new(StatusCode::OK.as_u16()));
        let receiver = Self { url, status, records: Arc::default() };
        let serving = receiver.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let receiver = serving.clone();
                let service = service_fn(move |request| {
                    let receiver = receiver.clone();
                    async move { Ok::<_, Infallible>(receiver.respond(request).await) }
                });
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Ok(receiver)
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<Empty<Bytes>> {
        let mut response = Response::new(Empty::new());
        let has_secret = request.headers().get("authorization").is_some_and(|value| value == SECRET);
        let mut status = StatusCode::from_u16(self.status.load(Ordering::Relaxed)).unwrap_or_default();
        if !has_secret || request.method() != Method::POST {
            status = StatusCode::UNAUTHORIZED;
        }
        let body = request.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        if status.is_success() {
            let message: Value = serde_json::from_slice(&body).unwrap_or_default();
            self.records.lock().await.extend(message["Records"].as_array().cloned().unwrap_or_default());
        }
        *response.status_mut() = status;
        response
    }

    fn set_status(&self, status: StatusCode) {
        self.status.store(status.as_u16(), Ordering::Relaxed);
    }

    /// The events of a key without duplicates, as (event name, datacenter).
    async fn of_key(&self, key: &str) -> Vec<(String, String)> {
        let (mut seen, mut found) = (Vec::new(), Vec::new());
        for record in self.records.lock().await.iter().filter(|record| record["s3"]["object"]["key"] == key) {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let sequencer = text(&record["s3"]["object"]["sequencer"]);
            if !seen.contains(&sequencer) {
                seen.push(sequencer);
                found.push((text(&record["eventName"]), text(&record["awsRegion"])));
            }
        }
        found
    }

    async fn until_events(&self, key: &str, expected: &[(&str, &str)]) -> Result<()> {
        let expected: Vec<(String, String)> =
            expected.iter().map(|(name, region)| ((*name).to_owned(), (*region).to_owned())).collect();
        let waited = wait_until("the events have arrived", DEADLINE, async || self.of_key(key).await == expected).await;
        let found = self.of_key(key).await;
        waited.with_context(|| format!("{key}: expected {expected:?}, the receiver has {found:?}"))
    }
}

/// Adds a webhook to the configuration of every node.
fn add_webhook(cluster: &Cluster, name: &str, url: &str) -> Result<()> {
    for node in cluster.nodes() {
        let directory = cluster.node_directory(&node);
        let header = directory.join("orders.header");
        std::fs::write(&header, format!("Authorization: {SECRET}\n"))?;
        std::fs::set_permissions(&header, std::fs::Permissions::from_mode(0o600))?;
        let mut file = std::fs::OpenOptions::new().append(true).open(directory.join("node.toml"))?;
        write!(file, "\n[[webhook]]\nname = \"{name}\"\nurl = \"{url}\"\nheader = \"orders.header\"\n")?;
    }
    Ok(())
}

async fn start(receiver: &Receiver) -> Result<Cluster> {
    let options = ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    add_webhook(&cluster, "orders", &receiver.url)?;
    cluster.run().await?;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    replicate(&cluster, "dc-a", &BOTH, &BOTH).await?;
    Ok(cluster)
}

fn configuration(arn: &str) -> String {
    format!(
        "<NotificationConfiguration><QueueConfiguration><Id>all</Id><Queue>{arn}</Queue>\
         <Event>s3:ObjectCreated:*</Event><Event>s3:ObjectRemoved:*</Event>\
         <Filter><S3Key><FilterRule><Name>prefix</Name><Value>in/</Value></FilterRule></S3Key></Filter>\
         </QueueConfiguration></NotificationConfiguration>"
    )
}

/// Runs `bucket events status` in a datacenter that has exactly one notification rule. Returns the status of that rule
/// and the exit code of the command.
async fn status(cluster: &Cluster, datacenter: &str) -> Result<(Value, Option<i32>)> {
    let shown = command_at(cluster, datacenter, &["bucket", "events", "status", "--json"]).await?;
    let rules: Value = serde_json::from_slice(&shown.stdout).with_context(|| format!("{shown:?}"))?;
    ensure!(rules.as_array().is_some_and(|rules| rules.len() == 1), "{rules}");
    Ok((rules[0].clone(), shown.status.code()))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_datacenter_reports_the_changes_that_it_accepted_to_the_webhook() -> Result<()> {
    let receiver = Receiver::start().await?;
    let mut cluster = start(&receiver).await?;
    let (a, b) = (cluster.s3("dc-a"), cluster.s3("dc-b"));
    let path = format!("/{BUCKET}?notification");

    let refused = a.call(Method::PUT, &path, &[], configuration("arn:meridian:sqs::other:webhook")).await?;
    ensure!(refused.status == StatusCode::BAD_REQUEST && refused.text().contains("no webhook"), "{}", refused.text());
    let accepted = async || {
        let set = a.call(Method::PUT, &path, &[], configuration("arn:meridian:sqs::orders:webhook")).await;
        set.is_ok_and(|set| set.status.is_success())
    };
    wait_until("the configuration is accepted", DEADLINE, accepted).await?;
    let shown = a.call(Method::GET, &path, &[], "").await?.ok()?;
    ensure!(shown.elements("Queue") == ["arn:meridian:sqs::orders:webhook"], "{}", shown.text());
    replicate(&cluster, "dc-a", &BOTH, &BOTH).await?;

    a.put(BUCKET, "in/a b", "1").await?;
    a.put(BUCKET, "out", "of the filter").await?;
    receiver.until_events("in/a+b", &[("ObjectCreated:Put", "dc-a")]).await?;
    replicate(&cluster, "dc-a", &BOTH, &BOTH).await?;
    b.put(BUCKET, "in/a b", "22").await?;
    b.delete(BUCKET, "in/a b").await?;
    let (put, removed) = ("ObjectCreated:Put", "ObjectRemoved:Delete");
    receiver.until_events("in/a+b", &[(put, "dc-a"), (put, "dc-b"), (removed, "dc-b")]).await?;
    ensure!(receiver.of_key("out").await.is_empty());

    // While the receiver fails, events are queued, and the status shows the backlog.
    receiver.set_status(StatusCode::SERVICE_UNAVAILABLE);
    for number in 0..20 {
        a.put(BUCKET, &format!("in/{number}"), "x").await?;
    }
    let waits = async || {
        let shown = status(&cluster, "dc-a").await;
        shown.is_ok_and(|(rule, code)| rule["waiting"] == 20 && !rule["problem"].is_null() && code == Some(1))
    };
    wait_until("the backlog is shown", DEADLINE, waits).await?;
    let is_check = async || {
        let shown = cluster.cli(&["status", "--endpoint", &cluster.rest("dc-a")]);
        shown.is_ok_and(|it| String::from_utf8_lossy(&it.stdout).contains("the webhook orders: the receiver responded"))
    };
    wait_until("the webhook is a health check", DEADLINE, is_check).await?;
    let (_, metrics) = cluster.get("dc-a", "/metrics").await?;
    ensure!(metrics.contains("meridian_events_failed_requests_total{webhook=\"orders\"}"), "{metrics}");

    // The backlog survives a kill of the datacenter's process.
    cluster.kill("dc-a")?;
    receiver.set_status(StatusCode::OK);
    cluster.spawn("dc-a")?;
    cluster.wait_ready().await?;
    for number in 0..20 {
        receiver.until_events(&format!("in/{number}"), &[(put, "dc-a")]).await?;
    }
    let is_done =
        async || status(&cluster, "dc-a").await.is_ok_and(|(rule, code)| rule["waiting"] == 0 && code == Some(0));
    wait_until("nothing waits", DEADLINE, is_done).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_are_managed_by_commands() -> Result<()> {
    let receiver = Receiver::start().await?;
    let cluster = start(&receiver).await?;
    let run = async |words: &[&str]| -> Result<Value> {
        let done = command_at(&cluster, "dc-a", &[["bucket", "events", "--json"].as_slice(), words].concat()).await?;
        ensure!(done.status.success(), "{words:?}: {done:?}");
        Ok(serde_json::from_slice(&done.stdout)?)
    };
    let added = async || run(&["add", BUCKET, "orders", "--suffix", ".jpg"]).await.is_ok();
    wait_until("the rule is accepted", DEADLINE, added).await?;
    let rules = run(&["list", BUCKET]).await?;
    ensure!(rules[0]["id"] == "orders" && rules[0]["suffix"] == ".jpg", "{rules}");
    let unknown = command_at(&cluster, "dc-a", &["bucket", "events", "add", BUCKET, "nobody"]).await?;
    ensure!(String::from_utf8_lossy(&unknown.stderr).contains("known: orders"), "{unknown:?}");

    let s3 = cluster.s3("dc-a");
    s3.put(BUCKET, "a.jpg", "x").await?;
    receiver.until_events("a.jpg", &[("ObjectCreated:Put", "dc-a")]).await?;
    ensure!(run(&["remove", BUCKET, "orders"]).await? == Value::Array(Vec::new()));
    let gone = s3.call(Method::GET, &format!("/{BUCKET}?notification"), &[], "").await?;
    ensure!(gone.elements("Queue").is_empty(), "{}", gone.text());
    ensure!(run(&["status"]).await? == Value::Array(Vec::new()));
    Ok(())
}
