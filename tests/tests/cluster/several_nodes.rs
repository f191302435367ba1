//! One datacenter of three nodes: each node serves every key, and the others continue when one fails.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use meridian_tests::{Cluster, ClusterOptions, S3, Shape, set_timing, volumes, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Maximum interruption of writes after the loss of a node, on a machine that is busy with other tests.
const WRITES_GO_ON: Duration = Duration::from_secs(5);
/// How long gossip and listings may take to become correct again.
const SETTLED: Duration = Duration::from_secs(30);
/// How long a node may take to start or to shut down on a busy machine.
const STOPPED: Duration = Duration::from_secs(60);
const NODES: [&str; 3] = ["dc-a-1", "dc-a-2", "dc-a-3"];
const BUCKET: &str = "photos";

fn options() -> ClusterOptions {
    // Keep only one copy of the bytes, so that after a node failure writes wait only for raft elections, not for volume
    // replicas.
    ClusterOptions { datacenters: 1, nodes: 3, partitions: 4, code: Some("000"), ..ClusterOptions::new(Shape::Nodes) }
}

fn body(index: usize) -> Bytes {
    format!("object {index} ").repeat(1 + index % 7 * 400).into()
}

fn key(index: usize) -> String {
    format!("folder-{}/object-{index:04}", index % 3)
}

/// Writes the objects of `range`, alternating between the given nodes.
async fn write(cluster: &Cluster, nodes: &[&str], range: std::ops::Range<usize>) -> Result<()> {
    let clients: Vec<S3> = nodes.iter().map(|node| cluster.s3(node)).collect();
    for index in range {
        let client = &clients[index % clients.len()];
        client.put(BUCKET, &key(index), body(index)).await.with_context(|| format!("PUT {}", key(index)))?;
    }
    Ok(())
}

/// Reads the objects of `range` through one node and compares them with what was written.
async fn read(cluster: &Cluster, node: &str, range: impl IntoIterator<Item = usize>) -> Result<()> {
    let client = cluster.s3(node);
    for index in range {
        let found = client.get(BUCKET, &key(index)).await.with_context(|| format!("GET {} at {node}", key(index)))?;
        ensure!(found.as_ref() == Some(&body(index)), "{node} has wrong content for {}", key(index));
    }
    Ok(())
}

