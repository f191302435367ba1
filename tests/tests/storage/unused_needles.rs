//! A failed write leaves needles (blobs in a volume) that no object refers to. This test checks with real processes
//! that these needles are deleted in every datacenter, and that all other data is kept.
//!
//! With `MERIDIAN_TEST_FULL=1`, the test kills the node 25 times instead of twice.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::future::join_all;
use http::{Method, StatusCode};
use meridian_sigv4::PayloadHash;
use meridian_tests::{
    Cluster, ClusterOptions, Rest, S3, Shape, describing_body, object_path, plain_get, set_timing, volumes, wait_until,
};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

const BUCKET: &str = "written";
/// Large enough for three chunks, which have at most 4 MiB each.
const OBJECT_SIZE: usize = 9 << 20;
const WRITERS: u64 = 4;
/// The maximum duration of a write, shortened for this test. Once this time has passed, the node starts to search for
/// the write's unused needles within a minute.
const WRITE_MS_MAX: i64 = 8_000;
/// How long it may take to find and delete unused needles, on a busy machine.
const DELETED: Duration = Duration::from_secs(240);

/// Sends the first half of a PUT, and waits until its first chunk is in a volume. The upload is never completed.
async fn begin_upload(cluster: &Cluster, s3: &S3) -> Result<TcpStream> {
    let before = committed_bytes(cluster)?;
    let hash = PayloadHash::of(&vec![0; OBJECT_SIZE]);
    let head = s3.signed_head(Method::PUT, &object_path(BUCKET, "never"), &[], (OBJECT_SIZE, &hash))?;
    let mut stream = TcpStream::connect(s3.address()).await?;
    stream.write_all(&head).await?;
    stream.write_all(&vec![0; OBJECT_SIZE / 2]).await?;
    let is_stored = async || committed_bytes(cluster).is_ok_and(|bytes| bytes >= before + (4 << 20));
    wait_until("the first chunk", DELETED, is_stored).await?;
    Ok(stream)
}

/// The total committed length of all volumes of dc-a.
fn committed_bytes(cluster: &Cluster) -> Result<u64> {
    Ok(volumes(cluster, "dc-a")?.iter().filter_map(|volume| volume["committed"].as_u64()).sum())
}

/// The bytes that are not deleted (live bytes) in the volumes of dc-a, summed over all copies that have `role`, such as
/// `primary` or `mirror`.
fn live_bytes(cluster: &Cluster, role: &str) -> Result<u64> {
    let volumes = volumes(cluster, "dc-a")?;
    let copies = volumes.iter().filter_map(|volume| volume["copies"].as_array()).flatten();
    Ok(copies.filter(|copy| copy["role"] == role).filter_map(|copy| copy["live_bytes"].as_u64()).sum())
}

