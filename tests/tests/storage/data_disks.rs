//! A node with several data disks, one of which is a file system that is shut down under load.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::Method;
use meridian_tests::{
    Cluster, ClusterOptions, PowerDisk, Rest, Shape, describing_body, set_number, skipped, wait_until,
};
use serde_json::{Value, json};

const DEADLINE: Duration = Duration::from_secs(120);
const OBJECTS: u64 = 60;
const SIZE: usize = 300_000;

async fn run(cluster: &Cluster, words: &[&str]) -> Result<()> {
    wait_until(&words.join(" "), DEADLINE, async || cluster.cli(words).is_ok_and(|it| it.status.success())).await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_four_disks_fails_under_load_and_no_request_fails() -> Result<()> {
    let disks: Result<Vec<_>, _> = (0..4).map(|_| PowerDisk::create()).collect();
    let Ok(disks) = disks.map_err(|why| skipped("a failing data disk", &why)) else { return Ok(()) };
    let options = ClusterOptions { datacenters: 1, nodes: 3, code: Some("001"), ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    for node in cluster.nodes() {
        set_number(&cluster, &node, "limits", "volume_size_mib", 1)?;
    }
    cluster.run().await?;
    let paths: Vec<_> = disks.iter().map(|disk| disk.path().join("disk").display().to_string()).collect();
    for path in &paths {
        std::fs::create_dir(path)?;
        run(&cluster, &["disk", "add", "dc-a-1", path]).await?;
    }
    let data = cluster.node_directory("dc-a-1").join("data").display().to_string();
    run(&cluster, &["disk", "remove", "dc-a-1", &data]).await?;
    let (s3, body) = (cluster.s3("dc-a-1"), |number| describing_body("key", number, SIZE));
    s3.create_bucket("disks").await?;
    for number in 0..OBJECTS {
        s3.put("disks", &number.to_string(), body(number)).await?;
    }
    let listing: Value = serde_json::from_slice(&cluster.cli(&["disk", "list", "--json"])?.stdout)?;
    let rows = listing["nodes"][0]["disks"].as_array().context("disks")?;
    let fullest = rows.iter().max_by_key(|disk| disk["occupied_bytes"].as_u64()).context("a disk")?;
    ensure!(fullest["occupied_bytes"].as_u64() > Some(SIZE as u64), "{listing}");
    let failing = paths.iter().position(|path| fullest["path"] == **path).context("an added disk")?;

    static IS_REBUILT: AtomicBool = AtomicBool::new(false);
    let client = cluster.s3("dc-a-1");
    let load = tokio::spawn(async move {
        for number in (0..).take_while(|number| *number < OBJECTS || !IS_REBUILT.load(Ordering::Relaxed)) {
            let old = number % OBJECTS;
            ensure!(client.get("disks", &old.to_string()).await? == Some(body(old)), "object {old}");
            client.put("disks", "meanwhile", describing_body("meanwhile", number, 5000)).await?;
        }
        Ok(())
    });
    disks[failing].cut()?;
    run(&cluster, &["disk", "remove", "dc-a-1", &paths[failing], "--lost"]).await?;
    IS_REBUILT.store(true, Ordering::Relaxed);
    load.await??;

    // Only the rebuilt replicas can serve what the stopped node has.
    for node in ["dc-a-2", "dc-a-3"] {
        cluster.stop(node)?;
        for number in 0..OBJECTS {
            ensure!(s3.get("disks", &number.to_string()).await? == Some(body(number)), "{number} without {node}");
        }
        cluster.spawn(node)?;
        cluster.wait_ready().await?;
    }
    Ok(())
}

/// The requests follow each other without a pause, so that some arrive just when the node notices the failure.
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_with_the_only_copy_is_not_given_up_at_the_moment_of_its_failure() -> Result<()> {
    const CLIENTS: usize = 8;
    let Ok(disk) = PowerDisk::create().map_err(|why| skipped("a failing data disk", &why)) else { return Ok(()) };
    let options = ClusterOptions { datacenters: 1, nodes: 1, code: Some("000"), ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    cluster.run().await?;
    let s3 = cluster.s3("dc-a-1");
    s3.create_bucket("disks").await?;
    s3.put("disks", "only", describing_body("only", 0, SIZE)).await?;
    let (path, data) = (disk.path().join("disk"), cluster.node_directory("dc-a-1").join("data"));
    std::fs::create_dir(&path)?;
    run(&cluster, &["disk", "add", "dc-a-1", &path.display().to_string()]).await?;
    run(&cluster, &["disk", "remove", "dc-a-1", &data.display().to_string()]).await?;

    let rest = Rest::new(&cluster.rest("dc-a-1")).signed(cluster.keys());
    let request = json!({"node": "dc-a-1", "path": path, "action": "remove-lost"}).to_string();
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..CLIENTS {
        let (rest, request) = (rest.clone(), request.clone());
        clients.spawn(tokio::time::timeout(DEADLINE, async move {
            loop {
                let response = rest.call(Method::POST, "/admin/v1/disks", &[], request.clone()).await?;
                ensure!(!response.status.is_success(), "the disk was given up without --force");
                if !response.text().contains("it works") {
                    return anyhow::Ok(response.text());
                }
            }
        }));
    }
    disk.cut()?;
    let mut refusals = Vec::new();
    for outcome in clients.join_all().await {
        refusals.push(outcome??);
    }
    ensure!(refusals.iter().all(|text| text.contains("not rebuilt yet")), "{refusals:?}");
    Ok(())
}
