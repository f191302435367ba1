//! Rotates the secrets of a cluster while clients work. Data that was encrypted (sealed) under older keys must stay
//! readable.
//!
//! The rotations run with one datacenter of three nodes, or with two such datacenters if `MERIDIAN_TEST_FULL=1`.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_tests::{Cluster, ClusterOptions, HttpResponse, Rest, S3, Shape, object_path, set_timing, wait_until};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::Value;
use tokio::task::JoinSet;

const BUCKET: &str = "sealed";
const ENCRYPTED: (&str, &str) = ("x-amz-server-side-encryption", "AES256");
/// The access key and secret key of a user. The cluster stores this secret key encrypted with the cluster key, one of
/// the secrets that are rotated.
const USER: (&str, &str) = ("LOADKEY", "load-secret");
const CLIENTS: usize = 3;
/// How long a client pauses between two objects, and before it retries a request at the next node.
const PAUSE: Duration = Duration::from_millis(50);
/// Timeout of every wait in these tests.
const SETTLED: Duration = Duration::from_secs(120);

type Written = BTreeMap<String, Bytes>;

/// Sends a request to one node after the other, as a load balancer does, until one serves it.
async fn served(nodes: &[S3], first: usize, method: Method, path: &str, body: &Bytes) -> Result<HttpResponse> {
    let headers: &[(&str, &str)] = if method == Method::PUT { &[ENCRYPTED] } else { &[] };
    let (began, mut attempt) = (Instant::now(), first);
    loop {
        match nodes[attempt % nodes.len()].call(method.clone(), path, headers, body.clone()).await {
            Ok(response) if !response.status.is_server_error() => return Ok(response),
            response if began.elapsed() > SETTLED => bail!("no node serves {method} {path}: {response:?}"),
            _ => tokio::time::sleep(PAUSE).await,
        }
        attempt += 1;
    }
}

async fn read(nodes: &[S3], first: usize, key: &str, expected: &Bytes) -> Result<()> {
    let found = served(nodes, first, Method::GET, &object_path(BUCKET, key), &Bytes::new()).await?;
    ensure!(found.status == StatusCode::OK, "can't read acknowledged {key}: {} {}", found.status, found.text());
    ensure!(found.body == *expected, "{key} has wrong content");
    Ok(())
}

/// Clients that write encrypted objects. After each write, a client reads the new object and an older object through
/// other nodes.
struct Clients {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicUsize>,
    running: JoinSet<Result<Written>>,
}

impl Clients {
    fn start(nodes: &[S3]) -> Self {
        let (stop, count, mut running) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default(), JoinSet::new());
        for client in 0..CLIENTS {
            let (nodes, stop, count) = (nodes.to_vec(), Arc::clone(&stop), Arc::clone(&count));
            running.spawn(async move {
                let mut written = Written::new();
                for index in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let key = format!("{client}/{index:05}");
                    let body = Bytes::from(format!("{key} ").repeat(1 + index % 7 * 100));
                    served(&nodes, index, Method::PUT, &object_path(BUCKET, &key), &body).await?.ok()?;
                    read(&nodes, index + 1, &key, &body).await?;
                    written.insert(key, body);
                    let older = format!("{client}/{:05}", index / 2);
                    read(&nodes, index + 2, &older, &written[&older]).await?;
                    count.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(PAUSE).await;
                }
                Ok(written)
            });
        }
        Self { stop, count, running }
    }

    /// Waits until the clients have written ten more objects, or until a client fails.
    async fn go_on(&mut self) -> Result<()> {
        let target = self.count.load(Ordering::Relaxed) + 10;
        let count = Arc::clone(&self.count);
        let further = wait_until("further writes", SETTLED, async || count.load(Ordering::Relaxed) >= target);
        tokio::select! {
            written = further => written,
            Some(ended) = self.running.join_next() => bail!("a client has ended: {ended:?}"),
        }
    }

    async fn end(mut self) -> Result<Written> {
        self.stop.store(true, Ordering::Relaxed);
        let mut written = Written::new();
        while let Some(ended) = self.running.join_next().await {
            written.extend(ended.context("a client panicked")??);
        }
        Ok(written)
    }
}

fn run(cluster: &Cluster, words: &[&str]) -> Result<String> {
    let output = cluster.cli(words)?;
    let (text, problem) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success(), "{words:?}: {text}{problem}");
    Ok(text.into_owned())
}

fn listing(cluster: &Cluster) -> Result<Value> {
    Ok(serde_json::from_str(&run(cluster, &["secrets", "list", "--json"])?)?)
}

/// The states of the versions of a secret, oldest first.
fn states(listing: &Value, kind: &str) -> Vec<String> {
    let versions = listing["versions"].as_array().into_iter().flatten().filter(|version| version["kind"] == kind);
    versions.filter_map(|version| Some(version["state"].as_str()?.to_owned())).collect()
}

