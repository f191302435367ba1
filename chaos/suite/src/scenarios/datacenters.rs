//! Datacenters that join, lose all disks and are rebuilt, return to an old disk, leave, or are forgotten.

mod lost_history;

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::{join_all, try_join_all};
use meridian_simulator::Link;
use serde_json::Value as Json;

use self::lost_history::{
    forgetting_bytes_of_a_snapshot, forgetting_entries_of_a_snapshot, rebuild_without_entries_of_a_snapshot,
    removal_with_a_snapshot,
};
use super::scene::{SIZES, Scene, mentions, pass, put, row, rows};
use super::{Scenario, scenario, shape};
use crate::plan::Settings;
use crate::requests::Request;
use crate::testbed::{BULK_CUT, DiskChange};

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(rebuild_without_a_peer, shape(3, 1)),
        scenario!(rebuild_until_a_peer_is_forgotten, shape(3, 1)),
        scenario!(rebuild_after_lost_bytes, shape(2, 1), LostWritesNotReverted),
        // The log races with the start of the copy. Without a delay it wins about one round in three.
        scenario!(rebuild_after_deletes, Settings { distance_ms: 0, ..shape(2, 1) }, LogsPulledBeforeCopy),
        scenario!(rebuild_whose_only_mirror_is_lost, shape(2, 3)),
        scenario!(rebuild_of_three_nodes, shape(2, 3)),
        scenario!(rebuild_with_slow_peers, shape(2, 3)),
        scenario!(rebuild_of_two_replicas_after_a_delete, shape(2, 2)),
        scenario!(blob_deletes_during_a_rebuild, shape(2, 1)),
        scenario!(blob_deletes_during_a_rebuild_of_three_nodes, shape(2, 3)),
        scenario!(rebuild_before_a_late_log_entry, shape(2, 1)),
        scenario!(rebuild_before_late_bytes, shape(2, 1), MirrorsNotFenced),
        scenario!(rebuild_beside_a_stalled_disk, shape(2, 1)),
        scenario!(node_lost_beside_a_stalled_disk, shape(2, 3).code([1, 0, 0]), MirrorsNotFenced),
        scenario!(rebuild_after_a_delete_in_one_mirror, shape(3, 1).code([2, 0, 0]), DeletesNotRelayed),
        scenario!(forgetting_after_a_delete_in_one_mirror, shape(3, 1).code([2, 0, 0]), DeletesNotRelayed),
        scenario!(blob_changes_during_a_removal, shape(2, 3), LeavingChangesBlobs),
        scenario!(blob_changes_that_a_removal_overtakes, shape(2, 3), LeavingChangesBlobs),
        scenario!(forgetting_beside_a_stalled_disk, shape(3, 1), SurvivorReportsEarly),
        scenario!(old_disk_during_a_cut, shape(2, 1)),
        scenario!(old_disks_of_three_nodes_during_a_cut, shape(2, 3).partitions(4), CursorNotCompared),
        scenario!(old_disk_of_a_running_node, shape(2, 1)),
        scenario!(current_disk_beside_a_stopped_peer, shape(2, 1)),
        scenario!(current_disk_after_a_user_is_disabled, shape(2, 1)),
        scenario!(drill_after_a_datacenter_has_left, shape(3, 1)),
        scenario!(old_disk_with_a_slow_peer, shape(2, 1)),
        scenario!(removal_of_an_heir, shape(3, 1).code([1, 0, 0]), InheritedMirrorsIgnored),
        scenario!(forgetting_bytes_of_a_snapshot, shape(2, 1)),
        scenario!(forgetting_entries_of_a_snapshot, shape(2, 1), LostSnapshotServed),
        scenario!(rebuild_without_entries_of_a_snapshot, shape(2, 1), LostSnapshotServed),
        scenario!(removal_with_a_snapshot, shape(2, 1).code([0, 0, 0])),
        scenario!(growth_of_an_heir, shape(2, 1)),
        scenario!(wait_covers_inherited_volumes, shape(2, 1)),
        scenario!(joining_five_distant_nodes, Settings { distance_ms: 100, ..shape(1, 5).code([0, 0, 0]) }),
        scenario!(joining_while_another_has_not_copied_the_catalog, shape(1, 1).auto()),
        scenario!(joining_with_too_few_nodes, shape(1, 2).code([0, 0, 1])),
    ]
}