fn status(cluster: &Cluster, node: &str) -> Result<Value> {
    let output = cluster.cli_at(node, &["status", "--json"])?;
    // Ignore the exit code. It is 1 whenever something is missing, as after the loss of a node.
    serde_json::from_slice(&output.stdout).with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

/// The leader of each partition, as a node reports it.
fn leaders(status: &Value) -> Vec<u64> {
    let status = status.as_array().map_or(status, |all| &all[0]);
    let partitions = status["partitions"].as_array().expect("a status lists partitions");
    partitions.iter().filter_map(|partition| partition["leader"].as_u64()).collect()
}

/// Writes twelve new keys through `node`, with retries, and returns how long that took.
async fn first_write(cluster: &Cluster, node: &str, from: usize) -> Result<Duration> {
    let (started, client) = (Instant::now(), cluster.s3(node));
    // Twelve keys are enough to reach every partition. All partitions must accept writes again.
    for index in from..from + 12 {
        let written = wait_until("a write", WRITES_GO_ON * 4, async || {
            client.put(BUCKET, &key(index), body(index)).await.is_ok()
        });
        written.await?;
    }
    Ok(started.elapsed())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_serves_every_key() -> Result<()> {
    let cluster = Cluster::start(options()).await?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    write(&cluster, &NODES, 0..60).await?;
    for node in NODES {
        read(&cluster, node, 0..60).await?;
        let listed = cluster.s3(node).list(BUCKET, "").await?;
        let mut expected: Vec<String> = (0..60).map(key).collect();
        expected.sort();
        assert_eq!(listed.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), expected, "{node}");
    }
    // Overwrites and deletes through one node are immediately visible through the others.
    for round in 0..10 {
        let (writer, reader) = (cluster.s3(NODES[round % 3]), cluster.s3(NODES[(round + 1) % 3]));
        writer.put(BUCKET, "one", body(round)).await?;
        assert_eq!(reader.get(BUCKET, "one").await?, Some(body(round)), "round {round}");
        writer.delete(BUCKET, "one").await?;
        assert_eq!(reader.get(BUCKET, "one").await?, None, "round {round}");
    }
    // A large multipart upload whose requests go through different nodes.
    let (one, two, three) = (cluster.s3(NODES[0]), cluster.s3(NODES[1]), cluster.s3(NODES[2]));
    let started = one.call(Method::POST, "/photos/large?uploads", &[], Bytes::new()).await?.ok()?;
    let upload = started.elements("UploadId").pop().context("an upload has an id")?;
    let part = Bytes::from(vec![7u8; 5 << 20]);
    let path = format!("/photos/large?partNumber=1&uploadId={upload}");
    let etag = two.call(Method::PUT, &path, &[], part.clone()).await?.ok()?;
    let etag = etag.header("etag").context("a part has an ETag")?;
    let complete = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
    );
    three.call(Method::POST, &format!("/photos/large?uploadId={upload}"), &[], complete).await?.ok()?;
    assert_eq!(one.get(BUCKET, "large").await?, Some(part));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_are_distributed_and_every_node_is_registered() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions { groups: 4, ..options() }).await?;
    let mut last = Value::Null;
    // A node that started late leads no partitions at first, so wait until the leaders are spread over all nodes.
    let is_spread = async || {
        last = status(&cluster, "dc-a-2").unwrap_or_default();
        let led = leaders(&last);
        let nodes = last.as_array().map_or(&last, |all| &all[0])["nodes"].as_array().map(Vec::len);
        led.len() == 5 && (1..=3).all(|node| led.contains(&node)) && nodes == Some(3)
    };
    let waited = wait_until("four partitions and the catalog led by three nodes", Duration::from_secs(60), is_spread);
    waited.await.with_context(|| format!("{last:#}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_node_is_killed_writes_resume_soon_and_no_object_is_lost() -> Result<()> {
    let mut cluster = Cluster::start(options()).await?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    let mut written = 0;
    // Kill each node once. Another node must take over the partitions that it led.
    for killed in [NODES[1], NODES[0], NODES[2]] {
        let left: Vec<&str> = NODES.into_iter().filter(|node| *node != killed).collect();
        let survivors = written..written + 20;
        write(&cluster, &left, survivors.clone()).await?;
        write(&cluster, &[killed], survivors.end..survivors.end + 6).await?;
        written = survivors.end + 6;
        cluster.kill(killed)?;
        // Objects that are stored on the two surviving nodes stay readable through either node, without interruption.
        for node in &left {
            read(&cluster, node, survivors.clone()).await?;
        }
        let mut waited = Duration::ZERO;
        for node in &left {
            waited = waited.max(first_write(&cluster, node, written).await?);
            written += 12;
        }
        assert!(waited < WRITES_GO_ON, "writes stalled for {waited:?} after {killed} was killed");
        cluster.spawn(killed)?;
        cluster.wait_ready().await?;
        for node in NODES {
            read(&cluster, node, 0..written).await?;
        }
    }
    let listed = cluster.s3("dc-a-3").list(BUCKET, "").await?;
    assert_eq!(listed.len(), written);
    Ok(())
}

/// One node is down while the other two accept writes. Those two then lose power, and one of them also loses its disk.
/// The node with the new disk has forgotten the raft entries that it had acknowledged. The node that was down never
/// received them. The node with the new disk must not form a majority with the node that was down, because the entries
/// would then be lost.
#[tokio::test(flavor = "multi_thread")]
async fn a_power_failure_and_a_replaced_disk_lose_no_acknowledged_object() -> Result<()> {
    const ROUNDS: usize = 24;
    const OBJECTS: usize = 20 + 12 * ROUNDS;
    let mut cluster = Cluster::start(ClusterOptions { code: Some("001"), ..options() }).await?;
    let [replaced, intact, behind] = NODES;
    cluster.s3(intact).create_bucket(BUCKET).await?;
    write(&cluster, &NODES, 0..20).await?;
    cluster.kill(behind)?;
    for round in 0..ROUNDS {
        first_write(&cluster, [replaced, intact][round % 2], 20 + 12 * round).await?;
    }
    let issued = volumes(&cluster, intact)?;
    cluster.kill(replaced)?;
    cluster.kill(intact)?;
    std::fs::remove_dir_all(cluster.node_directory(replaced).join("data"))?;

    cluster.spawn(replaced)?;
    let log_has = |cluster: &Cluster, text: &str, count: usize| cluster.log(replaced).matches(text).count() >= count;
    wait_until("the replaced disk waiting", STOPPED, async || log_has(&cluster, "confirm its boot", 1)).await?;
    cluster.spawn(behind)?;
    // Every time the node with the new disk is started, it must be refused and must exit.
    for start in 1..=3 {
        let is_refused = async || log_has(&cluster, "its disk was replaced", start);
        wait_until("the replaced disk being refused", STOPPED, is_refused).await?;
        cluster.kill(replaced)?;
        if start < 3 {
            cluster.spawn(replaced)?;
        }
    }
    cluster.spawn(intact)?;
    cluster.wait_ready().await?;
    for node in [behind, intact] {
        let is_whole = async || read(&cluster, node, 0..OBJECTS).await.is_ok();
        wait_until("every acknowledged object", SETTLED, is_whole).await?;
    }
    // The datacenter's list of volumes must still contain every volume that was used. Otherwise the id of such a volume
    // would be issued again.
    let known = volumes(&cluster, behind)?;
    let is_known = |volume: &Value| known.iter().any(|it| it["volume"] == volume["volume"]);
    // A volume was used if it is longer than its 64-byte header.
    let mut used = issued.iter().filter(|volume| volume["committed"].as_u64() > Some(64));
    ensure!(used.all(is_known), "{issued:?} before, and {known:?} now");
    write(&cluster, &[behind, intact], OBJECTS..OBJECTS + 20).await?;
    read(&cluster, behind, 0..OBJECTS + 20).await
}

/// The default replica code keeps a second copy on another node. When the primary of a volume fails, the secondary may
/// not know yet that the last appends are committed. These appends become readable only after the volume is sealed, so
/// the test retries its reads.
#[tokio::test(flavor = "multi_thread")]
async fn all_objects_stay_readable_without_one_node() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { code: None, ..options() }).await?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    write(&cluster, &NODES, 0..30).await?;
    cluster.kill(NODES[1])?;
    for node in [NODES[0], NODES[2]] {
        let is_whole = async || read(&cluster, node, 0..30).await.is_ok();
        wait_until("every object through the nodes that are left", SETTLED * 2, is_whole).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_node_blocks_requests_only_briefly() -> Result<()> {
    let cluster = Cluster::start(options()).await?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    write(&cluster, &NODES[1..], 0..10).await?;
    // Freeze a node that leads a third of the partitions. The other nodes must detect that the frozen node
    // does not respond, although its ports still accept connections.
    cluster.freeze(NODES[0])?;
    let waited = first_write(&cluster, NODES[1], 10).await?;
    read(&cluster, NODES[2], 0..22).await?;
    cluster.thaw(NODES[0])?;
    assert!(waited < WRITES_GO_ON * 2, "writes stalled for {waited:?}");
    write(&cluster, &NODES, 22..40).await?;
    read(&cluster, NODES[0], 0..40).await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_without_a_replica_of_a_partition_serve_its_keys() -> Result<()> {
    // Five nodes: each partition has three replicas, so two in five requests reach a node without a replica.
    let mut cluster =
        Cluster::start(ClusterOptions { nodes: 5, racks: 2, partitions: 2, groups: 2, ..options() }).await?;
    let nodes: Vec<String> = cluster.nodes();
    let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
    cluster.s3(nodes[3]).create_bucket(BUCKET).await?;
    write(&cluster, &nodes, 0..50).await?;
    let mut expected: Vec<String> = (0..50).map(key).collect();
    expected.sort();
    for node in &nodes {
        read(&cluster, node, 0..50).await?;
        let listed = cluster.s3(node).list(BUCKET, "").await?;
        assert_eq!(listed.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), expected, "{node}");
    }
    cluster.kill(nodes[0])?;
    for node in &nodes[1..] {
        let waited = first_write(&cluster, node, 50).await?;
        assert!(waited < WRITES_GO_ON * 2, "{node}: {waited:?}");
        read(&cluster, node, (0..50).filter(|index| index % 5 != 0)).await?;
    }
    Ok(())
}

/// The JSON output of a command; null if it fails.
fn response(cluster: &Cluster, node: &str, words: &[&str]) -> Value {
    let output = cluster.cli_at(node, words).ok();
    output.and_then(|output| serde_json::from_slice(&output.stdout).ok()).unwrap_or_default()
}

/// Whether a volume of dc-a has one mirror in dc-b and one in dc-c, and both mirrors have the length of the primary.
fn has_whole_mirrors(volume: &Value) -> bool {
    let copies = volume["copies"].as_array().map(Vec::as_slice).unwrap_or_default();
    let datacenters: Vec<_> = copies.iter().filter_map(|copy| copy["datacenter"].as_str()).collect();
    let is_whole = |copy: &Value| {
        let holder = copy["node"].as_str().zip(copy["datacenter"].as_str());
        copy["role"] == "mirror"
            && copy["length"] == volume["length"]
            && holder.is_some_and(|(node, datacenter)| node.starts_with(datacenter))
    };
    datacenters == ["dc-a", "dc-b", "dc-c"] && copies[1..].iter().all(is_whole)
}

#[tokio::test(flavor = "multi_thread")]
async fn three_datacenters_of_three_nodes_replicate_to_each_other() -> Result<()> {
    let mut cluster =
        Cluster::start(ClusterOptions { datacenters: 3, partitions: 2, code: Some("200"), ..options() }).await?;
    cluster.s3("dc-a-2").create_bucket(BUCKET).await?;
    // Write through every node of dc-a, so that each of them has volumes that the other datacenters must mirror.
    write(&cluster, &NODES, 0..30).await?;
    cluster.wait_replicated("dc-b", &[])?;
    cluster.s3("dc-b-3").put(BUCKET, "of-b", body(3)).await?;
    cluster.wait_replicated("dc-a,dc-b,dc-c", &[])?;
    for node in ["dc-b-3", "dc-b-1", "dc-c-2"] {
        read(&cluster, node, 0..30).await?;
    }
    for node in ["dc-a-1", "dc-c-3"] {
        assert_eq!(cluster.s3(node).get(BUCKET, "of-b").await?, Some(body(3)), "{node}");
    }
    // Poll the status, because gossip may briefly report a stalled node as failed.
    let mut last = Value::Null;
    let is_well = async || {
        last = response(&cluster, "dc-c-2", &["replication", "status", "--json"]);
        last["verdict"] == "ok" && last["datacenters"][0]["nodes_live"] == 3
    };
    let waited = wait_until("three live nodes in dc-a", SETTLED, is_well).await;
    waited.with_context(|| format!("{last:#}"))?;
    let is_mirrored = async || {
        last = response(&cluster, "dc-a-3", &["volume", "list", "--json"]);
        last.as_array().is_some_and(|volumes| !volumes.is_empty() && volumes.iter().all(has_whole_mirrors))
    };
    let waited = wait_until("whole mirrors of all volumes", SETTLED, is_mirrored).await;
    waited.with_context(|| format!("{last:#}"))?;

    // Kill all nodes of dc-a, to check that dc-b and dc-c store the bytes themselves.
    for node in NODES {
        cluster.kill(node)?;
    }
    for node in ["dc-b-2", "dc-c-1"] {
        read(&cluster, node, 0..30).await?;
    }
    for node in NODES {
        cluster.spawn(node)?;
    }
    cluster.wait_ready().await?;
    // After dc-b loses a node, it must still accept writes and receive the metadata of dc-a.
    cluster.kill("dc-b-1")?;
    first_write(&cluster, "dc-b-2", 100).await?;
    let (reader, expected) = (cluster.s3("dc-b-3"), body(200));
    cluster.s3("dc-a-1").put(BUCKET, "late", expected.clone()).await?;
    let what = "a write from dc-a reaching dc-b while dc-b-1 is down";
    wait_until(what, Duration::from_secs(30), async || {
        reader.get(BUCKET, "late").await.is_ok_and(|found| found.as_ref() == Some(&expected))
    })
    .await?;
    cluster.spawn("dc-b-1")?;
    cluster.wait_ready().await?;
    cluster.wait_replicated("dc-a,dc-b,dc-c", &[])
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_are_listed_and_marked_as_draining() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions { racks: 2, ..options() }).await?;
    let nodes = |node: &str| -> Result<Value> {
        Ok(serde_json::from_slice(&cluster.cli_at(node, &["node", "list", "--json"])?.stdout)?)
    };
    wait_until("all nodes being live", Duration::from_secs(20), async || {
        nodes("dc-a-2").is_ok_and(|nodes| {
            nodes.as_array().is_some_and(|all| all.len() == 3 && all.iter().all(|node| node["gossip"] == "live"))
        })
    })
    .await?;
    let listed = nodes("dc-a-3")?;
    let racks: Vec<_> = listed.as_array().into_iter().flatten().filter_map(|node| node["rack"].as_str()).collect();
    assert_eq!(racks, ["rack-1", "rack-2", "rack-1"]);
    let drained = cluster.cli_at("dc-a-3", &["node", "drain", "dc-a-1", "--json"])?;
    let drained: Value = serde_json::from_slice(&drained.stdout)?;
    assert_eq!((&drained["name"], &drained["draining"]), (&Value::from("dc-a-1"), &Value::from(true)));
    wait_until("the drain seen at another node", Duration::from_secs(10), async || {
        nodes("dc-a-2").is_ok_and(|nodes| nodes[0]["draining"] == true)
    })
    .await?;
    let unknown = cluster.cli_at("dc-a-1", &["node", "drain", "dc-x-9"])?;
    let words = String::from_utf8_lossy(&unknown.stderr).into_owned();
    assert!(!unknown.status.success() && words.contains("dc-a-1, dc-a-2, dc-a-3"), "{words}");
    let back = cluster.cli_at("dc-a-2", &["node", "drain", "1", "--undo", "--json"])?;
    let back: Value = serde_json::from_slice(&back.stdout)?;
    assert_eq!(back["draining"], false);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_waiting_for_a_quorum_can_be_stopped() -> Result<()> {
    let mut cluster = Cluster::start(options()).await?;
    cluster.kill_all()?;
    cluster.spawn("dc-a-1")?;
    // The node opens its port before it looks for a leader. Without a quorum, it would wait for a quarter of an hour.
    let address = cluster.rest("dc-a-1").trim_start_matches("http://").to_owned();
    wait_until("its port", STOPPED, async || tokio::net::TcpStream::connect(&address).await.is_ok()).await?;
    let pid = cluster.pid("dc-a-1").context("its process")?;
    let process = Pid::from_raw(i32::try_from(pid)?).context("a process id is above 0")?;
    kill_process(process, Signal::TERM)?;
    let has_ended = || std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(") Z "));
    wait_until("its end", STOPPED, async || has_ended()).await
}

