//! A datacenter is added to a cluster while clients work. The new datacenter receives all existing data, and accepts
//! writes as soon as it is a member. No request fails in the other datacenters.
//!
//! With `MERIDIAN_TEST_FULL=1`, the test writes 100,000 objects before it adds the datacenter. The default is 300.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::Method;
use meridian_tests::{ALL, Cluster, ClusterOptions, S3, Shape, command_at, object_path, wait_until};
use serde_json::Value;
use tokio::task::JoinSet;

const BUCKET: &str = "before";
const VERSIONED: &str = "versions";
const NEW: &str = "dc-d";
/// Number of objects that are written and then deleted before the datacenter is added.
const DELETED: usize = 40;
/// Number of concurrent requests of the test itself.
const REQUESTS_AT_ONCE: usize = 16;
/// How long a step may take on a machine that is busy with other tests.
const SETTLED: Duration = Duration::from_secs(300);
/// A client's pause between two writes. It keeps the load low, because the test checks replication, not speed.
const PAUSE: Duration = Duration::from_millis(20);
/// The offset of the new datacenter's ports from those of dc-a. With this offset, the new ports lie in an unused part
/// of the test's port range.
const PORTS_BEHIND: u16 = 50;

fn json(cluster: &Cluster, words: &[&str]) -> Result<Value> {
    let output = cluster.cli(&[words, &["--json"]].concat())?;
    serde_json::from_slice(&output.stdout).with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

async fn json_at(cluster: &Cluster, via: &str, words: &[&str]) -> Result<Value> {
    let output = command_at(cluster, via, &[words, &["--json"]].concat()).await?;
    serde_json::from_slice(&output.stdout).with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

/// How many objects exist before the datacenter is added.
fn objects() -> usize {
    if std::env::var_os("MERIDIAN_TEST_FULL").is_some() { 100_000 } else { 300 }
}

fn body(key: &str, round: usize) -> Bytes {
    format!("{key} in round {round} ").repeat(200).into()
}

/// Waits until a datacenter can be added. Every datacenter must know the nodes of the others.
async fn wait_for_nodes(cluster: &Cluster) -> Result<()> {
    let are_nodes_known = async || {
        let listed = json_at(cluster, "dc-a", &["dc", "list"]).await.unwrap_or_default();
        let mut rows = listed.as_array().into_iter().flatten();
        rows.all(|row| row["nodes"].as_array().is_some_and(|nodes| !nodes.is_empty())) && listed.is_array()
    };
    wait_until("the nodes of all datacenters being known", SETTLED, are_nodes_known).await
}

fn port_base(cluster: &Cluster) -> Result<String> {
    let rest = cluster.rest("dc-a");
    let port: u16 = rest.rsplit_once(':').context("an address with a port")?.1.parse()?;
    Ok((port - 1 + PORTS_BEHIND).to_string())
}

async fn state_at(cluster: &Cluster, via: &str, datacenter: &str) -> Option<String> {
    let listed = json_at(cluster, via, &["dc", "list"]).await.ok()?;
    let row = listed.as_array()?.iter().find(|row| row["name"] == datacenter)?;
    Some(row["state"].as_str()?.to_owned())
}

/// The names, ids and policies of all users.
async fn users_at(cluster: &Cluster, via: &str) -> Result<Vec<[Value; 3]>> {
    let listed = json_at(cluster, via, &["user", "list"]).await?;
    let users = listed.as_array().context("a list of users")?.iter();
    Ok(users.map(|user| ["name", "id", "policies"].map(|field| user[field].clone())).collect())
}

/// One client in each of the three original datacenters. Each client writes its own object keys. None of their requests
/// may fail.
struct Clients {
    stop: Arc<AtomicBool>,
    writes: Arc<AtomicUsize>,
    running: JoinSet<Result<BTreeMap<String, usize>>>,
}

impl Clients {
    fn start(cluster: &Cluster) -> Self {
        let (stop, writes) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let mut running = JoinSet::new();
        for datacenter in ALL {
            let (s3, stop, writes) = (cluster.s3(datacenter), Arc::clone(&stop), Arc::clone(&writes));
            running.spawn(async move {
                let mut written = BTreeMap::new();
                for round in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let key = format!("load/{datacenter}/{}", round % 50);
                    s3.put(BUCKET, &key, body(&key, round)).await.with_context(|| format!("PUT {key}"))?;
                    ensure!(s3.get(BUCKET, &key).await? == Some(body(&key, round)), "{key}: stale GET after PUT");
                    if round % 7 == 3 {
                        s3.delete(BUCKET, &key).await.with_context(|| format!("DELETE {key}"))?;
                        written.remove(&key);
                    } else {
                        written.insert(key, round);
                    }
                    writes.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(PAUSE).await;
                }
                Ok(written)
            });
        }
        Self { stop, writes, running }
    }

    async fn write_more(&self, count: usize) -> Result<()> {
        let target = self.writes.load(Ordering::Relaxed) + count;
        wait_until("further writes", SETTLED, async || self.writes.load(Ordering::Relaxed) >= target).await
    }

    /// Returns the round in which each key was last written. Deleted keys are left out.
    async fn end(mut self) -> Result<BTreeMap<String, usize>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut written = BTreeMap::new();
        while let Some(ended) = self.running.join_next().await {
            written.extend(ended??);
        }
        Ok(written)
    }
}