async fn begin_with_objects(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "before", SIZES).await?;
    scene.settle().await
}

/// dc-a has an empty disk and reaches no other datacenter. It must not conclude that it is new. Its configuration still
/// names dc-c, for which it must not wait.
async fn rebuild_without_a_peer(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    scene.forget("dc-b", "dc-c").await?;
    scene.put("dc-a", "late", 1).await?;
    scene.settle().await?;
    scene.kill("dc-b").await?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a");
    pass(60).await;
    ensure!(!scene.send("dc-a", put("alone", 1)).await.is_definite(), "dc-a responds as if it were new");
    scene.start("dc-b");
    scene.insist("dc-a", put("after", 2)).await?;
    scene.settle().await?;
    scene.expect_all("dc-a", "before", SIZES).await?;
    scene.expect("dc-a", "late", Some(1)).await?;
    scene.expect("dc-b", "after", Some(2)).await
}

async fn rebuild_until_a_peer_is_forgotten(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    scene.kill("dc-c").await?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a");
    scene.not_ready("dc-a", "dc-c").await?;
    scene.forget("dc-b", "dc-c").await?;
    scene.settle().await?;
    scene.expect_all("dc-a", "before", SIZES).await
}

/// The rows of the last writes of dc-a reach dc-b, but their bytes do not. These writes are reverted and listed.
/// The volumes are registered again, but their bytes can't be copied yet. Then a node with some of them is lost.
async fn rebuild_whose_only_mirror_is_lost(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    let volumes = scene.json("dc-a", "volume list").await;
    let mirrors = rows(&volumes).flat_map(|volume| rows(&volume["copies"])).filter(|it| it["datacenter"] == "dc-b");
    let fullest = mirrors.max_by_key(|it| it["length"].as_u64()).and_then(|it| it["node"].as_str());
    let lost = fullest.context("a mirror")?;
    let cut = scene.impair("dc-a", "dc-b", BULK_CUT)?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a");
    pass(90).await;
    scene.retire(&scene.at(lost)).await?;
    scene.heal_links(cut)?;
    pass(90).await;
    ensure!(rows(&scene.json("dc-a", "dc lost-writes dc-a").await).count() == 0, "its node may still return");
    scene.run("dc-b", &format!("node remove --lost {lost}")).await?;
    scene.settle().await?;
    let listed = scene.json("dc-a", "dc lost-writes dc-a").await;
    ensure!(rows(&listed).count() > 0, "{listed}");
    for size in SIZES {
        let key = format!("before/{size}");
        scene.expect("dc-a,dc-b", &key, Some(size).filter(|_| row(&listed, "key", &key).is_null())).await?;
    }
    scene.put_all("dc-a", "after", SIZES).await
}

async fn rebuild_after_lost_bytes(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put("dc-a", "overwritten", 50_000).await?;
    scene.settle().await?;
    let cut = scene.impair("dc-a", "dc-b", BULK_CUT)?;
    scene.put("dc-a", "overwritten", 50_001).await?;
    scene.put("dc-a", "created", 50_002).await?;
    pass(5).await;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.heal_links(cut)?;
    scene.start("dc-a");
    scene.settle().await?;
    scene.expect("dc-a,dc-b", "overwritten", Some(50_000)).await?;
    scene.expect("dc-a,dc-b", "created", None).await?;
    let lost = scene.json("dc-a", "dc lost-writes dc-a").await;
    let listed: Vec<_> = rows(&lost).map(|write| (write["key"].as_str(), write["now"]["size"].as_u64())).collect();
    ensure!(listed == [(Some("created"), None), (Some("overwritten"), Some(50_000))], "{lost}");
    Ok(())
}

