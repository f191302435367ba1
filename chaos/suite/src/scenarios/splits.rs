//! Raft groups of partitions that split (`one-group-per-partition`).

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_env::Random;

use super::protection::recovery::{recover, replace};
use super::scene::{Scene, pass, put, request, rows};
use super::{Scenario, scenario, shape};
use crate::plan::pick;
use crate::testbed::Stop;

pub fn all() -> Vec<Scenario> {
    let splitting =
        |nodes, partitions, rows| shape(1, nodes).partitions(partitions).with("metadata", "split_rows", rows);
    let short_logs = |entries| splitting(3, 2, 50).with("metadata", "raft_log_entries", entries);
    vec![
        scenario!(clients_do_not_notice_splits, shape(2, 3).partitions(8).with("metadata", "split_rows", 20)),
        scenario!(splits_on_one_node, splitting(1, 8, 20)),
        scenario!(power_cuts_during_splits, splitting(3, 16, 4).with("metadata", "raft_log_entries", 20)),
        scenario!(leader_is_removed_during_splits, splitting(5, 16, 2)),
        scenario!(split_that_a_node_has_missed, short_logs(100), MissedSplitKeepsRows),
        scenario!(growing_datacenter_splits_its_group, shape(1, 3).partitions(2), LeavingDeletesSplitRows),
        scenario!(recovery_with_a_survivor_that_has_missed_splits, splitting(5, 4, 10).code([0, 0, 2])),
        scenario!(
            recovery_with_only_a_survivor_that_has_missed_a_split,
            shape(2, 3).partitions(2).with("metadata", "split_rows", 10)
        ),
    ]
}

/// Waits until the plan has at least `count` groups of partitions.
async fn wait_for_groups(scene: Scene<'_>, place: &str, count: usize) -> Result<()> {
    let groups = async || {
        let status = scene.json(place, "status").await;
        rows(&status["partitions"]).filter_map(|it| it["group"].as_u64()).collect::<BTreeSet<_>>()
    };
    scene.until(groups, |groups| groups.len() >= count).await.map(drop)
}

/// Every request succeeds at its first attempt and quickly, and each write is read at once on another node.
async fn clients_do_not_notice_splits(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let nodes = scene.at("dc-a");
    for size in 1..400 {
        let (key, began) = (format!("key/{size}"), scene.now());
        scene.put(&nodes[size % nodes.len()].machine.name, &key, size).await?;
        scene.call(&nodes[(size + 1) % nodes.len()].machine.name, request("GET", &key), 200).await?;
        let took = scene.now() - began;
        ensure!(size < 5 || took < Duration::from_millis(700), "{key} has taken {took:?}");
        tokio::time::sleep(Duration::from_millis(80)).await;
    }
    wait_for_groups(scene, "dc-a", 8).await?;
    scene.settle().await?;
    for node in scene.nodes() {
        let listed = scene.list(&node.machine.name, "key/").await?.len();
        ensure!(listed == 399, "{} lists {listed} keys", node.machine.name);
    }
    Ok(())
}

async fn splits_on_one_node(scene: Scene<'_>) -> Result<()> {
    clients_do_not_notice_splits(scene).await?;
    scene.restart("dc-a").await?;
    scene.expect_all("dc-a", "key", 1..400).await
}

async fn power_cuts_during_splits(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let (random, nodes) = (&mut Random::new(1), scene.nodes());
    for round in 0..25 {
        for size in round * 6 + 1..=round * 6 + 6 {
            scene.insist(&pick(random, &nodes).machine.name, put(&format!("key/{size}"), size)).await?;
        }
        tokio::time::sleep(Duration::from_millis(random.below(6000))).await;
        let off = &nodes[random.index(3)..];
        scene.hold(off, Stop::PowerCut).await?;
        tokio::time::sleep(Duration::from_millis(random.below(4000))).await;
        scene.release(off);
    }
    wait_for_groups(scene, "dc-a", 12).await?;
    scene.settle().await?;
    scene.expect_all("dc-a", "key", 1..151).await
}