/// Creates the initial data: objects, deleted ones, versions, a user, and an upload in progress. Returns the id of the
/// upload and the ETag of its only part.
async fn prepare(cluster: &Cluster) -> Result<(String, String)> {
    let a = cluster.s3("dc-a");
    a.create_bucket(BUCKET).await?;
    a.create_bucket(VERSIONED).await?;
    let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    a.call(Method::PUT, &format!("/{VERSIONED}?versioning"), &[], enabled).await?.ok()?;
    json(cluster, &["user", "create", "ann", "--access-key", "ANNKEY", "--secret-key", "annsecret"])?;
    let policy = cluster.directory().join("policy.json");
    std::fs::write(&policy, r#"{"Statement":{"Effect":"Allow","Action":"s3:GetObject","Resource":"*"}}"#)?;
    let policy = policy.to_str().context("a path in UTF-8")?;
    json(cluster, &["user", "policy", "put", "ann", "reads", "--file", policy])?;
    cluster.wait_replicated("dc-a,dc-b,dc-c", &[])?;
    let write = async |index: usize| {
        let s3 = cluster.s3(ALL[index % ALL.len()]);
        let key = format!("old/{index}");
        s3.put(BUCKET, &key, body(&key, 0)).await?;
        if index < DELETED {
            s3.delete(BUCKET, &key).await?;
        }
        anyhow::Ok(())
    };
    let writes = stream::iter((0..objects()).map(write)).buffer_unordered(REQUESTS_AT_ONCE);
    writes.try_collect::<()>().await?;
    for round in 0..3 {
        a.put(VERSIONED, "kept", body("kept", round)).await?;
    }
    a.put(VERSIONED, "hidden", body("hidden", 0)).await?;
    a.delete(VERSIONED, "hidden").await?;
    let path = object_path(BUCKET, "upload");
    let began = a.call(Method::POST, &format!("{path}?uploads"), &[], "").await?.ok()?;
    let upload = began.elements("UploadId").pop().context("an upload")?;
    let part = format!("{path}?partNumber=1&uploadId={upload}");
    let stored = a.call(Method::PUT, &part, &[], "a part").await?.ok()?;
    Ok((upload, stored.header("etag").context("an ETag")?.to_owned()))
}

/// Compares all listings, versions and bytes of two datacenters.
async fn compare(one: &S3, other: &S3) -> Result<usize> {
    let mut count = 0;
    for bucket in [BUCKET, VERSIONED] {
        let (here, there) = (one.list(bucket, "").await?, other.list(bucket, "").await?);
        ensure!(here == there, "{bucket}: the listings differ ({} and {} objects)", here.len(), there.len());
        let compare_key = async |(key, _): &(String, String)| {
            let (here, there) = (one.get(bucket, key).await?, other.get(bucket, key).await?);
            ensure!(here.is_some() && here == there, "{bucket}/{key} differs");
            Ok(())
        };
        let comparisons = stream::iter(here.iter().map(compare_key)).buffer_unordered(REQUESTS_AT_ONCE);
        comparisons.try_collect::<()>().await?;
        count += here.len();
    }
    let versions = format!("/{VERSIONED}?versions");
    let listed = async |s3: &S3| -> Result<Vec<Vec<String>>> {
        let page = s3.call(Method::GET, &versions, &[], "").await?.ok()?;
        Ok(["Key", "VersionId", "ETag", "IsLatest"].map(|name| page.elements(name)).to_vec())
    };
    let (here, there) = (listed(one).await?, listed(other).await?);
    ensure!(here == there && here[1].len() == 5, "versions differ: {here:?} and {there:?}");
    Ok(count)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_datacenter_joins_under_load_and_has_everything() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { partitions: 4, ..ClusterOptions::new(Shape::Nodes) }).await?;
    wait_for_nodes(&cluster).await?;
    let (upload, etag) = prepare(&cluster).await?;
    let clients = Clients::start(&cluster);
    clients.write_more(100).await?;

    let ports = port_base(&cluster)?;
    let would = json(&cluster, &["dc", "add", NEW, "--port-base", &ports, "--dry-run"])?;
    ensure!(would["id"].is_null() && would["nodes"][0] == "dc-d-1", "{would}");
    ensure!(state_at(&cluster, "dc-a", NEW).await.is_none(), "the dry run added the datacenter");
    let added = json(&cluster, &["dc", "add", NEW, "--port-base", &ports])?;
    ensure!(added["id"] == 4, "{added}");
    for datacenter in ALL {
        ensure!(
            state_at(&cluster, datacenter, NEW).await.as_deref() == Some("joining"),
            "{datacenter} does not list the new datacenter as joining"
        );
    }
    clients.write_more(100).await?;
    cluster.join(NEW)?;
    cluster.wait_ready().await?;
    let began = Instant::now();
    let is_member = async || {
        let mut states = Vec::new();
        for datacenter in ALL.into_iter().chain([NEW]) {
            states.push(state_at(&cluster, datacenter, NEW).await);
        }
        states.iter().all(|state| state.as_deref() == Some("member"))
    };
    wait_until("dc-d being a member everywhere", SETTLED, is_member).await?;
    println!("dc-d had {} objects after {:?}", objects(), began.elapsed());
    clients.write_more(100).await?;
    let written = clients.end().await.context("a request failed while a datacenter joined")?;

    // The new datacenter accepts writes, which reach the others.
    let (a, d) = (cluster.s3("dc-a"), cluster.s3(NEW));
    d.put(BUCKET, "written in d", "new").await?;
    let listing = format!("{}?uploadId={upload}", object_path(BUCKET, "upload"));
    let part = format!("<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>");
    let complete = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
    d.call(Method::POST, &listing, &[], complete).await?.ok().context("complete an upload of dc-a from dc-d")?;
    cluster.wait_replicated("dc-a,dc-b,dc-c,dc-d", &[])?;
    let count = compare(&a, &d).await?;
    ensure!(count > objects() - DELETED, "only {count} objects were compared");
    for (key, round) in &written {
        ensure!(
            d.get(BUCKET, key).await? == Some(body(key, *round)),
            "dc-d does not have {key} as it was written last"
        );
    }
    ensure!(cluster.s3("dc-c").get(BUCKET, "written in d").await?.as_deref() == Some(&b"new"[..]));
    let (users, known) = (users_at(&cluster, NEW).await?, users_at(&cluster, "dc-b").await?);
    ensure!(users == known && users.len() == 1, "users differ: {users:?} and {known:?}");
    ensure!(users[0][2]["reads"].is_string(), "a policy is missing: {users:?}");
    let verified = command_at(&cluster, NEW, &["replication", "verify", "--now"]).await?;
    ensure!(verified.status.success(), "rows differ: {}", String::from_utf8_lossy(&verified.stdout));
    S3::new(d.endpoint(), NEW, "ANNKEY", "annsecret").create_bucket("of-ann").await?;

    // Replica codes may now count the new datacenter. It stays a member after a restart.
    let set = cluster.cli(&["bucket", "set", BUCKET, "--replication", "300"])?;
    ensure!(set.status.success(), "{}", String::from_utf8_lossy(&set.stderr));
    cluster.stop(NEW)?;
    cluster.spawn(NEW)?;
    cluster.wait_ready().await?;
    ensure!(state_at(&cluster, NEW, NEW).await.as_deref() == Some("member"), "dc-d is not a member after a restart");
    cluster.s3("dc-b").put(BUCKET, "four copies", "x").await?;
    cluster.wait_replicated("dc-a,dc-b,dc-c,dc-d", &[])
}

