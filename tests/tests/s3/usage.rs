//! Tests usage and quotas with two datacenters. Both must report the same usage. A quota that is set in one datacenter
//! is enforced in the other. The usage counts are preserved when a node is killed.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use http::{Method, StatusCode};
use meridian_tests::{
    Cluster, ClusterOptions, Random, S3, Shape, command_at, object_path, plain_get, replicate, wait_until,
};
use serde_json::{Value, json};

const BUCKET: &str = "counted";
const BOTH: [&str; 2] = ["dc-a", "dc-b"];
const DEADLINE: Duration = Duration::from_secs(60);
/// The number of rounds, and the number of writes per round. The writes of one round go to different keys.
const ROUNDS: usize = 6;
const WRITES: usize = 40;
const KEYS: u64 = 100;
const SIZE_MAX: u64 = 3000;

async fn show(cluster: &Cluster, datacenter: &str) -> Result<Value> {
    let shown = command_at(cluster, datacenter, &["bucket", "show", BUCKET, "--json"]).await?;
    ensure!(shown.status.success(), "{shown:?}");
    Ok(serde_json::from_slice(&shown.stdout)?)
}

/// Sets the quota. Retries, because the command is refused until all datacenters are known to support quotas.
async fn set_quota(cluster: &Cluster, datacenter: &str, quota: &str) -> Result<()> {
    let mut last = None;
    let is_set = async || {
        last = command_at(cluster, datacenter, &["bucket", "set", BUCKET, "--quota", quota]).await.ok();
        last.as_ref().is_some_and(|output| output.status.success())
    };
    let waited = wait_until("a quota", DEADLINE, is_set).await;
    waited.with_context(|| format!("{last:?}"))
}

/// The sum of a metric's series over all buckets. The test does not enable `rest.bucket_metrics`, so the series have
/// the label `bucket="*"` instead of a bucket name.
async fn metric(cluster: &Cluster, datacenter: &str, name: &str) -> Result<f64> {
    let (_, text) = plain_get(&cluster.rest(datacenter), "/metrics").await?;
    let start = format!("{name}{{bucket=\"*\",");
    let series = text.lines().filter(|line| line.starts_with(&start));
    let values = series.filter_map(|line| line.rsplit(' ').next()).map(str::parse::<f64>);
    Ok(values.collect::<Result<Vec<f64>, _>>()?.into_iter().sum())
}

/// Writes and deletes in both datacenters. Returns the sizes of the objects that remain.
async fn write(cluster: &Cluster) -> Result<BTreeMap<usize, usize>> {
    let clients: [S3; 2] = BOTH.map(|datacenter| cluster.s3(datacenter));
    let (random, mut sizes) = (Random::of_test("usage"), BTreeMap::new());
    for round in 0..ROUNDS {
        let first = random.below(KEYS) as usize;
        let writes: Vec<(usize, Option<usize>)> = (0..WRITES)
            .map(|index| {
                ((first + index) % KEYS as usize, (random.below(4) > 0).then(|| random.below(SIZE_MAX) as usize))
            })
            .collect();
        try_join_all(writes.iter().map(|(number, size)| {
            let (s3, key) = (&clients[(number + round) % 2], format!("key/{number}"));
            async move {
                match size {
                    Some(size) => s3.put(BUCKET, &key, vec![b'x'; *size]).await.map(drop),
                    None => s3.delete(BUCKET, &key).await,
                }
            }
        }))
        .await?;
        for (number, size) in writes {
            match size {
                Some(size) => sizes.insert(number, size),
                None => sizes.remove(&number),
            };
        }
        // Replicate between rounds. Otherwise a later write in the other datacenter may get a lower timestamp, and lose
        // against the earlier write.
        replicate(cluster, "dc-a", &BOTH, &BOTH).await?;
    }
    Ok(sizes)
}

#[tokio::test(flavor = "multi_thread")]
async fn both_datacenters_report_the_same_usage_and_a_quota_is_replicated() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) };
    let mut cluster = Cluster::start(options).await?;
    cluster.s3("dc-a").create_bucket(BUCKET).await?;
    replicate(&cluster, "dc-a", &BOTH, &BOTH).await?;
    let sizes = write(&cluster).await?;
    let (objects, bytes) = (sizes.len(), sizes.values().sum::<usize>());
    let expected = json!({
        "objects": objects, "bytes": bytes, "noncurrent_versions": 0, "noncurrent_bytes": 0,
        "upload_parts": 0, "upload_bytes": 0,
    });
    for datacenter in BOTH {
        let is_shown = async || show(&cluster, datacenter).await.is_ok_and(|it| it["usage"].is_object());
        wait_until("the usage", DEADLINE, is_shown).await?;
        let usage = show(&cluster, datacenter).await?["usage"].take();
        ensure!(usage == expected, "{datacenter} counts {usage}, expected {expected}");
        ensure!(metric(&cluster, datacenter, "meridian_bucket_bytes").await? == bytes as f64);
        ensure!(metric(&cluster, datacenter, "meridian_bucket_objects").await? == objects as f64);
    }

    // The counts are as durable as the objects.
    cluster.kill("dc-b")?;
    cluster.spawn("dc-b")?;
    cluster.wait_ready().await?;
    ensure!(show(&cluster, "dc-b").await?["usage"] == expected, "after a restart: {}", show(&cluster, "dc-b").await?);

    set_quota(&cluster, "dc-a", &(bytes + 1000).to_string()).await?;
    replicate(&cluster, "dc-a", &BOTH, &BOTH).await?;
    let (a, b) = (cluster.s3("dc-a"), cluster.s3("dc-b"));
    let refused = b.call(Method::PUT, &object_path(BUCKET, "new"), &[], vec![b'x'; 1001]).await?;
    ensure!(refused.status == StatusCode::FORBIDDEN, "{} {}", refused.status, refused.text());
    ensure!(refused.elements("Code") == ["QuotaExceeded"], "{}", refused.text());
    ensure!(b.get(BUCKET, "new").await?.is_none());
    b.put(BUCKET, "new", vec![b'x'; 1000]).await?;
    b.delete(BUCKET, "new").await?;
    b.put(BUCKET, "newer", vec![b'x'; 1000]).await?;

    // A delete in one datacenter makes room in the other.
    replicate(&cluster, "dc-a", &BOTH, &BOTH).await?;
    a.delete(BUCKET, "newer").await?;
    replicate(&cluster, "dc-a", &BOTH, &BOTH).await?;
    b.put(BUCKET, "newest", vec![b'x'; 1000]).await?;
    Ok(())
}
