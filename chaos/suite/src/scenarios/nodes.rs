//! Faults and commands that concern single nodes of a datacenter.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use meridian_env::disk::Fault;
use meridian_env::{FileSystem, Random};
use meridian_simulator::Link;
use meridian_types::FeatureLevel;

use super::scene::{Scene, pass, put, request, row, rows};
use super::{Scenario, scenario, shape};
use crate::faults::stop_for;
use crate::plan::{NEXT_RELEASE, Settings, Workload};
use crate::requests::Request;
use crate::testbed::{BULK_CUT, LOGS_CUT, Stop};
use crate::workloads::Workloads;

pub fn all() -> Vec<Scenario> {
    let small_volumes = shape(2, 3).with("limits", "volume_size_mib", 1).with("timing", "silent_after_ms", 900_000);
    vec![
        scenario!(node_commands, shape(2, 3).code([1, 0, 0])),
        scenario!(removal_through_the_removed_node, shape(1, 3)),
        scenario!(commands_about_the_node_that_is_left, shape(1, 2).auto()),
        scenario!(addition_is_repeated_after_its_registration, Settings { racks: 3, ..shape(1, 3).auto() }),
        scenario!(session_on_a_failed_disk, shape(2, 1)),
        scenario!(failed_sync_of_the_second_copy, shape(1, 3), AcknowledgedBeforeSync),
        scenario!(blob_deletes_while_a_replica_moves, shape(1, 3)),
        scenario!(blob_deletes_while_the_only_replica_moves, shape(1, 3).code([0, 0, 0])),
        scenario!(remote_blob_deletes_while_a_replica_moves, shape(2, 3)),
        scenario!(blob_deletes_while_an_inherited_mirror_moves, shape(2, 3)),
        scenario!(replacement_of_a_node_that_has_just_died, shape(1, 3)),
        scenario!(replacement_of_a_node_that_has_just_started, shape(1, 3)),
        scenario!(removals_of_nodes_that_have_never_started, shape(1, 3)),
        scenario!(replacement_leads_while_a_node_is_cut_off, shape(1, 5).auto()),
        scenario!(blobs_at_a_node_that_is_cut_off, shape(1, 3)),
        scenario!(dead_node_with_a_mirror, small_volumes, LostCopyCounted),
        scenario!(node_lost_after_a_seal_without_the_other_replica, shape(1, 3), LostTailAwaited),
        scenario!(node_lost_during_the_copy_of_a_volume, shape(1, 3).with("limits", "volume_size_mib", 1)),
        scenario!(delete_after_a_missed_commit, shape(1, 3), MissedCommitBlocksDeletes),
        scenario!(link_failure_at_a_former_leader, shape(2, 3), OldPullFailureReported),
        scenario!(rolling_upgrade, shape(3, 3)),
    ]
}

/// The commands find a node of any datacenter, and a removal ends even if it is about the first node of the ready file.
async fn node_commands(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    for line in ["node drain dc-b-2", "node drain --undo dc-b-2", "node remove dc-a-1", "node remove dc-a-1"] {
        scene.eventually("C17", "", async || scene.command(None, line).await).await?;
    }
    scene.retire(&scene.at("dc-a-1")).await
}

/// The first command has registered the node in the emptiest rack, and has written none of its files.
async fn addition_is_repeated_after_its_registration(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    let ready = std::fs::read("cluster/ready.json")?;
    scene.run("dc-a", "node add dc-a-4").await?;
    std::fs::remove_dir_all("cluster/dc-a/dc-a-4")?;
    std::fs::write("cluster/ready.json", ready)?;
    scene.run("dc-a", "node add dc-a-4").await?;
    scene.adopt_new_nodes()
}

/// The node that returns has never heard of the leader of the control group, and so refuses its calls.
async fn replacement_leads_while_a_node_is_cut_off(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let cut = scene.cut_off(&scene.at("dc-a-2"))?;
    scene.run("dc-a-3", "node replace dc-a-1 dc-a-6").await?;
    scene.adopt_new_nodes()?;
    pass(40).await;
    scene.heal_links(cut)?;
    scene.run("dc-a-3", "node remove dc-a-1").await?;
    scene.retire(&scene.at("dc-a-1")).await?;
    let shown = async || scene.json("dc-a-2", "node list").await.to_string();
    scene.until(shown, |nodes| nodes.contains("dc-a-6")).await.map(drop)
}

