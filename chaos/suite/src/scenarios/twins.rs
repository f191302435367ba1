//! The only node of a datacenter keeps each of its volumes on two drives.

use std::cell::Cell;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;

use super::layouts::{self, convert, expect_stored, files, read_all};
use super::scene::{SIZES, Scene, mentions, pass, put};
use super::{Scenario, scenario, shape};
use crate::data_disks::DataDisks;
use crate::history::Value;
use crate::plan::{Origin, Settings};
use crate::requests::Request;
use crate::testbed::Stop;

/// The sizes of further objects.
const LATER: Range<usize> = 30_000..30_016;

fn auto(datacenters: u64) -> Settings {
    Settings { origin: Origin::Init, ..shape(datacenters, 1) }
}

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(twins_outlive_one_disk_after_another, auto(1).with("limits", "volume_size_mib", 1)),
        scenario!(twins_follow_the_disks_and_the_nodes, auto(1)),
        scenario!(twins_repair_each_other, auto(1)),
        scenario!(twin_returns_with_old_files, auto(1)),
        scenario!(twins_are_equal_after_power_cuts, auto(1)),
        scenario!(twins_become_segments_and_return, auto(1).with("limits", "coded_kib_min", 1)),
        scenario!(twins_of_inherited_mirrors, auto(2)),
        scenario!(inherited_blobs_are_not_given_up_unasked, auto(2)),
        scenario!(status_is_green_after_inherited_blobs_are_given_up, auto(2)),
        scenario!(named_code_has_no_twins, shape(1, 1)),
        scenario!(lone_heir_that_had_a_sibling_loses_a_disk, shape(3, 1).auto()),
    ]
}

/// Moves the first node of `place` to so many new disks.
async fn begin(scene: Scene<'_>, place: &str, count: usize) -> Result<Vec<String>> {
    scene.begin().await?;
    let node = scene.node(place);
    let mut paths = vec![DataDisks(&scene, &node).replace_all().await?];
    for _ in 1..count {
        paths.push(DataDisks(&scene, &node).add().await?);
    }
    // The volumes that were opened on one disk are replaced.
    pass(10).await;
    Ok(paths)
}

/// The files on the reachable disks of a node that have all bytes of an object, each with their position.
fn copies(scene: Scene<'_>, place: &str, size: usize) -> Vec<(PathBuf, usize)> {
    let node = scene.node(place);
    let bytes = Value(size).bytes();
    let position = |path: &Path| {
        let content = scene.simulator().disk(node.machine.number).content(path)?;
        content.windows(size).position(|window| window[0] == bytes[0] && *window == bytes)
    };
    files(scene, &node).into_iter().filter_map(|path| position(&path).map(|at| (path, at))).collect()
}

/// Leaves out the objects that are compressed, whose bytes are in no file.
fn plain(sizes: Range<usize>) -> impl Iterator<Item = usize> {
    sizes.filter(|size| !Value(*size).can_be_compressed())
}

fn has_copies(scene: Scene<'_>, place: &str, sizes: Range<usize>, count: usize) -> bool {
    plain(sizes).all(|size| copies(scene, place, size).len() == count)
}

async fn await_copies(scene: Scene<'_>, place: &str, sizes: Range<usize>, count: usize) -> Result<()> {
    scene.note(format!("waiting for {count} copies at {place}"));
    let counts = async || {
        pass(2).await;
        plain(sizes.clone()).map(|size| copies(scene, place, size).len()).collect::<Vec<usize>>()
    };
    scene.until(counts, |counts| counts.iter().all(|found| *found == count)).await?;
    let is_done = |listing: &serde_json::Value| listing["nodes"][0]["volumes_on_one_drive"] == 0;
    if count == 2 { scene.shown(place, "disk list", is_done).await.map(drop) } else { Ok(()) }
}

/// The disk that has the first copy of an object.
fn disk_with(scene: Scene<'_>, place: &str, size: usize) -> String {
    let (file, _) = copies(scene, place, size).remove(0);
    file.ancestors().nth(2).expect("it is in the folder of volumes").display().to_string()
}

