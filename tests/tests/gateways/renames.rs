//! Tests that a rename moves no bytes, and leaves each object with exactly one name (rule `one-owner-after-a-move`).
//! The old and the new name may be in the logs of different partitions. The datacenter that renames an object may be
//! lost after it has replicated only one of these logs. The rule must hold then too.

use std::num::NonZeroU64;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::Method;
use md5::{Digest, Md5};
use meridian_chaos::link_proxy::{Direction, Flow};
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
    await_reclaim_in(cluster, datacenter, BUCKET).await
}

/// Like `await_reclaim`, with another bucket for its own objects. The bucket must not have versioning.
async fn await_reclaim_in(cluster: &Cluster, datacenter: &str, bucket: &str) -> Result<()> {
    let s3 = cluster.s3(datacenter);
    // Each partition reclaims its rows in order. Add some deleted rows to every partition: once these rows are
    // reclaimed, all earlier rows have been reclaimed too.
    for number in 0..16 {
        s3.put(bucket, &format!("last/{number}"), "x").await?;
        s3.delete(bucket, &format!("last/{number}")).await?;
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
async fn renames_copy_no_bytes_and_reclaiming_the_old_names_keeps_the_data() -> Result<()> {
    let linked = start().await?;
    let cluster = &linked.cluster;
    let [a, b] = ["dc-a", "dc-b"].map(|datacenter| cluster.s3(datacenter));
    let all = (OBJECTS * SIZE) as u64;
    rename_all(&a).await?;
    // During the cut, dc-b deletes one old name and overwrites another.
    b.delete(BUCKET, "old/0").await?;
    b.put(BUCKET, "old/1", "written in dc-b").await?;
    linked.heal();
    cluster.wait_replicated("dc-a,dc-b", &[])?;
    await_reclaim(cluster, "dc-a").await?;
    let written = bytes_in(cluster, "dc-a", "length")?;
    ensure!(written > all && written < all + all / 10, "{written} bytes were written for objects of {all} bytes");
    for s3 in [&a, &b] {
        ensure!(s3.list(BUCKET, "old/").await?.len() == 1, "only the write of dc-b may keep an old name");
        for number in 0..OBJECTS {
            let found = s3.get(BUCKET, &names(number)[1]).await?;
            ensure!(found == Some(body(number)), "object {number} is damaged at {}", s3.endpoint());
        }
    }
    for number in 0..OBJECTS {
        b.delete(BUCKET, &names(number)[1]).await?;
    }
    let is_free = async || bytes_in(cluster, "dc-a", "live_bytes").is_ok_and(|live| live < all / 10);
    wait_until("the bytes to be deleted with their new names", DEADLINE, is_free).await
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

#[tokio::test(flavor = "multi_thread")]
async fn the_old_names_return_if_the_copies_of_renamed_objects_are_lost() -> Result<()> {
    let mut linked =
        LinkedCluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let [a, b] = ["dc-a", "dc-b"].map(|datacenter| linked.cluster.s3(datacenter));
    b.create_bucket(BUCKET).await?;
    for number in 0..OBJECTS {
        b.put(BUCKET, &names(number)[0], body(number)).await?;
    }
    b.put(BUCKET, "first", "x").await?;
    linked.cluster.wait_replicated("dc-a,dc-b", &[])?;
    let is_renamed = async || {
        let renamed =
            a.call(Method::PUT, "/renamed/second?renameObject", &[("x-amz-rename-source", "first")], "").await;
        renamed.is_ok_and(|reply| reply.status.is_success())
    };
    wait_until("the datacenters to learn each other's release", DEADLINE, is_renamed).await?;
    // dc-a did not write the objects, so it copies them. Only the rows of the copies reach dc-b.
    linked.bulk_links_to("dc-a").for_each(|link| link.set_flow(Direction::Backward, Flow::Held));
    rename_all(&a).await?;
    let has_rows = async || b.list(BUCKET, "old/").await.is_ok_and(|keys| keys.is_empty());
    wait_until("the renames in dc-b", DEADLINE, has_rows).await?;
    linked.cluster.kill("dc-a")?;
    forget(&linked.cluster, "dc-b", &["dc-a"]).await?;
    for (number, names) in shown(&b).await?.into_iter().enumerate() {
        ensure!(names.len() == 1, "object {number} has the names {names:?}");
        ensure!(b.get(BUCKET, &names[0]).await? == Some(body(number)), "{} is damaged", names[0]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_that_is_locked_during_its_rename_keeps_its_bytes() -> Result<()> {
    let linked = start().await?;
    let cluster = &linked.cluster;
    let [a, b] = ["dc-a", "dc-b"].map(|datacenter| cluster.s3(datacenter));
    let configure = async |path: &str, body: &'static str| {
        let md5 = BASE64.encode(Md5::digest(body));
        b.call(Method::PUT, path, &[("content-md5", md5.as_str())], body).await?.ok().map(drop)
    };
    let hold = "<LegalHold><Status>ON</Status></LegalHold>";
    // A first lock waits until dc-b has learned the feature level of dc-a, which it can't learn during a cut.
    linked.heal();
    b.call(Method::PUT, "/vault", &[("x-amz-bucket-object-lock-enabled", "true")], "").await?.ok()?;
    b.put("vault", "first", "x").await?;
    configure("/vault/first?legal-hold", hold).await?;

    sever(linked.all_links());
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let lock = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>";
    configure("/renamed?versioning", versioning).await?;
    configure("/renamed?object-lock", lock).await?;
    configure("/renamed/old/0?legal-hold", hold).await?;
    rename_all(&a).await?;
    a.delete(BUCKET, "new/0").await?;
    linked.heal();
    cluster.wait_replicated("dc-a,dc-b", &[])?;
    a.create_bucket("plain").await?;
    await_reclaim_in(cluster, "dc-a", "plain").await?;
    for s3 in [&a, &b] {
        ensure!(s3.call(Method::GET, "/renamed/old/0", &[], "").await?.ok()?.body == body(0));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_name_returns_if_the_copy_is_lost_with_a_node() -> Result<()> {
    let options = ClusterOptions { nodes: 3, partitions: 2, code: Some("100"), ..ClusterOptions::new(Shape::Nodes) };
    let mut linked = LinkedCluster::start(ClusterOptions { datacenters: 2, ..options }).await?;
    let (a, b) = (linked.cluster.s3("dc-a-1"), linked.cluster.s3("dc-b-1"));
    b.create_bucket(BUCKET).await?;
    for number in 0..OBJECTS {
        b.put(BUCKET, &names(number)[0], body(number)).await?;
    }
    linked.cluster.wait_replicated("dc-a", &["--from", "dc-b"])?;
    // dc-a copies the objects, because dc-b wrote them. The copies are never mirrored.
    sever(linked.bulk_links_to("dc-a"));
    for (number, [old, new]) in (0..OBJECTS).map(names).enumerate() {
        let path = format!("{}?renameObject", object_path(BUCKET, &new));
        let s3 = linked.cluster.s3(&format!("dc-a-{}", number % 3 + 1));
        s3.call(Method::PUT, &path, &[("x-amz-rename-source", &old)], "").await?.ok()?;
    }
    let written = |node: &str| -> Result<u64> {
        let volumes = volumes(&linked.cluster, "dc-a-1")?;
        let copies = volumes.iter().filter_map(|volume| volume["copies"].as_array()).flatten();
        Ok(copies.filter(|copy| copy["node"] == node).filter_map(|copy| copy["length"].as_u64()).sum())
    };
    let lost = if written("dc-a-2")? > written("dc-a-3")? { "dc-a-2" } else { "dc-a-3" };
    linked.cluster.kill(lost)?;
    linked.heal();
    let remove = ["node", "remove", "--lost", lost];
    let is_removed = async || linked.cluster.cli(&remove).is_ok_and(|output| output.status.success());
    wait_until("the loss being accepted", DEADLINE, is_removed).await?;
    for s3 in [&a, &b] {
        let has_old = async || s3.list(BUCKET, "old/").await.is_ok_and(|old| !old.is_empty());
        wait_until("an old name", DEADLINE, has_old).await?;
    }
    await_reclaim(&linked.cluster, "dc-b-1").await?;
    for number in 0..OBJECTS {
        let [old, new] = names(number);
        let bytes = match b.get(BUCKET, &old).await? {
            None => b.get(BUCKET, &new).await?,
            restored => restored,
        };
        ensure!(bytes == Some(body(number)), "{old} is lost");
    }
    Ok(())
}
