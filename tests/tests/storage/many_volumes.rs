//! Tests nodes whose volumes have more files than a process may keep open. Writes, mirroring and reads must continue to
//! work. Idle volumes must use almost no CPU time, and the web console must stay fast.
//!
//! `MERIDIAN_TEST_FULL=1` measures a node with 10,000 volumes and a million objects, and needs 14 GB of disk.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use meridian_tests::{Cluster, ClusterOptions, Rest, Shape, describing_body, program, set_number, wait_until};
use serde_json::Value;

const BUCKET: &str = "many";
const DATACENTERS: [&str; 2] = ["dc-a", "dc-b"];
/// The default limit of file descriptors in a shell.
const DESCRIPTORS: usize = 1024;
/// An object fills more than half of a 1 MiB volume. A second object does not fit, so each object gets a volume of its
/// own.
const OBJECT_SIZE: usize = 530 << 10;
const WRITES_AT_ONCE: usize = 2;
/// Timeout of a write, including its retries.
const WRITTEN: Duration = Duration::from_secs(30);
/// How long the CPU usage of an idle node is measured.
const REST: Duration = Duration::from_secs(20);

/// Size in bytes of the small objects, which put load only on the index.
const SMALL: usize = 10;
const SMALL_WRITES_AT_ONCE: usize = 64;
const SMALL_IN_FOLDER: usize = 1000;

/// The requests that the web console makes, each with the name of the page that makes it.
const CONSOLE: [(&str, &str); 14] = [
    ("Replication", "/admin/v1/replication/status"),
    ("Replication", "/admin/v1/replication/history"),
    ("Replication", "/admin/v1/imports"),
    ("Objects", "/admin/v1/buckets"),
    ("Objects", "/many?delimiter=%2F&list-type=2&max-keys=200&prefix="),
    ("Objects", "/many?delimiter=%2F&list-type=2&max-keys=200&prefix=small%2F"),
    ("Objects", "/many?delimiter=%2F&max-keys=200&prefix=small%2F1%2F&versions="),
    ("Objects", "/admin/v1/replication/conflicts?bucket=many&limit=100"),
    ("Object", "/admin/v1/replication/explain?bucket=many&key=small%2F1%2F1001"),
    ("Cluster", "/admin/v1/status?volumes=false"),
    ("Cluster", "/admin/v1/nodes"),
    ("Cluster", "/admin/v1/volumes/summary"),
    ("Cluster", "/admin/v1/repair"),
    ("Access", "/admin/v1/users"),
];
const CONSOLE_ROUNDS: usize = 9;

/// Returns the number of small objects, and the limit for the median latency of a console request. The limit is higher
/// in a short run (without `MERIDIAN_TEST_FULL`), because such a run shares the machine with other tests.
fn console_size() -> (usize, Duration) {
    let is_full = std::env::var_os("MERIDIAN_TEST_FULL").is_some();
    if is_full { (1_000_000, Duration::from_millis(200)) } else { (2_000, Duration::from_secs(2)) }
}

/// Returns the number of volumes, and the percentage of a core that an idle node may use. Slow cores need about 3 %,
/// and the rest is a margin for noise. A short run has a higher limit, because a test build is slower and uses much CPU
/// time even on an empty node.
fn size() -> (usize, f64) {
    if std::env::var_os("MERIDIAN_TEST_FULL").is_some() { (10_000, 4.0) } else { (560, 25.0) }
}

