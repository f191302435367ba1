//! The space of overwritten and deleted data is returned to the file system in every datacenter, including a datacenter
//! that was cut off during the overwrites and deletes. No live data is lost. The background work that deletes the bytes
//! of such data is called reclaim.
//!
//! `MERIDIAN_SPACE_MIB` sets how many MiB are written. In this file, "the full size" means a value of 2048 or more.
//! With a second variable, `MERIDIAN_TEST_FULL=1`, the tests create and delete 500,000 keys and kill nodes 200 times.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, StatusCode};
use md5::{Digest, Md5};
use meridian_tests::{
    ALL, Cluster, ClusterOptions, LinkedCluster, OpenLoop, Random, ReplicationScreen, Rest, S3, Shape, describing_body,
    plain_get, set_number, sever, volumes, wait_until,
};
use serde_json::Value;
use tokio::task::JoinSet;

const BUCKET: &str = "space";
const FULL_BYTES: u64 = 2 << 30;
const SMALL_SIZE: usize = 1 << 10;
const LARGE_SIZE: usize = 8 << 20;
/// Concurrent writers of small objects. With this many, requests share syncs, so a million objects take only minutes.
const SMALL_WRITERS: usize = 192;
const LARGE_WRITERS: usize = 8;
const DELETES_IN_REQUEST: usize = 500;
/// How long to wait for space to be returned on a busy machine. Space is returned only after two steps: the deletes
/// must reach every datacenter, and reads in progress must end.
const RETURNED: Duration = Duration::from_secs(300);
/// Replaces `RETURNED` in the last wait at the full size, so that slow reclaim does not hide a lost object or a leak.
const RETURNED_AT_LAST: Duration = Duration::from_secs(1200);
/// How long to wait for the status to show that a link was cut.
const HEALED: Duration = Duration::from_secs(90);
/// At the full size, the space must be returned within this time. The time starts when every datacenter has received
/// the last delete. Two cores need 255 s, more than half of it to collect the history of a million keys. The margin
/// lets the last rows miss one compaction of the metadata, which may come only once a minute.
const RETURNED_AT_FULL_SIZE: Duration = Duration::from_secs(320);
/// Tolerance for comparing the durations of two listings on a busy machine. Each listing is repeated, and its shortest
/// duration is used. A listing that had to skip 20,000 tombstones would take ten times as long, so the test still
/// detects it.
const LIST_NOISE: Duration = Duration::from_millis(2);
/// Disk space that the metadata store may still occupy at the end, because a few deletes do not shrink its files. This
/// allowance does not apply at the full size.
const METADATA_BYTES: u64 = 96 << 20;
/// Disk space that each open volume or its mirror may still occupy at the end. Until a volume is sealed, it may keep
/// this much deleted data.
const OPEN_VOLUME_BYTES: u64 = 32 << 20;

fn is_full() -> bool {
    std::env::var_os("MERIDIAN_TEST_FULL").is_some()
}

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// The disk space that the files of a directory occupy. Ballast files, which only reserve space, are not counted.
fn occupied(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => occupied(&entry.path()),
        Ok(found) if !entry.file_name().to_string_lossy().contains("ballast") => found.blocks() * 512,
        _ => 0, // it was removed meanwhile
    };
    entries.map(size).sum()
}

fn data_size(cluster: &Cluster, datacenter: &str) -> u64 {
    occupied(&cluster.node_directory(datacenter).join("data"))
}

/// The value of a metric without labels.
async fn metric(cluster: &Cluster, datacenter: &str, name: &str) -> Result<f64> {
    let (_, text) = plain_get(&cluster.rest(datacenter), "/metrics").await?;
    let line = text.lines().find(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(' ')));
    let value = line.with_context(|| format!("{datacenter} shows no {name}"))?;
    Ok(value[name.len()..].trim().parse()?)
}

