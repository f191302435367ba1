//! A datacenter restarts from an old copy of its disk (rule `rollback-detected`). It must report this, and continue
//! with new volumes and with a new incarnation (a new generation) of its replication log. The other datacenters must
//! lose nothing. Their cursors (read positions in that log) must not skip any write made after the restore.
//!
//! The tests use real processes. Each step waits for the effects of its actions, with a timeout.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use http::Method;
use meridian_tests::{
    ALL, CONVERGE_DEADLINE, Cluster, ClusterOptions, NOTICE_DEADLINE, ReplicationScreen, Shape, bucket_id, command_at,
    describing_body, replicate, volumes, wait_until,
};
use meridian_types::{BucketId, PartitionId, partition_of};

const BUCKET: &str = "lives";
/// The number of writes after the restore. It exceeds the number of lost writes, so that the log grows past the cursors
/// of the other datacenters.
const WRITES_SINCE: usize = 40;
const FORGOTTEN: usize = 10;
/// Too large to be stored inline in a log entry, so the object's bytes go to a volume.
const BLOB_SIZE_BYTES: usize = 100_000;
/// The id of dc-a. It is also the low byte of the ids of dc-a's volumes.
const DATACENTER_ID: u32 = 1;
/// The size of a volume file that contains only its header.
const EMPTY_VOLUME_BYTES: u64 = 64;
const SETTLE: Duration = Duration::from_secs(30);
/// How long a busy machine may take to fetch a volume.
const FETCH_DEADLINE: Duration = Duration::from_secs(120);

fn copy(from: &Path, to: &Path) -> Result<()> {
    let status = std::process::Command::new("cp").arg("-a").arg(from).arg(to).status()?;
    ensure!(status.success(), "copy {} to {}", from.display(), to.display());
    Ok(())
}

/// Replaces the data directory with its copy in `saved`.
fn restore(saved: &Path, data: &Path) -> Result<()> {
    std::fs::remove_dir_all(data)?;
    copy(saved, data)
}

/// The size of each file of dc-a's own volumes, by name.
fn own_volumes(data: &Path) -> Result<BTreeMap<String, u64>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(data.join("volumes"))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let id = name.split(['.', '-', '_']).next().and_then(|id| id.parse::<u32>().ok());
        if name.ends_with(".data") && id.is_some_and(|id| id % 256 == DATACENTER_ID) {
            found.insert(name, entry.metadata()?.len());
        }
    }
    Ok(found)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_datacenter_restored_from_an_old_disk_continues_without_gaps() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    let (a, b) = (cluster.s3("dc-a"), cluster.s3("dc-b"));
    let data = cluster.node_directory("dc-a").join("data");
    let saved = cluster.directory().join("saved");
    a.create_bucket(BUCKET).await?;
    for number in 0..4 {
        a.put(BUCKET, &format!("before/{number}"), format!("old {number}")).await?;
    }
    replicate(&cluster, "dc-a", &ALL, &ALL).await?;
    cluster.stop("dc-a")?;
    copy(&data, &saved)?;

    cluster.spawn("dc-a")?;
    cluster.wait_ready().await?;
    for number in 0..FORGOTTEN {
        a.put(BUCKET, &format!("forgotten/{number}"), describing_body("forgotten", 0, 100_000 * (number + 1))).await?;
    }
    a.delete(BUCKET, "before/0").await?;
    replicate(&cluster, "dc-a", &ALL, &ALL).await?;
    cluster.kill("dc-a")?;
    restore(&saved, &data)?;
    let before = own_volumes(&data)?;
    ensure!(before.values().any(|bytes| *bytes > EMPTY_VOLUME_BYTES), "no volume of dc-a contains data: {before:?}");

    cluster.spawn("dc-a")?;
    cluster.wait_ready().await?;
    ensure!(cluster.log("dc-a").contains("went back in time"), "dc-a does not say what has happened");
    for number in 0..WRITES_SINCE {
        let key = format!("since/{number}");
        a.put(BUCKET, &key, key.repeat(1000)).await.with_context(|| format!("write {key} under a new incarnation"))?;
        ensure!(a.get(BUCKET, &key).await? == Some(key.repeat(1000).into()), "{key} in dc-a");
    }
    // The log of dc-a has now grown past the old cursors of the other datacenters. They must miss nothing.
    replicate(&cluster, "dc-a", &ALL, &ALL).await?;
    for datacenter in ALL {
        let s3 = cluster.s3(datacenter);
        for number in 0..FORGOTTEN {
            let found = s3.get(BUCKET, &format!("forgotten/{number}")).await?;
            ensure!(found.is_some_and(|body| body.len() == 100_000 * (number + 1)), "{datacenter} has lost {number}");
        }
        ensure!(s3.get(BUCKET, "before/0").await?.is_none(), "a deleted object is back in {datacenter}");
        ensure!(s3.list(BUCKET, "since/").await?.len() == WRITES_SINCE, "{datacenter} has skipped new writes");
    }
    b.put(BUCKET, "from-b", "still crosses").await?;
    let crosses = async || a.get(BUCKET, "from-b").await.is_ok_and(|found| found.is_some());
    wait_until("a write of dc-b in dc-a", CONVERGE_DEADLINE, crosses).await?;

    // Another restart must be an ordinary one, which keeps everything that was written after the restore.
    cluster.stop("dc-a")?;
    cluster.spawn("dc-a")?;
    cluster.wait_ready().await?;
    a.put(BUCKET, "again", "x").await?;
    ensure!(a.get(BUCKET, "since/0").await?.is_some(), "a write made after the restore is gone");
    Ok(())
}