/// Whether every node responds, has all versions of all secrets, and uses the newest version of each.
fn is_complete(listing: &Value) -> bool {
    let versions = listing["versions"].as_array().into_iter().flatten();
    let is_empty = |value: &Value| value.as_array().is_some_and(Vec::is_empty);
    let mut nodes = listing["nodes"].as_array().into_iter().flatten();
    versions.fold(true, |all, version| all && is_empty(&version["missing"]) && is_empty(&version["unused_by"]))
        && nodes.all(|node| node["problem"].is_null())
}

async fn wait_complete(cluster: &Cluster) -> Result<()> {
    wait_until("every node having all versions", SETTLED, async || {
        listing(cluster).is_ok_and(|listing| is_complete(&listing))
    })
    .await
    .with_context(|| listing(cluster).map_or_else(|error| error.to_string(), |listing| format!("{listing:#}")))
}

fn user_clients(cluster: &Cluster, nodes: &[&str]) -> Vec<S3> {
    let of = |node: &&str| S3::new(cluster.s3(node).endpoint(), "dc-a", USER.0, USER.1);
    nodes.iter().map(of).collect()
}

/// Stores a blob, and returns its path.
async fn store_blob(cluster: &Cluster, node: &str) -> Result<String> {
    let rest = Rest::new(&cluster.rest(node)).signed(cluster.keys());
    let assigned = rest.json("/dir/assign").await?;
    let path = format!("/{}", assigned["fid"].as_str().context("a fid")?);
    rest.call(Method::POST, &path, &[], Bytes::from_static(b"a blob")).await?.ok()?;
    Ok(path)
}

