//! Tests `meridian drill` with real processes. The command cuts a datacenter off. The command's report must name
//! exactly the writes that would have been lost, and count the requests that were refused. If the command is killed,
//! the datacenter reopens its links by itself.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_chaos::link_proxy::Direction;
use meridian_tests::{
    ALL, Cluster, ClusterOptions, LinkedCluster, S3, Shape, describing_body, object_path, program, replicate,
    set_number, wait_until,
};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

const BUCKET: &str = "drilled";
/// A bucket whose home is the datacenter that is cut off.
const HOMELY: &str = "homely";
const WRITERS: u64 = 4;
const WRITES_MIN: u64 = 300;
/// Latency of the links of dc-a. The latency delays replication, so that some writes are not yet replicated when dc-a
/// is cut off.
const DELAY: Duration = Duration::from_millis(150);
const BYTES_PER_S_MAX: NonZeroU64 = NonZeroU64::new(150_000).expect("it is not 0");
/// Tolerance for comparing the time of a write with the time of the cut. Both come from the same clock, but have a
/// resolution of a millisecond.
const MARGIN_MS: u64 = 5;
/// Limit of concurrent reads. A node would refuse more, and a refused read would look like a lost write.
const READS_AT_ONCE: usize = 100;
const DEADLINE: Duration = Duration::from_secs(60);
/// Pause between two read passes. Each pass reads all written keys from the surviving datacenters. The set of lost keys
/// is final when two consecutive passes agree.
const PAUSE: Duration = Duration::from_secs(2);
const SETTLED: Duration = Duration::from_secs(120);

/// An acknowledged write.
#[derive(Debug, Clone)]
struct Write {
    key: String,
    began_ms: u64,
    ended_ms: u64,
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_millis() as u64)
}

async fn write(s3: S3, number: u64, stop: Arc<AtomicBool>, counted: Arc<AtomicU64>) -> Result<Vec<Write>> {
    let mut acknowledged = Vec::new();
    for round in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let (key, began_ms) = (format!("{number}/{round:05}"), unix_ms());
        s3.put(BUCKET, &key, vec![7; 1_000]).await?;
        acknowledged.push(Write { key, began_ms, ended_ms: unix_ms() });
        counted.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    Ok(acknowledged)
}

/// Starts `meridian drill` for dc-a, with `words` as additional arguments. The command reads the addresses of the
/// cluster from `ready.json`.
fn drill(cluster: &Cluster, words: &[&str]) -> Result<Child> {
    let mut command = Command::new(program());
    command.args(["drill", "--lose", "dc-a", "--json"]).args(words);
    command.arg("--ready-file").arg(cluster.directory().join("ready.json"));
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn();
    child.context("run meridian drill")
}

async fn ended(child: Child) -> Result<Value> {
    let output = child.wait_with_output().await?;
    ensure!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))
}

/// An S3 client that counts how many of its requests were refused with a 5xx status.
struct Counted {
    s3: S3,
    refused: AtomicU64,
}

impl Counted {
    async fn call(&self, method: Method, bucket: &str, key: &str) -> Result<StatusCode> {
        let status = self.s3.call(method, &object_path(bucket, key), &[], "").await?.status;
        self.refused.fetch_add(u64::from(status.is_server_error()), Ordering::Relaxed);
        Ok(status)
    }
}

/// Returns the keys of `writes` that can't be read in either surviving datacenter.
async fn lost(survivors: &[Arc<Counted>; 2], writes: &[Write]) -> Result<BTreeSet<String>> {
    let (mut lost, mut reads) = (BTreeSet::new(), JoinSet::new());
    for Write { key, .. } in writes.iter().cloned() {
        if reads.len() >= READS_AT_ONCE
            && let Some(read) = reads.join_next().await
        {
            lost.extend(read??);
        }
        let survivors = survivors.clone();
        reads.spawn(async move {
            for survivor in &survivors {
                if survivor.call(Method::GET, BUCKET, &key).await? == StatusCode::OK {
                    return anyhow::Ok(None);
                }
            }
            Ok(Some(key))
        });
    }
    while let Some(read) = reads.join_next().await {
        lost.extend(read??);
    }
    Ok(lost)
}