/// The log of dc-b still has the writes that dc-a has deleted, and the tombstones are gone.
async fn rebuild_after_deletes(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    for round in 0..10 {
        let key = format!("deleted/{round}");
        scene.put("dc-b", &key, 50_000).await?;
        scene.settle().await?;
        scene.delete("dc-a", &key).await?;
        pass(30).await;
        scene.change_disks("dc-a", DiskChange::Wipe).await?;
        scene.start("dc-a");
        scene.settle().await?;
        scene.expect("dc-a,dc-b", &key, None).await?;
    }
    Ok(())
}

/// Writes eight blobs in dc-a, and returns their paths.
async fn begin_with_blobs(scene: Scene<'_>) -> Result<Vec<String>> {
    scene.begin().await?;
    let blobs = scene.put_blobs("dc-a", 8).await?;
    scene.settle().await.map(|()| blobs)
}

async fn delete_blobs(scene: Scene<'_>, blobs: &[String]) -> Result<()> {
    for blob in blobs {
        scene.insist("dc-a", Request::rest("DELETE", blob)).await?;
    }
    pass(5).await;
    Ok(())
}

async fn expect_three_deleted(scene: Scene<'_>, blobs: &[String]) -> Result<()> {
    scene.settle().await?;
    pass(10).await;
    for node in scene.nodes() {
        for (number, blob) in blobs.iter().enumerate() {
            let (status, name) = (Request::rest("GET", blob).insist(&scene, &node).await?.status, &node.machine.name);
            ensure!(status == if number < 3 { 404 } else { 200 }, "blob {number} has the status {status} at {name}");
        }
    }
    Ok(())
}

/// Both new replicas are empty, so only the mirror knows what was deleted.
async fn rebuild_of_two_replicas_after_a_delete(scene: Scene<'_>) -> Result<()> {
    let blobs = begin_with_blobs(scene).await?;
    delete_blobs(scene, &blobs[..3]).await?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a");
    expect_three_deleted(scene, &blobs).await
}

/// A datacenter that has not got its volumes back yet must not conclude that a blob does not exist.
async fn blob_deletes_during_a_rebuild(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let blobs = scene.put_blobs("dc-a", 300).await?;
    scene.settle().await?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    let slow = scene.impair("dc-a", "dc-b", Link { delay_us: 100_000, ..Link::default() })?;
    scene.start("dc-a");
    let deletes = blobs.iter().enumerate().map(async |(number, blob)| {
        tokio::time::sleep(Duration::from_millis(100) * number as u32).await;
        let place = ["dc-a", "dc-b"][number % 2];
        let response = scene.send(place, Request::rest("DELETE", blob)).await;
        ensure!(response.status != 404, "{blob} was not found at {place}");
        Ok(response.call.is_done().then_some(blob))
    });
    let deleted = try_join_all(deletes).await?;
    ensure!(deleted[0].is_none() && deleted[299].is_some(), "the deletes did not span the rebuild");
    scene.heal_links(slow)?;
    scene.settle().await?;
    pass(10).await;
    for blob in deleted.into_iter().flatten() {
        for node in scene.nodes() {
            scene.call(&node.machine.name, Request::rest("GET", blob), 404).await?;
        }
    }
    Ok(())
}

async fn blob_deletes_during_a_rebuild_of_three_nodes(scene: Scene<'_>) -> Result<()> {
    blob_deletes_during_a_rebuild(scene).await
}

/// Deletes three blobs, and destroys dc-a when the last of these deletes has reached only dc-c.
async fn lose_after_a_delete_in_one_mirror(scene: Scene<'_>) -> Result<Vec<String>> {
    let blobs = begin_with_blobs(scene).await?;
    delete_blobs(scene, &blobs[..2]).await?;
    let (long, short) = (scene.impair("dc-a", "dc-b", BULK_CUT)?, scene.impair("dc-a", "dc-c", BULK_CUT)?);
    delete_blobs(scene, &blobs[2..3]).await?;
    let screen = scene.run("dc-a", "replication status").await?;
    ensure!(screen.contains("deleted blobs that would return: up to 1"), "{screen}");
    let removal = scene.json("dc-a", "dc remove dc-a --dry-run").await;
    ensure!(mentions(&removal, "1 deletes of dc-a have not reached a mirror"), "{removal}");
    scene.heal_links(short)?;
    let is_safe = |status: &Json| row(&status["exposure"], "datacenter", "dc-a")["deletes_without_copy"] == 0;
    scene.shown("dc-a", "replication status", is_safe).await?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.heal_links(long).map(|()| blobs)
}