async fn read_blob(cluster: &Cluster, node: &str, path: &str) -> Result<()> {
    let found = Rest::new(&cluster.rest(node)).get(path).await?.ok()?;
    ensure!(found.body == "a blob", "{path} has wrong content");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_secret_rotates_while_clients_work() -> Result<()> {
    let datacenters = if std::env::var_os("MERIDIAN_TEST_FULL").is_some() { 2 } else { 1 };
    let options = ClusterOptions { datacenters, nodes: 3, partitions: 2, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::start(options).await?;
    let nodes = ["dc-a-1", "dc-a-2", "dc-a-3"];
    run(&cluster, &["user", "create", "load", "--admin", "--access-key", USER.0, "--secret-key", USER.1])?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    let old_blob = store_blob(&cluster, "dc-a-1").await?;
    let mut clients = Clients::start(&user_clients(&cluster, &nodes));
    clients.go_on().await?;

    // A stopped node blocks a rotation, unless `--without` names it.
    cluster.stop("dc-a-3")?;
    let waiting = cluster.cli(&["secrets", "rotate", "cluster-key", "--wait", "1s"])?;
    let problem = String::from_utf8_lossy(&waiting.stderr).into_owned();
    ensure!(!waiting.status.success() && problem.contains("dc-a-3"), "{problem}");
    ensure!(states(&listing(&cluster)?, "cluster-key") == ["used", "new"], "the new key must not be in use");
    run(&cluster, &["secrets", "rotate", "cluster-key", "--without", "dc-a-3"])?;
    ensure!(states(&listing(&cluster)?, "cluster-key") == ["accepted", "used"], "the rotation did not finish");
    run(&cluster, &["secrets", "rotate", "gossip", "--retire", "--without", "dc-a-3"])?;
    ensure!(states(&listing(&cluster)?, "gossip") == ["ended", "used"]);
    clients.go_on().await?;
    cluster.spawn("dc-a-3")?;
    cluster.wait_ready().await?;
    wait_complete(&cluster).await?;
    wait_until("the restarted node being live", SETTLED, async || {
        let status = cluster.cli_at("dc-a-1", &["status", "--json"]);
        let status = status.ok().and_then(|output| serde_json::from_slice::<Value>(&output.stdout).ok());
        let nodes = status.as_ref().and_then(|status| status["nodes"].as_array());
        nodes.is_some_and(|nodes| nodes.iter().all(|node| node["gossip"] == "live"))
    })
    .await?;
    clients.go_on().await?;

    // Rotate to a new CA. Its first certificates last only 20 days, so the status must warn about their expiry.
    run(&cluster, &["secrets", "rotate", "certificates", "--new-ca", "--retire", "--days", "20"])?;
    clients.go_on().await?;
    let warns = async || {
        let status = cluster.cli_at("dc-a-1", &["status"]);
        status.is_ok_and(|it| String::from_utf8_lossy(&it.stdout).contains("CERTIFICATES EXPIRE in"))
    };
    wait_until("a warning before certificates expire", SETTLED, warns).await?;
    run(&cluster, &["secrets", "rotate", "certificates"])?;
    wait_until("no such warning", SETTLED, async || {
        run(&cluster, &["status"]).is_ok_and(|text| !text.contains("CERTIFICATES EXPIRE in"))
    })
    .await?;

    let old_admin = cluster.s3("dc-a-1");
    run(&cluster, &["secrets", "rotate", "admin", "--overlap", "1s"])?;
    wait_until("the end of the administrator's old keys", SETTLED, async || {
        let response = old_admin.call(Method::GET, "/", &[], Bytes::new()).await;
        response.is_ok_and(|response| response.status == StatusCode::FORBIDDEN)
    })
    .await?;
    clients.go_on().await?;
    let written = clients.end().await?;

    // Restart all nodes, to check that they work with only the new secrets.
    cluster.kill_all()?;
    cluster.spawn_all()?;
    cluster.wait_ready().await?;
    wait_complete(&cluster).await?;
    let nodes = user_clients(&cluster, &nodes);
    for (index, object) in written.iter().enumerate() {
        read(&nodes, index, object.0, object.1).await?;
    }
    read_blob(&cluster, "dc-a-2", &old_blob).await?;
    println!("{} objects were written during the rotations", written.len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_datacenter_that_missed_a_rotation_can_read_data_sealed_under_the_new_key() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::start(options).await?;
    let a = cluster.s3("dc-a");
    a.create_bucket(BUCKET).await?;
    let put = async |key: &str| -> Result<()> {
        a.call(Method::PUT, &object_path(BUCKET, key), &[ENCRYPTED], Bytes::from_static(b"text")).await?.ok().map(drop)
    };
    put("before").await?;
    cluster.wait_replicated("dc-b", &[])?;
    cluster.stop("dc-b")?;
    run(&cluster, &["secrets", "rotate", "cluster-key", "--without", "dc-b-1"])?;
    put("after").await?;
    run(&cluster, &["user", "create", "load", "--access-key", USER.0, "--secret-key", USER.1])?;
    let (session, blob) =
        (a.for_service("sts").action("GetSessionToken", &[]).await?.ok()?, store_blob(&cluster, "dc-a").await?);
    cluster.spawn("dc-b")?;
    cluster.wait_ready().await?;
    cluster.wait_replicated("dc-b", &[])?;

    let b = cluster.s3("dc-b");
    for key in ["before", "after"] {
        ensure!(b.get(BUCKET, key).await?.context(key)? == "text", "{key} has wrong content");
    }
    let user = S3::new(b.endpoint(), "dc-b", USER.0, USER.1);
    user.call(Method::GET, "/", &[], Bytes::new()).await?.ok()?;
    read_blob(&cluster, "dc-b", &blob).await?;
    let field = |name: &str| session.elements(name).pop().context("a field of the session");
    let (access_key, secret_key, token) = (field("AccessKeyId")?, field("SecretAccessKey")?, field("SessionToken")?);
    ensure!(access_key.len() == 28, "{access_key} must end with the version of the cluster key");
    let of_session = S3::new(b.endpoint(), "dc-b", &access_key, &secret_key);
    let token = [("x-amz-security-token", token.as_str())];
    of_session.call(Method::GET, &object_path(BUCKET, "after"), &token, Bytes::new()).await?.ok()?;
    Ok(())
}

/// The oldest cluster key is retired when no user and no object needs it. Blob ids that were issued under the retired
/// key stay valid.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_key_is_retired_when_nothing_is_sealed_under_it() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, partitions: 2, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    for node in cluster.nodes() {
        set_timing(&cluster, &node, "write_ms_max", 5_000)?;
    }
    cluster.run().await?;
    let a = cluster.s3("dc-a");
    a.create_bucket(BUCKET).await?;
    run(&cluster, &["user", "create", "load", "--access-key", USER.0, "--secret-key", USER.1])?;
    let path = object_path(BUCKET, "old");
    a.call(Method::PUT, &path, &[ENCRYPTED], Bytes::from_static(b"text")).await?.ok()?;
    let blob = store_blob(&cluster, "dc-a").await?;
    run(&cluster, &["secrets", "rotate", "cluster-key"])?;

    const RETIRE: [&str; 7] = ["secrets", "rotate", "cluster-key", "--retire", "--end-sessions", "--wait", "1s"];
    let refusal = || {
        let output = cluster.cli(&RETIRE)?;
        let problem = String::from_utf8_lossy(&output.stderr).into_owned();
        anyhow::Ok((!output.status.success()).then_some(problem))
    };
    let early = refusal()?.context("the key was retired while writes could still use it")?;
    ensure!(early.contains("run the command again in"), "{early}");
    let names_object = async || refusal().is_ok_and(|problem| problem.is_some_and(|text| text.contains("sealed/old")));
    wait_until("the object that needs the key being named", SETTLED, names_object).await?;
    let source = format!("/{BUCKET}/old");
    let headers = [ENCRYPTED, ("x-amz-copy-source", source.as_str()), ("x-amz-metadata-directive", "REPLACE")];
    a.call(Method::PUT, &path, &headers, Bytes::new()).await?.ok()?;
    // This takes a while: the replaced version still needs the old key, and is kept until both datacenters have the new
    // version.
    wait_until("the old key being retired", 3 * SETTLED, async || refusal().is_ok_and(|refused| refused.is_none()))
        .await?;

    ensure!(states(&listing(&cluster)?, "cluster-key") == ["ended", "used"]);
    for datacenter in ["dc-a", "dc-b"] {
        ensure!(cluster.s3(datacenter).get(BUCKET, "old").await?.context("the object")? == "text");
        let user = S3::new(cluster.s3(datacenter).endpoint(), datacenter, USER.0, USER.1);
        user.call(Method::GET, "/", &[], Bytes::new()).await?.ok()?;
        read_blob(&cluster, datacenter, &blob).await?;
    }
    Ok(())
}

type NodeConnection = StreamOwned<ClientConnection, TcpStream>;

/// A TLS client with the key that is now in the directory `tls` of a node.
fn copy_identity(cluster: &Cluster, node: &str) -> Result<ClientConfig> {
    let tls = cluster.node_directory(node).join("tls");
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(tls.join("ca.pem"))?)?;
    let chain = vec![CertificateDer::from_pem_file(tls.join("node.pem"))?];
    Ok(ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(tls.join("node.key"))?)?)
}

