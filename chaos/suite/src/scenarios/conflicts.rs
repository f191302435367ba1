//! Writes that lose against a change of another datacenter (`no-quiet-loser`).

use anyhow::{Context, Result, ensure};
use meridian_simulator::Link;

use super::scene::{Scene, pass, row};
use super::{Scenario, scenario, shape};
use crate::protection::{UNREVIEWED, checks_at};
use crate::requests::Request;

/// The sizes of the losers, and the keys that dc-b deletes at once, and after a write of its own.
const LOSERS: [(usize, &str); 2] = [(20_000, "deleted"), (20_001, "written-and-deleted")];

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(losers_of_deletes_are_restored, shape(2, 1), UnseenLoserDeleted),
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