/// The ready file still names the removed node.
async fn commands_about_the_node_that_is_left(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    scene.run("dc-a-1", "node remove dc-a-2").await?;
    scene.retire(&scene.at("dc-a-2")).await?;
    scene.command(None, "disk add dc-a-1 /disks/new").await.map(drop).map_err(anyhow::Error::msg)
}

/// A request that waits for a causal token must end, even if the node's raft groups have stopped.
async fn session_on_a_failed_disk(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.simulator().disk_faults(scene.node("dc-b").machine.number).plan(Fault::Write, ".log", 0);
    pass(15).await;
    let stored = scene.put("dc-a", "key", 1).await?;
    ensure!(scene.send("dc-b", request("GET", "key").after(&stored)).await.status != 0, "there is no response");
    scene.restart("dc-b").await
}

/// Only one node can sync its volumes, so no write can have the two copies that the code demands.
async fn failed_sync_of_the_second_copy(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    pass(5).await;
    scene.put("dc-a-1", "before", 50_000).await?;
    let others = scene.at("dc-a-2,dc-a-3");
    others.iter().for_each(|node| scene.simulator().disk_faults(node.machine.number).plan(Fault::Sync, ".data", 0));
    ensure!(!scene.send("dc-a-1", put("key", 50_001)).await.call.is_done(), "it is acknowledged with one copy");
    scene.hold(&others, Stop::PowerCut).await?;
    scene.release(&others);
    scene.expect("dc-a", "before", Some(50_000)).await
}

/// The mirror of a sealed volume stays on its node. While that node is down, the status shows the writes at risk.
async fn dead_node_with_a_mirror(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "large", 400_000..400_008).await?;
    pass(20).await;
    // Otherwise balancing may move the mirror before the node is missed, and nothing is at risk.
    scene.run("dc-b", "repair pause").await?;
    let volumes = scene.json("dc-a", "volume list").await;
    let sealed = rows(&volumes).find(|it| it["state"] == "sealed" && it["committed"].as_u64() > Some(400_000));
    let dead =
        row(&sealed.context("a sealed volume")?["copies"], "role", "mirror")["node"].as_str().context("a node")?;
    scene.kill(dead).await?;
    pass(40).await;
    let status = scene.json("dc-a", "replication status").await;
    ensure!(row(&status["exposure"], "datacenter", "dc-a")["writes_without_copy"].as_u64() > Some(0), "{status}");
    scene.start(dead);
    scene.settle().await?;
    scene.run("dc-b", "repair resume").await.map(drop)
}

/// The primary seals a volume with an append that its secondary never received, and is then lost. The earlier object
/// must get its second copy again.
async fn node_lost_after_a_seal_without_the_other_replica(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put("dc-a-2", "kept", 50_000).await?;
    pass(5).await;
    scene.impair("dc-a-2", "dc-a-1,dc-a-3", BULK_CUT)?;
    ensure!(!scene.send("dc-a-2", put("failed", 50_001)).await.call.is_done(), "it is acknowledged with one copy");
    pass(20).await;
    scene.retire(&scene.at("dc-a-2")).await?;
    pass(30).await;
    scene.run("dc-a", "node replace --lost dc-a-2 dc-a-4").await?;
    scene.adopt_new_nodes()?;
    scene.settle().await?;
    for node in ["dc-a-1", "dc-a-3"] {
        scene.kill(node).await?;
        scene.expect("dc-a-4", "kept", Some(50_000)).await?;
        scene.start(node);
        scene.settle().await?;
    }
    Ok(())
}

/// Two nodes lose the files of their volumes, and the third is lost before it has sent anything. No command may then
/// claim that all is well, or that the third node's disk can be deleted.
async fn node_lost_during_the_copy_of_a_volume(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a-2", "lost", 300_000..300_012).await?;
    pass(10).await;
    let volumes = scene.json("dc-a", "volume list").await;
    let sealed = rows(&volumes).find(|volume| volume["state"] == "sealed").with_context(|| volumes.to_string())?;
    scene.kill("dc-a").await?;
    for node in scene.at("dc-a-1,dc-a-3") {
        let (disk, directory) = (scene.simulator().disk(node.machine.number), node.machine.home.join("data/volumes"));
        for name in disk.list(&directory)?.iter().filter(|name| name.starts_with(&format!("{}-", sealed["volume"]))) {
            disk.remove(&directory.join(name))?;
        }
    }
    scene.retire(&scene.at("dc-a-2")).await?;
    scene.start("dc-a");
    pass(30).await;
    scene.run("dc-a", "node remove --lost dc-a-2").await?;
    pass(30).await;
    for line in ["repair status", "node remove dc-a-2"] {
        let outcome = scene.command(Some(&scene.node("dc-a")), line).await;
        ensure!(outcome.is_err(), "{line}: {outcome:?}");
    }
    Err(crate::run::Unrepairable.into())
}