/// Bytes that the node of dc-a has returned to the file system since the node started.
fn freed_bytes(cluster: &Cluster) -> Result<u64> {
    let listed: Value = serde_json::from_slice(&cluster.cli_at("dc-a", &["repair", "status", "--json"])?.stdout)?;
    listed["freed_bytes"].as_u64().context("freed bytes")
}

/// The objects of one round: their keys and sizes. At the full size, half of the bytes are in small objects.
fn objects(total_bytes: u64) -> Vec<(String, usize)> {
    let large = total_bytes / 2 / LARGE_SIZE as u64;
    let small = total_bytes / 2 / SMALL_SIZE as u64;
    let small = if total_bytes < FULL_BYTES { small.min(4000) } else { small };
    let large = (0..large).map(|number| (format!("large/{number}"), LARGE_SIZE));
    large.chain((0..small).map(|number| (format!("small/{number}"), SMALL_SIZE))).collect()
}

async fn put_all(s3: &S3, objects: &[(String, usize)], round: u64) -> Result<()> {
    let put = async |(key, size): &(String, usize)| {
        s3.put(BUCKET, key, describing_body(key, round, *size)).await.with_context(|| key.clone()).map(drop)
    };
    for (is_large, writers) in [(true, LARGE_WRITERS), (false, SMALL_WRITERS)] {
        let objects = objects.iter().filter(|(_, size)| (*size == LARGE_SIZE) == is_large);
        stream::iter(objects).map(put).buffer_unordered(writers).try_collect::<()>().await?;
    }
    Ok(())
}

async fn delete_all(s3: &S3, objects: &[(String, usize)]) -> Result<()> {
    let delete = async |objects: &[(String, usize)]| {
        let keys: String = objects.iter().map(|(key, _)| format!("<Object><Key>{key}</Key></Object>")).collect();
        let document = format!("<Delete><Quiet>true</Quiet>{keys}</Delete>");
        let md5 = STANDARD.encode(Md5::digest(&document));
        let deleted = s3.call(Method::POST, "/space?delete", &[("content-md5", &md5)], document).await?.ok()?;
        ensure!(!deleted.text().contains("<Error>"), "{}", deleted.text());
        Ok(())
    };
    stream::iter(objects.chunks(DELETES_IN_REQUEST)).map(delete).buffer_unordered(2).try_collect().await
}

/// Reads all objects under a prefix. Returns their bodies by key.
async fn read_all(s3: &S3, prefix: &str) -> Result<BTreeMap<String, Bytes>> {
    let mut found = BTreeMap::new();
    for (key, _) in s3.list(BUCKET, prefix).await? {
        let body = s3.get(BUCKET, &key).await?.with_context(|| format!("{key} is listed and not there"))?;
        found.insert(key, body);
    }
    Ok(found)
}

/// Waits until the reclaim queue is empty in every datacenter.
async fn all_reclaimed(cluster: &Cluster) -> Result<()> {
    for datacenter in ALL {
        all_reclaimed_in(cluster, datacenter).await?;
    }
    Ok(())
}

