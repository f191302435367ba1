//! The only node of a datacenter keeps its metadata on two disks, and starts again from either.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::layouts::{self, convert, expect_stored};
use super::scene::{SIZES, Scene, pass, put};
use super::{Scenario, scenario, shape};
use crate::data_disks::DataDisks;
use crate::plan::{Origin, Settings};
use crate::testbed::{DiskChange, Stop};

fn auto(datacenters: u64) -> Settings {
    Settings { origin: Origin::Init, ..shape(datacenters, 1) }
}

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(metadata_outlives_one_disk_after_another, auto(1)),
        scenario!(metadata_is_on_both_disks_after_power_cuts, auto(2)),
        scenario!(stale_copy_of_metadata_does_not_win, auto(1)),
        scenario!(metadata_returns_to_its_data_directory, auto(1).with("limits", "coded_kib_min", 1)),
        scenario!(second_copy_of_metadata_follows_disks_and_nodes, auto(1)),
    ]
}

/// Adds disks to dc-a-1, and waits until its metadata is on two.
async fn begin(scene: Scene<'_>, count: usize) -> Result<Vec<String>> {
    scene.begin().await?;
    let node = scene.node("dc-a");
    let mut paths = Vec::new();
    for _ in 0..count {
        paths.push(DataDisks(&scene, &node).add().await?);
    }
    green(scene).await.map(|()| paths)
}

async fn green(scene: Scene<'_>) -> Result<()> {
    let node = scene.node("dc-a-1");
    scene.until(async || scene.is_green(&node).await, |is_green| *is_green).await.map(drop)
}

fn data_directory(scene: Scene<'_>) -> String {
    scene.node("dc-a-1").machine.home.join("data").display().to_string()
}

/// The mark of the copy on a disk, which changes when a copy ends or is made again.
fn mark(scene: Scene<'_>, disk: &str) -> Option<Vec<u8>> {
    let folder = if disk == data_directory(scene) { "" } else { "metadata" };
    let path = Path::new(disk).join(folder).join("metadata.copy");
    scene.simulator().disk(scene.node("dc-a-1").machine.number).content(&path)
}

fn with_copy(scene: Scene<'_>, disks: &[String]) -> Result<String> {
    disks.iter().find(|disk| mark(scene, disk).is_some()).cloned().context("no disk has a copy")
}

fn set_unplugged(scene: Scene<'_>, disk: &str, is_unplugged: bool) {
    scene.simulator().disk(scene.node("dc-a-1").machine.number).set_unplugged(Path::new(disk), is_unplugged);
}