/// For each mirror of dc-a's volumes: the node of dc-b that holds it, and whether that node is live.
fn mirror_nodes(cluster: &Cluster) -> Result<Vec<(String, bool)>> {
    let output = cluster.cli_at("dc-a-1", &["volume", "list", "--json"])?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let listed: Value = serde_json::from_slice(&output.stdout)?;
    let copies = listed.as_array().into_iter().flatten().flat_map(|v| v["copies"].as_array().into_iter().flatten());
    let mirrors = copies.filter(|copy| copy["role"] == "mirror");
    let node = |copy: &Value| (copy["node"].as_str().unwrap_or_default().to_owned(), copy["live"] == true);
    Ok(mirrors.map(node).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn mirrors_of_a_lost_node_are_rebuilt_on_others() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, partitions: 1, code: Some("100"), ..options() };
    let mut cluster = Cluster::create(options)?;
    for node in ["dc-b-1", "dc-b-2", "dc-b-3"] {
        set_timing(&cluster, node, "repair_after_ms", 4000)?;
    }
    cluster.run().await?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    write(&cluster, &NODES, 0..30).await?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;

    let lost = mirror_nodes(&cluster)?.pop().context("a mirror")?.0;
    ensure!(lost.starts_with("dc-b"), "{lost:?}");
    cluster.kill(&lost)?;
    write(&cluster, &NODES, 30..40).await?;
    // The wait succeeds only after other nodes of dc-b have taken over the lost node's mirrors and completed them.
    wait_until("everything durable in dc-b again", Duration::from_secs(90), async || {
        cluster.wait_replicated("dc-b", &["--from", "dc-a"]).is_ok()
    })
    .await?;
    let others = async || mirror_nodes(&cluster).is_ok_and(|all| all.iter().all(|(node, live)| *node != lost && *live));
    wait_until("all mirrors on live nodes", SETTLED, others).await?;
    // Stop dc-a, to check that dc-b stores the bytes itself.
    for node in NODES {
        cluster.kill(node)?;
    }
    let left = ["dc-b-1", "dc-b-2", "dc-b-3"].into_iter().find(|node| *node != lost).context("a node")?;
    wait_until("a read of everything", WRITES_GO_ON * 4, async || read(&cluster, left, 0..40).await.is_ok()).await?;
    read(&cluster, left, 0..40).await
}
