//! What is deleted, has expired or was never completed returns its space in every datacenter. Nothing else does.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use meridian_env::FileSystem;
use meridian_server::config::NodeConfig;
use serde_json::Value as Json;
use tokio::time::sleep;

use super::scene::{Scene, pass, put, request, rows};
use super::{Scenario, scenario, shape};
use crate::faults::stop_for;
use crate::history::Value;
use crate::requests::Request;
use crate::testbed::{BULK_CUT, DiskChange, Stop};

/// Half of it is more than a chunk.
const LARGE_BYTES: usize = 9 << 20;

pub fn all() -> Vec<Scenario> {
    let short_writes = shape(2, 1).partitions(2).with("timing", "write_ms_max", 5000);
    vec![
        scenario!(tombstones_while_a_datacenter_is_down, shape(3, 1)),
        scenario!(overwrite_whose_bytes_are_lost, shape(2, 1)),
        scenario!(completed_upload, shape(1, 1), CompletedPartsReclaimed),
        scenario!(bytes_of_failed_writes, short_writes.clone()),
        scenario!(bytes_of_failed_writes_after_a_rebuild, short_writes.clone()),
        scenario!(write_slower_than_its_limit, short_writes, HorizonIgnored),
        scenario!(only_a_crash_causes_a_search, shape(1, 3).groups(2).with("timing", "write_ms_max", 5000)),
        scenario!(expired_blobs, shape(2, 1)),
        scenario!(dropped_volumes_become_ranges, shape(2, 1)),
    ]
}

async fn tombstones_while_a_datacenter_is_down(scene: Scene<'_>) -> Result<()> {
    let expect_tombstones = async |places: &[&str], count: f64| {
        pass(40).await;
        for place in places {
            let found = scene.metric(place, "meridian_tombstones").await;
            ensure!(found == Some(count), "{place} has {found:?} tombstones, and not {count}");
        }
        Ok(())
    };
    scene.begin().await?;
    scene.put_all("dc-a", "key", 1..4).await?;
    scene.delete("dc-a", "key/1").await?;
    expect_tombstones(&["dc-a", "dc-b", "dc-c"], 0.0).await?;
    scene.kill("dc-c").await?;
    scene.delete("dc-a", "key/2").await?;
    expect_tombstones(&["dc-a", "dc-b"], 1.0).await?;
    ensure!(scene.metric("dc-a", "meridian_stable_age_seconds{time=\"settled\"}").await > Some(30.0));
    scene.start("dc-c");
    expect_tombstones(&["dc-a", "dc-b", "dc-c"], 0.0).await?;
    scene.expect("dc-a,dc-b,dc-c", "key/2", None).await?;
    scene.expect("dc-a,dc-b,dc-c", "key/3", Some(3)).await
}

/// The old bytes stay for as long as the new ones are in one datacenter only.
async fn overwrite_whose_bytes_are_lost(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put("dc-b", "key", 50_000).await?;
    scene.settle().await?;
    scene.impair("dc-a", "dc-b", BULK_CUT)?;
    scene.put("dc-a", "key", 50_001).await?;
    pass(60).await;
    scene.forget("dc-b", "dc-a").await?;
    scene.expect("dc-b", "key", Some(50_000)).await
}

/// The part that an upload has used stays, and the other one goes.
async fn completed_upload(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let begun = scene.call("dc-a", request("POST", "key?uploads").naming(Value(50_000)), 200).await?;
    let upload = format!("key?uploadId={}", begun.xml().text_of("UploadId"));
    let used = scene.put("dc-a", &format!("{upload}&partNumber=1"), 50_000).await?;
    scene.put("dc-a", &format!("{upload}&partNumber=2"), 50_001).await?;
    let part = format!("<Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part>", used.header("etag"));
    let document = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
    scene.call("dc-a", request("POST", &upload).body(document), 200).await?;
    scene.until(async || scene.volume_bytes("dc-a", "primary", "live_bytes").await, |bytes| *bytes < 60_000).await?;
    pass(10).await;
    let reclaimed = scene.metric("dc-a", "meridian_reclaimed_total").await;
    ensure!(reclaimed == Some(1.0), "{reclaimed:?} parts were reclaimed");
    scene.expect("dc-a", "key", Some(50_000)).await
}