/// Writes a script that runs the binary under test with a hard limit of `DESCRIPTORS` open files.
fn limited(directory: &Path) -> Result<std::path::PathBuf> {
    let path = directory.join("meridian");
    let script = format!("#!/bin/sh\nulimit -n {DESCRIPTORS}\nexec '{}' \"$@\"\n", program().display());
    std::fs::write(&path, script)?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

fn body(index: usize) -> Bytes {
    describing_body("object", index as u64, OBJECT_SIZE)
}

async fn read(cluster: &Cluster, datacenter: &str, count: usize) -> Result<()> {
    let s3 = cluster.s3(datacenter);
    for index in (0..count).step_by(1 + count / 100) {
        let found = s3.get(BUCKET, &index.to_string()).await?;
        ensure!(found == Some(body(index)), "{datacenter} has wrong content for {index}");
    }
    Ok(())
}

/// Measures each request that the web console makes.
async fn use_console(cluster: &Cluster, allowed: Duration) -> Result<()> {
    let rest = Rest::new(&cluster.rest("dc-a")).signed(cluster.keys());
    let s3 = rest.s3_of_console();
    let mut slow = Vec::new();
    for (page, path) in CONSOLE {
        let client = if path.starts_with("/admin") { &rest } else { &s3 };
        let mut times = Vec::new();
        for _ in 0..CONSOLE_ROUNDS {
            let began = Instant::now();
            client.get(path).await?.ok()?;
            times.push(began.elapsed());
        }
        times.sort();
        let median = times[CONSOLE_ROUNDS / 2];
        println!("{page}: {path}: {median:.1?}, at most {:.1?}", times[CONSOLE_ROUNDS - 1]);
        if median > allowed {
            slow.push(format!("{path} takes {median:.1?}"));
        }
    }
    ensure!(slow.is_empty(), "more than {allowed:?}: {}", slow.join(", "));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_more_volume_files_than_descriptors_work_and_use_little_cpu_when_idle() -> Result<()> {
    let (count, percent_max) = size();
    let directory = tempfile::tempdir()?;
    let program = Some(limited(directory.path())?);
    let options = ClusterOptions { datacenters: 2, partitions: 2, program, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::create(options)?;
    for datacenter in DATACENTERS {
        set_number(&cluster, datacenter, "limits", "volume_size_mib", 1)?;
    }
    cluster.run().await?;
    let s3 = cluster.s3("dc-a");
    s3.create_bucket(BUCKET).await?;
    let puts = (0..count).map(|index| {
        let s3 = &s3;
        // A write can fail briefly because no volume has room. Retry it, as a real client does.
        let written = async move || s3.put(BUCKET, &index.to_string(), body(index)).await.is_ok();
        async move { wait_until("a write", WRITTEN, written).await.with_context(|| format!("object {index}")) }
    });
    stream::iter(puts).buffer_unordered(WRITES_AT_ONCE).try_for_each(|_| async { Ok(()) }).await?;
    let listed = cluster.cli_at("dc-a", &["volume", "list", "--json"])?;
    let listed: Value = serde_json::from_slice(&listed.stdout)?;
    let volumes = listed.as_array().map_or(0, Vec::len);
    ensure!(volumes > DESCRIPTORS / 2, "{volumes} volumes are too few to exceed the descriptor limit");
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    for datacenter in DATACENTERS {
        read(&cluster, datacenter, count).await?;
    }

    let before = DATACENTERS.map(|node| cluster.processor_time(node));
    let began = Instant::now();
    tokio::time::sleep(REST).await;
    for (node, before) in DATACENTERS.into_iter().zip(before) {
        let used = cluster.processor_time(node)? - before?;
        let percent = 100.0 * used.as_secs_f64() / began.elapsed().as_secs_f64();
        println!("{node} with {volumes} volumes: {percent:.1} % of a core at rest");
        ensure!(percent < percent_max, "{node} uses {percent:.1} % of a core at rest, with {volumes} volumes");
    }
    let (small, allowed) = console_size();
    let puts = (0..small).map(|index| {
        let (s3, key) = (&s3, format!("small/{}/{index}", index / SMALL_IN_FOLDER));
        let written = async move || s3.put(BUCKET, &key, vec![1; SMALL]).await.is_ok();
        wait_until("a write", WRITTEN, written)
    });
    stream::iter(puts).buffer_unordered(SMALL_WRITES_AT_ONCE).try_for_each(|()| async { Ok(()) }).await?;
    cluster.wait_replicated("dc-b", &["--from", "dc-a"])?;
    use_console(&cluster, allowed).await?;

    // Restart both nodes, so that they must open all volumes again within the descriptor limit.
    for datacenter in DATACENTERS {
        cluster.kill(datacenter)?;
        cluster.spawn(datacenter)?;
    }
    cluster.wait_ready().await?;
    s3.put(BUCKET, "after", "all").await?;
    read(&cluster, "dc-b", count).await
}
