//! Changes the nodes of a datacenter while clients work: nodes are replaced, added, drained and removed.
//!
//! `MERIDIAN_TEST_FULL=1` uses 16 clients, 16 partitions and volumes of 64 MiB, and makes the checks stricter: failed
//! client requests can fail a test even if a later retry succeeds. This mode needs 20 GB of disk, and a machine that
//! does nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use meridian_tests::{
    Cluster, ClusterOptions, S3, Shape, describing_body, replicas_become_equal, set_number, set_timing, wait_until,
};
use serde_json::Value;
use tokio::task::JoinSet;

const BUCKET: &str = "kept";
/// How long a step may take on a machine that is busy with other tests.
const SETTLED: Duration = Duration::from_secs(400);
/// Number of keys per client. A client overwrites them repeatedly, so the amount of data is bounded.
const KEYS: usize = 60;
/// A client's pause between two requests. It keeps the load low, because the test checks data movement, not speed.
const PAUSE: Duration = Duration::from_millis(60);
/// How long a client retries a write.
const WRITE_PATIENCE: Duration = Duration::from_secs(20);

fn json(cluster: &Cluster, node: &str, words: &[&str]) -> Result<Value> {
    let output = cluster.cli_at(node, &[words, &["--json"]].concat())?;
    serde_json::from_slice(&output.stdout).with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

fn body(index: usize, round: usize) -> Bytes {
    describing_body(&index.to_string(), round as u64, 90_000)
}

/// Clients that write and read while nodes change. Each client has its own keys, and remembers the last value of each
/// key.
struct Clients {
    stop: Arc<AtomicBool>,
    counts: Arc<Counts>,
    running: JoinSet<Result<BTreeMap<usize, usize>>>,
}

#[derive(Debug, Default)]
struct Counts {
    writes: AtomicUsize,
    failed_puts: AtomicUsize,
    failed_gets: AtomicUsize,
    /// The number of read retries that also failed. One read can be counted several times.
    failed_get_retries: AtomicUsize,
}

impl Clients {
    fn start(cluster: &Cluster, nodes: &[&str], size: &Size) -> Self {
        let (stop, counts) = (Arc::new(AtomicBool::new(false)), Arc::<Counts>::default());
        let mut running = JoinSet::new();
        for client in 0..size.clients {
            let s3: Vec<S3> = nodes.iter().map(|node| cluster.s3(node)).collect();
            let (stop, counts) = (Arc::clone(&stop), Arc::clone(&counts));
            running.spawn(async move { work(client, &s3, &stop, &counts).await });
        }
        Self { stop, counts, running }
    }

    /// Returns once the clients have written `count` more objects.
    async fn write_more(&self, count: usize) -> Result<()> {
        let writes = || self.counts.writes.load(Ordering::Relaxed);
        let target = writes() + count;
        wait_until("further writes", SETTLED, async || writes() >= target).await
    }

    /// Stops the clients. Returns, for each key, the round (iteration of the client's loop) of the last acknowledged
    /// write.
    async fn end(mut self) -> Result<BTreeMap<usize, usize>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut written = BTreeMap::new();
        while let Some(ended) = self.running.join_next().await {
            written.extend(ended??);
        }
        Ok(written)
    }
}

async fn work(client: usize, s3: &[S3], stop: &AtomicBool, counts: &Counts) -> Result<BTreeMap<usize, usize>> {
    let mut written = BTreeMap::new();
    for step in client.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let (key, round) = (client * KEYS + step % KEYS, step);
        put(s3, step, key, round, counts).await?;
        written.insert(key, round);
        counts.writes.fetch_add(1, Ordering::Relaxed);
        let (key, round) = written
            .iter()
            .nth(step * 7 % written.len())
            .map(|(key, round)| (*key, *round))
            .context("nothing written")?;
        get(s3, step, key, round, counts).await?;
        tokio::time::sleep(PAUSE).await;
    }
    Ok(written)
}

