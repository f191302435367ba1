//! Backups to the simulated cloud store. The checks at the end of every run compare each backup with its bucket.

use anyhow::{Result, ensure};

use super::scene::{SIZES, Scene, mentions, pass};
use super::{Scenario, scenario, shape};
use crate::backups::{stored, verify};
use crate::cloud::Mode;
use crate::requests::Request;
use crate::testbed::DiskChange;

const TO: &str = "cloud/safe";

pub fn all() -> Vec<Scenario> {
    let short_logs = shape(2, 1).partitions(2).with("log", "retain_bytes", 8 << 10);
    vec![
        scenario!(backup_through_an_outage_and_kills, shape(1, 3).partitions(2), BackupPassesFailure),
        scenario!(backup_of_a_key_that_changes_during_its_upload, shape(1, 1), BackupMissesOverwrite),
        scenario!(backup_with_a_request_that_arrives_late, shape(1, 1), BackupTrustsTimeouts),
        scenario!(backup_after_a_gap_in_the_log, short_logs, BackupIgnoresGap),
        scenario!(backup_of_a_forgotten_datacenter, shape(2, 1), BackupDropsLostWrite),
        scenario!(backup_of_a_rebuilt_datacenter, shape(2, 1), BackupDropsLostWrite),
        scenario!(backup_when_another_survivor_forgets, shape(3, 1).code([0, 0, 0]), BackupDropsLostWrite),
        scenario!(backup_when_another_datacenter_is_rebuilt, shape(3, 1).code([0, 0, 0]), BackupDropsLostWrite),
        scenario!(backup_of_a_removed_datacenter, shape(3, 1).code([1, 0, 0])),
    ]
}

/// dc-a backs up a bucket that has objects already.
async fn begin(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.add_remote().await?;
    scene.put_all("dc-a", "old", SIZES).await?;
    scene.run("dc-a", &format!("backup add bucket --to {TO} --deletes")).await?;
    scene.settle().await?;
    verify(scene.0).await?;
    ensure!(stored(scene.0, TO).len() == SIZES.len());
    Ok(())
}

async fn has(scene: Scene<'_>, key: &str, size: usize) -> Result<()> {
    scene.until(async || stored(scene.0, TO).get(key).map(|it| it.len()), |it| *it == Some(size)).await.map(drop)
}

async fn backup_through_an_outage_and_kills(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.cloud.set(Mode::Down);
    scene.put_all("dc-a", "new", SIZES).await?;
    scene.delete("dc-a", "old/20000").await?;
    pass(30).await;
    for node in ["dc-a-1", "dc-a-2", "dc-a-3"] {
        let status = scene.shown(node, "replication status", |it| it["backups"][0]["state"] == "failing").await?;
        let backup = &status["backups"][0];
        ensure!(status["verdict"] != "ok" && mentions(&backup["problem"], "remote cloud"), "{status}");
        ensure!(backup["backlog_keys"] == 17 && backup["lag_ms"].as_u64() >= Some(30_000), "{backup}");
        scene.restart(node).await?;
        pass(10).await;
    }
    scene.cloud.set(Mode::Up);
    Ok(())
}

async fn backup_of_a_key_that_changes_during_its_upload(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.cloud.delay_next_put(5);
    scene.put("dc-a", "key", 100).await?;
    pass(2).await;
    scene.put("dc-a", "key", 200).await.map(drop)
}

async fn backup_with_a_request_that_arrives_late(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.cloud.delay_next_put(40);
    scene.put("dc-a", "key", 100).await?;
    pass(2).await;
    scene.put("dc-a", "key", 200).await?;
    scene.restart("dc-a").await?;
    for size in [200, 100, 200] {
        has(scene, "key", size).await?;
    }
    // Without a restart, the client library repeats the request and reports only its success.
    pass(130).await;
    scene.cloud.delay_next_put(50);
    scene.put("dc-a", "key", 300).await?;
    has(scene, "key", 300).await?;
    scene.put("dc-a", "key", 400).await?;
    pass(60).await;
    has(scene, "key", 400).await
}

