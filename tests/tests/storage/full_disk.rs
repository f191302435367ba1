//! Tests with a full disk. The node refuses new object data, but serves everything else (rule
//! `full-disk-keeps-metadata`). Deleting objects frees space, and the node recovers without a manual restart.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::stream::{self, StreamExt, TryStreamExt};
use http::Method;
use meridian_tests::{
    Cluster, ClusterOptions, PowerDisk, S3, Shape, SyncFault, describing_body, set_number, skipped, wait_until,
};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

const BUCKET: &str = "full";
/// How long a test waits for the nodes to notice that a disk is full or has room again.
const NOTICE_DEADLINE: Duration = Duration::from_secs(60);
/// How long a test waits for the space of deleted objects to become free. The value allows for a busy machine. Before
/// the node frees the space, it waits for reads in progress, seals the volumes, and searches the volumes for deleted
/// data.
const RETURNED: Duration = Duration::from_secs(240);
const WRITERS: usize = 8;
const MIB: u64 = 1 << 20;

/// Creates a small disk for a test. If this machine can't, reports the test as skipped and returns `None`.
fn small_disk(test: &str) -> Option<PowerDisk> {
    PowerDisk::create().map_err(|why| skipped(test, &why)).ok()
}

/// Creates a file called `name` that fills the disk until only `free_bytes` bytes are free. Returns its path.
fn fill(disk: &Path, name: &str, free_bytes: u64) -> Result<PathBuf> {
    let path = disk.join(name);
    let file = std::fs::File::create(&path)?;
    let stat = statvfs(disk)?;
    let mut taken = (stat.f_bavail * stat.f_frsize).checked_sub(free_bytes).context("too little free space")?;
    // The file system needs some of the free blocks itself, so request less until the allocation succeeds.
    while let Err(error) = fallocate(&file, FallocateFlags::empty(), 0, taken) {
        ensure!(error == Errno::NOSPC && taken > MIB, "fill {}: {error}", path.display());
        taken -= MIB;
    }
    Ok(path)
}

/// Waits until `/writez` of a node returns 503, with a reason that contains `text`.
async fn reports(cluster: &Cluster, node: &str, text: &str) -> Result<()> {
    let is_reported = async || {
        let response = cluster.get(node, "/writez").await;
        response.is_ok_and(|(code, reasons)| code == 503 && reasons.contains(text))
    };
    wait_until(&format!("{node} reporting {text:?}"), NOTICE_DEADLINE, is_reported).await
}

async fn is_refused(s3: &S3, key: &str) -> Result<()> {
    let refused = s3.call(Method::PUT, &format!("/{BUCKET}/{key}"), &[], "more").await?;
    ensure!(refused.status == 503 && refused.text().contains("disk"), "{}: {}", refused.status, refused.text());
    Ok(())
}

async fn holds(s3: &S3, keys: &[&str]) -> Result<()> {
    let listed: Vec<String> = s3.list(BUCKET, "").await?.into_iter().map(|(key, _)| key).collect();
    ensure!(listed == keys, "{listed:?} instead of {keys:?}");
    for key in keys {
        ensure!(s3.get(BUCKET, key).await?.as_deref() == Some(key.as_bytes()), "{key}");
    }
    Ok(())
}

