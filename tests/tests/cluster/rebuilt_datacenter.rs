//! Tests the *rebuild* of a datacenter that has lost all of its disks and is started again with empty ones. The
//! datacenter recovers its data from the other datacenters, without any further command. Meanwhile every status screen
//! shows what has happened and what is at risk (rules `one-founding-again`, `lost-disks-hold-nothing`).
//!
//! The test uses real processes. dc-c is down when the rebuild begins, so the rebuild has to wait
//! for dc-c. Otherwise the rebuild could end before the test sees it in the status.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use meridian_tests::{Cluster, ClusterOptions, ReplicationScreen, S3, Shape, wait_until};
use serde_json::Value;

const BUCKET: &str = "pictures";
const VERSIONED: &str = "documents";
const OBJECTS: usize = 60;
/// How long a step may take on a machine that is busy with other tests.
const SETTLED: Duration = Duration::from_secs(300);
const LOST: &str = "lost all of its disks";

/// The body of an object. About every third body is too large to be stored in its metadata row, so it is stored in a
/// volume.
fn body(key: &str) -> Bytes {
    let is_large = key.bytes().map(usize::from).sum::<usize>() % 3 == 0;
    key.repeat(if is_large { 20_000 } else { 10 }).into()
}

fn keys(prefix: &str) -> impl Iterator<Item = String> {
    (0..OBJECTS).map(move |number| format!("{prefix}/{number:03}"))
}

async fn put_all(s3: &S3, prefix: &str) -> Result<()> {
    for key in keys(prefix) {
        s3.put(BUCKET, &key, body(&key)).await?;
    }
    Ok(())
}

async fn check_all(s3: &S3, prefix: &str) -> Result<()> {
    for key in keys(prefix) {
        let is_there = async || s3.get(BUCKET, &key).await.is_ok_and(|found| found == Some(body(&key)));
        wait_until(&format!("{key} at {}", s3.endpoint()), SETTLED, is_there).await?;
    }
    Ok(())
}

/// The ids of all versions of a key, the newest first.
async fn versions(s3: &S3, key: &str) -> Result<Vec<String>> {
    let listed = s3.call(Method::GET, &format!("/{VERSIONED}?versions&prefix={key}"), &[], "").await?.ok()?;
    Ok(listed.elements("VersionId"))
}

