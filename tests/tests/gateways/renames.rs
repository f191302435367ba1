//! Tests that a rename moves no bytes, and leaves each object with exactly one name (rule `one-owner-after-a-move`).
//! The old and the new name may be in the logs of different partitions. The datacenter that renames an object may be
//! lost after it has replicated only one of these logs. The rule must hold then too.

use std::num::NonZeroU64;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::Method;
use meridian_chaos::link_proxy::Direction;
use meridian_tests::{
    Cluster, ClusterOptions, LinkedCluster, Random, S3, Shape, describing_body, forget, object_path, plain_get, sever,
    volumes, wait_until,
};

const BUCKET: &str = "renamed";
/// Enough objects that some renames go from the first partition to the second, and some the other way.
const OBJECTS: usize = 48;
const SIZE: usize = 50_000;
/// Number of 2 KB log entries that are written only to delay replication. The log of the first partition then takes
/// several batches to replicate. The log of the second partition is not replicated during that time.
const BACKLOG: usize = 8_000;
const BYTES_PER_S_MAX: NonZeroU64 = NonZeroU64::new(250_000).expect("it is not 0");
/// How long reclaim (the removal of the bytes of deleted objects) may take on a busy machine. Reclaim first waits until
/// every datacenter has the deletes, and until running reads have ended.
const DEADLINE: Duration = Duration::from_secs(300);

fn names(number: usize) -> [String; 2] {
    ["old", "new"].map(|prefix| format!("{prefix}/{number}"))
}

fn body(number: usize) -> Bytes {
    describing_body("object", number as u64, SIZE)
}

/// Starts two datacenters, stores all objects under their old names in both datacenters, and then cuts the links
/// between the datacenters.
async fn start() -> Result<LinkedCluster> {
    let linked = LinkedCluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let s3 = linked.cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    for number in 0..OBJECTS {
        s3.put(BUCKET, &names(number)[0], body(number)).await?;
    }
    linked.cluster.wait_replicated("dc-b", &[])?;
    // Renames need both datacenters to be known to support them. Wait until a trial rename succeeds and writes no
    // bytes.
    let is_offered = async || {
        let written = async {
            s3.put(BUCKET, "first", "x").await?;
            let before = bytes_in(&linked.cluster, "dc-a", "length")?;
            s3.call(Method::PUT, "/renamed/second?renameObject", &[("x-amz-rename-source", "first")], "")
                .await?
                .ok()?;
            anyhow::Ok(bytes_in(&linked.cluster, "dc-a", "length")? - before)
        };
        written.await.is_ok_and(|bytes| bytes == 0)
    };
    wait_until("renames without a copy", DEADLINE, is_offered).await?;
    linked.cluster.wait_replicated("dc-b", &[])?;
    sever(linked.all_links());
    Ok(linked)
}

async fn rename_all(s3: &S3) -> Result<()> {
    for [old, new] in (0..OBJECTS).map(names) {
        let path = format!("{}?renameObject", object_path(BUCKET, &new));
        s3.call(Method::PUT, &path, &[("x-amz-rename-source", &old)], "").await?.ok()?;
    }
    Ok(())
}

/// For each object, the names under which it is listed.
async fn shown(s3: &S3) -> Result<Vec<Vec<String>>> {
    let listed = [s3.list(BUCKET, "old/").await?, s3.list(BUCKET, "new/").await?].concat();
    let is_listed = |name: &String| listed.iter().any(|(key, _)| key == name);
    Ok((0..OBJECTS).map(|number| names(number).into_iter().filter(is_listed).collect()).collect())
}

