//! Writes that lose against a change of another datacenter (`no-quiet-loser`).

use anyhow::{Context, Result, ensure};
use meridian_simulator::Link;

use super::scene::{Scene, pass, put, row};
use super::{Scenario, scenario, shape};
use crate::protection::{UNREVIEWED, checks_at};
use crate::requests::Request;

/// The sizes of the losers, and the keys that dc-b deletes at once, and after a write of its own.
const LOSERS: [(usize, &str); 2] = [(20_000, "deleted"), (20_001, "written-and-deleted")];

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(losers_of_deletes_are_restored, shape(2, 1), UnseenLoserDeleted),
        scenario!(conflicting_saves_appear_side_by_side, shape(3, 1).partitions(2)),
        scenario!(later_delete_ends_a_loser, shape(2, 1)),
        scenario!(conflicts_are_shown_until_their_review, shape(2, 3)),
    ]
}

/// Returns when reclaim has seen the losers.
async fn lose_against_deletes(scene: Scene<'_>) -> Result<()> {
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    for (size, key) in LOSERS {
        scene.put("dc-a", key, size).await?;
    }
    pass(1).await;
    scene.put("dc-b", LOSERS[1].1, 1).await?;
    for (_, key) in LOSERS {
        scene.delete("dc-b", key).await?;
    }
    scene.heal_links(cut)?;
    scene.settle().await?;
    pass(90).await;
    scene.eventually("C13", "", async || crate::run::is_reclaimed(&scene).await).await
}

async fn losers_of_deletes_are_restored(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    lose_against_deletes(scene).await?;
    for ((size, key), place) in LOSERS.into_iter().zip(["dc-a", "dc-b"]) {
        scene.expect("dc-a,dc-b", key, None).await?;
        let listed = scene.json(place, "replication conflicts").await;
        let id = row(&listed, "key", key)["restore_id"].as_str().with_context(|| format!("{key} in {listed}"))?;
        scene.run(place, &format!("replication restore bucket/{key} {id}")).await?;
        scene.settle().await?;
        scene.expect("dc-a,dc-b", key, Some(size)).await?;
    }
    Ok(())
}

/// Only files get a copy, each loser one, and a copy that was deleted does not return.
async fn conflicting_saves_appear_side_by_side(scene: Scene<'_>) -> Result<()> {
    let save = async |place, key, size| {
        scene.call(place, put(key, size).header("x-amz-meta-meridian-file", "7"), 200).await.map(drop)
    };
    scene.begin().await?;
    let cuts = [scene.cut_off(&scene.at("dc-a"))?, scene.cut_off(&scene.at("dc-b"))?];
    for (place, size) in [("dc-a", 20_000), ("dc-a", 20_001), ("dc-b", 20_002), ("dc-c", 20_003)] {
        save(place, "d/report.odt", size).await?;
        save(place, "d/same", 1).await?;
        scene.put(place, "d/object", size).await?;
        pass(1).await;
    }
    cuts.into_iter().try_for_each(|cut| scene.heal_links(cut))?;
    let listed = async || scene.list("dc-c", "d/").await.unwrap_or_default();
    scene.until(listed, |keys| keys.len() >= 5).await?;
    pass(10).await;
    let keys = listed().await;
    let found: Vec<_> = keys.iter().map(|(key, value)| (key.split(" 20").next().unwrap_or(key), value.0)).collect();
    let copies = [("d/report (conflict dc-a", 20_001), ("d/report (conflict dc-b", 20_002)];
    ensure!(found == [("d/object", 20_003), copies[0], copies[1], ("d/report.odt", 20_003), ("d/same", 1)], "{keys:?}");
    let copy = keys.keys().nth(1).context("a copy")?.replace(' ', "%20").replace('(', "%28").replace(')', "%29");
    scene.expect("dc-a,dc-b,dc-c", &copy, Some(20_001)).await?;
    scene.delete("dc-b", &copy).await?;
    scene.restart("dc-a").await?;
    scene.settle().await?;
    pass(10).await;
    scene.expect("dc-a,dc-b,dc-c", &copy, None).await
}

async fn later_delete_ends_a_loser(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    lose_against_deletes(scene).await?;
    scene.delete("dc-b", LOSERS[0].1).await?;
    scene.settle().await?;
    let listed = scene.json("dc-a", "replication conflicts").await;
    let kept = LOSERS.map(|(_, key)| row(&listed, "key", key)["restore_id"].is_string());
    ensure!(kept == [false, true], "{listed}");
    Ok(())
}

/// A restart, a plain listing, and the review of another bucket leave the check. A later conflict raises it again.
async fn conflicts_are_shown_until_their_review(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.insist("dc-a", Request::s3("PUT", "/other")).await?;
    for _ in 0..2 {
        lose_against_deletes(scene).await?;
        scene.restart("dc-a").await?;
        scene.settle().await?;
        scene.run("dc-a", "replication conflicts").await?;
        scene.run("dc-a", "replication conflicts --review --bucket other").await?;
        for node in scene.nodes() {
            let checks = checks_at(&scene, &node).await;
            ensure!(checks.iter().any(|(id, _)| id == UNREVIEWED), "{} shows {checks:?}", node.machine.name);
        }
        let review = async { scene.run("dc-b-2", "replication conflicts --review --bucket bucket").await.map(drop) };
        scene.raises("dc-a", &["conflicts-unreviewed"], review).await?;
    }
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    let partial = scene.command(Some(&scene.node("dc-a")), "replication conflicts --review").await;
    ensure!(partial.as_ref().is_err_and(|text| text.contains("dc-b are not marked")), "{partial:?}");
    scene.heal_links(cut)
}