/// Writes while `faults` runs. Each write that was acknowledged must be there afterwards.
async fn under_load(scene: Scene<'_>, faults: impl Future<Output = Result<()>>) -> Result<()> {
    let is_done = Cell::new(false);
    let writer = async {
        let mut acknowledged = Vec::new();
        for size in (SIZES.end..).take_while(|_| !is_done.get()) {
            if scene.send("dc-a-1", put(&format!("load/{size}"), size)).await.call.is_done() {
                acknowledged.push(size);
            }
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
        anyhow::Ok(acknowledged)
    };
    let (acknowledged, ()) = tokio::try_join!(writer, async { faults.await.map(|()| is_done.set(true)) })?;
    ensure!(acknowledged.len() > 20, "only {} writes were acknowledged", acknowledged.len());
    for size in acknowledged {
        scene.expect("dc-a-1", &format!("load/{size}"), Some(size)).await?;
    }
    Ok(())
}

/// The data directory fails, and then each disk that has a copy, until one disk is left.
async fn metadata_outlives_one_disk_after_another(scene: Scene<'_>) -> Result<()> {
    let mut left = begin(scene, 3).await?;
    let node = scene.node("dc-a");
    let disks = DataDisks(&scene, &node);
    under_load(scene, async {
        let mut lost = data_directory(scene);
        for _ in 0..3 {
            pass(2).await;
            let next = with_copy(scene, &left)?;
            disks.unplug(&lost).await?;
            disks.give_up(&lost).await?;
            green(scene).await?;
            left.retain(|disk| *disk != next);
            lost = next;
        }
        Ok(())
    })
    .await
}

/// No crash makes a new copy necessary, and the data directory is lost right after the last one.
async fn metadata_is_on_both_disks_after_power_cuts(scene: Scene<'_>) -> Result<()> {
    let disk = begin(scene, 1).await?.remove(0);
    let first_mark = mark(scene, &disk).context("the disk has no copy")?;
    under_load(scene, async {
        for how in [Stop::PowerCut, Stop::Kill, Stop::PowerCut, Stop::Clean] {
            pass(2).await;
            scene.hold(&scene.at("dc-a"), how).await?;
            scene.start("dc-a");
            green(scene).await?;
            // A write that has met a power cut waits for its timeout.
            pass(if how == Stop::PowerCut { 12 } else { 0 }).await;
        }
        pass(2).await;
        scene.hold(&scene.at("dc-a"), Stop::PowerCut).await?;
        ensure!(mark(scene, &disk) == Some(first_mark), "the copy was made again");
        scene.testbed.change_disk(&scene.node("dc-a").machine, DiskChange::WipeDataDirectory)?;
        scene.start("dc-a");
        Ok(())
    })
    .await?;
    let node = scene.node("dc-a");
    DataDisks(&scene, &node).give_up(&data_directory(scene)).await
}

/// Both current copies are away, and the disk with an earlier one is back.
async fn stale_copy_of_metadata_does_not_win(scene: Scene<'_>) -> Result<()> {
    let mut others = begin(scene, 2).await?;
    let node = scene.node("dc-a");
    let disks = DataDisks(&scene, &node);
    let stale = with_copy(scene, &others)?;
    others.retain(|disk| *disk != stale);
    disks.unplug(&stale).await?;
    scene.as_soon_as("the other disk has a copy", async || mark(scene, &others[0]).is_some()).await?;
    for size in SIZES {
        scene.insist("dc-a", put(&format!("key/{size}"), size)).await?;
    }
    scene.kill("dc-a").await?;
    set_unplugged(scene, &data_directory(scene), true);
    set_unplugged(scene, &others[0], true);
    set_unplugged(scene, &stale, false);
    scene.start("dc-a");
    pass(30).await;
    ensure!(scene.command(Some(&node), "disk list").await.is_err_and(|it| !it.contains(&stale)), "the node runs");
    set_unplugged(scene, &others[0], false);
    scene.expect_all("dc-a", "key", SIZES).await?;
    disks.plug_in(&data_directory(scene)).await?;
    green(scene).await
}

/// The stubs of coded volumes survive too. A new data directory gets the metadata, so that its disk can be removed.
async fn metadata_returns_to_its_data_directory(scene: Scene<'_>) -> Result<()> {
    let added = begin(scene, 4).await?;
    let node = scene.node("dc-a");
    let disks = DataDisks(&scene, &node);
    let data = data_directory(scene);
    scene.run("dc-a", &format!("disk drain dc-a-1 {data}")).await?;
    scene.put_all("dc-a", "key", layouts::SIZES).await?;
    convert(scene, "2+1").await?;
    expect_stored(scene, "dc-a", (3, 0)).await?;
    let first = with_copy(scene, &added)?;
    scene.kill("dc-a").await?;
    scene.testbed.change_disk(&node.machine, DiskChange::WipeDataDirectory)?;
    scene.start("dc-a");
    scene.expect_all("dc-a", "key", layouts::SIZES).await?;
    let device = scene.simulator().disk(node.machine.number);
    let files = meridian_env::FileSystem::list(&*device, Path::new(&data))?;
    ensure!(files.is_empty() && std::fs::read_dir(&data)?.next().is_none(), "the mount point has got files");

    disks.give_up(&data).await?;
    disks.activate(&data).await?;
    scene.as_soon_as("the data directory has a copy", async || mark(scene, &data).is_some()).await?;
    scene.command(None, &format!("disk remove dc-a-1 {first}")).await.map_err(anyhow::Error::msg)?;
    set_unplugged(scene, &first, true);
    scene.restart("dc-a").await?;
    scene.expect_all("dc-a", "key", layouts::SIZES).await
}

/// The loss of the second copy stops no write. The copy ends when another node has all metadata.
async fn second_copy_of_metadata_follows_disks_and_nodes(scene: Scene<'_>) -> Result<()> {
    let disk = begin(scene, 1).await?.remove(0);
    let node = scene.node("dc-a");
    let disks = DataDisks(&scene, &node);
    disks.unplug(&disk).await?;
    scene.put_all("dc-a", "key", SIZES).await?;
    scene.raises("dc-a", &["metadata-copy-missing"], disks.plug_in(&disk)).await?;
    green(scene).await?;

    scene.run("dc-a", "node add dc-a-2").await?;
    pass(20).await;
    ensure!(mark(scene, &disk).is_some(), "the copy has ended for a node that has never started");
    scene.adopt_new_nodes()?;
    scene.as_soon_as("the copy ends", async || mark(scene, &disk).is_none()).await?;
    green(scene).await?;
    scene.restart("dc-a-1").await?;
    scene.expect_all("dc-a", "key", SIZES).await
}