async fn start() -> Result<LinkedCluster> {
    let linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    let a = linked.cluster.s3("dc-a");
    a.create_bucket(BUCKET).await?;
    a.call(Method::PUT, &format!("/{HOMELY}"), &[("x-meridian-home", "dc-a")], "").await?.ok()?;
    replicate(&linked.cluster, "dc-a", &ALL, &ALL).await?;
    Ok(linked)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drill_reports_exactly_what_would_be_lost_and_what_was_refused() -> Result<()> {
    let linked = start().await?;
    let cluster = &linked.cluster;
    let reports = cluster.directory().join("reports");
    let directory = reports.to_str().context("a path in UTF-8")?;
    let planned = ended(drill(cluster, &["--dry-run", "--dir", directory])?).await?;
    ensure!(planned["result"].is_null() && planned["forecast"]["homes"][0] == HOMELY, "{planned}");
    ensure!(!reports.exists(), "the dry run wrote a report");

    for link in linked.around("dc-a") {
        for direction in Direction::BOTH {
            link.set_delay(direction, DELAY);
            link.set_rate(direction, Some(BYTES_PER_S_MAX));
        }
    }
    let (stop, counted) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let mut writers = JoinSet::new();
    for number in 0..WRITERS {
        writers.spawn(write(cluster.s3("dc-a"), number, Arc::clone(&stop), Arc::clone(&counted)));
    }
    wait_until("enough writes", DEADLINE, async || counted.load(Ordering::Relaxed) >= WRITES_MIN).await?;
    let running = drill(cluster, &["--for", "10m", "--force", "--dir", directory])?;
    let id = running.id().context("a running command")?.to_string();

    let survivors = ["dc-b", "dc-c"].map(|name| Arc::new(Counted { s3: cluster.s3(name), refused: AtomicU64::new(0) }));
    let is_cut = async || {
        let put = survivors[0].call(Method::PUT, HOMELY, "probe").await;
        put.is_ok_and(|status| status == StatusCode::SERVICE_UNAVAILABLE)
    };
    wait_until("the cut", DEADLINE, is_cut).await?;
    // Reset the connections in the proxies that slow the links. Otherwise the proxies would deliver buffered bytes for
    // seconds after the drill has closed the links.
    linked.around("dc-a").for_each(|link| link.reset());
    // The drill closes only the links between datacenters, so dc-a still accepts writes from clients.
    let seen = counted.load(Ordering::Relaxed);
    wait_until("writes go on", DEADLINE, async || counted.load(Ordering::Relaxed) > seen + WRITERS).await?;
    stop.store(true, Ordering::Relaxed);
    let writes: Vec<Write> = writers.join_all().await.into_iter().collect::<Result<Vec<_>>>()?.concat();
    // Remove the delay. Otherwise each read of missing bytes would wait for the slow link.
    for link in linked.around("dc-a") {
        for direction in Direction::BOTH {
            link.set_delay(direction, Duration::ZERO);
            link.set_rate(direction, None);
        }
    }
    let mut last = None;
    let settled = async || {
        tokio::time::sleep(PAUSE).await;
        let now = lost(&survivors, &writes).await.inspect_err(|error| println!("{error:#}")).ok();
        std::mem::replace(&mut last, now.clone()) == now && now.is_some()
    };
    wait_until("a stable set of lost keys", SETTLED, settled).await?;
    let lost = last.context("the lost keys")?;

    let interrupted = Command::new("kill").args(["-INT", &id]).status().await?;
    ensure!(interrupted.success(), "the command has ended already");
    let report = ended(running).await?;
    let result = &report["result"];
    ensure!(result["is_interrupted"] == true && result["caught_up_after_ms"].is_u64(), "{report:#}");
    let cut_at_ms = result["cut_at_ms"].as_u64().context("a time")?;
    let listed = result["losses"]["listed"].as_array().context("a list")?;
    let listed: BTreeSet<&str> = listed.iter().filter_map(|write| write["key"].as_str()).collect();
    ensure!(result["losses"]["writes"] == listed.len() as u64 && !listed.is_empty(), "nothing was lost: {report:#}");
    for Write { key, began_ms, ended_ms } in &writes {
        let (is_lost, is_listed) = (lost.contains(key), listed.contains(key.as_str()));
        if ended_ms + MARGIN_MS < cut_at_ms {
            ensure!(is_lost == is_listed, "{key}, acknowledged before {cut_at_ms}: lost {is_lost}, listed {is_listed}");
        } else if *began_ms > cut_at_ms + MARGIN_MS {
            ensure!(is_lost && !is_listed, "{key} was written after the cut at {cut_at_ms}: listed {is_listed}");
        }
    }
    for (name, survivor) in ["dc-b", "dc-c"].iter().zip(&survivors) {
        let mut rows = result["datacenters"].as_array().into_iter().flatten();
        let row = rows.find(|row| row["name"] == *name).context("a datacenter")?;
        let refused = survivor.refused.load(Ordering::Relaxed);
        ensure!(row["requests_refused"] == refused, "{name} refused {refused}: {row:#}");
    }
    check_files(&reports)?;
    for key in lost.iter().take(20) {
        ensure!(cluster.s3("dc-c").get(BUCKET, key).await?.is_some(), "{key} has not arrived after the drill");
    }
    Ok(())
}

/// Checks that the drill has written its report both as JSON and as Markdown.
fn check_files(reports: &Path) -> Result<()> {
    let files = std::fs::read_dir(reports)?.map(|file| Ok(file?.path())).collect::<Result<Vec<_>>>()?;
    let text = |ending: &str| {
        let path = files.iter().find(|path| path.extension().is_some_and(|found| found == ending));
        anyhow::Ok(std::fs::read_to_string(path.with_context(|| format!("no .{ending}"))?)?)
    };
    serde_json::from_str::<Value>(&text("json")?)?;
    let markdown = text("md")?;
    ensure!(markdown.contains("# Drill: the loss of dc-a") && markdown.contains(BUCKET), "{markdown}");
    Ok(())
}

/// Each datacenter has two nodes. The drill must close the links of both nodes of dc-a.
#[tokio::test(flavor = "multi_thread")]
async fn a_datacenter_reopens_its_links_when_the_drill_command_is_killed() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, nodes: 2, ..ClusterOptions::new(Shape::Nodes) };
    let cluster = Cluster::start(options).await?;
    let (both, b) = (["dc-a", "dc-b"], cluster.s3("dc-b"));
    cluster.s3("dc-a").call(Method::PUT, &format!("/{HOMELY}"), &[("x-meridian-home", "dc-a")], "").await?.ok()?;
    replicate(&cluster, "dc-a", &both, &both).await?;
    let directory = cluster.directory().join("reports");
    let mut running = drill(&cluster, &["--for", "10m", "--dir", directory.to_str().context("a path in UTF-8")?])?;
    let path = object_path(HOMELY, "probe");
    let is = async |wanted: StatusCode| {
        let put = b.call(Method::PUT, &path, &[], "x").await;
        put.is_ok_and(|response| response.status == wanted)
    };
    // dc-b forwards the write to any node of dc-a that accepts a connection. So a 503 shows that both nodes of dc-a
    // have closed their links.
    wait_until("the cut", DEADLINE, async || is(StatusCode::SERVICE_UNAVAILABLE).await).await?;
    running.start_kill()?;
    running.wait().await?;
    wait_until("the links open by themselves", DEADLINE, async || is(StatusCode::OK).await).await?;
    replicate(&cluster, "dc-b", &both, &both).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ctrl_c_ends_the_wait_for_replication_after_a_drill() -> Result<()> {
    let mut cluster = Cluster::create(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) })?;
    // At this rate, the bytes of the object take ten minutes.
    set_number(&cluster, "dc-b", "replication", "rate_bytes_per_second_max", 5_000)?;
    cluster.run().await?;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    cluster.wait_replicated("dc-b", &[])?;
    for key in 0..3 {
        cluster.s3("dc-a").put(BUCKET, &key.to_string(), describing_body("large", 0, 3 << 20)).await?;
    }
    let directory = cluster.directory().join("reports");
    let mut running = drill(&cluster, &["--for", "1s", "--force", "--dir", directory.to_str().context("UTF-8")?])?;
    let mut remarks = BufReader::new(running.stderr.take().context("standard error")?).lines();
    while !remarks.next_line().await?.context("the drill has ended early")?.contains("are open again") {}
    let id = running.id().context("the drill has ended early")?.to_string();
    ensure!(Command::new("kill").args(["-INT", &id]).status().await?.success());
    let output = tokio::time::timeout(DEADLINE, running.wait_with_output()).await.context("Ctrl-C was ignored")??;
    let report: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    ensure!(output.status.code() == Some(1) && report["result"]["caught_up_after_ms"].is_null(), "{report:#}");
    Ok(())
}