/// A volume is empty on the old disk of dc-a, and must not be dropped for that. Its mirror in dc-b contains the only
/// copy of a later write.
#[tokio::test(flavor = "multi_thread")]
async fn a_restored_datacenter_fetches_the_rest_of_a_volume_from_its_mirror() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let (a, b, body) = (cluster.s3("dc-a"), cluster.s3("dc-b"), "x".repeat(BLOB_SIZE_BYTES));
    let [data, data_b] = ["dc-a", "dc-b"].map(|node| cluster.node_directory(node).join("data"));
    let saved = cluster.directory().join("saved");
    a.create_bucket(BUCKET).await?;
    let is_open = async || volumes(&cluster, "dc-a").is_ok_and(|all| all.iter().any(|it| it["state"] == "open"));
    wait_until("an open volume", SETTLE, is_open).await?;
    cluster.stop("dc-a")?;
    copy(&data, &saved)?;
    cluster.spawn("dc-a")?;
    cluster.wait_ready().await?;
    a.put(BUCKET, "forgotten", body.clone()).await?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    let mirror = own_volumes(&data_b)?.into_iter().find(|(_, bytes)| *bytes > EMPTY_VOLUME_BYTES);
    let (mirror, _) = mirror.context("the mirror with the object")?;
    cluster.kill("dc-a")?;
    restore(&saved, &data)?;
    ensure!(own_volumes(&data)?.get(&mirror) == Some(&EMPTY_VOLUME_BYTES), "{mirror} is not empty on the old disk");
    cluster.spawn("dc-a")?;

    cluster.wait_ready().await?;
    let lengths = || Some((*own_volumes(&data).ok()?.get(&mirror)?, *own_volumes(&data_b).ok()?.get(&mirror)?));
    wait_until("dc-a having the volume again", FETCH_DEADLINE, async || {
        lengths().is_some_and(|(here, there)| here >= there)
    })
    .await?;
    ensure!(b.get(BUCKET, "forgotten").await? == Some(body.clone().into()), "dc-b has lost the only copy");
    cluster.stop("dc-b")?;
    ensure!(a.get(BUCKET, "forgotten").await? == Some(body.into()), "dc-a has not taken the write back");
    Ok(())
}

