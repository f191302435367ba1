//! Raft groups that have lost their majority, and a node whose disk was restored from an older copy.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_simulator::Link;
use serde_json::Value as Json;

use crate::protection::recovery_command;
use crate::requests::Request;
use crate::scenarios::layouts::{coded, convert};
use crate::scenarios::scene::{SIZES, Scene, mentions, pass, put, request, rows};
use crate::scenarios::{Scenario, scenario, shape};
use crate::testbed::{BULK_CUT, DiskChange};

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(four_of_fourteen_nodes_destroyed, coded(1, 14).groups(4).code([0, 0, 2])),
        scenario!(
            recovery_from_a_survivor_that_was_cut_off,
            shape(1, 5).groups(4).with("timing", "repair_after_ms", 20_000),
            RecoveryTrustsChunks
        ),
        scenario!(recovery_keeps_a_name_of_each_renamed_object, shape(1, 5).groups(4), SlowVoterIgnored),
        scenario!(recovery_undoes_deletes_with_their_bytes, shape(1, 5).groups(4), SlowVoterIgnored),
        scenario!(recovery_shortens_a_snapshot, shape(1, 5).groups(4), LostSnapshotServed),
        scenario!(recovery_takes_the_latest_log, shape(1, 5).code([0, 0, 2]), RecoveryTakesAnyLog),
        scenario!(recovery_is_interrupted_at_every_step, shape(2, 3).groups(2).code([1, 1, 0])),
        scenario!(recovery_of_two_nodes_keeps_the_last_bucket, shape(1, 2).auto()),
        scenario!(recovery_is_cancelled_when_the_lost_nodes_return, shape(1, 3).groups(2)),
        scenario!(recovery_without_a_replica_of_a_partition, shape(1, 5).groups(4)),
        scenario!(lost_nodes_are_shown_until_their_objects_are_deleted, shape(1, 4).code([0, 0, 0])),
        scenario!(nodes_are_lost_while_a_mirror_fills, shape(1, 5).code([0, 0, 0])),
        scenario!(restored_node_takes_back_its_writes, shape(2, 1).partitions(2)),
        scenario!(restored_node_that_has_missed_a_join, shape(2, 1).auto()),
        scenario!(recovery_from_a_survivor_that_has_missed_a_join, shape(2, 3).auto()),
        scenario!(restored_node_that_is_too_old_is_rebuilt, shape(2, 1)),
    ]
}

/// Destroys `lost`, and recovers at `place`. Returns the report.
pub async fn recover(scene: Scene<'_>, place: &str, lost: &str) -> Result<Json> {
    let lost = scene.at(lost);
    scene.retire(&lost).await?;
    Ok(serde_json::from_str(&scene.run(place, &recovery_command(&scene.node(place), &lost)).await?)?)
}

/// Gives the datacenter new nodes for lost ones.
pub async fn replace(scene: Scene<'_>, place: &str, lost: std::ops::Range<usize>) -> Result<()> {
    for number in lost {
        scene.run(place, &format!("node replace dc-a-{number} dc-a-{}", number + 20)).await?;
        scene.adopt_new_nodes()?;
    }
    Ok(())
}

/// The first node is destroyed as soon as it has acknowledged a bucket, and its link to the second one is slow.
async fn recovery_of_two_nodes_keeps_the_last_bucket(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.impair("dc-a-1", "dc-a-2", Link { delay_us: 100_000, ..Link::default() })?;
    scene.call("dc-a-1", Request::s3("PUT", "/last"), 200).await?;
    scene.impair("dc-a-1", "dc-a-2", Link::CUT)?;
    recover(scene, "dc-a-2", "dc-a-1").await?;
    scene.insist("dc-a-2", Request::s3("HEAD", "/last")).await.map(drop)
}