/// Neither rest nor a clean restart reads the rows. After a crash of all nodes, one search serves them all.
async fn only_a_crash_causes_a_search(scene: Scene<'_>) -> Result<()> {
    let sum = async |name: &str| {
        let values = join_all(["dc-a-1", "dc-a-2", "dc-a-3"].map(|place| scene.metric(place, name))).await;
        values.into_iter().sum::<Option<f64>>()
    };
    scene.begin().await?;
    for stop in [None, Some(Stop::Clean), Some(Stop::Clean)] {
        for node in scene.at("dc-a") {
            scene.put_all(&node.machine.name, "key", 1..4).await?;
            if let Some(stop) = stop {
                stop_for(scene.0, &[node], stop, Duration::ZERO).await?;
                scene.settle().await?;
            }
        }
        pass(100).await;
        let searches = sum("meridian_unused_searches_total").await;
        ensure!(searches == Some(0.0), "{searches:?} searches after {stop:?}");
    }
    let mut unfinished = Vec::new();
    for node in scene.at("dc-a") {
        unfinished.push(put("never", LARGE_BYTES).send_half(scene.0, &node).await?);
    }
    pass(2).await;
    scene.restart("dc-a").await?;
    scene.until(async || sum("meridian_unused_bytes_total").await, |it| *it >= Some(f64::from(12 << 20))).await?;
    pass(100).await;
    // The first search may come before the horizon has passed the needles.
    let searches = sum("meridian_unused_searches_total").await;
    ensure!(matches!(searches, Some(1.0 | 2.0)), "{searches:?} searches for three nodes");
    scene.expect_all("dc-a", "key", 1..4).await
}

/// Kills dc-a while one write has stored its first chunk, and others are at various stages. Afterwards only the bytes
/// of objects may stay. A running node would delete the chunks of a failed write at once.
async fn crash_during_writes(scene: Scene<'_>, folder: &str) -> Result<()> {
    let _unfinished = put("never", LARGE_BYTES).send_half(scene.0, &scene.node("dc-a")).await?;
    pass(2).await;
    let write = async |number: usize| {
        // Values of these sizes are not compressed.
        let (key, size) = (format!("{folder}/{number}"), 100_000 + 4 * number);
        sleep(Duration::from_millis(512 - (1 << number))).await;
        scene.send("dc-a", put(&key, size)).await.call.is_done().then_some((key, size))
    };
    let (written, killed) = tokio::join!(join_all((0..10).map(write)), async {
        sleep(Duration::from_millis(512)).await;
        scene.restart("dc-a").await
    });
    killed?;
    let deleted = async || scene.metric("dc-a", "meridian_unused_bytes_total").await;
    scene.until(deleted, |bytes| *bytes >= Some(f64::from(4 << 20))).await?;
    let used = scene.list("dc-a", "").await?.values().map(|value| value.0 as u64).sum();
    for role in ["primary", "mirror"] {
        let live = async || scene.volume_bytes("dc-a", role, "live_bytes").await;
        scene.until(live, |bytes| (used..used + 50_000).contains(bytes)).await?;
    }
    for (key, size) in written.into_iter().flatten() {
        scene.expect("dc-a,dc-b", &key, Some(size)).await?;
    }
    Ok(())
}

async fn bytes_of_failed_writes(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let (blob, _) = assign(scene, "").await?;
    scene.call("dc-a", Request::rest("PUT", &blob).body("a blob"), 201).await?;
    scene.put("dc-a", "large", LARGE_BYTES).await?;
    crash_during_writes(scene, "first").await?;
    crash_during_writes(scene, "second").await?;
    for place in ["dc-a", "dc-b"] {
        ensure!(scene.call(place, Request::rest("GET", &blob), 200).await?.body == "a blob");
    }
    scene.expect("dc-a,dc-b", "large", Some(LARGE_BYTES)).await
}

async fn bytes_of_failed_writes_after_a_rebuild(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put("dc-a", "kept", 100_000).await?;
    scene.settle().await?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a");
    scene.settle().await?;
    crash_during_writes(scene, "new").await?;
    scene.expect("dc-a,dc-b", "kept", Some(100_000)).await
}

/// The first chunk of a write becomes so old that it may be deleted as unused. The write must then be refused.
async fn write_slower_than_its_limit(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let mut slow = put("key", LARGE_BYTES).send_half(scene.0, &scene.node("dc-a")).await?;
    for _ in 0..60 {
        pass(1).await;
        slow.send(70_000).await?;
    }
    ensure!(!slow.finish().await?, "the write was accepted");
    scene.expect("dc-a", "key", None).await
}

