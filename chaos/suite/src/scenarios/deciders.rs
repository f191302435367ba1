//! Conditional writes in several datacenters (`one-winner`).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use meridian_simulator::Link;

use super::scene::{Scene, pass, put, request};
use super::{Scenario, scenario, shape};
use crate::history::Value;
use crate::plan::Settings;
use crate::requests::Request;
use crate::testbed::LOGS_CUT;
use crate::workloads::Creation;

pub fn all() -> Vec<Scenario> {
    let spread = |datacenters| Settings { partitions: 4, distance_ms: 50, ..shape(datacenters, 1) };
    vec![
        scenario!(creations_race_in_all_datacenters, spread(3), MandateIgnored),
        scenario!(conditional_writes_need_few_round_trips, spread(2)),
        scenario!(decider_follows_the_writer, spread(2)),
        scenario!(decider_stays_with_its_own_writer, spread(2)),
        scenario!(conditions_during_a_cut, spread(2)),
        scenario!(new_decider_waits_for_earlier_writes, shape(3, 1), MandateBeforeWrites),
        scenario!(new_node_decides_nothing, shape(2, 1)),
        scenario!(released_lock_is_taken_again_at_once, spread(2)),
        scenario!(forwarded_commit_follows_its_files, spread(2)),
        scenario!(conditional_delete_keeps_a_newer_write, shape(2, 1), MatchedDeleteIsOrdinary),
        scenario!(forgotten_decider_has_one_heir, spread(3)),
        scenario!(removed_decider_has_one_heir, spread(3)),
        scenario!(conditional_write_keeps_its_bytes_in_place, shape(2, 1)),
    ]
}

pub(super) fn create(key: &str, size: usize) -> Request {
    put(key, size).header("if-none-match", "*")
}

pub(super) async fn decider(scene: Scene<'_>, place: &str) -> String {
    scene.json(place, "bucket show bucket").await["decider"].as_str().unwrap_or("each").to_owned()
}

/// Each kind of request races against each kind, from all of `places`.
pub(super) async fn race(scene: Scene<'_>, places: &[&str]) -> Result<()> {
    for (first, second) in Creation::ALL.into_iter().flat_map(|one| Creation::ALL.map(|other| (one, other))) {
        let key = format!("{first:?}-{second:?}");
        let attempt = async |(index, place): (usize, &&str)| {
            let (creation, value) = ([first, second][index % 2], Value(1000 + scene.new_number()));
            let response = creation.send(&scene, &scene.node(place), "bucket", &key, value).await;
            response.map(|response| (response.status, value)).context("a request without a condition has failed")
        };
        let outcomes =
            join_all(places.iter().enumerate().map(attempt)).await.into_iter().collect::<Result<Vec<_>>>()?;
        let (won, lost): (Vec<_>, Vec<_>) = outcomes.iter().partition(|(status, _)| *status < 300);
        let has_lost = |(status, _): &(u16, Value)| [409, 412].contains(status);
        ensure!(won.len() == 1 && lost.iter().all(has_lost), "the creators of {key} got {outcomes:?}");
    }
    Ok(())
}

async fn creations_race_in_all_datacenters(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    race(scene, &["dc-a", "dc-b", "dc-c"]).await
}

/// The decider waits for no other datacenter. The first request of dc-b also opens a connection.
async fn conditional_writes_need_few_round_trips(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.call("dc-b", create("first", 1), 200).await?;
    // A message takes up to a quarter longer than the distance.
    let round_trip = Duration::from_millis(scene.settings.distance_ms * 5 / 2);
    for (place, limit) in [("dc-a", round_trip / 4), ("dc-b", 2 * round_trip)] {
        for number in 0..10 {
            let call = scene.call(place, create(&format!("{place}/{number}"), 1), 200).await?.call;
            ensure!(call.ended - call.began <= limit, "{place}: {call:?}");
        }
    }
    Ok(())
}

