//! Protection that repairs itself, and the health checks that show where it is missing.

pub mod health;
pub mod recovery;
pub mod survival;

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_env::{FileSystem, Random};
use meridian_simulator::Link;

use super::layouts::{coded, convert, expect_stored};
use super::scene::{SIZES, Scene, mentions, pass, put, request, row, rows};
use super::{Scenario, scenario, shape};
use crate::data_disks::DataDisks;
use crate::history::Value;
use crate::protection::{checks_at, convert_beside_full_disks, lose_two_nodes, restart_calmly};
use crate::requests::Request;
use crate::testbed::Stop;

pub fn all() -> Vec<Scenario> {
    let soon = |nodes| shape(1, nodes).groups(4).with("timing", "repair_after_ms", 20_000);
    vec![
        scenario!(second_node_lost_after_the_repair_of_the_first, soon(5), MetadataStaysAsItIs),
        scenario!(two_of_seven_coded_nodes_lost_at_once, coded(1, 7).groups(4).code([0, 0, 2]), MetadataStaysAsItIs),
        scenario!(conversion_beside_full_disks, coded(1, 1), SegmentsShareDisk),
        scenario!(nodes_restarted_one_by_one, coded(2, 3)),
        scenario!(data_disk_goes_back_in_time, shape(2, 1)),
        scenario!(third_datacenter_outlives_the_first_two, shape(2, 3).auto(), JoinerStaysEmpty),
        scenario!(new_datacenter_replaces_a_forgotten_one, shape(3, 1)),
        scenario!(new_writes_overtake_filling_mirrors, shape(2, 1).auto().with("limits", "volume_size_mib", 8)),
        scenario!(copies_are_raised_and_coded_across, coded(2, 3).auto()),
        scenario!(parity_returns_beside_lost_objects, coded(1, 7).code([0, 0, 0])),
        scenario!(check_is_shown_everywhere_muted_and_logged, shape(2, 3)),
    ]
}

async fn write_objects(scene: Scene<'_>) -> Result<Vec<(String, Value)>> {
    scene.begin().await?;
    let (mut random, mut objects) = (Random::new(1), Vec::new());
    for number in 0..16 {
        let (path, value) = (format!("/bucket/{number}"), scene.new_value(&mut random));
        scene.insist("dc-a", Request::put(&path, value)).await?;
        objects.push((path, value));
    }
    scene.put_all("dc-a", "key", SIZES).await.map(|()| objects)
}

async fn second_node_lost_after_the_repair_of_the_first(scene: Scene<'_>) -> Result<()> {
    let objects = write_objects(scene).await?;
    lose_two_nodes(&scene, &scene.at("dc-a-1,dc-a-2"), || objects.clone()).await
}

async fn two_of_seven_coded_nodes_lost_at_once(scene: Scene<'_>) -> Result<()> {
    let objects = write_objects(scene).await?;
    convert(scene, "4+2").await?;
    lose_two_nodes(&scene, &scene.at("dc-a-1,dc-a-2"), || objects.clone()).await
}

/// The volume keeps its file until each segment can have a disk.
async fn conversion_beside_full_disks(scene: Scene<'_>) -> Result<()> {
    write_objects(scene).await?;
    let node = scene.node("dc-a");
    for _ in 0..4 {
        DataDisks(&scene, &node).add().await?;
    }
    let convert_later = async {
        pass(8).await;
        scene.run("dc-a", "class set STANDARD --layout 4+2").await?;
        scene.shown("dc-a", "status", |status| mentions(status, "conversion-held")).await
    };
    tokio::try_join!(convert_beside_full_disks(&scene, &node, Duration::from_secs(10)), convert_later)?;
    expect_stored(scene, "dc-a", (6, 0)).await
}