/// The secondary does not learn that the last append of a volume was committed. Its bytes must still be reclaimed.
async fn delete_after_a_missed_commit(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    pass(5).await;
    scene.put("dc-a-1", "key", 50_000).await?;
    // Any two nodes may have the volume, and a notice travels on the stream of the gRPC port if there is one.
    let cuts = [scene.impair("dc-a-1", "dc-a-2,dc-a-3", Link::CUT)?, scene.impair("dc-a-2", "dc-a-3", Link::CUT)?];
    scene.at("dc-a").iter().for_each(|node| scene.simulator().reset_connections(node.machine.number));
    pass(5).await;
    cuts.into_iter().try_for_each(|cut| scene.heal_links(cut))?;
    pass(10).await;
    scene.delete("dc-a-2", "key").await.map(drop)
}

/// A node leads for a while, fails to pull, and returns its leaderships. The status must show the link as healed.
async fn link_failure_at_a_former_leader(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.kill("dc-b-1").await?;
    pass(5).await;
    scene.start("dc-b-1");
    // The leaderships return after eight seconds. Only one node of dc-a fails, so dc-a does not count as silent.
    pass(7).await;
    let cut = scene.impair("dc-a-1", "dc-b", LOGS_CUT)?;
    pass(10).await;
    scene.heal_links(cut)
}

/// The node misses the creation of a volume.
async fn blobs_at_a_node_that_is_cut_off(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let cut = scene.impair("dc-a-3", "dc-a-1,dc-a-2", Link::CUT)?;
    let assigned = scene.insist("dc-a-1", Request::rest("GET", "/dir/assign?replication=000")).await?.json();
    let fid = assigned["fid"].as_str().context("a fid")?;
    scene.call("dc-a-1", Request::rest("PUT", format!("/{fid}")).body("a blob"), 201).await?;
    for path in [format!("/{fid}"), format!("/dir/lookup?fileId={fid}")] {
        scene.call("dc-a-3", Request::rest("GET", path), 503).await?;
    }
    scene.heal_links(cut)
}

/// A node whose copy of a volume is still incomplete must not conclude that a blob does not exist.
async fn blob_deletes_while_a_replica_moves(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let blobs = scene.put_blobs("dc-a-1", 300).await?;
    let slow = scene.impair("dc-a", "dc-a", Link { delay_us: 50_000, ..Link::default() })?;
    let clients = &scene.nodes()[1..];
    // The removed node reaches no replica in the end. If there is a mirror, it reads that, and a mirror may lag.
    let readers = scene.at(if scene.nodes().len() == 3 { "dc-a" } else { "dc-a-2,dc-a-3" });
    let deletes = blobs.iter().enumerate().map(async |(number, blob)| {
        tokio::time::sleep(Duration::from_millis(50) * number as u32).await;
        let response = Request::rest("DELETE", blob).send(&scene, &clients[number % clients.len()]).await;
        ensure!(response.status != 404, "{blob} was not found");
        for node in readers.iter().cycle().skip(number).take(3).filter(|_| response.call.is_done()) {
            let read = Request::rest("GET", blob).send(&scene, node).await;
            ensure!(read.status != 200, "{blob} was read after its delete");
        }
        Ok(response.call.is_done().then_some(blob))
    });
    let (deleted, _) = tokio::try_join!(try_join_all(deletes), scene.run("dc-a-2", "node remove dc-a-1"))?;
    scene.retire(&scene.at("dc-a-1")).await?;
    scene.heal_links(slow)?;
    for blob in deleted.into_iter().flatten() {
        for node in ["dc-a-2", "dc-a-3"] {
            scene.call(node, Request::rest("GET", blob), 404).await?;
        }
    }
    Ok(())
}

async fn blob_deletes_while_the_only_replica_moves(scene: Scene<'_>) -> Result<()> {
    blob_deletes_while_a_replica_moves(scene).await
}

async fn remote_blob_deletes_while_a_replica_moves(scene: Scene<'_>) -> Result<()> {
    blob_deletes_while_a_replica_moves(scene).await
}

