//! `meridian dc takeover`: another datacenter decides in place of one that does not respond
//! (`late-decisions-never-apply`).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_simulator::Link;
use serde_json::{Value as Json, json};

use super::deciders::{create, decider, race};
use super::scene::{Scene, pass, put, request, row, rows};
use super::{Scenario, scenario, shape};
use crate::requests::Request;
use crate::testbed::LOGS_CUT;

/// The size of the late write of the key `new`.
const LATE: usize = 20_000;
const RETAIN_BYTES: u64 = 8 << 10;

pub fn all() -> Vec<Scenario> {
    let short_logs = shape(2, 1).with("log", "retain_bytes", RETAIN_BYTES);
    vec![
        scenario!(late_decisions_are_reverted, shape(2, 1), LateDecisionApplies),
        scenario!(late_versions_are_reverted, shape(3, 1)),
        scenario!(late_decisions_of_a_home_are_reverted, shape(3, 1)),
        scenario!(late_decisions_in_a_full_copy_are_reverted, short_logs, CopiedLateDecisionApplies),
        scenario!(heir_waits_for_the_agreement, shape(3, 1), TakeoverWithoutAgreement),
        scenario!(succession_needs_all_other_datacenters, shape(3, 1)),
        scenario!(succession_covers_deciders_and_homes, shape(2, 1)),
        scenario!(deposed_decider_outlives_its_heir, shape(3, 1)),
    ]
}

async fn replace(scene: Scene<'_>, place: &str, key: &str, size: usize) -> Result<()> {
    let etag = scene.call(place, request("HEAD", key), 200).await?.header("etag").to_owned();
    scene.call(place, put(key, size).header("if-match", etag), 200).await.map(drop)
}

/// Both sides of a cut decide, the deposed one last. Returns when reclaim has seen the losers.
async fn decide_on_both_sides(scene: Scene<'_>, others: &str) -> Result<()> {
    for (key, size) in [("replaced", 1), ("deleted", 2), ("raced", 3)] {
        scene.call("dc-a", create(key, size), 200).await?;
    }
    scene.settle().await?;
    let cut = scene.impair("dc-a", others, Link::CUT)?;
    scene.run("dc-b", "dc takeover dc-a").await?;
    replace(scene, "dc-b", "raced", 4).await?;
    pass(1).await;
    replace(scene, "dc-a", "replaced", 5).await?;
    replace(scene, "dc-a", "raced", 6).await?;
    scene.call("dc-a", request("DELETE", "deleted").header("if-match", "*"), 204).await?;
    scene.call("dc-a", create("new", LATE), 200).await?;
    scene.put("dc-a", "plain", 7).await?;
    if scene.settings.options.iter().any(|option| option.1 == "retain_bytes") {
        scene.put_all("dc-a", "filler", 100..250).await?;
        let log_bytes = |status: &Json| row(&status["datacenters"], "name", "dc-a")["log_bytes"].as_u64().unwrap_or(0);
        scene.shown("dc-a", "replication status", |status| (1..=RETAIN_BYTES).contains(&log_bytes(status))).await?;
    }
    scene.heal_links(cut)?;
    scene.settle().await?;
    pass(90).await;
    scene.eventually("C13", "", async || crate::run::is_reclaimed(&scene).await).await?;
    let all = format!("dc-a,{others}");
    for (key, size) in
        [("replaced", Some(1)), ("deleted", Some(2)), ("raced", Some(4)), ("new", None), ("plain", Some(7))]
    {
        scene.expect(&all, key, size).await?;
    }
    let listed = scene.json("dc-b", "replication conflicts").await;
    let id = row(&listed, "key", "new")["restore_id"].as_str().with_context(|| format!("{listed}"))?;
    scene.run("dc-b", &format!("replication restore bucket/new {id}")).await?;
    scene.settle().await?;
    scene.expect(&all, "new", Some(LATE)).await
}

/// Afterwards, the deposed datacenter can be the decider again.
async fn late_decisions_are_reverted(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    decide_on_both_sides(scene, "dc-b").await?;
    ensure!(decider(scene, "dc-a").await == "dc-b");
    scene.run("dc-a", "bucket set bucket --conditions dc-a").await?;
    replace(scene, "dc-a", "raced", 8).await?;
    scene.settle().await?;
    scene.expect("dc-a,dc-b", "raced", Some(8)).await?;
    race(scene, &["dc-a", "dc-b"]).await
}

async fn late_decisions_of_a_home_are_reverted(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-a", "bucket set bucket --home dc-a").await?;
    decide_on_both_sides(scene, "dc-b,dc-c").await?;
    scene.run("dc-a", "bucket set bucket --home dc-c").await?;
    replace(scene, "dc-a", "raced", 8).await
}

