//! Replica codes that change, with the cluster or by a command, and those that must not (`protection-follows-shape`).

use anyhow::{Result, ensure};

use super::scene::{SIZES, Scene, pass, put, rows};
use super::{Scenario, scenario, shape};
use crate::plan::{Origin, Settings};
use crate::requests::Request;

pub fn all() -> Vec<Scenario> {
    let server = Settings { origin: Origin::Server, ..shape(1, 1) };
    vec![
        scenario!(copies_follow_the_nodes_up_and_down, server.clone()),
        scenario!(only_node_takes_writes_until_its_successor_starts, shape(2, 1).auto()),
        scenario!(two_nodes_keep_two_copies_until_a_successor_starts, shape(1, 2).auto()),
        scenario!(wait_covers_old_data_in_a_new_datacenter, server.clone()),
        scenario!(wait_covers_old_data_after_a_raised_code, shape(2, 3).code([0, 0, 1])),
        scenario!(named_code_of_a_bucket_stays_until_it_is_changed, server),
        scenario!(changed_code_of_the_standard_class_applies_to_old_data, shape(1, 3).code([0, 0, 0])),
        scenario!(three_nodes_in_two_racks_write_without_any_one, Settings { racks: 2, ..shape(2, 3).auto() }),
        scenario!(last_datacenter_keeps_two_files_of_what_it_inherits, shape(2, 3).auto()),
        scenario!(loss_budget_refuses_a_class_of_one_datacenter, shape(2, 1)),
    ]
}

async fn change(scene: Scene<'_>, line: &str) -> Result<()> {
    scene.eventually("C17", "", async || scene.command(None, line).await).await?;
    scene.adopt_new_nodes()?;
    scene.settle().await
}

/// Waits until each volume of dc-a that has objects has so many replicas.
async fn expect_replicas(scene: Scene<'_>, count: usize) -> Result<()> {
    let counts = async || {
        let volumes = scene.json("dc-a", "volume list").await;
        let is_used = |copy: &&serde_json::Value| copy["role"] != "mirror" && copy["live_bytes"].as_u64() > Some(0);
        let counts = rows(&volumes).map(|volume| rows(&volume["copies"]).filter(is_used).count());
        counts.filter(|count| *count > 0).collect::<Vec<_>>()
    };
    scene.until(counts, |counts| !counts.is_empty() && counts.iter().all(|it| *it == count)).await.map(drop)
}

/// Each node of a datacenter is down in turn. The next one must serve the objects, and take a write.
async fn read_without_each_node(scene: Scene<'_>, site: &str, folder: &str) -> Result<()> {
    for (down, other) in [(1, 2), (2, 3), (3, 1)] {
        let [down, other] = [down, other].map(|number| format!("{site}-{number}"));
        scene.until(async || scene.is_green(&scene.node(&other)).await, |is_green| *is_green).await?;
        scene.kill(&down).await?;
        scene.insist(&other, put(&down, 30_000)).await?;
        scene.expect_all(&other, folder, SIZES).await?;
        scene.start(&down);
    }
    Ok(())
}

/// The operator takes a while to set up the new machine.
async fn replace_slowly(scene: Scene<'_>, replicas: usize) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "old", SIZES).await?;
    scene.run("dc-a-1", "node replace dc-a-1 dc-a-9").await?;
    pass(60).await;
    scene.put_all("dc-a", "new", SIZES).await?;
    expect_replicas(scene, replicas).await?;
    scene.adopt_new_nodes()?;
    scene.run("dc-a-9", "node remove dc-a-1").await?;
    scene.retire(&scene.at("dc-a-1")).await?;
    scene.settle().await?;
    expect_replicas(scene, replicas).await?;
    scene.expect_all("dc-a", "old", SIZES).await?;
    scene.expect_all("dc-a", "new", SIZES).await
}

async fn only_node_takes_writes_until_its_successor_starts(scene: Scene<'_>) -> Result<()> {
    replace_slowly(scene, 1).await
}

async fn two_nodes_keep_two_copies_until_a_successor_starts(scene: Scene<'_>) -> Result<()> {
    replace_slowly(scene, 2).await
}

async fn copies_follow_the_nodes_up_and_down(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "old", SIZES).await?;
    change(scene, "node add dc-a-2").await?;
    expect_replicas(scene, 2).await?;
    change(scene, "node add dc-a-3").await?;
    read_without_each_node(scene, "dc-a", "old").await?;
    for name in ["dc-a-3", "dc-a-2"] {
        scene.run("dc-a-1", &format!("node remove {name}")).await?;
        scene.retire(&scene.at(name)).await?;
    }
    expect_replicas(scene, 1).await?;
    scene.insist("dc-a", put("alone", 1)).await?;
    scene.expect_all("dc-a", "old", SIZES).await
}

