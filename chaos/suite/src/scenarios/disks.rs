//! Data disks that are added, drained, unmounted, lost, or that return.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use meridian_env::FileSystem;

use super::scene::{SIZES, Scene, mentions, pass, put, request};
use super::{Scenario, scenario, shape};
use crate::data_disks::DataDisks;
use crate::requests::Request;
use crate::testbed::{BULK_CUT, Stop};

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(disks_replaced_under_load, shape(1, 1), MoveMissesWrites),
        scenario!(disk_lost_under_load, shape(2, 3).with("limits", "volume_size_mib", 1)),
        scenario!(only_disk_of_a_node_lost, shape(2, 3)),
        scenario!(disk_lost_with_the_only_replica, shape(2, 1)),
        scenario!(disk_lost_after_a_seal_without_the_other_replica, shape(1, 3), LostTailAwaited),
        scenario!(disk_not_mounted_at_the_start, shape(2, 1).code([0, 0, 0]), DiskIdentityIgnored),
        scenario!(disks_return_at_each_others_paths, shape(1, 1)),
        scenario!(disk_returns_right_after_its_failure, shape(1, 1)),
        scenario!(disk_returns_with_the_only_deletes, shape(2, 1), ReturningDiskForgetsDeletes),
        scenario!(disk_returns_with_an_inherited_mirror, shape(2, 3).code([1, 0, 0])),
        scenario!(forgetting_beside_a_failed_disk, shape(2, 1), FailedDiskCountsAsEmpty),
    ]
}