/// Connects to the port `grpc` or `bulk` of dc-a-1, and returns whether that port responds.
fn is_served(cluster: &Cluster, identity: &ClientConfig, port: &str) -> Result<(bool, NodeConnection)> {
    let file: toml::Table =
        toml::from_str(&std::fs::read_to_string(cluster.node_directory("dc-a").join("node.toml"))?)?;
    let socket = TcpStream::connect(file["datacenter"][0]["node"][0][port].as_str().context("an address")?)?;
    socket.set_read_timeout(Some(SETTLED))?;
    let connection = ClientConnection::new(Arc::new(identity.clone()), "dc-a-1.dc-a.meridian".try_into()?)?;
    let mut stream = StreamOwned::new(connection, socket);
    // A server of HTTP/2 sends its settings without a request.
    let is_served = if port == "grpc" { stream.read_exact(&mut [0]).is_ok() } else { responds(&mut stream) };
    Ok((is_served, stream))
}

/// Sends a request to the bulk port, and reads the head of the response, which has no body.
fn responds(stream: &mut NodeConnection) -> bool {
    let (mut head, mut byte) = (Vec::new(), [0]);
    let is_sent = stream.write_all(b"HEAD /v1/nothing HTTP/1.1\r\nHost: a\r\n\r\n").is_ok();
    while is_sent && !head.ends_with(b"\r\n\r\n") && stream.read_exact(&mut byte).is_ok() {
        head.extend(byte);
    }
    head.starts_with(b"HTTP/1.1 ")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_certificate_opens_nothing() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    let old = copy_identity(&cluster, "dc-b")?;
    ensure!(is_served(&cluster, &old, "grpc")?.0);
    let (was_served, mut open) = is_served(&cluster, &old, "bulk")?;
    ensure!(was_served && responds(&mut open));

    run(&cluster, &["secrets", "rotate", "certificates"])?;
    ensure!(!responds(&mut open), "an open connection has outlived its certificate");
    let spare = copy_identity(&cluster, "dc-b")?;
    for is_restarted in [false, true] {
        if is_restarted {
            cluster.kill_all()?;
            cluster.spawn_all()?;
            cluster.wait_ready().await?;
        }
        for port in ["grpc", "bulk"] {
            ensure!(!is_served(&cluster, &old, port)?.0, "{port} serves an old certificate");
            ensure!(is_served(&cluster, &spare, port)?.0, "{port} refuses the new files of a node");
        }
        cluster.s3("dc-a").call(Method::PUT, &object_path(BUCKET, "key"), &[], "text").await?.ok()?;
        cluster.wait_replicated("dc-b", &[])?;
    }

    // A stopped node keeps its certificate, and the command says so.
    cluster.stop("dc-b")?;
    let output = cluster.cli(&["secrets", "rotate", "certificates", "--without", "dc-b-1"])?;
    let remarks = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() && remarks.contains("of dc-b-1 stay valid"), "{remarks}");
    ensure!(is_served(&cluster, &spare, "bulk")?.0 && !is_served(&cluster, &old, "bulk")?.0);
    cluster.spawn("dc-b")?;
    cluster.wait_ready().await?;
    wait_complete(&cluster).await
}
