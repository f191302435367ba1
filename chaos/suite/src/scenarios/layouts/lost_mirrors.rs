//! A coded mirror loses its stub, and more segments than its code survives.

use anyhow::Result;
use meridian_env::FileSystem;

use super::{ACROSS, SIZES, begin_as, expect_stored, files, has_stub, is_segment, read_all, stored};
use crate::cluster::Nodes;
use crate::scenarios::scene::{Scene, pass};

/// The nodes of dc-b, beginning with the one that has the stub.
pub fn stub_first(scene: Scene<'_>) -> Nodes {
    let mut nodes = scene.at("dc-b");
    nodes.sort_by_key(|node| !has_stub(scene, node));
    nodes
}

/// Destroys the node of dc-b that has the stub, and the segment of another one. The lost node is returned first.
pub async fn lose_stub_and_segments(scene: Scene<'_>) -> Result<Nodes> {
    let nodes = stub_first(scene);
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
    scene.run(&nodes[2].machine.name, &format!("node replace {} dc-b-4", nodes[0].machine.name)).await?;
    scene.adopt_new_nodes()?;
    scene.settle().await
}

/// One node lacks a segment of each layout, and can rebuild only that of the new one.
pub async fn code_across_follows_a_code_that_a_mirror_has_lost(scene: Scene<'_>) -> Result<()> {
    begin_as(scene, "2+1,scope=each").await?;
    expect_stored(scene, "dc-a,dc-b,dc-c", (9, 0)).await?;
    scene.run("dc-a", &format!("class set STANDARD --layout {ACROSS}")).await?;
    scene.as_soon_as("dc-b has both layouts", async || stored(scene, "dc-b").0 == 6).await?;
    let nodes = lose_stub_and_segments(scene).await?;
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
    let nodes = lose_stub_and_segments(scene).await?;
    scene.until(async || nodes[1..].iter().any(|node| has_stub(scene, node)), |has_begun| *has_begun).await?;
    replace_first(scene, &nodes).await?;
    expect_stored(scene, "dc-b", (3, 0)).await?;
    scene.kill("dc-a").await?;
    read_all(scene, "dc-b", SIZES).await.map(|()| scene.start("dc-a"))
}
