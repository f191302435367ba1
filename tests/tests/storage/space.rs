//! Checks that the space of deleted data is returned to the disks in every datacenter, and that the remaining data is
//! unchanged. The tests use real processes.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use http::{Method, StatusCode};
use meridian_tests::{Cluster, ClusterOptions, Rest, Shape, set_number, volumes, wait_until};

/// How long it may take to return space on a busy machine. Volumes must first be sealed (closed for appends) and
/// searched for deleted data. These steps involve the raft groups that manage the volumes (the control groups) in both
/// datacenters.
const RETURNED: Duration = Duration::from_secs(120);
const WRITERS: usize = 16;
/// Maximum number of blob ids (fids) that are requested for one blob. A fid names a volume. If that volume becomes full
/// before the blob is written, another fid is needed.
const ATTEMPTS_MAX: usize = 20;
const BLOBS: usize = 6000;
/// In the first half of the blobs, every `KEPT`-th blob is kept. The rest of that half and the whole second half are
/// deleted, so some volumes become empty.
const KEPT: usize = 1000;

fn is_kept(index: usize) -> bool {
    index.is_multiple_of(KEPT) && index < BLOBS / 2
}

fn body(index: usize) -> Bytes {
    // A third of the data is in small blobs, which share file-system blocks.
    let size = if index.is_multiple_of(500) { 1 << 20 } else { 1024 };
    vec![(index % 251) as u8; size + index % 7].into()
}

/// Bytes that the volume files of a node occupy on the disk.
fn occupied(cluster: &Cluster, node: &str) -> Result<u64> {
    use std::os::unix::fs::MetadataExt;
    let directory = cluster.node_directory(node).join("data/volumes");
    let size = |path: &Path| path.metadata().map_or(0, |metadata| metadata.blocks() * 512);
    Ok(std::fs::read_dir(directory)?.filter_map(|entry| Some(size(&entry.ok()?.path()))).sum())
}

async fn read_kept(rest: &Rest, paths: &[String]) -> Result<()> {
    for (index, path) in paths.iter().enumerate().filter(|(index, _)| is_kept(*index)) {
        let response = rest.get(path).await?;
        ensure!(response.status == StatusCode::OK && response.body == body(index), "{path}: {}", response.status);
    }
    Ok(())
}

/// Writes a blob to any volume with room, and returns its path.
async fn write_blob(rest: &Rest, body: Bytes) -> Result<String> {
    let mut refused = String::new();
    for _ in 0..ATTEMPTS_MAX {
        let assigned = rest.json("/dir/assign").await?;
        let path = format!("/{}", assigned["fid"].as_str().context("a fid")?);
        let response = rest.call(Method::PUT, &path, &[], body.clone()).await?;
        if response.status == StatusCode::CREATED {
            return Ok(path);
        }
        // The assigned volume has become full, so try again with a new fid.
        refused = response.text();
    }
    bail!("a blob: {refused}")
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_data_frees_its_space_in_every_datacenter_and_empty_volumes_are_dropped() -> Result<()> {
    let mut cluster = Cluster::create(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) })?;
    for node in cluster.nodes() {
        set_number(&cluster, &node, "limits", "volume_size_mib", 4)?;
    }
    cluster.run().await?;
    let keys = (cluster.keys().0.to_owned(), cluster.keys().1.to_owned());
    let rest = Rest::new(&cluster.rest("dc-a")).signed((&keys.0, &keys.1));
    let write = |index: usize| write_blob(&rest, body(index));
    let paths: Vec<String> = stream::iter(0..BLOBS).map(write).buffered(WRITERS).try_collect().await?;
    cluster.wait_replicated("dc-b", &[])?;
    let peak = [occupied(&cluster, "dc-a")?, occupied(&cluster, "dc-b")?];
    let count = volumes(&cluster, "dc-a")?.len();

    let deleted = paths.iter().enumerate().filter(|(index, _)| !is_kept(*index));
    let delete = async |(_, path): (usize, &String)| -> Result<()> {
        let response = rest.call(Method::DELETE, path, &[], Bytes::new()).await?;
        ensure!(response.status == StatusCode::ACCEPTED, "{path}: {}", response.text());
        Ok(())
    };
    stream::iter(deleted).map(delete).buffered(WRITERS).try_collect::<Vec<()>>().await?;
    // Open volumes return no space, so allow 10 MiB for them. Each datacenter has two open volumes of at most 4 MiB
    // each.
    let is_returned =
        |node: &str, peak: u64| occupied(&cluster, node).is_ok_and(|occupied| occupied < peak / 4 + (10 << 20));
    wait_until("the space of deleted blobs", RETURNED, async || {
        is_returned("dc-a", peak[0]) && is_returned("dc-b", peak[1])
    })
    .await?;
    wait_until("empty volumes to be dropped", RETURNED, async || {
        volumes(&cluster, "dc-a").is_ok_and(|volumes| volumes.len() < count)
    })
    .await?;
    read_kept(&rest, &paths).await?;
    let gone = rest.get(&paths[1]).await?;
    ensure!(gone.status == StatusCode::NOT_FOUND, "{}", gone.status);

    cluster.kill_all()?;
    cluster.spawn_all()?;
    cluster.wait_ready().await?;
    read_kept(&rest, &paths).await?;
    read_kept(&Rest::new(&cluster.rest("dc-b")).signed((&keys.0, &keys.1)), &paths).await
}