/// Every row before the printed time is there, and every coded object. The others are readable, or listed as lost.
async fn four_of_fourteen_nodes_destroyed(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a-1", "coded", SIZES).await?;
    convert(scene, "10+4").await?;
    scene.settle().await?;
    let mut written = Vec::new();
    for size in 30_000..30_028 {
        scene.put(&format!("dc-a-{}", size % 14 + 1), &format!("late/{size}"), size).await?;
        written.push((size, scene.json("dc-a-9", "replication status").await["now_ms"].as_u64().context("the time")?));
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let report = recover(scene, "dc-a-9", "dc-a-1,dc-a-2,dc-a-3,dc-a-4").await?;
    let until =
        rows(&report["partitions"]).filter_map(|it| it["complete_until_ms"].as_u64()).min().context("a restart")?;
    ensure!(until > written[0].1, "the survivors had more than {report}");
    scene.expect_all("dc-a-5,dc-a-14", "coded", SIZES).await?;
    scene.insist("dc-a-9", put("after", 1)).await?;
    let (listed, verified) =
        (scene.list("dc-a-9", "late/").await?, scene.json("dc-a-9", "replication verify --now").await);
    for (size, at) in written {
        let key = format!("late/{size}");
        ensure!(listed.contains_key(&key) || at >= until, "{key} of {at} is gone after {report}");
        match listed.contains_key(&key) && !mentions(&verified, &key) {
            true => scene.expect("dc-a-9", &key, Some(size)).await?,
            false => drop(scene.insist("dc-a-9", request("DELETE", &key)).await),
        }
    }
    replace(scene, "dc-a-9", 1..5).await
}

async fn holds_first_group(scene: Scene<'_>, node: &str) -> bool {
    let status = scene.json(node, "status").await;
    rows(&status["partitions"]).any(|it| it["group"] == 0 && it["term"].is_u64())
}

/// The names of the nodes that have a replica of the first group, and those of the others.
async fn holders_of_first_group(scene: Scene<'_>) -> (Vec<String>, Vec<String>) {
    let (mut holders, mut others) = (Vec::new(), Vec::new());
    for node in scene.nodes() {
        let holds = holds_first_group(scene, &node.machine.name).await;
        if holds { &mut holders } else { &mut others }.push(node.machine.name.clone());
    }
    (holders, others)
}

/// One partition goes back to before some renames, and the others do not. Its survivor had lost its vote, so the rows
/// of the renames are gone. The old names return beside the new ones, and deleting them must not free the bytes.
async fn recovery_from_a_survivor_that_was_cut_off(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let (holders, others) = holders_of_first_group(scene).await;
    // Each node keeps a copy of what it writes, and it is not known yet which one will survive.
    for node in &others {
        scene.put_all(node, &format!("{node}/old"), SIZES).await?;
    }
    pass(5).await;
    let cut = scene.cut_off(&scene.at(&holders[2]))?;
    pass(60).await;
    let heir = usize::from(holds_first_group(scene, &others[1]).await);
    let lost = [holders[0].as_str(), &holders[1], &others[heir]].join(",");
    let used = &others[1 - heir];
    let name = |folder: &str, size: usize| format!("{used}/{folder}/{size}");
    for size in SIZES {
        let rename = request("PUT", &format!("{}?renameObject", name("new", size)));
        scene.insist(used, rename.header("x-amz-rename-source", name("old", size))).await?;
    }
    pass(90).await;
    scene.kill(&lost).await?;
    scene.heal_links(cut)?;
    recover(scene, used, &lost).await?;
    pass(60).await;
    let listed = scene.list(used, &format!("{used}/")).await?;
    let has_both = |size: &usize| ["old", "new"].iter().all(|folder| listed.contains_key(&name(folder, *size)));
    let twice: Vec<usize> = SIZES.filter(has_both).collect();
    ensure!(!twice.is_empty(), "no rename is half undone: {listed:?}");
    for size in &twice {
        scene.insist(used, request("DELETE", &name("old", *size))).await?;
    }
    pass(150).await;
    for size in twice {
        scene.expect(used, &name("new", size), Some(size)).await?;
    }
    Ok(())
}

const OLD_OBJECTS: std::ops::Range<usize> = 20_000..20_032;

/// Writes `OLD_OBJECTS`, and sends `change` for each while one replica of the first group is cut off. Minutes later,
/// destroys the other two replicas, and recovers. Every key that is then listed must be readable. Returns those keys.
async fn recover_long_after(scene: Scene<'_>, change: impl Fn(usize) -> Request) -> Result<Vec<String>> {
    scene.begin().await?;
    let (holders, others) = holders_of_first_group(scene).await;
    let lost = holders[..2].join(",");
    let used = &others[1];
    scene.put_all(used, "old", OLD_OBJECTS).await?;
    pass(5).await;
    let cut = scene.cut_off(&scene.at(&holders[2]))?;
    pass(5).await;
    for size in OLD_OBJECTS {
        scene.insist(used, change(size)).await?;
    }
    pass(90).await;
    scene.kill(&lost).await?;
    scene.heal_links(cut)?;
    recover(scene, &others[0], &lost).await?;
    scene.settle().await?;
    pass(60).await;
    let keys: Vec<String> = scene.list(used, "").await?.into_keys().collect();
    for key in &keys {
        let (_, size) = key.split_once('/').context("a folder")?;
        scene.expect(used, key, Some(size.parse()?)).await?;
    }
    Ok(keys)
}

/// The partition of the new name goes back in time, long after the old name was removed.
async fn recovery_keeps_a_name_of_each_renamed_object(scene: Scene<'_>) -> Result<()> {
    let rename =
        |size| request("PUT", &format!("new/{size}?renameObject")).header("x-amz-rename-source", format!("old/{size}"));
    let keys = recover_long_after(scene, rename).await?;
    let has = |folder: &str, size: usize| keys.contains(&format!("{folder}/{size}"));
    let nameless: Vec<usize> = OLD_OBJECTS.filter(|size| !has("old", *size) && !has("new", *size)).collect();
    ensure!(nameless.is_empty(), "these objects have lost both names: {nameless:?}");
    ensure!(OLD_OBJECTS.into_iter().any(|size| !has("old", size)), "renames of intact partitions were undone too");
    Ok(())
}

async fn recovery_undoes_deletes_with_their_bytes(scene: Scene<'_>) -> Result<()> {
    let keys = recover_long_after(scene, |size| request("DELETE", &format!("old/{size}"))).await?;
    ensure!(!keys.is_empty(), "no delete was undone");
    Ok(())
}

/// The catalog keeps a snapshot, while one group goes back to before its writes. An earlier snapshot stays readable.
async fn recovery_shortens_a_snapshot(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let (holders, others) = holders_of_first_group(scene).await;
    let lost = holders[..2].join(",");
    let used = &others[1];
    // Empty objects lose no bytes with the nodes.
    let write = async |folder: &str| {
        for key in 0..16 {
            scene.insist(used, put(&format!("{folder}/{key}"), 0)).await?;
        }
        scene.run(used, &format!("snapshot create bucket {folder}")).await.map(drop)
    };
    write("early").await?;
    pass(5).await;
    let cut = scene.cut_off(&scene.at(&holders[2]))?;
    pass(10).await;
    write("late").await?;
    pass(90).await;
    scene.kill(&lost).await?;
    scene.heal_links(cut)?;
    recover(scene, &others[0], &lost).await?;
    scene.insist(used, Request::s3("GET", "/bucket--at-early/early/0")).await?;
    let refusal = scene.call(used, Request::s3("GET", "/bucket--at-late"), 409).await?.text();
    ensure!(refusal.contains("in a recovery") && refusal.contains("--allow-incomplete"), "{refusal}");
    scene.run(used, "snapshot delete bucket late").await?;
    scene.run(used, "snapshot delete bucket early").await.map(drop)
}

async fn recovery_takes_the_latest_log(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let cut = scene.cut_off(&scene.at("dc-a-4"))?;
    pass(20).await;
    for size in 1..8 {
        scene.insist("dc-a-5", put(&format!("key/{size}"), size)).await?;
    }
    pass(5).await;
    scene.kill("dc-a-1,dc-a-2,dc-a-3").await?;
    scene.heal_links(cut)?;
    recover(scene, "dc-a-4", "dc-a-1,dc-a-2,dc-a-3").await?;
    let listed = scene.list("dc-a-4", "key/").await?;
    ensure!(listed.len() == 7, "dc-a-5 had every row, and only these are left: {listed:?}");
    replace(scene, "dc-a-4", 1..4).await
}

/// The command is ended later each time, and the node loses its power in between. The late writes return from dc-b.
async fn recovery_is_interrupted_at_every_step(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a-1", "early", SIZES).await?;
    let cut = scene.impair("dc-a-1", "dc-a-2,dc-a-3", Link::CUT)?;
    for size in SIZES {
        scene.insist("dc-a-2", put(&format!("late/{size}"), size).header("x-meridian-ack", "remote")).await?;
    }
    let (node, lost) = (scene.node("dc-a-1"), scene.at("dc-a-2,dc-a-3"));
    let line = recovery_command(&node, &lost);
    scene.heal_links(cut)?;
    ensure!(scene.command(None, &line).await.is_err_and(|it| it.contains("responds; stop it")), "the nodes run");
    scene.cut_off(&lost)?;
    scene.retire(&lost).await?;
    for limit_ms in (3000..).step_by(37) {
        match tokio::time::timeout(Duration::from_millis(limit_ms), scene.command(None, &line)).await {
            Ok(Ok(_)) => break,
            _ if limit_ms % 5 == 0 => {
                scene.change_disks("dc-a-1", DiskChange::Backup).await.map(|()| scene.start("dc-a-1"))?
            }
            _ => ensure!(limit_ms < 9000, "the command never ends"),
        }
    }
    replace(scene, "dc-a-1", 2..4).await?;
    scene.settle().await?;
    scene.put_all("dc-a-22", "after", SIZES).await?;
    scene.settle().await?;
    scene.kill("dc-b").await?;
    for folder in ["early", "late", "after"] {
        scene.expect_all("dc-a", folder, SIZES).await?;
    }
    scene.start("dc-b");
    Ok(())
}

/// The command is interrupted as soon as it has stopped the survivor.
async fn recovery_is_cancelled_when_the_lost_nodes_return(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let survivor = scene.node("dc-a-1");
    let line = recovery_command(&survivor, &scene.at("dc-a-2,dc-a-3"));
    scene.kill("dc-a-2,dc-a-3").await?;
    let is_stopped = async {
        while !survivor.machine.home.join("data/recovering").exists() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        ended = scene.command(None, &line) => anyhow::bail!("the command has ended: {ended:?}"),
        () = is_stopped => {}
    }
    scene.start("dc-a-2,dc-a-3");
    scene.insist("dc-a-2", put("later", 100)).await?;
    ensure!(scene.command(None, &line).await.is_err_and(|it| it.contains("--cancel")), "no way out is named");
    scene.run("dc-a-2", &format!("{} --cancel", line.split(" --lost").next().unwrap_or_default())).await?;
    scene.settle().await?;
    scene.expect("dc-a-1", "later", Some(100)).await
}

async fn recovery_without_a_replica_of_a_partition(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a-5", "key", SIZES).await?;
    let (holders, survivors) = holders_of_first_group(scene).await;
    let lost = scene.at(&holders.join(","));
    scene.retire(&lost).await?;
    let line = recovery_command(&scene.node(&survivors[1]), &lost);
    ensure!(scene.command(None, &line).await.is_err_and(|it| it.contains("--empty-partitions")), "it did not ask");
    scene.run(&survivors[1], &format!("{line} --empty-partitions")).await?;
    let left = scene.list(&survivors[0], "key/").await?;
    ensure!((1..SIZES.len()).contains(&left.len()), "one partition is lost, and these are left: {left:?}");
    for (key, value) in left {
        scene.expect(&survivors[0], &key, Some(value.0)).await?;
    }
    for size in SIZES {
        scene.insist(&survivors[0], put(&format!("again/{size}"), size)).await?;
    }
    Ok(())
}

async fn restored_node_takes_back_its_writes(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "before", SIZES).await?;
    scene.change_disks("dc-a", DiskChange::Backup).await?;
    scene.start("dc-a");
    scene.insist("dc-a", put("first", 1)).await?;
    scene.put_all("dc-a", "lost", SIZES).await?;
    scene.delete("dc-a", "before/20000").await?;
    scene.settle().await?;
    scene.change_disks("dc-a", DiskChange::Restore).await?;
    scene.start("dc-a");
    scene.insist("dc-a", put("second", 1)).await?;
    scene.put_all("dc-a", "after", SIZES).await?;
    scene.settle().await?;
    for (off, on) in [("dc-a", "dc-b"), ("dc-b", "dc-a")] {
        scene.kill(off).await?;
        scene.expect(on, "before/20000", None).await?;
        scene.expect_all(on, "lost", SIZES).await?;
        scene.expect_all(on, "after", SIZES).await?;
        scene.start(off);
        scene.settle().await?;
    }
    Ok(())
}

