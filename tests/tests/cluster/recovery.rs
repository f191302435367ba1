//! A datacenter permanently loses two of its three nodes under load. `meridian repair recover` restarts the
//! datacenter's raft groups from the remaining node (rule `explicit-restart`).
//!
//! `MERIDIAN_TEST_FULL=1` runs three datacenters instead of two, and writes more.

use std::path::PathBuf;
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use meridian_tests::{Cluster, ClusterOptions, S3, Shape, bucket_id, set_number, set_timing, wait_until};
use meridian_types::partition_of;
use serde_json::Value;
use tokio::task::JoinSet;

/// A bucket whose objects have one copy in their datacenter.
const BUCKET: &str = "single";
/// A bucket whose objects have two copies in their datacenter.
const PAIRS: &str = "pairs";
const PARTITIONS: u16 = 2;
const CLIENTS: usize = 4;
const LOST: [&str; 2] = ["dc-a-2", "dc-a-3"];
/// How long a step may take on a machine that is busy with other tests.
const SETTLED: Duration = Duration::from_secs(300);

/// How long a failing read is retried while nodes are missing.
const READ: Duration = Duration::from_secs(60);

struct Write {
    bucket: &'static str,
    key: String,
    /// When the write was acknowledged, in milliseconds since the Unix epoch.
    at: u64,
}

type Written = Vec<Write>;

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

fn body(key: &str) -> Bytes {
    key.repeat(5_000).into()
}

/// Clients that write to the given nodes until `stop` is called.
struct Load {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicUsize>,
    clients: JoinSet<Written>,
}

impl Load {
    fn start(cluster: &Cluster, nodes: &[&str], prefix: &'static str) -> Self {
        let (stop, count, mut clients) = (Arc::default(), Arc::default(), JoinSet::new());
        for client in 0..CLIENTS {
            let s3 = nodes.iter().map(|node| cluster.s3(node)).collect();
            clients.spawn(write(format!("{prefix}/{client}"), s3, Arc::clone(&stop), Arc::clone(&count)));
        }
        Self { stop, count, clients }
    }

    async fn reach(&self, writes: usize) -> Result<()> {
        wait_until("writes", SETTLED, async || self.count.load(Ordering::Relaxed) >= writes).await
    }

    async fn stop(self) -> Written {
        self.stop.store(true, Ordering::Relaxed);
        self.clients.join_all().await.into_iter().flatten().collect()
    }
}