async fn rebuild_after_a_delete_in_one_mirror(scene: Scene<'_>) -> Result<()> {
    let blobs = lose_after_a_delete_in_one_mirror(scene).await?;
    scene.start("dc-a");
    expect_three_deleted(scene, &blobs).await
}

async fn forgetting_after_a_delete_in_one_mirror(scene: Scene<'_>) -> Result<()> {
    let blobs = lose_after_a_delete_in_one_mirror(scene).await?;
    scene.forget("dc-b", "dc-a").await?;
    expect_three_deleted(scene, &blobs).await?;
    scene.call("dc-b", Request::rest("GET", format!("/dir/lookup?fileId={}", &blobs[3][1..])), 200).await.map(drop)
}

/// One step of `dc remove dc-a` or `dc forget dc-a`.
fn departure_step(step: &str) -> Request {
    let request = Request::rest("POST", format!("/admin/v1/datacenters/{step}"));
    request.header("content-type", "application/json").body(r#"{"name":"dc-a"}"#)
}

fn waits_for_nothing(progress: &Json) -> bool {
    progress["waits_for"].as_array().is_some_and(Vec::is_empty)
}

/// Once the removal has found nothing left in dc-a, no later change there would reach dc-b.
async fn blob_changes_during_a_removal(scene: Scene<'_>) -> Result<()> {
    let blobs = begin_with_blobs(scene).await?;
    let assigned = scene.insist("dc-a", Request::rest("GET", "/dir/assign")).await?.json();
    let unwritten = format!("/{}", assigned["fid"].as_str().context("a fid")?);
    scene.until(async || scene.send("dc-b", departure_step("leave")).await.json(), waits_for_nothing).await?;
    let statuses = [
        scene.send("dc-a", Request::rest("PUT", unwritten).body("late")).await.status,
        scene.send("dc-a", Request::rest("DELETE", &blobs[3])).await.status,
        scene.send("dc-b", Request::rest("DELETE", &blobs[4])).await.status,
    ];
    ensure!(statuses == [503; 3], "a write, a delete and a forwarded delete got {statuses:?}");
    scene.run("dc-b", "dc remove dc-a").await?;
    scene.retire(&scene.at("dc-a")).await?;
    for blob in &blobs[..3] {
        scene.insist("dc-b", Request::rest("DELETE", blob)).await?;
    }
    expect_three_deleted(scene, &blobs).await
}

/// A write and a delete begin before the removal, and wait for a disk until after it has begun.
async fn blob_changes_that_a_removal_overtakes(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    // The node whose disk will stall must have a replica of these blobs.
    let blobs = scene.put_blobs("dc-a-2", 8).await?;
    scene.settle().await?;
    let mut changes: Vec<_> = blobs.iter().map(|blob| Request::rest("DELETE", blob)).collect();
    for _ in &blobs {
        let assigned = scene.insist("dc-a-2", Request::rest("GET", "/dir/assign")).await?.json();
        changes.push(Request::rest("PUT", format!("/{}", assigned["fid"].as_str().context("a fid")?)).body("late"));
    }
    scene.simulator().stall_disk(scene.node("dc-a-2").machine.number, Duration::from_secs(3));
    let begun = tokio::time::Instant::now();
    let changes = join_all(changes.into_iter().map(|change| async move {
        let response = scene.send("dc-a-1", change).await;
        (begun.elapsed().as_secs() >= 2).then(|| response.status == 503 && response.text().contains("is leaving"))
    }));
    let (late, _) = futures::join!(changes, async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        scene.send("dc-b", departure_step("leave")).await
    });
    for late in late.chunks(blobs.len()) {
        ensure!(late.contains(&Some(true)) && !late.contains(&Some(false)), "refused as late: {late:?}");
    }
    scene.run("dc-b", "dc remove dc-a").await?;
    scene.retire(&scene.at("dc-a")).await
}

