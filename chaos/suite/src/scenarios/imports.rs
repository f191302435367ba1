//! Imports from another store, which is a second cluster of one node.

use anyhow::{Result, ensure};

use super::scene::{SIZES, Scene, pass, put};
use super::{Scenario, scenario, shape};
use crate::cluster::Node;
use crate::history::Value;
use crate::requests::Request;
use crate::testbed::Stop;

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(transition_of_imported_versions, shape(2, 1)),
        scenario!(import_through_crashes, shape(1, 3).groups(2)),
        scenario!(import_of_a_forgotten_datacenter, shape(2, 1)),
        scenario!(import_that_outlasts_the_horizon, shape(1, 1).with("timing", "write_ms_max", 100_000)),
    ]
}

/// Fills the other store, and starts the import, which takes about 15 seconds. With versioning, an object that is
/// imported twice shows up as a second version.
pub(super) async fn begin(scene: Scene<'_>) -> Result<Node> {
    let source = scene.start_other_store().await?;
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let bucket = [Request::s3("PUT", "/bucket"), Request::s3("PUT", "/bucket?versioning").document(versioning)];
    for request in bucket.into_iter().chain(SIZES.map(|size| put(&format!("old/{size}"), size))) {
        request.insist(scene.0, &source).await?;
    }
    pass(15).await;
    let (port, keys) = (source.machine.port, crate::cluster::key_options()?);
    scene.run("dc-a", &format!("import start old --bandwidth 20KiB --from http://127.0.0.1:{port} {keys}")).await?;
    Ok(source)
}

async fn versions(scene: Scene<'_>, node: &Node) -> Result<Vec<[String; 4]>> {
    let listing = Request::s3("GET", "/bucket?versions").insist(scene.0, node).await?.xml();
    let fields = ["Key", "ETag", "LastModified", "IsLatest"];
    Ok(listing.all("Version").map(|version| fields.map(|field| version.text_of(field).to_owned())).collect())
}

/// Ends the import, switches the other store off, and compares the two.
pub(super) async fn cut_over(scene: Scene<'_>, place: &str, source: &Node) -> Result<()> {
    scene.run(place, "import cut-over old").await?;
    let (expected, status) = (versions(scene, source).await?, scene.json(place, "import status old").await);
    ensure!(status["errors"] == 0, "{status}");
    scene.testbed.stop(&source.machine, Stop::Kill).await?;
    ensure!(versions(scene, &scene.node(place)).await? == expected, "versions are lost or doubled");
    scene.expect_all(place, "old", SIZES).await
}

/// The other store stands still, and each node is killed in turn, so that the importing one is among them.
async fn import_through_crashes(scene: Scene<'_>) -> Result<()> {
    let source = begin(scene).await?;
    pass(6).await;
    let status = scene.json("dc-a", "import status old").await;
    ensure!(status["state"] != "following", "the import has ended before the faults: {status}");
    scene.simulator().pause(source.machine.number, std::time::Duration::from_secs(20));
    for node in ["dc-a-1", "dc-a-2", "dc-a-3"] {
        scene.restart(node).await?;
        pass(6).await;
    }
    scene.shown("dc-a", "import status old", |status| status["state"] == "following").await?;
    cut_over(scene, "dc-a", &source).await
}

/// The object takes longer to copy than any write may take, and its first copy is interrupted.
async fn import_that_outlasts_the_horizon(scene: Scene<'_>) -> Result<()> {
    const SIZE: usize = 70 << 20;
    const PIECE: usize = 10 << 20;
    let source = scene.start_other_store().await?;
    for request in [Request::s3("PUT", "/bucket"), put("large", SIZE).header("x-amz-server-side-encryption", "AES256")]
    {
        request.insist(scene.0, &source).await?;
    }
    let (port, keys) = (source.machine.port, crate::cluster::key_options()?);
    scene.run("dc-a", &format!("import start old --bandwidth 400KiB --from http://127.0.0.1:{port} {keys}")).await?;
    let uploads = async || {
        anyhow::Ok(scene.insist("dc-a", Request::s3("GET", "/bucket?uploads")).await?.xml().all("Upload").count())
    };
    scene.until(async || uploads().await.ok(), |count| *count == Some(1)).await?;
    scene.restart("dc-a").await?;
    pass(180).await;
    scene.shown("dc-a", "import status old", |status| status["state"] == "following").await?;
    scene.run("dc-a", "import cut-over old").await?;
    scene.testbed.stop(&source.machine, Stop::Kill).await?;
    pass(300).await;
    ensure!(uploads().await? == 0, "an upload is left");
    for (number, expected) in Value(SIZE).bytes().chunks(PIECE).enumerate() {
        let range = format!("bytes={}-{}", number * PIECE, (number + 1) * PIECE - 1);
        let read = scene.call("dc-a", Request::s3("GET", "/bucket/large").header("range", range), 206).await?;
        ensure!(read.body == expected, "piece {number} differs");
    }
    scene.delete("dc-a", "large").await.map(drop)
}

async fn import_of_a_forgotten_datacenter(scene: Scene<'_>) -> Result<()> {
    let source = begin(scene).await?;
    scene.shown("dc-a", "import status old", |status| status["state"] == "following").await?;
    scene.kill("dc-a").await?;
    put("later", 1).insist(scene.0, &source).await?;
    scene.forget("dc-b", "dc-a").await?;
    cut_over(scene, "dc-b", &source).await?;
    scene.expect("dc-b", "later", Some(1)).await
}

async fn transition_of_imported_versions(scene: Scene<'_>) -> Result<()> {
    let source = begin(scene).await?;
    scene.run("dc-a", "class create COLD --datacenters dc-b").await?;
    cut_over(scene, "dc-a", &source).await?;
    super::transitions::archive_all(scene).await?;
    scene.expect_all("dc-a,dc-b", "old", SIZES).await
}
