//! Backups to the simulated cloud store. The checks at the end of every run compare each backup with its bucket.

use anyhow::{Result, ensure};

use super::scene::{SIZES, Scene, mentions, pass};
use super::{Scenario, scenario, shape};
use crate::backups::{stored, verify};
use crate::cloud::Mode;
use crate::requests::Request;
use crate::testbed::DiskChange;

pub(super) const TO: &str = "cloud/safe";

pub fn all() -> Vec<Scenario> {
    let short_logs = shape(2, 1).partitions(2).with("log", "retain_bytes", 8 << 10);
    let short_days = || shape(2, 1).with("lifecycle", "day_seconds", 20);
    vec![
        scenario!(backup_through_an_outage_and_kills, shape(1, 3).groups(2), BackupPassesFailure),
        scenario!(backup_of_a_key_that_changes_during_its_upload, shape(1, 1), BackupMissesOverwrite),
        scenario!(backup_with_a_request_that_arrives_late, shape(1, 1), BackupTrustsTimeouts),
        scenario!(backup_after_a_gap_in_the_log, short_logs, BackupIgnoresGap),
        scenario!(backup_of_a_forgotten_datacenter, shape(2, 1), BackupDropsLostWrite),
        scenario!(backup_of_a_rebuilt_datacenter, shape(2, 1), BackupDropsLostWrite),
        scenario!(backup_when_another_survivor_forgets, shape(3, 1).code([0, 0, 0]), BackupDropsLostWrite),
        scenario!(backup_when_another_datacenter_is_rebuilt, shape(3, 1).code([0, 0, 0]), BackupDropsLostWrite),
        scenario!(expiry_during_an_outage_of_the_backup, short_days(), ExpiryIgnoresBackup),
        scenario!(backup_keeps_what_expires, short_days(), BackupPassesExpiry),
        scenario!(backup_lists_what_it_has_missed, short_days()),
        scenario!(backup_does_not_count_misses_that_it_only_suspects, short_days().partitions(2)),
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

async fn has_no(scene: Scene<'_>, key: &str) -> Result<()> {
    scene.until(async || stored(scene.0, TO).contains_key(key), |has| !has).await.map(drop)
}

/// Keys that begin with `short` expire after one day.
async fn begin_with_expiry(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let rule = "<LifecycleConfiguration><Rule><ID>r</ID><Filter><Prefix>short</Prefix></Filter><Status>Enabled</Status>\
                <Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>";
    scene.insist("dc-a", Request::s3("PUT", "/bucket?lifecycle").document(rule)).await?;
    scene.settle().await
}

async fn is_present(scene: Scene<'_>, key: &str) -> bool {
    !scene
        .insist("dc-a", Request::s3("GET", format!("/bucket?prefix={key}")))
        .await
        .is_ok_and(|it| it.listed().is_empty())
}

async fn expiry_during_an_outage_of_the_backup(scene: Scene<'_>) -> Result<()> {
    begin_with_expiry(scene).await?;
    scene.cloud.set(Mode::Down);
    for place in ["dc-a", "dc-b"] {
        scene.put(place, &format!("short-{place}"), 100).await?;
    }
    pass(200).await;
    scene.cloud.set(Mode::Up);
    has(scene, "short-dc-a", 100).await?;
    has(scene, "short-dc-b", 100).await?;
    scene.until(async || is_present(scene, "short").await, |is| !is).await.map(drop)
}

async fn backup_keeps_what_expires(scene: Scene<'_>) -> Result<()> {
    begin_with_expiry(scene).await?;
    scene.put("dc-b", "short", 100).await?;
    scene.until(async || is_present(scene, "short").await, |is| *is).await?;
    scene.until(async || is_present(scene, "short").await, |is| !is).await?;
    scene.run("dc-a", "backup verify bucket").await?;
    verify(scene.0).await?;
    has(scene, "short", 100).await
}

async fn backup_does_not_count_misses_that_it_only_suspects(scene: Scene<'_>) -> Result<()> {
    begin_with_expiry(scene).await?;
    scene.run("dc-b", "dc remove dc-a").await?;
    scene.retire(&scene.at("dc-a")).await?;
    let status = scene.shown("dc-b", "replication status", |it| it["backups"][0]["missed"] == 2).await?;
    let problem = status["backups"][0]["problem"].as_str().unwrap_or_default();
    ensure!(problem.contains("objects may have expired"), "{problem}");
    Ok(())
}

async fn backup_lists_what_it_has_missed(scene: Scene<'_>) -> Result<()> {
    begin_with_expiry(scene).await?;
    scene.cloud.set(Mode::Down);
    scene.put("dc-b", "short", 100).await?;
    pass(29 * 20).await;
    ensure!(is_present(scene, "short").await);
    scene.until(async || is_present(scene, "short").await, |is| !is).await?;
    scene.cloud.set(Mode::Up);
    let status = scene.shown("dc-b", "replication status", |it| it["backups"][0]["missed"] == 1).await?;
    ensure!(status["verdict"] != "ok" && scene.json("dc-a", "backup keys bucket").await[0]["state"] == "missed");
    scene.run("dc-b", "backup acknowledge bucket").await.map(drop)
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
    has_no(scene, "old/20000").await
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

/// The backup keeps these objects under their keys, also through a comparison, and a restore returns them.
async fn expect_kept(scene: Scene<'_>, kept: [(&str, usize); 2]) -> Result<()> {
    scene.settle().await?;
    scene.run("dc-b", "backup verify bucket").await?;
    verify(scene.0).await?;
    scene.run("dc-b", &format!("backup restore restored --from {TO}")).await?;
    for (key, size) in kept {
        let found = scene.insist("dc-b", Request::s3("GET", format!("/restored/{key}"))).await?.body.len();
        ensure!(found == size, "the backup has {found} bytes of {key}");
    }
    Ok(())
}

async fn expect_lost_writes(scene: Scene<'_>) -> Result<()> {
    expect_kept(scene, [("old/20001", 100), ("only", 200)]).await
}

async fn backup_of_a_forgotten_datacenter(scene: Scene<'_>) -> Result<()> {
    lose_writes(scene).await?;
    scene.forget("dc-b", "dc-a").await?;
    has_no(scene, "old/20000").await?;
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
    expect_kept(scene, [("old/20001", 50_000), ("only", 50_001)]).await?;
    has(scene, "removed", 50_002).await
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