/// No owner keeps the deletes of a forgotten datacenter's volume. A delete that is on its way to the old holder of the
/// mirror must reach the new one too.
async fn blob_deletes_while_an_inherited_mirror_moves(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let blobs = scene.put_blobs("dc-a-1", 200).await?;
    scene.settle().await?;
    let volumes = scene.json("dc-a", "volume list").await;
    let volume = rows(&volumes).max_by_key(|volume| volume["committed"].as_u64()).context("a volume")?;
    let holder = row(&volume["copies"], "role", "mirror")["node"].as_str().context("a mirror")?;
    scene.forget("dc-b", "dc-a").await?;
    let mut others = scene.at("dc-b");
    others.retain(|node| node.machine.name != holder);
    let client = &others[1].machine.name;
    let slow = scene.impair(client, holder, Link { delay_us: 300_000, ..Link::default() })?;
    let deletes = blobs.iter().enumerate().map(async |(number, blob)| {
        tokio::time::sleep(Duration::from_millis(100) * number as u32).await;
        let response = scene.send(client, Request::rest("DELETE", blob)).await;
        ensure!(response.status != 404, "{blob} was not found");
        Ok(response.call.is_done().then_some(blob))
    });
    let drain = async {
        pass(5).await;
        scene.run(&others[0].machine.name, &format!("node drain {holder}")).await
    };
    let (deleted, _) = tokio::try_join!(try_join_all(deletes), drain)?;
    scene.heal_links(slow)?;
    pass(15).await;
    ensure!(deleted.iter().any(Option::is_some), "no delete has succeeded");
    for blob in deleted.into_iter().flatten() {
        scene.call(client, Request::rest("GET", blob), 404).await?;
    }
    Ok(())
}

/// Gossip still counts the node as live. If it were asked to leave, the removal would wait for it for ever.
async fn replacement_of_a_node_that_has_just_died(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put("dc-a-3", "kept", 50_000).await?;
    scene.retire(&scene.at("dc-a-3")).await?;
    let replaced = scene.command(Some(&scene.node("dc-a-1")), "node replace dc-a-3 dc-a-4").await;
    ensure!(replaced.is_ok(), "{replaced:?}");
    scene.adopt_new_nodes()?;
    scene.shown("dc-a-1", "node list", |nodes| nodes.is_array() && row(nodes, "name", "dc-a-3").is_null()).await?;
    scene.expect("dc-a-4", "kept", Some(50_000)).await
}

/// Gossip still misses the node. It runs, so its data moves to other nodes.
async fn replacement_of_a_node_that_has_just_started(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let asked = scene.node("dc-a-1");
    // Whether gossip is faster depends on the moment of the start within its round of a second.
    for tenths in 0.. {
        ensure!(tenths < 10, "gossip was faster than the scenario");
        scene.kill("dc-a-3").await?;
        tokio::time::sleep(Duration::from_millis(30_000 + 100 * tenths)).await;
        scene.start("dc-a-3");
        let responds = async || scene.command(Some(&asked), "node remove dc-a-3 --dry-run").await.is_ok();
        scene.as_soon_as("dc-a-3 responds", responds).await?;
        if row(&scene.json("dc-a-1", "node list").await, "name", "dc-a-3")["gossip"] == "silent" {
            break;
        }
        scene.settle().await?;
    }
    let replaced = scene.command(Some(&asked), "node replace dc-a-3 dc-a-4").await;
    ensure!(replaced.is_ok(), "{replaced:?}");
    scene.shown("dc-a-1", "node list", |nodes| row(nodes, "name", "dc-a-3")["state"] == "leaving").await?;
    scene.adopt_new_nodes()?;
    scene.run("dc-a-1", "node remove dc-a-3").await?;
    scene.retire(&scene.at("dc-a-3")).await
}

/// A node may never learn of its own removal. The command must end, and say how to go on.
async fn removal_through_the_removed_node(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let slow = scene.impair("dc-a", "dc-a", Link { delay_us: 50_000, ..Link::default() })?;
    let node = scene.node("dc-a-1");
    let outcome = tokio::time::timeout(Duration::from_secs(120), scene.command(Some(&node), "node remove dc-a-1"));
    let outcome = outcome.await.context("the command does not end")?;
    ensure!(outcome.as_ref().err().is_none_or(|error| error.contains("another node")), "{outcome:?}");
    scene.heal_links(slow)?;
    scene.run("dc-a-2", "node remove dc-a-1").await?;
    scene.retire(&[node]).await
}

