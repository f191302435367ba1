//! Tests what a node provides for the web console: static files, S3 at the REST port, and statistics that no command
//! shows. tests/clients/test_console.py tests the pages in a browser.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_tests::{Cluster, ClusterOptions, Rest, Shape, wait_until};
use serde_json::Value;

/// How long to wait until the replication history has an entry for each link between datacenters.
const REPORTED: Duration = Duration::from_secs(60);

async fn start(datacenters: u16) -> Result<(Cluster, Rest)> {
    let cluster = Cluster::start(ClusterOptions { datacenters, ..ClusterOptions::new(Shape::Dev) }).await?;
    let rest = Rest::new(&cluster.rest("dc-a"));
    Ok((cluster, rest))
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_requests_of_the_console_need_a_signature_and_stored_pages_are_sandboxed() -> Result<()> {
    let (cluster, rest) = start(1).await?;
    for path in ["/ui", "/ui/", "/ui/app.js"] {
        let response = rest.get(path).await?.ok()?;
        let policy = response.header("content-security-policy").context("a policy")?;
        ensure!(policy.contains("default-src 'none'") && !policy.contains("unsafe"), "{path}: {policy}");
    }
    assert_eq!(rest.get("/ui/missing.js").await?.status, StatusCode::NOT_FOUND);

    let anonymous = rest.s3_of_console();
    let signed = rest.signed(cluster.keys()).s3_of_console();
    let refused = anonymous.call(Method::PUT, "/pages", &[], Bytes::new()).await?;
    ensure!(refused.status == StatusCode::FORBIDDEN && refused.text().contains("AccessDenied"), "{}", refused.text());
    signed.call(Method::PUT, "/pages", &[("content-length", "0")], Bytes::new()).await?.ok()?;
    let html = [("content-type", "text/html")];
    signed.call(Method::PUT, "/pages/a%20b.html", &html, "<script></script>").await?.ok()?;
    assert_eq!(cluster.s3("dc-a").get("pages", "a b.html").await?, Some(Bytes::from("<script></script>")));
    let listing = signed.get("/pages?list-type=2&prefix=a").await?.ok()?;
    ensure!(listing.text().contains("<Key>a b.html</Key>"), "{}", listing.text());

    // A stored HTML page must be sandboxed, whether it is read through `/ui/s3` or through `/buckets`. Otherwise its
    // scripts could read the access key and the secret key that the console uses.
    let file = rest.signed(cluster.keys()).get("/buckets/pages/a%20b.html").await?.ok()?;
    for response in [signed.get("/pages/a%20b.html").await?.ok()?, file] {
        let policy = response.header("content-security-policy").context("a policy")?;
        ensure!(policy.starts_with("sandbox") && !policy.contains("allow-same-origin"), "{policy}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn link_history_and_volume_summary_are_reported() -> Result<()> {
    let (cluster, rest) = start(2).await?;
    let rest = rest.signed(cluster.keys());
    let has_past = async || {
        let links = rest.json("/admin/v1/replication/history").await.unwrap_or_default();
        let is_recorded = |link: &Value| link["hour"][0][0].as_u64() > Some(0);
        links.as_array().is_some_and(|links| links.len() == 2 && links.iter().all(is_recorded))
    };
    wait_until("the record of both links", REPORTED, has_past).await?;
    let summary = rest.json("/admin/v1/volumes/summary").await?;
    let volumes = rest.json("/admin/v1/volumes").await?;
    assert_eq!(summary["volumes"].as_u64(), volumes.as_array().map(|volumes| volumes.len() as u64));
    assert!(summary["datacenters"]["dc-a"]["copies"].as_u64() > Some(0), "{summary}");
    Ok(())
}