/// Afterwards, all partitions decide in dc-b without dc-a.
async fn decider_follows_the_writer(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    for second in 0..45 {
        let response = scene.call("dc-b", create(&format!("early/{second}"), 1), 200).await?;
        let expected = if second < 15 { "dc-a" } else { response.header("x-meridian-decided-in") };
        ensure!(response.header("x-meridian-decided-in") == expected, "it has moved after {second} writes");
        pass(1).await;
    }
    ensure!(decider(scene, "dc-a").await == "dc-b");
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    for number in 0..20 {
        scene.call("dc-b", create(&format!("late/{number}"), 1), 200).await?;
    }
    scene.call("dc-b", create("early/0", 2), 412).await?;
    scene.call("dc-a", create("late/0", 2), 503).await?;
    scene.heal_links(cut)
}

async fn decider_stays_with_its_own_writer(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    for second in 0..60 {
        let place = if second % 10 == 0 { "dc-a" } else { "dc-b" };
        scene.call(place, create(&format!("{second}"), 1), 200).await?;
        pass(1).await;
    }
    ensure!(decider(scene, "dc-b").await == "dc-a");
    Ok(())
}

async fn conditions_during_a_cut(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    scene.call("dc-a", create("lock", 1), 200).await?;
    // A restart must not make the node forget that conditions have a decider.
    scene.restart("dc-b").await?;
    scene.insist("dc-b", put("plain", 2)).await?;
    for (creation, size) in Creation::ALL.into_iter().zip(10..) {
        let refused = creation.send(&scene, &scene.node("dc-b"), "bucket", "lock", Value(size)).await;
        let refused = refused.context("a request without a condition has failed")?;
        let names_the_way_out = ["dc takeover dc-a", "dc forget dc-a"].iter().all(|text| refused.text().contains(text));
        ensure!(refused.status == 503 && names_the_way_out, "{creation:?}: {}", refused.summary());
    }
    scene.call("dc-b", create("file", 3).header("meridian-conditions", "local"), 200).await?;
    scene.call("dc-b", create("file", 4).header("meridian-conditions", "local"), 412).await?;
    scene.call("dc-b", create("other", 4).header("meridian-conditions", "nearby"), 400).await?;
    let moved = scene.command(Some(&scene.node("dc-b")), "bucket set bucket --conditions dc-b").await;
    ensure!(moved.as_ref().is_err_and(|error| error.contains("dc-a")), "{moved:?}");
    scene.run("dc-b", "bucket set bucket --conditions local").await?;
    ensure!(decider(scene, "dc-b").await == "each");
    scene.call("dc-b", create("other", 5), 200).await?;
    scene.heal_links(cut)?;
    scene.settle().await?;
    scene.run("dc-b", "bucket set bucket --conditions dc-b").await?;
    scene.call("dc-b", create("lock", 6), 412).await?;
    scene.expect("dc-a,dc-b", "lock", Some(1)).await
}

/// The mandate reaches dc-b through dc-c, sooner than the write of dc-a.
async fn new_decider_waits_for_earlier_writes(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let cut = scene.impair("dc-a", "dc-b", LOGS_CUT)?;
    scene.call("dc-a", create("key", 1), 200).await?;
    for (from, to) in [("dc-a", "dc-c"), ("dc-c", "dc-b")] {
        scene.run(from, &format!("bucket set bucket --conditions {to}")).await?;
        scene.shown(to, "bucket show bucket", |it| it["decider"] == to).await?;
        if to == "dc-c" {
            scene.call(to, create("other", 2), 200).await?;
        }
    }
    let second = scene.send("dc-b", create("key", 3)).await;
    ensure!([412, 503].contains(&second.status), "the key was created twice: {}", second.summary());
    scene.heal_links(cut)
}