/// Nodes go to the next release one at a time while clients work. They can go back until the feature level rises.
async fn rolling_upgrade(scene: Scene<'_>) -> Result<()> {
    const KINDS: [Workload; 3] = [Workload::Registers, Workload::Versions, Workload::Blobs];
    scene.settle().await?;
    let (workloads, is_done) = (Workloads::create(&scene, KINDS.into_iter()).await?, Cell::new(false));
    scene.settle().await?;
    let client = async |kind: Workload| {
        while !is_done.get() {
            workloads.run(&scene, kind, Duration::from_secs(10), Random::new(scene.new_number() as u64)).await?;
        }
        anyhow::Ok(())
    };
    let upgrade = async { Box::pin(upgrade_all(scene)).await.map(|()| is_done.set(true)) };
    tokio::try_join!(upgrade, try_join_all(KINDS.map(client)))?;
    pass(30).await;
    scene.settle().await?;
    workloads.verify(&scene).await
}

async fn upgrade_all(scene: Scene<'_>) -> Result<()> {
    let (old, new) = (u64::from(FeatureLevel::NEWEST.0), NEXT_RELEASE.2);
    let install = async |place: &str, level: u64| {
        scene.node(place).machine.set((NEXT_RELEASE.0, NEXT_RELEASE.1, level))?;
        stop_for(&scene, &scene.at(place), Stop::Clean, Duration::ZERO).await
    };
    let switch = async |place: &str, level: u64| {
        install(place, level).await?;
        scene.run(place, "ready").await.map(drop)
    };
    // A level never falls, so this fails if one has risen too early.
    let expect_levels = async |place: &str, own: u64, of_logs: u64| {
        pass(8).await;
        let has_levels = |status: &serde_json::Value| {
            let status = status.get(0).unwrap_or(status);
            status["feature_level"] == own && status["log_feature_level"] == of_logs
        };
        scene.shown(place, "status", has_levels).await.map(drop)
    };
    for (place, level) in [("dc-a-1", new), ("dc-a-2", new), ("dc-a-1", old), ("dc-a-3", new)] {
        scene.run(place, &format!("node can-stop {place}")).await?;
        switch(place, level).await?;
        expect_levels("dc-a-1", old, old).await?;
    }
    // A node that is down may return with the old release.
    scene.kill("dc-a-1").await?;
    pass(20).await;
    scene.start("dc-a-1");
    scene.run("dc-a-1", "ready").await?;
    expect_levels("dc-a-2", old, old).await?;

    switch("dc-a-1", new).await?;
    expect_levels("dc-a-3", new, old).await?;
    install("dc-a-3", old).await?;
    pass(20).await;
    ensure!(scene.command(Some(&scene.node("dc-a-3")), "ready").await.is_err(), "a rollback was not refused");
    switch("dc-a-3", new).await?;

    for place in ["dc-b-1", "dc-c-1", "dc-b-2", "dc-c-2", "dc-b-3"] {
        switch(place, new).await?;
    }
    expect_levels("dc-b-1", new, old).await?;
    expect_levels("dc-c-3", old, old).await?;
    switch("dc-c-3", new).await?;
    for place in ["dc-a-1", "dc-b-2", "dc-c-3"] {
        expect_levels(place, new, new).await?;
    }
    Ok(())
}

/// Their machines break before their first start.
async fn removals_of_nodes_that_have_never_started(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let removals = ["remove dc-a-4", "remove dc-a-5 --lost", "replace dc-a-6 dc-a-7"];
    for (name, removal) in ["dc-a-4", "dc-a-5", "dc-a-6"].into_iter().zip(removals) {
        scene.run("dc-a", &format!("node add {name}")).await?;
        scene.adopt_new_nodes()?;
        scene.retire(&scene.at(name)).await?;
        pass(5).await;
        let drained = scene.command(Some(&scene.node("dc-a")), &format!("node drain {name}")).await;
        ensure!(drained.as_ref().is_err_and(|error| error.contains("has not started")), "{drained:?}");
        scene.run("dc-a", &format!("node {removal}")).await?;
    }
    scene.adopt_new_nodes()?;
    scene.settle().await?;
    let listed = scene.json("dc-a", "node list").await;
    let names: Vec<&str> = rows(&listed).filter_map(|node| node["name"].as_str()).collect();
    ensure!(names == ["dc-a-1", "dc-a-2", "dc-a-3", "dc-a-7"], "{listed}");
    Ok(())
}
