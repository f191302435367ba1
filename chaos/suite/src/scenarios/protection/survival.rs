//! The status is green exactly while the voters and the files survive the loss of a node (`green-survives-one-loss`).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_simulator::FREE_BYTES;
use serde_json::Value as Json;

use crate::protection::checks_at;
use crate::requests::Request;
use crate::scenarios::layouts::{SIZES, begin, coded, convert};
use crate::scenarios::scene::{Scene, pass, put, row, rows};
use crate::scenarios::{Scenario, scenario, shape};

/// The checks that say that a group or a volume survives less than it should.
const OF_PROTECTION: [&str; 6] = [
    "group-unavailable",
    "metadata-replicas-missing",
    "copies-missing",
    "too-few-copies",
    "mirrors-missing",
    "segments-missing",
];

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(green_only_when_a_replacement_votes, shape(2, 3).groups(2)),
        scenario!(check_of_a_voter_that_is_behind, shape(1, 3)),
        scenario!(check_of_too_few_copies, shape(1, 3).code([0, 0, 0])),
        scenario!(splits_moves_and_new_volumes_raise_no_check, shape(1, 3).partitions(4)),
        scenario!(converted_volumes_miss_no_copy, coded(3, 3)),
        scenario!(notices_of_one_disk_and_of_a_shared_drive, shape(1, 1).code([0, 0, 0])),
    ]
}

async fn run(scene: Scene<'_>, line: &str) -> Result<()> {
    scene.run("dc-a", line).await.map(drop)
}

/// Fails at the first status of `place` that doubts the protection, within so many seconds.
async fn stays_protected(scene: Scene<'_>, place: &str, seconds: u64) -> Result<()> {
    let until = scene.now() + Duration::from_secs(seconds);
    while scene.now() < until {
        let status = scene.json(place, "status").await;
        let raised = rows(&status["checks"]).find(|check| OF_PROTECTION.iter().any(|id| check["id"] == *id));
        ensure!(raised.is_none(), "a passing state has raised {raised:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Another datacenter is asked. A second node is stopped at the first moment at which it shows no check.
async fn green_only_when_a_replacement_votes(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.retire(&scene.at("dc-a-3")).await?;
    let replace = async || scene.command(Some(&scene.node("dc-a-1")), "node replace --lost dc-a-3 dc-a-4").await;
    scene.eventually("C17", "", replace).await?;
    let shown = async || checks_at(&scene, &scene.node("dc-b")).await;
    let checks = shown().await;
    ensure!(checks.iter().any(|(id, _)| id == "metadata-replicas-missing"), "dc-b shows only {checks:?}");
    scene.adopt_new_nodes()?;
    scene.as_soon_as("the status is green", async || shown().await.is_empty()).await?;
    scene.kill("dc-a-2").await?;
    scene.insist("dc-a-1", put("after", 30_000)).await?;
    scene.expect_all("dc-a-4", "key", SIZES).await?;
    scene.start("dc-a-2");
    Ok(())
}

/// Gossip finds the node, and it responds, but it stores no entry.
async fn check_of_a_voter_that_is_behind(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.simulator().stall_disk(scene.node("dc-a-3").machine.number, Duration::from_secs(30));
    scene.insist("dc-a-1", put("key", 0)).await?;
    let status = scene.json("dc-a-1", "status").await;
    let text = row(&status["checks"], "id", "metadata-replicas-missing")["text"].to_string();
    ensure!(text.contains("dc-a-3 is behind"), "{}", status["checks"]);
    scene.shown("dc-a-1", "status", |status| rows(&status["checks"]).count() == 0).await.map(drop)
}

/// The check names what the copies wait for.
async fn check_of_too_few_copies(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let waits_for = async |reason: &str| {
        let has_reason = |it: &Json| row(&it["checks"], "id", "too-few-copies")["text"].to_string().contains(reason);
        scene.shown("dc-a", "status", has_reason).await.map(drop)
    };
    let set_free = |bytes| {
        for node in scene.nodes() {
            scene.simulator().disk_faults(node.machine.number).set_free(Some(bytes));
        }
    };
    run(scene, "repair pause").await?;
    let raise = async || scene.command(None, "class set STANDARD --replication 001").await;
    scene.eventually("C17", "", raise).await?;
    waits_for("repair is paused").await?;
    set_free(540 << 20);
    pass(15).await;
    run(scene, "repair resume").await?;
    waits_for("no other node has room").await?;
    let make_room = async {
        set_free(FREE_BYTES);
        Ok(())
    };
    scene.raises("dc-a", &["too-few-copies"], make_room).await?;
    scene.kill("dc-a-1").await?;
    scene.expect_all("dc-a-2", "key", SIZES).await?;
    scene.start("dc-a-1");
    Ok(())
}

/// With six nodes the group splits, and replicas and volumes move to the new nodes.
async fn splits_moves_and_new_volumes_raise_no_check(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let grow = async {
        for number in 4..=6 {
            run(scene, &format!("node add dc-a-{number}")).await?;
            scene.adopt_new_nodes()?;
        }
        pass(20).await;
        scene.put_all("dc-a-6", "late", SIZES).await?;
        run(scene, "node drain dc-a-2").await
    };
    futures::future::try_join(grow, stays_protected(scene, "dc-a-1", 60)).await?;
    let status = scene.json("dc-a-1", "status").await;
    ensure!(rows(&status["partitions"]).any(|it| it["group"] == 2), "the group has not split: {status}");
    Ok(())
}

/// The console's page Protection and the status agree: after each conversion, and while a segment is missing.
async fn converted_volumes_miss_no_copy(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let short = async || {
        let shown = scene.send("dc-a-1", Request::rest("GET", "/admin/v1/protection")).await.json();
        shown["classes"]["STANDARD"]["short_volumes"].as_u64()
    };
    for layout in ["2+1", "2+1,scope=each", "5+4,scope=across", "none", "2+1"] {
        convert(scene, layout).await?;
        scene.until(short, |count| *count == Some(0)).await?;
        stays_protected(scene, "dc-a-1", 2).await?;
    }
    scene.kill("dc-a-3").await?;
    scene.until(short, |count| *count > Some(0)).await?;
    scene.start("dc-a-3");
    scene.until(short, |count| *count == Some(0)).await.map(drop)
}

async fn notices_of_one_disk_and_of_a_shared_drive(scene: Scene<'_>) -> Result<()> {
    let is_green_with = async |ids: &[&str]| {
        let has_them =
            |status: &Json| rows(&status["notices"]).filter_map(|it| it["id"].as_str()).eq(ids.iter().copied());
        scene.shown("dc-a-1", "status", has_them).await?;
        scene.eventually("C17", "", async || scene.command(Some(&scene.node("dc-a-1")), "status").await).await
    };
    scene.begin().await?;
    let printed = is_green_with(&["one-disk"]).await?;
    printed.find("notice  one-disk (dc-a)").context("the command prints no notice")?;
    run(scene, "node add dc-a-2").await?;
    scene.adopt_new_nodes()?;
    is_green_with(&[]).await?;
    scene.kill("dc-a").await?;
    for node in scene.nodes() {
        scene.simulator().disk(node.machine.number).put_on_drive(&node.machine.home, "sda");
    }
    scene.start("dc-a");
    is_green_with(&["shared-drive"]).await.map(drop)
}
