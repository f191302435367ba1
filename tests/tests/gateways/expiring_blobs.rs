//! Tests of blobs that have a time to live (TTL). The nodes run as real processes. When the TTL expires, a blob
//! disappears in every datacenter, and its volume is dropped as a whole.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_tests::{Cluster, ClusterOptions, Rest, Shape, volumes, wait_until};
use serde_json::Value;

const TTL: Duration = Duration::from_secs(8);
/// How long to wait for a volume to be dropped, even on a busy machine. Within this time, the volume is mirrored, it
/// expires, and the control groups of both datacenters commit the drop.
const DROPPED: Duration = Duration::from_secs(180);

async fn assign(rest: &Rest, query: &str) -> Result<String> {
    let assigned = rest.json(&format!("/dir/assign{query}")).await?;
    Ok(format!("/{}", assigned["fid"].as_str().context("a fid")?))
}

async fn put(rest: &Rest, path: &str, body: &'static str) -> Result<StatusCode> {
    Ok(rest.call(Method::PUT, path, &[], body).await?.status)
}

fn volume_of(path: &str) -> Result<u64> {
    Ok(path[1..].split_once(',').context("a comma")?.0.parse()?)
}

fn listed(cluster: &Cluster, volume: u64) -> Result<Option<Value>> {
    Ok(volumes(cluster, "dc-a")?.into_iter().find(|listed| listed["volume"] == volume))
}

fn has_ttl(cluster: &Cluster, path: &str, ttl_ms: u64) -> Result<bool> {
    Ok(listed(cluster, volume_of(path)?)?.is_some_and(|listed| listed["ttl_ms"] == ttl_ms))
}

/// Whether a node has any file of a volume.
fn has_file(cluster: &Cluster, node: &str, volume: u64) -> Result<bool> {
    let prefix = format!("{volume}-");
    let files = std::fs::read_dir(cluster.node_directory(node).join("data/volumes"))?;
    Ok(files.flatten().any(|file| file.file_name().to_string_lossy().starts_with(&prefix)))
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_blobs_are_gone_and_their_volume_is_dropped_in_every_datacenter() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let (a, b) = (Rest::new(&cluster.rest("dc-a")).signed(cluster.keys()), Rest::new(&cluster.rest("dc-b")));
    let stays = assign(&a, "").await?;
    ensure!(put(&a, &stays, "stays").await? == StatusCode::CREATED);

    // Retry: the nodes need a few seconds to learn that all of them support volumes with a time to live. On a busy
    // machine, a fid (blob id) may also expire before it is written.
    let (mut first, mut written) = (String::new(), Instant::now());
    let is_written = async || {
        first = assign(&a, "?ttl=8s").await.unwrap_or_default();
        written = Instant::now();
        // The PUT has no `ttl` parameter, so the blob gets the TTL with which its fid was assigned.
        put(&a, &first, "expires").await.is_ok_and(|status| status == StatusCode::CREATED)
            && has_ttl(&cluster, &first, 8000).unwrap_or(false)
    };
    wait_until("a blob to be stored in a volume with the same TTL", DROPPED, is_written).await?;
    let volume = volume_of(&first)?;
    let read = b.get(&first).await?;
    ensure!(
        read.status == StatusCode::OK || written.elapsed() >= TTL,
        "another datacenter can't read it: {}",
        read.text()
    );
    ensure!(volume != volume_of(&stays)?, "an expiring blob shares a volume with a permanent one");
    ensure!(volume_of(&assign(&a, "?ttl=9s").await?)? != volume, "blobs with different TTLs share a volume");
    ensure!(put(&a, &format!("{first}?ttl=9s"), "too long").await? == StatusCode::BAD_REQUEST);
    let is_gone = async || {
        let (here, there) = tokio::join!(a.get(&first), b.get(&first));
        [here, there]
            .into_iter()
            .all(|response| response.is_ok_and(|response| response.status == StatusCode::NOT_FOUND))
    };
    wait_until("the blob to expire", DROPPED, is_gone).await?;
    ensure!(written.elapsed() >= TTL, "it expired after {:?}", written.elapsed());

    let is_dropped = async || {
        let is_listed = listed(&cluster, volume).map_or(true, |listed| listed.is_some());
        !is_listed && ["dc-a", "dc-b"].iter().all(|node| has_file(&cluster, node, volume).is_ok_and(|has| !has))
    };
    wait_until("the volume to be dropped everywhere", DROPPED, is_dropped).await?;
    ensure!(a.get(&first).await?.status == StatusCode::NOT_FOUND, "a blob of a dropped volume must be 404");
    ensure!(put(&a, &first, "late").await? == StatusCode::SERVICE_UNAVAILABLE, "a dropped volume must refuse writes");
    for rest in [&a, &b] {
        let read = rest.call(Method::GET, &stays, &[], Bytes::new()).await?;
        ensure!(read.status == StatusCode::OK && read.text() == "stays", "{}", read.status);
    }
    Ok(())
}