async fn all_reclaimed_in(cluster: &Cluster, datacenter: &str) -> Result<()> {
    let done = async || {
        let waiting = metric(cluster, datacenter, "meridian_reclaim_waiting").await;
        waiting.is_ok_and(|waiting| waiting == 0.0)
    };
    wait_until(&format!("reclaim in {datacenter}"), RETURNED, done).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_space_of_deleted_objects_is_returned_in_every_datacenter() -> Result<()> {
    let options = ClusterOptions { partitions: 2, ..ClusterOptions::new(Shape::Nodes) };
    let mut linked = LinkedCluster::start(options).await?;
    let s3 = linked.cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    linked.cluster.wait_replicated("dc-b,dc-c", &[])?;
    let kept: Vec<(String, usize)> = (0..40).map(|number| (format!("kept/{number}"), 100_000)).collect();
    put_all(&s3, &kept, 7).await?;
    let blobs = Rest::new(&linked.cluster.rest("dc-a")).signed(linked.cluster.keys());
    let assigned = blobs.json("/dir/assign").await?;
    let blob = format!("/{}", assigned["fid"].as_str().context("a fid")?);
    let stored = blobs.call(Method::PUT, &blob, &[], "a blob").await?;
    ensure!(stored.status == StatusCode::CREATED, "{}", stored.text());

    let total_bytes = number("MERIDIAN_SPACE_MIB", 256) << 20;
    let written = objects(total_bytes);
    put_all(&s3, &written, 1).await?;
    linked.cluster.wait_replicated("dc-b,dc-c", &[])?;
    let live = read_all(&linked.cluster.s3("dc-b"), "kept/").await?;

    // While dc-c is cut off, overwrite all objects, delete half of them, and delete the blob.
    sever(linked.around("dc-c"));
    put_all(&s3, &written, 2).await?;
    delete_all(&s3, &written[..written.len() / 2]).await?;
    let deleted = blobs.call(Method::DELETE, &blob, &[], Bytes::new()).await?;
    ensure!(deleted.status == StatusCode::ACCEPTED, "{}", deleted.text());
    let there = Rest::new(&linked.cluster.rest("dc-c"));
    ensure!(there.get(&blob).await?.status == StatusCode::OK, "the cut-off dc-c lost its copy of the blob");
    let waits = async || {
        let screen = ReplicationScreen::of(&linked.cluster, "dc-a").await;
        screen.is_ok_and(|screen| {
            let rows = screen.value()["datacenters"].as_array().cloned().unwrap_or_default();
            let own = rows.iter().find(|row| row["name"] == "dc-a").cloned().unwrap_or_default();
            let reason = own["reclaim"]["reason"].as_str().unwrap_or_default().to_owned();
            own["reclaim"]["rows"].as_u64() > Some(0) && reason.contains("behind")
        })
    };
    wait_until("the reason why reclaim waits", HEALED, waits).await?;
    linked.heal();
    let gone = async || there.get(&blob).await.is_ok_and(|response| response.status == StatusCode::NOT_FOUND);
    wait_until("the deleted blob to be gone everywhere", RETURNED, gone).await?;

    let has_caught_up = async || linked.cluster.wait_replicated("dc-a,dc-b,dc-c", &[]).is_ok();
    wait_until("dc-c to catch up", RETURNED, has_caught_up).await?;
    let peaks: Vec<u64> = ALL.iter().map(|datacenter| data_size(&linked.cluster, datacenter)).collect();
    delete_all(&s3, &written[written.len() / 2..]).await?;
    // Restart dc-b, to check that the space is returned even after a restart.
    linked.cluster.kill("dc-b")?;
    linked.cluster.spawn("dc-b")?;
    linked.cluster.wait_ready().await?;
    linked.cluster.wait_replicated("dc-a,dc-b,dc-c", &[])?;
    let (stable_at, is_full_size) = (Instant::now(), total_bytes >= FULL_BYTES);
    if !is_full_size {
        // In a short run, the size check below could pass without any reclaim, because the space that it allows for
        // metadata and open volumes may exceed what was written. So wait for reclaim explicitly.
        all_reclaimed(&linked.cluster).await?;
    }
    for (datacenter, peak) in ALL.iter().zip(peaks) {
        let (mut last, mut most) = (0, 0);
        let is_small = async || {
            let listed = ALL.iter().flat_map(|datacenter| volumes(&linked.cluster, datacenter).unwrap_or_default());
            let open_volumes = listed.filter(|volume| volume["state"] != "sealed").count() as u64;
            most = peak / 20 + open_volumes * OPEN_VOLUME_BYTES + if is_full_size { 0 } else { METADATA_BYTES };
            last = data_size(&linked.cluster, datacenter);
            last <= most
        };
        let deadline = if is_full_size { RETURNED_AT_LAST } else { RETURNED };
        let waited = wait_until("the space to be returned", deadline, is_small).await;
        println!("{datacenter}: {last} bytes of {peak} are left after {:.0?}, {most} are allowed", stable_at.elapsed());
        waited.with_context(|| format!("{datacenter} occupies {last} bytes of {peak}"))?;
    }
    let took = stable_at.elapsed();
    ensure!(live.len() == kept.len(), "found {} live objects, expected {}", live.len(), kept.len());
    for datacenter in ALL {
        ensure!(
            read_all(&linked.cluster.s3(datacenter), "").await? == live,
            "{datacenter} has other objects than before"
        );
    }
    ensure!(!is_full_size || took < RETURNED_AT_FULL_SIZE, "it took {took:.0?}");
    Ok(())
}

/// The fastest listing time for each of two prefixes. The listings alternate, so that other load affects both equally.
async fn list_times(s3: &S3, prefixes: [&str; 2]) -> Result<[Duration; 2]> {
    let mut shortest = [Duration::MAX; 2];
    for _ in 0..31 {
        for (prefix, shortest) in prefixes.iter().zip(&mut shortest) {
            let began = Instant::now();
            s3.list(BUCKET, prefix).await?;
            *shortest = began.elapsed().min(*shortest);
        }
    }
    Ok(shortest)
}

/// Uses a bucket as a queue: each key is created, listed and deleted. The other datacenter is down, so every tombstone
/// must be kept.
#[tokio::test(flavor = "multi_thread")]
async fn listings_stay_fast_after_many_deletes_and_logs_are_trimmed() -> Result<()> {
    const WORKERS: u64 = 32;
    const LOG_BYTES: &str = "meridian_replication_log_bytes";
    let keys = if is_full() { 500_000 } else { 20_000 };
    let mut cluster =
        Cluster::start(ClusterOptions { datacenters: 2, partitions: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    // Reclaim must be at work when dc-b stops. Otherwise the tombstones would stay even with dc-b.
    s3.put(BUCKET, "first", "x").await?;
    s3.delete(BUCKET, "first").await?;
    cluster.wait_replicated("dc-b", &[])?;
    let has_run = async || metric(&cluster, "dc-a", "meridian_reclaimed_total").await.is_ok_and(|rows| rows > 0.0);
    wait_until("reclaim to run", RETURNED, has_run).await?;
    cluster.stop("dc-b")?;
    s3.put(BUCKET, "queue/zz-last", "x").await?;
    s3.put(BUCKET, "quiet/zz-last", "x").await?;
    let next = Arc::new(AtomicU64::new(0));
    let workers = (0..WORKERS).map(|_| {
        let (s3, next) = (s3.clone(), Arc::clone(&next));
        tokio::spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= keys {
                    return anyhow::Ok(());
                }
                let key = format!("queue/{number:09}");
                s3.put(BUCKET, &key, "message").await?;
                if number.is_multiple_of(16) {
                    let listed = s3.list(BUCKET, "queue/").await?;
                    ensure!(listed.iter().any(|(listed, _)| *listed == key), "{key} is not listed");
                }
                s3.delete(BUCKET, &key).await?;
            }
        })
    });
    join_all(workers).await.into_iter().collect::<Result<Result<Vec<()>>, _>>()??;
    let tombstones = metric(&cluster, "dc-a", "meridian_tombstones").await?;
    ensure!(tombstones >= keys as f64, "only {tombstones} tombstones for {keys} deletes");
    let [behind, quiet] = list_times(&s3, ["queue/", "quiet/"]).await?;
    println!("LIST takes {behind:?} for a prefix with {tombstones} deleted keys, and {quiet:?} for one with none");
    let noise = if is_full() { Duration::ZERO } else { LIST_NOISE };
    ensure!(behind <= quiet.mul_f64(1.5) + noise, "LIST takes {behind:?}, and {quiet:?} without deletes");

    let full = metric(&cluster, "dc-a", LOG_BYTES).await?;
    cluster.spawn("dc-b")?;
    cluster.wait_ready().await?;
    let trimmed = async || metric(&cluster, "dc-a", LOG_BYTES).await.is_ok_and(|left| left < full / 2.0);
    wait_until("the logs to be trimmed", RETURNED, trimmed).await?;
    s3.put(BUCKET, "after", "x").await?;
    cluster.wait_replicated("dc-b", &[])?;
    ensure!(cluster.s3("dc-b").list(BUCKET, "").await?.len() == 3, "dc-b does not list exactly three objects");
    Ok(())
}