async fn backup_after_a_gap_in_the_log(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let cut = scene.cut_off(&scene.at("dc-a"))?;
    scene.delete("dc-b", "old/20000").await?;
    scene.put_all("dc-b", "new", 1..200).await?;
    pass(90).await;
    let (here, there) = (scene.json("dc-a", "backup list").await, scene.json("dc-b", "backup list").await);
    ensure!(here[0]["lag_ms"].as_u64() >= Some(90_000) && there[0]["state"] == "unknown", "{here} {there}");
    scene.heal_links(cut)
}

/// dc-a fails with two writes that only the backup has received. Then dc-b changes the bucket.
async fn lose_writes(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let cut = scene.cut_off(&scene.at("dc-a"))?;
    pass(60).await; // the response to an open poll would arrive after the cut
    for (key, size) in [("old/20001", 100), ("only", 200)] {
        scene.put("dc-a", key, size).await?;
        has(scene, key, size).await?;
    }
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.heal_links(cut)?;
    scene.delete("dc-b", "old/20000").await?;
    scene.put("dc-b", "later", 300).await.map(drop)
}

async fn expect_lost_writes(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    verify(scene.0).await?;
    let kept = stored(scene.0, TO).into_iter().filter(|(name, _)| name.starts_with(".meridian/lost/"));
    let sizes: Vec<usize> = kept.map(|(_, bytes)| bytes.len()).collect();
    ensure!(sizes.contains(&100) && sizes.contains(&200), "the backup has kept only {sizes:?}");
    Ok(())
}

async fn backup_of_a_forgotten_datacenter(scene: Scene<'_>) -> Result<()> {
    lose_writes(scene).await?;
    scene.forget("dc-b", "dc-a").await?;
    expect_lost_writes(scene).await
}

async fn backup_of_a_rebuilt_datacenter(scene: Scene<'_>) -> Result<()> {
    lose_writes(scene).await?;
    scene.start("dc-a");
    expect_lost_writes(scene).await
}

/// Only dc-c and the backup have the bytes of two versions. A client removes a third one.
async fn write_versions_in_dc_c(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    scene.insist("dc-a", Request::s3("PUT", "/bucket?versioning").document(versioning)).await?;
    scene.settle().await?;
    for (key, size) in [("old/20001", 50_000), ("only", 50_001)] {
        scene.put("dc-c", key, size).await?;
        has(scene, key, size).await?;
    }
    let written = scene.put("dc-c", "removed", 50_002).await?;
    has(scene, "removed", 50_002).await?;
    scene.settle().await?;
    scene.delete("dc-b", &format!("removed?versionId={}", written.header("x-amz-version-id"))).await?;
    scene.settle().await
}

async fn expect_lost_versions(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    has(scene, "old/20001", 20_001).await?;
    verify(scene.0).await?;
    let kept = stored(scene.0, TO).into_iter().filter(|(name, _)| name.starts_with(".meridian/lost/"));
    let sizes: Vec<usize> = kept.map(|(_, bytes)| bytes.len()).collect();
    ensure!(sizes == [50_000, 50_001], "the backup has kept {sizes:?}");
    Ok(())
}

async fn backup_when_another_survivor_forgets(scene: Scene<'_>) -> Result<()> {
    write_versions_in_dc_c(scene).await?;
    scene.kill("dc-c").await?;
    scene.restart("dc-b").await?; // it has no report from dc-c now
    scene.forget("dc-b", "dc-c").await?;
    expect_lost_versions(scene).await
}

async fn backup_when_another_datacenter_is_rebuilt(scene: Scene<'_>) -> Result<()> {
    write_versions_in_dc_c(scene).await?;
    scene.change_disks("dc-c", DiskChange::Wipe).await?;
    scene.start("dc-c");
    expect_lost_versions(scene).await
}

/// The successor uploads only what is missing.
async fn backup_of_a_removed_datacenter(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.cloud.set(Mode::Down);
    scene.put("dc-a", "waiting", 100).await?;
    scene.run("dc-b", "dc remove dc-a").await?;
    scene.retire(&scene.at("dc-a")).await?;
    let before = scene.cloud.requests("PUT");
    scene.cloud.set(Mode::Up);
    verify(scene.0).await?;
    ensure!(scene.cloud.requests("PUT") == before + 1, "unchanged objects were uploaded again");
    scene
        .shown("dc-c", "backup list", |it| it[0]["datacenter"] == "dc-b" && it[0]["state"] == "following")
        .await
        .map(drop)
}
