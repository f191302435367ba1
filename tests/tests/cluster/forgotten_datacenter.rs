//! A datacenter is destroyed under load, and removed with `meridian dc forget`. The command's list of lost writes must
//! match the clients' records exactly. The command also reports the time up to which the list is complete. Every write
//! that was acknowledged before that time must have survived, or must be in the list. For each listed key, the list
//! names the older version that remains, and a read must return that version. When the destroyed datacenter is started
//! again, it refuses writes and reports the reason.
//!
//! Before the datacenter is destroyed, the test slows down its links, so that log entries arrive before the objects'
//! bytes. The expected result is computed only from the clients' records.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_chaos::link_proxy::{Direction, Flow, LinkControl};
use meridian_tests::{
    ALL, CONVERGE_DEADLINE, Cluster, ClusterOptions, LinkedCluster, ReplicationScreen, S3, Shape, command_at,
    describing_body, forget, number_of_body, object_path, replicate, wait_until,
};
use serde_json::Value;
use tokio::task::JoinSet;

const BUCKET: &str = "burnt";
const SURVIVORS: [&str; 2] = ["dc-b", "dc-c"];
const WRITERS: u64 = 4;
/// Number of keys per writer. A writer overwrites its keys in turn.
const KEYS: u64 = 12;
/// Pause between two writes of one writer.
const PAUSE: Duration = Duration::from_millis(10);
/// Delay of every byte to and from the datacenter that will be lost.
const DELAY: Duration = Duration::from_millis(60);
/// The bandwidth of each link. It is so low that object data arrives later than its log entries.
const BYTES_PER_S_MAX: NonZeroU64 = NonZeroU64::new(400_000).expect("it is not 0");
/// Minimum number of writes before the loss.
const WRITES_MIN: u64 = 400;
/// Tolerance for comparing the time of a write with a time that the cluster reports. Both times come from the same
/// clock, but their resolution is only one millisecond.
const STAMP_MARGIN_MS: u64 = 2;
/// How long a `meridian` command or the start of a node may take on a machine that is busy with other tests.
const DEADLINE: Duration = Duration::from_secs(180);

/// An acknowledged write.
#[derive(Debug, Clone)]
struct Write {
    number: u64,
    etag: String,
    ended_ms: u64,
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_millis() as u64)
}

/// Writes until `stop` is set or its server is gone. Returns the acknowledged writes of each key. If the outcome of the
/// last write is unknown, also returns the key and number of that write.
async fn write(
    s3: S3,
    writer: u64,
    stop: Arc<AtomicBool>,
    counted: Arc<AtomicU64>,
) -> (BTreeMap<String, Vec<Write>>, Option<(String, u64)>) {
    let mut acknowledged: BTreeMap<String, Vec<Write>> = BTreeMap::new();
    for round in 0.. {
        let key = format!("{writer}/{}", round % KEYS);
        let body = describing_body(&key, round, 6_000 + (round % 50) as usize * 100);
        let Ok(etag) = s3.put(BUCKET, &key, body).await else { return (acknowledged, Some((key, round))) };
        let etag = etag.trim_matches('"').to_owned();
        acknowledged.entry(key).or_default().push(Write { number: round, etag, ended_ms: unix_ms() });
        counted.fetch_add(1, Ordering::Relaxed);
        if stop.load(Ordering::Relaxed) {
            break;
        }
        tokio::time::sleep(PAUSE).await;
    }
    (acknowledged, None)
}

/// Reads `key` in a surviving datacenter. Returns the number of the write that stored the object, or `None` if the key
/// does not exist. Any other result of the read is an error.
async fn found(s3: &S3, key: &str) -> Result<Option<u64>> {
    let response = s3.call(Method::GET, &object_path(BUCKET, key), &[], Bytes::new()).await?;
    match response.status {
        StatusCode::NOT_FOUND => Ok(None),
        StatusCode::OK => number_of_body(key, &response.body).map(Some).map_err(anyhow::Error::msg),
        other => anyhow::bail!("{key}: {other} {}", response.text()),
    }
}

