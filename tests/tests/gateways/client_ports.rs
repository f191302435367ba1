//! Tests of the client ports. The access log identifies each request by its id and contains no secrets. An access key
//! with too many requests is slowed down, without affecting other keys. Connections of slow senders are closed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures::StreamExt;
use http::{Method, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use md5::{Digest, Md5};
use meridian_tests::{Cluster, ClusterOptions, Rest, Shape, set_timing, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const DEADLINE: Duration = Duration::from_secs(30);

/// Starts a cluster of one node. `limits` is TOML for its `[limits]` table, and `tables` is TOML for other tables.
async fn cluster(limits: &str, tables: &str) -> Result<Cluster> {
    let options = ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    configure(&cluster, "dc-a", limits, tables)?;
    cluster.run().await?;
    Ok(cluster)
}

fn configure(cluster: &Cluster, datacenter: &str, limits: &str, tables: &str) -> Result<()> {
    let path = cluster.node_directory(datacenter).join("node.toml");
    let text = std::fs::read_to_string(&path)?;
    let mut file: toml::Table = toml::from_str(&text)?;
    let more: toml::Table = toml::from_str(tables)?;
    file.extend(more);
    let wanted: toml::Table = toml::from_str(limits)?;
    file["limits"].as_table_mut().context("limits is a table")?.extend(wanted);
    std::fs::write(&path, toml::to_string(&file)?)?;
    Ok(())
}

fn lines(cluster: &Cluster, datacenter: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(cluster.node_directory(datacenter).join("access.log")).unwrap_or_default();
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

async fn line_of(cluster: &Cluster, id: &str) -> Result<Value> {
    line_at(cluster, "dc-a", id).await
}

async fn line_at(cluster: &Cluster, datacenter: &str, id: &str) -> Result<Value> {
    let mut found = None;
    wait_until("the request's line", DEADLINE, async || {
        found = lines(cluster, datacenter).into_iter().find(|line| line["request_id"] == id);
        found.is_some()
    })
    .await?;
    found.context("it was found")
}

/// Load balancers check readiness only every few seconds. So a stopping node must report that it is not ready, and must
/// continue to serve requests until the load balancers have noticed that.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_node_reports_not_ready_and_still_serves() -> Result<()> {
    let mut cluster = Cluster::create(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) })?;
    set_timing(&cluster, "dc-a", "stop_notice_ms", 600_000)?;
    cluster.run().await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("open").await?;
    let pid = cluster.pid("dc-a").context("its process")?;
    let process = Pid::from_raw(i32::try_from(pid)?).context("a process id is above 0")?;
    kill_process(process, Signal::TERM)?;
    let is_announced = async || {
        let response = cluster.get("dc-a", "/readyz").await;
        response.is_ok_and(|(status, text)| status == 503 && text.contains("stopping"))
    };
    wait_until("the stop being reported", DEADLINE, is_announced).await?;
    s3.put("open", "late", "x").await?;
    assert_eq!(s3.get("open", "late").await?, Some("x".into()));
    // This sends a second SIGTERM, which makes the node stop without waiting for `stop_notice_ms`.
    cluster.stop("dc-a")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_node_does_not_wait_for_the_long_polls_of_other_nodes() -> Result<()> {
    let options = ClusterOptions { datacenters: 1, nodes: 3, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::start(options).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("open").await?;
    s3.put("open", "key", vec![7; 100_000]).await?;
    for node in cluster.nodes() {
        cluster.stop(&node)?;
        ensure!(!cluster.log(&node).contains("did not finish in time"), "{node} used up its grace time");
        cluster.spawn(&node)?;
        cluster.wait_ready().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_in_the_access_log_by_id_and_without_secrets() -> Result<()> {
    let cluster = cluster("", "access_log.file = \"access.log\"").await?;
    let (access_key, secret_key) = cluster.keys();
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("logged").await?;
    let body = Bytes::from(vec![7; 100_000]);
    let put = s3.call(Method::PUT, "/logged/a%20b", &[("user-agent", "probe/1")], body).await?.ok()?;
    let id = put.header("x-amz-request-id").context("an id")?;
    let line = line_of(&cluster, id).await?;
    for (field, wanted) in [
        ("port", "S3"),
        ("method", "PUT"),
        ("path", "/logged/a%20b"),
        ("bucket", "logged"),
        ("key", "a b"),
        ("operation", "PutObject"),
        ("access_key", access_key),
        ("user_agent", "probe/1"),
        ("version", "HTTP/1.1"),
    ] {
        assert_eq!(line[field], wanted, "{field} of {line}");
    }
    assert_eq!((&line["status"], &line["bytes_in"], &line["whole"]), (&200.into(), &100_000.into(), &true.into()));
    assert!(line["tls"].is_null() && line["remote"].as_str().is_some_and(|at| at.starts_with("127.0.0.1:")));
    assert!(line["duration_us"].as_u64() > Some(0) && line["time"].as_str().is_some_and(|time| time.ends_with('Z')));

    let get = s3.call(Method::GET, "/logged/a%20b", &[], Bytes::new()).await?.ok()?;
    let line = line_of(&cluster, get.header("x-amz-request-id").context("an id")?).await?;
    assert_eq!((&line["bytes_out"], &line["whole"]), (&100_000.into(), &true.into()));
    let missing = s3.call(Method::HEAD, "/logged/none", &[], Bytes::new()).await?;
    let line = line_of(&cluster, missing.header("x-amz-request-id").context("an id")?).await?;
    assert_eq!((&line["status"], &line["error_code"]), (&404.into(), &"NoSuchKey".into()));

    // A presigned URL has its signature and credential in the query, and the log must redact both. The signature is
    // wrong here, so the access key must not be logged either.
    let presigned = "/logged/a%20b?X-Amz-Algorithm=AWS4-HMAC-SHA256\
        &X-Amz-Credential=LEAKED%2F20260101%2Fdc-a%2Fs3%2Faws4_request\
        &X-Amz-Date=20260101T000000Z&X-Amz-Expires=60&X-Amz-SignedHeaders=host&X-Amz-Security-Token=LEAKED\
        &X-Amz-Signature=";
    let signature = "deadbeef".repeat(8);
    let (status, text) = cluster.anonymous(&format!("{}{presigned}{signature}", s3.endpoint())).await?;
    assert_eq!(status, 403, "{text}");
    let rest = Rest::new(&cluster.rest("dc-a")).signed(cluster.keys());
    let response = rest.get("/admin/v1/status?jwt=LEAKED").await?.ok()?;
    let line = line_of(&cluster, response.header("x-request-id").context("an id")?).await?;
    assert_eq!(
        (&line["port"], &line["access_key"], &line["status"]),
        (&"REST".into(), &access_key.into(), &200.into())
    );
    let text = std::fs::read_to_string(cluster.node_directory("dc-a").join("access.log"))?;
    assert!(text.contains("X-Amz-Signature=REDACTED") && text.contains("X-Amz-Expires=60"), "{text}");
    for secret in [secret_key, "LEAKED", "deadbeef", "AWS4-HMAC-SHA256 Credential"] {
        assert!(!text.contains(secret), "the log contains {secret}");
    }
    let (_, metrics) = cluster.get("dc-a", "/metrics").await?;
    assert!(metrics.contains("meridian_access_log_lines_total{outcome=\"dropped\"} 0"), "{metrics}");

    // Rotate the log as logrotate does: rename the file, then send SIGHUP. The node must survive and open a new file.
    let file = cluster.node_directory("dc-a").join("access.log");
    let old = file.with_extension("log.1");
    std::fs::rename(&file, &old)?;
    cluster.hang_up("dc-a")?;
    wait_until("the new file", DEADLINE, async || file.exists()).await?;
    let after = s3.call(Method::GET, "/logged/a%20b", &[], Bytes::new()).await?.ok()?;
    let id = after.header("x-amz-request-id").context("an id")?;
    line_of(&cluster, id).await?;
    assert!(!std::fs::read_to_string(&old)?.contains(id), "the rotated file was still written to");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_requests_are_logged_with_their_id() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    configure(&cluster, "dc-b", "", "access_log.file = \"access.log\"")?;
    cluster.run().await?;
    let (a, b) = (cluster.s3("dc-a"), cluster.s3("dc-b"));
    a.create_bucket("parts").await?;
    let begun = a.call(Method::POST, "/parts/k?uploads", &[], "").await?.ok()?;
    let upload = begun.elements("UploadId").pop().context("an upload")?;
    cluster.wait_replicated("dc-b", &[])?;
    let path = format!("/parts/k?partNumber=1&uploadId={upload}");
    for (path, status) in [(path.as_str(), 200), (&path.replace("partNumber=1", "partNumber=0"), 400)] {
        let response = b.call(Method::PUT, path, &[], "of a part").await?;
        assert_eq!(response.status.as_u16(), status, "{}", response.text());
        let line = line_at(&cluster, "dc-b", response.header("x-amz-request-id").context("an id")?).await?;
        assert_eq!((&line["operation"], &line["status"]), (&"Forwarded".into(), &status.into()), "{line}");
        assert_eq!((&line["bytes_in"], &line["bucket"]), (&9.into(), &"parts".into()), "{line}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_aborted_by_the_client_are_logged_as_such() -> Result<()> {
    let cluster = cluster("", "access_log.file = \"access.log\"").await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("logged").await?;
    let size = 32 << 20;
    s3.put("logged", "large", Bytes::from(vec![1; size])).await?;
    let policy = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Principal":"*","Action":"s3:GetObject",
        "Resource":"arn:aws:s3:::logged/*"}]}"#;
    s3.call(Method::PUT, "/logged?policy", &[], policy).await?.ok()?;
    let mut leaving = TcpStream::connect(s3.endpoint().trim_start_matches("http://")).await?;
    leaving.write_all(b"GET /logged/large?leaving=1 HTTP/1.1\r\nHost: a\r\n\r\n").await?;
    leaving.read_exact(&mut [0; 4096]).await?;
    drop(leaving);
    let mut found = None;
    wait_until("the log line of the aborted request", DEADLINE, async || {
        found = lines(&cluster, "dc-a").into_iter().find(|line| line["query"] == "leaving=1");
        found.is_some()
    })
    .await?;
    let line = found.context("it was found")?;
    assert_eq!((&line["status"], &line["whole"]), (&200.into(), &false.into()));
    assert!(line["bytes_out"].as_u64().is_some_and(|out| out > 0 && out < size as u64), "{line}");
    Ok(())
}

/// Sends only the head of a request, signed with `secret_key`. The head announces a body of `length` bytes. The payload
/// hash in the head is the hash of "hello".
async fn send_head(cluster: &Cluster, secret_key: &str, method: &str, path: &str, length: usize) -> Result<TcpStream> {
    send_head_with(cluster, secret_key, method, path, length, "").await
}

/// Like `send_head`, but appends the unsigned header lines in `more`. Each line must end with CRLF.
async fn send_head_with(
    cluster: &Cluster,
    secret_key: &str,
    method: &str,
    path: &str,
    length: usize,
    more: &str,
) -> Result<TcpStream> {
    use meridian_sigv4::{Credentials, PayloadHash, Scope, SecretKey};
    let (access_key, _) = cluster.keys();
    let endpoint = cluster.s3("dc-a").endpoint().to_owned();
    let address = endpoint.trim_start_matches("http://");
    let request = http::Request::builder().method(method).uri(format!("{endpoint}{path}")).header("host", address);
    let request = request.body(())?;
    let (mut parts, ()) = request.into_parts();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_millis() as u64;
    let credentials = Credentials { access_key: access_key.to_owned(), secret_key: SecretKey::new(secret_key) };
    meridian_sigv4::sign(&mut parts, &PayloadHash::of(b"hello"), &credentials, &Scope::new("dc-a", "s3"), now)?;
    let mut head = format!("{method} {path} HTTP/1.1\r\n");
    for (name, value) in &parts.headers {
        head.push_str(&format!("{name}: {}\r\n", value.to_str()?));
    }
    head.push_str(&format!("{more}content-length: {length}\r\n\r\n"));
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(head.as_bytes()).await?;
    Ok(stream)
}

/// Starts a PUT whose body is never complete, so that it occupies one of the access key's slots for concurrent
/// requests. Returns after `100 Continue`, which proves that the slot is taken. Retries after a 503, because an earlier
/// request may still hold a slot for a moment after its response was sent.
async fn hold(cluster: &Cluster, path: &str) -> Result<TcpStream> {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let expecting = "expect: 100-continue\r\n";
        let mut stream = send_head_with(cluster, cluster.keys().1, "PUT", path, 5, expecting).await?;
        let mut interim = [0; "HTTP/1.1 100 Continue\r\n\r\n".len()];
        stream.read_exact(&mut interim).await?;
        if interim.starts_with(b"HTTP/1.1 100") {
            stream.write_all(b"he").await?;
            return Ok(stream);
        }
        let response = String::from_utf8_lossy(&interim).into_owned();
        ensure!(response.starts_with("HTTP/1.1 503") && Instant::now() < deadline, "{path} got no slot: {response}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Reads the error response to a request whose body was not sent. Fails if the server waits for the body.
async fn responded(mut stream: TcpStream) -> Result<String> {
    let mut response = Vec::new();
    let read = async {
        while !String::from_utf8_lossy(&response).contains("</Error>") {
            ensure!(stream.read_buf(&mut response).await? > 0, "closed: {}", String::from_utf8_lossy(&response));
        }
        Ok(())
    };
    // The server aborts a stalled body after 20 s. Time out earlier, so that the error response to such an abort can't
    // make the test pass.
    tokio::time::timeout(Duration::from_secs(15), read).await.context("the server waited for the body")??;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn request_bodies_of_unauthorized_clients_are_not_read() -> Result<()> {
    const LENGTH: usize = 1 << 20;
    let cluster = cluster("", "").await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("papers").await?;
    let address = s3.endpoint().trim_start_matches("http://").to_owned();
    let send_anonymous = async |method: &str, path: &str| -> Result<TcpStream> {
        let mut stream = TcpStream::connect(&address).await?;
        let head = format!("{method} {path} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {LENGTH}\r\n\r\n");
        stream.write_all(head.as_bytes()).await?;
        Ok(stream)
    };
    for (method, path) in [
        ("POST", "/papers?delete"),
        ("PUT", "/papers?policy"),
        ("PUT", "/papers/k?tagging"),
        ("PUT", "/papers-of-nobody"),
        ("POST", "/papers/k?uploadId=AAAA"),
    ] {
        let response = responded(send_anonymous(method, path).await?).await.context(path)?;
        assert!(response.starts_with("HTTP/1.1 403") && response.contains("AccessDenied"), "{path}: {response}");
        let forged = send_head(&cluster, "another secret", method, path, LENGTH).await?;
        let response = responded(forged).await.context(path)?;
        assert!(
            response.starts_with("HTTP/1.1 403") && response.contains("SignatureDoesNotMatch"),
            "{path}: {response}"
        );
    }
    // If anonymous clients may delete, the server reads their request bodies. Anonymous bodies have a separate memory
    // limit. Eight of these requests use up that limit. The ninth request is refused, and authenticated clients are
    // still served.
    let policy = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Principal":"*","Action":"s3:DeleteObject",
        "Resource":"arn:aws:s3:::papers/*"}]}"#;
    s3.call(Method::PUT, "/papers?policy", &[], policy).await?.ok()?;
    let mut waiting = tokio::task::JoinSet::new();
    for _ in 0..9 {
        waiting.spawn(responded(send_anonymous("POST", "/papers?delete").await?));
    }
    let ninth = waiting.join_next().await.context("one has a response")???;
    assert!(ninth.starts_with("HTTP/1.1 503") && ninth.contains("<Code>SlowDown</Code>"), "{ninth}");
    s3.put("papers", "a", "b").await?;
    let delete = "<Delete><Object><Key>a</Key></Object></Delete>";
    let deleted =
        s3.call(Method::POST, "/papers?delete", &[("content-md5", "aFPqFnlCon58cZ4Qt7zwvQ==")], delete).await?.ok()?;
    assert_eq!(deleted.elements("Key"), ["a"]);
    assert_eq!(s3.get("papers", "a").await?, None);
    Ok(())
}

/// Returns the current time in the format of `X-Amz-Date`, and the date part of that time.
fn signing_date() -> Result<(String, String)> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_millis() as u64;
    let date = meridian_sigv4::AmzDate::from_unix_ms(now)?;
    Ok((date.as_str().to_owned(), date.day().to_owned()))
}

/// A URL that gives access to `path` for a minute.
fn presigned(cluster: &Cluster, path: &str) -> Result<String> {
    use meridian_sigv4::{PayloadHash, Scope, SecretKey, sign_policy};
    let ((access_key, secret_key), (date, day)) = (cluster.keys(), signing_date()?);
    let endpoint = cluster.s3("dc-a").endpoint().to_owned();
    let host = endpoint.trim_start_matches("http://");
    let query = format!(
        "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={access_key}%2F{day}%2Fdc-a%2Fs3%2Faws4_request\
         &X-Amz-Date={date}&X-Amz-Expires=60&X-Amz-SignedHeaders=host"
    );
    let canonical = format!("GET\n{path}\n{query}\nhost:{host}\n\nhost\nUNSIGNED-PAYLOAD");
    let hash = PayloadHash::of(canonical.as_bytes());
    let text = format!("AWS4-HMAC-SHA256\n{date}\n{day}/dc-a/s3/aws4_request\n{hash}");
    let signature = sign_policy(&SecretKey::new(secret_key), &day, &Scope::new("dc-a", "s3"), &text);
    Ok(format!("{endpoint}{path}?{query}&X-Amz-Signature={signature}"))
}

/// Sends a browser form that stores a small file; returns the response.
async fn posted(cluster: &Cluster, bucket: &str, key: &str) -> Result<(u16, String)> {
    use meridian_sigv4::{Scope, SecretKey, sign_policy};
    let ((access_key, secret_key), (date, day)) = (cluster.keys(), signing_date()?);
    let credential = format!("{access_key}/{day}/dc-a/s3/aws4_request");
    let policy = serde_json::json!({"expiration": "2099-01-01T00:00:00Z", "conditions": [
        {"bucket": bucket}, {"key": key}, {"x-amz-algorithm": "AWS4-HMAC-SHA256"}, {"x-amz-credential": credential},
        {"x-amz-date": date},
    ]});
    let policy = BASE64.encode(policy.to_string());
    let signature = sign_policy(&SecretKey::new(secret_key), &day, &Scope::new("dc-a", "s3"), &policy);
    let mut body = String::new();
    for (name, value) in [
        ("key", key),
        ("x-amz-algorithm", "AWS4-HMAC-SHA256"),
        ("x-amz-credential", &credential),
        ("x-amz-date", &date),
        ("policy", &policy),
        ("x-amz-signature", &signature),
        ("file", "of a form"),
    ] {
        body.push_str(&format!("--edge\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n"));
    }
    body.push_str("--edge--\r\n");
    let endpoint = cluster.s3("dc-a").endpoint().to_owned();
    let address = endpoint.trim_start_matches("http://");
    let mut stream = TcpStream::connect(address).await?;
    let head = format!(
        "POST /{bucket} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\nContent-Length: {}\r\n\
         Content-Type: multipart/form-data; boundary=edge\r\n\r\n",
        body.len()
    );
    stream.write_all((head + &body).as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let status = response.split(' ').nth(1).and_then(|status| status.parse().ok()).context("a status")?;
    Ok((status, response))
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_over_the_limit_of_an_access_key_do_not_affect_other_keys() -> Result<()> {
    let cluster = cluster("requests_per_key_max = 2", "").await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("busy").await?;
    s3.put("busy", "open", "for all").await?;
    let policy = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Principal":"*","Action":"s3:GetObject",
        "Resource":"arn:aws:s3:::busy/*"}]}"#;
    s3.call(Method::PUT, "/busy?policy", &[], policy).await?.ok()?;
    let (mut first, second) = (hold(&cluster, "/busy/1").await?, hold(&cluster, "/busy/2").await?);
    let mut slowed = None;
    wait_until("the key being slowed", Duration::from_secs(10), async || {
        slowed = s3.call(Method::GET, "/busy/open", &[], Bytes::new()).await.ok();
        slowed.as_ref().is_some_and(|response| response.status == StatusCode::SERVICE_UNAVAILABLE)
    })
    .await?;
    let slowed = slowed.context("it was slowed")?;
    assert_eq!((slowed.elements("Code"), slowed.header("retry-after")), (vec!["SlowDown".to_owned()], Some("1")));
    let rest = Rest::new(&cluster.rest("dc-a"));
    let response = rest.signed(cluster.keys()).get("/admin/v1/status").await?;
    assert_eq!((response.status.as_u16(), response.header("retry-after")), (503, Some("1")));
    assert!(response.text().contains("slow down"), "{}", response.text());
    // The limit also applies to presigned URLs and browser forms of the same key.
    let (status, text) = cluster.anonymous(&presigned(&cluster, "/busy/open")?).await?;
    assert!(status == 503 && text.contains("<Code>SlowDown</Code>"), "{status} {text}");
    let (status, text) = posted(&cluster, "busy", "form").await?;
    assert!(status == 503 && text.contains("<Code>SlowDown</Code>"), "{status} {text}");
    // Anonymous requests and health checks are still served, because they use no access key.
    assert_eq!(cluster.anonymous(&format!("{}/busy/open", s3.endpoint())).await?.0, 200);
    assert_eq!(rest.get("/healthz").await?.status, StatusCode::OK);
    // A slot is free again when its request ends.
    first.write_all(b"llo").await?;
    let mut response = [0; 12];
    first.read_exact(&mut response).await?;
    ensure!(response == *b"HTTP/1.1 200", "{}", String::from_utf8_lossy(&response));
    // Retry each of the following requests, because the preceding request may still hold the slot for a moment after
    // its response was sent.
    let shows =
        async |key: &str, body: &[u8]| s3.get("busy", key).await.is_ok_and(|found| found.as_deref() == Some(body));
    let url = presigned(&cluster, "/busy/open")?;
    let is_read = async || cluster.anonymous(&url).await.is_ok_and(|response| response == (200, "for all".to_owned()));
    let is_posted = async || posted(&cluster, "busy", "form").await.is_ok_and(|response| response.0 == 204);
    wait_until("a read in the free slot", DEADLINE, async || shows("1", b"hello").await).await?;
    wait_until("a read by URL", DEADLINE, is_read).await?;
    wait_until("a form", DEADLINE, is_posted).await?;
    wait_until("a read of the form's file", DEADLINE, async || shows("form", b"of a form").await).await?;
    drop(second);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_senders_are_disconnected_at_both_ports() -> Result<()> {
    let cluster = cluster("", "").await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket("slow").await?;
    let started = Instant::now();
    let mut slow = hold(&cluster, "/slow/a").await?;
    let address = cluster.rest("dc-a").trim_start_matches("http://").to_owned();
    let mut posting = TcpStream::connect(&address).await?;
    posting.write_all(b"POST /admin/v1/replication/wait HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\n{").await?;
    let mut smuggling = TcpStream::connect(&address).await?;
    smuggling
        .write_all(
            b"POST /healthz HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        )
        .await?;
    for (stream, wanted) in [(&mut slow, "400"), (&mut posting, "400"), (&mut smuggling, "400")] {
        let mut response = Vec::new();
        tokio::time::timeout(Duration::from_secs(60), stream.read_to_end(&mut response))
            .await
            .context("the connection was not closed")??;
        let response = String::from_utf8_lossy(&response).into_owned();
        assert!(response.starts_with(&format!("HTTP/1.1 {wanted}")), "{response}");
    }
    assert!(started.elapsed() >= Duration::from_secs(15), "slow senders were disconnected too early");
    Ok(())
}

/// Opens `STREAMS` HTTP/2 requests on each connection. Each request sends its head and one byte of its body, then
/// stalls.
async fn flood(address: &str, connections: usize, head: http::request::Builder) -> Result<tokio::task::JoinSet<()>> {
    const STREAMS: usize = 128;
    let mut running = tokio::task::JoinSet::new();
    let head = head.body(())?;
    for _ in 0..connections {
        let socket = TokioIo::new(TcpStream::connect(address).await?);
        let (sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), socket).await?;
        running.spawn(async move { drop(connection.await) });
        for _ in 0..STREAMS {
            let first = hyper::body::Frame::data(Bytes::from_static(b"-"));
            let body = futures::stream::iter([Ok::<_, std::io::Error>(first)]).chain(futures::stream::pending());
            let (mut sender, request) = (sender.clone(), head.clone().map(|()| http_body_util::StreamBody::new(body)));
            running.spawn(async move {
                let _response = sender.send_request(request).await;
                std::future::pending::<()>().await;
            });
        }
    }
    Ok(running)
}

/// The sum of all series of a counter.
async fn counted(cluster: &Cluster, name: &str) -> Result<u64> {
    let (_, metrics) = cluster.get("dc-a", "/metrics").await?;
    let lines = metrics.lines().filter(|line| line.starts_with(name));
    Ok(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum())
}

/// Checks that authenticated S3 requests, an admin command and an IAM request succeed. Each call opens new connections.
async fn all_are_served(cluster: &Cluster, round: &str) -> Result<()> {
    let s3 = cluster.s3("dc-a");
    s3.put("served", round, "b").await.context("PUT")?;
    let delete = format!("<Delete><Object><Key>{round}</Key></Object></Delete>");
    let digest = BASE64.encode(Md5::digest(&delete));
    let deleted = s3.call(Method::POST, "/served?delete", &[("content-md5", &digest)], delete).await?.ok()?;
    assert_eq!(deleted.elements("Key"), [round]);
    let made = cluster.cli(&["user", "create", round])?;
    ensure!(made.status.success(), "{round}: {}", String::from_utf8_lossy(&made.stderr));
    s3.for_service("iam").action("ListUsers", &[]).await?.ok()?;
    Ok(())
}

const FORM_TYPE: &str = "application/x-www-form-urlencoded";

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_clients_do_not_block_administrators_or_signed_clients() -> Result<()> {
    const CONNECTIONS_MAX: usize = 96;
    let cluster = cluster(&format!("s3_connections_max = {CONNECTIONS_MAX}"), "").await?;
    cluster.s3("dc-a").create_bucket("served").await?;
    let endpoint = cluster.s3("dc-a").endpoint().to_owned();
    let (s3, rest) = (endpoint.trim_start_matches("http://"), cluster.rest("dc-a"));
    let (rest, access_key) = (rest.trim_start_matches("http://"), cluster.keys().0);

    // Flood the port with 4,224 browser forms that stall after one byte. Then flood it with stalled IAM requests that
    // name an existing access key but have no valid signature.
    let post = |path: &str| http::Request::post(format!("{endpoint}{path}"));
    let browsers = post("/served").header("content-type", "multipart/form-data; boundary=-");
    let evicted = "meridian_unauthenticated_requests_evicted_total";
    let forms = flood(s3, 33, browsers).await?;
    wait_until("the forms being read", DEADLINE, async || counted(&cluster, evicted).await.is_ok_and(|n| n > 3000))
        .await?;
    all_are_served(&cluster, "forms").await?;
    let (before, scope) = (counted(&cluster, evicted).await?, "20260101/dc-a/iam/aws4_request");
    let claim =
        format!("AWS4-HMAC-SHA256 Credential={access_key}/{scope}, SignedHeaders=host;x-amz-date, Signature=00");
    let claiming = post("/").header("content-type", FORM_TYPE).header("content-length", 256 << 10);
    let claims = flood(s3, 3, claiming.header("authorization", claim).header("x-amz-date", "20260101T000000Z")).await?;
    let are_read = async || counted(&cluster, evicted).await.is_ok_and(|n| n > before + 300);
    wait_until("the forged IAM requests being read", DEADLINE, are_read).await?;
    all_are_served(&cluster, "claims").await?;
    drop((forms, claims));

    // At each port, open more connections than the port accepts. No connection sends a complete request.
    let begun = [
        String::new(),
        "GET /served/k HTTP/1.1\r\nHost: a\r\nX: ".to_owned(),
        format!("GET /served/k HTTP/1.1\r\nHost: a\r\nX: {}", "a".repeat(20_000)),
        "POST /admin/v1/replication/wait HTTP/1.1\r\nHost: a\r\nContent-Length: 65536\r\n\r\n{".to_owned(),
        format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Type: {FORM_TYPE}\r\nContent-Length: 262144\r\n\r\nA"),
    ];
    for (port, address) in [("s3", s3), ("rest", rest)] {
        let mut open = Vec::new();
        for number in 0..2 * CONNECTIONS_MAX {
            let mut stream = TcpStream::connect(address).await?;
            stream.write_all(begun[number % begun.len()].as_bytes()).await?;
            open.push(stream);
        }
        let mut response = Vec::new();
        let closed = tokio::time::timeout(DEADLINE, open[0].read_to_end(&mut response)).await;
        ensure!(closed.is_ok() && response.is_empty(), "the oldest connection at {port} was not closed: {response:?}");
        all_are_served(&cluster, port).await?;
        let newest =
            tokio::time::timeout(Duration::from_millis(20), open[2 * CONNECTIONS_MAX - 12].read(&mut [0; 1])).await;
        ensure!(newest.is_err(), "a recent connection at {port} was closed");
    }
    Ok(())
}
