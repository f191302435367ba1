//! Tests volumes with replicas on several nodes. Copies are placed as the replica code requires. The loss of a node
//! interrupts writes only briefly. All replicas of a volume always have the same bytes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use meridian_tests::{
    Cluster, ClusterOptions, Ledger, Load, LoadClient, Random, Scope, Shape, describing_body, read_back,
    replicas_become_equal, volumes, wait_until,
};
use serde_json::Value;

/// Maximum interruption of writes after the loss of a node.
const WRITES_GO_ON: Duration = Duration::from_secs(5);
/// How long gossip may take to converge, or a retried write to succeed, on a machine that is busy with other tests.
const RECONCILED: Duration = Duration::from_secs(60);
const CODES: [&str; 6] = ["000", "001", "010", "100", "110", "200"];
const BUCKET: &str = "replicated";
const CLIENTS: u64 = 9;

fn bucket(code: &str) -> String {
    format!("code-{code}")
}

async fn create_bucket(cluster: &Cluster, node: &str, name: &str, code: &str) -> Result<(u16, String)> {
    let header = [("x-meridian-replication", code)];
    let response = cluster.s3(node).call(Method::PUT, &format!("/{name}"), &header, Bytes::new()).await?;
    Ok((response.status.as_u16(), response.text().to_string()))
}

/// Waits until every node sees all others as live. Before that, a replica code may be refused as unsatisfiable.
async fn all_nodes_live(cluster: &Cluster) -> Result<()> {
    let heard = |node: &str| -> Option<bool> {
        let output = cluster.cli_at(node, &["node", "list", "--json"]).ok()?;
        let nodes: Value = serde_json::from_slice(&output.stdout).ok()?;
        Some(nodes.as_array()?.iter().all(|node| node["gossip"] == "live"))
    };
    let nodes = cluster.nodes();
    wait_until("all nodes being live", RECONCILED, async || nodes.iter().all(|node| heard(node) == Some(true))).await
}

/// Checks that the copies of a volume match its replica code. The three digits count the additional copies in other
/// datacenters, in other racks, and in the primary's rack.
fn check_copies(volume: &Value, datacenter: &str) -> Result<()> {
    let copies = volume["copies"].as_array().context("a volume has copies")?;
    let text = |copy: &Value, field: &str| copy[field].as_str().unwrap_or_default().to_owned();
    let (here, mirrors): (Vec<&Value>, Vec<&Value>) =
        copies.iter().partition(|copy| text(copy, "datacenter") == datacenter);
    ensure!(text(here[0], "role") == "primary", "{volume:#}");
    let home = text(here[0], "rack");
    let (same, others): (Vec<&&Value>, Vec<&&Value>) = here[1..].iter().partition(|copy| text(copy, "rack") == home);
    let nodes: BTreeSet<String> = here.iter().map(|copy| text(copy, "node")).collect();
    let racks: BTreeSet<String> = others.iter().map(|copy| text(copy, "rack")).collect();
    let datacenters: BTreeSet<String> = mirrors.iter().map(|copy| text(copy, "datacenter")).collect();
    ensure!(nodes.len() == here.len() && racks.len() == others.len(), "copies share a node or rack: {volume:#}");
    ensure!(datacenters.len() == mirrors.len(), "mirrors share a datacenter: {volume:#}");
    let counted = format!("{}{}{}", mirrors.len(), others.len(), same.len());
    ensure!(counted == text(volume, "code"), "{counted} copies: {volume:#}");
    Ok(())
}

/// The file of a volume on a node.
fn file(cluster: &Cluster, node: &str, volume: u64) -> Result<PathBuf> {
    let directory = cluster.node_directory(node).join("data/volumes");
    let prefix = format!("{volume}-");
    let entries = std::fs::read_dir(&directory)?;
    let mut found = entries.filter_map(|entry| Some(entry.ok()?.path())).filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        name.starts_with(&prefix) && name.ends_with(".data")
    });
    found.next().with_context(|| format!("{node} has no file of volume {volume}"))
}