/// Adds dc-c, and writes objects whose only other copy is there.
async fn join_and_write(scene: Scene<'_>) -> Result<()> {
    scene.run("dc-b", "dc add dc-c --nodes 3").await?;
    scene.adopt_new_nodes()?;
    scene.run("dc-c", "ready").await?;
    scene.run("dc-a", "class create EU --datacenters dc-a,dc-c").await?;
    scene.run("dc-a", "bucket set bucket --class EU").await?;
    for size in SIZES {
        scene.insist("dc-a", put(&format!("late/{size}"), size).header("x-meridian-ack", "remote")).await?;
    }
    pass(5).await;
    Ok(())
}

async fn expect_late_objects_everywhere(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    scene.expect_all("dc-a", "late", SIZES).await?;
    scene.put_all("dc-a", "after", SIZES).await?;
    scene.settle().await?;
    scene.expect_all("dc-c", "after", SIZES).await?;
    scene.kill("dc-c").await?;
    scene.expect_all("dc-a", "late", SIZES).await?;
    scene.start("dc-c");
    Ok(())
}

async fn restored_node_that_has_missed_a_join(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.change_disks("dc-a", DiskChange::Backup).await?;
    scene.start("dc-a");
    join_and_write(scene).await?;
    scene.change_disks("dc-a", DiskChange::Restore).await?;
    scene.start("dc-a");
    expect_late_objects_everywhere(scene).await
}

