//! Cloud drives. The bucket shows the bucket `far` of the simulated cloud store.

use std::ops::Range;

use anyhow::{Result, ensure};

use super::scene::{SIZES, Scene, pass, put, request};
use super::{Scenario, scenario, shape};
use crate::cloud::Mode;
use crate::history::Value;
use crate::requests::Request;

/// Room for four objects of `SIZES`.
const CACHE_BYTES: u64 = 80 << 10;

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(drive_through_an_outage, shape(1, 3).groups(2), UnconfirmedWriteEvicted, UnconfirmedDeleteForgotten),
        scenario!(drive_caches_in_a_cut, shape(2, 1), CacheChangeIsNewWrite),
        scenario!(drive_with_a_failing_remote, shape(1, 1)),
        scenario!(drive_with_wrong_bytes_in_a_cut, shape(2, 1)),
        scenario!(drive_with_writes_that_the_remote_refuses, shape(1, 1)),
        scenario!(drive_follows_its_remote, shape(2, 1)),
        scenario!(drive_of_a_forgotten_datacenter, shape(2, 1).code([0, 0, 0])),
    ]
}

/// The remote has the objects `old/SIZE`, of which four are cached.
async fn begin(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    scene.add_remote().await?;
    scene.run("dc-a", "bucket create bucket --remote cloud/far --cache-size 80KiB").await?;
    scene.put_all("dc-a", "old", SIZES).await?;
    written_back(scene, "dc-a").await?;
    scene.settle().await
}

async fn written_back(scene: Scene<'_>, place: &str) -> Result<()> {
    let is_done = |bucket: &serde_json::Value| {
        let usage = &bucket["drive"]["usage"];
        usage["unconfirmed_changes"] == 0 && usage["cached_bytes"].as_u64() <= Some(CACHE_BYTES)
    };
    scene.shown(place, "bucket show bucket", is_done).await.map(drop)
}

async fn evict_all(scene: Scene<'_>) -> Result<()> {
    scene.run("dc-a", "bucket set bucket --cache-size 0").await?;
    scene.shown("dc-a", "bucket show bucket", |bucket| bucket["drive"]["usage"]["cached_bytes"] == 0).await?;
    scene.run("dc-a", "bucket set bucket --cache-size 80KiB").await?;
    scene.settle().await
}

async fn drive_through_an_outage(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.cloud.set(Mode::Down);
    scene.put_all("dc-a", "new", SIZES).await?;
    scene.delete("dc-a", "old/20000").await?;
    for node in ["dc-a-1", "dc-a-2", "dc-a-3"] {
        scene.restart(node).await?;
        pass(15).await;
    }
    scene.call("dc-a", request("GET", "old/20000"), 404).await?;
    scene.expect_all("dc-a", "new", SIZES).await?;
    let refusal = scene.call("dc-a", Request::s3("DELETE", "/bucket"), 409).await?.text();
    ensure!(refusal.contains("InvalidBucketState"), "{refusal}");
    scene.cloud.set(Mode::Up);
    written_back(scene, "dc-a").await?;
    pass(30).await;
    scene.expect_all("dc-a", "new", SIZES).await?;
    scene.expect("dc-a", "old/20000", None).await?;
    scene.run("dc-a", "bucket delete bucket").await?;
    scene.insist("dc-a", Request::s3("PUT", "/bucket")).await?;
    scene.until(async || scene.volume_bytes("dc-a", "primary", "live_bytes").await, |bytes| *bytes == 0).await?;
    ensure!(scene.cloud.objects("far").len() == 2 * SIZES.len() - 1, "the remote has lost objects");
    Ok(())
}

