//! An expired STS token is rejected. A token is valid for at least 15 minutes, so the test does not wait: it moves the
//! node's clock forward by restarting the node with a clock offset.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_tests::{Cluster, ClusterOptions, HttpResponse, S3, Shape, set_timing};

const BUCKET: &str = "sessions";
/// The node's clock is first set back by this much, and later set ahead of the real time by this much. Both offsets are
/// within the 15 minutes of clock skew that signatures tolerate. The clock jumps by 28 minutes, which is longer than
/// the token's lifetime of 15 minutes.
const APART_MS: i64 = 14 * 60_000;

async fn restarted(cluster: &mut Cluster, clock_offset_ms: i64) -> Result<()> {
    cluster.stop("dc-a")?;
    set_timing(cluster, "dc-a", "clock_offset_ms", clock_offset_ms)?;
    cluster.spawn("dc-a")?;
    cluster.wait_ready().await
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_session_tokens_are_rejected_as_expired() -> Result<()> {
    let options = ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    set_timing(&cluster, "dc-a", "clock_offset_ms", -APART_MS)?;
    cluster.run().await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    s3.put(BUCKET, "key", "body").await?;
    let made = s3.for_service("sts").action("GetSessionToken", &[("DurationSeconds", "900")]).await?.ok()?;
    let field = |name: &str| made.elements(name).pop().context("a field of the credentials is missing");
    let session = S3::new(s3.endpoint(), "dc-a", &field("AccessKeyId")?, &field("SecretAccessKey")?);
    let token = field("SessionToken")?;
    let get_object = async |session: &S3| -> Result<HttpResponse> {
        let path = format!("/{BUCKET}/key");
        session.call(Method::GET, &path, &[("x-amz-security-token", &token)], Bytes::new()).await
    };
    ensure!(get_object(&session).await?.ok()?.text() == "body");

    restarted(&mut cluster, APART_MS).await?;
    let refused = get_object(&session).await?;
    ensure!(refused.status == StatusCode::BAD_REQUEST, "{} {}", refused.status, refused.text());
    ensure!(refused.elements("Code") == ["ExpiredToken"], "{}", refused.text());
    let identity = [("x-amz-security-token", token.as_str()), ("content-type", "application/x-www-form-urlencoded")];
    let form = "Action=GetCallerIdentity&Version=2011-06-15";
    let refused = session.for_service("sts").call(Method::POST, "/", &identity, form).await?;
    ensure!(refused.elements("Code") == ["ExpiredToken"], "{} {}", refused.status, refused.text());
    // The user's permanent access key does not expire.
    ensure!(s3.get(BUCKET, "key").await?.is_some());
    Ok(())
}
