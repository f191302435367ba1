//! Datacenters that return with empty disks, and with a `node.toml` that names none of the present nodes. None may
//! begin a second store (`one-store`).

use anyhow::{Result, ensure};

use super::scene::{SIZES, Scene, pass, put};
use super::{Scenario, scenario, shape};
use crate::plan::{Origin, Settings};
use crate::testbed::DiskChange;

pub fn all() -> Vec<Scenario> {
    let made = |origin, datacenters, nodes| Settings { origin, ..shape(datacenters, nodes) };
    vec![
        scenario!(first_site_of_a_server_returns, made(Origin::Server, 1, 1)),
        scenario!(first_site_of_three_added_nodes_returns, made(Origin::Server, 1, 1)),
        scenario!(first_site_of_init_returns, made(Origin::Init, 1, 3)),
        scenario!(site_returns_after_all_that_it_knew_have_left, made(Origin::Init, 1, 1)),
        scenario!(first_node_returns_empty_beside_its_siblings, made(Origin::Server, 1, 1)),
        scenario!(returning_site_restarts_before_it_has_the_catalog, made(Origin::Server, 1, 1)),
        scenario!(site_is_found_after_it_has_replaced_all_its_nodes, made(Origin::Init, 3, 1)),
    ]
}

async fn begin(scene: Scene<'_>, lines: &[&str]) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "before", SIZES).await?;
    grow(scene, lines).await
}

async fn grow(scene: Scene<'_>, lines: &[&str]) -> Result<()> {
    for line in lines {
        scene.eventually("C17", "", async || scene.command(None, line).await).await?;
        scene.adopt_new_nodes()?;
        scene.settle().await?;
    }
    let listed = async || scene.command(None, "dc list").await;
    let is_copied = |text: &String| !text.contains("joining") && !text.contains("left to copy");
    scene.until(listed, |listed| listed.as_ref().is_ok_and(is_copied)).await.map(drop)
}

/// `lost` starts with empty disks while `other` is down. It must serve nothing, and then get everything back.
async fn burn(scene: Scene<'_>, lost: &str, other: &str) -> Result<()> {
    scene.kill(other).await?;
    scene.change_disks(lost, DiskChange::Wipe).await?;
    scene.start(lost);
    pass(40).await;
    ensure!(!scene.send(lost, put("alone", 1)).await.is_definite(), "{lost} responds as if it were new");
    scene.start(other);
    scene.insist(lost, put("after", 2)).await?;
    scene.settle().await?;
    scene.expect_all(lost, "before", SIZES).await?;
    scene.expect(other, "after", Some(2)).await
}

async fn first_site_of_a_server_returns(scene: Scene<'_>) -> Result<()> {
    begin(scene, &["dc add dc-b"]).await?;
    burn(scene, "dc-a", "dc-b").await
}

async fn first_site_of_three_added_nodes_returns(scene: Scene<'_>) -> Result<()> {
    begin(scene, &["node add dc-a-2", "node add dc-a-3", "dc add dc-b"]).await?;
    burn(scene, "dc-a", "dc-b").await
}

async fn first_site_of_init_returns(scene: Scene<'_>) -> Result<()> {
    begin(scene, &["dc add dc-b"]).await?;
    burn(scene, "dc-a", "dc-b").await
}

/// The `node.toml` of dc-b names only dc-a.
async fn site_returns_after_all_that_it_knew_have_left(scene: Scene<'_>) -> Result<()> {
    begin(scene, &["dc add dc-b", "dc add dc-c"]).await?;
    scene.run("dc-b", "dc remove dc-a").await?;
    scene.retire(&scene.at("dc-a")).await?;
    scene.settle().await?;
    burn(scene, "dc-b", "dc-c").await
}

/// Its `node.toml` says that it is the only node.
async fn first_node_returns_empty_beside_its_siblings(scene: Scene<'_>) -> Result<()> {
    begin(scene, &["node add dc-a-2", "node add dc-a-3"]).await?;
    scene.until(async || scene.is_green(&scene.node("dc-a-2")).await, |is_green| *is_green).await?;
    scene.change_disks("dc-a-1", DiskChange::Wipe).await?;
    scene.start("dc-a-1");
    for _ in 0..10 {
        pass(3).await;
        ensure!(!scene.send("dc-a-1", put("alone", 1)).await.is_definite(), "dc-a-1 responds as if it were new");
    }
    scene.retire(&scene.at("dc-a-1")).await?;
    scene.run("dc-a-2", "node replace dc-a-1 dc-a-4 --lost").await?;
    scene.adopt_new_nodes()?;
    scene.settle().await?;
    scene.expect_all("dc-a", "before", SIZES).await
}

/// The node has its disk again then, and only its own note names the other datacenter.
async fn returning_site_restarts_before_it_has_the_catalog(scene: Scene<'_>) -> Result<()> {
    begin(scene, &["dc add dc-b"]).await?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a");
    let identity = scene.node("dc-a").machine.home.join("data/identity");
    scene.as_soon_as("dc-a has an identity", async || identity.exists()).await?;
    scene.restart("dc-a").await?;
    scene.settle().await?;
    scene.expect_all("dc-a", "before", SIZES).await
}

/// dc-b knows only the address of a node that has been removed.
async fn site_is_found_after_it_has_replaced_all_its_nodes(scene: Scene<'_>) -> Result<()> {
    begin(scene, &[]).await?;
    scene.kill("dc-b").await?;
    scene.run("dc-a-1", "node replace dc-a-1 dc-a-2").await?;
    scene.adopt_new_nodes()?;
    scene.run("dc-a-2", "node remove dc-a-1").await?;
    scene.retire(&scene.at("dc-a-1")).await?;
    scene.insist("dc-a-2", put("after", 2)).await?;
    scene.start("dc-b");
    scene.settle().await?;
    scene.expect("dc-b", "after", Some(2)).await
}
