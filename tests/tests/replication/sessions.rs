//! A client session moves between datacenters and never reads older data than before (rule `session-waits-for-token`).
//! Each response has a token in the header `x-meridian-token`. The token identifies the writes that the client has
//! seen. The client sends this token as `x-meridian-after` in its next request. The tests use real processes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_tests::{
    ALL, ClusterOptions, HttpResponse, LinkedCluster, S3, Shape, command_at, object_path, replicate, set_timing, sever,
};

const BUCKET: &str = "sessions";

fn token(response: &HttpResponse) -> Result<String> {
    Ok(response.header("x-meridian-token").context("a response carries a token")?.to_owned())
}

async fn call(s3: &S3, method: Method, path: &str, after: &str, body: impl Into<Bytes>) -> Result<HttpResponse> {
    let headers = [("x-meridian-after", after)];
    s3.call(method, path, if after.is_empty() { &[] } else { &headers }, body).await
}

fn wait<'a>(token: &'a str, timeout: &'a str) -> [&'a str; 8] {
    ["replication", "wait", "--in", "dc-b", "--timeout", timeout, "--until", token]
}

#[tokio::test(flavor = "multi_thread")]
async fn session_reads_that_can_not_be_satisfied_fail_with_the_reason() -> Result<()> {
    let linked = LinkedCluster::start_prepared(ClusterOptions::new(Shape::Nodes), |cluster| {
        set_timing(cluster, "dc-b", "session_wait_ms", 700)
    })
    .await?;
    let (a, b) = (linked.cluster.s3("dc-a"), linked.cluster.s3("dc-b"));
    b.create_bucket(BUCKET).await?;
    replicate(&linked.cluster, "dc-b", &ALL, &ALL).await?;
    let path = object_path(BUCKET, "page");
    let local = token(&call(&b, Method::PUT, &path, "", "of dc-b").await?.ok()?)?;

    sever(linked.around("dc-a"));
    let after = token(&call(&a, Method::PUT, &object_path(BUCKET, "other"), "", "of dc-a").await?.ok()?)?;
    let began = Instant::now();
    let refused = call(&b, Method::GET, &path, &after, "").await?;
    ensure!(began.elapsed() >= Duration::from_millis(700), "it did not wait: {:?}", began.elapsed());
    ensure!(refused.status == StatusCode::SERVICE_UNAVAILABLE, "{} {}", refused.status, refused.text());
    ensure!(refused.header("retry-after").is_some() && refused.text().contains("dc-a"), "{}", refused.text());
    // A request waits for dc-a only if the request has a token that covers a write of dc-a.
    for free in [local.as_str(), ""] {
        ensure!(call(&b, Method::GET, &path, free, "").await?.ok()?.text() == "of dc-b");
    }
    let late = command_at(&linked.cluster, "dc-b", &wait(&after, "500ms")).await?;
    ensure!(late.status.code() == Some(2), "{late:?}");

    for bad in ["x", "00", "3201", &after[..after.len() - 2], &"0".repeat(7000)] {
        let refused = call(&b, Method::GET, &path, bad, "").await?;
        ensure!(refused.status == StatusCode::BAD_REQUEST, "{bad}: {} {}", refused.status, refused.text());
        ensure!(refused.elements("Code") == ["InvalidArgument"], "{bad}: {}", refused.text());
    }
    let bad = command_at(&linked.cluster, "dc-b", &wait("0123", "500ms")).await?;
    let said = String::from_utf8_lossy(&bad.stderr);
    ensure!(bad.status.code() == Some(2) && said.contains("not a point to wait for"), "{bad:?}");

    linked.heal();
    let waited = command_at(&linked.cluster, "dc-b", &wait(&after, "60s")).await?;
    ensure!(waited.status.success(), "{waited:?}");
    ensure!(b.get(BUCKET, "other").await?.as_deref() == Some(b"of dc-a"), "the wait came back early");
    call(&b, Method::GET, &path, &after, "").await?.ok().map(drop)
}