/// Renames all objects in dc-a. Kills dc-a when dc-b has received the log of only one of the two partitions. Returns
/// the objects that have both names in dc-b.
async fn lose_half_of_each_rename(linked: &mut LinkedCluster) -> Result<Vec<usize>> {
    let [a, b] = ["dc-a", "dc-b"].map(|datacenter| linked.cluster.s3(datacenter));
    rename_all(&a).await?;
    let random = Random::of_test("renames");
    let filler = async |number: usize| {
        let text: String = (0..1900).map(|_| char::from(b'a' + random.below(26) as u8)).collect();
        let path = object_path(BUCKET, &format!("filler/{}", number % 64));
        a.call(Method::PUT, &path, &[("x-amz-meta-filler", &text)], "").await?.ok().map(drop)
    };
    stream::iter(0..BACKLOG).map(filler).buffer_unordered(32).try_collect::<()>().await?;
    for link in linked.all_links() {
        Direction::BOTH.into_iter().for_each(|direction| link.set_rate(direction, Some(BYTES_PER_S_MAX)));
    }
    linked.heal();
    let has_half = async || shown(&b).await.is_ok_and(|shown| shown.iter().any(|names| names.len() == 2));
    wait_until("an object with two names", DEADLINE, has_half).await?;
    sever(linked.all_links());
    linked.cluster.kill("dc-a")?;
    for link in linked.all_links() {
        Direction::BOTH.into_iter().for_each(|direction| link.set_rate(direction, None));
    }
    let shown = shown(&b).await?;
    let doubled: Vec<usize> = (0..OBJECTS).filter(|number| shown[*number].len() == 2).collect();
    ensure!(!doubled.is_empty() && shown.iter().any(Vec::is_empty), "both logs have arrived: {shown:?}");
    Ok(doubled)
}

/// Waits until a datacenter has reclaimed everything that was deleted before this call.
async fn await_reclaim(cluster: &Cluster, datacenter: &str) -> Result<()> {
    let s3 = cluster.s3(datacenter);
    // Each partition reclaims its rows in order. Add some deleted rows to every partition: once these rows are
    // reclaimed, all earlier rows have been reclaimed too.
    for number in 0..16 {
        s3.put(BUCKET, &format!("last/{number}"), "x").await?;
        s3.delete(BUCKET, &format!("last/{number}")).await?;
    }
    for is_waiting in [true, false] {
        let is_reached = async || {
            let metrics = plain_get(&cluster.rest(datacenter), "/metrics").await.unwrap_or_default().1;
            let waiting = metrics.lines().find_map(|line| line.strip_prefix("meridian_reclaim_waiting "));
            waiting.is_some_and(|waiting| (waiting != "0") == is_waiting)
        };
        wait_until("reclaim", DEADLINE, is_reached).await?;
    }
    Ok(())
}

/// Adds up a byte count, such as `length` or `live_bytes`, over all volume copies that `datacenter` stores.
fn bytes_in(cluster: &Cluster, datacenter: &str, field: &str) -> Result<u64> {
    let volumes = volumes(cluster, datacenter)?;
    let copies = volumes.iter().filter_map(|volume| volume["copies"].as_array()).flatten();
    Ok(copies.filter(|copy| copy["datacenter"] == datacenter).filter_map(|copy| copy[field].as_u64()).sum())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_object_has_one_name_after_its_datacenter_is_forgotten() -> Result<()> {
    let mut linked = start().await?;
    lose_half_of_each_rename(&mut linked).await?;
    let (cluster, b) = (&linked.cluster, linked.cluster.s3("dc-b"));
    forget(cluster, "dc-b", &["dc-a"]).await?;
    await_reclaim(cluster, "dc-b").await?;
    for (number, names) in shown(&b).await?.into_iter().enumerate() {
        ensure!(names.len() == 1, "object {number} has the names {names:?}");
        ensure!(b.get(BUCKET, &names[0]).await? == Some(body(number)), "{} is damaged", names[0]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_datacenter_that_lost_its_disks_completes_its_renames_before_it_deletes_bytes() -> Result<()> {
    let mut linked = start().await?;
    let doubled = lose_half_of_each_rename(&mut linked).await?;
    let [a, b] = ["dc-a", "dc-b"].map(|datacenter| linked.cluster.s3(datacenter));
    // Delete an old name, which shares its bytes with the new name. The rebuilt dc-a must know of the rename, or it
    // would reclaim bytes that the new name needs.
    b.delete(BUCKET, &names(*doubled.first().context("no object has two names")?)[0]).await?;
    std::fs::remove_dir_all(linked.cluster.node_directory("dc-a").join("data"))?;
    linked.heal();
    linked.cluster.spawn("dc-a")?;
    linked.cluster.wait_ready().await?;
    await_reclaim(&linked.cluster, "dc-a").await?;
    for s3 in [&a, &b] {
        let shown = shown(s3).await?;
        for number in doubled.iter().copied() {
            let [_, new] = names(number);
            ensure!(shown[number] == [new.as_str()], "{:?} at {}", shown[number], s3.endpoint());
            ensure!(s3.get(BUCKET, &new).await? == Some(body(number)), "{new} is damaged at {}", s3.endpoint());
        }
    }
    Ok(())
}