/// The node gets the old group by a copy, while the log of the new group is still complete. Both groups then need it.
async fn split_that_a_node_has_missed(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.kill("dc-a-3").await?;
    for size in 1..=150 {
        scene.insist("dc-a-1", put(&format!("key/{size}"), size)).await?;
        // The old log is trimmed only after the split.
        if size == 55 {
            wait_for_groups(scene, "dc-a-1", 2).await?;
        }
    }
    pass(12).await;
    scene.start("dc-a-3");
    scene.settle().await?;
    pass(10).await;
    scene.expect_all("dc-a-3", "key", 1..151).await?;
    scene.kill("dc-a-1").await?;
    for size in 1..10 {
        scene.insist("dc-a-3", put(&format!("later/{size}"), size)).await?;
    }
    scene.start("dc-a-1");
    Ok(())
}

/// The plan replaces the leader while its groups split, and a follower is away.
async fn leader_is_removed_during_splits(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "key", 1..60).await?;
    wait_for_groups(scene, "dc-a", 2).await?;
    scene.kill("dc-a-2").await?;
    let back = async {
        pass(3).await;
        scene.start("dc-a-2");
    };
    futures::join!(scene.run("dc-a-3", "node remove dc-a-1"), back).0?;
    scene.retire(&scene.at("dc-a-1")).await?;
    wait_for_groups(scene, "dc-a-3", 12).await?;
    scene.expect_all("dc-a-3", "key", 1..60).await
}

/// With six nodes there are two groups, and each node has a replica of one.
async fn growing_datacenter_splits_its_group(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "key", 1..20).await?;
    for number in 4..=6 {
        scene.run("dc-a", &format!("node add dc-a-{number}")).await?;
        scene.adopt_new_nodes()?;
    }
    wait_for_groups(scene, "dc-a", 2).await?;
    for node in scene.nodes() {
        let has_one = |status: &serde_json::Value| {
            rows(&status["partitions"]).filter(|it| it["group"].is_u64() && it["term"].is_u64()).count() == 1
        };
        scene.shown(&node.machine.name, "status", has_one).await?;
    }
    scene.settle().await?;
    scene.expect_all("dc-a", "key", 1..20).await
}

async fn recovery_with_a_survivor_that_has_missed_splits(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    pass(20).await;
    let cut = scene.cut_off(&scene.at("dc-a-4"))?;
    pass(20).await;
    for size in 1..=40 {
        scene.insist("dc-a-5", put(&format!("key/{size}"), size)).await?;
    }
    wait_for_groups(scene, "dc-a-5", 4).await?;
    scene.put_all("dc-a-5", "key", 41..50).await?;
    pass(5).await;
    scene.kill("dc-a-1,dc-a-2,dc-a-3").await?;
    scene.heal_links(cut)?;
    recover(scene, "dc-a-4", "dc-a-1,dc-a-2,dc-a-3").await?;
    replace(scene, "dc-a-4", 1..4).await?;
    pass(30).await;
    for node in scene.nodes() {
        let listed = scene.list(&node.machine.name, "key/").await?.len();
        ensure!(listed == 49, "dc-a-5 had every row, and {} lists {listed}", node.machine.name);
    }
    Ok(())
}

/// No survivor knows of the split, so the group restarts whole. The other datacenter returns the later writes.
async fn recovery_with_only_a_survivor_that_has_missed_a_split(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let cut = scene.impair("dc-a-1", "dc-a-2,dc-a-3", meridian_simulator::Link::CUT)?;
    for size in 1..=20 {
        if size == 15 {
            wait_for_groups(scene, "dc-a-2", 2).await?;
        }
        scene.insist("dc-a-2", put(&format!("key/{size}"), size).header("x-meridian-ack", "remote")).await?;
    }
    scene.kill("dc-a-2,dc-a-3").await?;
    scene.heal_links(cut)?;
    recover(scene, "dc-a-1", "dc-a-2,dc-a-3").await?;
    replace(scene, "dc-a-1", 2..4).await?;
    wait_for_groups(scene, "dc-a-1", 2).await?;
    scene.expect_all("dc-a,dc-b-1", "key", 1..21).await
}
