//! Acknowledged writes are durable: after kills, failed syncs and power failures, exactly the acknowledged writes are
//! present.
//!
//! Real processes run under a load of every kind of mutation. A `Ledger` records the clients' requests. After each
//! fault, the ledger determines which values a read may return. Some faults need special privileges (strace, a loop
//! mount). On machines without these privileges, the affected tests are reported as skipped.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::Method;
use meridian_tests::{
    Cluster, ClusterOptions, HttpResponse, Ledger, Load, LoadClient, Moment, Outcome, PowerDisk, Random, Reader, Scope,
    Shape, SyncFault, SyncResponse, describing_body, files_ending, found_in, object_path, outcome_of, plain_get,
    read_back, skipped, wait_until,
};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const BUCKET: &str = "durable";
const CLIENTS: u64 = 16;

/// Starts a cluster of `meridian node` processes, and creates a bucket in it. The size limits of volumes and write
/// buffers are so small that the load constantly fills and seals volumes, flushes write buffers and starts new logs.
async fn start_small(options: ClusterOptions) -> Result<Cluster> {
    const LIMITS: [&str; 2] = ["volume_size_mib = 12", "write_buffers_mib = 1"];
    let mut cluster = Cluster::start(options).await?;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    replicate(&cluster, &Ledger::default())?;
    cluster.kill_all()?;
    for datacenter in cluster.datacenters() {
        let path = cluster.node_directory(&datacenter).join("node.toml");
        let mut text = std::fs::read_to_string(&path)?;
        for limit in LIMITS {
            let name = limit.split('=').next().expect("a limit has a name");
            let line = text.lines().find(|line| line.starts_with(name)).context(limit)?.to_owned();
            text = text.replace(&line, limit);
        }
        std::fs::write(&path, text)?;
    }
    cluster.spawn_all()?;
    cluster.wait_ready().await?;
    Ok(cluster)
}

/// Creates `count` clients, and assigns them to the datacenters round-robin.
fn clients(cluster: &Cluster, count: u64, random: &Random) -> Vec<LoadClient> {
    let datacenters = cluster.datacenters();
    (0..count)
        .map(|index| {
            let datacenter = &datacenters[index as usize % datacenters.len()];
            let number = index / datacenters.len() as u64;
            LoadClient::new(cluster.s3(datacenter), BUCKET, datacenter, number, random.split())
        })
        .collect()
}

/// Reads everything back in every datacenter. A datacenter's listing is checked only for the keys that the clients of
/// that datacenter write, because replication may still change the other keys.
async fn read_back_locally(cluster: &Cluster, ledger: &Arc<Ledger>, replicated: Moment) -> Result<()> {
    for datacenter in cluster.datacenters() {
        read_back(&cluster.s3(&datacenter), BUCKET, &datacenter, ledger, replicated, Scope::Own).await?;
    }
    Ok(())
}

/// Waits until everything acknowledged is fully replicated. Returns the moment at which the wait began.
fn replicate(cluster: &Cluster, ledger: &Ledger) -> Result<Moment> {
    let began = ledger.now();
    cluster.wait_replicated(&cluster.datacenters().join(","), &[])?;
    Ok(began)
}

/// Waits for replication, reads everything back everywhere, and checks that all datacenters have the same content.
async fn agree(cluster: &Cluster, ledger: &Arc<Ledger>) -> Result<()> {
    let replicated = replicate(cluster, ledger)?;
    let mut first = None;
    for datacenter in cluster.datacenters() {
        let s3 = cluster.s3(&datacenter);
        let found = read_back(&s3, BUCKET, &datacenter, ledger, replicated, Scope::Everything).await?;
        ensure!(!found.is_empty(), "nothing is left in {datacenter}");
        match &first {
            None => first = Some(found),
            Some(first) => assert_eq!(first, &found, "{datacenter} differs"),
        }
    }
    Ok(())
}