/// Open volumes move while they are written. No request may fail, and a power cut afterwards loses nothing.
async fn disks_replaced_under_load(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let (node, next, is_done) = (scene.node("dc-a"), Cell::new(SIZES.start), Cell::new(false));
    let writers = (0..3).map(async |_| {
        while !is_done.get() {
            let size = next.replace(next.get() + 1);
            scene.put_all("dc-a", "key", size..size + 1).await?;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        anyhow::Ok(())
    });
    let replace = async {
        for _ in 0..4 {
            DataDisks(&scene, &node).replace_all().await?;
        }
        Ok(is_done.replace(true))
    };
    tokio::try_join!(try_join_all(writers), replace)?;
    scene.hold(&scene.at("dc-a"), Stop::PowerCut).await?;
    scene.start("dc-a");
    scene.expect_all("dc-a", "key", SIZES.start..next.get()).await
}

/// One of four disks fails. No read fails, and the node rebuilds its replicas and mirrors on the other three.
async fn disk_lost_under_load(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let (node, sizes) = (scene.node("dc-a-1"), 200_000..200_040);
    let disks = DataDisks(&scene, &node);
    disks.replace_all().await?;
    try_join_all((0..3).map(|_| disks.add())).await?;
    for place in ["dc-a", "dc-b"] {
        scene.put_all(place, place, sizes.clone()).await?;
    }
    let lost = disks.fullest().await?;
    let load = async {
        for size in sizes.clone() {
            for folder in ["dc-a", "dc-b"] {
                scene.call("dc-a-1", request("GET", &format!("{folder}/{size}")), 200).await?;
            }
            scene.put("dc-a-1", "meanwhile", size).await?;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    };
    tokio::try_join!(disks.unplug(&lost), load)?;
    let status = scene.command(Some(&scene.node("dc-a-2")), "status").await;
    ensure!(status.as_ref().is_err_and(|screen| screen.contains("DISK FAILED")), "{status:?}");
    disks.give_up(&lost).await?;
    expect_without(scene, "dc-b", "dc-b", sizes.clone()).await?;
    expect_without(scene, "dc-b,dc-a-2", "dc-a", sizes.clone()).await?;
    expect_without(scene, "dc-b,dc-a-3", "dc-a", sizes).await
}

/// Reads a folder at dc-a-1 while other nodes are down.
async fn expect_without(scene: Scene<'_>, down: &str, folder: &str, sizes: std::ops::Range<usize>) -> Result<()> {
    scene.settle().await?;
    scene.kill(down).await?;
    scene.expect_all("dc-a-1", folder, sizes).await.map(|()| scene.start(down))
}

/// The node can't rebuild anything, so the other nodes take its replicas and mirrors. It still serves.
async fn only_disk_of_a_node_lost(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let node = scene.node("dc-a-1");
    let disks = DataDisks(&scene, &node);
    let lost = disks.replace_all().await?;
    for place in ["dc-a-1", "dc-b-1", "dc-b-2", "dc-b-3"] {
        scene.put_all(place, place, SIZES).await?;
    }
    disks.unplug(&lost).await?;
    disks.give_up(&lost).await?;
    scene.insist("dc-a-1", put("afterwards", 50_000)).await?;
    for folder in ["dc-b-1", "dc-b-2", "dc-b-3"] {
        expect_without(scene, "dc-b", folder, SIZES).await?;
    }
    expect_without(scene, "dc-b,dc-a-2", "dc-a-1", SIZES).await?;
    disks.add().await.map(drop)
}

/// The open volume may have bytes that no mirror has. Only the operator can give them up.
async fn disk_lost_with_the_only_replica(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let node = scene.node("dc-a");
    let disks = DataDisks(&scene, &node);
    let lost = disks.replace_all().await?;
    scene.put_all("dc-a", "key", SIZES).await?;
    scene.settle().await?;
    disks.unplug(&lost).await?;
    disks.add().await?;
    scene.expect_all("dc-a", "key", SIZES).await?;
    scene.insist("dc-a", put("afterwards", 50_000)).await?;
    pass(20).await;
    let refused = scene.command(None, &format!("disk remove dc-a-1 {lost} --lost")).await;
    ensure!(refused.as_ref().is_err_and(|error| error.contains("--force")), "{refused:?}");
    scene.run("dc-a", &format!("disk remove dc-a-1 {lost} --lost --force")).await?;
    scene.settle().await?;
    expect_without(scene, "dc-b", "key", SIZES).await
}

/// The sealed length includes an append that only the lost disk had, and that was never acknowledged.
async fn disk_lost_after_a_seal_without_the_other_replica(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let node = scene.node("dc-a-2");
    let disks = DataDisks(&scene, &node);
    let lost = disks.replace_all().await?;
    scene.put("dc-a-2", "kept", 50_000).await?;
    let cut = scene.impair("dc-a-2", "dc-a-1,dc-a-3", BULK_CUT)?;
    ensure!(!scene.send("dc-a-2", put("failed", 50_001)).await.call.is_done(), "it is acknowledged with one copy");
    pass(20).await;
    disks.unplug(&lost).await?;
    disks.add().await?;
    scene.heal_links(cut)?;
    disks.give_up(&lost).await?;
    scene.expect("dc-a", "kept", Some(50_000)).await
}

/// Nothing is written to the empty mount point, and no blob counts as deleted. The disk returns at another path.
async fn disk_not_mounted_at_the_start(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let node = scene.node("dc-a");
    let (disks, device) = (DataDisks(&scene, &node), scene.simulator().disk(node.machine.number));
    let path = disks.replace_all().await?;
    let blob = scene.put_blobs("dc-a", 1).await?.remove(0);
    disks.add().await?;
    scene.kill("dc-a").await?;
    device.remount(Path::new(&path), Path::new("/elsewhere"));
    scene.start("dc-a");
    scene.insist("dc-a", put("meanwhile", 50_000)).await?;
    ensure!(device.list(&Path::new(&path).join("volumes"))?.is_empty(), "the mount point has got files");
    disks.await_failure(&path).await?;
    ensure!(scene.command(None, &format!("disk add dc-a-1 {path}")).await.is_err(), "it passes for the disk");
    pass(10).await;
    for (place, method) in [("dc-a", "GET"), ("dc-b", "GET"), ("dc-a", "DELETE")] {
        scene.call(place, Request::rest(method, &blob), 503).await?;
    }
    disks.activate("/elsewhere").await?;
    scene.call("dc-a", Request::rest("GET", &blob), 200).await.map(drop)
}

async fn disks_return_at_each_others_paths(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let node = scene.node("dc-a");
    let (disks, device) = (DataDisks(&scene, &node), scene.simulator().disk(node.machine.number));
    let (one, other) = (disks.replace_all().await?, disks.add().await?);
    scene.put_all("dc-a", "key", SIZES).await?;
    scene.kill("dc-a").await?;
    for (from, to) in [(&*one, "/aside"), (&other, &one), ("/aside", &other)] {
        device.remount(Path::new(from), Path::new(to));
    }
    scene.start("dc-a");
    disks.await_failure(&one).await?;
    for path in [&one, &other] {
        disks.activate(path).await?;
        scene.restart("dc-a").await?;
    }
    scene.expect_all("dc-a", "key", SIZES).await
}

/// The volume is rebuilt from a mirror that has missed a delete. The delete returns with the disk.
async fn disk_returns_with_the_only_deletes(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let node = scene.node("dc-a");
    let disks = DataDisks(&scene, &node);
    let path = disks.replace_all().await?;
    let blobs = scene.put_blobs("dc-a", 3).await?;
    // A short outage seals the volume.
    disks.unplug(&path).await?;
    disks.plug_in(&path).await?;
    pass(10).await;
    scene.settle().await?;
    let cut = scene.impair("dc-a", "dc-b", BULK_CUT)?;
    scene.call("dc-a", Request::rest("DELETE", &blobs[0]), 202).await?;
    disks.unplug(&path).await?;
    scene.restart("dc-b").await?;
    scene.heal_links(cut)?;
    disks.add().await?;
    scene.insist("dc-a", Request::rest("DELETE", &blobs[1])).await?;
    disks.plug_in(&path).await?;
    pass(20).await;
    for (blob, status) in blobs.iter().zip([404, 404, 200]) {
        scene.call("dc-a", Request::rest("GET", blob), status).await?;
        scene.call("dc-b", Request::rest("GET", blob), status).await?;
    }
    Ok(())
}

/// The mirrors of a forgotten datacenter are its last copies. They are assigned to other nodes while their disk is out
/// of use, and must not be dropped.
async fn disk_returns_with_an_inherited_mirror(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "key", SIZES).await?;
    scene.settle().await?;
    scene.forget("dc-b", "dc-a").await?;
    let mut was_missed = false;
    for node in scene.at("dc-b") {
        let disks = DataDisks(&scene, &node);
        let path = disks.replace_all().await?;
        disks.unplug(&path).await?;
        pass(40).await;
        if scene.send("dc-b", request("GET", &format!("key/{}", SIZES.start))).await.status != 200 {
            let removal = scene.json("dc-b", &format!("disk remove {} {path} --lost", node.machine.name)).await;
            ensure!(mentions(&removal, "--force"), "{removal}");
            was_missed = true;
        }
        disks.plug_in(&path).await?;
        pass(40).await;
        scene.expect_all("dc-b", "key", SIZES).await?;
    }
    ensure!(was_missed, "no disk had the mirror");
    Ok(())
}

/// The objects of the lost datacenter must not be reverted while the disk with their mirrors may return.
async fn forgetting_beside_a_failed_disk(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "key", SIZES).await?;
    scene.settle().await?;
    let node = scene.node("dc-b");
    let disks = DataDisks(&scene, &node);
    let path = disks.replace_all().await?;
    disks.unplug(&path).await?;
    let later = async {
        pass(90).await;
        disks.plug_in(&path).await
    };
    tokio::try_join!(scene.forget("dc-b", "dc-a"), later)?;
    scene.expect_all("dc-b", "key", SIZES).await
}

/// A write takes the disk out of use between its failed probes. These must not count after `disk add`.
async fn disk_returns_right_after_its_failure(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let node = scene.node("dc-a");
    let disks = DataDisks(&scene, &node);
    let path = disks.replace_all().await?;
    for step in 0..12 {
        scene.insist("dc-a", put("before", 100)).await?;
        disks.set_unplugged(&path, true)?;
        tokio::time::sleep(Duration::from_millis(1000 + 250 * step)).await;
        let returning = async {
            let has_failed = async || !disks.active().await.is_ok_and(|active| active.contains(&path));
            scene.as_soon_as("the disk has failed", has_failed).await?;
            disks.plug_in(&path).await
        };
        tokio::join!(scene.send("dc-a", put("during", 100)), returning).1?;
        pass(5).await;
        ensure!(disks.active().await?.contains(&path), "the disk has failed again in step {step}");
    }
    Ok(())
}