/// One datacenter caches and evicts the objects that the other one has just replaced or deleted.
async fn drive_caches_in_a_cut(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.cloud.put("far", "unknown", Value(9).bytes());
    let cut = scene.cut_off(&scene.at("dc-b"))?;
    scene.put("dc-b", "old/20000", 1).await?;
    scene.delete("dc-b", "old/20001").await?;
    scene.delete("dc-b", "unknown").await?;
    pass(2).await;
    scene.call("dc-a", request("GET", "unknown"), 200).await?;
    for _ in 0..2 {
        scene.expect_all("dc-a", "old", SIZES).await?;
        scene.expect_all("dc-b", "old", SIZES.start + 2..SIZES.end).await?;
        written_back(scene, "dc-a").await?;
    }
    scene.heal_links(cut)?;
    scene.settle().await?;
    written_back(scene, "dc-b").await?;
    pass(30).await;
    for (key, size) in [("old/20000", Some(1)), ("old/20001", None), ("unknown", None), ("old/20002", Some(20_002))] {
        scene.expect("dc-a,dc-b", key, size).await?;
        ensure!(scene.cloud.objects("far").get(key).map(|bytes| bytes.len()) == size, "the remote differs in {key}");
    }
    let conflicts = scene.json("dc-a", "replication conflicts").await;
    ensure!(!conflicts.to_string().contains("old/"), "the cache has caused conflicts: {conflicts}");
    Ok(())
}

async fn drive_with_a_failing_remote(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    evict_all(scene).await?;
    scene.expect("dc-a", "old/20001", Some(20_001)).await?;
    scene.cloud.put("far", "unknown", Value(30_000).bytes());
    for mode in [Mode::Down, Mode::Slow, Mode::WrongBytes] {
        let mut failing = vec![request("GET", "old/20000").header("range", "bytes=5-9"), request("GET", "unknown")];
        if !matches!(mode, Mode::WrongBytes) {
            failing.extend([Request::s3("GET", "/bucket"), put("unknown", 1).header("if-none-match", "*")]);
        }
        scene.cloud.set(mode);
        for request in failing {
            let text = scene.call("dc-a", request, 503).await?.text();
            ensure!(text.contains("remote cloud"), "{text}");
        }
        scene.call("dc-a", request("GET", "old/20001"), 200).await?.value(scene.0, 0)?;
    }
    scene.cloud.set(Mode::Up);
    scene.call("dc-a", put("unknown", 1).header("if-none-match", "*"), 412).await?;
    scene.expect_all("dc-a", "old", SIZES).await
}

/// A datacenter finds writes at the remote whose rows, and so whose checksums of blocks, it does not have yet.
async fn drive_with_wrong_bytes_in_a_cut(scene: Scene<'_>) -> Result<()> {
    const OBJECTS: [(&str, usize, bool); 4] = [
        ("small", 9_000, false),
        ("small-part", 9_001, true),
        ("large", 3 << 20, false),
        ("large-part", 4 << 20, true),
    ];
    const RANGE: Range<usize> = 5..(1 << 20) - 5;
    begin(scene).await?;
    let cut = scene.cut_off(&scene.at("dc-b"))?;
    for (key, size, is_multipart) in OBJECTS {
        match is_multipart {
            true => put_as_part(scene, key, size).await?,
            false => drop(scene.put("dc-a", key, size).await?),
        }
        scene.until(async || scene.cloud.objects("far").contains_key(key), |is_there| *is_there).await?;
    }
    let range_of = |key| request("GET", key).header("range", format!("bytes={}-{}", RANGE.start, RANGE.end - 1));
    scene.cloud.set(Mode::WrongBytes);
    for (key, ..) in OBJECTS {
        for request in [range_of(key), request("GET", key)] {
            ensure!(!scene.send("dc-b", request).await.call.is_done(), "wrong bytes of {key} were served");
        }
    }
    scene.cloud.set(Mode::Up);
    for (key, size, _) in OBJECTS {
        scene.expect("dc-b", key, Some(size)).await?;
    }
    let refusal = scene.call("dc-b", range_of("large"), 503).await?.text();
    ensure!(refusal.contains("read the whole object"), "{refusal}");
    scene.heal_links(cut)?;
    written_back(scene, "dc-a").await?;
    scene.settle().await?;
    for (key, size, _) in OBJECTS {
        let expected = Value(size).bytes().slice(RANGE.start..RANGE.end.min(size));
        ensure!(scene.call("dc-b", range_of(key), 206).await?.body == expected, "a range of {key} is wrong");
    }
    Ok(())
}