/// Reads the list of lost writes. Returns its entries by key, and its summary.
fn read_list(path: &Path) -> Result<(BTreeMap<String, Value>, Value)> {
    let text = std::fs::read_to_string(path)?;
    let lines = text.lines().map(serde_json::from_str::<Value>).collect::<Result<Vec<_>, _>>()?;
    let (summary, lines) = lines.split_last().context("the list has a summary")?;
    ensure!(summary["summary"]["datacenter"] == "dc-a", "{summary}");
    let by_key = lines.iter().map(|line| (line["key"].as_str().unwrap_or_default().to_owned(), line.clone()));
    Ok((by_key.collect(), summary["summary"].clone()))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_list_of_lost_writes_matches_the_records_of_the_clients() -> Result<()> {
    let mut linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    linked.cluster.s3("dc-a").create_bucket(BUCKET).await?;
    replicate(&linked.cluster, "dc-b", &ALL, &ALL).await?;
    for link in linked.around("dc-a") {
        for direction in Direction::BOTH {
            link.set_delay(direction, DELAY);
            link.set_rate(direction, Some(BYTES_PER_S_MAX));
        }
    }
    let (stop, counted) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(write(linked.cluster.s3("dc-a"), writer, Arc::clone(&stop), Arc::clone(&counted)));
    }
    wait_until("enough writes", DEADLINE, async || counted.load(Ordering::Relaxed) >= WRITES_MIN).await?;
    // On a busy machine, the clients write so slowly that the links keep up. To be sure that some bytes are lost, stop
    // their transfer, and then wait until dc-b has the log entry of a write by a new client.
    linked.bulk_links_to("dc-a").for_each(|link| link.set_flow(Direction::Backward, Flow::Held));
    writers.spawn(write(linked.cluster.s3("dc-a"), WRITERS, Arc::clone(&stop), Arc::clone(&counted)));
    let (b, prefix) = (linked.cluster.s3("dc-b"), format!("{WRITERS}/"));
    let has_arrived = async || b.list(BUCKET, &prefix).await.is_ok_and(|keys| !keys.is_empty());
    wait_until("a log entry without its bytes in dc-b", DEADLINE, has_arrived).await?;
    linked.cluster.kill("dc-a")?;
    stop.store(true, Ordering::Relaxed);
    let (mut writes, mut unknown) = (BTreeMap::new(), BTreeMap::new());
    for (acknowledged, last) in writers.join_all().await {
        writes.extend(acknowledged);
        unknown.extend(last);
    }

    let cluster = &linked.cluster;
    println!("{}", forget(cluster, "dc-b", &["dc-a"]).await?);
    let (listed, summary) = read_list(&cluster.directory().join("dc-a-lost.jsonl"))?;
    ensure!(!listed.is_empty(), "no write is listed, although some bytes have never left dc-a");
    check(cluster, &writes, &unknown, &listed, &summary).await?;

    // The survivors continue alone: nothing waits for the lost datacenter any more.
    cluster.s3("dc-c").put(BUCKET, "after", "written after the loss").await?;
    replicate(cluster, "dc-b", &SURVIVORS, &SURVIVORS).await?;
    // The keys are reverted now. A repeated command lists them again: from its file, or from the records in dc-b.
    for (via, has_file) in [("dc-c", true), ("dc-b", false)] {
        let path = cluster.directory().join("dc-a-lost.jsonl");
        if !has_file {
            std::fs::remove_file(&path)?;
        }
        let again = forget(cluster, via, &["dc-a"]).await?;
        ensure!(again["lost_writes"] == listed.len() && read_list(&path)?.0 == listed, "in {via}: {again}");
    }
    let screen = ReplicationScreen::of(cluster, "dc-b").await?;
    ensure!(screen.value()["datacenters"].as_array().is_some_and(|rows| rows.len() == 2), "{screen}");
    linked.heal();
    it_returns_without_writes(&mut linked.cluster).await?;
    // dc-a must remember that it was forgotten, even if it restarts and can't reach the other datacenters.
    linked.cluster.kill("dc-a")?;
    linked.around("dc-a").for_each(LinkControl::cut);
    linked.cluster.spawn("dc-a")?;
    let a = linked.cluster.s3("dc-a");
    wait_until("dc-a serving reads", CONVERGE_DEADLINE, async || a.list(BUCKET, "").await.is_ok()).await?;
    let response = a.call(Method::PUT, &object_path(BUCKET, "alone"), &[], Bytes::from_static(b"alone")).await?;
    ensure!(response.status == StatusCode::SERVICE_UNAVAILABLE, "{} {}", response.status, response.text());
    Ok(())
}