async fn late_decisions_in_a_full_copy_are_reverted(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    decide_on_both_sides(scene, "dc-b").await
}

async fn late_versions_are_reverted(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    scene.insist("dc-a", Request::s3("PUT", "/bucket?versioning").document(versioning)).await?;
    decide_on_both_sides(scene, "dc-b,dc-c").await
}

/// Only dc-c has a write of dc-a. It responds to the probe of dc-b, and then no longer.
async fn heir_waits_for_the_agreement(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let far = scene.impair("dc-a", "dc-b", Link::CUT)?;
    scene.call("dc-a", create("key", 1), 200).await?;
    scene.until(async || scene.send("dc-c", request("HEAD", "key")).await.status, |status| *status == 200).await?;
    let near = scene.impair("dc-a", "dc-c", Link::CUT)?;
    let cutting = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        scene.impair("dc-b", "dc-c", LOGS_CUT)
    };
    let heir = scene.node("dc-b");
    let (begun, logs) = tokio::join!(scene.command(Some(&heir), "dc takeover dc-a"), cutting);
    ensure!(begun.as_ref().is_err_and(|text| text.contains("when dc-c has agreed")), "{begun:?}");
    scene.call("dc-b", create("key", 2), 503).await?;
    scene.heal_links(logs?)?;
    scene.eventually("C17", "", async || scene.command(Some(&heir), "dc takeover dc-a").await).await?;
    scene.until(async || scene.send("dc-b", create("key", 3)).await.status, |status| *status == 412).await?;
    [far, near].into_iter().try_for_each(|cut| scene.heal_links(cut))?;
    scene.settle().await?;
    scene.expect("dc-a,dc-b,dc-c", "key", Some(1)).await
}

async fn succession_needs_all_other_datacenters(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let cut = scene.impair("dc-b", "dc-a,dc-c", Link::CUT)?;
    for (line, reason) in [
        ("dc takeover dc-a", "dc-c can't be reached"),
        ("dc takeover dc-b", "must be two members"),
        ("dc takeover dc-z", "must be two members"),
        ("dc takeover dc-a --by dc-c", "a node of dc-c"),
    ] {
        let refused = scene.command(Some(&scene.node("dc-b")), line).await;
        ensure!(refused.as_ref().is_err_and(|text| text.contains(reason)), "{refused:?}");
    }
    scene.heal_links(cut)?;
    scene.settle().await?;
    ensure!(decider(scene, "dc-b").await == "dc-a");
    let moved = scene.json("dc-b", "dc takeover dc-a").await;
    ensure!(moved["is_forced"] == false && decider(scene, "dc-b").await == "dc-b", "{moved}");
    Ok(())
}

async fn succession_covers_deciders_and_homes(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-a", "bucket create homed --home dc-a").await?;
    scene.run("dc-a", "bucket create each").await?;
    scene.run("dc-a", "bucket set each --conditions local").await?;
    scene.run("dc-b", "bucket create own").await?;
    scene.settle().await?;
    let status = scene.json("dc-b", "status").await;
    let notice = row(&status["notices"], "id", "conditions-local")["text"].as_str();
    ensure!(notice.is_some_and(|text| text.ends_with("in each")), "{status}");
    scene.kill("dc-a").await?;
    let roles = |done: Json| rows(&done["buckets"]).map(|it| json!([it["name"], it["is_home"]])).collect::<Json>();
    let expected = json!([["bucket", false], ["homed", true]]);
    ensure!(roles(scene.json("dc-b", "dc takeover dc-a --dry-run").await) == expected);
    scene.call("dc-b", create("key", 1), 503).await?;
    ensure!(roles(scene.json("dc-b", "dc takeover dc-a").await) == expected);
    ensure!(roles(scene.json("dc-b", "dc takeover dc-a").await) == json!([]));
    scene.call("dc-b", create("key", 1), 200).await?;
    scene.call("dc-b", Request::s3("PUT", "/homed/key"), 200).await?;
    scene.start("dc-a");
    Ok(())
}

/// Nobody is left to revert the late write, and it must not stop the log of dc-a.
async fn deposed_decider_outlives_its_heir(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let cut = scene.impair("dc-a", "dc-b,dc-c", Link::CUT)?;
    scene.run("dc-b", "dc takeover dc-a").await?;
    scene.call("dc-a", create("late", 1), 200).await?;
    scene.retire(&scene.at("dc-b")).await?;
    scene.heal_links(cut)?;
    let forget = async || scene.command(Some(&scene.node("dc-c")), "dc forget dc-b --lost").await;
    scene.eventually("C17", "", forget).await?;
    scene.settle().await?;
    scene.expect("dc-a,dc-c", "late", Some(1)).await?;
    race(scene, &["dc-a", "dc-c"]).await
}