/// Writes until `stop` is set, and returns the acknowledged writes. Failures are ignored, because the test kills nodes
/// meanwhile.
async fn write(prefix: String, s3: Vec<S3>, stop: Arc<AtomicBool>, count: Arc<AtomicUsize>) -> Written {
    let mut written = Vec::new();
    for step in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("{prefix}/{step}");
        let bucket = if step % 2 == 0 { BUCKET } else { PAIRS };
        if s3[step % s3.len()].put(bucket, &key, body(&key)).await.is_ok() {
            written.push(Write { bucket, key, at: now_ms() });
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
    written
}

fn json(cluster: &Cluster, node: &str, words: &[&str]) -> Result<Value> {
    let output = cluster.cli_at(node, &[words, &["--json"]].concat())?;
    serde_json::from_slice(&output.stdout).with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Runs `repair recover` with the configuration of the surviving node, dc-a-1.
fn restart(cluster: &Cluster, lost: &str, more: &[&str]) -> Result<Output> {
    let config = cluster.node_directory("dc-a-1").join("node.toml").display().to_string();
    let words = ["repair", "recover", "--config", &config, "--lost", lost, "--confirm-off"];
    cluster.cli(&[&words[..], more].concat())
}

fn error(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn report(output: &Output) -> Result<Value> {
    ensure!(output.status.success(), "recover: {}", error(output));
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// The path to which the disk of a lost node is moved.
fn lost_disk(cluster: &Cluster, node: &str) -> PathBuf {
    cluster.directory().join(format!("lost-{node}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_datacenter_is_restarted_from_its_only_surviving_node() -> Result<()> {
    let (datacenters, code, paired, writes) = if is_full() { (3, "200", "201", 3_000) } else { (2, "100", "101", 200) };
    let options = ClusterOptions {
        datacenters,
        nodes: 3,
        partitions: PARTITIONS,
        groups: PARTITIONS,
        code: Some(code),
        ..ClusterOptions::new(Shape::Nodes)
    };
    let mut cluster = Cluster::create(options)?;
    for node in cluster.nodes() {
        set_timing(&cluster, &node, "silent_after_ms", 3000)?;
        set_timing(&cluster, &node, "raft_heartbeat_ms", 300)?;
        set_number(&cluster, &node, "limits", "volume_size_mib", 2)?;
    }
    cluster.run().await?;
    cluster.s3("dc-a-1").create_bucket(BUCKET).await?;
    let output = cluster.cli_at("dc-a-1", &["bucket", "create", PAIRS, "--replication", paired])?;
    ensure!(output.status.success(), "{}", error(&output));
    wait_until("the cluster maps", SETTLED, async || {
        let has_nodes = |row: &Value| row["nodes"].as_array().is_some_and(|nodes| !nodes.is_empty());
        json(&cluster, "dc-a-1", &["dc", "list"])
            .is_ok_and(|rows| rows.as_array().is_some_and(|rows| rows.iter().all(has_nodes)))
    })
    .await?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;

    let written = lose_two_nodes(&mut cluster, writes).await?;
    let report = restart_from_the_last(&mut cluster).await?;
    check_what_is_left(&cluster, &written, &report).await?;
    lost_nodes_do_no_harm(&mut cluster).await?;
    grow_again(&mut cluster, &written).await
}

fn is_full() -> bool {
    std::env::var_os("MERIDIAN_TEST_FULL").is_some()
}

/// Freezes dc-a-1 while the other two nodes continue to accept writes, and then kills those two nodes. dc-a-1 has
/// missed their last writes, so these writes survive only if they were replicated to dc-b.
async fn lose_two_nodes(cluster: &mut Cluster, writes: usize) -> Result<Written> {
    let load = Load::start(cluster, &["dc-a-1", LOST[0], LOST[1]], "early");
    load.reach(writes).await?;
    let mut written = load.stop().await;
    cluster.freeze("dc-a-1")?;
    let load = Load::start(cluster, &LOST, "late");
    load.reach(writes / 2).await?;
    let there = cluster.s3("dc-b-1");
    let has_crossed = async || there.list(BUCKET, "late/").await.is_ok_and(|found| !found.is_empty());
    wait_until("a late write in dc-b", SETTLED, has_crossed).await?;
    for node in LOST {
        cluster.kill(node)?;
        std::fs::rename(cluster.node_directory(node), lost_disk(cluster, node))?;
    }
    written.extend(load.stop().await);
    cluster.thaw("dc-a-1")?;

    let mut shown = None;
    let is_shown = async || {
        shown = cluster.get("dc-a-1", "/readyz").await.ok();
        shown.as_ref().is_some_and(|(status, text)| *status == 503 && text.contains("repair recover"))
    };
    wait_until("dc-a saying what to do", SETTLED, is_shown).await.with_context(|| format!("{shown:?}"))?;
    Ok(written)
}

async fn restart_from_the_last(cluster: &mut Cluster) -> Result<Value> {
    let lost = LOST.join(",");
    let incomplete = restart(cluster, LOST[0], &[])?;
    ensure!(error(&incomplete).contains("dc-a-3 does not respond"), "{}", error(&incomplete));
    let trial = report(&restart(cluster, &lost, &["--dry-run", "--json"])?)?;
    ensure!(trial["dry_run"] == true && trial["partitions"].as_array().is_some_and(|all| all.len() == 3), "{trial:#}");

    let report = report(&restart(cluster, &lost, &["--json"])?)?;
    eprintln!("{report:#}");
    let returned = report["partitions"].as_array().into_iter().flatten().filter_map(|row| row["returned"].as_u64());
    ensure!(returned.sum::<u64>() > 0, "no changes were recovered from dc-b");
    cluster.wait_ready().await?;
    Ok(report)
}

/// The report of `recover` states up to which time the data is complete. Checks that every earlier write still
/// exists, and that new writes reach the other datacenters.
async fn check_what_is_left(cluster: &Cluster, written: &Written, report: &Value) -> Result<()> {
    let bytes_until = report["bytes_until_ms"].as_u64().unwrap_or(u64::MAX);
    let partitions = report["partitions"].as_array().context("partitions")?;
    let (s3, mut gone) = (cluster.s3("dc-a-1"), 0);
    let (single, pairs) = (bucket_id(cluster, "dc-a-1", BUCKET).await?, bucket_id(cluster, "dc-a-1", PAIRS).await?);
    for Write { bucket, key, at } in written {
        let id = if *bucket == BUCKET { single } else { pairs };
        let partition = partition_of(id, &key.parse()?, PARTITIONS).to_string();
        let row = partitions.iter().find(|row| row["partition"] == partition.as_str()).context("a partition")?;
        let until = row["complete_until_ms"].as_u64().context("a time")?.min(bytes_until);
        let is_there = async || s3.get(bucket, key).await.is_ok_and(|found| found == Some(body(key)));
        if *at < until {
            wait_until(&format!("a read of {key} (written {at}, guaranteed until {until})"), READ, is_there).await?;
        } else if !is_there().await {
            gone += 1;
        }
    }
    eprintln!("of {} acknowledged writes {gone} are gone", written.len());

    s3.put(BUCKET, "after", "goes on").await?;
    let has_crossed = async || cluster.wait_replicated("dc-b", &["--from", "dc-a"]).is_ok();
    wait_until("new writes in the other datacenter", SETTLED, has_crossed).await?;
    let (here, there) = (s3.list(BUCKET, "").await?, cluster.s3("dc-b-1").list(BUCKET, "").await?);
    ensure!(here == there, "dc-a lists {} objects, and dc-b {}", here.len(), there.len());
    cluster.s3("dc-b-1").put(BUCKET, "from dc-b", "too").await?;
    let has_arrived = async || s3.get(BUCKET, "from dc-b").await.is_ok_and(|found| found.is_some());
    wait_until("a write of the other datacenter", SETTLED, has_arrived).await
}

/// Both lost nodes return with their old disks. Together they would be a majority of the old raft groups, so both must
/// be refused.
async fn lost_nodes_do_no_harm(cluster: &mut Cluster) -> Result<()> {
    for node in LOST {
        std::fs::rename(lost_disk(cluster, node), cluster.node_directory(node))?;
        cluster.spawn(node)?;
    }
    for node in LOST {
        let is_refused = async || cluster.log(node).contains("was removed from its datacenter");
        wait_until(&format!("{node} being refused"), SETTLED, is_refused).await?;
        cluster.kill(node)?;
        std::fs::remove_dir_all(cluster.node_directory(node))?;
    }
    let (status, text) = cluster.get("dc-a-1", "/readyz").await?;
    ensure!(status == 200, "{text}");
    Ok(())
}

/// Two new nodes replace the lost ones. The datacenter must then work even without dc-a-1, the last of its original
/// nodes.
async fn grow_again(cluster: &mut Cluster, written: &Written) -> Result<()> {
    let directory = cluster.directory().display().to_string();
    let new = ["dc-a-4", "dc-a-5"];
    for (old, new) in LOST.into_iter().zip(new) {
        cluster.retire(old)?;
        let output = cluster.cli(&["node", "replace", old, new, "--dir", &directory])?;
        ensure!(output.status.success(), "replace {old}: {}", error(&output));
        cluster.join(new)?;
    }
    cluster.wait_ready().await?;
    // Leaders are rebalanced only after every group has all its replicas. So once a new node leads a partition, every
    // group has all its replicas again.
    let leads = |node: &&str| {
        let nodes = json(cluster, "dc-a-1", &["node", "list"]).unwrap_or_default();
        let listed = nodes.as_array().into_iter().flatten().find(|listed| listed["name"] == **node);
        listed.is_some_and(|listed| listed["leads"].as_u64() > Some(0))
    };
    wait_until("a new node leading a partition", SETTLED, async || new.iter().any(leads)).await?;
    let mut last = Value::Null;
    let is_repaired = async || {
        last = json(cluster, "dc-a-1", &["repair", "status"]).unwrap_or_default();
        last["copies"].as_array().is_some_and(Vec::is_empty) && last["short_volumes"] == 0
    };
    wait_until("all replica codes being met", SETTLED, is_repaired).await.with_context(|| format!("{last:#}"))?;
    cluster.kill("dc-a-1")?;
    let s3 = cluster.s3(new[0]);
    let goes_on = async || s3.put(BUCKET, "without the first", "x").await.is_ok();
    wait_until("the new nodes going on alone", SETTLED, goes_on).await?;
    for Write { bucket, key, .. } in written.iter().take(2 * CLIENTS) {
        ensure!(s3.get(bucket, key).await? == Some(body(key)), "{key} is gone");
    }
    Ok(())
}