async fn recovery_from_a_survivor_that_has_missed_a_join(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.kill("dc-a-3").await?;
    join_and_write(scene).await?;
    let lost = scene.at("dc-a-1,dc-a-2");
    scene.retire(&lost).await?;
    scene.start("dc-a-3");
    scene.run("dc-b", &recovery_command(&scene.node("dc-a-3"), &lost)).await?;
    replace(scene, "dc-a-3", 1..3).await?;
    expect_late_objects_everywhere(scene).await
}

/// The node must not serve deleted objects, or accept writes that can never leave it.
async fn restored_node_that_is_too_old_is_rebuilt(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.change_disks("dc-a", DiskChange::Backup).await?;
    scene.start("dc-a");
    scene.settle().await?;
    for size in 1..3300 {
        scene.insist("dc-a", put("key", size)).await?;
    }
    scene.settle().await?;
    pass(60).await;
    scene.change_disks("dc-a", DiskChange::Restore).await?;
    scene.start("dc-a");
    pass(60).await;
    ensure!(scene.send("dc-a", put("key", 1)).await.status != 200, "the old copy accepts writes");
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a");
    scene.settle().await?;
    scene.expect("dc-a", "key", Some(3299)).await
}

async fn lost_nodes_are_shown_until_their_objects_are_deleted(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put("dc-a-4", "key", 20_000).await?;
    scene.retire(&scene.at("dc-a-4")).await?;
    scene.run("dc-a", "node remove --lost dc-a-4").await?;
    pass(120).await;
    scene.raises("dc-a", &["copies-missing"], async { scene.delete("dc-a", "key").await.map(drop) }).await
}

/// The new datacenter shows at once that it has no copy, and its unfinished mirror keeps no lost volume alive.
async fn nodes_are_lost_while_a_mirror_fills(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put("dc-a-5", "key", 20_000).await?;
    scene.run("dc-a", "dc add dc-b --nodes 1").await?;
    scene.adopt_new_nodes()?;
    let cut = scene.impair("dc-a-5", "dc-b", BULK_CUT)?;
    scene.run("dc-a", "class set STANDARD --replication 100").await?;
    scene
        .raises("dc-b", &["mirrors-filling"], async {
            pass(60).await;
            scene.retire(&scene.at("dc-a-5")).await?;
            scene.heal_links(cut)?;
            scene.run("dc-a", "node remove --lost dc-a-5").await?;
            scene.insist("dc-a", request("DELETE", "key")).await.map(drop)
        })
        .await
}