async fn nodes_restarted_one_by_one(scene: Scene<'_>) -> Result<()> {
    write_objects(scene).await?;
    convert(scene, "2+1,scope=each").await?;
    pass(60).await;
    tokio::select! {
        biased;
        outcome = restart_calmly(&scene) => outcome,
        outcome = async {
            for size in 1.. {
                let node = if size % 2 == 0 { "dc-a-1" } else { "dc-b-2" };
                let _ = scene.send(node, put("load", size)).await;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            Ok(())
        } => outcome,
    }
}

/// The node appends nothing to the short file, and fetches its rest from the mirror.
async fn data_disk_goes_back_in_time(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let node = scene.node("dc-a");
    let directory = Path::new(&DataDisks(&scene, &node).replace_all().await?).join("volumes");
    scene.put_all("dc-a", "first", SIZES).await?;
    let disk = || scene.simulator().disk(node.machine.number);
    let earlier = disk().duplicate();
    scene.put_all("dc-a", "second", SIZES).await?;
    scene.settle().await?;
    scene.hold(&scene.at("dc-a"), Stop::Clean).await?;
    for path in earlier.list(&directory)?.into_iter().map(|name| directory.join(name)) {
        disk().corrupt(&path, |bytes| *bytes = earlier.content(&path).unwrap_or_default());
    }
    scene.start("dc-a");
    scene.run("dc-a", "ready").await?;
    scene.put_all("dc-a", "third", SIZES).await?;
    scene.settle().await?;
    for (off, on) in [("dc-a", "dc-b"), ("dc-b", "dc-a")] {
        scene.kill(off).await?;
        for folder in ["first", "second", "third"] {
            scene.expect_all(on, folder, SIZES).await?;
        }
        scene.start(off);
        scene.settle().await?;
    }
    Ok(())
}

async fn check_is_shown_everywhere_muted_and_logged(scene: Scene<'_>) -> Result<()> {
    write_objects(scene).await?;
    scene.settle().await?;
    scene.kill("dc-a-3").await?;
    let (elsewhere, down) = (scene.node("dc-b-1"), [("node-down".to_owned(), "dc-a-3".to_owned())]);
    scene.until(async || checks_at(&scene, &elsewhere).await, |shown| *shown == down).await?;
    ensure!(scene.command(Some(&elsewhere), "status").await.is_err(), "the exit code hides the check");
    let metric = async || scene.metric("dc-a-2", "meridian_health_check{id=\"node-down\",severity=\"warning\"}").await;
    scene.until(metric, |value| *value == Some(1.0)).await?;
    ensure!(scene.command(Some(&elsewhere), "health mute new-tier --for 1h").await.is_err(), "new-tier is muted");
    scene.run("dc-a-1", "health mute node-down --for 60s").await?;
    scene.run("dc-b-1", "status").await?;
    scene.until(metric, |value| *value == Some(0.0)).await?;
    scene.until(async || scene.command(Some(&elsewhere), "status").await.is_ok(), |is_well| !is_well).await?;
    scene.start("dc-a-3");
    scene.settle().await?;
    let has_all = |events: &serde_json::Value| {
        let changes = rows(events).filter(|it| it["id"] == "node-down").filter_map(|it| it["change"].as_str());
        changes.eq(["raised", "muted", "cleared"])
    };
    scene.shown("dc-a-3", "health events", has_all).await.map(drop)
}

pub(super) async fn add_datacenter(scene: Scene<'_>, options: &str) -> Result<String> {
    let printed = scene.run("dc-b", &format!("dc add {options} --json")).await?;
    scene.adopt_new_nodes().map(|()| printed)
}

async fn third_datacenter_outlives_the_first_two(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "a", SIZES).await?;
    scene.put_all("dc-b-2", "b", SIZES).await?;
    let blobs = scene.put_blobs("dc-a", 2).await?;
    scene.insist("dc-a", Request::rest("DELETE", &blobs[0])).await?;
    add_datacenter(scene, "dc-c --nodes 3").await?;
    scene.settle().await?;
    scene.put_all("dc-a", "new", SIZES).await?;
    scene.settle().await?;
    scene.kill("dc-a,dc-b").await?;
    for folder in ["a", "b", "new"] {
        scene.expect_all("dc-c", folder, SIZES).await?;
    }
    scene.call("dc-c", Request::rest("GET", &blobs[1]), 200).await?;
    ensure!(scene.send("dc-c", Request::rest("GET", &blobs[0])).await.status != 200, "a deleted blob is back");
    scene.start("dc-a,dc-b");
    Ok(())
}

async fn new_datacenter_replaces_a_forgotten_one(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "inherited", SIZES).await?;
    scene.settle().await?;
    scene.forget("dc-b", "dc-a").await?;
    scene.put_all("dc-b", "meanwhile", SIZES).await?;
    add_datacenter(scene, "dc-d").await?;
    scene.settle().await?;
    scene.kill("dc-b,dc-c").await?;
    scene.expect_all("dc-d", "inherited", SIZES).await?;
    scene.expect_all("dc-d", "meanwhile", SIZES).await?;
    scene.start("dc-b,dc-c");
    Ok(())
}