/// Returns a key of `bucket` that starts with `named` and belongs to `partition`.
fn key_in(bucket: BucketId, partition: u16, partitions: u16, named: &str) -> Result<String> {
    for number in 0..u16::MAX {
        let key = format!("{named}/{number}");
        if partition_of(bucket, &key.parse()?, partitions) == PartitionId(partition) {
            return Ok(key);
        }
    }
    bail!("no key in partition {partition}")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_refuses_writes_once_a_peer_reveals_that_its_disk_is_old() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) };
    let partitions = options.partitions;
    let mut cluster = Cluster::start(options).await?;
    let a = cluster.s3("dc-a");
    let data = cluster.node_directory("dc-a").join("data");
    let saved = cluster.directory().join("saved");
    // All bodies have the same length. The needles (blobs) written after the restore then get the same offsets in a
    // volume as the needles that the restore has removed.
    let body = |of: &str| of.repeat(BLOB_SIZE_BYTES);
    a.create_bucket(BUCKET).await?;
    let id = bucket_id(&cluster, "dc-a", BUCKET).await?;
    let forgotten = key_in(id, 0, partitions, "forgotten")?;
    let alone = [key_in(id, 0, partitions, "alone")?, key_in(id, 1, partitions, "alone")?];
    a.put(BUCKET, "before", body("b")).await?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    cluster.stop("dc-a")?;
    copy(&data, &saved)?;
    // A node counts its starts in a boot counter on its disk. The next line is the only start between the copy and the
    // restore. When the node later starts from the restored copy, the counter reaches the same value again. So the
    // counter does not reveal the rollback.
    cluster.spawn("dc-a")?;
    cluster.wait_ready().await?;
    a.put(BUCKET, &forgotten, body("f")).await?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    cluster.kill("dc-a")?;
    let listed = command_at(&cluster, "dc-b", &["replication", "conflicts"]).await?;
    let said = String::from_utf8_lossy(&listed.stderr);
    ensure!(listed.status.success() && said.contains("dc-a could not be reached"), "{said}");
    cluster.stop("dc-b")?;
    restore(&saved, &data)?;

    cluster.spawn("dc-a")?;
    for (key, of) in alone.iter().zip(["0", "1"]).rev() {
        let served = async || a.put(BUCKET, key, body(of)).await.is_ok();
        wait_until("dc-a serving alone", SETTLE, served).await?;
    }
    // This start raises the counter above the value that dc-b remembers.
    cluster.stop("dc-a")?;
    cluster.spawn("dc-a")?;
    wait_until("dc-a serving alone again", SETTLE, async || a.get(BUCKET, "before").await.is_ok()).await?;
    cluster.spawn("dc-b")?;
    let is_refused = async || {
        let response = a.call(Method::PUT, &format!("/{BUCKET}/late"), &[], "x").await;
        response.is_ok_and(|response| response.status == 503 && response.text().contains("went back in time"))
    };
    wait_until("dc-a refusing writes after the rollback", NOTICE_DEADLINE, is_refused).await?;
    ensure!(a.get(BUCKET, &alone[0]).await? == Some(body("0").into()), "reads must continue");

    cluster.stop("dc-a")?;
    cluster.spawn("dc-a")?;
    wait_until("dc-a refusing writes after a restart", NOTICE_DEADLINE, is_refused).await?;
    let b = cluster.s3("dc-b");
    let is_held = async || {
        let screen = ReplicationScreen::of(&cluster, "dc-b").await;
        screen.and_then(|screen| screen.lag("dc-a", "dc-b")).is_ok_and(|lag| lag.reason.contains("another history"))
    };
    wait_until("the status naming the cause", NOTICE_DEADLINE, is_held).await?;
    // Partition 1 lost nothing, but the needle of its new object has the offset of a needle that dc-a has lost.
    for (key, of) in alone.iter().zip(["0", "1"]) {
        ensure!(b.get(BUCKET, key).await?.is_none(), "two histories were mixed");
        ensure!(a.get(BUCKET, key).await? == Some(body(of).into()), "{key} can't be copied out of dc-a");
    }
    ensure!(b.get(BUCKET, &forgotten).await? == Some(body("f").into()), "dc-b has lost the only copy");
    Ok(())
}
