//! A datacenter loses a stub, and more segments than its code survives.

use std::time::Duration;

use anyhow::Result;
use meridian_env::{FileSystem, entropy};

use super::{ACROSS, SIZES, begin, begin_as, convert, expect_stored, files, has_stub, is_segment, read_all, stored};
use crate::cluster::Nodes;
use crate::scenarios::scene::{Scene, pass};

/// The nodes of a datacenter, beginning with those that have a stub.
pub fn stub_first(scene: Scene<'_>, place: &str) -> Nodes {
    let mut nodes = scene.at(place);
    nodes.sort_by_key(|node| !has_stub(scene, node));
    nodes
}

/// Destroys a node that has a stub, and the segments of another one. The lost node is returned first.
pub async fn lose_stub_and_segments(scene: Scene<'_>, place: &str) -> Result<Nodes> {
    let nodes = stub_first(scene, place);
    let damaged = &nodes[1];
    scene.kill(&damaged.machine.name).await?;
    for path in files(scene, damaged).into_iter().filter(|path| is_segment(path)) {
        scene.simulator().disk(damaged.machine.number).remove(&path)?;
    }
    scene.retire(&nodes[..1]).await?;
    scene.start(&damaged.machine.name);
    Ok(nodes)
}

pub async fn replace_first(scene: Scene<'_>, nodes: &Nodes) -> Result<()> {
    let lost = &nodes[0].machine.name;
    scene.run(&nodes[2].machine.name, &format!("node replace --lost {lost} {}4", &lost[..lost.len() - 1])).await?;
    scene.adopt_new_nodes()?;
    scene.settle().await
}

/// One node is missing a segment of each layout, and can rebuild only that of the new one.
pub async fn code_across_follows_a_code_that_a_mirror_has_lost(scene: Scene<'_>) -> Result<()> {
    begin_as(scene, "2+1,scope=each").await?;
    expect_stored(scene, "dc-a,dc-b,dc-c", (9, 0)).await?;
    scene.run("dc-a", &format!("class set STANDARD --layout {ACROSS}")).await?;
    scene.as_soon_as("dc-b has both layouts", async || stored(scene, "dc-b").0 == 6).await?;
    let nodes = lose_stub_and_segments(scene, "dc-b").await?;
    pass(30).await;
    replace_first(scene, &nodes).await?;
    expect_stored(scene, "dc-a,dc-b,dc-c", (9, 0)).await?;
    scene.kill("dc-a").await?;
    read_all(scene, "dc-b", SIZES).await.map(|()| scene.start("dc-a"))
}

/// The new holder of the mirror has begun a stub before the segments are given up.
pub async fn undecodable_mirror_without_its_stub_is_fetched_again(scene: Scene<'_>) -> Result<()> {
    begin_as(scene, "2+1,scope=each").await?;
    expect_stored(scene, "dc-b", (3, 0)).await?;
    let nodes = lose_stub_and_segments(scene, "dc-b").await?;
    scene.until(async || nodes[1..].iter().any(|node| has_stub(scene, node)), |has_begun| *has_begun).await?;
    replace_first(scene, &nodes).await?;
    expect_stored(scene, "dc-b", (3, 0)).await?;
    scene.kill("dc-a").await?;
    read_all(scene, "dc-b", SIZES).await.map(|()| scene.start("dc-a"))
}

/// The seed chooses both layouts, the datacenter, and the moment of the loss.
pub async fn any_conversion_outlives_a_loss(scene: Scene<'_>) -> Result<()> {
    // With the numbers of segments and of whole files.
    let mut layouts = vec![("none", (0, 4)), ("2+1,scope=each", (9, 0)), (ACROSS, (9, 0)), ("remote=cloud", (4, 0))];
    let mut choose = || layouts.remove(entropy::below(layouts.len() as u64) as usize);
    let ((old, _), (new, counts), place) = (choose(), choose(), ["dc-a", "dc-b"][entropy::below(2) as usize]);
    begin(scene).await?;
    scene.add_remote().await?;
    convert(scene, old).await?;
    let before = stored(scene, place);
    scene.run("dc-a", &format!("class set STANDARD --layout {new}")).await?;
    scene.run("dc-a", "volume compact --no-wait").await?;
    scene.as_soon_as("the conversion begins", async || stored(scene, place) != before).await?;
    tokio::time::sleep(Duration::from_millis(entropy::below(60).pow(2))).await;
    let nodes = lose_stub_and_segments(scene, place).await?;
    pass(entropy::below(40)).await;
    replace_first(scene, &nodes).await?;
    expect_stored(scene, "dc-a,dc-b,dc-c", counts).await?;
    read_all(scene, place, SIZES).await
}
