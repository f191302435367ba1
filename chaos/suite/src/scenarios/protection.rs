//! Protection that repairs itself, and the health checks that show where it is missing.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_env::{Disk, Random};

use super::layouts::{coded, convert, expect_stored};
use super::scene::{SIZES, Scene, mentions, pass, rows};
use super::{Scenario, scenario, shape};
use crate::data_disks::DataDisks;
use crate::history::Value;
use crate::protection::{checks_at, convert_beside_full_disks, lose_two_nodes, restart_calmly};
use crate::requests::Request;
use crate::testbed::Stop;

pub fn all() -> Vec<Scenario> {
    let soon = |nodes| shape(1, nodes).partitions(4).with("timing", "repair_after_ms", 20_000);
    vec![
        scenario!(second_node_lost_after_the_repair_of_the_first, soon(5), MetadataStaysAsItIs),
        scenario!(
            two_of_seven_coded_nodes_lost_at_once,
            coded(1, 7).partitions(4).code([0, 0, 2]),
            MetadataStaysAsItIs
        ),
        scenario!(conversion_beside_full_disks, coded(1, 1), SegmentsShareDisk),
        scenario!(nodes_restarted_one_by_one, coded(2, 3)),
        scenario!(data_disk_goes_back_in_time, shape(2, 1)),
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
    lose_two_nodes(&scene, &scene.at("dc-a-1,dc-a-2"), &objects).await
}

async fn two_of_seven_coded_nodes_lost_at_once(scene: Scene<'_>) -> Result<()> {
    let objects = write_objects(scene).await?;
    convert(scene, "4+2").await?;
    lose_two_nodes(&scene, &scene.at("dc-a-1,dc-a-2"), &objects).await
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
                let _ = scene.send(node, super::scene::put("load", size)).await;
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