/// Each object that dc-a writes is copied to only one other datacenter. After dc-a is lost, that copy is the only one,
/// so the surviving datacenters make a second copy.
#[tokio::test(flavor = "multi_thread")]
async fn objects_with_one_surviving_copy_are_copied_to_a_second_datacenter() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { code: Some("100"), ..ClusterOptions::new(Shape::Nodes) }).await?;
    let (a, keys) = (cluster.s3("dc-a"), 0..60);
    a.create_bucket(BUCKET).await?;
    for number in keys.clone() {
        let key = number.to_string();
        a.put(BUCKET, &key, describing_body(&key, number, 20_000)).await?;
    }
    replicate(&cluster, "dc-b", &ALL, &ALL).await?;
    let would_lose = command_at(&cluster, "dc-b", &["dc", "forget", "dc-a", "--dry-run", "--json"]).await?;
    let would_lose: Value = serde_json::from_slice(&would_lose.stdout).context("a dry run while dc-a is up")?;
    ensure!(would_lose["lost_writes"] == 0 && would_lose["state"] == "member", "{would_lose}");
    cluster.kill("dc-a")?;
    forget(&cluster, "dc-b", &["dc-a"]).await?;
    let is_copied = async || {
        let output = command_at(&cluster, "dc-b", &["dc", "forget", "dc-a", "--dry-run", "--json"]).await;
        let state = output.ok().and_then(|output| serde_json::from_slice::<Value>(&output.stdout).ok());
        state.is_some_and(|state| state["bytes_on_one_disk"] == 0)
    };
    wait_until("a second copy of all objects", DEADLINE, is_copied).await?;
    cluster.wait_for_failing_worker("dc-b", None).await?;
    cluster.kill("dc-b")?;
    let c = cluster.s3("dc-c");
    for number in keys {
        ensure!(found(&c, &number.to_string()).await? == Some(number), "object {number} is not in dc-c");
    }
    Ok(())
}

/// dc-a is cut off from both other datacenters. It must refuse to forget dc-b, because dc-c may still reach dc-b.
#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_datacenter_cannot_forget_another_without_confirmation() -> Result<()> {
    let linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    let cluster = &linked.cluster;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    replicate(cluster, "dc-b", &ALL, &ALL).await?;
    linked.around("dc-a").for_each(LinkControl::cut);
    let mut said = String::new();
    let is_refused = async || {
        let output = command_at(cluster, "dc-a", &["dc", "forget", "dc-b", "--lost"]).await;
        said = output.map(|output| String::from_utf8_lossy(&output.stderr).into_owned()).unwrap_or_default();
        said.contains("dc-c has to confirm")
    };
    let refused = wait_until("dc-a asking for dc-c", DEADLINE, is_refused).await;
    refused.with_context(|| said.clone())?;
    linked.heal();
    cluster.s3("dc-b").put(BUCKET, "after", "dc-b still takes part").await?;
    replicate(cluster, "dc-c", &ALL, &ALL).await.map(drop)
}

/// One of two datacenters is destroyed. Then two nodes of the surviving datacenter are removed. The mirrors on these
/// nodes are now the only copies of their volumes, so each node must move its mirrors before it leaves.
#[tokio::test(flavor = "multi_thread")]
async fn the_last_datacenter_loses_nothing_when_its_nodes_leave() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, nodes: 3, code: Some("100"), ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::start(options).await?;
    let (a, keys) = (cluster.s3("dc-a"), 0..60);
    a.create_bucket(BUCKET).await?;
    for number in keys.clone() {
        let key = number.to_string();
        a.put(BUCKET, &key, describing_body(&key, number, 20_000)).await?;
    }
    cluster.wait_replicated("dc-b", &[])?;
    for node in ["dc-a-1", "dc-a-2", "dc-a-3"] {
        cluster.kill(node)?;
    }
    let forgotten = forget(&cluster, "dc-b-1", &["dc-a"]).await?;
    ensure!(forgotten["lost_writes"] == 0, "{forgotten}");
    cluster.wait_for_failing_worker("dc-b-1", None).await?;
    for leaving in ["dc-b-3", "dc-b-2"] {
        let words = ["node", "remove", leaving];
        let remove = tokio::time::timeout(DEADLINE, command_at(&cluster, "dc-b-1", &words));
        let output = remove.await.context("node remove does not end")??;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        cluster.retire(leaving)?;
    }
    let left = cluster.s3("dc-b-1");
    for number in keys {
        ensure!(found(&left, &number.to_string()).await? == Some(number), "object {number} is gone");
    }
    Ok(())
}