/// dc-b should have the objects of dc-a, whose repair is paused. As soon as `replication wait` succeeds, it has them.
async fn wait_for_old_data(scene: Scene<'_>) -> Result<()> {
    for place in ["dc-a", "dc-b"] {
        let early = scene.command(Some(&scene.node(place)), "replication wait --in dc-b --timeout 20s").await;
        ensure!(early.as_ref().is_err_and(|error| error.contains("left to copy")), "{place}: {early:?}");
    }
    scene.run("dc-a", "repair resume").await?;
    scene.run("dc-b", "replication wait --in dc-b").await?;
    scene.kill("dc-a").await?;
    scene.expect_all("dc-b", "old", SIZES).await.map(|()| scene.start("dc-a"))
}

async fn wait_covers_old_data_in_a_new_datacenter(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "old", SIZES).await?;
    scene.run("dc-a", "repair pause").await?;
    scene.eventually("C17", "", async || scene.command(None, "dc add dc-b").await).await?;
    scene.adopt_new_nodes()?;
    scene.insist("dc-b", put("new", 1)).await?;
    wait_for_old_data(scene).await
}

async fn wait_covers_old_data_after_a_raised_code(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "old", SIZES).await?;
    scene.run("dc-a", "repair pause").await?;
    scene.run("dc-a", "class set STANDARD --replication 101").await?;
    wait_for_old_data(scene).await
}

async fn named_code_of_a_bucket_stays_until_it_is_changed(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-a", "bucket set bucket --replication 000").await?;
    scene.put_all("dc-a", "old", SIZES).await?;
    change(scene, "node add dc-a-2").await?;
    change(scene, "node add dc-a-3").await?;
    pass(60).await;
    expect_replicas(scene, 1).await?;
    scene.run("dc-a", "bucket set bucket --default-replication").await?;
    expect_replicas(scene, 2).await?;
    scene.run("dc-a", "bucket set bucket --replication 002").await?;
    expect_replicas(scene, 3).await?;
    scene.expect_all("dc-a", "old", SIZES).await
}

async fn changed_code_of_the_standard_class_applies_to_old_data(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "old", SIZES).await?;
    for (code, replicas) in [("002", 3), ("000", 1), ("auto", 2)] {
        scene.run("dc-a", &format!("class set STANDARD --replication {code}")).await?;
        expect_replicas(scene, replicas).await?;
        scene.expect_all("dc-a", "old", SIZES).await?;
    }
    ensure!(scene.command(None, "class set STANDARD --replication 010").await.is_err(), "there is one rack");
    read_without_each_node(scene, "dc-a", "old").await
}

async fn three_nodes_in_two_racks_write_without_any_one(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    for node in ["dc-a-1", "dc-a-2", "dc-a-3"] {
        scene.put_all(node, "old", SIZES).await?;
    }
    expect_replicas(scene, 2).await?;
    read_without_each_node(scene, "dc-a", "old").await
}

async fn last_datacenter_keeps_two_files_of_what_it_inherits(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-b", "old", SIZES).await?;
    scene.put("dc-b", "deleted", 50_000).await?;
    scene.settle().await?;
    scene.forget("dc-a", "dc-b").await?;
    read_without_each_node(scene, "dc-a", "old").await?;
    scene.delete("dc-a", "deleted").await?;
    for (lost, heir) in [("dc-a-1", "dc-a-4"), ("dc-a-2", "dc-a-5")] {
        scene.until(async || scene.is_green(&scene.node("dc-a-3")).await, |is_green| *is_green).await?;
        scene.retire(&scene.at(lost)).await?;
        scene.run("dc-a-3", &format!("node replace {lost} {heir}")).await?;
        scene.adopt_new_nodes()?;
        scene.settle().await?;
    }
    scene.expect_all("dc-a", "old", SIZES).await
}

async fn loss_budget_refuses_a_class_of_one_datacenter(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-a", "class create HERE --datacenters dc-a").await?;
    scene.run("dc-a", "bucket set bucket --max-loss 30s").await?;
    scene.call("dc-a", put("key", 1).header("x-amz-storage-class", "HERE"), 400).await?;
    let outcome = scene.command(Some(&scene.node("dc-a")), "bucket set bucket --class HERE").await;
    ensure!(outcome.as_ref().is_err_and(|error| error.contains("loss budget")), "{outcome:?}");
    let rule = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter></Filter><Transition><Days>0</Days>\
                <StorageClass>HERE</StorageClass></Transition></Rule></LifecycleConfiguration>";
    let refused = scene.call("dc-a", Request::s3("PUT", "/bucket?lifecycle").document(rule), 400).await?;
    ensure!(refused.text().contains("loss budget"), "{}", refused.text());
    scene.insist("dc-a", put("key", 1)).await.map(drop)
}
