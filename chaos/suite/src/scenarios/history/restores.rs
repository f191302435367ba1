//! A restore brings back every byte, and reverts no write that it has not seen (`restores-yield`).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_simulator::Link;
use serde_json::Value as Json;
use tokio::time::sleep;

use super::{
    NEW, OLD, await_reclaim, begin, contents_of, delete_all, delete_snapshots, expect, expect_at, keys, overwritten,
    release_all, rename_all, snapshot, write,
};
use crate::cluster::EVENTUALLY;
use crate::history::Value;
use crate::requests::Request;
use crate::scenarios::scene::{Scene, pass};
use crate::scenarios::{Scenario, scenario, shape};
use crate::snapshots::{admin, restore};

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(
            snapshot_and_restore_of_old_names,
            shape(2, 1).partitions(2),
            OldNameNotHeld,
            RestoreTakesMovedChunks
        ),
        scenario!(restore_during_a_cut, shape(2, 1), RestoreWinsUnseen),
        scenario!(restore_in_a_datacenter_that_joined_after_the_deletes, shape(1, 1).auto()),
        scenario!(restores_at_the_same_time, shape(2, 1)),
        scenario!(restore_whose_node_is_killed, shape(1, 3), RestoreRevertsClients),
    ]
}

/// Restores the bucket in dc-a.
pub async fn restore_to(scene: Scene<'_>, name: &str) -> Result<Json> {
    scene.insist("dc-a", restore("bucket", name, "")).await?;
    await_done(scene, "dc-a").await
}

async fn await_done(scene: Scene<'_>, place: &str) -> Result<Json> {
    let report = async || scene.send(place, admin("GET", "bucket", "restore")).await.json();
    scene.until(report, |report| report["state"] == "done").await
}

/// dc-b has never had the tombstones, except in the history. A later snapshot must still show the restored objects.
async fn restore_in_a_datacenter_that_joined_after_the_deletes(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put("dc-a", "key", 1).await?;
    snapshot(scene, "dc-a", "old").await?;
    scene.delete("dc-a", "key").await?;
    pass(30).await;
    scene.run("dc-a", "dc add dc-b --nodes 1").await?;
    scene.adopt_new_nodes()?;
    scene.settle().await?;
    scene.insist("dc-b", restore("bucket", "old", "")).await?;
    await_done(scene, "dc-b").await?;
    snapshot(scene, "dc-b", "new").await?;
    scene.call("dc-b", Request::s3("GET", "/bucket--at-new/key"), 200).await.map(drop)
}

/// Of two snapshots with one name, the later one is renamed. The printed undo would then name the other one.
async fn restores_at_the_same_time(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    write(scene, "dc-a", "bucket", OLD).await?;
    snapshot(scene, "dc-a", "old").await?;
    for _ in 0..10 {
        scene.settle().await?;
        let start = |place| scene.insist(place, restore("bucket", "old", ""));
        tokio::try_join!(start("dc-a"), start("dc-b"))?;
        let (a, b) = (await_done(scene, "dc-a").await?, await_done(scene, "dc-b").await?);
        ensure!(a["undo"] != b["undo"], "both are undone by {}", a["undo"]);
    }
    release_all(scene).await
}

/// The bytes belong to the deleted new names. They stay for the snapshot, and go with it, so the restore must copy.
async fn snapshot_and_restore_of_old_names(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let old = write(scene, "dc-a", "bucket", OLD).await?;
    snapshot(scene, "dc-a", "old").await?;
    let renamed = rename_all(scene, &old).await?;
    rename_all(scene, &renamed).await?;
    delete_all(scene, "dc-a", "bucket").await?;
    await_reclaim(scene).await?;
    expect(scene, "bucket--at-old", &old).await?;
    restore_to(scene, "old").await?;
    delete_snapshots(scene).await?;
    await_reclaim(scene).await?;
    expect(scene, "bucket", &old).await?;
    release_all(scene).await
}

/// The writes and the delete of the other side win, although they are earlier than the restore.
async fn restore_during_a_cut(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let old = write(scene, "dc-a", "bucket", OLD).await?;
    snapshot(scene, "dc-a", "old").await?;
    write(scene, "dc-a", "bucket", 40_000..40_010).await?;
    scene.delete("dc-a", "0").await?;
    scene.settle().await?;
    let cut = scene.cut_off(&scene.at("dc-b"))?;
    let mut merged = overwritten(&old, write(scene, "dc-b", "bucket", NEW).await?);
    scene.delete("dc-b", "7").await?;
    merged.remove("7");
    pass(5).await;
    restore_to(scene, "old").await?;
    expect_at(scene, "dc-a", "bucket", &old).await?;
    scene.heal_links(cut)?;
    delete_snapshots(scene).await?;
    await_reclaim(scene).await?;
    expect(scene, "bucket", &merged).await
}

/// dc-a-1 leads the catalog, and so runs the restore. That takes seconds, because it copies renamed objects over slow
/// links. A client writes the last key before its turn.
async fn restore_whose_node_is_killed(scene: Scene<'_>) -> Result<()> {
    let (sizes, last) = (20_000..20_064, "key/20063");
    begin(scene).await?;
    scene.put_all("dc-a", "key", sizes.clone()).await?;
    snapshot(scene, "dc-a", "old").await?;
    let mut wanted = contents_of(sizes);
    let renamed = rename_all(scene, &wanted).await?;
    pass(12).await; // the leaders are then in their places
    let slow = scene.impair("dc-a-1", "dc-a-2,dc-a-3", Link { delay_us: 100_000, ..Link::default() })?;
    scene.insist("dc-a", restore("bucket", "old", "")).await?;
    scene.put("dc-a", last, NEW.start).await?;
    let (until, mut restored) = (scene.now() + EVENTUALLY, 0);
    while restored < 10 && scene.now() < until {
        sleep(Duration::from_millis(100)).await;
        restored = keys(scene, "dc-a", "bucket").await?.iter().filter(|key| wanted.contains_key(*key)).count();
    }
    ensure!((10..48).contains(&restored), "with {restored} keys, the restore is not in its middle");
    scene.kill("dc-a-1").await?;
    let report = await_done(scene, "dc-a-2").await?;
    scene.heal_links(slow)?;
    scene.start("dc-a-1");
    await_reclaim(scene).await?;
    wanted.insert(last.to_owned(), Value(NEW.start).bytes());
    expect(scene, "bucket", &wanted).await?;
    ensure!(report["restored"] == 63 && report["deleted"] == 64 && report["kept"] == 1, "{report}");
    let undo = report["undo"].as_str().context("the snapshot before the restore")?;
    expect(scene, &format!("bucket--at-{undo}"), &renamed).await
}