fn json(cluster: &Cluster, node: &str, words: &[&str]) -> Result<Value> {
    let output = cluster.cli_at(node, &[words, &["--json"]].concat())?;
    serde_json::from_slice(&output.stdout).with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

fn lose_disk(cluster: &mut Cluster, node: &str) -> Result<()> {
    cluster.kill(node)?;
    Ok(std::fs::remove_dir_all(cluster.node_directory(node).join("data"))?)
}

/// Waits until the status of `node` shows that its datacenter has recovered both its metadata and its object data.
async fn rebuilt(cluster: &Cluster, node: &str) -> Result<()> {
    let mut last = Value::Null;
    let is_whole = async || {
        last = json(cluster, node, &["status"]).unwrap_or_default();
        last["ready"] == true && last["rebuilds"].as_array().is_some_and(Vec::is_empty)
    };
    wait_until(&format!("the rebuild of {node}"), SETTLED, is_whole).await.with_context(|| format!("{last:#}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_datacenter_gets_everything_back_after_its_only_disk_is_lost() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    let [a, b] = ["dc-a", "dc-b"].map(|datacenter| cluster.s3(datacenter));
    a.create_bucket(BUCKET).await?;
    a.create_bucket(VERSIONED).await?;
    let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    a.call(Method::PUT, &format!("/{VERSIONED}?versioning"), &[], enabled).await?.ok()?;
    let user = ["user", "create", "ann", "--access-key", "ANNKEY", "--secret-key", "annsecret"];
    ensure!(cluster.cli(&user)?.status.success(), "the user was not created");
    put_all(&a, "by dc-a").await?;
    cluster.wait_replicated("dc-b,dc-c", &[])?;
    put_all(&b, "by dc-b").await?;
    for round in ["first", "second", "third"] {
        a.put(VERSIONED, "letter", round).await?;
    }
    a.delete(BUCKET, "by dc-a/000").await?;
    a.put(BUCKET, "by dc-a/000", body("by dc-a/000")).await?;
    a.put(BUCKET, "gone", "x").await?;
    a.delete(BUCKET, "gone").await?;
    cluster.wait_replicated("dc-a,dc-b,dc-c", &[])?;
    let letters = versions(&b, "letter").await?;
    ensure!(letters.len() == 3, "dc-b has the versions {letters:?}");

    lose_disk(&mut cluster, "dc-a")?;
    cluster.kill("dc-c")?;
    put_all(&b, "meanwhile").await?;
    cluster.spawn("dc-a")?;
    check_risk(&cluster).await?;

    cluster.spawn("dc-c")?;
    cluster.wait_ready().await?;
    for prefix in ["by dc-a", "by dc-b", "meanwhile"] {
        check_all(&a, prefix).await?;
    }
    ensure!(versions(&a, "letter").await? == letters, "versions are missing");
    ensure!(a.get(BUCKET, "gone").await?.is_none(), "a deleted object has returned");
    let users = json(&cluster, "dc-a", &["user", "list"])?;
    ensure!(users.to_string().contains("ann"), "the user is missing: {users}");

    put_all(&a, "afterwards").await?;
    cluster.wait_replicated("dc-b,dc-c", &["--from", "dc-a"])?;
    check_all(&b, "afterwards").await?;
    rebuilt(&cluster, "dc-a").await?;
    let mut last = None;
    let is_calm = async || {
        last = ReplicationScreen::of(&cluster, "dc-b").await.ok();
        last.as_ref().is_some_and(|screen| screen.verdict() == "ok")
    };
    wait_until("a status without problems", SETTLED, is_calm)
        .await
        .with_context(|| format!("{last:?}", last = last.map(|it| it.to_string())))?;

    // Stop the other datacenters, to check that dc-a stores its own bytes again and does not just read them remotely.
    cluster.kill("dc-b")?;
    cluster.kill("dc-c")?;
    check_all(&a, "by dc-a").await?;
    check_all(&a, "afterwards").await
}

/// Checks that dc-a reports that its rebuild is waiting for dc-c. Also checks that dc-a and dc-b both report the lost
/// disks and the data at risk.
async fn check_risk(cluster: &Cluster) -> Result<()> {
    let mut text = String::new();
    let is_shown = async || {
        text =
            cluster.get("dc-a", "/readyz").await.map(|(status, text)| format!("{status} {text}")).unwrap_or_default();
        text.starts_with("503") && text.contains(LOST) && text.contains("dc-c")
    };
    wait_until("dc-a naming what it waits for", SETTLED, is_shown).await.with_context(|| text.clone())?;
    for via in ["dc-a", "dc-b"] {
        let mut shown = String::new();
        let is_shown = async || {
            let Ok(screen) = ReplicationScreen::of(cluster, via).await else { return false };
            shown = screen.to_string();
            let own = &screen.value()["exposure"];
            let of_b = own.as_array().into_iter().flatten().find(|row| row["datacenter"] == "dc-b");
            let returning = |field: &str| of_b.and_then(|row| row[field].as_u64()).unwrap_or(0);
            screen.verdict() == "critical"
                && screen.value()["summary"].as_str().is_some_and(|summary| summary.contains(LOST))
                && returning("returning_writes") > 0
                && returning("returning_bytes") > 0
        };
        let waited = wait_until(&format!("{via} showing what is at risk"), SETTLED, is_shown).await;
        waited.with_context(|| shown.clone())?;
    }
    let status = cluster.cli_at("dc-b", &["status"])?;
    let screen = String::from_utf8_lossy(&status.stdout);
    ensure!(!status.status.success() && screen.contains("DISKS LOST: dc-a"), "{screen}");
    // During the rebuild, a read of an existing object is served from another datacenter or refused. It must never
    // return 404.
    let response = cluster.s3("dc-a").call(Method::GET, &format!("/{BUCKET}/by%20dc-a/001"), &[], "").await?;
    ensure!(matches!(response.status.as_u16(), 200 | 503), "{}: {}", response.status, response.text());
    Ok(())
}