/// Waits until a starting node accepts connections. A node opens its ports before it opens its stores, so the node is
/// still recovering when this function returns.
async fn is_starting(cluster: &Cluster, datacenter: &str) -> Result<()> {
    let rest = cluster.rest(datacenter);
    let address = rest.trim_start_matches("http://").to_owned();
    wait_until("a node opening its port", Duration::from_secs(30), async || TcpStream::connect(&address).await.is_ok())
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_the_kill_of_every_process() -> Result<()> {
    const KILLS: u64 = 5;
    let random = Random::of_test("kills");
    let mut cluster = start_small(ClusterOptions::new(Shape::Nodes)).await?;
    let ledger = Arc::new(Ledger::default());
    let mut clients = clients(&cluster, CLIENTS, &random);
    let mut replicated = Moment::default();
    for kill in 0..KILLS {
        let load = Load::start(clients, &ledger);
        load.acknowledged(200 + random.below(600)).await?;
        cluster.kill_all()?;
        clients = load.finish().await?;
        ledger.settle();
        if kill % 2 == 1 {
            // Kill the nodes once more during the recovery.
            cluster.spawn_all()?;
            is_starting(&cluster, "dc-b").await?;
            cluster.kill_all()?;
        }
        cluster.spawn_all()?;
        cluster.wait_ready().await?;
        read_back_locally(&cluster, &ledger, replicated).await.with_context(|| format!("after kill {kill}"))?;
        if kill == 2 {
            replicated = replicate(&cluster, &ledger)?;
        }
    }
    println!("{} mutations acknowledged over {KILLS} kills", ledger.acknowledged());
    agree(&cluster, &ledger).await
}

/// A node with a failed disk must refuse requests within this time. This is shorter than the timeout of a request to a
/// raft group. So the test fails if the node waits for that timeout.
const AT_ONCE: Duration = Duration::from_secs(4);
/// Maximum number of rounds of mutations. The test stops at the first round that is refused within `AT_ONCE`.
const ROUNDS_MAX: usize = 8;

/// The file name extensions that select which syncs fail.
const DATA_FILES: &str = ".data";
const METADATA_LOGS: &str = ".log";

/// Describes the sync failures that a test injects.
struct FailedSync {
    /// Which sync calls fail, in the notation of strace: `5` means the fifth call of a thread, and `5+` means the fifth
    /// and all later calls.
    when: &'static str,
    /// A file name extension: `DATA_FILES` or `METADATA_LOGS`. The load runs until a sync of such a file has failed.
    kind: &'static str,
    /// If true, only syncs of files with the extension `kind` fail. Otherwise syncs of any file can fail.
    only: bool,
}

/// Returns the files of dc-a whose syncs should fail. Depending on `kind`, these are the data files of the volumes, or
/// the current and future write-ahead logs of the metadata store.
fn files_of_kind(cluster: &Cluster, kind: &str) -> Result<Vec<PathBuf>> {
    const LOGS_AHEAD: u64 = 50;
    let data = cluster.node_directory("dc-a").join("data").canonicalize()?;
    if kind == DATA_FILES {
        return files_ending(&data.join("volumes"), kind);
    }
    let logs = files_ending(&data.join("meta"), kind)?;
    let numbers = logs.iter().filter_map(|path| path.file_stem()?.to_str()?.parse::<u64>().ok());
    let first = numbers.max().context("the store has a log")?;
    Ok((first..first + LOGS_AHEAD).map(|number| data.join(format!("meta/{number:06}.log"))).collect())
}

/// Sends every kind of mutation to a node that must refuse all of them. Returns the responses.
async fn mutations_of_every_kind(
    cluster: &Cluster,
    ledger: &Arc<Ledger>,
    metadata_too: bool,
) -> Result<Vec<HttpResponse>> {
    let mut requests = JoinSet::new();
    let mut send = |method: Method, key: String, query: &'static str, size: Option<usize>| {
        let (s3, ledger) = (cluster.s3("dc-a"), Arc::clone(ledger));
        requests.spawn(async move {
            let number = size.map(|_| ledger.number());
            let body = number.zip(size).map(|(number, size)| describing_body(&key, number, size));
            let ticket = query.is_empty().then(|| ledger.begin("dc-a", &key, number));
            let path = format!("{}{query}", object_path(BUCKET, &key));
            let response = s3.call(method, &path, &[], body.unwrap_or_default()).await;
            if let Some(ticket) = ticket {
                ledger.finish(&ticket, outcome_of(&response));
            }
            response
        });
    };
    for index in 0..12u64 {
        let size = [100, 5000, 70_000, 5_000_000][index as usize % 4];
        send(Method::PUT, format!("after/{index}"), "", Some(size));
        send(Method::PUT, format!("before/{index}"), "", Some(size));
        if metadata_too {
            send(Method::DELETE, format!("before/{}", index + 12), "", None);
            send(Method::POST, format!("after/{index}"), "?uploads", None);
        }
    }
    let mut responses = Vec::new();
    while let Some(response) = requests.join_next().await {
        // A request without a response was not acknowledged, so there is nothing to check.
        responses.extend(response?.ok());
    }
    Ok(responses)
}