/// Starts a datacenter of one node on a small disk. The node's log output is written to another disk.
async fn on_small_disk(disk: &PowerDisk) -> Result<(Cluster, S3)> {
    let (directory, logs) = (Some(disk.path().join("cluster")), Some(disk.outside()));
    let options = ClusterOptions { datacenters: 1, directory, logs, ..ClusterOptions::new(Shape::Nodes) };
    let cluster = Cluster::start(options).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    Ok((cluster, s3))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nearly_full_disk_rejects_uploads_and_serves_everything_else() -> Result<()> {
    let Some(disk) = small_disk("a nearly full disk") else { return Ok(()) };
    let (mut cluster, s3) = on_small_disk(&disk).await?;
    for key in ["kept", "deleted"] {
        s3.put(BUCKET, key, key).await?;
    }

    let filler = fill(disk.path(), "filler", 300 * MIB)?;
    for _ in 0..2 {
        reports(&cluster, "dc-a", "its disk is full").await?;
        is_refused(&s3, "more").await?;
        s3.delete(BUCKET, "deleted").await?;
        holds(&s3, &["kept"]).await?;

        // The node can be restarted, and its state is unchanged.
        cluster.kill("dc-a")?;
        cluster.spawn("dc-a")?;
        let serves = async || s3.get(BUCKET, "kept").await.is_ok_and(|body| body.is_some());
        wait_until("a restart on a full disk", NOTICE_DEADLINE, serves).await?;
    }

    std::fs::remove_file(filler)?;
    cluster.wait_ready().await?;
    s3.put(BUCKET, "more", "more").await?;
    holds(&s3, &["kept", "more"]).await
}

/// Another program fills the disk. The node then removes its ballast, a file that only reserves space. The freed space
/// lets the node process delete requests. When that space is used up too, delete requests wait.
#[tokio::test(flavor = "multi_thread")]
async fn a_completely_full_disk_serves_reads_and_continues_by_itself() -> Result<()> {
    let Some(disk) = small_disk("a completely full disk") else { return Ok(()) };
    let (mut cluster, s3) = on_small_disk(&disk).await?;
    for key in ["first", "kept", "second"] {
        s3.put(BUCKET, key, key).await?;
    }
    let ballast = cluster.node_directory("dc-a").join("data/meta/ballast");
    wait_until("the ballast", NOTICE_DEADLINE, async || ballast.exists()).await?;
    let process = cluster.pid("dc-a");

    let mut fillers = vec![fill(disk.path(), "filler-1", 0)?];
    reports(&cluster, "dc-a", "accepts only deletes").await?;
    ensure!(!ballast.exists(), "the ballast is still there");
    is_refused(&s3, "more").await?;
    s3.delete(BUCKET, "first").await?;
    holds(&s3, &["kept", "second"]).await?;

    fillers.push(fill(disk.path(), "filler-2", 0)?);
    reports(&cluster, "dc-a", "even deletes wait").await?;
    is_refused(&s3, "more").await?;
    holds(&s3, &["kept", "second"]).await?;
    // A delete that is waiting for free space succeeds as soon as space is freed.
    let make_room = async { fillers.iter().try_for_each(std::fs::remove_file) };
    let (deleted, made) = futures::join!(s3.delete(BUCKET, "second"), make_room);
    made?;
    if deleted.is_err() {
        // The delete failed because the metadata store hit the full disk. The node restarts itself, so wait for it and
        // retry.
        cluster.wait_ready().await?;
        s3.delete(BUCKET, "second").await?;
    }
    cluster.wait_ready().await?;
    s3.put(BUCKET, "more", "more").await?;
    holds(&s3, &["kept", "more"]).await?;
    ensure!(cluster.pid("dc-a") == process, "the process was replaced");

    // A node that starts on a full disk waits until space is freed.
    wait_until("the ballast", NOTICE_DEADLINE, async || ballast.exists()).await?;
    cluster.kill("dc-a")?;
    std::fs::remove_file(&ballast)?;
    let filler = fill(disk.path(), "filler", 0)?;
    let logged = cluster.log("dc-a").len();
    cluster.spawn("dc-a")?;
    let is_waiting = async || cluster.log("dc-a")[logged..].contains("the disk is full");
    wait_until("a start that finds no space", NOTICE_DEADLINE, is_waiting).await?;
    std::fs::remove_file(filler)?;
    cluster.wait_ready().await?;
    holds(&s3, &["kept", "more"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn deletes_on_a_full_disk_succeed_and_writes_resume() -> Result<()> {
    let Some(disk) = small_disk("deletes on a full disk") else { return Ok(()) };
    let (directory, logs) = (Some(disk.path().join("cluster")), Some(disk.outside()));
    let options = ClusterOptions { datacenters: 1, directory, logs, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    // The space of deleted objects is freed only in full volumes, so use small volumes that fill up quickly.
    set_number(&cluster, "dc-a", "limits", "volume_size_mib", 16)?;
    cluster.run().await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    let ballast = cluster.node_directory("dc-a").join("data/meta/ballast");
    wait_until("the ballast", NOTICE_DEADLINE, async || ballast.exists()).await?;
    s3.put(BUCKET, "kept", "kept").await?;
    fill(disk.path(), "filler", 800 * MIB)?;

    let body = describing_body("filling", 0, MIB as usize);
    let write = async |number: usize| s3.put(BUCKET, &number.to_string(), body.clone()).await.is_ok();
    let (mut count, mut written_at) = (0, Instant::now());
    loop {
        let written: Vec<bool> = stream::iter(count..count + WRITERS).map(write).buffered(WRITERS).collect().await;
        if written.contains(&true) {
            (count, written_at) = (count + WRITERS, Instant::now());
            ensure!(count < 2000, "the disk does not become full");
            continue;
        }
        // All writes failed. The node checks its free space only periodically, so retry until the error says that the
        // disk is full. Use a body of the same size, because the disk may still have room for smaller objects.
        let refused = s3.call(Method::PUT, &format!("/{BUCKET}/0"), &[], body.clone()).await?;
        let is_full = |text: &str| text.contains("nearly full") || text.contains("disk is full");
        if refused.status == 503 && is_full(&refused.text()) {
            break;
        }
        ensure!(written_at.elapsed() < NOTICE_DEADLINE, "{}: {}", refused.status, refused.text());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let delete = async |number: usize| {
        s3.delete(BUCKET, &number.to_string()).await?;
        ensure!(s3.get(BUCKET, "kept").await?.as_deref() == Some(b"kept"), "reads must continue");
        anyhow::Ok(())
    };
    stream::iter(0..count).map(delete).buffered(WRITERS).try_collect::<Vec<()>>().await?;
    wait_until("writes after everything was deleted", RETURNED, async || write(0).await).await?;
    cluster.wait_ready().await
}

/// Puts the data directory of a node on another disk.
fn move_data(cluster: &Cluster, node: &str, disk: &PowerDisk) -> Result<()> {
    let data = cluster.node_directory(node).join("data");
    ensure!(!data.exists(), "{node} has data already");
    let target = disk.path().join("data");
    std::fs::create_dir(&target)?;
    Ok(std::os::unix::fs::symlink(target, data)?)
}

/// Starts a datacenter with the object `early`, and fills the disk of the node that leads it to the last block.
async fn with_a_full_leader(disk: &PowerDisk, options: ClusterOptions) -> Result<(Cluster, String)> {
    let mut cluster = Cluster::create(ClusterOptions { datacenters: 1, code: Some("001"), ..options })?;
    let full = cluster.nodes().remove(0);
    move_data(&cluster, &full, disk)?;
    cluster.run().await?;
    cluster.s3(&full).create_bucket(BUCKET).await?;
    cluster.s3(&full).put(BUCKET, "early", "early").await?;
    let ballast = cluster.node_directory(&full).join("data/meta/ballast");
    wait_until("the ballast", NOTICE_DEADLINE, async || ballast.exists()).await?;
    fill(disk.path(), "filler", 0)?;
    wait_until("the end of the ballast", NOTICE_DEADLINE, async || !ballast.exists()).await?;
    fill(disk.path(), "rest", 0)?;
    reports(&cluster, &full, "even deletes wait").await?;
    Ok((cluster, full))
}

/// It learns neither of the next term nor of the volumes that the others create without it.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_full_disk_reads_what_the_others_write() -> Result<()> {
    let Some(disk) = small_disk("a full leader of three") else { return Ok(()) };
    let options = ClusterOptions { nodes: 3, ..ClusterOptions::new(Shape::Nodes) };
    let (cluster, full) = with_a_full_leader(&disk, options).await?;
    let other = cluster.s3(&cluster.nodes()[1]);
    wait_until("a write without it", NOTICE_DEADLINE, async || other.put(BUCKET, "late", "late").await.is_ok()).await?;
    holds(&cluster.s3(&full), &["early", "late"]).await?;
    other.delete(BUCKET, "early").await?;
    holds(&cluster.s3(&full), &["late"]).await
}

/// An election would need its vote, which it can't store.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_full_disk_keeps_the_lead_if_no_other_can_be_elected() -> Result<()> {
    const LONGER_THAN_A_HAND_OVER: Duration = Duration::from_secs(7);
    let Some(disk) = small_disk("a full leader of two") else { return Ok(()) };
    let options = ClusterOptions { nodes: 2, ..ClusterOptions::new(Shape::Nodes) };
    let (cluster, _) = with_a_full_leader(&disk, options).await?;
    let began = Instant::now();
    while began.elapsed() < LONGER_THAN_A_HAND_OVER {
        for node in cluster.nodes() {
            holds(&cluster.s3(&node), &["early"]).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_full_node_of_three_does_not_block_writes() -> Result<()> {
    let Some(disk) = small_disk("one full node") else { return Ok(()) };
    let options = ClusterOptions { datacenters: 1, nodes: 3, code: Some("001"), ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    let nodes = cluster.nodes();
    let full = nodes.last().context("three nodes")?.clone();
    move_data(&cluster, &full, &disk)?;
    cluster.run().await?;
    cluster.s3(&nodes[0]).create_bucket(BUCKET).await?;
    let ballast = cluster.node_directory(&full).join("data/meta/ballast");
    wait_until("the ballast", NOTICE_DEADLINE, async || ballast.exists()).await?;
    let filler = fill(disk.path(), "filler", 0)?;
    let is_noticed = async || cluster.log(&full).contains("the disk is full");
    wait_until("the full disk being noticed", NOTICE_DEADLINE, is_noticed).await?;
    for (number, node) in nodes.iter().cycle().take(30).enumerate() {
        // Retry like a real client. Writes can fail with 503 while raft leadership and volumes move to the other nodes.
        let (s3, key) = (cluster.s3(node), number.to_string());
        let is_written = async || s3.put(BUCKET, &key, key.clone()).await.is_ok();
        wait_until(&format!("write {number} through {node}"), NOTICE_DEADLINE, is_written).await?;
    }
    std::fs::remove_file(filler)?;
    cluster.wait_ready().await?;
    for number in 0..30 {
        let (s3, key) = (cluster.s3(&full), number.to_string());
        ensure!(s3.get(BUCKET, &key).await?.as_deref() == Some(key.as_bytes()), "{key}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn replication_to_a_full_disk_resumes_by_itself() -> Result<()> {
    let Some(disk) = small_disk("a mirror on a full disk") else { return Ok(()) };
    let mut cluster = Cluster::create(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) })?;
    move_data(&cluster, "dc-b", &disk)?;
    cluster.run().await?;
    let [here, there] = ["dc-a", "dc-b"].map(|datacenter| cluster.s3(datacenter));
    here.create_bucket(BUCKET).await?;
    cluster.wait_replicated("dc-b", &[])?;
    let filler = fill(disk.path(), "filler", 300 * MIB)?;
    reports(&cluster, "dc-b", "its disk is full").await?;
    let body = describing_body("new", 0, 4 * MIB as usize);
    here.put(BUCKET, "new", body.clone()).await?;
    // dc-b receives the object's metadata but has no room for its bytes, so it fetches the bytes from dc-a to serve the
    // read.
    let is_read = async || there.get(BUCKET, "new").await.is_ok_and(|found| found.is_some_and(|found| found == body));
    wait_until("a read of a missing copy", NOTICE_DEADLINE, is_read).await?;
    let words = ["replication", "wait", "--until", "now", "--in", "dc-b", "--timeout", "1s"];
    ensure!(!cluster.cli(&words)?.status.success(), "replication to a full disk was reported as complete");
    std::fs::remove_file(filler)?;
    cluster.wait_replicated("dc-b", &[])
}

/// A write to the metadata store's log fails for lack of space, although the disk has room. The store can't continue
/// after this error, so the node must restart itself without exiting its process.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_restarts_in_place_after_its_metadata_store_runs_out_of_space() -> Result<()> {
    if let Err(why) = SyncFault::check() {
        skipped("a log without space", &why);
        return Ok(());
    }
    let options = ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::start(options).await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    cluster.kill("dc-a")?;
    let metadata = cluster.node_directory("dc-a").join("data/meta").canonicalize()?;
    // During the delay, other writers queue up. They get an error without the cause, and often report it first.
    let inject = "inject=write:error=ENOSPC:delay_enter=1500ms:when=200";
    let words = ["strace", "-f", "--seccomp-bpf", "-qq", "-o", "/dev/null", "-e", "trace=write", "-e", inject];
    // Inject the fault only into the store's write-ahead log. The number of the next log file is unknown, so pass all
    // likely file names to strace.
    let logs = (1..200).flat_map(|number| ["-P".to_owned(), format!("{}/{number:06}.log", metadata.display())]);
    let words: Vec<String> = words.map(str::to_owned).into_iter().chain(logs).collect();
    cluster.set_wrapper(Some(("dc-a".to_owned(), words)));
    cluster.spawn("dc-a")?;
    cluster.wait_ready().await?;
    // Read the process id only now. Before the node is ready, `pid` may return the id of strace.
    let process = cluster.pid("dc-a");

    let mut written = Vec::new();
    let has_restarted = async || {
        // strace counts the writes of each thread separately, so the fault may need thousands of objects.
        for _ in 0..50 {
            let key = format!("{:05}", written.len());
            if s3.put(BUCKET, &key, key.clone()).await.is_err() {
                break;
            }
            written.push(key);
        }
        cluster.log("dc-a").contains("starting again in place")
    };
    wait_until("a restart in place", RETURNED, has_restarted).await.with_context(|| cluster.log("dc-a"))?;
    let is_back = async || s3.get(BUCKET, "none").await.is_ok_and(|found| found.is_none());
    wait_until("the node being back", NOTICE_DEADLINE, is_back).await?;
    ensure!(cluster.pid("dc-a") == process, "the process was replaced");
    for key in &written {
        let mut found = None;
        // Retry each read, because the fault recurs after the same number of writes and restarts the node again.
        let is_read = async || {
            found = s3.get(BUCKET, key).await.ok();
            found.is_some()
        };
        wait_until("a read", RETURNED, is_read).await?;
        ensure!(found.flatten().is_some_and(|body| body == key.as_bytes()), "{key} was acknowledged and is lost");
    }
    Ok(())
}