/// A small blob whose neighbours were deleted occupies a whole block of the file system until its volume is compacted
/// (packed). The test kills the node while volumes are being packed. It does so once, or 40 times with
/// `MERIDIAN_TEST_FULL=1`.
#[tokio::test(flavor = "multi_thread")]
async fn small_blobs_that_remain_are_packed_and_survive_kills() -> Result<()> {
    let is_full = std::env::var_os("MERIDIAN_TEST_FULL").is_some();
    // Only full volumes are packed, and the node fills two at a time. So the total size of the blobs must exceed two
    // volumes.
    let (count, kills, volume_size_mib) = if is_full { (150_000, 40, 32) } else { (6000, 1, 2) };
    let mut cluster = Cluster::create(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) })?;
    set_number(&cluster, "dc-a", "limits", "volume_size_mib", volume_size_mib)?;
    cluster.run().await?;
    let keys = (cluster.keys().0.to_owned(), cluster.keys().1.to_owned());
    let rest = Rest::new(&cluster.rest("dc-a")).signed((&keys.0, &keys.1));
    let body = |index: usize| Bytes::from(vec![(index % 251) as u8; 1000 + index % 7]);
    let write = |index: usize| write_blob(&rest, body(index));
    let paths: Vec<String> = stream::iter(0..count).map(write).buffered(WRITERS).try_collect().await?;
    let delete = async |path: &String| -> Result<()> {
        let response = rest.call(Method::DELETE, path, &[], Bytes::new()).await?;
        ensure!(response.status == StatusCode::ACCEPTED, "{path}: {}", response.text());
        Ok(())
    };
    let deleted = paths.iter().enumerate().filter(|(index, _)| index % 5 != 4).map(|(_, path)| path);
    stream::iter(deleted).map(delete).buffered(WRITERS).try_collect::<Vec<()>>().await?;

    let volumes = cluster.node_directory("dc-a").join("data/volumes");
    let is_packed = || -> Result<bool> {
        let names = std::fs::read_dir(&volumes)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
        let mut packed = names.iter().filter(|path| path.extension().is_some_and(|end| end == "packed-a"));
        Ok(packed.any(|path| path.with_extension("data").metadata().is_ok_and(|data| data.len() == 64)))
    };
    for kill in 0..=kills {
        if kill == kills {
            wait_until("a volume to be packed", RETURNED, async || is_packed().is_ok_and(|packed| packed)).await?;
        } else {
            // The node searches for deleted data every 5 seconds. Each kill interrupts this work at a different moment.
            tokio::time::sleep(Duration::from_millis(5000 + 97 * kill)).await;
        }
        cluster.kill_all()?;
        cluster.spawn_all()?;
        cluster.wait_ready().await?;
    }
    for (index, path) in paths.iter().enumerate().filter(|(index, _)| index % 5 == 4 || index % 100 == 0) {
        let response = rest.get(path).await?;
        match index % 5 {
            4 => ensure!(
                response.status == StatusCode::OK && response.body == body(index),
                "{path}: {}",
                response.status
            ),
            _ => ensure!(response.status == StatusCode::NOT_FOUND, "{path} was deleted: {}", response.status),
        }
    }
    Ok(())
}