/// The path of a new blob, and the number of its volume.
async fn assign(scene: Scene<'_>, query: &str) -> Result<(String, u64)> {
    let assigned = scene.insist("dc-a", Request::rest("GET", format!("/dir/assign{query}"))).await?.json();
    let fid = assigned["fid"].as_str().context("a fid")?;
    Ok((format!("/{fid}"), fid.split(',').next().unwrap_or_default().parse()?))
}

/// Blobs with the same time to live share a volume, which is dropped as a whole.
async fn expired_blobs(scene: Scene<'_>) -> Result<()> {
    let write = async |path: &str, status| scene.call("dc-a", Request::rest("PUT", path).body("a blob"), status).await;
    let read = async |path: &str, status| {
        scene.call("dc-a", Request::rest("GET", path), status).await?;
        scene.call("dc-b", Request::rest("GET", path), status).await
    };
    pass(20).await;
    let ((stays, permanent), (expires, volume)) = (assign(scene, "").await?, assign(scene, "?ttl=8s").await?);
    write(&stays, 201).await?;
    write(&expires, 201).await?;
    write(&format!("{expires}?ttl=9s"), 400).await?;
    ensure!(volume != permanent && volume != assign(scene, "?ttl=9s").await?.1, "different times share a volume");
    let ttl_ms = |volumes: &Json| rows(volumes).find(|it| it["volume"] == volume).map(|it| it["ttl_ms"].clone());
    ensure!(ttl_ms(&scene.json("dc-a", "volume list").await) == Some(8000.into()));
    pass(5).await;
    read(&expires, 200).await?;
    pass(3).await;
    read(&expires, 404).await?;
    scene.shown("dc-a", "volume list", |volumes| volumes.is_array() && ttl_ms(volumes).is_none()).await?;
    for node in scene.nodes() {
        let directory = NodeConfig::load(&node.machine.home.join("node.toml"))?.data.join("volumes");
        let files = async || scene.simulator().disk(node.machine.number).list(&directory).expect("the directory");
        scene.until(files, |names| !names.iter().any(|name| name.starts_with(&format!("{volume}-")))).await?;
    }
    scene.call("dc-a", Request::rest("GET", &expires), 404).await?;
    write(&expires, 503).await?;
    ensure!(read(&stays, 200).await?.body == "a blob");
    Ok(())
}

/// The record of a dropped volume stays while a datacenter is away. A mirror that returns later is deleted all the
/// same.
async fn dropped_volumes_become_ranges(scene: Scene<'_>) -> Result<()> {
    let blob = |method, path: &str| Request::rest(method, path).body(if method == "PUT" { "a blob" } else { "" });
    let records = async || scene.metric("dc-a", "meridian_volume_records").await;
    pass(20).await;
    let ((stays, _), (expires, volume)) = (assign(scene, "").await?, assign(scene, "?ttl=30s").await?);
    let machine = &scene.node("dc-b").machine;
    let directory = NodeConfig::load(&machine.home.join("node.toml"))?.data.join("volumes");
    let has_mirror = async || {
        let names = scene.simulator().disk(machine.number).list(&directory).expect("the directory");
        names.iter().any(|name| name.starts_with(&format!("{volume}-")))
    };
    for path in [&stays, &expires] {
        scene.call("dc-a", blob("PUT", path), 201).await?;
    }
    scene.settle().await?;
    scene.change_disks("dc-b", DiskChange::Backup).await?;
    let is_dropped = |volumes: &Json| volumes.is_array() && !rows(volumes).any(|it| it["volume"] == volume);
    scene.shown("dc-a", "volume list", is_dropped).await?;
    let before = records().await;
    pass(100).await;
    ensure!(has_mirror().await && records().await == before, "the record is gone before its mirror");
    scene.start("dc-b");
    scene.until(records, |now| now.is_some() && *now < before).await?;
    ensure!(!has_mirror().await);
    scene.change_disks("dc-b", DiskChange::Restore).await?;
    ensure!(has_mirror().await);
    scene.restart("dc-a").await?;
    scene.start("dc-b");
    scene.until(has_mirror, |has| !has).await?;
    scene.settle().await?;
    for place in ["dc-a", "dc-b"] {
        scene.call(place, blob("GET", &expires), 404).await?;
        scene.call(place, blob("GET", &stays), 200).await?;
    }
    scene.call("dc-a", blob("PUT", &expires), 503).await.map(drop)
}