/// For each key, the round in which it was last written and its size. `describing_body` recreates the content from
/// these values.
type Contents = BTreeMap<String, (u64, usize)>;

/// Writes, overwrites and deletes the keys of one worker until `stop` is set, and retries each request until it
/// succeeds. Returns the keys that exist at the end.
async fn churn(s3: S3, worker: u64, random: Random, stop: Arc<AtomicBool>) -> Result<Contents> {
    let mut live = Contents::new();
    for round in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("churn/{worker}/{}", random.below(30));
        let size = if random.below(5) == 0 { 200_000 } else { 500 + random.below(6_000) as usize };
        let deletes = random.below(3) == 0;
        let began = Instant::now();
        loop {
            let done = match deletes {
                true => s3.delete(BUCKET, &key).await,
                false => s3.put(BUCKET, &key, describing_body(&key, round, size)).await.map(drop),
            };
            match done {
                Ok(()) => break,
                Err(error) if began.elapsed() > RETURNED => return Err(error.context(key)),
                // The node was killed, so pause and retry.
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
        if deletes {
            live.remove(&key);
        } else {
            live.insert(key, (round, size));
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Ok(live)
}

/// Kills nodes at random moments while they reclaim bytes, punch holes, and compact and drop volumes.
#[tokio::test(flavor = "multi_thread")]
async fn live_objects_survive_kills_while_space_is_returned() -> Result<()> {
    let kills = if is_full() { 200 } else { 10 };
    let random = Random::of_test("kills during reclaim");
    let mut cluster = Cluster::create(ClusterOptions { partitions: 2, ..ClusterOptions::new(Shape::Nodes) })?;
    for node in cluster.nodes() {
        set_number(&cluster, &node, "limits", "volume_size_mib", 4)?;
    }
    cluster.run().await?;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    cluster.wait_replicated("dc-b,dc-c", &[])?;
    let (stop, mut workers) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
    for worker in 0..6 {
        let s3 = cluster.s3(ALL[worker as usize % ALL.len()]);
        workers.spawn(churn(s3, worker, random.split(), Arc::clone(&stop)));
    }
    // A node does not reclaim during the first seconds after its start. So in each round, one node (`last`) keeps
    // running and is killed only at the end. That node keeps reclaiming, and sends deletes to the other nodes, which
    // apply these deletes between restarts.
    let rounds = if is_full() { 4 } else { 1 };
    let reclaimed =
        async |cluster: &Cluster, node| metric(cluster, node, "meridian_reclaimed_total").await.unwrap_or(0.0);
    for last in ALL.into_iter().cycle().take(rounds) {
        for node in ALL {
            wait_until("reclaim to begin", RETURNED, async || reclaimed(&cluster, node).await > 0.0).await?;
        }
        let (before, others) = (reclaimed(&cluster, last).await, ALL.iter().filter(|node| **node != last));
        let others: Vec<&str> = others.copied().collect();
        for left in (0..kills / rounds).rev() {
            tokio::time::sleep(Duration::from_millis(200 + random.below(1_500))).await;
            if left == 0 {
                wait_until("reclaim to go on", RETURNED, async || reclaimed(&cluster, last).await > before).await?;
            }
            let killed = if left == 0 { last } else { others[random.below(others.len() as u64) as usize] };
            cluster.kill(killed)?;
            cluster.spawn(killed)?;
        }
    }
    cluster.wait_ready().await?;
    stop.store(true, Ordering::Relaxed);
    let mut live = Contents::new();
    while let Some(ended) = workers.join_next().await {
        live.extend(ended??);
    }
    cluster.wait_replicated("dc-a,dc-b,dc-c", &[])?;
    all_reclaimed(&cluster).await?;
    let live: BTreeMap<String, Bytes> =
        live.into_iter().map(|(key, (round, size))| (key.clone(), describing_body(&key, round, size))).collect();
    for datacenter in ALL {
        let found = read_all(&cluster.s3(datacenter), "").await?;
        let differing: Vec<&String> = live.keys().filter(|key| found.get(*key) != live.get(*key)).collect();
        ensure!(differing.is_empty() && found.len() == live.len(), "{datacenter}: {differing:?} of {}", found.len());
    }
    println!("{kills} kills, {} live objects", live.len());
    Ok(())
}

/// Measures the p99 latency of clients with and without the reclaim of many small objects, and compares the two.
/// Clients use a quarter of the node's capacity.
#[tokio::test(flavor = "multi_thread")]
async fn clients_are_not_slowed_down_while_space_is_returned() -> Result<()> {
    let (rounds, count) = (5, 60_000);
    let load_time = Duration::from_secs(15);
    const RECLAIMED: &str = "meridian_reclaimed_total";
    let mut cluster = Cluster::create(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) })?;
    // The default grace: reclaim must not begin before all objects of a round are deleted.
    set_number(&cluster, "dc-a", "timing", "read_grace_ms", 60_000)?;
    cluster.run().await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    let load = OpenLoop::prepare(s3.clone(), "ordinary").await?;
    let rate = load.capacity(load_time / 2).await? / 4.0;
    let garbage: Vec<(String, usize)> = (0..count).map(|number| (format!("garbage/{number}"), 6_000)).collect();
    let garbage_bytes: u64 = garbage.iter().map(|(_, size)| *size as u64).sum();
    let (mut without, mut with) = (Vec::new(), Vec::new());
    for round in 1..=rounds {
        put_all(&s3, &garbage, round).await?;
        let quiet = load.run(rate, load_time).await?;
        delete_all(&s3, &garbage).await?;
        // An idle node may return all the space before its metrics show that it has begun. So the load runs from now
        // on, and the stretch in which most bytes were returned counts.
        let done = async || anyhow::Ok((metric(&cluster, "dc-a", RECLAIMED).await?, freed_bytes(&cluster)?));
        let (mut stretches, mut freed_in_all, deadline) = (Vec::new(), 0, Instant::now() + RETURNED);
        while freed_in_all < garbage_bytes * 3 / 4 {
            ensure!(Instant::now() < deadline, "only {freed_in_all} of {garbage_bytes} bytes were returned");
            let (before, served, after) = (done().await?, load.run(rate, load_time).await?, done().await?);
            freed_in_all += after.1 - before.1;
            stretches.push((after.1 - before.1, after.0 - before.0, served));
        }
        let all = stretches.iter().map(|(_, _, served)| served).chain([&quiet]);
        let failures = all.flat_map(|served| &served.failures).collect::<Vec<_>>();
        ensure!(failures.is_empty(), "{failures:?}");
        let (freed, reclaimed, busy) = stretches.into_iter().max_by_key(|(freed, ..)| *freed).context("a stretch")?;
        let [alone, beside] = [&quiet, &busy].map(|served| served.percentile(0.99));
        println!(
            "{round}: p99 {alone:?}, and {beside:?} while {reclaimed} objects were reclaimed and {freed} bytes \
             returned; {rate:.0} requests/s"
        );
        without.push(alone);
        with.push(beside);
        all_reclaimed_in(&cluster, "dc-a").await?;
    }
    let median = |mut figures: Vec<Duration>| {
        figures.sort_unstable();
        figures[figures.len() / 2]
    };
    let (alone, beside) = (median(without), median(with));
    println!("median p99: {alone:?}, and {beside:?} while space is returned");
    // Slow cores need a factor of 1.4, and the rest is a margin for noise.
    ensure!(beside <= alone.mul_f64(1.6) + Duration::from_millis(5), "p99 {beside:?}, otherwise {alone:?}");
    Ok(())
}

/// Two datacenters write the same keys while they are disconnected from each other. Reclaim must keep the write that
/// lost the conflict, so that it can be restored.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_lost_a_conflict_is_kept_and_can_be_restored() -> Result<()> {
    let linked = LinkedCluster::start(ClusterOptions { partitions: 1, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let cluster = &linked.cluster;
    let (a, c) = (cluster.s3("dc-a"), cluster.s3("dc-c"));
    a.create_bucket(BUCKET).await?;
    cluster.wait_replicated("dc-b,dc-c", &[])?;
    sever(linked.around("dc-c"));
    let is_named = async || {
        let status = cluster.cli_at("dc-a", &["status"]);
        status.is_ok_and(|status| String::from_utf8_lossy(&status.stdout).contains("can't reach dc-c"))
    };
    wait_until("status to name the datacenter that is cut off", HEALED, is_named).await?;
    let lost = describing_body("report", 1, 300_000);
    let headers = [("x-amz-meta-author", "ann"), ("x-amz-server-side-encryption", "AES256")];
    c.put(BUCKET, "report", "a draft").await?;
    c.call(Method::PUT, "/space/report", &headers, lost.clone()).await?.ok()?;
    c.put(BUCKET, "deleted", "lost").await?;
    for key in ["report", "deleted"] {
        a.put(BUCKET, key, "won").await?;
    }
    linked.heal();
    cluster.wait_replicated("dc-a,dc-b,dc-c", &[])?;
    a.delete(BUCKET, "deleted").await?;
    // Three rows are reclaimed: the draft, and both writes of the deleted key. Reclaim processes rows in the order in
    // which they were superseded. The losing write of `report` is a fourth row. In that order, it comes before the last
    // of the three. So once three rows are reclaimed, reclaim has also decided whether to keep the losing write.
    let is_done = async || metric(cluster, "dc-c", "meridian_reclaimed_total").await.is_ok_and(|rows| rows >= 3.0);
    wait_until("reclaim in the datacenter that has the lost bytes", RETURNED, is_done).await?;
    all_reclaimed(cluster).await?;

    let listed = cluster.cli_at("dc-a", &["replication", "conflicts", "--json"])?;
    let listed: Vec<Value> = serde_json::from_slice(&listed.stdout)?;
    let kept: Vec<&Value> = listed.iter().filter(|conflict| conflict["restore_id"].is_string()).collect();
    ensure!(kept.len() == 1 && kept[0]["lost_size"] == lost.len(), "{listed:#?}");
    let id = kept[0]["restore_id"].as_str().unwrap_or_default();
    let refused = cluster.cli_at("dc-a", &["replication", "restore", "space/deleted", id])?;
    ensure!(String::from_utf8_lossy(&refused.stderr).contains("not kept"), "{refused:?}");
    let restored = cluster.cli_at("dc-a", &["replication", "restore", "space/report", id])?;
    ensure!(restored.status.success(), "{restored:?}");
    cluster.wait_replicated("dc-a,dc-b,dc-c", &[])?;
    for datacenter in ALL {
        let found = cluster.s3(datacenter).call(Method::GET, "/space/report", &[], Bytes::new()).await?.ok()?;
        ensure!(found.body == lost, "{datacenter} has other bytes");
        ensure!(headers.iter().all(|(name, value)| found.header(name) == Some(value)), "{datacenter}: lost headers");
    }
    Ok(())
}