#[tokio::test(flavor = "multi_thread")]
async fn adding_a_datacenter_requires_all_existing_datacenters_to_respond() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::start(options).await?;
    wait_for_nodes(&cluster).await?;
    let ports = port_base(&cluster)?;
    cluster.kill("dc-b")?;
    let words = ["dc", "add", "dc-c", "--port-base", &ports, "--wait", "1s"];
    let refused = cluster.cli(&words)?;
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && said.contains("dc-b does not respond"), "{said}");
    ensure!(!cluster.directory().join("dc-c").exists(), "the refused command created the directory of dc-c");
    cluster.spawn("dc-b")?;
    cluster.wait_ready().await?;
    // Now that dc-b is back, repeating the command continues the `dc add` that failed.
    let added = json(&cluster, &["dc", "add", "dc-c", "--port-base", &ports])?;
    ensure!(added["id"] == 3, "{added}");
    let again = cluster.cli(&["dc", "add", "dc-b", "--port-base", &ports])?;
    let said = String::from_utf8_lossy(&again.stderr).into_owned();
    ensure!(!again.status.success() && said.contains("dc-b"), "{said}");
    cluster.join("dc-c")?;
    cluster.wait_ready().await?;
    let is_member = async || state_at(&cluster, "dc-a", "dc-c").await.as_deref() == Some("member");
    wait_until("dc-c being a member", SETTLED, is_member).await
}