/// Checks the rule `failed-sync-is-final`: nothing is acknowledged after the first failed sync, and everything
/// acknowledged before is present after a restart.
async fn nothing_is_acknowledged_after(test: &str, fault: FailedSync) -> Result<()> {
    if let Err(why) = SyncFault::check() {
        skipped(test, &why);
        return Ok(());
    }
    let random = Random::of_test(test);
    let options = ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::start(options).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    let ledger = Arc::new(Ledger::default());
    for index in 0..24 {
        let (key, number) = (format!("before/{index}"), ledger.number());
        let ticket = ledger.begin("dc-a", &key, Some(number));
        let body = describing_body(&key, number, 1000 * (index + 1));
        // On a busy machine a write may be refused shortly after the node starts. Retry it, as a client would.
        let is_written = async || s3.put(BUCKET, &key, body.clone()).await.is_ok();
        wait_until("a write before the failure", Duration::from_secs(60), is_written).await?;
        ledger.finish(&ticket, Outcome::Acknowledged);
    }
    cluster.kill("dc-a")?;
    ledger.settle();

    let files = if fault.only { files_of_kind(&cluster, fault.kind)? } else { Vec::new() };
    let failing = SyncFault::new(SyncResponse::Failure, fault.when, files)?;
    cluster.set_wrapper(Some(("dc-a".to_owned(), failing.wrapper())));
    cluster.spawn("dc-a")?;
    cluster.wait_ready().await?;
    ensure!(failing.injected().is_empty(), "a sync failed before the load: {:?}", failing.injected());
    let load = Load::start(clients(&cluster, 4, &random), &ledger);
    // strace counts calls per thread. If syncs of all files fail, the first failure may hit a file of another kind.
    let is_hit = |line: &String| line.contains(&format!("{}>", fault.kind));
    load.until("a sync that fails", async || failing.injected().iter().any(is_hit)).await?;
    let acknowledged = ledger.acknowledged();
    load.finish().await?;
    let injected = failing.injected();
    ensure!(!fault.only || injected.iter().all(is_hit), "another file was hit: {injected:?}");
    println!("{test}: {} syncs failed after {acknowledged} acknowledgements, first {}", injected.len(), injected[0]);

    let is_metadata = fault.kind == METADATA_LOGS;
    let (mut responses, mut took) = (Vec::new(), Duration::MAX);
    // Measure the fastest of several rounds. A busy machine may delay some rounds, but a node that wrongly waits for
    // its raft group delays all of them.
    for _ in 0..if is_metadata && fault.only { ROUNDS_MAX } else { 1 } {
        let began = Instant::now();
        responses.extend(mutations_of_every_kind(&cluster, &ledger, is_metadata).await?);
        took = took.min(began.elapsed());
        if took < AT_ONCE {
            break;
        }
    }
    for response in &responses {
        ensure!(
            response.status.is_server_error(),
            "responded {} {} {:?}",
            response.status,
            response.text(),
            response.headers
        );
        let says_why = response.status == 503 && response.text().contains("disk of this node has failed");
        ensure!(!is_metadata || !fault.only || says_why, "responded {} {}", response.status, response.text());
    }
    println!("{test}: {} mutations refused in {took:?}", responses.len());
    ensure!(!is_metadata || !fault.only || took < AT_ONCE, "refused after {took:?}");
    // Each read may succeed or fail, and some reads take longer than others. A read that succeeds must return the
    // correct result.
    let mut reads = JoinSet::new();
    for key in ledger.keys() {
        let (s3, ledger) = (s3.clone(), Arc::clone(&ledger));
        reads.spawn(async move {
            let reader = Reader { datacenter: "dc-a", began: ledger.now(), replicated: Moment::default() };
            let response = s3.call(Method::GET, &object_path(BUCKET, &key), &[], Bytes::new()).await;
            if let Some(found) = found_in(&key, &response)? {
                ledger.judge(&key, found, reader).map_err(anyhow::Error::msg)?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(read) = reads.join_next().await {
        read??;
    }
    let rest = cluster.rest("dc-a");
    let says_so = async || plain_get(&rest, "/readyz").await.is_ok_and(|(status, _)| status == 503);
    wait_until("/readyz responding 503", Duration::from_secs(15), says_so).await?;
    let log = cluster.log("dc-a");
    ensure!(log.contains("has failed") || log.contains("disk failed"), "the log does not say what has failed");

    cluster.kill("dc-a")?;
    ledger.settle();
    cluster.set_wrapper(None);
    cluster.spawn("dc-a")?;
    cluster.wait_ready().await?;
    agree(&cluster, &ledger).await?;
    let body = describing_body("again", ledger.number(), 100_000);
    s3.put(BUCKET, "again", body.clone()).await.context("the restarted node takes no writes")?;
    ensure!(s3.get(BUCKET, "again").await? == Some(body), "a write after the restart can't be read");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_acknowledged_while_every_sync_fails() -> Result<()> {
    let fault = FailedSync { when: "120+", kind: METADATA_LOGS, only: false };
    nothing_is_acknowledged_after("every sync fails", fault).await
}

/// Only one sync fails. A retry would report success although the unsynced bytes are lost, so the node must not retry.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_acknowledged_after_one_failed_sync_of_the_metadata_log() -> Result<()> {
    let fault = FailedSync { when: "60", kind: METADATA_LOGS, only: true };
    nothing_is_acknowledged_after("one sync of the metadata log fails", fault).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_data_is_acknowledged_after_one_failed_sync_of_a_volume() -> Result<()> {
    let fault = FailedSync { when: "20", kind: DATA_FILES, only: true };
    nothing_is_acknowledged_after("one sync of a volume fails", fault).await
}

/// Options for a cluster that stores its files on `disk`, whose power will be cut. The log output of the processes is
/// stored elsewhere.
fn on_disk(disk: &PowerDisk, datacenters: u16) -> ClusterOptions {
    let (directory, logs) = (Some(disk.path().join("cluster")), Some(disk.outside()));
    ClusterOptions { datacenters, directory, logs, ..ClusterOptions::new(Shape::Nodes) }
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_a_power_cut_of_all_nodes() -> Result<()> {
    let mut disk = match PowerDisk::create() {
        Ok(disk) => disk,
        Err(why) => {
            skipped("power cuts", &why);
            return Ok(());
        }
    };
    let random = Random::of_test("power cuts");
    // Declare the cluster after the disk, so that the cluster is dropped first and no process blocks the unmount.
    let mut cluster = start_small(on_disk(&disk, 2)).await?;
    let ledger = Arc::new(Ledger::default());
    let mut clients = clients(&cluster, CLIENTS, &random);
    let mut replicated = Moment::default();
    for cut in 0..3 {
        let mut load = Load::start(clients, &ledger);
        load.acknowledged(150 + random.below(250)).await?;
        if cut == 1 {
            load.finish().await?;
            replicated = replicate(&cluster, &ledger)?;
            clients = self::clients(&cluster, CLIENTS, &random);
            load = Load::start(clients, &ledger);
            load.acknowledged(50 + random.below(150)).await?;
        }
        disk.cut()?;
        cluster.kill_all()?;
        clients = load.finish().await?;
        ledger.settle();
        disk.restore().await?;
        if cut == 1 {
            // Start dc-b alone. It must have every write that `replication wait` confirmed, without help from dc-a.
            cluster.spawn("dc-b")?;
            cluster.wait_ready().await?;
            read_back(&cluster.s3("dc-b"), BUCKET, "dc-b", &ledger, replicated, Scope::Alone)
                .await
                .context("alone after the power cut")?;
            cluster.spawn("dc-a")?;
        } else {
            cluster.spawn_all()?;
        }
        cluster.wait_ready().await?;
        read_back_locally(&cluster, &ledger, replicated).await.with_context(|| format!("after cut {cut}"))?;
    }
    println!("{} mutations acknowledged over 3 power cuts", ledger.acknowledged());
    agree(&cluster, &ledger).await
}

/// Tests that the checks in this file can detect lost writes. Syncs report success without writing anything, so the
/// power cut loses acknowledged writes. Reading the writes back must then fail.
#[tokio::test(flavor = "multi_thread")]
async fn a_power_cut_after_false_sync_confirmations_is_detected() -> Result<()> {
    let disk = SyncFault::check().and_then(|()| PowerDisk::create());
    let mut disk = match disk {
        Ok(disk) => disk,
        Err(why) => {
            skipped("a lying sync", &why);
            return Ok(());
        }
    };
    let random = Random::of_test("a lying sync");
    // Keep the default limits, so that the load creates no new volume. The power cut would lose the registration of
    // such a volume, and the node would then refuse to start.
    let mut cluster = Cluster::start(on_disk(&disk, 1)).await?;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    cluster.kill_all()?;
    let lying = SyncFault::new(SyncResponse::Success, "1+", files_of_kind(&cluster, METADATA_LOGS)?)?;
    cluster.set_wrapper(Some(("dc-a".to_owned(), lying.wrapper())));
    cluster.spawn_all()?;
    cluster.wait_ready().await?;
    let ledger = Arc::new(Ledger::default());
    let load = Load::start(clients(&cluster, 4, &random), &ledger);
    load.acknowledged(100).await?;
    disk.cut()?;
    cluster.kill_all()?;
    load.finish().await?;
    ledger.settle();
    disk.restore().await?;
    cluster.set_wrapper(None);
    cluster.spawn_all()?;
    cluster.wait_ready().await?;
    match read_back_locally(&cluster, &ledger, Moment::default()).await {
        Ok(()) => bail!("{} syncs were faked, but no lost write was detected", lying.injected().len()),
        Err(caught) => {
            println!("caught: {}", format!("{caught:#}").lines().next().unwrap_or_default());
            Ok(())
        }
    }
}