fn warnings(cluster: &Cluster, nodes: &[&str]) -> String {
    let of = |node: &&str| {
        let log = cluster.log(node);
        let lines: Vec<&str> = log.lines().filter(|line| line.contains("WARN") || line.contains("ERROR")).collect();
        format!("== warnings of {node}\n{}\n", lines.join("\n"))
    };
    nodes.iter().map(of).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_are_placed_as_the_replica_code_requires_and_survive_a_node_failure() -> Result<()> {
    let options = ClusterOptions {
        datacenters: 3,
        nodes: 3,
        racks: 2,
        partitions: 2,
        code: Some("200"),
        ..ClusterOptions::new(Shape::Nodes)
    };
    let mut cluster = Cluster::start(options).await?;
    all_nodes_live(&cluster).await?;
    for code in CODES {
        let (status, text) = create_bucket(&cluster, "dc-a-1", &bucket(code), code).await?;
        ensure!(status == 200, "{code}: {status} {text}");
    }
    let nodes = ["dc-a-1", "dc-a-2", "dc-a-3"];
    let body = |code: &str, index: usize| Bytes::from(format!("{code} {index} ").repeat(200));
    for code in CODES {
        for (index, node) in nodes.iter().enumerate() {
            // A node accepts a write even if the replica code requires another node to be the volume's primary.
            let put = cluster.s3(node).put(&bucket(code), &format!("{index}"), body(code, index)).await;
            put.with_context(|| format!("{code} at {node}"))?;
        }
    }
    let listed = volumes(&cluster, "dc-a-2")?;
    let codes: BTreeSet<&str> = listed.iter().filter_map(|volume| volume["code"].as_str()).collect();
    assert_eq!(codes, CODES.into_iter().collect());
    listed.iter().try_for_each(|volume| check_copies(volume, "dc-a"))?;
    ensure!(replicas_become_equal(&cluster, "dc-a-1").await? > 0, "no volume has a second replica");

    let (status, text) = create_bucket(&cluster, "dc-a-1", "impossible", "020").await?;
    ensure!(status == 400 && text.contains("020 needs a third rack in dc-a; it has two"), "{status}: {text}");
    cluster.wait_replicated("dc-b,dc-c", &["--from", "dc-a"])?;

    // Without dc-a-3, the rack of dc-a-1 is too small for 001; every other code can still be satisfied.
    cluster.kill("dc-a-3")?;
    for code in CODES.into_iter().filter(|code| *code != "000") {
        for node in ["dc-a-1", "dc-a-2"] {
            for index in 0..3 {
                let found = cluster.s3(node).get(&bucket(code), &format!("{index}")).await;
                let found = found.with_context(|| format!("{code} {index} at {node}"))?;
                ensure!(found == Some(body(code, index)), "{node} has wrong content for {code} {index}");
            }
        }
    }
    for code in CODES.into_iter().filter(|code| *code != "001") {
        let (started, client) = (Instant::now(), cluster.s3("dc-a-2"));
        for index in 10..14 {
            wait_until("a write", WRITES_GO_ON * 4, async || {
                client.put(&bucket(code), &format!("{index}"), body(code, index)).await.is_ok()
            })
            .await
            .with_context(|| code.to_owned())?;
        }
        let stalled = started.elapsed();
        ensure!(stalled < WRITES_GO_ON, "{code}: writes stalled for {stalled:?}\n{}", warnings(&cluster, &nodes));
    }
    let response = cluster.s3("dc-a-1").call(Method::PUT, "/code-001/x", &[], body("001", 0)).await?;
    ensure!(
        response.status.as_u16() == 503 && response.text().contains("001"),
        "{}: {}",
        response.status,
        response.text()
    );
    cluster.spawn("dc-a-3")?;
    cluster.wait_ready().await?;
    let client = cluster.s3("dc-a-1");
    wait_until("writes of 001 again", RECONCILED, async || client.put("code-001", "x", body("001", 0)).await.is_ok())
        .await?;
    ensure!(replicas_become_equal(&cluster, "dc-a-2").await? > 0, "no volume has a second replica");
    cluster.wait_replicated("dc-b,dc-c", &["--from", "dc-a"])
}

/// Kills (-9) or freezes one node at a time under load. Then checks that every acknowledged write is preserved, that
/// the history of each key is linearizable, and that all replicas of all volumes are equal. `MERIDIAN_FAULT_ROUNDS`
/// sets the number of faults; 5 by default.
async fn single_node_faults(datacenters: u16, code: &'static str, name: &str) -> Result<()> {
    let rounds = std::env::var("MERIDIAN_FAULT_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(5);
    let random = Random::of_test(name);
    let options = ClusterOptions {
        datacenters,
        nodes: 3,
        racks: 3,
        partitions: 2,
        code: Some(code),
        ..ClusterOptions::new(Shape::Nodes)
    };
    let mut cluster = Cluster::start(options).await?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    cluster.wait_replicated(&cluster.datacenters().join(","), &[])?;
    let nodes = cluster.nodes();
    let ledger = Arc::new(Ledger::default());
    let clients = (0..CLIENTS).map(|index| {
        let node = &nodes[index as usize % nodes.len()];
        LoadClient::new(cluster.s3(node), BUCKET, &node[..4], index, random.split())
    });
    let mut clients: Vec<LoadClient> = clients.collect();
    for round in 0..rounds {
        let load = Load::start(clients, &ledger);
        load.acknowledged(30).await?;
        let victim = &nodes[random.below(nodes.len() as u64) as usize];
        let kills = random.below(2) == 0;
        println!("round {round}: {} {victim}", if kills { "kill" } else { "freeze" });
        let context = || format!("round {round}, {victim} {}", if kills { "killed" } else { "frozen" });
        if kills {
            cluster.kill(victim)?;
        } else {
            cluster.freeze(victim)?;
        }
        load.acknowledged(60).await.with_context(context)?;
        if kills {
            cluster.spawn(victim)?;
        } else {
            cluster.thaw(victim)?;
        }
        load.acknowledged(30).await.with_context(context)?;
        clients = load.finish().await.with_context(context)?;
        cluster.wait_ready().await?;
    }
    let replicated = ledger.now();
    cluster.wait_replicated(&cluster.datacenters().join(","), &[])?;
    for node in &nodes {
        read_back(&cluster.s3(node), BUCKET, &node[..4], &ledger, replicated, Scope::Everything)
            .await
            .with_context(|| format!("read back at {node}"))?;
    }
    for datacenter in cluster.datacenters() {
        ensure!(
            replicas_become_equal(&cluster, &format!("{datacenter}-1")).await? > 0,
            "no volume has a second replica"
        );
    }
    for datacenter in cluster.datacenters() {
        ledger.check_linearizable(&datacenter).map_err(anyhow::Error::msg)?;
    }
    println!("{} mutations acknowledged over {rounds} faults", ledger.acknowledged());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_datacenter_of_three_nodes_survives_single_node_failures() -> Result<()> {
    single_node_faults(1, "010", "single-node-faults").await
}

#[tokio::test(flavor = "multi_thread")]
async fn three_datacenters_of_three_nodes_survive_single_node_failures() -> Result<()> {
    single_node_faults(3, "110", "single-node-faults-of-nine").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_replica_is_repaired_while_reads_use_an_intact_replica() -> Result<()> {
    let options =
        ClusterOptions { datacenters: 1, nodes: 3, racks: 3, code: Some("010"), ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::start(options).await?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    for number in 0..20 {
        let key = format!("key-{number}");
        cluster.s3("dc-a-1").put(BUCKET, &key, describing_body(&key, number, 9000)).await?;
    }
    // Find the non-empty volumes whose primary is dc-a-1. Then flip one byte in the data file of each such volume on
    // dc-a-1.
    let mut flipped = Vec::new();
    for volume in volumes(&cluster, "dc-a-1")? {
        let primary = &volume["copies"][0];
        if primary["node"] == "dc-a-1" && volume["committed"].as_u64() > Some(9000) {
            flipped.push(volume["volume"].as_u64().context("an id")?);
        }
    }
    ensure!(!flipped.is_empty(), "no volume of dc-a-1 holds anything");
    cluster.kill("dc-a-1")?;
    for volume in &flipped {
        let path = file(&cluster, "dc-a-1", *volume)?;
        let mut bytes = std::fs::read(&path)?;
        bytes[5000] ^= 0x40;
        std::fs::write(&path, bytes)?;
    }
    cluster.spawn("dc-a-1")?;
    cluster.wait_ready().await?;
    for number in 0..20 {
        let key = format!("key-{number}");
        let found = cluster.s3("dc-a-1").get(BUCKET, &key).await.with_context(|| key.clone())?;
        ensure!(found == Some(describing_body(&key, number, 9000)), "{key} has wrong content");
    }
    ensure!(replicas_become_equal(&cluster, "dc-a-2").await? > 0, "no volume has a second replica");
    Ok(())
}