/// Retries a failed write at the next node. This is safe, because every attempt has the same content.
async fn put(s3: &[S3], step: usize, key: usize, round: usize, counts: &Counts) -> Result<()> {
    let until = Instant::now() + WRITE_PATIENCE;
    for attempt in 0.. {
        match s3[(step + attempt) % s3.len()].put(BUCKET, &key.to_string(), body(key, round)).await {
            Ok(_) => break,
            Err(error) if Instant::now() >= until => return Err(error.context(format!("PUT {key}"))),
            Err(error) => eprintln!("PUT {key}: {error:#}"),
        }
        counts.failed_puts.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Reads a key and checks its content. Retries a failed read at the other nodes in turn, as a load balancer does.
async fn get(s3: &[S3], step: usize, key: usize, round: usize, counts: &Counts) -> Result<()> {
    let mut failed = None;
    for attempt in 0..=s3.len() {
        match s3[(step + attempt) % s3.len()].get(BUCKET, &key.to_string()).await {
            Ok(found) => {
                ensure!(found == Some(body(key, round)), "GET {key}: not what was written last");
                return Ok(());
            }
            Err(error) => eprintln!("GET {key}: {:#}", failed.insert(error)),
        }
        let count = if attempt == 0 { &counts.failed_gets } else { &counts.failed_get_retries };
        count.fetch_add(1, Ordering::Relaxed);
    }
    Err(failed.context("an attempt")?.context(format!("GET {key}, also at the other nodes")))
}

async fn read_all(cluster: &Cluster, node: &str, written: &BTreeMap<usize, usize>) -> Result<()> {
    let s3 = cluster.s3(node);
    for (key, round) in written {
        let found = s3.get(BUCKET, &key.to_string()).await.with_context(|| format!("GET {key} at {node}"))?;
        ensure!(found == Some(body(*key, *round)), "{node} does not have {key} as it was written last");
    }
    Ok(())
}

/// The size of each volume data file, by node and file name.
fn files(cluster: &Cluster, nodes: &[&str]) -> Result<BTreeMap<(String, String), u64>> {
    let mut files = BTreeMap::new();
    for node in nodes {
        for entry in std::fs::read_dir(cluster.node_directory(node).join("data/volumes"))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.ends_with(".data") {
                files.insert(((*node).to_owned(), name), entry.metadata()?.len());
            }
        }
    }
    Ok(files)
}

async fn wait_for_map(cluster: &Cluster, node: &str) -> Result<()> {
    wait_until("the cluster maps", SETTLED, async || {
        let has_nodes = |row: &Value| row["nodes"].as_array().is_some_and(|nodes| !nodes.is_empty());
        json(cluster, node, &["dc", "list"])
            .is_ok_and(|rows| rows.as_array().is_some_and(|rows| rows.iter().all(has_nodes)))
    })
    .await
}

/// Waits until every volume has all of its copies, and no volume is being transferred.
async fn wait_for_repair(cluster: &Cluster, node: &str) -> Result<()> {
    let mut last = Value::Null;
    let is_done = async || {
        last = json(cluster, node, &["repair", "status"]).unwrap_or_default();
        let copies = last["copies"].as_array().is_some_and(Vec::is_empty);
        copies && last["short_volumes"] == 0 && last["mirrors_fetched"] == 0
    };
    wait_until("all replica codes being met", SETTLED, is_done).await.with_context(|| format!("{last:#}"))
}

fn node_entry(cluster: &Cluster, via: &str, name: &str) -> Result<Value> {
    let nodes = json(cluster, via, &["node", "list"])?;
    let nodes = nodes.as_array().context("a list of nodes")?;
    nodes.iter().find(|node| node["name"] == name).cloned().with_context(|| format!("{via} does not list {name}"))
}

fn run(cluster: &Cluster, words: &[&str]) -> Result<String> {
    let directory = cluster.directory().to_string_lossy().into_owned();
    let output = cluster.cli(&[words, &["--dir", &directory]].concat())?;
    if !output.status.success() {
        bail!("{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The size of a test.
struct Size {
    partitions: u16,
    volume_mib: u64,
    /// Number of 4 MiB objects that are written before the clients start.
    large_objects: usize,
    clients: usize,
    /// Whether failed client requests fail the test even if a later retry succeeds. This is off by default, because any
    /// request can time out on a busy machine.
    is_strict: bool,
}

const SMALL: Size = Size { partitions: 4, volume_mib: 2, large_objects: 0, clients: 4, is_strict: false };
const FULL: Size = Size { partitions: 16, volume_mib: 64, large_objects: 500, clients: 16, is_strict: true };

fn size() -> Size {
    if std::env::var_os("MERIDIAN_TEST_FULL").is_some() { FULL } else { SMALL }
}

fn prepare(datacenters: u16, size: &Size) -> Result<Cluster> {
    let partitions = size.partitions;
    let options =
        ClusterOptions { datacenters, nodes: 3, partitions, groups: partitions, ..ClusterOptions::new(Shape::Nodes) };
    let cluster = Cluster::create(options)?;
    for node in cluster.nodes() {
        set_timing(&cluster, &node, "silent_after_ms", 3000)?;
        set_number(&cluster, &node, "limits", "volume_size_mib", size.volume_mib as i64)?;
        if size.is_strict {
            // The default. With the 2 s of other tests, a read fails if it has to wait that long for a new leader.
            set_timing(&cluster, &node, "read_grace_ms", 60_000)?;
        }
    }
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_node_is_replaced_while_clients_work() -> Result<()> {
    let size = size();
    // Use fewer objects, because the three datacenters each store a copy.
    let size = Size { large_objects: size.large_objects / 4, ..size };
    let mut cluster = prepare(3, &size)?;
    cluster.run().await?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    wait_for_map(&cluster, "dc-a-1").await?;
    write_large_objects(&cluster, &size).await?;
    let clients = Clients::start(&cluster, &["dc-a-1", "dc-a-3"], &size);
    clients.write_more(150).await?;

    let survivors = ["dc-a-1", "dc-a-3"];
    cluster.kill("dc-a-2")?;
    let lost: u64 = files(&cluster, &["dc-a-2"])?.values().sum();
    std::fs::remove_dir_all(cluster.node_directory("dc-a-2"))?;
    wait_until("the node being missed", SETTLED, async || {
        node_entry(&cluster, "dc-a-1", "dc-a-2").is_ok_and(|node| node["gossip"] == "silent")
    })
    .await?;
    let before = files(&cluster, &survivors)?;
    let known: BTreeSet<&String> = before.keys().map(|(_, volume)| volume).collect();

    let trial = run(&cluster, &["node", "replace", "dc-a-2", "dc-a-4", "--dry-run"])?;
    ensure!(trial.contains("dc-a-4 would replace dc-a-2"), "{trial}");
    cluster.retire("dc-a-2")?;
    let began = Instant::now();
    run(&cluster, &["node", "replace", "dc-a-2", "dc-a-4"])?;
    cluster.join("dc-a-4")?;
    cluster.wait_ready().await?;
    wait_for_repair(&cluster, "dc-a-1").await?;
    let after = files(&cluster, &["dc-a-1", "dc-a-3", "dc-a-4"])?;
    let is_moved = |file: &(&(String, String), &u64)| known.contains(&file.0.1) && !before.contains_key(file.0);
    let moved: u64 = after.iter().filter(is_moved).map(|(_, bytes)| bytes).sum();
    eprintln!("the lost node had {lost} bytes; {moved} were copied in {:.1?}; {:?}", began.elapsed(), clients.counts);
    let failed = clients.counts.failed_get_retries.load(Ordering::Relaxed);
    ensure!(failed == 0 || !size.is_strict, "{failed} reads failed after their first retry");
    ensure!(moved * 10 <= lost * 11, "{moved} bytes were copied for {lost}");

    // Wait until the new node is a raft voter. The datacenter must then continue when one of the old nodes fails.
    wait_until("the new node leading a partition", SETTLED, async || {
        node_entry(&cluster, "dc-a-1", "dc-a-4").is_ok_and(|node| node["leads"].as_u64() > Some(0))
    })
    .await?;
    cluster.kill("dc-a-3")?;
    clients.write_more(40).await?;
    cluster.spawn("dc-a-3")?;
    cluster.wait_ready().await?;
    let written = clients.end().await?;
    for node in ["dc-a-1", "dc-a-3", "dc-a-4"] {
        read_all(&cluster, node, &written).await?;
    }
    cluster.wait_replicated("dc-b,dc-c", &["--from", "dc-a"])?;
    read_all(&cluster, "dc-b-1", &written).await?;
    wait_for_repair(&cluster, "dc-a-1").await?;
    replicas_become_equal(&cluster, "dc-a-1").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_node_gives_away_its_volumes_and_mirrors() -> Result<()> {
    let mut cluster = prepare(2, &SMALL)?;
    cluster.run().await?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    wait_for_map(&cluster, "dc-a-1").await?;
    cluster.wait_replicated("dc-b", &[])?;
    let written: BTreeMap<usize, usize> = (0..120).map(|key| (key, 0)).collect();
    let nodes = cluster.nodes();
    for key in written.keys() {
        put(&[cluster.s3(&nodes[key % nodes.len()])], 0, *key, 0, &Counts::default()).await?;
    }
    cluster.wait_replicated("dc-a,dc-b", &[])?;
    let names = ["dc-a-2", "dc-a-3", "dc-a-1"];
    let held = files(&cluster, &names)?;
    // The lowest byte of a volume id is the id of the datacenter that owns the volume.
    let datacenter_of = |(_, name): &(String, String)| Some(name.split('-').next()?.parse::<u32>().ok()? & 0xff);
    // Which nodes get mirrors depends on the order in which the nodes start. So look for a node that has some.
    let has_both = |node: &&str| {
        let owners = held.keys().filter(|(holder, _)| holder == node).filter_map(datacenter_of);
        owners.collect::<BTreeSet<u32>>() == [1, 2].into()
    };
    let drained = names.into_iter().find(has_both);
    let drained = drained.with_context(|| format!("no node holds both volumes and mirrors: {held:?}"))?;

    json(&cluster, "dc-a-1", &["node", "drain", drained])?;
    let mut left = held;
    let is_empty = async || {
        left = files(&cluster, &[drained]).unwrap_or_else(|_| left.clone());
        left.is_empty()
    };
    wait_until("the drained node being empty", SETTLED, is_empty).await.with_context(|| format!("{left:?}"))?;
    read_all(&cluster, drained, &written).await
}

/// Counts are balanced if they are within this percentage of their mean.
const PERCENT: u64 = 15;

/// Whether all counts are within 15 % of their mean, or differ from the mean by less than 1.
fn are_even(counts: &[u64]) -> bool {
    let (sum, nodes) = (counts.iter().sum::<u64>(), counts.len() as u64);
    counts.iter().all(|count| (count * nodes).abs_diff(sum) <= (sum * PERCENT / 100).max(nodes - 1))
}

/// Returns two counts for each node: its partition replicas, and the partitions that it leads. Both counts come from
/// the node's own status.
fn partitions(cluster: &Cluster, names: &[&str]) -> Result<(Vec<u64>, Vec<u64>)> {
    let (mut held, mut led) = (Vec::new(), Vec::new());
    for name in names {
        let status = json(cluster, name, &["status"])?;
        let rows = status["partitions"].as_array().context("partitions")?;
        let rows = || rows.iter().filter(|row| row["partition"] != "catalog");
        held.push(rows().filter(|row| !row["leader"].is_null()).count() as u64);
        led.push(rows().filter(|row| row["serving"] == true).count() as u64);
    }
    Ok((held, led))
}

/// Whether the partitions are spread evenly, and each has a leader.
fn has_even_partitions(cluster: &Cluster, names: &[&str], size: &Size) -> Result<bool> {
    let (held, led) = partitions(cluster, names)?;
    let is_whole = led.iter().sum::<u64>() == u64::from(size.partitions);
    let is_even = are_even(&held) && are_even(&led);
    if is_whole && is_even {
        eprintln!("{names:?} have {held:?} replicas of partitions, and lead {led:?}");
    }
    Ok(is_whole && is_even)
}

async fn write_large_objects(cluster: &Cluster, size: &Size) -> Result<()> {
    const OBJECT_SIZE: usize = 4 << 20;
    let content = describing_body("object", 0, OBJECT_SIZE);
    for index in 0..size.large_objects {
        let node = ["dc-a-1", "dc-a-2", "dc-a-3"][index % 3];
        cluster.s3(node).put(BUCKET, &format!("large/{index}"), content.clone()).await?;
    }
    Ok(())
}

/// Whether the bytes of each node are within 15 % of the mean, or differ from the mean by at most 1.5 times the volume
/// size.
fn is_balanced(cluster: &Cluster, names: &[&str], size: &Size) -> Result<bool> {
    let volume = (size.volume_mib << 20) * 3 / 2;
    let held = |name: &&str| -> Result<u64> { node_entry(cluster, "dc-a-1", name)?["bytes"].as_u64().context("bytes") };
    let bytes = names.iter().map(held).collect::<Result<Vec<u64>>>()?;
    let mean = bytes.iter().sum::<u64>() / bytes.len() as u64;
    let is_balanced = bytes.iter().all(|held| held.abs_diff(mean) <= (mean * PERCENT / 100).max(volume));
    if is_balanced {
        eprintln!("{names:?} hold {bytes:?} bytes");
    }
    Ok(is_balanced)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_datacenter_grows_and_shrinks_while_clients_work() -> Result<()> {
    let size = size();
    let mut cluster = prepare(2, &size)?;
    cluster.run().await?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    wait_for_map(&cluster, "dc-a-1").await?;
    write_large_objects(&cluster, &size).await?;
    let clients = Clients::start(&cluster, &["dc-a-1", "dc-a-2", "dc-a-3"], &size);
    clients.write_more(150).await?;
    for name in ["dc-a-4", "dc-a-5"] {
        run(&cluster, &["node", "add", name])?;
        cluster.join(name)?;
    }
    cluster.wait_ready().await?;
    let all = ["dc-a-1", "dc-a-2", "dc-a-3", "dc-a-4", "dc-a-5"];
    let balanced = async || is_balanced(&cluster, &all, &size).unwrap_or(false);
    wait_until("balanced data on five nodes", SETTLED, balanced).await?;
    let spread = async || has_even_partitions(&cluster, &all, &size).unwrap_or(false);
    wait_until("balanced partitions on five nodes", SETTLED, spread).await?;

    for name in ["dc-a-5", "dc-a-4"] {
        let output = cluster.cli(&["node", "remove", name])?;
        ensure!(output.status.success(), "remove {name}: {}", String::from_utf8_lossy(&output.stderr));
        cluster.retire(name)?;
    }
    let refused = cluster.cli(&["node", "remove", "dc-a-3", "--dry-run"])?;
    ensure!(refused.status.success(), "two nodes must be enough: {}", String::from_utf8_lossy(&refused.stderr));
    clients.write_more(40).await?;
    let counts = Arc::clone(&clients.counts);
    let written = clients.end().await?;
    eprintln!("{counts:?}");
    let failed = counts.failed_puts.load(Ordering::Relaxed) + counts.failed_gets.load(Ordering::Relaxed);
    ensure!(failed == 0 || !size.is_strict, "{failed} requests failed");
    wait_for_repair(&cluster, "dc-a-1").await?;
    let balanced = async || is_balanced(&cluster, &all[..3], &size).unwrap_or(false);
    wait_until("balanced data on three nodes", SETTLED, balanced).await?;
    let spread = async || has_even_partitions(&cluster, &all[..3], &size).unwrap_or(false);
    wait_until("balanced partitions on three nodes", SETTLED, spread).await?;
    for node in &all[..3] {
        read_all(&cluster, node, &written).await?;
    }
    replicas_become_equal(&cluster, "dc-a-1").await?;
    Ok(())
}