/// Compares what the survivors have with what the clients wrote, key by key.
async fn check(
    cluster: &Cluster,
    writes: &BTreeMap<String, Vec<Write>>,
    unknown: &BTreeMap<String, u64>,
    listed: &BTreeMap<String, Value>,
    summary: &Value,
) -> Result<()> {
    let known_until_ms = summary["known_until_ms"].as_u64().context("a time")?;
    let (b, c) = (cluster.s3("dc-b"), cluster.s3("dc-c"));
    let (mut untraced, mut older) = (0, 0);
    for (key, writes) in writes {
        let shown = found(&b, key).await?;
        ensure!(found(&c, key).await? == shown, "dc-b and dc-c differ in {key}");
        let of_write = |number: u64| writes.iter().find(|write| write.number == number);
        ensure!(
            shown.is_none_or(|number| of_write(number).is_some() || unknown.get(key) == Some(&number)),
            "{key} is {shown:?}, which no client wrote"
        );
        let known = writes.iter().rfind(|write| write.ended_ms + STAMP_MARGIN_MS < known_until_ms);
        match listed.get(key) {
            // The key is not listed. A read must return the last write that ended before `known_until_ms`, or a newer
            // write.
            None => {
                let expected = known.map(|write| write.number);
                ensure!(shown >= expected, "{key} is {shown:?}, and not in the list; {expected:?} is known");
                untraced += writes.iter().filter(|write| Some(write.number) > shown).count();
            }
            // The key is listed. The listed write must be lost, and a read must return the older version that the list
            // names.
            Some(line) => {
                let lost = writes.iter().find(|write| line["etag"] == write.etag.as_str());
                let lost = lost.map(|write| write.number).or(unknown.get(key).copied());
                ensure!(lost.is_some() && shown < lost, "{key} is {shown:?}, the list has {line}");
                ensure!(lost >= known.map(|write| write.number), "{line} is older than {known:?}");
                let now = shown.and_then(of_write).map(|write| write.etag.clone());
                ensure!(line["now"]["etag"].as_str() == now.as_deref(), "{key} is {now:?}, the list says {line}");
                older += u64::from(now.is_some());
            }
        }
    }
    for key in listed.keys() {
        ensure!(writes.contains_key(key) || unknown.contains_key(key), "{key} is in the list, and was never written");
    }
    ensure!(summary["lost_writes"] == listed.len(), "{summary}");
    let count: usize = writes.values().map(Vec::len).sum();
    println!(
        "{count} writes, {} listed as lost ({older} have an older version), {untraced} later ones lost and not listed",
        listed.len()
    );
    Ok(())
}

/// Restarts the forgotten datacenter with its old disk. Checks that it refuses writes and still serves reads.
async fn it_returns_without_writes(cluster: &mut Cluster) -> Result<()> {
    cluster.spawn("dc-a")?;
    let a = cluster.s3("dc-a");
    let mut refusal = Ok(String::new());
    let refused = async || {
        let response = a.call(Method::PUT, &object_path(BUCKET, "late"), &[], Bytes::from_static(b"late")).await;
        match response {
            Ok(response) if response.status.is_success() => {
                refusal = Err("a forgotten datacenter has accepted a write");
                true
            }
            Ok(response) => {
                refusal = Ok(response.text());
                response.status == StatusCode::SERVICE_UNAVAILABLE && response.text().contains("given up")
            }
            Err(_) => false,
        }
    };
    wait_until("dc-a reporting that it has been forgotten", DEADLINE, refused).await?;
    println!("dc-a says: {}", refusal.map_err(anyhow::Error::msg)?);
    let listed = cluster.s3("dc-b").list(BUCKET, "late").await?;
    ensure!(listed.is_empty(), "{listed:?}");
    wait_until("dc-a serving reads", CONVERGE_DEADLINE, async || a.list(BUCKET, "").await.is_ok()).await
}