/// Over a link of 500 kB/s, the older data takes a minute.
async fn new_writes_overtake_filling_mirrors(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "old", 1_000_000..1_000_040).await?;
    scene.settle().await?;
    pass(5).await;
    let printed = add_datacenter(scene, "dc-c").await?;
    ensure!(
        serde_json::from_str::<serde_json::Value>(&printed)?["bytes_to_copy"].as_u64() > Some(30_000_000),
        "{printed}"
    );
    scene.impair("dc-c", "dc-a,dc-b", Link { us_per_byte: 2, delay_us: 20_000, ..Link::default() })?;
    let left = |list: &serde_json::Value| row(list, "name", "dc-c")["bytes_to_copy"].as_u64().unwrap_or(0);
    scene.shown("dc-b", "dc list", |list| row(list, "name", "dc-c")["state"] == "member" && left(list) > 0).await?;
    let (mut size, mut longest) = (200_000, Duration::ZERO);
    while left(&scene.json("dc-b", "dc list").await) > 0 {
        size += 1;
        let (key, began) = (format!("new/{size}"), scene.now());
        scene.call("dc-a", put(&key, size).header("x-meridian-ack", "remote"), 200).await?;
        longest = longest.max(scene.now() - began);
        ensure!(scene.now() < Duration::from_secs(600), "the older data is never copied");
    }
    scene.note(format!("{} writes have lagged by at most {longest:?}", size - 200_000));
    ensure!(size > 200_005 && longest < Duration::from_secs(10), "a new write has lagged by {longest:?}");
    scene.kill("dc-a,dc-b").await?;
    scene.expect_all("dc-c", "old", 1_000_000..1_000_040).await?;
    scene.expect_all("dc-c", "new", 200_001..size + 1).await?;
    scene.start("dc-a,dc-b");
    Ok(())
}

/// A datacenter without copies stays empty until a class asks for three. Two sites then have 1.8 copies in three.
async fn copies_are_raised_and_coded_across(scene: Scene<'_>) -> Result<()> {
    write_objects(scene).await?;
    add_datacenter(scene, "dc-c --nodes 3 --no-copies").await?;
    scene.settle().await?;
    scene.put_all("dc-a", "later", SIZES).await?;
    pass(30).await;
    ensure!(!mentions(&scene.json("dc-a", "volume list").await, "dc-c"), "dc-c has got a copy");
    for refused in ["--layout auto,scope=across", "--replication 001", "--replication 210"] {
        ensure!(scene.command(None, &format!("class set STANDARD {refused}")).await.is_err(), "{refused} is accepted");
    }
    scene.run("dc-a", "class set STANDARD --replication 201").await?;
    scene.settle().await?;
    scene.kill("dc-a,dc-b").await?;
    scene.expect_all("dc-c", "key", SIZES).await?;
    scene.start("dc-a,dc-b");
    scene.settle().await?;
    convert(scene, "5+4,scope=across").await?;
    let is_coded = |status: &serde_json::Value| {
        rows(&status["datacenters"]).all(|it| it["summary"]["segments"].as_u64() >= Some(3))
    };
    scene.shown("dc-c", "volume status", is_coded).await?;
    scene.kill("dc-a").await?;
    scene.expect_all("dc-c", "key", SIZES).await?;
    scene.start("dc-a");
    Ok(())
}

/// Three segments of a 4+2 are lost, and nobody deletes the objects that were in them.
async fn parity_returns_beside_lost_objects(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a-7", "key", SIZES).await?;
    convert(scene, "4+2").await?;
    scene.settle().await?;
    scene.run("dc-a-7", "repair pause").await?;
    let has_segment = |name: &&str| {
        let node = scene.node(name);
        let files = scene.simulator().disk(node.machine.number).list(&node.machine.home.join("data/volumes"));
        files.is_ok_and(|files| files.iter().any(|file| file.ends_with(".segment")))
    };
    let holders: Vec<&str> =
        ["dc-a-1", "dc-a-2", "dc-a-3", "dc-a-4", "dc-a-5", "dc-a-6"].into_iter().filter(has_segment).collect();
    for (number, name) in holders[..3].iter().enumerate() {
        scene.retire(&scene.at(name)).await?;
        scene.run("dc-a-7", &format!("node replace --lost {name} dc-a-1{number}")).await?;
        scene.adopt_new_nodes()?;
        pass(60).await;
    }
    scene.run("dc-a-7", "repair resume").await?;
    let mut readable = Vec::new();
    for size in SIZES {
        readable
            .extend((scene.send("dc-a-7", request("GET", &format!("key/{size}"))).await.status == 200).then_some(size));
    }
    ensure!((1..SIZES.len()).contains(&readable.len()), "{readable:?} are readable");
    let _ = scene.command(Some(&scene.node("dc-a-7")), "volume compact --no-wait").await;
    scene.settle().await?;
    scene.kill(&holders[3..5].join(",")).await?;
    for size in SIZES {
        match readable.contains(&size) {
            true => scene.expect("dc-a-7", &format!("key/{size}"), Some(size)).await?,
            false => ensure!(scene.send("dc-a-7", request("GET", &format!("key/{size}"))).await.status >= 500),
        }
    }
    scene.start(&holders[3..5].join(","));
    for size in SIZES.filter(|size| !readable.contains(size)) {
        scene.insist("dc-a-7", request("DELETE", &format!("key/{size}"))).await?;
    }
    Ok(())
}