/// The ETag of such an object is no MD5 of its bytes.
async fn put_as_part(scene: Scene<'_>, key: &str, size: usize) -> Result<()> {
    let begun = scene.call("dc-a", request("POST", &format!("{key}?uploads")).naming(Value(size)), 200).await?;
    let upload = format!("{key}?uploadId={}", begun.xml().text_of("UploadId"));
    let part = scene.put("dc-a", &format!("{upload}&partNumber=1"), size).await?;
    let part = format!("<Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part>", part.header("etag"));
    let document = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
    scene.call("dc-a", request("POST", &upload).body(document), 200).await.map(drop)
}

async fn drive_with_writes_that_the_remote_refuses(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.cloud.become_strict();
    let long = "x".repeat(300);
    scene.put("dc-a", &long, 1).await?;
    scene.call("dc-a", put("described", 2).header("x-amz-meta-refused", "yes"), 200).await?;
    pass(30).await;
    scene.shown("dc-a", "backup list", |it| it[0]["failed"] == 2 && it[0]["skipped"] == 0).await?;
    let waited = scene.command(Some(&scene.node("dc-a")), "backup wait bucket --timeout 5s").await;
    ensure!(waited.is_err(), "the wait has succeeded");
    ensure!(scene.cloud.objects("far").len() == SIZES.len(), "an object is stored without its metadata");
    scene.delete("dc-a", &long).await?;
    scene.delete("dc-a", "described").await?;
    scene.run("dc-a", "backup wait bucket --timeout 20s").await?;
    pass(60).await; // a failed key is checked once more
    written_back(scene, "dc-a").await
}

/// Another program changes the remote bucket.
async fn drive_follows_its_remote(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.delete("dc-b", "old/20000").await?;
    written_back(scene, "dc-b").await?;
    scene.expect_all("dc-a,dc-b", "old", 20_001..20_003).await?;
    scene.cloud.remove("far", "old/20002");
    let changed = ["old/20000", "old/20001"];
    changed.iter().for_each(|key| scene.cloud.put("far", key, Value(7).bytes()));
    pass(11).await;
    for place in ["dc-a", "dc-b"] {
        let listed = scene.list(place, "old/").await?;
        ensure!(listed.len() == SIZES.len() - 1 && changed.iter().all(|key| listed[*key] == Value(7)), "{listed:?}");
        for key in changed {
            ensure!(scene.call(place, request("GET", key), 200).await?.body == Value(7).bytes(), "{key} is stale");
        }
        scene.expect(place, "old/20002", None).await?;
    }
    let read = scene.call("dc-a", request("GET", "old/20001"), 200).await?;
    scene.cloud.put("far", "old/20001", Value(8).bytes());
    scene.call("dc-a", put("old/20001", 1).header("if-match", read.header("etag")), 412).await?;

    // In a cut, the marker of a delete stays. It must not delete the key a second time.
    let cut = scene.cut_off(&scene.at("dc-b"))?;
    scene.delete("dc-a", "old/20003").await?;
    scene.until(async || scene.cloud.objects("far").contains_key("old/20003"), |is_there| !is_there).await?;
    scene.cloud.put("far", "old/20003", Value(9).bytes());
    pass(20).await;
    scene.heal_links(cut)?;
    written_back(scene, "dc-a").await?;
    ensure!(scene.call("dc-a", request("GET", "old/20003"), 200).await?.body == Value(9).bytes(), "it is stale");
    Ok(())
}

/// The datacenter that writes back is lost, with the only copy of the cached bytes.
async fn drive_of_a_forgotten_datacenter(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.expect_all("dc-a", "old", 20_000..20_002).await?;
    scene.settle().await?;
    scene.kill("dc-a").await?;
    scene.put("dc-b", "later", 1).await?;
    scene.expect("dc-b", "old/20001", Some(20_001)).await?;
    scene.forget("dc-b", "dc-a").await?;
    written_back(scene, "dc-b").await?;
    ensure!(scene.cloud.objects("far").len() == SIZES.len() + 1, "the remote is missing objects");
    scene.expect_all("dc-b", "old", SIZES).await
}
