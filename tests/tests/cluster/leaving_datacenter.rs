//! Tests `meridian dc remove`. The command returns when the remaining datacenters store all data of the leaving
//! datacenter. This includes data that had no other copy, and the mirrors that the leaving datacenter kept for the
//! others.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_tests::{ALL, Cluster, ClusterOptions, Shape, command_at, object_path, replicate};
use serde_json::Value;

const BUCKET: &str = "moving";
const OBJECTS: usize = 60;
/// One client keeps writing until dc-a refuses a write. This is the pause between its writes.
const PAUSE: Duration = Duration::from_millis(20);

fn body(datacenter: &str, index: usize) -> Bytes {
    format!("{datacenter} {index} ").repeat(3_000).into()
}

#[tokio::test(flavor = "multi_thread")]
async fn everything_is_stored_elsewhere_when_a_datacenter_has_left() -> Result<()> {
    // With replica code 100, each object has one remote copy. So some objects of dc-b and dc-c are mirrored only in
    // dc-a, which leaves.
    let mut cluster = Cluster::start(ClusterOptions { code: Some("100"), ..ClusterOptions::new(Shape::Nodes) }).await?;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    replicate(&cluster, "dc-b", &ALL, &ALL).await?;
    for datacenter in ALL {
        let s3 = cluster.s3(datacenter);
        for index in 0..OBJECTS {
            s3.put(BUCKET, &format!("{datacenter}/{index}"), body(datacenter, index)).await?;
        }
    }
    // A client writes to dc-a until a write is refused. Even the last acknowledged write must survive.
    let s3 = cluster.s3("dc-a");
    let writer = tokio::spawn(async move {
        let mut acknowledged = 0;
        while s3.put(BUCKET, &format!("until/{acknowledged}"), body("until", acknowledged)).await.is_ok() {
            acknowledged += 1;
            tokio::time::sleep(PAUSE).await;
        }
        acknowledged
    });
    let remove = command_at(&cluster, "dc-b", &["dc", "remove", "dc-a", "--json"]);
    let output = tokio::time::timeout(Duration::from_secs(300), remove).await.context("dc remove takes too long")??;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{said}");
    let removed: Value = serde_json::from_slice(&output.stdout)?;
    ensure!(removed["state"] == "forgotten" && removed["lost_writes"] == 0, "{removed}");
    let refused = cluster.s3("dc-a").call(Method::PUT, &object_path(BUCKET, "late"), &[], Bytes::new()).await;
    ensure!(refused.is_ok_and(|response| response.status == StatusCode::SERVICE_UNAVAILABLE), "dc-a gave no 503");

    let acknowledged = writer.await?;
    ensure!(acknowledged > 0, "dc-a accepted no write before it left");

    cluster.kill("dc-a")?;
    for survivor in ["dc-b", "dc-c"] {
        let s3 = cluster.s3(survivor);
        for datacenter in ALL {
            for index in 0..OBJECTS {
                let found = s3.get(BUCKET, &format!("{datacenter}/{index}")).await?;
                ensure!(found == Some(body(datacenter, index)), "{datacenter}/{index} in {survivor}");
            }
        }
        for index in 0..acknowledged {
            let found = s3.get(BUCKET, &format!("until/{index}")).await?;
            ensure!(found == Some(body("until", index)), "until/{index} of {acknowledged} in {survivor}");
        }
    }
    cluster.s3("dc-b").put(BUCKET, "after", "written by the two that are left").await?;
    replicate(&cluster, "dc-c", &["dc-b"], &["dc-c"]).await.map(drop)
}