/// One disk fails under load, and no request does. Another one is lost in a power cut.
async fn twins_outlive_one_disk_after_another(scene: Scene<'_>) -> Result<()> {
    begin(scene, "dc-a", 4).await?;
    let node = scene.node("dc-a");
    let disks = DataDisks(&scene, &node);
    let sizes = 200_000..200_012;
    scene.put_all("dc-a", "key", sizes.clone()).await?;
    ensure!(has_copies(scene, "dc-a", sizes.clone(), 2), "a write was acknowledged with one copy");
    let lost = disk_with(scene, "dc-a", sizes.end - 2);
    let load = async {
        for size in LATER {
            read_all(scene, "dc-a", sizes.clone()).await?;
            scene.put("dc-a", &format!("later/{size}"), size).await?;
            // An append that has missed a copy stays in its volume, and is repeated in another one.
            let found = copies(scene, "dc-a", size);
            let is_twinned = |path: &Path| found.iter().filter(|it| it.0.file_name() == path.file_name()).count() == 2;
            let has_pair = found.iter().any(|it| is_twinned(&it.0));
            ensure!(has_pair || Value(size).can_be_compressed(), "{size} was acknowledged with one copy");
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        Ok(())
    };
    tokio::try_join!(disks.unplug(&lost), load)?;
    disks.give_up(&lost).await?;
    await_copies(scene, "dc-a", sizes.clone(), 2).await?;

    let blobs = scene.put_blobs("dc-a", 2).await?;
    scene.call("dc-a", Request::rest("DELETE", &blobs[0]), 202).await?;
    let lost = disk_with(scene, "dc-a", LATER.end - 2);
    scene.hold(&scene.at("dc-a"), Stop::PowerCut).await?;
    scene.simulator().disk(node.machine.number).set_unplugged(Path::new(&lost), true);
    scene.start("dc-a");
    scene.expect_all("dc-a", "key", sizes.clone()).await?;
    scene.expect_all("dc-a", "later", LATER).await?;
    // The first request to the REST port meets the connection from before the cut.
    scene.insist("dc-a", Request::rest("GET", &blobs[1])).await?;
    scene.call("dc-a", Request::rest("GET", &blobs[0]), 404).await?;
    disks.give_up(&lost).await?;
    await_copies(scene, "dc-a", sizes, 2).await
}

/// Old volumes get their twins through repair, and lose them to a drain and to a second node.
async fn twins_follow_the_disks_and_the_nodes(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let node = scene.node("dc-a");
    scene.put_all("dc-a", "key", SIZES).await?;
    scene.run("dc-a", "repair pause").await?;
    let added = DataDisks(&scene, &node).add().await?;
    ensure!(!scene.is_green(&node).await, "the status is green with one copy");
    let resume = async {
        pass(10).await;
        scene.put_all("dc-a", "later", LATER).await?;
        ensure!(has_copies(scene, "dc-a", LATER, 2), "new writes wait for repair");
        ensure!(has_copies(scene, "dc-a", SIZES, 1), "a paused repair has copied");
        scene.run("dc-a", "repair resume").await.map(drop)
    };
    scene.raises("dc-a", &["second-drive-missing"], resume).await?;
    ensure!(has_copies(scene, "dc-a", SIZES, 2), "the check has ended early");

    scene.run("dc-a", &format!("disk drain dc-a-1 {added}")).await?;
    await_copies(scene, "dc-a", SIZES, 1).await?;
    DataDisks(&scene, &node).activate(&added).await?;
    await_copies(scene, "dc-a", SIZES, 2).await?;

    scene.run("dc-a", "node add dc-a-2").await?;
    scene.adopt_new_nodes()?;
    let counts = async || {
        pass(1).await;
        ["dc-a-1", "dc-a-2"].map(|place| copies(scene, place, SIZES.start).len())
    };
    let last = scene.until(counts, |counts| counts[0] < 2).await?;
    ensure!(last == [1, 1], "the twin was dropped before the other node had a replica: {last:?}");
    scene.expect_all("dc-a", "key", SIZES).await
}

/// Each object is damaged in one of its copies. Reads find half of that, and verification finds the rest.
async fn twins_repair_each_other(scene: Scene<'_>) -> Result<()> {
    begin(scene, "dc-a", 2).await?;
    scene.put_all("dc-a", "key", SIZES).await?;
    let device = scene.simulator().disk(scene.node("dc-a").machine.number);
    for size in plain(SIZES) {
        let (path, at) = copies(scene, "dc-a", size).remove(size % 2);
        device.corrupt(&path, |bytes| bytes[at + 100] ^= 1);
    }
    read_all(scene, "dc-a", SIZES).await?;
    let _ = scene.command(None, "volume verify --all").await; // its exit code says that it has found damage
    await_copies(scene, "dc-a", SIZES, 2).await
}

/// Each disk misses a delete and some writes, and is the only one soon after its return.
async fn twin_returns_with_old_files(scene: Scene<'_>) -> Result<()> {
    let paths = begin(scene, "dc-a", 2).await?;
    let node = scene.node("dc-a");
    let disks = DataDisks(&scene, &node);
    scene.put_all("dc-a", "key", SIZES).await?;
    let blobs = scene.put_blobs("dc-a", 3).await?;
    for (round, path) in paths.iter().cycle().take(3).enumerate() {
        disks.unplug(path).await?;
        read_all(scene, "dc-a", SIZES).await?;
        for (number, blob) in blobs.iter().enumerate() {
            scene.call("dc-a", Request::rest("GET", blob), if number < round { 404 } else { 200 }).await?;
        }
        scene.expect_all("dc-a", "later", LATER.start..LATER.start + round).await?;
        scene.call("dc-a", Request::rest("DELETE", &blobs[round]), 202).await?;
        let size = LATER.start + round;
        scene.insist("dc-a", put(&format!("later/{size}"), size)).await?;
        pass(5).await;
        disks.plug_in(path).await?;
        await_copies(scene, "dc-a", LATER.start..size + 1, 2).await?;
    }
    Ok(())
}

/// The copies are aligned at the start, so nothing is on one drive although repair is paused.
async fn twins_are_equal_after_power_cuts(scene: Scene<'_>) -> Result<()> {
    let paths = begin(scene, "dc-a", 2).await?;
    let node = scene.node("dc-a");
    await_copies(scene, "dc-a", 0..0, 2).await?;
    scene.run("dc-a", "repair pause").await?;
    let next = Cell::new(SIZES.start);
    let is_done = Cell::new(false);
    let writers = (0..3).map(async |_| {
        while !is_done.get() {
            let size = next.replace(next.get() + 1);
            scene.insist("dc-a", put(&format!("key/{size}"), size)).await?;
        }
        anyhow::Ok(())
    });
    let cuts = async {
        for _ in 0..6 {
            let enough = next.get() + 8;
            scene.as_soon_as("objects are written", async || next.get() >= enough).await?;
            scene.hold(&scene.at("dc-a"), Stop::PowerCut).await?;
            scene.start("dc-a");
        }
        Ok(is_done.replace(true))
    };
    tokio::try_join!(try_join_all(writers), cuts)?;
    await_copies(scene, "dc-a", 0..0, 2).await?;
    scene.run("dc-a", "repair resume").await?;
    for path in &paths {
        DataDisks(&scene, &node).unplug(path).await?;
        scene.expect_all("dc-a", "key", SIZES.start..next.get()).await?;
        DataDisks(&scene, &node).plug_in(path).await?;
        await_copies(scene, "dc-a", 0..0, 2).await?;
    }
    Ok(())
}

async fn twins_become_segments_and_return(scene: Scene<'_>) -> Result<()> {
    begin(scene, "dc-a", 3).await?;
    scene.put_all("dc-a", "key", layouts::SIZES).await?;
    convert(scene, "2+1").await?;
    expect_stored(scene, "dc-a", (3, 0)).await?;
    layouts::compact_half(scene).await?;
    convert(scene, "none").await?;
    expect_stored(scene, "dc-a", (0, 2)).await?;
    let node = scene.node("dc-a");
    let lost = disk_with(scene, "dc-a", layouts::KEPT.start);
    DataDisks(&scene, &node).unplug(&lost).await?;
    read_all(scene, "dc-a", layouts::KEPT).await?;
    DataDisks(&scene, &node).give_up(&lost).await
}

/// A mirror has one copy until it is the last one.
async fn twins_of_inherited_mirrors(scene: Scene<'_>) -> Result<()> {
    begin(scene, "dc-b", 2).await?;
    scene.put_all("dc-a", "key", SIZES).await?;
    scene.settle().await?;
    pass(10).await;
    ensure!(has_copies(scene, "dc-b", SIZES, 1), "a mirror has a twin");
    scene.forget("dc-b", "dc-a").await?;
    await_copies(scene, "dc-b", SIZES, 2).await?;
    let node = scene.node("dc-b");
    let lost = disk_with(scene, "dc-b", SIZES.start);
    DataDisks(&scene, &node).unplug(&lost).await?;
    read_all(scene, "dc-b", SIZES).await?;
    DataDisks(&scene, &node).give_up(&lost).await?;
    read_all(scene, "dc-b", SIZES).await?;

    let last = disk_with(scene, "dc-b", SIZES.start);
    DataDisks(&scene, &node).unplug(&last).await?;
    DataDisks(&scene, &node).await_failure(&last).await?;
    pass(40).await;
    let removal = scene.json("dc-b", &format!("disk remove {} {last} --lost", node.machine.name)).await;
    ensure!(mentions(&removal, "--force"), "{removal}");
    DataDisks(&scene, &node).plug_in(&last).await
}

/// No row refers to a blob, and one disk has no twins. Returns the path of that disk, and the volume of the blob.
async fn lose_inherited_blob(scene: Scene<'_>) -> Result<(String, String)> {
    let only = begin(scene, "dc-b", 1).await?.remove(0);
    let blob = scene.put_blobs("dc-a", 1).await?.remove(0);
    let volume = blob.split(['/', ',']).nth(1).unwrap_or_default();
    scene.settle().await?;
    scene.forget("dc-b", "dc-a").await?;
    pass(40).await;
    let node = scene.node("dc-b");
    DataDisks(&scene, &node).unplug(&only).await?;
    DataDisks(&scene, &node).add().await?;
    pass(60).await;
    Ok((only, volume.to_owned()))
}

async fn status_is_green_after_inherited_blobs_are_given_up(scene: Scene<'_>) -> Result<()> {
    let ((only, _), node) = (lose_inherited_blob(scene).await?, scene.node("dc-b"));
    scene.run("dc-b", &format!("disk remove {} {only} --lost --force", node.machine.name)).await?;
    scene.eventually("C17", "", async || scene.command(Some(&node), "status").await).await.map(drop)
}

async fn inherited_blobs_are_not_given_up_unasked(scene: Scene<'_>) -> Result<()> {
    let ((only, volume), node) = (lose_inherited_blob(scene).await?, scene.node("dc-b"));
    let removal = scene.json("dc-b", &format!("disk remove {} {only} --lost", node.machine.name)).await;
    ensure!(mentions(&removal, "--force") && mentions(&removal, &format!("such as {volume}")), "{removal}");
    DataDisks(&scene, &node).plug_in(&only).await
}

async fn named_code_has_no_twins(scene: Scene<'_>) -> Result<()> {
    begin(scene, "dc-a", 2).await?;
    scene.put_all("dc-a", "key", SIZES).await?;
    pass(10).await;
    ensure!(has_copies(scene, "dc-a", SIZES, 1), "the code 000 has two copies");
    scene.run("dc-a", "class set STANDARD --replication auto").await?;
    await_copies(scene, "dc-a", SIZES, 2).await
}

/// The registry of dc-c assigns the mirrors of dc-b to its node, so the failed disk is needed until they are back.
async fn lone_heir_that_had_a_sibling_loses_a_disk(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-b", "key", SIZES).await?;
    scene.run("dc-c", "node add dc-c-2").await?;
    scene.adopt_new_nodes()?;
    scene.settle().await?;
    scene.run("dc-c-2", "node remove dc-c-1").await?;
    scene.retire(&scene.at("dc-c-1")).await?;
    scene.run("dc-a", "dc remove dc-b").await?;
    scene.retire(&scene.at("dc-b")).await?;
    let node = scene.node("dc-c");
    let disks = DataDisks(&scene, &node);
    let lost = disks.replace_all().await?;
    disks.add().await?;
    disks.unplug(&lost).await?;
    disks.give_up(&lost).await?;
    scene.settle().await?;
    scene.kill("dc-a").await?;
    scene.expect_all("dc-c", "key", SIZES).await.map(|()| scene.start("dc-a"))
}
