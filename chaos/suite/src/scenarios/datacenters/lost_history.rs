//! Snapshots and forks of a datacenter that is lost or leaves (`lost-history-fails`).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use meridian_simulator::Link;
use meridian_types::limits::LOG_BATCH_ENTRIES_MAX;
use serde_json::json;

use crate::requests::Request;
use crate::scenarios::scene::{Scene, mentions, pass, request, row, rows};
use crate::snapshots;
use crate::testbed::{BULK_CUT, DiskChange};

const SIZE: usize = 50_000;

/// The snapshot `whole` has the key `old`, and has arrived everywhere.
async fn begin(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put("dc-a", "old", SIZE).await?;
    pass(30).await;
    scene.insist("dc-a", snapshots::create("bucket", "whole")).await?;
    scene.settle().await
}

async fn expect_old(scene: Scene<'_>, place: &str, bucket: &str) -> Result<()> {
    let response = scene.insist(place, Request::s3("GET", format!("/{bucket}/old"))).await?;
    ensure!(response.value(&scene, 0)?.map(|value| value.0) == Some(SIZE), "{bucket} has changed at {place}");
    Ok(())
}

pub async fn forgetting_bytes_of_a_snapshot(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.put("dc-a", "changed", SIZE + 1).await?;
    scene.settle().await?;
    let cut = scene.impair("dc-a", "dc-b", BULK_CUT)?;
    scene.put("dc-a", "changed", SIZE + 2).await?;
    scene.insist("dc-a", snapshots::create("bucket", "late")).await?;
    pass(10).await;
    scene.forget("dc-b", "dc-a").await?;
    scene.heal_links(cut)?;
    let listed = json!([{ "bucket": "bucket", "hold": "snapshot late", "objects": 1, "unknown_writes": false }]);
    scene.shown("dc-b", "dc forget dc-a --lost", |result| result["history"] == listed).await?;
    pass(150).await;
    scene.expect("dc-b", "changed", Some(SIZE + 1)).await?;
    let response = scene.send("dc-b", Request::s3("GET", "/bucket--at-late/changed")).await;
    ensure!(!response.is_definite(), "a lost version is answered with {}", response.summary());
    expect_old(scene, "dc-b", "bucket--at-late").await?;
    let verified = scene.json("dc-b", "replication verify --now").await;
    ensure!(row(&verified["unreadable"], "key", "changed")["kept_by"] == json!(["snapshot late"]), "{verified}");
    scene.insist("dc-b", snapshots::delete("bucket", "late")).await?;
    scene.run("dc-b", "replication verify --now").await.map(drop)
}

/// dc-a is destroyed when dc-b has its snapshot `late` and its fork `branch`, but only a part of one long log.
async fn lose_entries(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.kill("dc-b").await?;
    for _ in 0..=2 * LOG_BATCH_ENTRIES_MAX / 32 {
        try_join_all((0..32).map(|_| scene.insist("dc-a", request("PUT", "busy")))).await?;
    }
    scene.insist("dc-a", snapshots::create("bucket", "late")).await?;
    scene.insist("dc-a", snapshots::fork("bucket", "branch", None)).await?;
    let slow = scene.impair("dc-a", "dc-b", Link { delay_us: 200_000, ..Link::default() })?;
    scene.start("dc-b");
    let arrival = async {
        while !scene.send("dc-b", Request::s3("GET", "/")).await.text().contains("branch") {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), arrival).await.context("the fork has not arrived")?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    pass(5).await;
    scene.heal_links(slow)
}

async fn expect_refusals_and_salvage(scene: Scene<'_>, place: &str) -> Result<()> {
    expect_old(scene, place, "bucket--at-whole").await?;
    let history = scene.insist(place, snapshots::admin("GET", "bucket", "history")).await?.json();
    ensure!(rows(&history["holds"]).filter(|hold| hold["lost_writes"] == true).count() == 2, "{history}");
    for path in ["/bucket--at-late/busy", "/bucket--at-late", "/branch/busy"] {
        scene.call(place, Request::s3("GET", path), 409).await?;
    }
    for line in ["bucket fork bucket rest --at late", "bucket restore bucket --to late"] {
        let refusal = scene.command(Some(&scene.node(place)), line).await;
        ensure!(refusal.as_ref().is_err_and(|text| text.contains("--allow-incomplete")), "{refusal:?}");
    }
    for (fork, at) in [("rest", Some("late")), ("branch", None)] {
        scene.insist(place, snapshots::fork("bucket", fork, at)).await?;
        expect_old(scene, place, fork).await?;
    }
    Ok(())
}

pub async fn forgetting_entries_of_a_snapshot(scene: Scene<'_>) -> Result<()> {
    lose_entries(scene).await?;
    let preview = scene.json("dc-b", "dc forget dc-a --dry-run").await;
    let listed: Vec<_> = rows(&preview["history"]).filter_map(|lost| lost["hold"].as_str()).collect();
    ensure!(listed == ["snapshot late", "fork branch"], "{preview}");
    scene.forget("dc-b", "dc-a").await?;
    scene.settle().await?;
    pass(5).await;
    expect_refusals_and_salvage(scene, "dc-b").await
}

pub async fn rebuild_without_entries_of_a_snapshot(scene: Scene<'_>) -> Result<()> {
    lose_entries(scene).await?;
    scene.start("dc-a");
    scene.settle().await?;
    expect_refusals_and_salvage(scene, "dc-a").await
}

/// Only the snapshot needs the bytes, and only dc-a has them.
pub async fn removal_with_a_snapshot(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.delete("dc-a", "old").await?;
    pass(150).await;
    let preview = scene.json("dc-b", "dc remove dc-a --dry-run").await;
    ensure!(mentions(&preview, "are only in dc-a"), "{preview}");
    scene.run("dc-b", "dc remove dc-a").await?;
    scene.retire(&scene.at("dc-a")).await?;
    pass(150).await;
    expect_old(scene, "dc-b", "bucket--at-whole").await
}
