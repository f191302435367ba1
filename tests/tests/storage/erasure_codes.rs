//! Erasure codes on real processes and files.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_tests::{Cluster, ClusterOptions, Shape, describing_body, set_number, wait_until};

const DEADLINE: Duration = Duration::from_secs(180);
const OBJECTS: u64 = 48;
const SIZE: usize = 1_000_000;

fn files(cluster: &Cluster, node: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(cluster.node_directory(node).join("data/volumes"));
    entries.into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Compacts until the files of all nodes are at most 1.65 times as large as `objects`.
async fn compact(cluster: &Cluster, objects: u64) -> Result<()> {
    let is_small = async || {
        let succeeded = cluster.cli(&["volume", "compact"]).is_ok_and(|it| it.status.success());
        let all = cluster.nodes().into_iter().flat_map(|node| files(cluster, &node));
        let stored: u64 = all.filter_map(|path| path.metadata().ok()).map(|it| it.len()).sum();
        succeeded && stored * 100 <= objects * SIZE as u64 * 165
    };
    wait_until("1.65 times the data", DEADLINE, is_small).await
}

#[tokio::test(flavor = "multi_thread")]
async fn segments_save_space_and_survive_a_killed_node() -> Result<()> {
    let options = ClusterOptions { datacenters: 1, nodes: 3, code: Some("001"), ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    for node in cluster.nodes() {
        set_number(&cluster, &node, "limits", "coded_kib_min", 1)?;
    }
    cluster.run().await?;
    let (s3, body) = (cluster.s3("dc-a-1"), |number| describing_body("key", number, SIZE));
    let set = ["class", "set", "STANDARD", "--layout", "2+1", "--compression", "off"];
    wait_until("the layout", DEADLINE, async || cluster.cli(&set).is_ok_and(|it| it.status.success())).await?;
    s3.create_bucket("coded").await?;
    for number in 0..OBJECTS {
        s3.put("coded", &number.to_string(), body(number)).await?;
    }
    compact(&cluster, OBJECTS).await?;
    for number in (1..OBJECTS).step_by(2) {
        s3.delete("coded", &number.to_string()).await?;
    }
    compact(&cluster, OBJECTS / 2).await?;

    // The node returns without its segments. Each round needs those that the round before has rebuilt.
    for (node, reader) in [("dc-a-1", "dc-a-2"), ("dc-a-2", "dc-a-3"), ("dc-a-3", "dc-a-1")] {
        let mut segments = files(&cluster, node);
        segments.retain(|path| path.extension().is_some_and(|it| it == "segment"));
        ensure!(!segments.is_empty(), "{node} has no segment");
        cluster.kill(node)?;
        segments.iter().try_for_each(std::fs::remove_file)?;
        let s3 = cluster.s3(reader);
        wait_until("new leaders", DEADLINE, async || s3.get("coded", "0").await.is_ok()).await?;
        cluster.spawn(node)?;
        for number in (0..OBJECTS).step_by(2) {
            ensure!(s3.get("coded", &number.to_string()).await? == Some(body(number)), "{number} without {node}");
        }
        wait_until("the rebuilt segments", DEADLINE, async || segments.iter().all(|path| path.exists())).await?;
        cluster.wait_ready().await?;
    }
    Ok(())
}