async fn deleted_bytes(cluster: &Cluster) -> Result<u64> {
    let (_, text) = plain_get(&cluster.rest("dc-a"), "/metrics").await?;
    let line = text.lines().find_map(|line| line.strip_prefix("meridian_unused_bytes_total "));
    Ok(line.context("a metric of unused needles")?.parse::<f64>()? as u64)
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_of_failed_writes_are_deleted_and_acknowledged_objects_stay() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, partitions: 2, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    for node in cluster.nodes() {
        set_timing(&cluster, &node, "write_ms_max", WRITE_MS_MAX)?;
    }
    cluster.run().await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    let blobs = Rest::new(&cluster.rest("dc-a")).signed(cluster.keys());
    let assigned = blobs.json("/dir/assign").await?;
    let blob = format!("/{}", assigned["fid"].as_str().context("a fid")?);
    ensure!(blobs.call(Method::PUT, &blob, &[], "a blob").await?.status == StatusCode::CREATED);

    let kills = if std::env::var_os("MERIDIAN_TEST_FULL").is_some() { 25 } else { 2 };
    let mut acknowledged = BTreeMap::new();
    for round in 0..kills {
        let (key, body) = (format!("{round}"), describing_body("kept", round, OBJECT_SIZE));
        s3.put(BUCKET, &key, body.clone()).await?;
        acknowledged.insert(key, body);
        let started = begin_upload(&cluster, &s3).await?;
        // Start more writes at different times, so that the kill finds them at different stages. Some may already be
        // acknowledged.
        let write = async |writer: u64| {
            let key = format!("{round}-{writer}");
            let body = describing_body(&key, round, OBJECT_SIZE);
            tokio::time::sleep(Duration::from_millis(100 * writer)).await;
            s3.put(BUCKET, &key, body.clone()).await.ok().map(|_| (key, body))
        };
        let writes = join_all((0..WRITERS).map(write));
        let killed = async {
            tokio::time::sleep(Duration::from_millis(400)).await;
            cluster.kill("dc-a")
        };
        let (written, killed) = tokio::join!(writes, killed);
        killed?;
        drop(started);
        acknowledged.extend(written.into_iter().flatten());
        cluster.spawn("dc-a")?;
        cluster.wait_ready().await?;
    }
    s3.put(BUCKET, "last", Bytes::from_static(b"last")).await?;

    // The live bytes must shrink to the size of the listed objects, plus a margin for the blob and for overhead.
    let mut used = 0;
    for (key, _) in s3.list(BUCKET, "").await? {
        used += s3.get(BUCKET, &key).await?.with_context(|| format!("{key} is listed and not there"))?.len() as u64;
    }
    let mut live = (0, 0);
    let is_clean = async || {
        live = (live_bytes(&cluster, "primary").unwrap_or(0), live_bytes(&cluster, "mirror").unwrap_or(0));
        (used..used + (1 << 20)).contains(&live.0) && live.1 == live.0
    };
    let waited = wait_until("the bytes of failed writes to be deleted", DELETED, is_clean).await;
    waited.with_context(|| format!("{live:?} bytes are live, {used} are in use"))?;
    let deleted = deleted_bytes(&cluster).await?;
    println!("{deleted} bytes were deleted, {} objects of {used} bytes are acknowledged", acknowledged.len());
    ensure!(deleted >= 4 << 20, "only {deleted} bytes were deleted");

    cluster.wait_replicated("dc-b", &[])?;
    for datacenter in ["dc-a", "dc-b"] {
        let s3 = cluster.s3(datacenter);
        for (key, body) in &acknowledged {
            ensure!(s3.get(BUCKET, key).await?.as_ref() == Some(body), "{datacenter} has lost {key}");
        }
        let read = Rest::new(&cluster.rest(datacenter)).get(&blob).await?;
        ensure!(read.status == StatusCode::OK && read.text() == "a blob", "{datacenter} has lost the blob");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuilt_datacenter_deletes_the_bytes_of_its_failed_writes() -> Result<()> {
    let mut cluster = Cluster::create(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) })?;
    set_timing(&cluster, "dc-a", "write_ms_max", WRITE_MS_MAX)?;
    cluster.run().await?;
    let (s3, body) = (cluster.s3("dc-a"), describing_body("kept", 0, 100_000));
    s3.create_bucket(BUCKET).await?;
    s3.put(BUCKET, "kept", body.clone()).await?;
    cluster.wait_replicated("dc-a,dc-b", &[])?;
    cluster.kill("dc-a")?;
    std::fs::remove_dir_all(cluster.node_directory("dc-a").join("data"))?;
    cluster.spawn("dc-a")?;
    // Until its rows are back, dc-a forwards writes to dc-b, and stores none of their bytes.
    let has_write =
        |volume: &serde_json::Value| volume["state"] == "open" && volume["committed"].as_u64() > Some(100_000);
    let is_stored_here = async || {
        s3.put(BUCKET, "new", body.clone()).await.is_ok()
            && volumes(&cluster, "dc-a").is_ok_and(|volumes| volumes.iter().any(has_write))
    };
    wait_until("a write in the rebuilt dc-a", DELETED, is_stored_here).await?;
    // A running node deletes the chunks of a failed write at once. Only a crash leaves them to the search.
    let started = begin_upload(&cluster, &s3).await?;
    cluster.kill("dc-a")?;
    drop(started);
    cluster.spawn("dc-a")?;
    cluster.wait_ready().await?;
    let is_deleted = async || deleted_bytes(&cluster).await.is_ok_and(|bytes| bytes >= 4 << 20);
    wait_until("the bytes of the failed write to be deleted", DELETED, is_deleted).await?;
    for key in ["kept", "new"] {
        ensure!(s3.get(BUCKET, key).await?.as_ref() == Some(&body), "{key} is lost");
    }
    Ok(())
}