/// Its first requests arrive before its replica of the catalog, which has the feature level.
async fn new_node_decides_nothing(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let cut = scene.impair("dc-a", "dc-b", LOGS_CUT)?;
    scene.call("dc-a", create("key", 1), 200).await?;
    scene.run("dc-b", "node add dc-b-2").await?;
    scene.adopt_new_nodes()?;
    let attempt = async |number: u64| {
        tokio::time::sleep(Duration::from_millis(50 * number)).await;
        scene.send("dc-b-2", create("key", 2)).await.status
    };
    let statuses = join_all((0..60).map(attempt)).await;
    let has_refused = statuses.iter().any(|status| [412, 503].contains(status));
    ensure!(has_refused && !statuses.contains(&200), "the new node has responded with {statuses:?}");
    scene.heal_links(cut)
}

async fn released_lock_is_taken_again_at_once(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    for size in 1..10 {
        scene.call("dc-b", create("lock", size), 200).await?;
        scene.delete("dc-b", "lock").await?;
    }
    scene.call("dc-b", create("lock", 10), 200).await?;
    // The decider must not judge without the delete.
    let cut = scene.impair("dc-a", "dc-b", LOGS_CUT)?;
    scene.delete("dc-b", "lock").await?;
    scene.call("dc-b", create("lock", 11), 503).await?;
    scene.heal_links(cut)?;
    scene.insist("dc-b", create("lock", 12)).await.map(drop)
}

/// The keys fall into all partitions. One has a long log to send.
async fn forwarded_commit_follows_its_files(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.impair("dc-a", "dc-b", Link { us_per_byte: 20, ..Link::default() })?;
    for size in 1..7 {
        let file = format!("file-{size}");
        for _ in 0..20 {
            scene.call("dc-b", put(&file, 1).header("x-amz-meta-long", "x".repeat(1_500)), 200).await?;
        }
        scene.put("dc-b", &file, 2).await?;
        scene.call("dc-b", create(&format!("commit-{size}"), size), 200).await?;
        scene.expect("dc-a", &file, Some(2)).await?;
    }
    Ok(())
}

async fn conditional_delete_keeps_a_newer_write(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let old = scene.put("dc-a", "key", 1).await?;
    scene.settle().await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    scene.put("dc-b", "key", 2).await?;
    pass(1).await;
    scene.call("dc-a", request("DELETE", "key").header("if-match", old.header("etag")), 204).await?;
    scene.expect("dc-a", "key", None).await?;
    scene.heal_links(cut)?;
    scene.settle().await?;
    scene.expect("dc-a,dc-b", "key", Some(2)).await
}

async fn expect_heir(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    ensure!(decider(scene, "dc-c").await == "dc-b");
    scene.call("dc-c", create("early", 2), 412).await?;
    race(scene, &["dc-b", "dc-c"]).await
}

async fn forgotten_decider_has_one_heir(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.call("dc-c", create("early", 1), 200).await?;
    scene.settle().await?;
    scene.forget("dc-c", "dc-a").await?;
    expect_heir(scene).await
}

/// Conditional writes go on while the data of dc-a is handed over.
async fn removed_decider_has_one_heir(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.call("dc-c", create("early", 1), 200).await?;
    let writing = async {
        pass(2).await;
        for number in 0..8 {
            scene.call("dc-c", create(&format!("meanwhile/{number}"), 1), 200).await?;
        }
        Ok(())
    };
    tokio::try_join!(scene.run("dc-b", "dc remove dc-a"), writing)?;
    scene.retire(&scene.at("dc-a")).await?;
    expect_heir(scene).await
}

/// The code of the bucket keeps no copy in the decider.
async fn conditional_write_keeps_its_bytes_in_place(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-a", "bucket set bucket --replication 000").await?;
    scene.settle().await?;
    scene.call("dc-b", create("key", 100), 200).await?;
    scene.call("dc-a", create("key", 200), 412).await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    scene.expect("dc-b", "key", Some(100)).await?;
    scene.heal_links(cut)
}