/// A last batch of dc-a may wait for the disk of dc-c, so dc-c does not know yet where the logs of dc-a end.
async fn forgetting_beside_a_stalled_disk(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    scene.kill("dc-a").await?;
    let accepting = || departure_step("give-up").body(r#"{"name":"dc-a","also_lost":["dc-a"]}"#);
    let give_up = async || scene.send("dc-b", accepting()).await.json();
    scene.until(give_up, |progress| progress["state"] == "lost").await?;
    pass(3).await;
    scene.simulator().stall_disk(scene.node("dc-c").machine.number, Duration::from_secs(90));
    pass(20).await;
    ensure!(!waits_for_nothing(&give_up().await), "the logs count as final while proposals wait for the disk");
    scene.forget("dc-b", "dc-a").await?;
    scene.expect_all("dc-b", "before", SIZES).await
}

/// Two nodes must wait for the third, because they can't know whether its disk has survived.
async fn rebuild_of_three_nodes(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a-1,dc-a-2");
    pass(20).await;
    ensure!(scene.send("dc-a-1", put("early", 1)).await.status == 0, "two nodes have begun without the third");
    scene.start("dc-a-3");
    scene.settle().await?;
    scene.expect_all("dc-a", "before", SIZES).await?;
    for node in ["dc-a-1", "dc-a-2", "dc-a-3"] {
        scene.put(node, node, 30_000).await?;
        scene.settle().await?;
        scene.expect("dc-b-2", node, Some(30_000)).await?;
    }
    // Each volume has two replicas again.
    scene.kill("dc-a-2").await?;
    scene.expect_all("dc-a-1", "before", SIZES).await?;
    scene.start("dc-a-2");
    Ok(())
}

/// dc-a returns to an old disk while it is cut off, and its log grows past the cursor of dc-b. The two histories must
/// not be mixed, and the status must say why.
async fn old_disk_during_a_cut(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.change_disks("dc-a", DiskChange::Backup).await?;
    scene.start("dc-a");
    scene.insist("dc-a", put("forgotten", 1)).await?;
    scene.settle().await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    scene.change_disks("dc-a", DiskChange::Restore).await?;
    scene.start("dc-a");
    scene.insist("dc-a", put("alone/0", 0)).await?;
    scene.put_all("dc-a", "alone", 1..5).await?;
    scene.heal_links(cut)?;
    scene.shown("dc-b", "replication status", |status| mentions(&status["links"], "another history")).await?;
    ensure!(scene.list("dc-b", "").await?.keys().eq(["forgotten"]), "two histories were mixed");
    ensure!(scene.call("dc-a", put("late", 1), 503).await?.text().contains("went back in time"));
    scene.restart("dc-a").await?;
    pass(60).await;
    scene.expect_all("dc-a", "alone", 1..5).await?;
    ensure!(scene.list("dc-b", "").await?.keys().eq(["forgotten"]), "a restart has mixed two histories");
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a");
    scene.insist("dc-a", put("late", 1)).await?;
    scene.settle().await?;
    scene.expect("dc-a", "forgotten", Some(1)).await
}

/// The nodes confirm each other, and start so often that their boot counters reveal nothing. Only the log that has lost
/// an entry does. The others replicate objects whose needles may have the offsets of lost ones.
async fn old_disks_of_three_nodes_during_a_cut(scene: Scene<'_>) -> Result<()> {
    const ALONE: Range<usize> = 9000..9012;
    scene.begin().await?;
    scene.change_disks("dc-a", DiskChange::Backup).await?;
    scene.start("dc-a");
    scene.insist("dc-a", put("key", 50_000)).await?;
    scene.settle().await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    scene.change_disks("dc-a", DiskChange::Restore).await?;
    scene.start("dc-a");
    scene.insist("dc-a", put("key", 1)).await?;
    scene.put_all("dc-a", "alone", ALONE).await?;
    scene.restart("dc-a").await?;
    scene.insist("dc-a", put("key", 2)).await?;
    scene.heal_links(cut)?;
    scene.shown("dc-b", "replication status", |status| mentions(&status["links"], "another history")).await?;
    pass(60).await;
    scene.expect("dc-b", "key", Some(50_000)).await?;
    let arrived = scene.list("dc-b", "").await?;
    for (key, size) in ALONE.map(|size| (format!("alone/{size}"), size)) {
        scene.expect("dc-b", &key, arrived.contains_key(&key).then_some(size)).await?;
    }
    // The steps of docs/troubleshooting.md.
    scene.expect_all("dc-a", "alone", ALONE).await?;
    scene.put_all("dc-b", "alone", ALONE).await?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a");
    scene.settle().await?;
    scene.expect_all("dc-a,dc-b", "alone", ALONE).await?;
    scene.expect("dc-a", "key", Some(50_000)).await
}

/// The copy has the boot counter that dc-b remembers, as a snapshot of a running machine does.
async fn old_disk_of_a_running_node(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    for is_cut in [false, true] {
        scene.testbed.change_disk(&scene.node("dc-a").machine, DiskChange::Backup)?;
        pass(5).await;
        let (lost, later) = (format!("lost-{is_cut}"), format!("later-{is_cut}"));
        scene.put_all("dc-a", &lost, SIZES).await?;
        scene.settle().await?;
        scene.change_disks("dc-a", DiskChange::Restore).await?;
        let cut = if is_cut { Some(scene.impair("dc-a", "dc-b", Link::CUT)?) } else { None };
        scene.start("dc-a");
        pass(30).await;
        cut.map_or(Ok(()), |cut| scene.heal_links(cut))?;
        pass(60).await;
        scene.put_all("dc-a", &later, SIZES).await?;
        scene.settle().await?;
        scene.expect_all("dc-a,dc-b", &lost, SIZES).await?;
        scene.expect_all("dc-a,dc-b", &later, SIZES).await?;
    }
    Ok(())
}

/// dc-a starts and writes while dc-b is down. Whichever of them calls the other first, dc-a's disk is no old copy.
async fn current_disk_beside_a_stopped_peer(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    for round in 1..=4 {
        write_beside_a_stopped_peer(scene, round).await?;
    }
    Ok(())
}

/// The command closes the partitions of an idle node. dc-b must not get a time that the node has not recorded.
async fn current_disk_after_a_user_is_disabled(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    for round in 1..=12 {
        tokio::time::sleep(Duration::from_millis(250 * round as u64)).await;
        scene.run("dc-a", &format!("user create user-{round}")).await?;
        let disable = format!("user disable user-{round}");
        // The last write determines when the idle node takes its stamps.
        let write = async {
            pass(2).await;
            scene.put("dc-a", "last", round).await
        };
        futures::try_join!(scene.run("dc-a", &disable), write)?;
        tokio::time::sleep(Duration::from_millis(200)).await;
        write_beside_a_stopped_peer(scene, round).await?;
    }
    Ok(())
}

async fn write_beside_a_stopped_peer(scene: Scene<'_>, round: usize) -> Result<()> {
    scene.kill("dc-a").await?;
    scene.kill("dc-b").await?;
    scene.start("dc-a");
    scene.insist("dc-a", put("alone", round)).await?;
    pass(round as u64 % 4 * 3).await;
    if round % 3 == 2 {
        scene.kill("dc-a").await?;
        scene.start("dc-a");
        scene.insist("dc-a", put("alone", round)).await?;
    }
    scene.start("dc-b");
    scene.settle().await?;
    scene.expect("dc-b", "alone", Some(round)).await
}

async fn drill_after_a_datacenter_has_left(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    scene.forget("dc-b", "dc-a").await?;
    scene.settle().await?;
    scene.command(None, "drill --lose dc-b --for 5s").await.map(drop).map_err(anyhow::Error::msg)
}

/// Two empty nodes get only slow responses at first. All three must found the datacenter from the same cluster map.
async fn rebuild_with_slow_peers(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    pass(10).await;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    let slow = scene.impair("dc-a-2,dc-a-3", "dc-b", Link { delay_us: 320_000, ..Link::default() })?;
    scene.start("dc-a");
    pass(10).await;
    scene.heal_links(slow)?;
    scene.settle().await?;
    scene.expect_all("dc-a", "before", SIZES).await
}

/// The last entry of the lost disks reaches dc-b after dc-a has recovered its log from there.
async fn rebuild_before_a_late_log_entry(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    pass(5).await;
    let slow = scene.impair("dc-a", "dc-b", Link { delay_us: 3_000_000, ..Link::default() })?;
    scene.put("dc-a", "late", 0).await?;
    tokio::time::sleep(Duration::from_millis(20)).await;
    scene.kill("dc-a").await?; // a power cut would also lose what is in transit
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.heal_links(slow)?;
    (0..2).for_each(|_| scene.start("dc-a")); // once for each stop
    pass(10).await;
    scene.insist("dc-a", put("late", 1)).await?;
    scene.settle().await?;
    scene.expect("dc-a,dc-b", "late", Some(1)).await
}

/// The last bytes of the lost disks reach dc-b after dc-a has sealed their volume at the length of its mirror.
async fn rebuild_before_late_bytes(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    let slow = scene.impair("dc-a", "dc-b", Link { delay_us: 4_000_000, ..Link::default() })?;
    scene.put_all("dc-a", "late", SIZES).await?;
    tokio::time::sleep(Duration::from_millis(20)).await;
    scene.kill("dc-a").await?; // a power cut would also lose what is in transit
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.heal_links(slow)?;
    (0..2).for_each(|_| scene.start("dc-a")); // once for each stop
    pass(30).await;
    scene.settle().await?;
    scene.expect_all("dc-a,dc-b", "before", SIZES).await
}

/// Writes an object whose bytes wait for the disks of dc-b for `seconds`.
async fn write_to_stalled_mirror(scene: Scene<'_>, seconds: u64) -> Result<()> {
    begin_with_objects(scene).await?;
    for node in scene.at("dc-b") {
        scene.simulator().stall_disk(node.machine.number, Duration::from_secs(seconds));
    }
    scene.put_all("dc-a", "late", SIZES).await?;
    pass(1).await;
    Ok(())
}

/// The mirror must not grow after dc-a has sealed the volume at its length.
async fn rebuild_beside_a_stalled_disk(scene: Scene<'_>) -> Result<()> {
    write_to_stalled_mirror(scene, 20).await?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a");
    pass(120).await;
    scene.settle().await?;
    scene.expect_all("dc-a,dc-b", "before", SIZES).await
}

async fn node_lost_beside_a_stalled_disk(scene: Scene<'_>) -> Result<()> {
    write_to_stalled_mirror(scene, 60).await?;
    scene.retire(&scene.at("dc-a-1")).await?;
    scene.run("dc-a", "node remove dc-a-1 --lost").await?;
    pass(100).await;
    scene.settle().await?;
    let mirrored = scene.volume_bytes("dc-a", "mirror", "live_bytes").await;
    let kept = scene.volume_bytes("dc-a", "primary", "live_bytes").await;
    ensure!(kept == mirrored, "the volumes have {kept} bytes, and their mirrors {mirrored}");
    // Most of these writes were lost with the node.
    for size in SIZES {
        scene.delete("dc-a", &format!("late/{size}")).await?;
    }
    scene.expect_all("dc-a,dc-b", "before", SIZES).await
}

/// The peer responds too slowly for a comparison of clocks. dc-a must still learn at its start that its disk is old.
async fn old_disk_with_a_slow_peer(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.change_disks("dc-a", DiskChange::Backup).await?;
    scene.start("dc-a");
    scene.insist("dc-a", put("forgotten", 1)).await?;
    scene.settle().await?;
    let slow = scene.impair("dc-a", "dc-b", Link { delay_us: 320_000, ..Link::default() })?;
    scene.change_disks("dc-a", DiskChange::Restore).await?;
    scene.start("dc-a");
    pass(30).await;
    scene.heal_links(slow)?;
    scene.insist("dc-a", put("late", 1)).await?;
    scene.forget("dc-b", "dc-a").await
}

/// dc-a is forgotten. The datacenter that has the only mirror of its objects is then removed.
async fn removal_of_an_heir(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    let volumes = scene.json("dc-a", "volume list").await;
    let filled = rows(&volumes).find(|volume| volume["committed"].as_u64() > Some(10_000)).context("a volume")?;
    let is_in_b = *row(&filled["copies"], "datacenter", "dc-b") != Json::Null;
    let (heir, last) = if is_in_b { ("dc-b", "dc-c") } else { ("dc-c", "dc-b") };
    scene.forget(last, "dc-a").await?;
    scene.run(last, &format!("dc remove {heir}")).await?;
    scene.retire(&scene.at(heir)).await?;
    scene.expect_all(last, "before", SIZES).await
}

/// As soon as `replication wait` succeeds, a new datacenter has the objects of one that was forgotten before.
async fn wait_covers_inherited_volumes(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    scene.forget("dc-b", "dc-a").await?;
    scene.eventually("C17", "", async || scene.command(None, "dc add dc-c --nodes 1").await).await?;
    scene.adopt_new_nodes()?;
    scene.run("dc-b", "replication wait --in dc-c").await?;
    scene.kill("dc-b").await?;
    scene.expect_all("dc-c", "before", SIZES).await.map(|()| scene.start("dc-b"))
}

/// The only node of dc-b has the last copy of all that dc-a has written. It gets a sibling, and is then removed.
async fn growth_of_an_heir(scene: Scene<'_>) -> Result<()> {
    let blobs = begin_with_blobs(scene).await?;
    scene.put_all("dc-a", "before", SIZES).await?;
    scene.settle().await?;
    scene.forget("dc-b", "dc-a").await?;
    scene.eventually("C17", "", async || scene.command(None, "node add dc-b-2").await).await?;
    scene.adopt_new_nodes()?;
    scene.settle().await?;
    scene.expect_all("dc-b", "before", SIZES).await?;
    for blob in &blobs[..3] {
        scene.insist("dc-b-2", Request::rest("DELETE", blob)).await?;
    }
    scene.run("dc-b-2", "node remove dc-b-1").await?;
    scene.retire(&scene.at("dc-b-1")).await?;
    scene.expect_all("dc-b", "before", SIZES).await?;
    expect_three_deleted(scene, &blobs).await
}

/// A new connection takes longer than one request of a booting node may. The node must still reach the others.
async fn joining_five_distant_nodes(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    scene.eventually("C17", "", async || scene.command(None, "dc add dc-b --nodes 1").await).await?;
    scene.adopt_new_nodes()?;
    scene.run("dc-a", "class set STANDARD --replication 100").await?;
    scene.settle().await?;
    scene.expect_all("dc-b", "before", SIZES).await
}

/// dc-b starts only after dc-c was named. Neither may wait for the other for good.
async fn joining_while_another_has_not_copied_the_catalog(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    scene.run("dc-a", "dc add dc-b --nodes 1").await?;
    pass(5).await;
    let early = scene.command(None, "dc add dc-c --nodes 1").await;
    ensure!(early.as_ref().is_err_and(|error| error.contains("dc-b does not respond")), "{early:?}");
    scene.adopt_new_nodes()?;
    scene.run("dc-a", "dc add dc-c --nodes 1").await?;
    scene.adopt_new_nodes()?;
    scene.settle().await?;
    scene.expect_all("dc-b,dc-c", "before", SIZES).await
}

/// A datacenter that can't meet the replica code would never become ready. Its refusal leaves nothing behind.
async fn joining_with_too_few_nodes(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene).await?;
    for shape in ["--nodes 1", "--nodes 2 --racks 2"] {
        let outcome = scene.command(None, &format!("dc add dc-b {shape}")).await;
        ensure!(outcome.as_ref().is_err_and(|error| error.contains("--nodes or --racks")), "{outcome:?}");
    }
    scene.eventually("C17", "", async || scene.command(None, "dc add dc-b --nodes 2").await).await?;
    scene.adopt_new_nodes()
}