/// dc-b can't fetch any replication log, but can reach the gateway of dc-a. So dc-b must forward reads that carry a
/// token to dc-a.
#[tokio::test(flavor = "multi_thread")]
async fn session_reads_are_forwarded_if_the_write_has_not_arrived() -> Result<()> {
    let linked = LinkedCluster::start_prepared(ClusterOptions::new(Shape::Nodes), |cluster| {
        set_timing(cluster, "dc-b", "session_wait_ms", 700)
    })
    .await?;
    let (a, b) = (linked.cluster.s3("dc-a"), linked.cluster.s3("dc-b"));
    a.create_bucket(BUCKET).await?;
    replicate(&linked.cluster, "dc-a", &ALL, &ALL).await?;
    let path = object_path(BUCKET, "far");
    // Each node has two proxied ports. The first carries logs; the second carries object data and forwarded requests.
    // Disconnect dc-b from the first port of dc-a. Also disconnect dc-b from the first port of dc-c, which would
    // otherwise relay the log of dc-a.
    let logs = || linked.request_links("dc-b", "dc-a").take(1).chain(linked.request_links("dc-b", "dc-c").take(1));
    sever(logs());
    let body: Vec<u8> = (0..12_000_000u32).map(|at| (at ^ (at >> 9)) as u8).collect();
    let after = token(&call(&a, Method::PUT, &path, "", body.clone()).await?.ok()?)?;
    ensure!(call(&b, Method::GET, &path, "", "").await?.status == StatusCode::NOT_FOUND, "the log was not cut");

    let began = Instant::now();
    let read = call(&b, Method::GET, &path, &after, "").await?.ok()?;
    ensure!(began.elapsed() >= Duration::from_millis(700), "it did not wait: {:?}", began.elapsed());
    ensure!(read.body == body, "wrong body of {} bytes", read.body.len());
    // The token of a forwarded read works for the following requests too.
    let next = token(&read)?;
    let head = call(&b, Method::HEAD, &path, &next, "").await?.ok()?;
    ensure!(head.header("content-length") == Some("12000000") && head.body.is_empty(), "{head:?}");
    let range = [("x-meridian-after", next.as_str()), ("range", "bytes=11999990-")];
    let range = b.call(Method::GET, &path, &range, "").await?;
    ensure!(range.status == StatusCode::PARTIAL_CONTENT && range.body == body[11_999_990..], "{}", range.status);
    let listed = call(&b, Method::GET, &format!("/{BUCKET}?list-type=2"), &next, "").await?.ok()?;
    ensure!(listed.elements("Key") == ["far"], "{}", listed.text());
    let gone = call(&b, Method::GET, &object_path(BUCKET, "none"), &next, "").await?;
    ensure!(gone.elements("Code") == ["NoSuchKey"] && gone.elements("RequestId").len() == 1, "{}", gone.text());
    // A write is not forwarded, and an unauthenticated read is refused without waiting for replication.
    let write = call(&b, Method::PUT, &path, &next, "x").await?;
    ensure!(write.status == StatusCode::SERVICE_UNAVAILABLE && write.text().contains("dc-a"), "{}", write.text());
    let stranger = S3::new(b.endpoint(), "dc-b", "nobody", "nothing");
    ensure!(call(&stranger, Method::GET, &path, &next, "").await?.status == StatusCode::FORBIDDEN);

    sever(linked.around("dc-a"));
    let refused = call(&b, Method::GET, &path, &next, "").await?;
    ensure!(refused.status == StatusCode::SERVICE_UNAVAILABLE, "{} {}", refused.status, refused.text());
    ensure!(refused.header("retry-after").is_some() && refused.text().contains("dc-a"), "{}", refused.text());
    linked.heal();
    let waited = command_at(&linked.cluster, "dc-b", &wait(&next, "60s")).await?;
    ensure!(waited.status.success(), "{waited:?}");
    ensure!(b.get(BUCKET, "far").await?.is_some_and(|found| found == body));
    Ok(())
}
